"""The names of RBD snapshots, and which of them an instance needs. Hosts, agents and the control plane share them.

A name such as `backup-ID.1` has a subject, which says what the snapshot is for, and the number of an attempt. Only a
subject's last attempt can be good, because a host stops trying after a success.
See docs/internals/storage-design.md, "Snapshots".
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from typing import Final

from bettercompute.protocol import messages
from bettercompute.vms.backups import snapshots
from bettercompute.vms.backups.backup_chains import ID_FORM

__all__: list[str] = []

BACKUP: Final = "backup-"
"""This prefix and a backup's id are the subject of the snapshot from which that backup is read."""
SNAPSHOT: Final = "snapshot-"
"""This prefix and its `taken_at_ms` are the subject of a customer's snapshot."""
REVERT: Final = "revert-"
"""This prefix and `reverted_at_ms` are the subject of the snapshot that is taken before a revert, to undo it."""
PER_DISK_MAX: Final = 24

_NAME: Final = re.compile(rf"({BACKUP}{ID_FORM}|(?:{SNAPSHOT}|{REVERT})[1-9][0-9]{{0,17}})\.([1-9][0-9]{{0,8}})")


def subject_of(name: str) -> str:
    """Return what a snapshot is for. Empty: the name is not one of ours."""
    return found[1] if (found := _NAME.fullmatch(name)) else ""


def attempt_of(name: str) -> int:
    """Return the number in one of our names."""
    return int(name.rpartition(".")[2])


def last_attempt_name(subject: str, names: Iterable[str]) -> str:
    """Return the name of a subject's last attempt. Empty: there is none."""
    return max((name for name in names if subject_of(name) == subject), key=attempt_of, default="")


def next_attempt_name(subject: str, names: Iterable[str]) -> str:
    """Return the name of the attempt that follows those among `names`."""
    before = last_attempt_name(subject, names)
    return f"{subject}.{attempt_of(before) + 1 if before else 1}"


def last_attempt_on_all_disks(subject: str, names_by_disk: Collection[Collection[str]]) -> str:
    """Return the name of a subject's last attempt if every disk has it, and else an empty text."""
    name = last_attempt_name(subject, (name for names in names_by_disk for name in names))
    return name if all(name in names for names in names_by_disk) else ""


def pending_snapshot_subjects(entry: messages.InstanceSpec) -> dict[str, list[str]]:
    """Return the volume ids to snapshot for each subject that is still pending. The root disk's id is empty."""
    pending = {}
    for snapshot in snapshots.kept(entry):
        if not snapshot.taken:
            pending[f"{SNAPSHOT}{snapshot.taken_at_ms}"] = ["", *snapshot.volume_ids]
        elif snapshot.taken_at_ms == entry.revert_to_ms:  # the disks are about to be reverted to it
            pending[f"{REVERT}{entry.reverted_at_ms}"] = ["", *snapshot.volume_ids]
    return pending


def is_no_longer_needed(name: str, entry: messages.InstanceSpec) -> bool:
    """Return whether a spec no longer needs this RBD snapshot: a customer's, or one taken before a revert."""
    kind, _, subject_ms = subject_of(name).partition("-")
    prefix = f"{kind}-"
    if prefix not in (SNAPSHOT, REVERT):
        return False
    # A restored database may have a spec from before the snapshot, until the host has reported its own.
    if int(subject_ms) > entry.changed_at_ms:
        return False
    if prefix == REVERT:
        # Keep it while the spec records any revert, because a later revert may have to undo this one first.
        return not entry.reverted_at_ms
    return all(snapshot.taken_at_ms != int(subject_ms) for snapshot in snapshots.kept(entry))
