"""Streamed backups: a full backup, and incremental backups that each hold what has changed since their parent.

Hosts and the control plane share these names and rules. See docs/internals/backup-format.md.

A chain is a full backup with its incremental backups. An order (`BackupOrder`) is the control plane's request for one
backup, and a manifest is the host's description of the result.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping, Sequence
from typing import Final

from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_BIGINT, MAX_SNAPSHOTS, MIB, SHA256_BYTES

__all__ = [
    "ADDRESSES_AT_ONCE",
    "ADDRESS_LIFETIME_S",
    "AFTER_ALL_IDS",
    "ID_BYTES",
    "ID_FORM",
    "INCREMENTS_MAX",
    "PARTS_MAX",
    "PART_BYTES",
    "UEFI",
    "chain_of",
    "disks_of",
    "fits",
    "id_in",
    "part_count",
    "result_of",
    "size_of",
    "url_of",
    "volume_in",
    "why_new_chain",
]

ID_BYTES: Final = 12
ID_FORM: Final = f"[0-9a-f]{{{2 * ID_BYTES}}}"
# Sorts after every backup id, because ids are hexadecimal.
AFTER_ALL_IDS: Final = "g"
# A host keeps two parts of each transfer in memory.
PART_BYTES: Final = 32 * MIB
PARTS_MAX: Final = 1 << 24
# These addresses are the signed URLs of a file's parts: how many a host gets at once, and how long they work.
ADDRESSES_AT_ONCE: Final = 16
ADDRESS_LIFETIME_S: Final = 900
INCREMENTS_MAX: Final = 30
# Each backup storage needs its own dirty bitmap in QEMU's memory, of 2 MiB for each TiB of disk.
OTHER_STORES_MAX: Final = 3
# The formats of the small files after a backup's disks: the UEFI variables, the cloud-init files (seed), the TPM's
# state and the list of snapshots.
UEFI: Final = "uefi"
SEED: Final = "seed"
TPM: Final = "tpm"
SNAPSHOTS: Final = "snapshots"

_URL: Final = re.compile(rf"backup:({ID_FORM})(?:/([a-z0-9][a-z0-9-]{{0,63}}))?")
# The size of a manifest without its order. The manifests of a whole chain must fit into one secret.
_MANIFEST_BYTES_MAX: Final = 1_700
# What a manifest may have in addition, to describe the small file `SNAPSHOTS`.
_SMALL_FILE_BYTES: Final = 64
# Incremental backups up to this total never start a new chain. Otherwise a nearly empty disk would start one nightly.
_NEGLIGIBLE_BYTES: Final = 64 * MIB


def url_of(backup_id: str, volume_id: str = "") -> str:
    """Return how a spec names a volume of a backup, or without `volume_id` its root disk."""
    return f"backup:{backup_id}/{volume_id}" if volume_id else f"backup:{backup_id}"


def id_in(url: str) -> str:
    """Return the backup id in a URL that `url_of` has made. Empty: it is another kind of URL."""
    return found[1] if (found := _URL.fullmatch(url)) else ""


def volume_in(url: str) -> str:
    """Return the volume id in a URL that `url_of` has made. Empty: it names the root disk."""
    return url.partition("/")[2]


def chain_of(manifest: messages.BackupManifest) -> str:
    """Return the id of the full backup from which a backup descends."""
    return manifest.order.chain_id if manifest.incremental else manifest.order.backup_id


def is_disk(file: messages.BackupFile) -> bool:
    """Return whether a file of a backup is a disk, and not one of the small files that follow the disks."""
    return file.format not in (SEED, UEFI, TPM, SNAPSHOTS)


def list_small_file_formats(order: messages.BackupOrder) -> list[str]:
    """Return the formats of the files that may follow the disks of a backup, in their order."""
    guest = order.kept_guest  # the guest's hardware, as the backup records it
    allowed = {
        SEED: guest.HasField("devices"),
        UEFI: True,
        TPM: guest.platform.tpm and bool(order.recovery_key),
        SNAPSHOTS: order.with_snapshots,
    }
    return [kind for kind, is_allowed in allowed.items() if is_allowed]


def max_file_size_factor(order: messages.BackupOrder) -> int:
    """Return the maximum length of a backup's file, as a multiple of its disk's size.

    A qcow2 file never shrinks. It is largest during a revert, when it holds the disk itself, all its snapshots, and
    one extra snapshot with which the revert can be undone.
    """
    return MAX_SNAPSHOTS + 2 if order.with_snapshots else 1


def disks_of(manifest: messages.BackupManifest) -> dict[str, int]:
    """Return the sizes of a backup's disks by volume id. The root disk's id is the empty string."""
    return {file.volume_id: file.disk_bytes for file in manifest.files if is_disk(file)}


def without_volumes(entry: messages.InstanceSpec) -> messages.InstanceSpec:
    """Return a copy of a spec without its volumes, for a backup of only the root disk."""
    bare = messages.InstanceSpec.FromString(entry.SerializeToString())
    bare.ClearField("volumes")
    return bare


def size_of(manifest: messages.BackupManifest) -> int:
    """Return the bytes that a backup occupies in its backup storage."""
    return sum(file.size_bytes for file in manifest.files)


def part_count(file: messages.BackupFile) -> int:
    """Return in how many parts a file is stored."""
    return -(-file.size_bytes // PART_BYTES)  # rounds up


def result_of(manifest: messages.BackupManifest) -> messages.InstanceSnapshotResult:
    """Return the result of the command that has made a backup."""
    encoded = manifest.SerializeToString(deterministic=True)
    return messages.InstanceSnapshotResult(
        url=url_of(manifest.order.backup_id),
        sha256=hashlib.sha256(encoded).digest(),
        size_bytes=size_of(manifest),
        format="qcow2",
        disk_bytes=manifest.files[0].disk_bytes,
        manifest=encoded,
    )


def fits(manifest: messages.BackupManifest, order: messages.BackupOrder, disks: Mapping[str, int]) -> bool:
    """Return whether a host's manifest matches its order. `disks` has each expected volume's maximum size."""
    files = list(manifest.files)
    disk_files = files[: len(disks)]
    small_formats = [file.format for file in files[len(disks) :]]
    manifest_bytes_max = order.ByteSize() + _MANIFEST_BYTES_MAX + (_SMALL_FILE_BYTES if order.with_snapshots else 0)
    has_parent_if_incremental = bool(order.parent_id) or not manifest.incremental
    is_encrypted = bool(manifest.recipient)  # `recipient` is the age key to which it is encrypted
    disk_formats = ("qcow2",) if manifest.incremental else ("qcow2", "raw")
    # `small_formats` equals this only if all its formats are allowed, in the right order, and not repeated.
    valid_small_formats = [kind for kind in list_small_file_formats(order) if kind in small_formats]
    return (
        manifest.order == order
        and has_parent_if_incremental
        and is_encrypted == bool(order.recovery_key)
        and manifest.ByteSize() <= manifest_bytes_max
        and manifest.why_whole.isprintable()  # the reason why it is a full backup
        and [file.volume_id for file in disk_files] == list(disks)
        and small_formats == valid_small_formats
        and (SNAPSHOTS in small_formats) == order.with_snapshots  # an older bcd would silently omit the snapshots
        and all(file.format in disk_formats and 0 < file.disk_bytes <= disks[file.volume_id] for file in disk_files)
        and all(len(file.sha256) == SHA256_BYTES and 0 < part_count(file) <= PARTS_MAX for file in files)
        and all(max(file.used_bytes, file.unpacked_bytes) <= MAX_BIGINT for file in files)
    )


def why_new_chain(chain: Sequence[messages.BackupManifest], *, disks: Mapping[str, int], recovery_key: str) -> str:
    """Return why the next backup must be a full one, or an empty text. `chain` begins with its full backup."""
    full, *increments = chain
    if disks_of(chain[-1]) != disks:
        return "a disk was added, grown or removed"
    if full.order.recovery_key != recovery_key:
        return "the backup storage has another recovery key"
    if len(increments) >= INCREMENTS_MAX:
        return f"the last chain has {INCREMENTS_MAX} incremental backups"
    if sum(map(size_of, increments)) > max(size_of(full), _NEGLIGIBLE_BYTES):
        return "the incremental backups of the last chain outweigh its full backup"
    return ""
