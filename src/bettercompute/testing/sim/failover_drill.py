"""Simulate one failover, with realistic obstacles that last until the VMs run again.

A fault that ends by itself would hide a failover that is stuck. The operator helps only where the alert names a brake
(a reason why a VM is not restarted) that really applies, and then only once.

The victim is the host that fails. The neighbour is a host with a VM of its own, and the spare is an empty host.

The victim runs the VM `web`, and the neighbour `bystander`. In a crowded pool the victim also has the stopped VM
`idle`, and the neighbour has `ballast`, which the operator deletes to free capacity. `drawn` says which obstacles this
run has. A fence blocks a host's access to Ceph.

The drill keeps records for the simulation's checks. In `context.pools`, `struck` has the hosts that are failing now,
`met` counts the situations that occurred, `touched` has the VMs that the operator has asked to change, and `given_up`
those to delete. In `_rules`, `wanted` has the VMs that should run, `down()` those of them that do not, and `excused`
the hosts that may keep an IP address for too long.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from typing import Final

from bettercompute.errors import Refused
from bettercompute.services.capacity import hosts
from bettercompute.services.instances import creation, lifecycle, lookup
from bettercompute.services.migration import losses
from bettercompute.services.network import networks
from bettercompute.services.storage import brakes, settings
from bettercompute.store.database import Transaction
from bettercompute.store.networks import Network
from bettercompute.testing.sim import older_bcd, pool_faults
from bettercompute.testing.sim.bcd_node import BcdNode
from bettercompute.testing.sim.check_failover import FailoverRules
from bettercompute.testing.sim.check_pools import SHORT_WAIT_S
from bettercompute.testing.sim.context import OPERATOR, SimulationContext
from bettercompute.testing.sim.instance_work import IMAGE
from bettercompute.testing.sim.pool_work import POOL
from bettercompute.testing.sim.scenario import Drill
from bettercompute.vms.changes import Settings
from bettercompute.vms.network.addresses import parse_range
from bettercompute.workflows.fence import RestartBlocker

__all__: list[str] = []

_NETWORK: Final = Network(name="public", ranges=(parse_range("203.0.113.0/28"),))
# For each kind of outage, the context managers that cause it.
_OUTAGES: Final = {
    "killed": (pool_faults.without_power,),
    "frozen": (pool_faults.frozen,),
    "cut_off": (pool_faults.without_control_plane, pool_faults.without_ceph),
    "loses_ceph": (pool_faults.without_ceph,),
}
# In a crowded pool the neighbour has 20 GiB free, and 35 without the ballast. No VM fits on the other hosts.
_MEMORY_GIB: Final = {"web": 30, "idle": 15, "bystander": 25, "ballast": 15}
_SMALL_HOST_GIB: Final = 8
# The failover wait of a pool with `long_wait`, and that of a host with bcd 0.4.0.
_LONG_WAIT_S, _OLDER_WAIT_S = 70, 105
# VMs must run again within the pool's wait plus `_BOUND_S`, plus `_DETOUR_S` for each host or agent without Ceph.
_BOUND_S: Final = 60
_DETOUR_S: Final = 90
# Added to the time limit when an offline host is declared lost: the wait until its addresses may be reused.
_EVICTION_S: Final = 65
_CHECK_EVERY_S: Final = 0.2
_ALERT_S: Final = 5.0


class FailoverDrill:
    """Draws an outage and its obstacles. It must be made before the daemons run."""

    def __init__(self, context: SimulationContext, drill: Drill, whole_run: contextlib.ExitStack) -> None:
        self._context = context
        rng = context.rng
        [self._outage] = rng.choices(list(_OUTAGES), weights=[getattr(drill, name) for name in _OUTAGES])
        self.drawn = drawn = drill.drawn(rng)
        nodes = [node for node in context.nodes if isinstance(node, BcdNode) and node.host is not None]
        self._victim, *self._others = rng.sample(nodes, len(nodes))
        self._neighbour, self._spare, self._in_repair = self._others[:3]
        pool_wait_s = _LONG_WAIT_S if drawn.long_wait else SHORT_WAIT_S
        self._wait_s = _OLDER_WAIT_S if drawn.older_bcd else pool_wait_s
        detours = sum((drawn.spare_without_ceph, drawn.agent_without_ceph))
        bound_s = self._wait_s + _BOUND_S + _DETOUR_S * detours
        self._rules = FailoverRules(context.pools, context.violations, bound_ms=int(bound_s * 1000))
        self._faults_seen = 0
        self._released: set[RestartBlocker] = set()
        context.pools.waits_s[self._victim.node_id] = self._wait_s
        if drawn.older_bcd:
            whole_run.enter_context(older_bcd.simulate_on_host(self._victim))
        if drawn.crowded:
            for node in self._others[1:]:  # all but the neighbour
                context.pools.hosts[node.node_id].room.memory_bytes = _SMALL_HOST_GIB << 30

    async def prepare(self) -> None:
        """Give the victim its VMs. The neighbour gets one too, so that placement prefers the spare."""
        await self._context.operator.retrying(self._configure)
        await self._create("web", self._victim)
        await self._create("bystander", self._neighbour)
        if self.drawn.crowded:
            await self._create("idle", self._victim)
            await self._create("ballast", self._neighbour)
        await self._until_vms_run()
        if self.drawn.crowded:
            await self._context.operator.retrying(partial(self._stop_or_delete, "idle", "stop"))
        await self._watch(self._context.rng.uniform(2, 10))  # start the outage anywhere between two heartbeats

    async def run(self) -> None:
        """Keep the victim failed until its VMs run elsewhere, and then let it return.

        A host that is cut off has lost two links, to Ceph and to the control plane. They return one after the other, in
        random order. Every other outage has one part, so `shorter_parts` is empty.
        """
        context, victim, rng = self._context, self._victim, self._context.rng
        with contextlib.ExitStack() as obstacles:
            obstacles.callback(context.pools.struck.clear)
            await self._obstruct(obstacles)
            following_alerts = context.operator_process.spawn(self._follow_alerts())
            obstacles.callback(following_alerts.cancel)
            names = [self._outage, *(name for name in self.drawn.names() if name not in _OUTAGES)]
            context.log(f"{victim.node_id} fails: {', '.join(names)}")
            context.pools.met.update(names)
            context.pools.struck.add(victim.node_id)
            longest_part, *shorter_parts = rng.sample(_OUTAGES[self._outage], len(_OUTAGES[self._outage]))
            with longest_part(context, victim):
                with shorter_parts[0](context, victim) if shorter_parts else contextlib.nullcontext():
                    await self._sit_out_full_outage()
                if self.drawn.older_bcd:  # it restores its guests' network as soon as it reaches a gateway
                    self._rules.excused.add(victim.node_id)
                if shorter_parts:
                    self._log(f"{victim.node_id} is only {longest_part.__name__}")
                    if longest_part is pool_faults.without_ceph:
                        await self._watch(60, or_until=lambda: victim.live)
                    await self._watch(rng.uniform(2, 12))
            self._log(f"{victim.node_id} returns")
            self._rules.restart_time_limit()
            await self._watch(8)
            await self._until_vms_run()

    async def _sit_out_full_outage(self) -> None:
        """Wait for the failover, or only until about the fence. Then restart the victim's bcd, if that was drawn."""
        victim = self._victim
        if self.drawn.returns_early:  # just before or after the fence
            await self._watch(self._wait_s + self._context.rng.uniform(20, 40))
        else:
            await self._until_vms_run()
            self._log("the VMs run")
        if self.drawn.bcd_restarts and self._outage in {"cut_off", "loses_ceph"}:
            self._log(f"the bcd of {victim.node_id} restarts")
            victim.restart(reboot=False)
            if self.drawn.older_bcd:  # it restores its guests' network before it checks for a fence
                self._rules.excused.add(victim.node_id)
        await self._watch(3)

    async def _until_vms_run(self) -> None:
        await self._until(lambda: not self._rules.down())

    async def _obstruct(self, obstacles: contextlib.ExitStack) -> None:
        context, drawn = self._context, self.drawn
        if drawn.host_in_repair:
            node_id = self._in_repair.node_id
            context.pools.struck.add(node_id)
            await context.operator.retrying(
                partial(hosts.disable, context.services, node_ids=[node_id], asked_by=OPERATOR)
            )
            obstacles.enter_context(pool_faults.without_power(context, self._in_repair))
        if drawn.spare_without_ceph:
            context.pools.struck.add(self._spare.node_id)
            obstacles.enter_context(pool_faults.empty_host_without_ceph(context, self._spare))
        if drawn.agent_without_ceph:
            obstacles.enter_context(pool_faults.first_agent_without_ceph(context))
        if drawn.refused_keys:
            pool_faults.replace_keys(context)

    async def _follow_alerts(self) -> None:
        """Act as the operator: read the alert regularly, and release each justified brake of the victim once."""
        context = self._context
        while True:
            await asyncio.sleep(_ALERT_S)
            active_brakes = await context.operator.retrying(brakes.list_blocked_failovers)
            alert = "; ".join(f"{active.brake}: {active.message}" for active in active_brakes) or "nothing"
            if alert != self._rules.alert:
                context.log(f"the alert: {alert}")
                self._rules.alert = alert
            victim_brakes = {active.brake for active in active_brakes if active.node_id == self._victim.node_id}
            for brake in sorted(victim_brakes - self._released):
                if await self._release(brake):
                    context.log(f"the operator releases the brake {brake}")
                    context.pools.met[f"brake-{brake}"] += 1
                    self._released.add(brake)
                    self._rules.restart_time_limit()

    async def _release(self, brake: str) -> bool:
        """Release a brake as the manual says. Return False if the injected faults do not justify the brake."""
        context = self._context
        if brake == "no-capacity" and self.drawn.crowded:
            await asyncio.sleep(_ALERT_S)  # give the stopped VM time to compete for the free capacity
            await context.operator.retrying(partial(self._stop_or_delete, "ballast", "delete"))
            return True
        is_justified_by_brake = {
            "pool-unreachable": self._outage == "loses_ceph",
            "own-outage": bool(context.faults["worker-crash"] or context.faults["gateway-crash"]),
        }
        return is_justified_by_brake.get(brake, False) and await self._declare_lost(brake)

    async def _declare_lost(self, why: str) -> bool:
        context, node_id = self._context, self._victim.node_id
        try:
            await context.operator.retrying(
                partial(losses.declare, context.services, node_id=node_id, asked_by=OPERATOR, why=why)
            )
        except Refused:  # the host has just returned
            return False
        context.pools.declared_lost.add(node_id)
        if self._outage != "loses_ceph":  # an offline host cannot confirm that it has left the network
            self._rules.bound_ms += _EVICTION_S * 1000
        return True

    async def _until(self, is_done: Callable[[], bool]) -> None:
        """Check the rules until `is_done` or a violation. Any other fault restarts the time limit."""
        while not (is_done() or self._context.violations.found):
            await asyncio.sleep(_CHECK_EVERY_S)
            if self._context.running_faults or self._faults_seen != self._context.faults.total():
                self._faults_seen = self._context.faults.total()
                self._rules.restart_time_limit()
            self._rules.look()

    def _log(self, line: str) -> None:
        if not self._context.violations.found:  # after a violation, the drill only cleans up
            self._context.log(line)

    async def _watch(self, for_s: float, *, or_until: Callable[[], bool] = lambda: False) -> None:
        """Check the rules for a while."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + for_s
        await self._until(lambda: loop.time() >= until_s or or_until())

    async def _configure(self, transaction: Transaction) -> None:
        services = self._context.services
        await networks.add(services, transaction, _NETWORK, added_by=OPERATOR)
        if self.drawn.long_wait:
            await settings.change(
                services,
                transaction,
                POOL,
                agents=None,
                size_bytes=None,
                failover=None,
                failover_wait_ms=_LONG_WAIT_S * 1000,
                asked_by=OPERATOR,
            )

    async def _create(self, name: str, node: BcdNode) -> None:
        create = partial(
            creation.create,
            lifecycle.Asker(context=self._context.services, name=OPERATOR),
            name=name,
            image=IMAGE.name,
            settings=Settings(memory_bytes=_MEMORY_GIB[name] << 30),
            placing=creation.Placing(pool=POOL, network=_NETWORK.name, node_id=node.node_id),
        )
        self._rules.wanted.add(name)
        while not self._context.violations.found:
            with contextlib.suppress(Refused):  # until the host and an agent have connected
                await self._context.operator.retrying(create)
                return
            await self._watch(2)

    async def _stop_or_delete(self, name: str, verb: str, transaction: Transaction) -> None:
        context, instance = self._context, await lookup.find(transaction, name)
        self._rules.wanted.discard(name)
        context.pools.touched.add(instance.instance_id)
        if verb == "delete":
            context.pools.given_up.add(instance.instance_id)
        await lifecycle.change(lifecycle.Asker(context=context.services, name=OPERATOR), transaction, instance, verb)
