"""The steps of an instance that is being imported, and the writers of its disks.

The disks accept writers only while the record says `import_open`. That is set only in an allocation's first record, so
after `close_import` neither a later spec nor a restored database opens them again.

An allocation is the instance's place on this host. Its record, on the host's disk, holds its state and its spec
(`entry`). A writer is a tunnel through which the import command copies one disk. A pass compares the whole disk with
its source once and writes the differences. The last pass runs while the source VM is off, and verifies the disk.
"""

from __future__ import annotations

import asyncio
import secrets
from dataclasses import dataclass, field
from typing import Any, Final, NoReturn, Protocol

from bettercompute.daemon.instances.arrivals import run_copy_with_space_check
from bettercompute.daemon.instances.importing.disk_pass import DiskPass, Line
from bettercompute.daemon.instances.ports import Imports
from bettercompute.daemon.instances.rules import Situation, Step
from bettercompute.daemon.instances.runtime import InstanceFailed, PoolImage
from bettercompute.daemon.instances.storage.instance_disks import InstanceDisks
from bettercompute.daemon.instances.surroundings import Surroundings
from bettercompute.daemon.tasks import run_with_background
from bettercompute.protocol import messages
from bettercompute.protocol.disk_frames import KEY_BYTES, KEYED_PREFIX
from bettercompute.protocol.tunnel_requests import ROOT_DISK, UEFI_VARIABLES, DiskRequest
from bettercompute.transport.disks.blocks import open_blocks

__all__: list[str] = []

_POLL_S: Final = 0.05
_DISK_CREATION_WAIT_S: Final = 30


class ImportingInstance(Protocol):
    """What the importer needs of its instance."""

    situation: Situation

    async def store(self, **values: Any) -> None:
        """Write the record with these values."""
        ...

    def wake(self) -> None:
        """Look for the next step."""
        ...


@dataclass(slots=True)
class _Writer:
    """The one tunnel that may write to a disk."""

    why_ended: asyncio.Future[InstanceFailed] = field(default_factory=asyncio.Future)
    has_ended: asyncio.Event = field(default_factory=asyncio.Event)

    async def end(self, why: InstanceFailed) -> None:
        """Make the writer fail with `why`, and wait until it cannot write any more."""
        if not self.why_ended.done():
            self.why_ended.set_result(why)
        await self.has_ended.wait()

    async def fail_when_ended(self) -> NoReturn:
        """Wait until `end` is called, and raise its error."""
        raise await self.why_ended


class Importer:
    """The import of one allocation. The methods raise `InstanceFailed`, `RuntimeDown` or `OSError`."""

    def __init__(self, instance: ImportingInstance, pool: InstanceDisks, around: Surroundings) -> None:
        self._instance = instance
        self._pooled_disks = pool
        self._around = around
        self._writers: dict[str, _Writer] = {}
        self._resume_points: dict[str, tuple[DiskRequest, int]] = {}
        """For each disk: its latest pass, and the block at which that pass resumes."""
        self._refusal: InstanceFailed | None = None
        """Why no writer is admitted, although the record may still be open."""

    async def make_disks(self) -> None:
        """Make the empty disks, unless they are there."""
        spec = self._spec
        root = await self._image_of(ROOT_DISK)
        # `places.quick` limits how many short operations run on the host at once.
        async with self._around.places.quick:
            await self._imports.prepare(spec, root)
        # Record that the disks exist, and that this spec has been carried out.
        await self._instance.store(made=True, done_ms=spec.changed_at_ms)

    async def close_import(self) -> None:
        """Close the disks to writers for good. Fails unless each has had a last (verified) pass."""
        await self._require_verified()  # check first, so that an unfinished disk's writer is not ended
        try:
            await self.stop_writers(_not_importing_error())
            await self._require_verified()  # a writer may have begun a new pass meanwhile
            # Store the firmware's state in the pool first: once its disks count as filled, any host may boot them.
            await self._pooled_disks.save_firmware()
            filled = tuple(sorted(disk.disk_id for disk in self._spec.pool.disks))
            await self._instance.store(import_open=False, made=True, filled_disks=filled)
        finally:
            self._refusal = None
        self._around.rules_soon()  # schedules an update of the host's network rules

    async def stop_writers(self, why: InstanceFailed) -> None:
        """End the writers, and admit no more."""
        self._refusal = why
        while self._writers:
            await next(iter(self._writers.values())).end(why)

    async def write(self, request: DiskRequest, line: Line) -> None:
        """Let a tunnel compare and write a disk. It replaces an earlier tunnel, whose client may be dead."""
        await self._wait_for_disks()
        while previous := self._writers.get(request.disk):
            problem = "another command has begun to copy this disk"
            await previous.end(InstanceFailed("replaced", f"{problem}: run one import of a VM at a time"))
        self._require_open()
        if request.disk not in {*self._disk_names(), UEFI_VARIABLES}:
            raise InstanceFailed("no-such-disk", f"it has no disk {request.disk}: see `instances show`")
        writer = self._writers[request.disk] = _Writer()
        try:
            copy = run_copy_with_space_check(lambda: self._run_pass(request, line), self._spec, self._around)
            await run_with_background(copy, writer.fail_when_ended())
        finally:
            del self._writers[request.disk]
            writer.has_ended.set()
        self._retry(Step.CLOSE_IMPORT)  # it may have failed because this disk was not verified yet

    async def _run_pass(self, request: DiskRequest, line: Line) -> None:
        spec, name, imports = self._spec, request.disk, self._imports
        earlier_request, next_block = self._resume_points.get(name, (None, 0))
        first_block = next_block if earlier_request == request else 0

        def set_resume_point(end: int) -> None:
            self._resume_points[name] = request, end

        set_resume_point(first_block)
        # A pass that is not the last one shows that the source has run again, which outdates all disks.
        outdated_disks = [name] if request.last else self._disk_names()
        await imports.set_verified(spec, outdated_disks, verified=False)
        # Blocks are compared by keyed hashes. Each tunnel gets a new key, because a guest could learn about an old one
        # by watching which of its changes were detected.
        client_supports_key = request.pass_id.startswith(KEYED_PREFIX)
        key = secrets.token_bytes(KEY_BYTES) if client_supports_key else b""
        async with open_blocks(imports.open(spec, name, await self._image_of(name))) as disk:
            await DiskPass(
                line, disk, first_block=first_block, is_last=request.last, on_stored=set_resume_point, key=key
            ).run()
        if request.last:
            await imports.set_verified(spec, [name], verified=True)

    async def _image_of(self, disk: str) -> PoolImage | None:
        """Return a disk's image, if it is in a pool. The UEFI variables belong to the root disk."""
        if not self._spec.HasField("pool"):
            return None
        images = {image.volume_id: image for image in await self._pooled_disks.images()}
        await self._pooled_disks.check_cluster_reachable()
        root_image = images[""]  # the root disk has an empty volume id
        return images.get(disk, root_image)

    async def _wait_for_disks(self) -> None:
        situation, clock = self._instance.situation, asyncio.get_running_loop().time
        give_up_at = clock() + _DISK_CREATION_WAIT_S
        self._retry(Step.MAKE_EMPTY)  # the operator may have removed the cause
        while True:
            self._require_open()
            if (failure := situation.failure) is not None and failure.step is Step.MAKE_EMPTY:
                raise InstanceFailed(failure.reason, failure.message)
            if situation.record is not None and situation.record.made:
                return
            if clock() >= give_up_at:
                raise InstanceFailed("not-made", "the host has not made its disks yet: see `instances show`")
            await asyncio.sleep(_POLL_S)

    def _retry(self, step: Step) -> None:
        """If this step has failed, try it again at once."""
        situation = self._instance.situation
        if situation.failure is not None and situation.failure.step is step:
            situation.failure = None
            self._instance.wake()

    def _require_open(self) -> None:
        record = self._instance.situation.record
        if record is None or record.deleted or not record.import_open:
            raise _not_importing_error()
        if self._refusal is not None:
            raise InstanceFailed(self._refusal.reason, self._refusal.message)

    async def _require_verified(self) -> None:
        verified = await self._imports.verified(self._spec)
        if unverified := [name for name in self._disk_names() if name not in verified]:
            problem = f"the disk {unverified[0]} was not verified while the source was off, so the guest does not start"
            raise InstanceFailed(
                "import-incomplete", f"{problem}: run `instances import` with --finish on the old host"
            )

    def _disk_names(self) -> list[str]:
        return [ROOT_DISK, *(volume.volume_id for volume in self._spec.volumes if not volume.deleted)]

    @property
    def _spec(self) -> messages.InstanceSpec:
        assert self._instance.situation.record is not None, "the first step makes it"
        return self._instance.situation.record.entry

    @property
    def _imports(self) -> Imports:
        if (imports := self._around.ports.imports) is None:
            raise InstanceFailed("no-runtime", "the host's runtime takes no imports: choose a host with libvirt")
        return imports


def _not_importing_error() -> InstanceFailed:
    problem = "it is not being imported, so its host lets nobody write to its disks"
    return InstanceFailed("not-importing", f"{problem}: delete it if you want to import its source again")
