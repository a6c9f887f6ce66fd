"""Carry out the commands for backups, migrations and verifications. See docs/vms/backups.md.

A plain copy is a backup of one disk as one file. A streamed backup stores all disks, in parts. Both use temporary
files: a plain copy unlinks its file once it is written, and a streamed backup unlinks its files when it ends. So a
leftover temporary file shows that the runtime may still have a copy job for that instance.

`Ports` holds the interfaces to the host's runtime, disks and backup storage. `Places` limits how much work runs at
once.
"""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import structlog

from bettercompute.daemon.instances.failures import sentence_of
from bettercompute.daemon.instances.folders import SCRATCH
from bettercompute.daemon.instances.instance import Instance
from bettercompute.daemon.instances.places import Places
from bettercompute.daemon.instances.ports import Chains, Copy, Destination, Ports, Progress, Secret
from bettercompute.daemon.instances.runtime import CopyingRuntime, Disk, InstanceFailed, copies_only_stopped
from bettercompute.daemon.tasks import run_with_background
from bettercompute.protocol import messages
from bettercompute.vms.backups import backup_chains

__all__ = ["Snapshots"]

_log = structlog.get_logger("bcd.instances")


class Snapshots:
    """Makes one copy at a time for each instance, because libvirt runs one job for each domain."""

    def __init__(self, ports: Ports, places: Places) -> None:
        self._ports = ports
        self._places = places
        self._locks = weakref.WeakValueDictionary[str, asyncio.Lock]()

    async def take(
        self, instance: Instance, payload: messages.InstanceSnapshotPayload, *, authorization: bytes, progress: Progress
    ) -> messages.InstanceSnapshotResult:
        """Upload a plain copy of one disk. As in the other methods, errors from `Ports` are not caught."""

        async def work() -> messages.InstanceSnapshotResult:
            destination = Destination(url=payload.url, authorization=authorization)
            await self._ports.store.check(destination)  # a wrong password should fail before the slow copy
            async with self._copy(instance, payload, progress) as copy:
                sha256 = await self._ports.store.upload(copy, destination, progress)
            return messages.InstanceSnapshotResult(
                sha256=sha256,
                size_bytes=copy.size_bytes,
                format=copy.format,
                disk_bytes=copy.disk_bytes,
                url=payload.url,
            )

        return await run_with_background(work(), instance.fail_when_deleted())

    async def back_up(
        self, instance: Instance, payload: messages.InstanceSnapshotPayload, *, secret: Secret, progress: Progress
    ) -> messages.InstanceSnapshotResult:
        """Stream all disks into the store. The command queues limit how many backups run at once."""
        chains = self._chains()
        allocation_id = payload.allocation_id

        async def work() -> messages.BackupManifest:
            at_rest = instance.disks_at_rest(must_be_stopped=payload.stopped)
            # `at_rest` waits until the guest is steadily running or stopped, and keeps a stopped one from starting.
            async with self._lock(allocation_id), at_rest as (spec, running):
                await self._clean_up(allocation_id)
                try:
                    backend = instance.pool_snapshots if spec.HasField("pool") else chains
                    backup = backend.back_up(
                        backup_chains.without_volumes(spec) if payload.backup.root_only else spec,
                        payload.backup,
                        running=running,
                        secret=secret,
                        progress=progress,
                        tracked_ids=payload.tracked_backup_ids,
                    )
                    if running:
                        return await backup
                    return await run_with_background(backup, instance.fail_when_started())
                finally:
                    await self._clean_up(allocation_id)

        return backup_chains.result_of(await run_with_background(work(), instance.fail_when_deleted()))

    async def verify(
        self, payload: messages.InstanceVerifyPayload, *, secret: Secret, progress: Progress
    ) -> messages.InstanceVerifyResult:
        """Say whether a backup can be restored."""
        # Verifications share one scratch folder, so they run one at a time.
        async with self._lock(SCRATCH):
            return await self._chains().verify(payload, secret=secret, progress=progress)

    async def remove_abandoned(self) -> None:
        """End the copies that a killed daemon has left, or that could not be ended while the runtime was down."""
        for allocation_id in await self._ports.disks.unfinished_copies():
            if not (lock := self._lock(allocation_id)).locked():
                async with lock:
                    await self._clean_up(allocation_id)

    def _chains(self) -> Chains:
        if self._ports.chains is None:
            raise InstanceFailed("unsupported", "the host's runtime makes no streamed backups")
        return self._ports.chains

    def _lock(self, allocation_id: str) -> asyncio.Lock:
        return self._locks.setdefault(allocation_id, asyncio.Lock())

    @contextlib.asynccontextmanager
    async def _copy(
        self, instance: Instance, payload: messages.InstanceSnapshotPayload, progress: Progress
    ) -> AsyncIterator[Copy]:
        allocation_id = payload.allocation_id
        await progress("waiting for its turn", None)
        async with contextlib.AsyncExitStack() as holding:
            await holding.enter_async_context(self._lock(allocation_id))
            async with self._places.snapshots:
                at_rest = instance.disks_at_rest(must_be_stopped=payload.stopped)
                spec, running = await holding.enter_async_context(at_rest)
                if spec.HasField("pool"):
                    raise InstanceFailed("unsupported", "a pooled disk has no plain copy: install age and zstd")
                write = self._writer(allocation_id, progress) if running else None
                await progress("copying the disk", None)
                try:
                    copy = await self._ports.disks.snapshot(spec, payload.volume_id, write=write)
                except BaseException:
                    await self._clean_up(allocation_id)
                    raise
            try:
                # `in_place`: there was no space for a copy, so the stopped guest's own disk is uploaded. Only then must
                # the lock be held and the guest stay stopped during the upload.
                if not copy.in_place:
                    await holding.aclose()
                yield copy
            finally:
                await copy.close()

    def _writer(self, allocation_id: str, progress: Progress) -> Callable[[Disk, Path], Awaitable[None]]:
        runtime = self._ports.runtime
        if not isinstance(runtime, CopyingRuntime):
            raise copies_only_stopped()

        async def write(disk: Disk, target: Path) -> None:
            await runtime.copy(allocation_id, disk, target, lambda percent: progress("copying the disk", percent))

        return write

    async def _clean_up(self, allocation_id: str) -> None:
        try:
            if isinstance(runtime := self._ports.runtime, CopyingRuntime):
                await runtime.end_copy(allocation_id)
            await self._ports.disks.remove_copies(allocation_id)
        except Exception as error:  # noqa: BLE001 - the file stays, so it is tried again
            _, why = sentence_of(error)
            _log.warning("an unfinished copy of a disk could not be removed", allocation_id=allocation_id, why=why)
