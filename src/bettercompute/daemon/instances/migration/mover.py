"""One allocation's part in a live migration: it carries out what `handover` decides.

The hosts exchange their stages over a `Line`, the control connection. `line.say` sends values, `line.said` has those
that this host has sent, and `line.heard` has those of the other host.

The old host goes from SENDING to KEPT (the guest stays) or RELEASED. The new host goes from RECEIVING to RECEIVED, and
then to TAKEN (it runs the guest), or else to DROPPED. The record is the allocation's state on the host's disk. Its
`move` is the migration's status, and `move.move` is the migration as the spec has requested it.

An *allocation* is an instance on one host, and `entry` is its spec. Its *worker* is the task that runs its steps, and
`situation` is what that worker knows. `ports` are the host's adapters (not TCP ports), of which `moving` is None if the
runtime cannot migrate. `ends` are the two hosts' IP addresses for this migration. The *seed* is the cloud-init disk.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine, Iterator
from typing import Any, Final, Protocol

import structlog

from bettercompute.daemon.instances import rules
from bettercompute.daemon.instances.arrivals import run_copy_with_space_check
from bettercompute.daemon.instances.failures import sentence_of
from bettercompute.daemon.instances.images.cd_changer import CdChanger
from bettercompute.daemon.instances.migration import handover, snapshot_transfer
from bettercompute.daemon.instances.migration.line import SILENCE_TIMEOUT_S, Line
from bettercompute.daemon.instances.migration.ports import MigrationSnapshots, Moving, ends_of, guest_ended_error
from bettercompute.daemon.instances.rules import Phase, Record, Situation
from bettercompute.daemon.instances.runtime import Disk, GuestState, InstanceFailed, Plan
from bettercompute.daemon.instances.storage.instance_disks import InstanceDisks
from bettercompute.daemon.instances.surroundings import Surroundings
from bettercompute.daemon.tasks import cancel_all, run_all, run_with_background
from bettercompute.protocol import messages
from bettercompute.vms.backups import snapshots

__all__ = ["Allocation", "Mover"]

_log = structlog.get_logger("bcd.instances")

_POLL_S: Final = 0.1
# Keep the connection open briefly, so that the old host receives the new one's last stage.
_LINGER_S: Final = 2.0
# How long the old host repeats KEPT. It is limited because a new host that has deleted its copy never answers.
_REPEAT_KEPT_S: Final = 3_600
_RESTARTED: Final = InstanceFailed("interrupted", "bcd was restarted, or the migration was cancelled: try again")


class Allocation(Protocol):
    """What a mover needs of its instance."""

    situation: Situation
    touches: int
    """A counter that is odd while a step changes the guest. The worker then discards its polls of the guest."""
    cd_changer: CdChanger
    pool: InstanceDisks

    async def attached_disks(self) -> tuple[Disk, ...]:
        """Return the guest's disks in the order of booting."""
        ...

    async def store(self, **values: Any) -> None:
        """Write the record with these values."""
        ...

    async def leave_network(self) -> None:
        """Count the last of the guest's traffic, and remove its tap."""
        ...

    def count_time(self, *, running: bool) -> None:
        """Count the running time until now, and go on counting only if `running`."""
        ...

    def wake(self) -> None:
        """Look for the next step."""
        ...


class Mover:
    """Runs the migration steps of `rules.Step`: `send`, `receive` and `settle`."""

    def __init__(self, allocation: Allocation, around: Surroundings) -> None:
        self._allocation = allocation
        self._situation = allocation.situation
        self._around = around
        self._ports = around.ports
        self._id = allocation.situation.entry.allocation_id
        self._line: Line | None = None
        self._line_task: asyncio.Task[None] | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._paused_at_ms: int | None = None
        """When the guest was paused for the handover, on the monotonic clock."""
        self._may_have_arrived = True
        """The new host may have the whole guest. After a restart of bcd, that cannot be ruled out."""

    def follow(self) -> None:
        """Keep the control connection open for as long as the other host may need this host's stage."""
        wanted = self._record.move.move if rules.needs_line(self._situation) else None
        if self._line is not None and self._line_task is not None and self._line.move != wanted:
            # This connection is no longer needed. Let it end in the background.
            if self._line.said.stage == handover.KEPT and self._may_have_arrived:
                self._spawn(_repeat_kept(self._line, self._line_task))
            else:
                asyncio.get_running_loop().call_later(_LINGER_S, self._line_task.cancel)
            self._line = self._line_task = None
        if wanted is not None and self._line is None and self._ports.moving is not None:
            self._line = Line(self._ports.moving.link, wanted, self._on_peer_stage)
            self._send_stage(self._line)
            self._line_task = self._spawn(self._line.run())

    async def close(self) -> None:
        """Close the control connection. A copy that is under way is aborted by the next worker."""
        if self._ports.moving is not None:
            self._moving.migration.hang_up(self._id)
        await cancel_all(*self._tasks)

    async def send(self) -> None:
        """Copy the guest to the new host, and decide which host keeps it."""
        self._situation.peer_stage, self._situation.percent = handover.NONE, 0
        self._may_have_arrived = False
        await self._allocation.store(move=messages.LiveMoveStatus(move=self._record.entry.move, stage=handover.SENDING))
        await self._run_copy_and_advance(self._send())

    async def receive(self) -> None:
        """Receive the copy, and confirm it once it is on the disk."""
        self._situation.may_receive = False
        await self._run_copy_and_advance(run_copy_with_space_check(self._receive, self._record.entry, self._around))

    async def settle(self) -> None:
        """Advance to the next stage, and carry it out if it is final."""
        # An unfinished copy can reach this step only after a restart or a cancellation. Later stages ignore the
        # failure.
        await self._advance(failure=_RESTARTED)
        move = self._record.move
        pause_ms = 0
        ends = ends_of(move.move)
        if move.stage == handover.TAKEN and self._record.phase is not Phase.DOWN:
            pause_ms = await self._take_over_guest()
        elif move.stage == handover.RELEASED:
            await self._allocation.leave_network()
        if self._ports.moving is not None:
            await self._moving.migration.end(self._id, ends)
            if move.stage == handover.KEPT:
                await self._moving.migration.resume(self._id)
        await self._allocation.store(move=_changed(move, settled=True, pause_ms=pause_ms))
        _log.info("a live migration has ended", allocation_id=self._id, stage=messages.LiveMoveStage.Name(move.stage))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work, name=f"move of {self._id}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _run_copy_and_advance(self, work: Coroutine[None, None, None]) -> None:
        self.follow()
        try:
            await run_with_background(work, self._fail_when_cancelled_or_cut_off())
            self._raise_if_cancelled()
        except Exception as error:  # noqa: BLE001 - whatever it is, the guest stays with its old host
            await self._advance(failure=InstanceFailed(*sentence_of(error)))
        else:
            await self._advance(copied=True)

    async def _send(self) -> None:
        """Copy the guest, and wait with the guest paused until the new host confirms the copy."""
        spec, clock = self._record.entry, self._around.clock
        self._raise_if_cancelled()
        # `stalled`: the guest waits for its storage. `rests`: the guest should be stopped.
        waits_for_pool = self._situation.stalled and spec.HasField("pool")
        if self._situation.guest is not GuestState.RUNNING or waits_for_pool or self._record.rests:
            raise InstanceFailed("not-running", "the guest does not run: migrate it with --no-live")
        line = self._required_line
        with self._allowing_polls():
            await run_with_background(self._copy_guest(spec, line), self._fail_when_ended())
        self._may_have_arrived = True
        line.say(copied=True)
        self._paused_at_ms = clock.monotonic_ms()
        try:
            async with asyncio.timeout(SILENCE_TIMEOUT_S):
                # QEMU had paused the guest some time before the copy returned.
                self._paused_at_ms -= await self._moving.migration.paused_ms(self._id)
                line.say(connections=await self._moving.network.connections(spec))
                await line.until(lambda heard: heard.stage == handover.RECEIVED)
        except TimeoutError:
            problem = (
                f"the new host did not confirm the copy within {SILENCE_TIMEOUT_S} s: look at the load of its disk"
            )
            raise InstanceFailed("unconfirmed", problem) from None

    async def _copy_guest(self, spec: messages.InstanceSpec, line: Line) -> None:
        """Copy the snapshots, the disks and the memory, and leave the guest paused."""
        if spec.cd_drives:  # the guest must have the media that the new host will give it
            await self._allocation.cd_changer.fetch(spec)
            await self._allocation.cd_changer.change(spec)
        if is_pooled := spec.HasField("pool"):
            # QEMU flushes its writes while the guest is paused, so an unreachable Ceph would prolong the pause.
            await self._allocation.pool.check_cluster_reachable()
        plan = Plan(entry=spec, disks=await self._allocation.attached_disks(), tap=None)
        hardware = await self._moving.migration.offer(plan)
        line.say(hardware=hardware, seed=await self._moving.disks.seed_of(spec))
        progress = self._note_progress
        if snapshots.list_local_snapshots(spec):
            # The snapshots count as the first half of the progress, and QEMU's copy as the second.
            link = self._moving.link
            progress = self._note_second_half
            send_snapshots = snapshot_transfer.send(self._snapshots, spec, link, line, self._note_first_half)
            await run_with_background(send_snapshots, link.watch(line.ends))
        target = (await line.until(lambda heard: heard.HasField("target"))).target
        if not is_pooled:
            qemu_user = await self._moving.migration.user_of(self._id)
            await self._moving.link.admit(line.ends, target.disk_port, qemu_user)
        copy = self._moving.migration.send(plan, target, line.ends, progress)
        await run_with_background(copy, self._moving.link.watch(line.ends))
        if hardware.may_be_frozen and not self._moving.migration.may_be_frozen(plan):
            hardware.may_be_frozen = False  # or the new host would report a guest as frozen that has thawed meanwhile
            line.say(hardware=hardware)

    @contextlib.contextmanager
    def _allowing_polls(self) -> Iterator[None]:
        """Let the worker accept its polls of the guest's state, as it does between two steps.

        The worker ignores polls while a step runs, but during a migration only the handover needs that.
        """
        self._allocation.touches += 1  # the step has made the counter odd, so it is even inside this block
        self._around.look_soon()  # the worker may have discarded the last poll
        try:
            yield
        finally:
            self._allocation.touches += 1

    async def _fail_when_ended(self) -> None:
        """Raise once the guest has stopped, which aborts the copy.

        No other step can restart a crashed guest until the copy ends, and that could take hours.
        """
        while self._situation.guest is GuestState.RUNNING:  # noqa: ASYNC110 - no event signals it
            await asyncio.sleep(_POLL_S)
        raise guest_ended_error()

    async def _receive(self) -> None:
        line, spec = self._required_line, self._record.entry
        # Each `expect` below prepares something for the arriving guest: its disks, its tap, and a waiting QEMU.
        heard = await line.until(lambda heard: heard.HasField("hardware"))
        await self._allocation.store(phase=Phase.STARTING)
        if spec.HasField("pool"):
            disks = await self._allocation.pool.expect(heard.seed)
        else:
            disks = await self._moving.disks.make_empty(spec, seed=heard.seed)
        await self._allocation.cd_changer.fetch(spec)
        await self._around.apply_rules()
        tap = await self._moving.network.expect(spec, queues=heard.hardware.queues) if spec.networks else None
        plan = Plan(entry=spec, disks=disks, tap=tap)
        target = await self._moving.migration.expect(plan, heard.hardware, line.ends)
        async with contextlib.AsyncExitStack() as relay:
            if snapshots.list_local_snapshots(spec):
                # The snapshots must be written before QEMU opens the disks. So the QEMU above has only proved, before
                # that long copy, that this host has the hardware. Stop it, and start another afterwards.
                await self._moving.migration.end(self._id, line.ends)
                await self._ports.runtime.stop(self._id, force=True)
                await snapshot_transfer.receive(self._snapshots, spec, self._moving.link, line)
                target = await self._moving.migration.expect(plan, heard.hardware, line.ends)
                # The relay drops writes that change nothing, so the disks keep sharing clusters with their snapshots.
                target.disk_port = await relay.enter_async_context(
                    self._snapshots.keep_shared(target.disk_port, line.ends)
                )
            line.say(target=target)
            # Watch on this side too: if only this host's packets are dropped, the old host has nothing to retransmit
            # and sees no stall.
            await run_with_background(line.until(lambda heard: heard.copied), self._moving.link.watch(line.ends))
        await self._moving.migration.finish(plan, line.heard.hardware)

    async def _take_over_guest(self) -> int:
        """Resume the guest and give it its addresses. Return how long it was paused, or 0 if that is not known."""
        heard = messages.LiveMoveWord() if self._line is None else self._line.heard
        pause_ms = 0

        async def resume() -> None:
            nonlocal pause_ms
            await self._moving.migration.resume(self._id)
            self._allocation.count_time(running=True)
            if self._paused_at_ms is not None:
                pause_ms = self._around.clock.monotonic_ms() - self._paused_at_ms

        async def connect() -> None:
            with contextlib.suppress(InstanceFailed):  # a network failure must not keep the guest paused
                await self._moving.network.take_over(self._record.entry, heard.connections)

        await run_all(resume(), connect())
        # Apply the network rules and take the addresses over again. An update with the rules from before the handover
        # may have been in progress, and an ARP announcement may have been lost.
        await self._around.apply_rules()
        await self._moving.network.take_over(self._record.entry, ())
        # The status field is a uint32.
        return min(max(pause_ms, 0), 2**32 - 1)

    async def _advance(self, *, copied: bool = False, failure: InstanceFailed | None = None) -> None:
        """Store the next stage, if there is one, and only then send it to the other host."""
        move = self._record.move
        peer = rules.peer_stage(self._situation)
        stage = handover.next_stage(move.stage, peer=peer, copied=copied, troubled=failure is not None)
        if stage == move.stage:
            return
        if failure is not None and move.stage != handover.RECEIVED:  # after a complete copy, only the old host decides
            move = _changed(move, reason=failure.reason, message=failure.message)
        if stage == handover.RELEASED:
            self._allocation.count_time(running=False)
        # `made` means that the disks exist on this host.
        await self._allocation.store(
            move=_changed(move, stage=stage), made=self._record.made or stage == handover.RECEIVED
        )
        if self._line is not None:
            # The new host goes on counting the guest's pause from this value. See `_on_peer_stage`.
            paused_ms = None
            if stage == handover.RELEASED and self._paused_at_ms:
                paused_ms = self._around.clock.monotonic_ms() - self._paused_at_ms
            self._line.say(paused_ms=paused_ms)
            self._send_stage(self._line)
        self._around.report_soon()

    async def _fail_when_cancelled_or_cut_off(self) -> None:
        while True:
            await asyncio.sleep(_POLL_S)
            self._raise_if_cancelled()
            self._required_line.check()

    def _raise_if_cancelled(self) -> None:
        spec = self._situation.entry
        if spec.changed_at_ms > self._record.entry.changed_at_ms or spec.move.cancelled:
            raise InstanceFailed("cancelled", "the migration was cancelled, or the instance was changed")

    def _send_stage(self, line: Line) -> None:
        move = self._record.move
        line.say(stage=move.stage, reason=move.reason, message=move.message)

    def _on_peer_stage(self) -> None:
        if self._line is not None:
            heard = self._line.heard
            self._situation.peer_stage = heard.stage
            if heard.paused_ms and self._paused_at_ms is None:
                self._paused_at_ms = self._around.clock.monotonic_ms() - heard.paused_ms
            self._allocation.wake()

    def _note_first_half(self, percent: int) -> None:
        self._note_progress(percent // 2)

    def _note_second_half(self, percent: int) -> None:
        self._note_progress(50 + percent // 2)

    def _note_progress(self, percent: int) -> None:
        if percent != self._situation.percent:
            self._situation.percent = percent
            self._around.report_soon()

    @property
    def _record(self) -> Record:
        assert self._situation.record is not None, "the first step makes it"
        return self._situation.record

    @property
    def _required_line(self) -> Line:
        if self._line is None:
            raise _unsupported()
        return self._line

    @property
    def _moving(self) -> Moving:
        if self._ports.moving is None:
            raise _unsupported()
        return self._ports.moving

    @property
    def _snapshots(self) -> MigrationSnapshots:
        if self._moving.snapshots is None:
            raise _unsupported()
        return self._moving.snapshots


async def _repeat_kept(line: Line, line_task: asyncio.Task[None]) -> None:
    """Resend KEPT until the new host has dropped its paused copy.

    The control plane normally has that copy deleted, but may not know of it after a restore of its database.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_REPEAT_KEPT_S):
            await line.until(lambda heard: heard.stage in handover.FINAL)
    line_task.cancel()


def _unsupported() -> InstanceFailed:
    return InstanceFailed("unsupported", "the host's runtime cannot migrate a running guest: migrate it with --no-live")


def _changed(move: messages.LiveMoveStatus, **values: Any) -> messages.LiveMoveStatus:
    copy = messages.LiveMoveStatus.FromString(move.SerializeToString())
    copy.MergeFrom(messages.LiveMoveStatus(**values))
    return copy
