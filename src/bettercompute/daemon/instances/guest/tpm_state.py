"""Keep the state of a guest's TPM beside its root disk, and lend it to libvirt while the guest runs.

libvirt keeps the state by the domain's UUID, which several allocations of one host may share. So the permanent copy
of the state is `root-N.tpm`. To lend the state is to copy it into libvirt's folder for that UUID. The marker file
`root-N.tpm-lent` holds the UUID for as long as libvirt may have a newer copy. The marker is written before libvirt gets
its copy and removed after that copy is gone, so bcd may be killed at any line.

An *allocation* is an instance's placement on this host, and has its own folder of disks.
The functions block, and raise `OSError`.
"""

from __future__ import annotations

import contextlib
import os
import struct
import threading
from pathlib import Path
from typing import Final

import structlog

from bettercompute.daemon.instances.checks import is_id
from bettercompute.daemon.instances.folders import make_folder
from bettercompute.pki.durable_files import LocalFiles, remove_folder_with_files, replace_file

__all__: list[str] = []

_log = structlog.get_logger("bcd.instances")

# libtpms has less than 200 KiB for all that a TPM stores.
BYTES_MAX: Final = 1 << 20

_LIBVIRT: Final = Path("/var/lib/libvirt/swtpm")
_STATE: Final = "tpm2/tpm2-00.permall"
_SAVED, _LENT = ".tpm", ".tpm-lent"
_READ_FLAGS: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
# swtpm's header ends with the length of the file.
_HEADER: Final = struct.Struct(">6xI")
# One lock for all allocations, because `copy_to_libvirt` may take back the state that another allocation has lent.
_lock: Final = threading.RLock()


def read_newest_state(disk: Path) -> bytes:
    """Return the newest state that belongs to a root disk. Empty: it has no intact state."""
    with _lock:
        return _lent_state(disk) or _read(disk.with_suffix(_SAVED))


def copy_to_libvirt(disk: Path, uuid: str) -> None:
    """Copy the state to libvirt. Define the domain first, so that no other domain with its UUID can be running."""
    with _lock:
        if _lent_to_uuid(disk) == uuid and _lent_state(disk):
            return  # the guest may be running
        # Take back all other state that this allocation has lent, or that any allocation has lent to this UUID. A
        # marker's path can stand for its disk's, because only the suffix differs.
        for marker in disk.parent.parent.glob(f"*/*{_LENT}"):
            if marker.parent == disk.parent or _lent_to_uuid(marker) == uuid:
                save_and_remove_libvirt_copy(marker)
        folder = _LIBVIRT / uuid
        if folder.exists():
            # Another domain has left it, such as the source of an import.
            aside = folder.rename(folder.with_name(f"{uuid}.before-{os.urandom(4).hex()}"))
            _log.warning("the TPM of another domain with the same UUID was moved aside", folder=str(aside))
        replace_file(LocalFiles(), disk.with_suffix(_LENT), uuid.encode())
        if state := _read(disk.with_suffix(_SAVED)):
            make_folder((folder / _STATE).parent, 0o700)
            replace_file(LocalFiles(), folder / _STATE, state)  # libvirt gives it to swtpm's user


def save_from_libvirt(disk: Path) -> None:
    """Copy the lent state back. swtpm does not flush its file, so a power cut may leave only this copy."""
    with _lock:
        if (state := _lent_state(disk)) and state != _read(disk.with_suffix(_SAVED)):
            replace_file(LocalFiles(), disk.with_suffix(_SAVED), state)


def save_and_remove_libvirt_copy(disk: Path) -> None:
    """Save the lent state of a guest that does not run, and only then remove libvirt's copy."""
    with _lock:
        if _lent_to_uuid(disk) and not _lent_state(disk) and disk.with_suffix(_SAVED).exists():
            _log.warning("libvirt has no intact state of a TPM, so the last saved state counts", disk=str(disk))
        save_from_libvirt(disk)
        discard_libvirt_copy(disk)


def discard_libvirt_copy(disk: Path) -> None:
    """Remove libvirt's copy without saving it."""
    with _lock:
        if uuid := _lent_to_uuid(disk):
            remove_folder_with_files(LocalFiles(), _LIBVIRT / uuid)
            disk.with_suffix(_LENT).unlink()
            LocalFiles().sync_folder(disk.parent)


def list_disks_with_libvirt_copy(folder: Path) -> list[Path]:
    """Return the root disks of an allocation whose state is lent."""
    return [marker.with_suffix(".qcow2") for marker in folder.glob(f"*{_LENT}")]


def _lent_to_uuid(disk: Path) -> str:
    uuid = (LocalFiles().read(disk.with_suffix(_LENT)) or b"").decode(errors="replace")
    return uuid if is_id(uuid) else ""


def _lent_state(disk: Path) -> bytes:
    return _read(_LIBVIRT / uuid / _STATE) if (uuid := _lent_to_uuid(disk)) else b""


def _read(path: Path) -> bytes:
    """Return the state in a file. Empty: it is missing or incomplete."""
    # swtpm can write to its folder. With `O_NOFOLLOW`, it cannot trick root into reading another file.
    with contextlib.suppress(FileNotFoundError), os.fdopen(os.open(path, _READ_FLAGS), "rb") as file:
        state = file.read(BYTES_MAX)
        if len(state) > _HEADER.size and _HEADER.unpack_from(state) == (len(state),):
            return state
    return b""
