"""Fence hosts, and lift fences. A fence is an entry of Ceph's blocklist, and the deletion of that address's keys.

Neither is enough alone: a client whose key is deleted goes on writing on its open connection, and a key that stays
would work again after the lift. The agent decides from what Ceph shows it. So a gateway that makes a live host look
offline cannot get the host fenced and its VMs restarted elsewhere.

A *watcher* is Ceph's record of a client that has an image open. Unless forced, a fence waits until the host has had
no watcher for a while.

Each IP address has a *record* in the pool, with the state and the *number* of its last fence. Later fences have higher
numbers, so that a late command is recognized. A record `should_block` while its state is `FENCING` or `FENCED`.

The *agent* is the storage agent, the daemon that runs this code. A *grant* is one host's key to one image.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.storage import records
from bettercompute.daemon.storage.cluster import Cluster
from bettercompute.daemon.storage.records import FENCES, RECENT_FENCES, FenceRecord, FenceState, RecordConflict
from bettercompute.protocol import failover_times, messages
from bettercompute.world import Clock

__all__: list[str] = []

DEFAULT_NO_WATCHER_MS: Final = 60_000
"""How long a host must have had no watcher, if the command names no time, as in release 0.4.0."""
# After a longer gap, an earlier check says nothing about the present outage.
_CHECK_GAP_MS_MAX: Final = 10 * 60_000
_HOUR_MS: Final = 3_600_000
_IMAGES_AT_ONCE: Final = 8
_ADDRESSES_MAX: Final = 100_000


@dataclass(frozen=True, slots=True)
class _WatcherChecks:
    """A series of checks that found no watcher of a host's images. Times are on the monotonic clock."""

    number: int
    """The number of the fence that waits for these checks."""
    first_ended_ms: int
    last_ended_ms: int

    def is_continued_by(self, fence: messages.StorageFence, *, began_ms: int) -> bool:
        """Return whether a check that began at `began_ms` belongs to this series."""
        return self.number == fence.number and began_ms - self.last_ended_ms <= _CHECK_GAP_MS_MAX


@dataclass(slots=True)
class Fences:
    """The fences of one agent. Its watcher checks are only in memory, so after a restart the wait begins again."""

    clock: Clock
    per_hour: Callable[[], int]
    """Returns how many hosts may be fenced in an hour. Forced fences do not count."""
    _watcher_checks: dict[tuple[str, str], _WatcherChecks] = field(default_factory=dict)
    """By Ceph pool and the host's IP address."""

    async def fence(
        self, cluster: Cluster, payload: messages.StorageFencePayload, *, forced: bool
    ) -> messages.StorageFenceResult:
        """Fence a host if it has had no watcher for long enough; raises `HandlerFailed` or `RecordConflict`.

        A new fence is first recorded as `FENCING`, then carried out, and then recorded as `FENCED`. If the address has
        a fence already, that fence takes the requested number and is carried out again, without a wait.
        """
        requested = payload.fence
        name = _validated_record_name(requested)
        # Remove the series of earlier checks, so that any failure restarts the wait. A successful check puts it back.
        earlier = self.reset_watcher_checks(payload)
        stored = await cluster.read([name, RECENT_FENCES])
        record = records.parse_fence(stored[name])
        changes = {}
        if record.should_block and requested.number < record.fence.number:
            raise HandlerFailed("stale", f"{requested.address} has a newer fence: run `pools scan`")
        if not record.should_block:
            was_lifted_already = requested.number <= record.fence.number
            if was_lifted_already or payload.withdraws:
                return await _lift(cluster, requested, stored[name])
            # The blocklist refuses only clients, so monitors and OSDs at that address work on. The agent is a client.
            if requested.address in (await cluster.describe()).own_addresses:
                why = f"this agent runs at {requested.address}, and cannot fence itself: add one on another machine"
                raise HandlerFailed("runs-ceph", why)
            if not forced:
                # Ask before the watchers are checked, so that a failure to answer restarts the wait.
                services = await cluster.services_at(requested.address)
                outcome = await self._reason_to_wait(cluster, payload, earlier)
                if outcome:
                    return messages.StorageFenceResult(outcome=outcome, fence=requested)
                _refuse_live_services(services, address=requested.address)
                changes[RECENT_FENCES] = self._add_recent_fence(stored[RECENT_FENCES])
            record = FenceRecord(FenceState.FENCING, messages.StorageFence(fenced_at_ms=self.clock.now_ms()))
        record.fence.number = requested.number
        record.fence.node_id = requested.node_id
        record.fence.address = requested.address
        if not await cluster.commit({**changes, name: record.text}, expected=stored):
            raise RecordConflict
        return await _carry_out_fence(cluster, payload.pool, record)

    def reset_watcher_checks(self, payload: messages.StorageFencePayload) -> _WatcherChecks | None:
        """Restart a host's wait, and return its series of watcher checks so far."""
        return self._watcher_checks.pop((payload.pool.ceph_pool, payload.fence.address), None)

    async def _reason_to_wait(
        self, cluster: Cluster, payload: messages.StorageFencePayload, earlier: _WatcherChecks | None
    ) -> str:
        """Check a host's watchers. Return `watched` or `waiting`, or an empty text if the host may be fenced."""
        requested = payload.fence
        began_ms = self.clock.monotonic_ms()
        if await _is_watching(cluster, requested.address):
            return "watched"
        ended_ms = self.clock.monotonic_ms()
        if earlier is not None and earlier.is_continued_by(requested, began_ms=began_ms):
            series = replace(earlier, last_ended_ms=ended_ms)
        else:
            series = _WatcherChecks(requested.number, first_ended_ms=ended_ms, last_ended_ms=ended_ms)
        self._watcher_checks[payload.pool.ceph_pool, requested.address] = series
        wait_ms = max(payload.unwatched_ms or DEFAULT_NO_WATCHER_MS, failover_times.WAIT_MS_MIN)
        # Count only the time that is certain: from the end of the first check to the start of this one.
        unwatched_ms = began_ms - series.first_ended_ms
        return "" if unwatched_ms >= wait_ms else "waiting"

    def _add_recent_fence(self, recent_text: str) -> str:
        """Return the record of recent fences with one more. Raise `HandlerFailed` at the hourly limit."""
        now_ms = self.clock.now_ms()
        recent = [at_ms for at_ms in records.parse_recent_fences(recent_text) if abs(now_ms - at_ms) < _HOUR_MS]
        if len(recent) >= self.per_hour():
            raise HandlerFailed(
                "fence-limit",
                f"`[storage] fences_per_hour` of this agent is {self.per_hour()}, and that many hosts were fenced "
                "within the last hour: wait, or run `capacity lost`",
            )
        return json.dumps([*recent, now_ms])


async def unfence(cluster: Cluster, payload: messages.StorageFencePayload) -> messages.StorageFenceResult:
    """Lift the fence with the payload's number; raises `HandlerFailed` or `RecordConflict`."""
    requested = payload.fence
    name = _validated_record_name(requested)
    text = (await cluster.read([name]))[name]
    record = records.parse_fence(text)
    if record.should_block:
        if record.fence.number != requested.number:
            raise HandlerFailed("other-fence", f"{requested.address} has a fence with another number: run `pools scan`")
        lifting = replace(record, state=FenceState.LIFTING).text
        # A half-made fence has left keys, which would work again after the lift. Complete it, and have the caller
        # retry.
        if record.state is FenceState.FENCING:
            await _carry_out_fence(cluster, payload.pool, record)
            raise RecordConflict
        if not await cluster.commit({name: lifting}, expected={name: text}):
            raise RecordConflict
        text = lifting
    return await _lift(cluster, requested, text)


async def list_and_reapply_fences(cluster: Cluster) -> list[messages.StorageFence]:
    """Return the pool's fences, and put back into the blocklist those that somebody may have removed from it."""
    found = map(records.parse_fence, (await cluster.scan(FENCES, after="", limit=_ADDRESSES_MAX)).values())
    fences = [record for record in found if record.state is not FenceState.LIFTED]
    for record in fences:
        if record.should_block:
            # `assume_blocked=False` makes it add the entry again, which does no harm if it is still there.
            await _sync_blocklist(cluster, record.fence.address, assume_blocked=False)
    return [record.fence for record in fences]


def _validated_record_name(fence: messages.StorageFence) -> str:
    records.check_address(fence.address)
    if not fence.number:
        raise HandlerFailed("bad-request", "a fence needs a number")
    return FENCES + fence.address


def _refuse_live_services(services: Sequence[str], *, address: str) -> None:
    """Raise `HandlerFailed` if a fence would stop a file system or an object store, whose users need no failover."""
    if services:
        raise HandlerFailed(
            "runs-ceph",
            f"Ceph still hears from {', '.join(services)} at {address}, which a fence would cut off: "
            "start the host's bcd, or run `capacity lost`",
        )


async def _is_watching(cluster: Cluster, address: str) -> bool:
    """Return whether a host has an image open in any pool: the blocklist would cut it off from all of them."""
    images = list(dict.fromkeys(grant.image for grant in await cluster.grants() if grant.address == address))
    for start in range(0, len(images), _IMAGES_AT_ONCE):
        queries = map(cluster.watchers, images[start : start + _IMAGES_AT_ONCE])
        for watchers in await asyncio.gather(*queries, return_exceptions=True):
            if isinstance(watchers, BaseException):
                raise watchers
            if address in watchers:
                return True
    return False


async def _carry_out_fence(
    cluster: Cluster, pool: messages.StoragePool, record: FenceRecord
) -> messages.StorageFenceResult:
    """Blocklist a recorded fence's address, delete the address's keys in this pool, and record `FENCED`."""
    fence = record.fence
    name = FENCES + fence.address
    stored_text = record.text  # `record.text` changes below, with `fence.disk_ids`
    await cluster.block(fence.address)
    grants = [
        grant
        for grant in await cluster.grants()
        if (grant.address, grant.image.pool) == (fence.address, pool.ceph_pool)
    ]
    # Record the disks before deleting their keys, because only the keys name them. If that write succeeds, no other
    # command has changed the fence, so the keys may be deleted.
    fence.disk_ids[:] = sorted({*fence.disk_ids, *(grant.image.name.removeprefix("bc-") for grant in grants)})
    if await cluster.commit({name: record.text}, expected={name: stored_text}):
        for grant in grants:
            await cluster.revoke(grant.user)
        if await cluster.commit({name: replace(record, state=FenceState.FENCED).text}, expected={name: record.text}):
            return messages.StorageFenceResult(outcome="fenced", fence=fence)
    # Another command has changed the record, and may have lifted the fence before `block` above took effect.
    await _sync_blocklist(cluster, fence.address, assume_blocked=True)
    raise RecordConflict


async def _lift(cluster: Cluster, requested: messages.StorageFence, text: str) -> messages.StorageFenceResult:
    """Finish lifting a fence, and record the requested number as used, so that no late command fences with it."""
    name = FENCES + requested.address
    record = records.parse_fence(text)
    if record.state is FenceState.LIFTING:
        await cluster.unblock(requested.address)
    newest = requested if requested.number > record.fence.number else record.fence
    if not await cluster.commit({name: FenceRecord(FenceState.LIFTED, newest).text}, expected={name: text}):
        if record.state is FenceState.LIFTING:
            # Another command may have fenced the address again just before the `unblock` above.
            await _sync_blocklist(cluster, requested.address, assume_blocked=False)
        raise RecordConflict
    is_recorded_fence = requested.number == record.fence.number
    return messages.StorageFenceResult(outcome="lifted", fence=record.fence if is_recorded_fence else requested)


async def _sync_blocklist(cluster: Cluster, address: str, *, assume_blocked: bool) -> None:
    """Make the blocklist agree with the record, which another command may have changed meanwhile.

    `assume_blocked` is the state that the blocklist is assumed to have, usually because this command has just set it.
    """
    name = FENCES + address
    blocked = assume_blocked
    while records.parse_fence((await cluster.read([name]))[name]).should_block != blocked:
        await (cluster.unblock if blocked else cluster.block)(address)
        blocked = not blocked
