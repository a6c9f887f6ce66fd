"""Start and stop the parts of the control plane that the roles of a process need.

JoinService is the service that admits nodes and issues their certificates. `JoinParts` bundles it with the keys, the
database pool and the secret services of a process that runs it.

Roles communicate only through the database, so several processes can run any of them. A gateway also calls JoinService.
If JoinService runs in the same process, that process has the installation's keys. Otherwise the gateway calls the API's
process over the internal HTTP, and has only its own key.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import importlib
import ipaddress
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING

import structlog
from prometheus_client import CollectorRegistry

import bettercompute
from bettercompute.controllers.loop import ControllerLoop, ControllerSet
from bettercompute.controllers.lost_commit_detector import LostCommitDetector
from bettercompute.errors import Unavailable
from bettercompute.gateway.config import GatewayConfig
from bettercompute.gateway.gateway import STOP_DRAIN_MS, Gateway
from bettercompute.gateway.listeners import listen_for_tunnels
from bettercompute.gateway.metrics import GatewayMetrics
from bettercompute.gateway.node_requests import NodeRequests
from bettercompute.gateway.services import GatewayServices
from bettercompute.gateway.tunnels import relay_tunnel
from bettercompute.pki import keyfiles
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.protocol.statuses import Reason
from bettercompute.protocol.versions import ProtocolRange
from bettercompute.server.certificate_renewal import CertificateRenewalController
from bettercompute.server.cloud_signers import CloudSignerFiles
from bettercompute.server.config import ServerConfig
from bettercompute.server.continuous.archiver import Archiver
from bettercompute.server.gateway_processes import GatewayProcesses
from bettercompute.server.health import Check, create_health_app, export_process_counts, process_registry
from bettercompute.server.host_checks import held_authorities, held_certificates, make_doctor
from bettercompute.server.http import HttpServer, listen
from bettercompute.server.internal_client import RemoteServices
from bettercompute.server.internal_server import CONNECTIONS_MAX, CallerProtocol, create_internal_app
from bettercompute.server.internal_tls import dialer_tls, listener_tls
from bettercompute.server.join_upkeep import JoinUpkeepController
from bettercompute.server.joining import JoinParts, join_endpoint
from bettercompute.server.keys import (
    GATEWAY_FILES,
    SERVING_FILES,
    advertised_url,
    check_serving_files,
    ensure_operator_token,
    read_certificates,
    serving_secrets,
    warn_about_unneeded_keys,
    worker_signing,
)
from bettercompute.server.process_count import gateway_process_count
from bettercompute.server.relay import GatewayRelay
from bettercompute.server.service_context import service_context
from bettercompute.services.installation import Installation, publish_trust, signs_commands
from bettercompute.services.join import JoinService
from bettercompute.services.join_tokens import discovery_string
from bettercompute.services.keys import KeyRing
from bettercompute.services.secrets.broker import SecretBroker
from bettercompute.services.secrets.sealing import SecretKeyFile
from bettercompute.services.secrets.store_password import client_of, opener
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.services.secrets.vault import Vault, VaultSettings
from bettercompute.services.store_client import StoreClient
from bettercompute.services.workload_tokens import IdentitySettings, WorkloadTokenIssuer
from bettercompute.store import controller_runs, migrations, sessions
from bettercompute.store.database import Database
from bettercompute.store.limits import GATEWAY_LIMITS, SERVER_LIMITS
from bettercompute.store.signing import Signing
from bettercompute.system import environment
from bettercompute.transport import tls
from bettercompute.transport.tls import ServerSecrets, reloading_context
from bettercompute.world import World

if TYPE_CHECKING:
    from bettercompute.services.doctor.service import DoctorService

_log = structlog.get_logger("bettercompute.server")

DAY_MS = 86_400_000
GATEWAY_READY_S = 10.0


class ServerRole(StrEnum):
    """The role of a control-plane process."""

    API = "api"
    GATEWAY = "gateway"
    WORKER = "worker"


ALL_ROLES = frozenset(ServerRole)


@dataclass(frozen=True, slots=True, kw_only=True)
class RunningServer:
    """A started control plane and its addresses. They are None for roles that this process does not have."""

    api_url: str | None
    gateway_url: str | None
    operator_token: str | None
    internal_url: str | None = None
    """The address of JoinService for gateways on other hosts."""
    websocket_url: str | None = None
    """The address for nodes behind a proxy that terminates TLS."""


def needs_service_keys(roles: frozenset[ServerRole], config: ServerConfig) -> bool:
    """Return whether JoinService runs in this process: for the API, and for a gateway without `services_url`."""
    return ServerRole.API in roles or (ServerRole.GATEWAY in roles and not config.gateway.services_url)


@contextlib.asynccontextmanager
async def control_plane(
    config: ServerConfig,
    *,
    dsn: str,
    roles: frozenset[ServerRole],
    world: World,
    may_supervise: bool = False,
    log_level: str = "info",
    pid_folder: Path | None = None,
) -> AsyncIterator[RunningServer]:
    """Run `roles` until the block ends.

    With `may_supervise`, the gateway runs in as many processes as `gateway.processes` says, and child processes log at
    `log_level`. With `pid_folder`, even a single gateway gets a child process, whose id is written to a file there.

    Raises `Refused` if keys are missing, a port is taken or the schema is not current, and Unavailable if the database
    does not answer.
    """
    renewal = CertificateRenewalController(KeyFolder(config.pki_path), world=world)
    await ControllerLoop(renewal, world=world).once()  # a certificate may have expired while the server was off
    check_files(config, KeyFolder(config.pki_path), roles=roles, world=world)
    await migrations.require_current(dsn)
    registry = process_registry()
    readiness_checks: list[Check] = []
    liveness_checks: list[Check] = []
    async with contextlib.AsyncExitStack() as stack:
        renewing = ControllerSet([renewal], world=world)
        renewing.start()
        stack.push_async_callback(renewing.stop)
        archiver = Archiver(config, dsn=dsn)
        # Callbacks run in reverse, so the archiver stops after the roles, and saves their last changes.
        stack.push_async_callback(archiver.stop)
        joining = None
        if needs_service_keys(roles, config):
            joining = await _open_join_parts(stack, config, dsn=dsn, roles=roles, world=world)
        if ServerRole.API in roles:
            # Load the API's module before the worker and the gateway start. On a busy machine the import blocks the
            # event loop for so long that their queries would time out, and the gateway's lease would expire.
            importlib.import_module("bettercompute.server.operators_api")
        if ServerRole.WORKER in roles:
            worker_database = (
                joining.database if joining is not None else await _open_database(stack, config, dsn, world)
            )
            signing = await _load_signing(config, database=worker_database, world=world)
            store_client = None if joining is None else joining.store_client
            doctor = make_doctor(
                config,
                database=worker_database,
                dsn=dsn,
                signs=signing is not None,
                world=world,
                gateway_urls=() if joining is None else joining.installation.gateway_urls,
                store_client=store_client,
                open_store=None if joining is None else joining.open_store,
            )
            _start_worker(
                stack,
                config,
                database=worker_database,
                registry=registry,
                doctor=doctor,
                signing=signing,
                world=world,
                store_client=store_client,
            )
            readiness_checks.append(lambda: _check_database_ready(worker_database))
        gateway = gateway_url = websocket_url = processes = None
        if ServerRole.GATEWAY in roles:
            gateway_url = advertised_url(config, KeyFolder(config.pki_path), gateway_is_here=True)
            count = await gateway_process_count(config, dsn=dsn) if may_supervise else 1
            if count > 1 or pid_folder is not None:
                processes = await _start_gateway_processes(
                    stack,
                    config,
                    dsn=dsn,
                    joining=joining,
                    count=count,
                    log_level=log_level,
                    pid_folder=pid_folder,
                    world=world,
                )
                registry.of_children = processes.metrics  # `/metrics` then includes those of the gateway processes
                websocket_url = processes.websocket_url
                readiness_checks.append(functools.partial(_check_gateway_ready, processes))
                liveness_checks.append(processes.check_alive)
                export_process_counts(registry, wanted=count, running=processes.count_running)
            else:
                gateway, websocket_url = await _start_gateway(
                    stack, config, dsn=dsn, joining=joining, registry=registry, world=world
                )
                readiness_checks.append(functools.partial(_check_gateway_ready, gateway))
                export_process_counts(registry, wanted=1, running=lambda: 1)
        api_url = internal_url = operator_token = None
        if ServerRole.API in roles:
            assert joining is not None, "the api needs the service keys"
            operator_token = await ensure_operator_token(joining.database, state_dir=config.state_path, world=world)
            if config.api.openstack:
                from bettercompute.store import customers  # imported late, because gateways do not need it

                await customers.set_region(joining.database, config.api.openstack_region)
            # Imported late, because it doubles the start time and memory of a process, and gateways do not need it.
            from bettercompute.server.operators_api import start_api

            api_url = start_api(
                stack,
                config,
                joining=joining,
                dsn=dsn,
                registry=registry,
                signing=await _load_signing(config, database=joining.database, world=world),
                world=world,
                relay=_make_relay(config, joining.database, gateway=gateway, processes=processes, world=world),
                liveness_checks=liveness_checks,
            )
            if config.internal.host:
                internal_url = _start_internal(stack, config, joining=joining)
        elif config.health.host:
            listener = listen(config.health.host, config.health.port, purpose="health")
            health_app = create_health_app(checks=readiness_checks, registry=registry, liveness_checks=liveness_checks)
            health = HttpServer(health_app, listener=listener)
            stack.push_async_callback(health.stop)
        archiver.start()  # after the roles, or each failed start of the server would store a base backup
        if joining is not None:
            # Started last, so that a process that fails to start again and again records no uptime.
            upkeep = ControllerSet([JoinUpkeepController(joining, world=world)], world=world)
            upkeep.start()
            stack.push_async_callback(upkeep.stop)
        running = RunningServer(
            api_url=api_url,
            gateway_url=gateway_url,
            operator_token=operator_token,
            internal_url=internal_url,
            websocket_url=websocket_url,
        )
        _log.info(
            "started",
            roles=sorted(role.value for role in roles),
            api=api_url,
            gateway=gateway_url,
            internal=internal_url,
            websocket=websocket_url,
            version=bettercompute.__version__,
        )
        yield running
        _log.info("stopping")


async def _check_database_ready(database: Database) -> None:
    await controller_runs.now_ms(database)  # any query will do: it raises if the database does not answer


async def _check_gateway_ready(gateway: Gateway | GatewayProcesses) -> None:
    if not gateway.ready:
        raise Unavailable("the gateway admits no sessions: it has no lease, or is draining", reason=Reason.STARTING)


def check_files(config: ServerConfig, folder: KeyFolder, *, roles: frozenset[ServerRole], world: World) -> None:
    """Refuse a key folder that lacks the files of a role, before anything starts."""
    now_ms = world.clock.now_ms()
    if ServerRole.GATEWAY in roles and config.gateway.services_url:
        check_serving_files(folder, files=GATEWAY_FILES, what="a gateway with services_url", now_ms=now_ms)
        if not needs_service_keys(roles, config):
            warn_about_unneeded_keys(folder)
    if ServerRole.API in roles and config.internal.host:
        check_serving_files(folder, files=SERVING_FILES, what="the internal listener", now_ms=now_ms)


async def _open_database(
    stack: contextlib.AsyncExitStack, config: ServerConfig, dsn: str, world: World, *, only_relays: bool = False
) -> Database:
    """Open the connection pool of the services.

    With `only_relays`, no `LostCommitDetector` checks the database. That detector sets recovery holds, which pause
    work such as orders after the database has lost commits. A process that only relays tunnels takes no orders, and may
    use a gateway's database login, which cannot set those holds.
    """
    detector = None if only_relays else LostCommitDetector(world)
    database = await Database.open(
        dsn,
        dice=world.dice,
        application_name="better-compute",
        pool_size=config.database.pool_size,
        limits=SERVER_LIMITS,
        clock=world.clock,
        on_connect=None if detector is None else detector.check,
    )
    stack.push_async_callback(database.close)
    if detector is not None:
        await detector.start(database)
        stack.push_async_callback(detector.stop)
    return database


async def _open_join_parts(
    stack: contextlib.AsyncExitStack, config: ServerConfig, *, dsn: str, roles: frozenset[ServerRole], world: World
) -> JoinParts:
    folder = KeyFolder(config.pki_path)
    keys = KeyRing(folder)
    advertised = advertised_url(config, folder, gateway_is_here=ServerRole.GATEWAY in roles)
    database = await _open_database(stack, config, dsn, world)
    installation = Installation(
        trust_domain=config.pki.trust_domain,
        gateway_urls=(advertised,),
        command_signing=await signs_commands(database, config.pki.command_signing),
        node_lifetime_ms=config.pki.node_certificate_s * 1000,
    )
    await publish_trust(database, keys=keys.read(), installation=installation, world=world)
    service = JoinService(
        database,
        keys=keys,
        installation=installation,
        world=world,
        tpm_manufacturers=read_certificates(config.tpm.roots, key="tpm.roots"),
        tpm_require_certificate=config.tpm.require_certificate,
        cloud_signers=CloudSignerFiles(config.cloud).current,
    )
    secrets = SecretStore(SecretKeyFile(folder))
    vault = _open_vault(stack, config)
    endpoint = join_endpoint(installation, keys)
    broker = SecretBroker(
        database,
        store=secrets,
        vault=vault,
        environment=environment(),
        allowed_references=config.secrets.allow,
        backup_store=config.instances.store,
        signing=functools.cache(lambda: worker_signing(folder, world=world)),
        discovery_string=lambda: discovery_string(database, endpoint, ids=world.ids),
    )
    tokens = WorkloadTokenIssuer(
        # Workload tokens have keys of their own, and a gateway must not load the worker key for them.
        service_context(config, database=database, signing=None, world=world),
        store=secrets,
        settings=IdentitySettings(issuer=config.identity.issuer, audiences=tuple(config.identity.audiences)),
    )
    store = config.instances.store
    return JoinParts(
        database=database,
        keys=keys,
        installation=installation,
        service=service,
        secrets=secrets,
        tokens=tokens,
        requests=NodeRequests(broker.answer, tokens.answer),
        broker=broker,
        store_client=None if store is None else client_of(store, broker.store_authorization),
        open_store=opener(broker.store_login),
    )


def _open_vault(stack: contextlib.AsyncExitStack, config: ServerConfig) -> Vault | None:
    section = config.secrets.vault
    if not section.address:
        return None
    files = {
        name: Path(path)
        for name in ("ca_file", "token_file", "role_id_file", "secret_id_file")
        if (path := getattr(section, name))
    }
    vault = Vault(
        VaultSettings(
            address=section.address, namespace=section.namespace, approle_mount=section.approle_mount, **files
        )
    )
    stack.push_async_callback(vault.close)
    return vault


def _open_gateway_services(
    stack: contextlib.AsyncExitStack, config: ServerConfig, *, joining: JoinParts | None, world: World
) -> tuple[GatewayServices, NodeRequests]:
    """Return the services that this process's gateway calls: local ones, or a client for remote ones."""
    if not config.gateway.services_url:
        assert joining is not None, "a gateway without services_url needs the service keys"
        return joining.service, joining.requests
    remote = RemoteServices(config.gateway.services_url, tls=dialer_tls(_peer_secrets(config)), world=world)
    stack.push_async_callback(remote.close)
    return remote, NodeRequests(remote.secret, remote.workload_token)


def _start_internal(stack: contextlib.AsyncExitStack, config: ServerConfig, *, joining: JoinParts) -> str:
    server = HttpServer(
        create_internal_app(joining.service, requests=joining.requests, gateway_names=config.internal.gateway_names),
        listener=listen(config.internal.host, config.internal.port, purpose="internal"),
        tls=listener_tls(_peer_secrets(config)),
        protocol=CallerProtocol,
        connections_max=CONNECTIONS_MAX,
    )
    stack.push_async_callback(server.stop)
    return server.url


async def _load_signing(config: ServerConfig, *, database: Database, world: World) -> Signing | None:
    """Return the signer of commands and specs. None: this installation does not sign."""
    if not await signs_commands(database, config.pki.command_signing):
        return None
    return worker_signing(KeyFolder(config.pki_path), world=world)


def _peer_secrets(config: ServerConfig) -> Callable[[], ServerSecrets]:
    """Return a function that loads our certificate and key and the peers' CA, for mutual TLS in the control plane."""
    return serving_secrets(KeyFolder(config.pki_path), peers_ca=keyfiles.SERVING_CA)


def _start_worker(
    stack: contextlib.AsyncExitStack,
    config: ServerConfig,
    *,
    database: Database,
    registry: CollectorRegistry,
    doctor: DoctorService,
    signing: Signing | None,
    world: World,
    store_client: StoreClient | None,
) -> None:
    # Imported late, because a gateway process imports this module and needs none of the worker's controllers.
    from bettercompute.controllers.retention import RetentionRule
    from bettercompute.controllers.worker import Worker

    retention_ms = config.worker.command_retention_days * DAY_MS
    worker_name = f"worker-{world.ids.random_bytes(4).hex()}"
    worker = Worker(
        database,
        world=world,
        holder=worker_name,
        authorities=lambda: held_authorities(config, signs=signing is not None),
        keep=RetentionRule(commands_ms=retention_ms, outbox_ms=retention_ms, events_ms=retention_ms),
        signing=signing,
        registry=registry,
        doctor=doctor,
        trust_domain=config.pki.trust_domain,
        context=service_context(config, database=database, signing=signing, world=world, store_client=store_client),
    )
    worker.start()
    stack.push_async_callback(worker.stop)


def _make_relay(
    config: ServerConfig,
    database: Database,
    *,
    gateway: Gateway | None,
    processes: GatewayProcesses | None,
    world: World,
) -> GatewayRelay:
    dialer = dialer_tls(_peer_secrets(config), alpn=tls.ALPN)
    return GatewayRelay(database, gateway=gateway, processes=processes, tls=dialer, world=world)


async def _start_gateway_processes(
    stack: contextlib.AsyncExitStack,
    config: ServerConfig,
    *,
    dsn: str,
    joining: JoinParts | None,
    count: int,
    log_level: str,
    pid_folder: Path | None,
    world: World,
) -> GatewayProcesses:
    """Start the processes, and listen at `internal_url` for all of them."""
    processes = GatewayProcesses(f"{config.gateway.name}-{world.ids.random_bytes(4).hex()}", pid_folder=pid_folder)
    if config.gateway.internal_url:
        database = (
            joining.database
            if joining is not None
            else await _open_database(stack, config, dsn, world, only_relays=True)
        )
        relay = _make_relay(config, database, gateway=None, processes=processes, world=world)
        listener, url = await listen_for_tunnels(
            lambda call: relay_tunnel(call, relay.open_here),
            host=config.gateway.host,
            url=config.gateway.internal_url,
            tls=reloading_context(_peer_secrets(config)),
            world=world,
        )
        stack.push_async_callback(listener.close, drain_ms=STOP_DRAIN_MS)
        # The children get the URL at which this process really listens.
        config = config.model_copy(update={"gateway": config.gateway.model_copy(update={"internal_url": url})})
    stack.push_async_callback(processes.stop)
    await processes.start(config, dsn=dsn, count=count, log_level=log_level)
    return processes


async def start_supervised_gateway(
    stack: contextlib.AsyncExitStack,
    config: ServerConfig,
    *,
    dsn: str,
    server: str,
    registry: CollectorRegistry,
    world: World,
) -> tuple[Gateway, str | None]:
    """Start the gateway in a child process of a supervising server, and return it with its WebSocket URL.

    `server` is the id that all gateway processes on one port share.
    """
    await migrations.require_current(dsn)  # the package may have been upgraded since the supervisor started
    roles = frozenset({ServerRole.GATEWAY})
    joining = None
    if needs_service_keys(roles, config):
        joining = await _open_join_parts(stack, config, dsn=dsn, roles=roles, world=world)
    return await _start_gateway(stack, config, dsn=dsn, joining=joining, registry=registry, world=world, server=server)


async def _start_gateway(
    stack: contextlib.AsyncExitStack,
    config: ServerConfig,
    *,
    dsn: str,
    joining: JoinParts | None,
    registry: CollectorRegistry,
    world: World,
    server: str = "",
) -> tuple[Gateway, str | None]:
    """Start the gateway. Return it and its WebSocket URL, which is None if that listener is off.

    `server` is the id that it shares with other gateway processes on its port. Empty: it runs alone.
    """
    services, requests = _open_gateway_services(stack, config, joining=joining, world=world)
    folder = KeyFolder(config.pki_path)
    advertised = advertised_url(config, folder, gateway_is_here=True)
    # A separate pool with timeouts on the server, so that a hung gateway does not hold locks for long.
    database = await Database.open(
        dsn,
        dice=world.dice,
        application_name="better-compute gateway",
        pool_size=config.database.pool_size,
        limits=GATEWAY_LIMITS,
        # Warm up each new connection with the statements of a node's handshake.
        rehearsed=sessions.HELLO_STATEMENTS,
        clock=world.clock,
    )
    stack.push_async_callback(database.close)
    gateway = Gateway(
        GatewayConfig(
            name=config.gateway.name,
            host=config.gateway.host,
            port=config.gateway.port,
            advertise_url=advertised,
            internal_url=config.gateway.internal_url,
            server=server,
            archives=config.install.archives,
            version=bettercompute.__version__,
            trust_domain=config.pki.trust_domain,
            streams_max=config.gateway.max_streams,
            handshakes_per_s=config.gateway.handshakes_per_s,
            pending_hellos_max=config.gateway.max_pending_hellos,
            duplicate_hellos_max=config.gateway.max_duplicate_hellos,
            duplicate_window_ms=config.gateway.duplicate_window_s * 1000,
            protocol=ProtocolRange(min=config.gateway.protocol_min, max=config.gateway.protocol_max),
            balancers=tuple(map(ipaddress.ip_network, config.gateway.proxy_protocol_from)),
        ),
        database=database,
        services=services,
        requests=requests,
        world=world,
        tls=reloading_context(serving_secrets(folder)),
        internal_tls=reloading_context(_peer_secrets(config)),
        metrics=GatewayMetrics(registry),
        # Called from the thread that renews the lease, so it gets its own loader: a loader's cache has no lock.
        certificates=held_certificates(serving_secrets(folder)),
    )
    websocket_url = None
    if config.websocket.host:
        # Imported late, because most gateways need no HTTP/1.1.
        from bettercompute.server.node_listener import start_node_listener

        listener, websocket_url = start_node_listener(config, gateway=gateway, secrets=serving_secrets(folder))
        # Callbacks run in reverse, so the gateway ends its sessions gracefully before the listener stops.
        stack.push_async_callback(listener.stop)
    await gateway.start()
    stack.push_async_callback(gateway.stop)
    # Continue even if the gateway is not ready in time: the database may only be slow for now.
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(GATEWAY_READY_S):
            await gateway.until_ready()
    return gateway, websocket_url
