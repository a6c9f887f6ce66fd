"""`PoolSnapshots` on a simulated Ceph. Its guests have no guest agent and no firmware."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Protocol, TypeAlias

from bettercompute.daemon.instances.runtime import PoolImage
from bettercompute.daemon.instances.storage.pool_snapshot_ports import PoolBackupSource, QuiesceState
from bettercompute.daemon.simulated_ceph import CephState
from bettercompute.protocol import messages

__all__: list[str] = []

_Secret: TypeAlias = Callable[[str], Awaitable[bytes]]
_Progress: TypeAlias = Callable[[str, int | None], Awaitable[None]]
Upload: TypeAlias = Callable[
    [messages.InstanceSpec, messages.BackupManifest, Mapping[str, bytes], _Secret, _Progress], Awaitable[None]
]
"""Stores the contents of disks, given by volume id, and adds them to the manifest."""


class _Pools(Protocol):
    """What the snapshots need of `SimulatedPools`."""

    paused: set[str]

    def opened(self, image: PoolImage, method: str) -> contextlib.AbstractAsyncContextManager[CephState]: ...


class SimulatedSnapshots:
    """Simulates snapshots and backups. Even an incremental backup contains each disk's whole content."""

    def __init__(self, pools: _Pools, upload: Upload) -> None:
        self._pools = pools
        self._upload = upload

    async def listed(self, image: PoolImage) -> Mapping[str, int]:
        """Return the snapshots, each with the image's size."""
        async with self._pools.opened(image, "listed") as state:
            return dict.fromkeys(state.images[image.name].snapshots, image.size_bytes)

    @contextlib.asynccontextmanager
    async def hold(self, allocation_id: str, *, may_pause: bool) -> AsyncIterator[QuiesceState]:
        """Keep the guest from writing, if it may be paused."""
        if may_pause:
            self._pools.paused.add(allocation_id)
        try:
            yield QuiesceState(is_paused=may_pause, has_lasted=may_pause)
        finally:
            self._pools.paused.discard(allocation_id)

    async def roll_back(self, image: PoolImage, name: str) -> None:
        """Give an image the content of a snapshot, even if a guest has it open.

        As with real Ceph, it ends with the size that the caller knows, even if the storage agent has grown it since.
        """
        async with self._pools.opened(image, "revert") as state:
            found = state.images[image.name]
            found.content, found.writes = found.snapshots[name], found.writes + 1
            found.size_bytes = image.size_bytes

    async def note(self, root: PoolImage) -> str:
        """Return the text in the image's metadata that records the progress of a revert."""
        async with self._pools.opened(root, "note") as state:
            return state.images[root.name].note

    async def write_note(self, root: PoolImage, text: str) -> None:
        """Replace the image's note."""
        async with self._pools.opened(root, "note") as state:
            state.images[root.name].note = text

    async def load_firmware(self, entry: messages.InstanceSpec, root: PoolImage) -> None:
        """Do nothing."""

    async def keep_firmware(self, entry: messages.InstanceSpec, root: PoolImage, taken_at_ms: int) -> None:
        """Do nothing."""

    async def drop_firmware(self, entry: messages.InstanceSpec, root: PoolImage, taken_at_ms: int) -> None:
        """Do nothing."""

    async def revert_firmware(self, entry: messages.InstanceSpec, root: PoolImage) -> None:
        """Do nothing."""

    async def back_up(
        self,
        entry: messages.InstanceSpec,
        manifest: messages.BackupManifest,
        source: PoolBackupSource,
        *,
        secret: _Secret,
        progress: _Progress,
    ) -> None:
        """Store the snapshot of each image."""
        contents = {}
        for image in source.images:
            async with self._pools.opened(image, "read") as state:
                contents[image.volume_id] = state.images[image.name].snapshots[source.snapshot]
        await self._upload(entry, manifest, contents, secret, progress)
