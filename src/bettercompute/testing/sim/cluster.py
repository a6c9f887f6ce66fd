"""The control plane of a simulation: production gateways and workers, each in a process that can be killed.

A `World` is a process's clock and its sources of ids and randomness (`dice`). The `Registrar` holds the control
plane's keys, and its `away` is true during the fault `services-away`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from bettercompute.controllers import failover, instance_workflows, liveness, pools
from bettercompute.controllers.loop import Controller
from bettercompute.controllers.worker import Worker
from bettercompute.errors import Refused
from bettercompute.gateway.config import GatewayConfig
from bettercompute.gateway.gateway import Gateway
from bettercompute.gateway.services import GatewayServices
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.context import ServiceContext
from bettercompute.store.limits import GATEWAY_LIMITS, SERVER_LIMITS
from bettercompute.store.signing import Signing
from bettercompute.testing.sim.fleet import BACKUP_STORE, Registrar
from bettercompute.testing.sim.links import SimulatedDatabase
from bettercompute.testing.sim.machine import SimulatedClock, make_world
from bettercompute.testing.sim.network import ListeningGateway, Network
from bettercompute.testing.sim.postgres import SimulatedServer
from bettercompute.testing.sim.process import SimulatedProcess
from bettercompute.testing.transport.memory import MemoryServer
from bettercompute.world import World

# The same restart delay as under systemd.
RESTART_S = 10.0
_FAILOVER_CONTROLLERS = frozenset({failover.NAME, instance_workflows.NAME, liveness.NAME, pools.NAME})


class _SlowPollingController:
    """A controller that polls less often."""

    def __init__(self, controller: Controller, *, interval_ms: int) -> None:
        self.name, self.reconcile = controller.name, controller.reconcile
        self.interval_ms = max(interval_ms, controller.interval_ms)


class FaultableServices:
    """The production services of a gateway. They refuse every call while the fault `services-away` lasts."""

    def __init__(self, services: GatewayServices, *, away: Callable[[], bool]) -> None:
        self._services = services
        self._is_down = away

    async def join(self, request: messages.JoinRequest, *, source: str) -> messages.JoinResponse:
        """Join, or refuse if the services are down."""
        self._check_available()
        return await self._services.join(request, source=source)

    async def renew(self, request: messages.RenewRequest, *, peer_chain: Sequence[bytes]) -> messages.RenewResponse:
        """Renew, or refuse if the services are down."""
        self._check_available()
        return await self._services.renew(request, peer_chain=peer_chain)

    async def trust_bundle(self) -> tuple[int, bytes] | None:
        """Return the newest published trust bundle."""
        self._check_available()
        return await self._services.trust_bundle()

    def _check_available(self) -> None:
        if self._is_down():
            raise refuse(Reason.UNAVAILABLE, "the services behind the gateway cannot be reached")


@dataclass(slots=True)
class GatewayHost:
    """A gateway and its current process. It outlives restarts."""

    name: str
    config: GatewayConfig
    clock: SimulatedClock
    process: SimulatedProcess | None = None
    gateway: Gateway | None = None
    starts: int = 0
    stopping: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def up(self) -> bool:
        """Return whether its process runs."""
        return self.process is not None and self.process.alive


@dataclass(slots=True)
class WorkerHost:
    """A worker and its current process. It outlives restarts."""

    name: str
    clock: SimulatedClock
    process: SimulatedProcess | None = None
    starts: int = 0


class Cluster:
    """Starts, stops, kills and pauses the control plane's processes."""

    def __init__(self, server: SimulatedServer, network: Network, *, registrar: Registrar, seed: str) -> None:
        self.gateways: dict[str, GatewayHost] = {}
        self.workers: dict[str, WorkerHost] = {}
        self.processes: list[SimulatedProcess] = []
        self.trust_domain: str | None = None
        """If set, workers can create commands and so drive rollouts."""
        self.idle_poll_ms = 0
        """If set, controllers that play no part in a failover poll at most this often. See `Times.idle_poll_s`."""
        self._server = server
        self._network = network
        self._registrar = registrar
        self._seed = seed
        self._loop = asyncio.get_running_loop()

    def add_gateway(self, config: GatewayConfig) -> GatewayHost:
        """Add a gateway without starting it."""
        host = self.gateways[config.name] = GatewayHost(config.name, config, SimulatedClock(self._loop))
        return host

    def add_worker(self, name: str) -> WorkerHost:
        """Add a worker without starting it."""
        host = self.workers[name] = WorkerHost(name, SimulatedClock(self._loop))
        return host

    def start_gateway(self, host: GatewayHost) -> None:
        """Start a gateway's process."""
        host.starts += 1
        host.stopping = asyncio.Event()
        process = host.process = self.new_process(f"{host.name}#{host.starts}")
        process.spawn(self._run_gateway(host, process))

    async def _run_gateway(self, host: GatewayHost, process: SimulatedProcess) -> None:
        world = make_world(f"{self._seed} {process.name}", clock=host.clock)
        database = SimulatedDatabase(self._server, dice=world.dice, client=process.name, limits=GATEWAY_LIMITS)
        # The services behind the gateway, such as joins and renewals, have their own database connections.
        services_database = SimulatedDatabase(self._server, dice=world.dice, client=process.name, limits=SERVER_LIMITS)
        services = FaultableServices(
            self._registrar.services(services_database, world=world), away=lambda: self._registrar.away
        )
        requests = self._registrar.requests(services_database, world=world)
        gateway = Gateway(host.config, database=database, services=services, world=world, tls=None, requests=requests)
        server = MemoryServer(gateway.handler, world=world)
        await gateway.start()
        host.gateway = gateway
        self._network.listening[host.name] = ListeningGateway(process, server)
        await host.stopping.wait()  # `stop_gateway` asks for a graceful stop
        server.announce_close()
        await gateway.stop()
        await server.close()
        await database.close()
        await services_database.close()
        self._end_gateway_process(host)

    async def stop_gateway(self, host: GatewayHost) -> None:
        """Stop a gateway as SIGTERM does, and wait for its end."""
        host.stopping.set()
        process = host.process
        # A fault may kill and restart the gateway meanwhile. Do not wait for the new process then.
        while process is not None and process.alive and host.process is process:  # noqa: ASYNC110 - another process's end
            await asyncio.sleep(0.1)

    def kill_gateway(self, host: GatewayHost) -> None:
        """Kill the process, as SIGKILL does."""
        if host.process is not None:
            self.kill(host.process)
            self._end_gateway_process(host)
            self._network.cut(gateway=host.name)

    def _end_gateway_process(self, host: GatewayHost) -> None:
        if host.process is not None:
            host.process.kill()
        host.process, host.gateway = None, None
        self._network.listening.pop(host.name, None)

    def start_worker(self, host: WorkerHost) -> None:
        """Start a worker's process."""
        host.starts += 1
        process = host.process = self.new_process(f"{host.name}#{host.starts}")
        process.spawn(self._run_worker(host, process))

    async def _run_worker(self, host: WorkerHost, process: SimulatedProcess) -> None:
        world = make_world(f"{self._seed} {process.name}", clock=host.clock)
        database = SimulatedDatabase(self._server, dice=world.dice, client=process.name, limits=SERVER_LIMITS)
        signing = await self._wait_for_worker_key(world)
        context = None
        if self.trust_domain is not None:
            context = ServiceContext(
                database=database,
                world=world,
                trust_domain=self.trust_domain,
                signing=signing,
                backup_store=BACKUP_STORE,
            )
        worker = Worker(
            database, world=world, holder=process.name, signing=signing, trust_domain=self.trust_domain, context=context
        )
        for name, loop in worker.controllers.loops.items():
            if self.idle_poll_ms and name not in _FAILOVER_CONTROLLERS:
                loop.controller = _SlowPollingController(loop.controller, interval_ms=self.idle_poll_ms)
        worker.start()
        await asyncio.Event().wait()  # until the process is killed

    async def _wait_for_worker_key(self, world: World) -> Signing | None:
        """Read the worker key. That fails while the clock is wrong, so retry after systemd's restart delay."""
        while True:
            try:
                return self._registrar.signing(world)
            except Refused:
                await asyncio.sleep(RESTART_S)

    def kill_worker(self, host: WorkerHost) -> None:
        """Kill the process, as SIGKILL does."""
        if host.process is not None:
            self.kill(host.process)
            host.process = None

    def new_process(self, name: str) -> SimulatedProcess:
        """Make a process, which is ended with the simulation."""
        process = SimulatedProcess(name)
        self.processes.append(process)
        return process

    def kill(self, process: SimulatedProcess) -> None:
        """Kill -9, which also closes its database connections."""
        process.kill()
        self._server.drop(process)
