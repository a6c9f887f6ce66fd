"""Watch a host's contact with its storage pools, and act when other hosts may have taken its guests over.

If the host has lost both a pool and the gateway, another host may have restarted its guests. The pool is then
*isolated*: its guests are taken off the network.

The *gateway* is the host's connection to the control plane. Before a failover, the control plane *fences* the host: it
locks the host out of Ceph, and puts the fence's number into the host's spec. The host then stops the pool's guests, and
reports that number as `cleared_fence`.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Collection, Sequence
from typing import Final, Protocol

import structlog

from bettercompute.daemon.instances.failures import sentence_of
from bettercompute.daemon.instances.rules import Phase, Situation
from bettercompute.daemon.instances.runtime import GuestState
from bettercompute.daemon.instances.storage.instance_disks import InstanceDisks
from bettercompute.daemon.instances.storage.pool_ports import PoolReachability
from bettercompute.daemon.instances.surroundings import Surroundings
from bettercompute.daemon.status.conditions import Conditions
from bettercompute.daemon.tasks import run_all
from bettercompute.protocol import messages
from bettercompute.protocol.failover_times import WITHOUT_CEPH_MS, WITHOUT_GATEWAY_MS

__all__: list[str] = []

_log = structlog.get_logger("bcd.instances")

POOL_UNREACHABLE: Final = "PoolUnreachable"

_PROBE_INTERVAL_S: Final = 10.0
_UPDATE_INTERVAL_S: Final = 2.0
# An OSD that fails is replaced within about 25 seconds.
_UNREACHABLE_MS: Final = 45_000
# Isolation lasts this long after the gateway is back, because the host may still have to receive its fence and stop
# its guests.
_CATCH_UP_MS: Final = 30_000


class _Pooled(Protocol):
    """What the watch needs of an instance."""

    situation: Situation
    idle: bool
    """False while a step of the instance is under way, and after one was interrupted."""
    pool: InstanceDisks

    def wake(self) -> None: ...


class PoolWatch:
    """Probes each pool in which a guest runs, with one image at a time."""

    def __init__(
        self,
        around: Surroundings,
        instances: Callable[[], Collection[_Pooled]],
        *,
        conditions: Conditions,
        gateway_heard_ms: Callable[[], int | None],
    ) -> None:
        self._around = around
        self._instances = instances
        self._conditions = conditions
        self._gateway_heard_ms = gateway_heard_ms
        self._answered_ms: dict[str, int] = {}
        """When each pool last answered, on the monotonic clock."""
        # Start as if the gateway's timeout had already passed. An earlier bcd process may have isolated the guests, and
        # a restart must not reconnect them.
        self._last_gateway_contact_ms = around.clock.monotonic_ms() - WITHOUT_GATEWAY_MS
        self._last_gateway_outage_ms = self._last_gateway_contact_ms
        """When the gateway last counted as lost."""
        self._has_pooled_instance = asyncio.Event()
        self._locked_out_pools: set[str] = set()
        """The pools that refuse all keys, while the control plane hands out none. A fence looks like that."""
        self.isolated: frozenset[str] = frozenset()
        """The pools whose guests must be off the network."""
        self.has_judged = asyncio.Event()
        """`isolated` is known. Until then the kernel must keep the routes that an earlier process has left."""

    def spec_changed(self) -> None:
        """Pass fences on to the instances, and wake those that wait for their pool."""
        if not self._running():  # there is nothing to isolate
            self.has_judged.set()
        for instance in self._pooled():
            self._has_pooled_instance.set()
            if (pool := self._around.pool_named(instance.situation.pool_name)) != instance.situation.host_pool:
                # `pending` is a step that waits for a later spec. Clear it, because this spec may let it proceed.
                instance.situation.host_pool, instance.situation.pending = pool, None
                instance.wake()

    def status_of(self, pool: messages.HostPool) -> messages.PoolStatus:
        """Return what the host states about a pool. Call it only after all instances' stored records are loaded."""
        is_clear = all(
            _has_closed_its_disks(instance) for instance in self._pooled() if instance.situation.pool_name == pool.name
        )
        return messages.PoolStatus(
            name=pool.name, cleared_fence=pool.fence if is_clear else 0, isolates=not pool.no_failover
        )

    async def run(self) -> None:
        """Work until cancelled. A host without a pooled instance does nothing."""
        try:
            await self._has_pooled_instance.wait()
            await run_all(self._probe_regularly(), self._update_isolation_regularly(), self._save_firmware_regularly())
        finally:
            self._conditions.set(POOL_UNREACHABLE, holds=False)

    def _pooled(self) -> list[_Pooled]:
        return [instance for instance in self._instances() if instance.situation.pool_name]

    def _running(self) -> dict[str, list[_Pooled]]:
        """Return the running guests by pool. Records count too, because libvirt may be down while its guests run."""
        found: dict[str, list[_Pooled]] = {}
        for instance in self._pooled():
            situation = instance.situation
            if situation.record and (situation.guest is GuestState.RUNNING or situation.record.phase is Phase.UP):
                found.setdefault(situation.pool_name, []).append(instance)
        return found

    async def _probe_regularly(self) -> None:
        for round_number in itertools.count():
            self._locked_out_pools &= self._running().keys()
            await asyncio.gather(
                *(self._probe_pool(name, guests, round_number) for name, guests in self._running().items())
            )
            self._update_isolation()
            self.has_judged.set()
            await asyncio.sleep(_PROBE_INTERVAL_S)

    async def _probe_pool(self, name: str, guests: Sequence[_Pooled], round_number: int) -> None:
        """Probe one pool with one guest's key, taking a different guest in each round."""
        first = round_number % len(guests)
        if (reach := await self._reach(guests[first])) is None:
            return
        has_answered = reach is PoolReachability.ANSWERS
        key_refused: list[_Pooled] = []
        if reach in (PoolReachability.REFUSED, PoolReachability.KEY_REFUSED):
            rotated = (*guests[first:], *guests[:first])
            has_answered, key_refused = await self._stop_refused_guests(rotated)
        now_ms = self._around.clock.monotonic_ms()
        if has_answered:
            self._answered_ms[name] = now_ms
        # A pool that is silent in the first round after bcd's start counts as timed out already, like the gateway.
        is_first_round = round_number == 0
        self._answered_ms.setdefault(name, now_ms - WITHOUT_CEPH_MS if is_first_round else now_ms)
        are_keys_available = await _refetch_keys(key_refused)
        if not are_keys_available and not has_answered:
            self._locked_out_pools.add(name)
        elif key_refused or has_answered:  # a silent pool proves nothing, so it keeps its state
            self._locked_out_pools.discard(name)

    async def _stop_refused_guests(self, guests: Sequence[_Pooled]) -> tuple[bool, list[_Pooled]]:
        """After a refusal, probe with each guest's key, and stop the guests for which Ceph refuses the host again.

        Return whether any probe has succeeded, and the guests whose keys Ceph refuses. Those keep running.
        """
        has_answered = False
        key_refused = []
        for instance in guests:
            reach = await self._reach(instance)
            if reach is PoolReachability.REFUSED:
                _log.warning(
                    "Ceph refuses a guest, which is ended", allocation_id=instance.situation.entry.allocation_id
                )
                instance.situation.refused = True
                instance.wake()
            elif reach is PoolReachability.KEY_REFUSED:
                key_refused.append(instance)
            elif reach is PoolReachability.ANSWERS:
                has_answered = True
        return has_answered, key_refused

    async def _reach(self, instance: _Pooled) -> PoolReachability | None:
        """Probe the pool with an instance's key. None: the host cannot probe."""
        try:
            await instance.pool.report_outdated_keys()
            root, ports = await instance.pool.root_image_if_key_stored(), self._around.ports.pools
            return None if root is None or ports is None else await ports.disks.reach(root)
        except Exception as error:  # noqa: BLE001 - it is tried again, and must not end the worker
            _log.warning("a storage pool could not be asked", why=sentence_of(error)[1])
            return None

    async def _update_isolation_regularly(self) -> None:
        while True:
            self._update_isolation()
            await asyncio.sleep(_UPDATE_INTERVAL_S)

    def _update_isolation(self) -> None:
        """Report the pools that have been silent for long, and decide which pools are isolated."""
        now_ms = self._around.clock.monotonic_ms()
        running = self._running()
        self._last_gateway_contact_ms = self._gateway_heard_ms() or self._last_gateway_contact_ms
        self._answered_ms = {name: at_ms for name, at_ms in self._answered_ms.items() if name in running}
        silent_ms = {name: now_ms - at_ms for name, at_ms in self._answered_ms.items()}
        self._report_unreachable([name for name, ms in silent_ms.items() if ms >= _UNREACHABLE_MS])
        without_ceph = {name for name, ms in silent_ms.items() if ms >= WITHOUT_CEPH_MS}
        if now_ms - self._last_gateway_contact_ms >= WITHOUT_GATEWAY_MS:
            self._last_gateway_outage_ms = now_ms
            cut_off = without_ceph
        elif now_ms - self._last_gateway_outage_ms < _CATCH_UP_MS:
            # The gateway has just come back: isolate no further pool, and keep those that are still silent isolated.
            cut_off = without_ceph & self.isolated
        else:
            cut_off = set()
        isolated = frozenset(filter(self._may_fail_over, cut_off)) | self._locked_out_pools
        if isolated != self.isolated:
            _log.warning("the pools whose guests are off the network have changed", pools=sorted(isolated))
            self.isolated = isolated
            self._around.rules_soon()  # schedules an update of the network rules

    def _report_unreachable(self, pool_names: Collection[str]) -> None:
        lost = ", ".join(sorted(pool_names))
        fix = "repair the cluster or the host's link to it, or restart them elsewhere with `capacity lost`"
        message = f"the storage pool {lost} does not answer this host, so its guests' writes wait: {fix}"
        self._conditions.set(POOL_UNREACHABLE, holds=bool(lost), reason="pool-unreachable", message=message)

    def _may_fail_over(self, name: str) -> bool:
        pool = self._around.pool_named(name)
        return pool is None or not pool.no_failover

    async def _save_firmware_regularly(self) -> None:
        while True:
            await asyncio.sleep(_PROBE_INTERVAL_S)
            for instance in (guest for guests in self._running().values() for guest in guests):
                try:
                    await instance.pool.save_firmware()
                except Exception as error:  # noqa: BLE001 - it is tried again
                    _log.warning("a guest's firmware state could not be saved", why=sentence_of(error)[1])


async def _refetch_keys(guests: Sequence[_Pooled]) -> bool:
    """Return whether the control plane still hands out the keys of all these guests."""
    for guest in guests:
        try:
            if not await guest.pool.refetch_keys():
                return False
        except Exception as error:  # noqa: BLE001 - it is tried again, and must not end the worker
            _log.warning("a guest's new keys could not be stored", why=sentence_of(error)[1])
    return True


def _has_closed_its_disks(instance: _Pooled) -> bool:
    """Return whether an instance has no disk open, and cannot open one because it is gone or knows of the fence."""
    situation = instance.situation
    if situation.gone:  # deleted and cleaned up
        return True
    is_guest_state_current = situation.looked and instance.idle
    is_copying_a_disk = situation.held
    if situation.record is None or not situation.fenced or not is_guest_state_current or is_copying_a_disk:
        return False
    return situation.record.phase is Phase.DOWN and situation.guest is not GuestState.RUNNING
