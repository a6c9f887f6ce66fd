"""Backups and snapshots of the runtime `files`, whose disks are a few lines of text.

The backup storage, its URLs and the encryption are real. Nothing is compressed, so no external program is needed
unless the backup is encrypted, as it is with a recovery key. An incremental backup holds the whole text again.

An empty file `checkpoint-BACKUP_ID` stands in for a dirty bitmap: while it exists, a backup can be incremental on top
of that one. The root disk has the volume id "".
"""

from __future__ import annotations

import base64
import json
import shutil
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path

from bettercompute.daemon.instances.backups.transfer import Damaged, Transfer
from bettercompute.daemon.instances.disks.snapshot_names import missing_snapshot_error
from bettercompute.daemon.instances.ports import Progress, Secret
from bettercompute.daemon.instances.runtime import no_such_disk
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.protocol import messages
from bettercompute.vms.backups import snapshots
from bettercompute.vms.backups.backup_chains import SNAPSHOTS

__all__ = ["PretendedBackups", "forget_checkpoints"]


class PretendedBackups:
    """Implements `Chains` and `DiskSnapshots` of `ports`. `disks_of` returns an instance's files by volume id."""

    def __init__(
        self, disks_of: Callable[[messages.InstanceSpec], Mapping[str, Path]], settings: Callable[[], LogsSettings]
    ) -> None:
        self._disks_of = disks_of
        self._settings = settings

    async def back_up(
        self,
        entry: messages.InstanceSpec,
        order: messages.BackupOrder,
        *,
        running: bool,
        secret: Secret,
        progress: Progress,
        tracked_ids: Sequence[str] = (),
    ) -> messages.BackupManifest:
        """Store all disks."""
        disks = self._disks_of(entry)
        if not disks[""].exists():
            raise no_such_disk("")
        contents = {key: path.read_bytes() if path.exists() else b"A pretended disk.\n" for key, path in disks.items()}
        folder = disks[""].parent
        parent_checkpoint = disks[""].with_name(f"checkpoint-{order.parent_id}")
        manifest = messages.BackupManifest(order=order, incremental=parent_checkpoint.exists(), quiesced=not running)
        if not manifest.incremental:
            manifest.why_whole = order.why_whole or "the host does not know what has changed"
        forget_checkpoints(folder, but=parent_checkpoint, tracked_ids=tracked_ids)
        parent_checkpoint.with_name(f"checkpoint-{order.backup_id}").touch()
        await self.upload(entry, manifest, contents, secret, progress)
        if order.with_snapshots:
            packed = pack_snapshots(disks, entry)
            file = messages.BackupFile(format=SNAPSHOTS, unpacked_bytes=len(packed))
            await Transfer(secret, self._settings()).write(manifest, file, packed)
        return manifest

    async def upload(
        self,
        entry: messages.InstanceSpec,
        manifest: messages.BackupManifest,
        contents: Mapping[str, bytes],
        secret: Secret,
        progress: Progress,
    ) -> None:
        """Store the disks in `contents`, which is keyed by volume id, and add them to the manifest."""
        transfer = Transfer(secret, self._settings(), progress=progress)
        sizes = {"": entry.root_disk_bytes} | {volume.volume_id: volume.size_bytes for volume in entry.volumes}
        for key, text in contents.items():
            content = text or b"A pretended disk.\n"
            file = messages.BackupFile(
                volume_id=key, format="qcow2", disk_bytes=sizes[key], unpacked_bytes=len(content)
            )
            await transfer.write(manifest, file, content)

    async def verify(
        self, payload: messages.InstanceVerifyPayload, *, secret: Secret, progress: Progress
    ) -> messages.InstanceVerifyResult:
        """Read a backup."""
        transfer = Transfer(secret, self._settings(), progress=progress)
        try:
            await transfer.read_through(await transfer.chain(payload.backup_id))
        except Damaged as damage:
            return messages.InstanceVerifyResult(damaged_id=damage.backup_id, message=damage.problem)
        return messages.InstanceVerifyResult(restored=True)

    async def settle(self, entry: messages.InstanceSpec, *, running: bool) -> None:
        """Delete, revert to or take snapshots as the spec requests. A snapshot is a copy beside each disk."""
        for snapshot in entry.snapshots:
            for volume_id, disk in self._disks_of(entry).items():
                copy = _snapshot_path(disk, snapshot)
                is_in_snapshot = volume_id in ("", *snapshot.volume_ids)
                is_revert_target = snapshot.taken_at_ms == entry.revert_to_ms
                if snapshot.deleted:
                    copy.unlink(missing_ok=True)
                elif is_revert_target and copy.exists() and not running:
                    forget_checkpoints(disk.parent)  # as with real disks, the next backup is a full one
                    shutil.copyfile(copy, disk)
                elif is_in_snapshot and disk.exists() and not (snapshot.taken or copy.exists()):
                    # This takes the snapshot. `taken` is set later, once the host has confirmed it.
                    shutil.copyfile(disk, copy)


def pack_snapshots(disks: Mapping[str, Path], spec: messages.InstanceSpec) -> bytes:
    """Pack the snapshots of `disks`, which is keyed by volume id, for a migration."""
    copies = [
        _snapshot_path(disk, snapshot) for snapshot in snapshots.list_local_snapshots(spec) for disk in disks.values()
    ]
    texts = {copy.name: base64.b64encode(copy.read_bytes()).decode() for copy in copies if copy.exists()}
    return json.dumps(texts).encode()


def unpack_snapshots(disks: Mapping[str, Path], spec: messages.InstanceSpec, packed: bytes) -> None:
    """Store the snapshots that another host has packed."""
    texts = json.loads(packed)
    for snapshot in snapshots.list_local_snapshots(spec):
        for volume_id, disk in disks.items():
            if (copy := _snapshot_path(disk, snapshot)).name in texts:
                copy.write_bytes(base64.b64decode(texts[copy.name]))
            elif not volume_id:  # every snapshot has the root disk, but may lack a volume
                raise missing_snapshot_error()


def _snapshot_path(disk: Path, snapshot: messages.InstanceSnapshot) -> Path:
    return disk.with_suffix(f".snapshot-{snapshot.taken_at_ms}")


def forget_checkpoints(folder: Path, *, but: Path | None = None, tracked_ids: Collection[str] = ()) -> None:
    """Remove the checkpoint files, except `but` and the files of the backups in `tracked_ids`."""
    for path in folder.glob("checkpoint-*"):
        if path != but and path.name.removeprefix("checkpoint-") not in tracked_ids:
            path.unlink()
