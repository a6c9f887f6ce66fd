"""Run a scenario with a seed: build the fleet, play the phases, and report the violations.

The phases are work without faults, work with faults, and *settling*: the time in which the system must finish all its
work. A *violation* is a broken invariant. A *drill* is a scripted failover of one host.

The *ledger* is the simulator's copy of the database's tables in memory, which the checks read. It is not the billing
ledger.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import tempfile
import time
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from bettercompute.daemon.storage.simulated import backend_of
from bettercompute.errors import Bug
from bettercompute.gateway.config import GatewayConfig
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import channels
from bettercompute.store.limits import SERVER_LIMITS
from bettercompute.testing.memory_gpus import MemoryGpus
from bettercompute.testing.memory_host import MemoryHost, MemoryStore
from bettercompute.testing.postgres import MEMORY
from bettercompute.testing.sim import (
    address_work,
    booking_work,
    convergence,
    failing_gpus,
    final_checks,
    instance_work,
    keys,
    ledger,
    operator_faults,
    pool_work,
    relocation_work,
    rollout_work,
    work,
)
from bettercompute.testing.sim.bcd_node import BcdNode
from bettercompute.testing.sim.bcd_parts import AgentLink
from bettercompute.testing.sim.check_logs import watch_log
from bettercompute.testing.sim.check_rollouts import RolloutRules
from bettercompute.testing.sim.cluster import Cluster
from bettercompute.testing.sim.context import SimulationContext
from bettercompute.testing.sim.failover_drill import FailoverDrill
from bettercompute.testing.sim.fake_node import FakeNode
from bettercompute.testing.sim.faults import FAULTS
from bettercompute.testing.sim.fleet import Registrar
from bettercompute.testing.sim.interceptors import FrameRules
from bettercompute.testing.sim.invariants import TransactionRules, Violation, Violations
from bettercompute.testing.sim.links import SimulatedDatabase
from bettercompute.testing.sim.machine import SimulatedClock, make_world
from bettercompute.testing.sim.network import Network
from bettercompute.testing.sim.node import SimulatedNodeParts
from bettercompute.testing.sim.postgres import SimulatedServer
from bettercompute.testing.sim.scenario import FaultPlan, Range, Scenario
from bettercompute.testing.sim.virtual_loop import VirtualLoop

CHANNELS = (
    channels.COMMANDS,
    channels.DISPATCH,
    channels.SPECS,
    channels.REVOCATIONS,
    channels.OUTBOX,
    channels.STREAM,
    channels.FINISHED,
    channels.TRUST,
    channels.GATEWAYS,
    channels.HOST_REPORTS,
    channels.CAPACITY,
    channels.POOLS,
    ledger.CHANNEL,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """The result of a run."""

    scenario: str
    seed: int
    violations: tuple[Violation, ...]
    story: tuple[str, ...]
    """The faults and events of the run, a line each."""
    virtual_s: float
    real_s: float
    settled_s: float | None
    """The time from the last fault until everything had settled. None: a rule was violated first."""
    faults: Mapping[str, int]
    met: Mapping[str, int]
    """How often each rare situation occurred. The counts show that the rules for it were exercised."""
    statements: int
    frames: int
    commands: int
    events: int
    trace: str
    """The hash of all commits and faults. Runs with equal seeds have equal hashes."""

    @property
    def faults_total(self) -> int:
        """Return the number of faults."""
        return sum(self.faults.values())


def run(scenario: Scenario, *, seed: int, dsn: str, on_trace: Callable[[str], None] | None = None) -> Outcome:
    """Run a scenario on an empty, migrated database of its own. `on_trace` gets each line that `trace` hashes."""
    for plan in scenario.faults:
        if plan.kind not in FAULTS:
            raise refuse(
                Reason.BAD_REQUEST,
                f"scenario {scenario.name} has an unknown fault {plan.kind!r}: use one of {', '.join(FAULTS)}",
            )
    loop = VirtualLoop()
    try:
        with (
            keys.seeded_key_generation(str(seed)),
            tempfile.TemporaryDirectory(prefix="bc-sim-", dir=_memory_folder()) as folder,
        ):
            return loop.run_until_complete(_run(scenario, seed=seed, dsn=dsn, folder=Path(folder), on_trace=on_trace))
    finally:
        loop.close()


def _memory_folder() -> Path | None:
    """Return a folder in memory if there is one. Simulated disks need no real durability."""
    return MEMORY if MEMORY.is_dir() and os.access(MEMORY, os.W_OK) else None


async def _run(
    scenario: Scenario, *, seed: int, dsn: str, folder: Path, on_trace: Callable[[str], None] | None
) -> Outcome:
    real_start_s = time.perf_counter()
    loop = asyncio.get_running_loop()
    virtual_start_s = loop.time()
    context = _make_context(scenario, seed=seed, dsn=dsn, folder=folder)
    context.on_trace = on_trace
    try:
        with watch_log(context.violations), contextlib.ExitStack() as whole_run:
            ledger.begin_billing(context.server)
            await context.registrar.publish(context.operator)
            _populate(context)
            drill = None if scenario.drill is None else FailoverDrill(context, scenario.drill, whole_run)
            await instance_work.enable_hosts(context)
            await address_work.add_network(context)
            await pool_work.add_pool(context)
            try:
                settled_s = await _phases(context, drill)
                violations = tuple(context.violations.found)
            finally:
                await _end_processes(context)
    finally:
        context.server.close()
    return Outcome(
        scenario=scenario.name,
        seed=seed,
        violations=violations,
        story=tuple(context.story),
        virtual_s=loop.time() - virtual_start_s,
        real_s=time.perf_counter() - real_start_s,
        settled_s=settled_s,
        faults=dict(context.faults),
        met=_count_rare_situations(context),
        statements=context.server.statements,
        frames=context.frames.frames,
        commands=len(context.ledger.rows["commands"]),
        events=len(context.ledger.rows["node_events"]),
        trace=context.trace.hexdigest(),
    )


def _count_rare_situations(context: SimulationContext) -> dict[str, int]:
    # A state that a backup or migration has reached, such as `move-failed`, is a situation that a run should cover too.
    workflow_states = context.instances.workflows
    return dict(context.frames.met + workflow_states + context.pools.met)


def _make_context(scenario: Scenario, *, seed: int, dsn: str, folder: Path) -> SimulationContext:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    rng = random.Random(f"{seed} {scenario.name}")  # noqa: S311 - a simulation
    clock = SimulatedClock(loop)
    server = SimulatedServer(dsn, clock=clock, channels=CHANNELS)
    ledger.install(server)
    server.state.latency_s = _latency_sampler(rng, scenario.times.database_ms)
    loop.disk_latency_s = _latency_sampler(rng, scenario.times.disk_ms)
    # Convert to bytes, and leave an eighth of the bandwidth for packet headers.
    bytes_per_s = scenario.times.link_kbit * 1000 / 8 * 7 / 8
    network = Network(_latency_sampler(rng, scenario.times.network_ms), bytes_per_s=bytes_per_s)
    world = make_world(f"{seed} simulator", clock=SimulatedClock(loop))
    gateways = tuple(f"gw{number}" for number in range(1, scenario.fleet.gateways + 1))
    registrar = Registrar(
        server,
        world=world,
        folder=folder,
        gateways=gateways,
        certificate_life_ms=int(scenario.fleet.certificate_life_s * 1000),
        signing=scenario.fleet.signing,
    )
    cluster = Cluster(server, network, registrar=registrar, seed=str(seed))
    cluster.idle_poll_ms = int(scenario.times.idle_poll_s * 1000)
    operator_process = cluster.new_process("operator")
    tables = ledger.Ledger()
    violations = Violations(server.now_ms)
    frames = FrameRules(tables, violations, monotonic_ms=world.clock.monotonic_ms)
    context = SimulationContext(
        scenario=scenario,
        rng=rng,
        server=server,
        database_clock=clock,
        network=network,
        cluster=cluster,
        registrar=registrar,
        ledger=tables,
        violations=violations,
        transactions=TransactionRules(tables, violations, monotonic_ms=world.clock.monotonic_ms),
        frames=frames,
        rollouts=RolloutRules(tables, violations, frames),
        operator=SimulatedDatabase(server, dice=world.dice, client=operator_process.name, limits=SERVER_LIMITS),
        operator_process=operator_process,
        world=world,
        signing=registrar.signing(world),
        node_parts=SimulatedNodeParts(
            network=network,
            registrar=registrar,
            folder=folder,
            gateways=gateways,
            rng=rng,
            new_process=cluster.new_process,
            rules=frames,
            largest_messages=scenario.work.largest_messages,
            seed=str(seed),
        ),
    )
    context.transactions.sent_events = frames.sent_events  # one dict: `frames` fills it, and `transactions` reads it
    server.on_commit = context.committed
    return context


def _latency_sampler(rng: random.Random, bounds_ms: Range) -> Any:
    low, high = bounds_ms[0] / 1000, bounds_ms[1] / 1000
    return lambda: rng.uniform(low, high)


def _populate(context: SimulationContext) -> None:
    _start_control_plane(context)
    _add_fake_nodes(context)
    _add_daemons(context)
    _add_storage_agents(context)
    for node in context.nodes:
        node.start()


def _start_control_plane(context: SimulationContext) -> None:
    fleet = context.scenario.fleet
    for name in context.node_parts.gateways:
        config = GatewayConfig(
            name=name,
            advertise_url=f"https://{name}:443",
            streams_max=fleet.streams_max,
            handshakes_per_s=fleet.handshakes_per_s,
            lease_in_thread=False,
        )
        context.cluster.start_gateway(context.cluster.add_gateway(config))
    if context.scenario.work.rollout_every_s or context.scenario.work.instance_every_s or fleet.agents:
        # With a trust domain, the workers can create commands.
        context.cluster.trust_domain = context.services.trust_domain
    for number in range(1, fleet.workers + 1):
        context.cluster.start_worker(context.cluster.add_worker(f"worker{number}"))


def _add_fake_nodes(context: SimulationContext) -> None:
    loop = asyncio.get_running_loop()
    fleet = context.scenario.fleet
    for number in range(1, fleet.nodes + 1):
        joined = context.registrar.join(f"n{number}")
        context.nodes.append(FakeNode(joined, context.node_parts, SimulatedClock(loop)))


def _add_daemons(context: SimulationContext) -> None:
    """Add the nodes that run the real bcd, with the hosts and GPUs that the scenario's work needs."""
    loop = asyncio.get_running_loop()
    fleet = context.scenario.fleet
    context.frames.checks_signatures = {f"d{number}" for number in range(1, fleet.daemons + 1)}
    store = MemoryStore()
    for number in range(1, fleet.daemons + 1):
        daemon = BcdNode.make(f"d{number}", parts=context.node_parts, clock=SimulatedClock(loop))
        context.nodes.append(daemon)
        if context.scenario.work.pool_every_s or context.scenario.drill:
            daemon.host = _pooled_host(context, daemon, address=f"10.0.{number // 200}.{number % 200 + 1}")
        elif context.scenario.work.instance_every_s:
            daemon.host = _host_with_local_disks(context, daemon, store)
        if context.scenario.work.gpu_fault_every_s:
            gpus = failing_gpus.WitnessedGpus(4, seed=daemon.node_id, now_ms=context.server.now_ms)
            daemon.gpus = context.bookings.nodes[daemon.node_id] = gpus
        elif context.scenario.work.booking_every_s:
            daemon.gpus = context.bookings.nodes[daemon.node_id] = MemoryGpus(4, seed=daemon.node_id)


def _add_storage_agents(context: SimulationContext) -> None:
    loop = asyncio.get_running_loop()
    fleet = context.scenario.fleet
    for number in range(1, fleet.agents + 1):
        link = AgentLink(context.pools.ceph)
        context.pools.agent_links.append(link)
        storage = backend_of(link)
        agent = BcdNode.make(f"s{number}", parts=context.node_parts, clock=SimulatedClock(loop), storage=storage)
        context.nodes.append(agent)
        context.frames.checks_signatures.add(agent.node_id)


def _host_with_local_disks(context: SimulationContext, daemon: BcdNode, store: MemoryStore) -> MemoryHost:
    # The link stands for the tunnels between the hosts, over which live migrations run.
    migration_link = context.instances.link
    live_moves = context.scenario.work.live_moves
    host = MemoryHost(daemon.clock, store, moving=migration_link.ports_of if live_moves else None)
    # Slow enough for a crash or a newer spec to come in the middle of a step.
    host.delays_s = {"copy": 4, "start": 1, "stop": 1, "discard": 0.5, "write": 0.05, "upload": 2}
    if live_moves:
        host.delays_s |= {"copy": 1, "send": 1, "paused_ms": 0.5, "finish": 1, "resume": 0.5}
    context.instances.hosts[daemon.node_id] = host
    return host


def _pooled_host(context: SimulationContext, daemon: BcdNode, *, address: str) -> MemoryHost:
    migration_link, ceph = context.instances.link, context.pools.ceph
    # Run the pool's checks whenever a live migration resumes a guest.
    migration_link.resumed = context.pools.look
    ceph.latency_s = _latency_sampler(context.rng, context.scenario.times.network_ms)
    host = MemoryHost(daemon.clock, moving=migration_link.ports_of, ceph=ceph, address=address)
    host.delays_s = {"copy": 2, "start": 1, "stop": 1, "write": 0.05, "send": 1, "finish": 1, "resume": 0.5}
    context.instances.hosts[daemon.node_id] = context.pools.hosts[daemon.node_id] = host
    return host


def _workloads(context: SimulationContext) -> list[Coroutine[Any, Any, None]]:
    """Return the work that goes on until the faults end. Each returns at once if the scenario has no such work."""
    return [
        work.enqueue_for_ever(context),
        work.events_for_ever(context),
        work.abandon_for_ever(context),
        work.specs_for_ever(context),
        rollout_work.begin_for_ever(context),
        instance_work.change_for_ever(context),
        booking_work.book_for_ever(context),
        failing_gpus.fail_for_ever(context),
        relocation_work.relocate_for_ever(context),
        work.rejoin_expired_for_ever(context),
        address_work.assign_for_ever(context),
        pool_work.change_for_ever(context),
    ]


async def _phases(context: SimulationContext, drill: FailoverDrill | None) -> float | None:
    """Play the phases, and return how long the settling took. None: a rule was violated first."""
    phases = context.scenario.phases
    # These two go on after the last fault.
    context.operator_process.spawn(rollout_work.resume_for_ever(context))
    context.operator_process.spawn(pool_work.write_and_repair_for_ever(context))
    workloads = [context.operator_process.spawn(workload) for workload in _workloads(context)]
    # Work without faults.
    if drill:
        await drill.prepare()
    else:
        await _wait_unless_violated(context, asyncio.sleep(phases.calm_s))
    for node in context.nodes:
        if context.scenario.work.largest_messages and isinstance(node, BcdNode):
            node.inflate_inventory()
    # Work with faults.
    injectors = [asyncio.create_task(_inject(context, plan)) for plan in context.scenario.faults]
    drilling = None if drill is None else asyncio.create_task(drill.run())
    await _wait_unless_violated(context, asyncio.sleep(phases.faults_s))
    for task in (*injectors, *workloads):
        task.cancel()
    for result in await asyncio.gather(*injectors, *workloads, return_exceptions=True):
        if isinstance(result, Exception):
            raise Bug("a task that injects faults or work has failed") from result
    if drilling is not None:
        await drilling
        _check_no_fault_has_raised(context)
    if context.violations.found:
        return None
    # Settling. To save time, only some drills go on to this phase. The scenario gives a probability for that, and
    # `drawn` holds what this run's seed has chosen.
    if drill is not None and not drill.drawn.settles:
        return 0  # no time, but not None, which would mean a violation
    context.log("no more faults")
    settled_s = await _settle(context)
    if settled_s is not None and context.scenario.work.gpu_fault_every_s:
        await context.operator_process.spawn(failing_gpus.check_delivered(context))
    if settled_s is not None and phases.final_checks:
        await final_checks.run_final_checks(context)
    return settled_s


async def _wait_unless_violated(context: SimulationContext, phase: Coroutine[Any, Any, None]) -> None:
    """Wait, but stop at the first violation."""
    waiting = asyncio.ensure_future(phase)
    while not waiting.done() and not context.violations.found:
        await asyncio.wait({waiting}, timeout=1)
    waiting.cancel()


async def _inject(context: SimulationContext, plan: FaultPlan) -> None:
    """Inject one kind of fault again and again, until the task is cancelled."""
    fault = FAULTS[plan.kind]
    while True:
        await asyncio.sleep(context.rng.expovariate(1 / plan.every_s))
        context.faults[plan.kind] += 1
        # Shield the fault, so that it undoes itself even if this task is cancelled.
        running = asyncio.ensure_future(fault(context, context.rng.uniform(*plan.for_s)))
        context.running_faults.add(running)
        running.add_done_callback(partial(_note_end_of_fault, context))
        await asyncio.shield(running)


def _note_end_of_fault(context: SimulationContext, fault: asyncio.Future[None]) -> None:
    context.running_faults.discard(fault)
    if not fault.cancelled() and (error := fault.exception()) is not None:
        context.fault_errors.append(error)


def _check_no_fault_has_raised(context: SimulationContext) -> None:
    """Fail the run for an error of a fault that has outlived its injector, and which therefore no task awaits."""
    if context.fault_errors:
        raise Bug("a fault has failed after the fault phase") from context.fault_errors[0]


async def _settle(context: SimulationContext) -> float | None:
    """Undo what the faults have left behind, and wait until the system has finished all its work."""
    if context.running_faults:
        await asyncio.wait(context.running_faults)
    _check_no_fault_has_raised(context)
    await operator_faults.unlock_all(context)
    await operator_faults.undo_drains(context)
    for node in context.nodes:
        await context.restore_identity(node)
    if context.scenario.work.relocation_every_s:
        context.operator_process.spawn(relocation_work.cancel_stuck_moves(context))
    return await convergence.settle(context, after="the last fault")


async def _end_processes(context: SimulationContext) -> None:
    """End every process, so that nothing of this run stays in memory."""
    context.server.state.down = True
    for running in context.running_faults:
        running.cancel()
    tasks = [task for process in context.cluster.processes for task in process.finish()]
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(600):
            await asyncio.gather(*tasks, *context.running_faults, return_exceptions=True)
