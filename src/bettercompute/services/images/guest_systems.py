"""Give an instance its ISO files and the options of its operating system, and check that its host supports them.

`vms.guest.guest_options` and `vms.images.cd_drives` have the rules. See docs/vms/iso.md.

`held` is the stored instance, read under its host's lock, and `entry` is the new spec that is being edited. A host
*claims* the capabilities that its daemon advertised when it last connected.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any, Final

from bettercompute.capacity import placement
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, Reason, conflict, refuse
from bettercompute.services.backups import kept_backups
from bettercompute.services.images import image_urls, images
from bettercompute.services.instances.drafts import System
from bettercompute.services.migration import relocation
from bettercompute.store import capacity
from bettercompute.store.database import Queries
from bettercompute.store.images import Image
from bettercompute.store.instances import Instance
from bettercompute.text.quoting import printable
from bettercompute.vms import changes
from bettercompute.vms.guest import emulators, guest_options
from bettercompute.vms.guest.guest_options import WINDOWS, GuestOptions
from bettercompute.vms.images import cd_drives
from bettercompute.vms.states import State

__all__: list[str] = []

CAPABILITIES: Final[Mapping[str, str]] = {
    capabilities.INSTANCE_CD_DRIVES: "has no CD drives",
    capabilities.INSTANCE_SECURE_BOOT: "has no Secure Boot",
    capabilities.INSTANCE_TPM: "has no TPM",
    capabilities.INSTANCE_WINDOWS: "has no Windows profile and no time zones",
    capabilities.INSTANCE_NESTED: "cannot turn nested virtualization on or off for one instance",
    capabilities.INSTANCE_KEPT_DEVICES: "has only virtio devices",
    capabilities.INSTANCE_KEPT_MACHINES: "cannot build all devices of this imported guest",
    capabilities.INSTANCE_BOOT_ORDER: "cannot boot a guest from several disks",
}
"""Maps each capability to the wording of the refusal for a host that lacks it."""


async def find(queries: Queries, source: Image | None, options: GuestOptions, *, owner: str) -> System:
    """Return the `System` to install: the image or backup `source`, its saved hardware, and the requested ISOs."""
    isos = await _find_isos(queries, options.isos, owner=owner)
    return System(source, await kept_backups.find_guest_hardware(queries, source), isos, options)


async def _find_isos(queries: Queries, names: Sequence[str] | None, *, owner: str) -> list[Image | None]:
    """Return the ISO file for each drive, or refuse one that is not offered to `owner`."""
    return [await images.usable_iso(queries, name, owner=owner) if name else None for name in names or ()]


def prepare_reinstall(entry: messages.InstanceSpec, options: GuestOptions) -> None:
    """Prepare a rebuild whose request names neither an image nor an ISO.

    An instance that was installed from an ISO gets an empty disk again, so that ISO must still be inserted.
    """
    if cd_drives.root_disk_starts_empty(entry):
        installer_name = entry.image.name  # an empty root disk is named after its ISO
        isos = sorted(cd_drives.media(entry), key=lambda iso: iso.name != installer_name)  # the installer comes first
        if not isos or isos[0].name != installer_name:
            problem = f"instance {entry.name} was installed from {entry.image.name}, which is no longer inserted"
            raise conflict(
                Code.IMAGE_UNUSABLE, problem, "give --iso or --image", customer_fix="choose an ISO or an image"
            )
        firmware = "uefi" if options.os == WINDOWS or options.secure_boot else entry.image.firmware
        entry.image.CopyFrom(cd_drives.empty_disk(isos[0], firmware=firmware))
        cd_drives.set_media(entry, isos)


def reset_tpm_if_requested(entry: messages.InstanceSpec, options: GuestOptions) -> None:
    """Give a new instance a fresh TPM instead of its backup's, if the request asks for that.

    `entry.changed_at_ms` must already be set.
    """
    if options.new_tpm:
        if not entry.tpm:
            problem = f"instance {entry.name} would have no TPM to replace"
            raise refuse(Reason.BAD_REQUEST, problem, fix="give --tpm instead", customer_fix="ask for a TPM instead")
        entry.new_tpm_at_ms = entry.changed_at_ms


def check_guest_reads_seed(entry: messages.InstanceSpec) -> None:
    """Refuse SSH keys, user data or a password that nothing in the guest would read."""
    if entry.from_iso:
        raise refuse(
            Reason.BAD_REQUEST,
            "a system that is installed from an ISO gets no SSH keys, user data or password",
            fix="leave them out, and set them up on the instance's screen",
        )


async def update(
    queries: Queries, entry: messages.InstanceSpec, held: Instance, options: GuestOptions, *, may_restart: bool
) -> None:
    """Change the media and options of the present system. Only media change while its guest runs."""
    if options.isos is not None:
        await _insert(queries, entry, options.isos)
    guest_options.apply_windows_defaults(entry, options)
    guest_options.apply(entry, options, former_os=entry.os)
    guest_options.apply_os_nesting_and_generation_id(entry, former_os=held.entry.os)
    changes.reset_tpm_or_uefi_variables(entry, tpm=options.new_tpm, variables=options.new_variables)
    if held.entry.tpm and not entry.tpm:
        changes.remove_tpm(entry)
    if entry.rebuilding and entry.new_tpm_at_ms != held.entry.new_tpm_at_ms:
        problem = f"instance {entry.name} is being rebuilt, so it is not known yet which disk's TPM would be erased"
        raise conflict(Code.INSTANCE_BUSY, problem, "try again when the rebuild has ended")
    _restart_if_needed(entry, held, options, may_restart=may_restart)
    await check_host(queries, entry, held)


def _restart_if_needed(
    entry: messages.InstanceSpec, held: Instance, options: GuestOptions, *, may_restart: bool
) -> None:
    # `change_cards` restarts a running guest for any change of devices, or refuses without `may_restart`.
    if guest_options.options_needing_reboot(entry) != guest_options.options_needing_reboot(held.entry):
        changes.change_cards(entry, held.state, may_restart=may_restart, change="gets other drives or devices")
    elif (options.new_tpm or options.new_variables) and held.state is not State.FAILED:
        # A failed instance needs no restart, because its host retries the start anyway.
        changes.change_cards(entry, held.state, may_restart=may_restart, change="gets a new TPM or new variables")
    elif entry.cd_drives != held.entry.cd_drives:
        # No restart is needed. This call only refuses an unusable instance, and keeps a guest that is off stopped.
        changes.rewire(entry, held.state)


async def boot_iso(queries: Queries, entry: messages.InstanceSpec, held: Instance, name: str) -> None:
    """Put an ISO file into the first drive of a guest that is about to boot, and let it boot before the disk."""
    requests_boot = entry.boots != held.entry.boots
    if not requests_boot:
        problem = f"instance {entry.name} is {held.state}, and boots an ISO only with a restart"
        raise conflict(Code.INSTANCE_RUNNING, problem, "restart it instead")
    if entry.HasField("rescue_image"):
        problem = f"instance {entry.name} runs a rescue system"
        fix = f"first run `better-compute instances rescue {entry.name} --cancel`"
        raise conflict(Code.WRONG_STATE, problem, fix, customer_fix="end the rescue first")
    # If the ISO is in another drive already, that drive becomes empty.
    other_drives = ["" if other == name else other for other in cd_drives.list_iso_names(entry)[1:]]
    await _insert(queries, entry, [name, *other_drives])
    entry.boots_iso = True
    await check_host(queries, entry, held)


async def _insert(queries: Queries, spec: messages.InstanceSpec, names: Sequence[str]) -> None:
    """Put these ISO files into the drives.

    An inserted file stays even if its image was replaced or removed, so that one drive can change alone.
    """
    inserted = {iso.name: iso for iso in cd_drives.media(spec)}
    new_isos = await _find_isos(queries, [name for name in names if name not in inserted], owner=spec.owner)
    known = inserted | {iso.name: iso.message for iso in new_isos if iso}
    cd_drives.set_media(spec, [known.get(name) for name in names])


async def drop_guessed_dhcp(queries: Queries, entry: messages.InstanceSpec, held: Instance) -> None:
    """Turn DHCP off when an imported guest's backup is restored on a host without dnsmasq.

    The guest may never have used DHCP, so the missing server must not block the restore.
    """
    was_imported = guest_options.device_kind_of(held.entry) == guest_options.IMPORTED
    is_imported = guest_options.device_kind_of(entry) == guest_options.IMPORTED
    becomes_imported = is_imported and not was_imported
    if becomes_imported and not held.entry.dhcp and not guest_options.needs_dhcp(entry):
        host_serves_dhcp = await relocation.claims(queries, held.node_id, capabilities.INSTANCE_DHCP)
        if not host_serves_dhcp:
            entry.dhcp = False


async def check_host(queries: Queries, entry: messages.InstanceSpec, held: Instance) -> None:
    """Refuse newly requested features that the instance's host lacks, before the change stops the guest."""
    needed, needed_before = placement.demand_of(entry), placement.demand_of(held.entry)
    added = [name for name in CAPABILITIES if name in needed.capabilities and name not in needed_before.capabilities]
    if added:
        guest_options.check_runtime(entry, entry.runtime)
    for name in added:
        await relocation.check_claims(queries, held, name, CAPABILITIES[name])
    if entry.dhcp and not held.entry.dhcp:
        await relocation.check_claims(queries, held, capabilities.INSTANCE_DHCP, "serves no DHCP", package="dnsmasq")
    # `parts` are required host features, such as a TPM.
    if new_features := set(needed.parts).difference(needed_before.parts):
        await _check_host_has_features(queries, entry, held, new_features)
    for iso in cd_drives.media(entry):
        is_newly_inserted = all(iso.sha256 != other.sha256 for other in cd_drives.media(held.entry))
        if is_newly_inserted:
            await image_urls.check_reachable(queries, iso, held)


async def _check_host_has_features(
    queries: Queries, entry: messages.InstanceSpec, held: Instance, features: set[str]
) -> None:
    """Refuse a feature that the host reports as unavailable, or that its emulator lacks."""
    for host in await capacity.hosts(queries, node_ids=[held.node_id]):
        # A host reports its missing requirements in `lacks`, and `closes` names the feature that each one blocks.
        reported = next((missing for missing in host.room.lacks if missing.closes in features), None)
        missing_requirement = reported or emulators.find_missing_requirement(host.room.emulator, sorted(features))
        if missing_requirement:
            problem = f"the host of instance {entry.name} does not meet a requirement"
            fix = f"on {held.node_id}, {printable(missing_requirement.message)}"
            raise conflict(Code.HOST_UNSUITABLE, problem, fix, customer_fix=ASK_PROVIDER)


def details_of(options: GuestOptions) -> dict[str, Any]:
    """Return the options that a request has given, for the audit log."""
    defaults = asdict(GuestOptions())
    return {name: value for name, value in asdict(options).items() if value != defaults[name]}
