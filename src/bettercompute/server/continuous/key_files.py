"""The key files in a continuous backup, and the choice of those that a restored database needs.

The newest saved files may be the wrong ones: some were lost by accident, or changed after the time that is wanted.
Only `key_validation` decides whether a file fits the database. No choice depends on a file's timestamps.

A *snapshot* is the content of the key folder at one time. *Sealing keys* encrypt the secrets in the database, and share
one file with a line for each key. A *rotation* replaces a key in stages, and each stage has its own file name. A
*rotation mismatch* is a place in which the folder is at another stage than the database.
"""

from __future__ import annotations

import io
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from bettercompute.server import backup_file, key_validation
from bettercompute.server.backup_file import KEYS
from bettercompute.server.key_validation import Files, KeyRequirements
from bettercompute.services.secrets import sealing

__all__: list[str] = []


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyFiles:
    """A backup file without a database."""

    parts: Mapping[str, bytes]
    """The files in the backup file, by name. The names of those from the key folder begin with `KEYS`."""
    facts: Mapping[str, Any] = field(default_factory=dict)
    """Its manifest."""

    @classmethod
    def read(cls, path: Path) -> KeyFiles:
        """Read and check a file."""
        with backup_file.open_backup(path) as saved:
            facts = {name: value for name, value in saved.manifest.items() if name != "parts"}
            return cls(parts={name: saved.read(name) for name in saved.names()}, facts=facts)

    @property
    def folder(self) -> Files:
        """The files of the key folder."""
        return {name.removeprefix(KEYS): data for name, data in self.parts.items() if name.startswith(KEYS)}

    @property
    def lost(self) -> list[str]:
        """The key files that the server had found missing or damaged."""
        return list(self.facts.get("lost", ()))

    def with_folder(self, files: Files) -> KeyFiles:
        """Return this with another key folder."""
        others = {name: data for name, data in self.parts.items() if not name.startswith(KEYS)}
        return replace(self, parts=others | {KEYS + name: data for name, data in files.items()})

    def packed(self, *, now_ms: int) -> bytes:
        """Return the serialized backup file."""
        file = io.BytesIO()
        writer = backup_file.BackupWriter(file, now_s=now_ms // 1000)
        for name, data in self.parts.items():
            writer.add(name, data)
        writer.finish(self.facts)
        return file.getvalue()


def choose_best_snapshot(before: Files, after: Files, needs: KeyRequirements) -> Files:
    """Choose between two snapshots of the key folder: the one that fits the database better, or else the later.

    Files that only `before` has are added if they do not make the fit worse, because it is unknown whether they were
    removed before or after the restore time. The sealing keys of both snapshots are merged.
    """

    def misfit(files: Files) -> tuple[int, int]:
        """Return the numbers of rotation mismatches and of faulty files, so that a lower tuple fits better."""
        mismatches = key_validation.count_rotation_mismatches(files, needs)
        return mismatches, len(key_validation.find_faulty_files(files, needs))

    chosen, other = (before, after) if misfit(before) < misfit(after) else (after, before)
    for name in sorted(before.keys() - chosen.keys()):
        if key_validation.is_rotation_only(name):  # adding it back would revive a finished rotation
            continue
        wider = {**chosen, name: before[name]}
        if misfit(wider) <= misfit(chosen):
            chosen = wider
    return _with_sealing_keys(chosen, of=other) if key_validation.sealing_keys(chosen) else chosen


def replace_faulty_files(files: Files, others: Iterable[Files], needs: KeyRequirements) -> Files:
    """Return the folder with each faulty file taken from the first snapshot in `others` (newest first) that fixes it.

    The only other change is to restore a root CA's key that vanished at the same time as a faulty file. Such a key was
    lost too, not taken offline on purpose.
    """
    faults = key_validation.find_faulty_files(files, needs)
    later_snapshot = files
    lost_root_keys: list[tuple[str, bytes]] = []
    snapshots = iter(others)
    while faults:  # tested first, because taking the next snapshot may download it
        snapshot = next(snapshots, None)
        if snapshot is None:
            break
        files, remaining = _fix_from_snapshot(files, snapshot, faults=faults, needs=needs)
        if remaining != faults:  # this snapshot has a file that the later one lacks, so the loss lies between them
            lost_root_keys += key_validation.find_removed_root_keys(snapshot, later_snapshot).items()
        faults, later_snapshot = remaining, snapshot
    for name, data in lost_root_keys:
        if (file_name := key_validation.find_key_file_name(name, data, files)) and file_name not in files:
            files = {**files, file_name: data}
    return files


def _fix_from_snapshot(
    files: Files, snapshot: Files, *, faults: set[str], needs: KeyRequirements
) -> tuple[Files, set[str]]:
    """Fix the faulty files that one snapshot can fix. Return the new folder, and the files that are still faulty."""
    for name in sorted(faults):
        if name == sealing.FILE:
            files = _with_sealing_keys(files, of=snapshot, only=needs.sealing_key_ids)
            faults = key_validation.find_faulty_files(files, needs)
            continue
        # A rotation may have renamed the file since the snapshot.
        for data in filter(None, map(snapshot.get, key_validation.names_in_rotation(name))):
            candidate = {**files, name: data}
            remaining = key_validation.find_faulty_files(candidate, needs)
            is_improvement = remaining < faults  # a strict subset: it fixes a fault and adds none
            is_already_there = data in files.values()
            if name in faults and is_improvement and not is_already_there:
                files, faults = candidate, remaining
    return files, faults


def _with_sealing_keys(files: Files, *, of: Files, only: Collection[str] | None = None) -> Files:
    """Add the sealing keys from the snapshot `of`, and drop damaged lines.

    `only` limits the added keys to these ids, unless `files` has no sealing key at all. They are appended, because only
    the first key encrypts, and any key decrypts.
    """
    own = key_validation.sealing_keys(files)
    offered = key_validation.sealing_keys(of)
    extra_keys = {key_id: key for key_id, key in offered.items() if only is None or not own or key_id in only}
    lines = [key.line for key in (own | extra_keys).values()]
    adds_no_key = len(lines) == len(own)
    if not lines or (adds_no_key and key_validation.is_loadable(sealing.FILE, files[sealing.FILE])):
        return files
    return {**files, sealing.FILE: b"\n".join([*lines, b""])}
