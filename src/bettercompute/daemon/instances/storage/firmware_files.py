"""Pack a root disk's firmware and cloud-init files into one RADOS object, so that they follow the disk to any host.

`root-N.saved` has the hashes of the files that the pool is known to have. If the host's files have other hashes,
they have a change that is not saved yet. The functions block, and raise `OSError`.

`root` is the root disk's nominal path on the host, `root-N.rbd`. The files have the same stem and other suffixes.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
import zlib
from pathlib import Path
from typing import Final

from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.pki.durable_files import LocalFiles, replace_file
from bettercompute.vms.storage import pool_disks

__all__: list[str] = []

OBJECT: Final = pool_disks.FIRMWARE_OBJECT

_SAVED: Final = ".saved"
# The suffixes of the packed files: UEFI variables and TPM state (also a snapshot's copies), notes on the firmware
# (`.firmware`), and an imported guest's original cloud-init files (`.seed`).
_SUFFIX: Final = re.compile(r"(\.snapshot-[0-9]{1,19})?\.(vars|tpm)|\.firmware|\.seed")
_BYTES_MAX: Final = 16 << 20

Files = dict[str, bytes]
"""The contents of files by the suffixes of their names."""


def read(root: Path) -> Files:
    """Return the files that the host has."""
    suffixes = sorted(path.name.removeprefix(root.stem) for path in root.parent.glob(f"{root.stem}.*"))
    found = {suffix: LocalFiles().read(root.with_suffix(suffix)) for suffix in filter(_SUFFIX.fullmatch, suffixes)}
    return {suffix: content for suffix, content in found.items() if content is not None}


def read_if_unsaved(root: Path) -> Files | None:
    """Return the files if they have unsaved changes. None also if the pool's files were never loaded here."""
    saved_hashes = LocalFiles().read(root.with_suffix(_SAVED))
    files = read(root)
    return None if saved_hashes is None or saved_hashes == _hashes(files) else files


def record_saved(root: Path, files: Files) -> None:
    """Record what the pool has."""
    replace_file(LocalFiles(), root.with_suffix(_SAVED), _hashes(files))


def install(root: Path, files: Files) -> None:
    """Replace the host's files with those of the pool."""
    present = read(root)
    # Remove the hashes first. If the daemon is killed midway, the mixed files must not count as a local change.
    root.with_suffix(_SAVED).unlink(missing_ok=True)
    for suffix in present.keys() - files.keys():
        root.with_suffix(suffix).unlink()
    for suffix, content in files.items():
        if content != present.get(suffix):
            replace_file(LocalFiles(), root.with_suffix(suffix), content)
    record_saved(root, files)


def pack(files: Files) -> bytes:
    """Return the object: JSON with each file in base64, compressed by zlib."""
    return zlib.compress(json.dumps({key: base64.b64encode(value).decode() for key, value in files.items()}).encode())


def unpack(packed: bytes) -> Files:
    """Undo `pack`. The object is not trusted, because any host that had the disk may have written it."""
    try:
        stored = json.loads(zlib.decompressobj().decompress(packed, _BYTES_MAX))
        return {key: base64.b64decode(value, validate=True) for key, value in stored.items() if _SUFFIX.fullmatch(key)}
    except zlib.error, ValueError, TypeError, AttributeError, RecursionError:
        problem = "the guest's UEFI variables and TPM state are damaged in the storage pool"
        raise InstanceFailed("variables-unfit", f"{problem}: restore a backup") from None


def _hashes(files: Files) -> bytes:
    lines = (f"{suffix} {hashlib.sha256(content).hexdigest()}\n" for suffix, content in sorted(files.items()))
    return "".join(lines).encode()
