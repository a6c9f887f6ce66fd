"""Thundering herds: a whole fleet connects at once. How long does it take, and how many attempts?

Causes are a power-on, a lost gateway, restarts, and a database outage. Each run ends when every node has a session
again. The shortest possible time is N / rate: nodes over total handshakes per second.
See docs/internals/testing.md, "Simulator".
"""

from __future__ import annotations

import asyncio
import random
import tempfile
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from bettercompute.gateway.config import GatewayConfig
from bettercompute.testing.fake_daemon import FakeDaemon
from bettercompute.testing.sim.check_logs import watch_log
from bettercompute.testing.sim.cluster import Cluster
from bettercompute.testing.sim.fake_node import FakeNode
from bettercompute.testing.sim.fleet import Registrar
from bettercompute.testing.sim.invariants import Violations
from bettercompute.testing.sim.machine import SimulatedClock, make_world
from bettercompute.testing.sim.network import Network
from bettercompute.testing.sim.node import SimulatedNodeParts
from bettercompute.testing.sim.postgres import SimulatedServer
from bettercompute.testing.sim.simulation import CHANNELS
from bettercompute.testing.sim.virtual_loop import VirtualLoop

SAMPLE_S = 0.5
GIVE_UP_S = 3_600.0
# Nodes start within this time, because real machines do not come online in the same millisecond.
POWER_ON_SPREAD_S = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class Herd:
    """The parameters of a run."""

    story: str = "power-on"
    """The cause of the herd: a key of `STORIES`."""
    nodes: int = 10_000
    gateways: int = 2
    handshakes_per_s: float = 200
    streams_max: int = 7_500
    seed: int = 1

    @property
    def least_s(self) -> float:
        """Return N / rate: the shortest possible time."""
        return self.nodes / (self.gateways * self.handshakes_per_s)


@dataclass(frozen=True, slots=True)
class Sample:
    """The state at one moment. Counters start at 0 when the herd begins."""

    at_s: float
    connected: int
    attempts: int
    refusals: int
    failed_dials: int
    pending_hellos: int
    """The most Hellos that any one gateway has received and not yet answered."""
    statements: int
    """SQL statements."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HerdOutcome:
    """The result of a run."""

    herd: Herd
    all_connected_s: float | None
    """The time until every node had a session. None: it took more than an hour."""
    attempts_mean: float
    attempts_max: int
    """The most dials that one node needed."""
    refusals_max: int
    """The most refusals that one node got from gateways."""
    reasons: Mapping[str, int]
    """The number of failed attempts, by reason."""
    pending_hellos_max: int
    statements_per_s: float
    statements_per_s_max: float
    """The rate in the busiest second."""
    dropped: int
    """The most nodes without a session at one moment."""
    samples: tuple[Sample, ...]
    bugs: tuple[str, ...]
    """The tracebacks that production code has logged."""
    real_s: float
    """How long the run took in real, not virtual, time."""

    @property
    def ratio(self) -> float | None:
        """Return `all_connected_s` divided by N / rate."""
        return None if self.all_connected_s is None else self.all_connected_s / self.herd.least_s


@dataclass(slots=True)
class _Fleet:
    """The parts of a run."""

    herd: Herd
    server: SimulatedServer
    network: Network
    cluster: Cluster
    nodes: list[FakeNode]
    samples: list[Sample] = field(default_factory=list)
    began_s: float = 0.0
    dials_before: int = 0
    statements_before: int = 0
    sampling: asyncio.Task[None] | None = None

    @property
    def daemons(self) -> list[FakeDaemon]:
        return [node.daemon for node in self.nodes if node.daemon is not None]

    def connected(self) -> int:
        return sum(daemon.live for daemon in self.daemons)

    def begin(self) -> None:
        """Begin to count and to take samples."""
        self.began_s = asyncio.get_running_loop().time()
        self.dials_before, self.statements_before = self.network.dials, self.server.statements
        for daemon in self.daemons:
            daemon.endings.clear()
        self.sampling = asyncio.create_task(self._sample_for_ever())

    async def shut_down(self) -> None:
        """Stop the sampling, take the database down, and end all simulated processes."""
        assert self.sampling is not None
        self.sampling.cancel()
        self.server.state.down = True
        tasks = [task for process in self.cluster.processes for task in process.finish()]
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _sample_for_ever(self) -> None:
        while True:
            self.samples.append(_sample(self))
            await asyncio.sleep(SAMPLE_S)


def run(herd: Herd, *, dsn: str) -> HerdOutcome:
    """Run a herd on an empty, migrated database of its own."""
    loop = VirtualLoop()
    try:
        with tempfile.TemporaryDirectory(prefix="bc-herd-") as folder:
            return loop.run_until_complete(_run(herd, dsn=dsn, folder=Path(folder)))
    finally:
        loop.close()


async def _run(herd: Herd, *, dsn: str, folder: Path) -> HerdOutcome:
    began = time.perf_counter()
    fleet = _make_fleet(herd, dsn=dsn, folder=folder)
    violations = Violations(fleet.server.now_ms)
    try:
        with watch_log(violations):
            await STORIES[herd.story](fleet)
            all_connected_s = await _until_connected(fleet)
            bugs = tuple(violation.text for violation in violations.found)
            outcome = _outcome(fleet, all_connected_s, bugs=bugs, real_s=time.perf_counter() - began)
            await fleet.shut_down()
    finally:
        fleet.server.close()
    return outcome


def _make_fleet(herd: Herd, *, dsn: str, folder: Path) -> _Fleet:
    loop = asyncio.get_running_loop()
    rng = random.Random(f"{herd.seed} herd")  # noqa: S311 - a simulation
    clock = SimulatedClock(loop)
    server = SimulatedServer(dsn, clock=clock, channels=CHANNELS)
    server.state.latency_s = lambda: rng.uniform(0.0002, 0.001)
    network = Network(lambda: rng.uniform(0.001, 0.03))
    names = tuple(f"gw{number}" for number in range(1, herd.gateways + 1))
    registrar = Registrar(server, world=make_world(f"{herd.seed} herd", clock=clock), folder=folder, gateways=names)
    cluster = Cluster(server, network, registrar=registrar, seed=str(herd.seed))
    for name in names:
        config = GatewayConfig(
            name=name,
            advertise_url=f"https://{name}",
            streams_max=herd.streams_max,
            handshakes_per_s=herd.handshakes_per_s,
            lease_in_thread=False,
        )
        cluster.start_gateway(cluster.add_gateway(config))
    cluster.start_worker(cluster.add_worker("worker1"))
    parts = SimulatedNodeParts(
        network=network,
        gateways=names,
        registrar=registrar,
        rng=rng,
        new_process=cluster.new_process,
        rules=None,
        seed=str(herd.seed),
        folder=folder,
    )
    joined = registrar.join_many([f"n{number}" for number in range(1, herd.nodes + 1)])
    nodes = [FakeNode(identity, parts, SimulatedClock(loop)) for identity in joined]
    return _Fleet(herd, server, network, cluster, nodes)


# The causes of a herd


async def _power_on(fleet: _Fleet) -> None:
    """All nodes start within half a second, with running gateways."""
    await _wait_for_gateways(fleet)
    fleet.begin()
    await _start_all(fleet, over_s=POWER_ON_SPREAD_S)


async def _gateway_loss(fleet: _Fleet) -> None:
    """One gateway is killed, and started again after 10 s."""
    await _connect_fleet_calmly(fleet)
    host = next(iter(fleet.cluster.gateways.values()))
    fleet.begin()
    fleet.cluster.kill_gateway(host)
    await asyncio.sleep(10)
    fleet.cluster.start_gateway(host)


async def _all_restart(fleet: _Fleet) -> None:
    """All gateways are killed at once, and started again after 5 s."""
    await _connect_fleet_calmly(fleet)
    fleet.begin()
    for host in fleet.cluster.gateways.values():
        fleet.cluster.kill_gateway(host)
    await asyncio.sleep(5)
    for host in fleet.cluster.gateways.values():
        fleet.cluster.start_gateway(host)


async def _rolling_restart(fleet: _Fleet) -> None:
    """The gateways are restarted one after another."""
    await _connect_fleet_calmly(fleet)
    fleet.begin()
    for host in fleet.cluster.gateways.values():
        await fleet.cluster.stop_gateway(host)
        fleet.cluster.start_gateway(host)
        await asyncio.sleep(30)


async def _database_outage(fleet: _Fleet) -> None:
    """The database is down for 60 s: all leases expire, and all sessions end."""
    await _connect_fleet_calmly(fleet)
    fleet.server.state.down = True
    fleet.server.restart()
    await asyncio.sleep(60)
    fleet.begin()
    fleet.server.state.down = False


STORIES: Mapping[str, Callable[[_Fleet], Awaitable[None]]] = {
    "power-on": _power_on,
    "gateway-loss": _gateway_loss,
    "all-restart": _all_restart,
    "rolling-restart": _rolling_restart,
    "database-outage": _database_outage,
}


async def _wait_for_gateways(fleet: _Fleet) -> None:
    def ready() -> bool:
        return all(host.gateway is not None and host.gateway.ready for host in fleet.cluster.gateways.values())

    while not ready():  # noqa: ASYNC110 - a gateway has no event for this
        await asyncio.sleep(0.1)
    # Wait until the token buckets are full, as on a gateway that has run for a while.
    await asyncio.sleep(5)


async def _start_all(fleet: _Fleet, *, over_s: float) -> None:
    for node in fleet.nodes:
        node.start()
        await asyncio.sleep(over_s / len(fleet.nodes))


async def _connect_fleet_calmly(fleet: _Fleet) -> None:
    await _wait_for_gateways(fleet)
    # Start the nodes a little more slowly than the gateways admit them, so that this set-up is no herd itself.
    await _start_all(fleet, over_s=1.1 * fleet.herd.least_s)
    while fleet.connected() < len(fleet.nodes):  # noqa: ASYNC110 - as above
        await asyncio.sleep(SAMPLE_S)
    await asyncio.sleep(10)


async def _until_connected(fleet: _Fleet) -> float | None:
    loop = asyncio.get_running_loop()
    while loop.time() - fleet.began_s < GIVE_UP_S:
        if fleet.connected() == len(fleet.nodes):
            fleet.samples.append(_sample(fleet))
            return loop.time() - fleet.began_s
        await asyncio.sleep(SAMPLE_S)
    return None


def _sample(fleet: _Fleet) -> Sample:
    incarnations = [host.gateway.incarnation for host in fleet.cluster.gateways.values() if host.gateway is not None]
    # An ending records how a dial or a stream ended. One with a status is a gateway's refusal; one without is a failed
    # dial.
    failed_attempts = [ending for daemon in fleet.daemons for ending in daemon.endings if not ending.welcomed]
    refusals = sum(ending.status is not None for ending in failed_attempts)
    return Sample(
        at_s=asyncio.get_running_loop().time() - fleet.began_s,
        connected=fleet.connected(),
        attempts=fleet.network.dials - fleet.dials_before,
        refusals=refusals,
        failed_dials=len(failed_attempts) - refusals,
        pending_hellos=max(
            (incarnation.hellos.pending for incarnation in incarnations if incarnation is not None), default=0
        ),
        statements=fleet.server.statements - fleet.statements_before,
    )


def _peak_statement_rate(samples: Sequence[Sample]) -> float:
    """Return the highest rate of statements over one second."""
    stride = round(1 / SAMPLE_S)
    pairs = zip(samples, samples[stride:], strict=False)
    return max(
        ((later.statements - sample.statements) / (later.at_s - sample.at_s) for sample, later in pairs), default=0
    )


def _outcome(fleet: _Fleet, all_connected_s: float | None, *, bugs: tuple[str, ...], real_s: float) -> HerdOutcome:
    reasons: dict[str, int] = {}
    attempts, refusals = [], []
    for daemon in fleet.daemons:
        failed_attempts = [ending for ending in daemon.endings if not ending.welcomed]
        attempts.append(len(failed_attempts) + 1)  # and the one that succeeded
        refusals.append(sum(ending.status is not None for ending in failed_attempts))
        for ending in failed_attempts:
            reasons[ending.reason] = reasons.get(ending.reason, 0) + 1
    last_sample = fleet.samples[-1]
    return HerdOutcome(
        herd=fleet.herd,
        all_connected_s=all_connected_s,
        attempts_mean=sum(attempts) / len(attempts),
        attempts_max=max(attempts),
        refusals_max=max(refusals),
        reasons=dict(sorted(reasons.items())),
        pending_hellos_max=max(sample.pending_hellos for sample in fleet.samples),
        statements_per_s=last_sample.statements / max(last_sample.at_s, SAMPLE_S),
        statements_per_s_max=_peak_statement_rate(fleet.samples),
        dropped=fleet.herd.nodes - min(sample.connected for sample in fleet.samples),
        samples=tuple(fleet.samples),
        bugs=bugs,
        real_s=real_s,
    )
