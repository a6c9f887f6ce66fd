"""What an instance's snapshots are called within its qcow2 files."""

from __future__ import annotations

import json
from pathlib import Path

from bettercompute.daemon.instances.backups.monitors import PREFIX
from bettercompute.daemon.instances.disks.qcow2 import qemu_img, without_backing
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.protocol import messages
from bettercompute.vms.backups import snapshots

__all__: list[str] = []


def name_of(snapshot: messages.InstanceSnapshot) -> str:
    """Return the name that a snapshot has in each of its disks."""
    return f"{PREFIX}{snapshot.taken_at_ms}"


def snapshot_times_by_name(spec: messages.InstanceSpec, volume_id: str) -> dict[str, int]:
    """Map the names of a volume's snapshots to their times. An empty `volume_id` means the root disk."""
    return {
        name_of(snapshot): snapshot.taken_at_ms
        for snapshot in snapshots.list_local_snapshots(spec)
        if volume_id in ("", *snapshot.volume_ids)
    }


async def read_snapshot_names(path: Path) -> list[str]:
    """Return the snapshot names in a file that no guest has open."""
    facts = json.loads(await qemu_img("info", "--output=json", without_backing(path)))
    return [snapshot["name"] for snapshot in facts.get("snapshots", ())]


async def check_has_all_snapshots(path: Path, spec: messages.InstanceSpec, volume_id: str) -> None:
    """Fail unless a qcow2 file has the snapshots that the spec lists for it."""
    missing = snapshot_times_by_name(spec, volume_id).keys() - await read_snapshot_names(path)
    if missing:
        raise missing_snapshot_error()


def missing_snapshot_error() -> InstanceFailed:
    """Return the failure of a migration whose disk lacks a snapshot."""
    return InstanceFailed("snapshot-failed", "a disk lacks one of the VM's snapshots: migrate it with --drop-snapshots")
