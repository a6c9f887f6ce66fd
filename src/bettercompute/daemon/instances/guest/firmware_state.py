"""Keep a guest's UEFI variables and TPM state across reset requests, snapshots, restores and the trash.

Both are files beside the root disk (`root`), and belong to it: a rebuild starts with new ones, and a cancelled rebuild
keeps the old ones. `root-N.firmware` stores further facts (`_Notes`). The functions block, and raise `OSError`.
See docs/internals/vm-hosts.md, "Secure Boot and the TPM".

A spec requests a reset by a timestamp: `new_tpm_at_ms` or `new_variables_at_ms`. While a guest runs, libvirt has its
own working copy of the TPM state, which `save_tpm` copies back.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path

import structlog

from bettercompute.daemon.instances.disks.trash import Trash
from bettercompute.daemon.instances.folders import move, partial_file
from bettercompute.daemon.instances.guest import tpm_state, uefi_variables
from bettercompute.daemon.instances.runtime import InstanceFailed, Plan, has_secure_boot, has_tpm
from bettercompute.pki.durable_files import LocalFiles, replace_file
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_SNAPSHOTS
from bettercompute.vms.guest import kept_devices, uefi_entries
from bettercompute.vms.guest.hardware import machine_uuid

__all__: list[str] = []

_log = structlog.get_logger("bcd.instances")

_VARIABLES, _TPM, _NOTES = ".vars", ".tpm", ".firmware"
PACKED_BYTES_MAX = 2 * MAX_SNAPSHOTS * (uefi_variables.BYTES_MAX + tpm_state.BYTES_MAX)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Notes:
    new_tpm_at_ms: int = 0
    """The time of the last TPM reset request that needs no more work: it was carried out, or predates the disk."""
    new_variables_at_ms: int = 0
    """The same for the UEFI variables."""
    had_tpm: bool = False
    """The TPM state has been saved before, so a missing file means that it is lost."""
    had_secure_boot: bool = False
    """bcd enrolled the Secure Boot keys, and may remove them. False: any keys were imported or enrolled by the user."""


def apply_reset_requests(root: Path, spec: messages.InstanceSpec, trash: Trash) -> None:
    """Carry out the spec's firmware requests for a stopped guest. Replaced files go to the trash."""
    save_tpm(root.parent, has_ended=True)
    notes = before = _notes_of(root)
    if spec.new_tpm_at_ms > notes.new_tpm_at_ms:
        if not _was_reverted(root, _TPM, spec, since_ms=spec.new_tpm_at_ms):
            _reset_tpm(root, spec, trash)
            notes = replace(notes, had_tpm=False)
        notes = replace(notes, new_tpm_at_ms=spec.new_tpm_at_ms)
    if spec.new_variables_at_ms > notes.new_variables_at_ms:
        if not _was_reverted(root, _VARIABLES, spec, since_ms=spec.new_variables_at_ms):
            _reset_variables(root, spec, trash)
        notes = replace(notes, new_variables_at_ms=spec.new_variables_at_ms)
    notes = replace(notes, had_secure_boot=notes.had_secure_boot or spec.secure_boot)
    if notes != before:
        _write_notes(root, notes)
    if notes.had_secure_boot and spec.state == messages.INSTANCE_STATE_RUNNING:
        _match_keys_to_spec(root, spec, trash)


def has_pending_reset(root: Path, spec: messages.InstanceSpec) -> bool:
    """Return whether a spec asks for a new TPM or new variables, and the host has no note that this was done."""
    notes = _notes_of(root)
    return spec.new_tpm_at_ms > notes.new_tpm_at_ms or spec.new_variables_at_ms > notes.new_variables_at_ms


def check_safe_to_start(plan: Plan) -> None:
    """Refuse a start that would silently give the guest a new TPM, or firmware that checks nothing."""
    spec, root = plan.entry, plan.disks[0].path
    if has_tpm(spec):
        tpm_of(root)  # raises if the state is lost
    if not has_secure_boot(spec):
        return
    if kept_devices.chipset_in_use(spec) != "q35":
        raise InstanceFailed("start-failed", "Secure Boot needs the chipset q35: run `instances set --no-secure-boot`")
    if not uefi_variables.template(with_keys=True):
        raise _no_firmware()
    variables = uefi_variables.of_disk(root)
    is_fit = uefi_variables.is_compatible_with_host(variables, with_keys=True) and uefi_entries.has_keys(variables)
    if root.with_suffix(_VARIABLES).exists() and not is_fit:
        problem = "the guest's UEFI variables are damaged, or are for another firmware than the host has"
        raise InstanceFailed("variables-unfit", f"{problem}: restore a backup, or run `instances set --new-variables`")


def tpm_of(root: Path) -> bytes:
    """Return the state of a guest's TPM, or fail if it is lost. Empty: the guest has not run with one yet."""
    if not (state := tpm_state.read_newest_state(root)) and _notes_of(root).had_tpm:
        problem = "the state of the guest's TPM is gone or damaged, and with it any key that it held"
        fix = "restore a backup, or run `instances set --new-tpm` and unlock the disks with their recovery key"
        raise InstanceFailed("tpm-gone", f"{problem}: {fix}")
    return state


def variables_of(root: Path, spec: messages.InstanceSpec) -> bytes:
    """Return a guest's UEFI variables for a backup or migration, without keys that its next start would remove."""
    variables = uefi_variables.of_disk(root)
    loses_keys = not spec.secure_boot and _notes_of(root).had_secure_boot and uefi_entries.has_keys(variables)
    if not loses_keys:
        return variables
    if not (template := uefi_variables.template(with_keys=False)):
        raise _no_firmware()
    return uefi_entries.with_boot_entries(template, of=variables)


def copy_tpm_to_libvirt(plan: Plan) -> None:
    """Give libvirt the TPM of a domain that it has just defined."""
    if has_tpm(plan.entry):
        tpm_state.copy_to_libvirt(plan.disks[0].path, machine_uuid(plan.entry))


def save_tpm(folder: Path, *, has_ended: bool = False) -> None:
    """Save the TPM state of the guest in `folder`. With `has_ended`, the guest is off, so also remove libvirt's copy.

    A failure is only logged, because libvirt's copy stays until this has succeeded.
    """
    try:
        for root in tpm_state.list_disks_with_libvirt_copy(folder):
            if has_ended:
                _save_and_remove_libvirt_copy(root)
            else:
                _save(root)
    except OSError as error:
        _log.warning("the state of a TPM could not be saved yet", allocation_id=folder.name, why=str(error))


def initialize_for_new_disk(
    root: Path, spec: messages.InstanceSpec, *, variables: bytes = b"", tpm: bytes = b"", had_secure_boot: bool = False
) -> None:
    """Create the firmware state of a new root disk, replacing any files that an abandoned restore has left."""
    for suffix in (_VARIABLES, _TPM, _NOTES):
        root.with_suffix(suffix).unlink(missing_ok=True)
    # `even_unfit`: with Secure Boot, install even variables that do not fit the host's firmware, to lose no keys.
    uefi_variables.install(variables, disk=root, even_unfit=spec.secure_boot)
    # Drop the backup's TPM if the instance was created with a request for a new one. On a rebuild, `new_tpm_at_ms` may
    # be left from an earlier request, so the backup's TPM stays.
    is_created_with_new_tpm = spec.new_tpm_at_ms and not spec.rebuilds
    if not spec.tpm or is_created_with_new_tpm:
        tpm = b""
    if tpm:
        replace_file(LocalFiles(), root.with_suffix(_TPM), tpm)
    notes = _Notes(
        new_tpm_at_ms=spec.new_tpm_at_ms,
        new_variables_at_ms=spec.new_variables_at_ms,
        had_tpm=bool(tpm),
        had_secure_boot=had_secure_boot or spec.secure_boot,
    )
    if notes != _Notes():
        _write_notes(root, notes)


def files_of(root: Path) -> list[Path]:
    """Return the files that a guest needs besides this disk, if it is a root disk."""
    return [path for suffix in (_VARIABLES, _TPM) if (path := root.with_suffix(suffix)).exists()]


def put_into_trash(root: Path, trash: Trash) -> None:
    """Move a root disk's UEFI variables and newest TPM state to the trash."""
    tpm_state.save_and_remove_libvirt_copy(root)
    for path in files_of(root):
        trash.put(path)


def remove_files_of_other_disks(root: Path) -> None:
    """Remove the files of other root disks, and those of their snapshots."""
    for suffix in (_VARIABLES, _TPM, _NOTES):
        for path in root.parent.glob(f"root-*{suffix}"):
            if path.name.partition(".")[0] != root.stem:
                path.unlink(missing_ok=True)


def take_snapshot(root: Path, taken_at_ms: int) -> None:
    """Save copies of the UEFI variables and the TPM state for a snapshot."""
    for suffix, content in ((_VARIABLES, uefi_variables.of_disk(root)), (_TPM, tpm_state.read_newest_state(root))):
        if content:
            replace_file(LocalFiles(), _in_snapshot(root, taken_at_ms, suffix), content)


def remove_snapshot(root: Path, taken_at_ms: int) -> None:
    """Remove what `take_snapshot` has kept."""
    for suffix in (_VARIABLES, _TPM):
        _in_snapshot(root, taken_at_ms, suffix).unlink(missing_ok=True)


def pack_snapshots(root: Path, snapshots: Sequence[messages.InstanceSnapshot]) -> bytes:
    """Return what `take_snapshot` has kept, for a migration. A TPM that was switched off stays behind."""
    packed = {}
    for snapshot in snapshots:
        for suffix in (_VARIABLES, _TPM) if snapshot.tpm else (_VARIABLES,):
            if content := LocalFiles().read(_in_snapshot(root, snapshot.taken_at_ms, suffix)):
                packed[f"{snapshot.taken_at_ms}{suffix}"] = base64.b64encode(content).decode()
    return json.dumps(packed).encode()


def unpack_snapshots(root: Path, snapshots: Sequence[messages.InstanceSnapshot], packed: bytes) -> None:
    """Store another host's packed files. File names come from the spec, and variables are checked as in a restore."""
    for snapshot in snapshots:
        at_ms = snapshot.taken_at_ms
        try:
            variables, tpm = (
                base64.b64decode(json.loads(packed).get(f"{at_ms}{suffix}", "")) for suffix in (_VARIABLES, _TPM)
            )
        except ValueError, TypeError, AttributeError, RecursionError:
            problem = "the old host has sent the snapshots' UEFI variables and TPM in an unknown form"
            raise InstanceFailed("migration-failed", f"{problem}: give both hosts the same release of bcd") from None
        uefi_variables.install(variables, disk=_in_snapshot(root, at_ms, _VARIABLES), even_unfit=snapshot.secure_boot)
        if tpm:
            replace_file(LocalFiles(), _in_snapshot(root, at_ms, _TPM), tpm)


def prepare_revert(root: Path, taken_at_ms: int) -> list[Path]:
    """Copy the files of a snapshot for `finish_revert`, so that a full disk is found before any disk has changed.

    A file that the snapshot lacks stays as it is: the guest had none then, or an earlier release took the snapshot.
    """
    _save_and_remove_libvirt_copy(root)
    copies = []
    for suffix in (_VARIABLES, _TPM):
        if content := LocalFiles().read(_in_snapshot(root, taken_at_ms, suffix)):
            copies.append(root.with_suffix(f"{suffix}.part"))
            LocalFiles().write_synced(copies[-1], content)
    return copies


def finish_revert(copies: Sequence[Path]) -> None:
    """Put the copies in their places."""
    for copy in copies:
        move(copy, copy.with_suffix(""))


def any_has_secure_boot(folder: Path) -> bool:
    """Return whether a guest below `[instances] folder` has Secure Boot."""
    # The path of the notes can stand for the root disk's, because only the suffix differs.
    roots = (path for path in folder.glob(f"*/root-*{_NOTES}") if _notes_of(path).had_secure_boot)
    return any(uefi_entries.has_keys(uefi_variables.of_disk(root)) for root in roots)


def _in_snapshot(root: Path, taken_at_ms: int, suffix: str) -> Path:
    return root.with_suffix(f".snapshot-{taken_at_ms}{suffix}")


def _was_reverted(root: Path, suffix: str, spec: messages.InstanceSpec, *, since_ms: int) -> bool:
    """Return whether a later revert restored this file. Reverts run first, so an older reset must not erase it."""
    return spec.reverted_at_ms > since_ms and _in_snapshot(root, spec.revert_to_ms, suffix).exists()


def _save(root: Path) -> None:
    """Copy the TPM state back from libvirt, and note `had_tpm`, which the functions of `tpm_state` do not."""
    tpm_state.save_from_libvirt(root)
    if root.with_suffix(_TPM).exists() and not (notes := _notes_of(root)).had_tpm:
        _write_notes(root, replace(notes, had_tpm=True))


def _save_and_remove_libvirt_copy(root: Path) -> None:
    _save(root)
    tpm_state.save_and_remove_libvirt_copy(root)


def _reset_tpm(root: Path, spec: messages.InstanceSpec, trash: Trash) -> None:
    tpm_state.save_and_remove_libvirt_copy(root)
    if (state := root.with_suffix(_TPM)).exists():
        trash.put(state, name=f"before-{spec.new_tpm_at_ms}-{state.name}")


def _match_keys_to_spec(root: Path, spec: messages.InstanceSpec, trash: Trash) -> None:
    """Add or remove the Secure Boot keys. OVMF enforces Secure Boot if and only if the variables have keys."""
    variables = uefi_variables.of_disk(root)
    keys_differ = uefi_entries.has_keys(variables) != spec.secure_boot
    # Variables that do not fit the host's firmware get no keys: `check_safe_to_start` refuses them.
    if keys_differ and (uefi_variables.is_compatible_with_host(variables, with_keys=True) or not spec.secure_boot):
        _reset_variables(root, spec, trash)


def _reset_variables(root: Path, spec: messages.InstanceSpec, trash: Trash) -> None:
    """Reset the UEFI variables to the template, but keep the boot entries.

    The old file is copied to the trash, not moved, so that a crash before the new one is written loses nothing.
    """
    if not (path := root.with_suffix(_VARIABLES)).exists():
        return
    if not (template := uefi_variables.template(with_keys=spec.secure_boot)):
        raise _no_firmware()
    old = LocalFiles().read(path) or b""
    with partial_file(path) as copy:
        copy.write_bytes(old)
        trash.put(copy, name=f"before-{spec.changed_at_ms}-{path.name}")
    replace_file(LocalFiles(), path, uefi_entries.with_boot_entries(template, of=old))


def _no_firmware() -> InstanceFailed:
    return InstanceFailed("no-firmware", "the host has no UEFI firmware for this guest: install ovmf or edk2-ovmf")


def _notes_of(root: Path) -> _Notes:
    stored = json.loads(LocalFiles().read(root.with_suffix(_NOTES)) or b"{}")
    return _Notes(**{field.name: stored[field.name] for field in fields(_Notes) if field.name in stored})


def _write_notes(root: Path, notes: _Notes) -> None:
    replace_file(LocalFiles(), root.with_suffix(_NOTES), json.dumps(asdict(notes)).encode())
