"""The API over a real database: a client per role without a network, and the command line over a socket."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs
from typer.testing import CliRunner, Result

from bettercompute.api.app import create_app
from bettercompute.api.context import ApiContext
from bettercompute.api.finished import FinishedFeed
from bettercompute.cli import batch_run as rollout
from bettercompute.cli import client
from bettercompute.cli.application import app
from bettercompute.controllers import rollouts
from bettercompute.controllers.loop import ControllerSet
from bettercompute.controllers.rollouts import RolloutController
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.server import http
from bettercompute.server.http import HttpServer, listen
from bettercompute.services.context import JoinEndpoint, ServiceContext
from bettercompute.services.secrets.sealing import SecretKeyFile
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.services.workload_tokens import IdentitySettings, WorkloadTokenIssuer
from bettercompute.store import api_tokens, channels, nodes
from bettercompute.store.database import Database, DedicatedConnection, Transaction
from bettercompute.store.notifications import NotificationListener
from bettercompute.system import system_world

WORLD = system_world()


@dataclass(frozen=True)
class Provisioned:
    node_id: str
    chain_pem: bytes
    serving_ca_pem: bytes
    signed_trust_bundle: bytes
    identity: Mapping[str, Any]


class RecordingProvisioner:
    """Answers with what it was asked, so that tests see it."""

    async def provision(
        self, *, node_id: str, site: str, role: str, csr_der: bytes, asked_by: str, replace: bool = False, **_
    ) -> Provisioned:
        identity = {"site": site, "role": role, "csr_bytes": len(csr_der), "asked_by": asked_by, "replace": replace}
        return Provisioned(
            node_id=node_id,
            chain_pem=b"chain",
            serving_ca_pem=b"ca",
            signed_trust_bundle=b"\x00bundle",
            identity=identity,
        )


class NoKeeper:
    """Of an installation whose keys nobody rotates."""

    async def prepare(self, **_: Any) -> Any:
        raise AssertionError("nobody prepares a key here")

    async def switch(self, **_: Any) -> Any:
        raise AssertionError("nobody switches keys here")

    async def retire(self, **_: Any) -> Any:
        raise AssertionError("nobody retires a key here")

    async def publish(self, transaction: Transaction) -> int:  # noqa: ARG002 - the name is the protocol's
        raise AssertionError("nobody publishes here")


@pytest.fixture
async def context(database: Database, dsn: str, tmp_path: Path) -> AsyncIterator[ApiContext]:
    secrets = SecretStore(SecretKeyFile(KeyFolder(tmp_path / "pki")))
    feed = FinishedFeed(dsn)
    feed.start()
    yield ApiContext(
        database=database,
        world=WORLD,
        finished=feed,
        registry=CollectorRegistry(),
        join_endpoint=JoinEndpoint(
            gateway_urls=("https://gw.test:8443",),
            serving_ca_pins=("ab" * 32,),
            join_signing_key=ec.generate_private_key(ec.SECP256R1()).public_key(),
            join_encryption_key=ec.generate_private_key(ec.SECP256R1()).public_key(),
        ),
        provisioner=RecordingProvisioner(),
        trust=NoKeeper(),
        trust_domain="bc.test",
        site="default",
        secrets=secrets,
        tokens=WorkloadTokenIssuer(
            ServiceContext(database=database, world=WORLD, trust_domain="bc.test"),
            store=secrets,
            settings=IdentitySettings(issuer="https://api.test", audiences=("vault",)),
        ),
    )
    await feed.stop()


_ROUTES = []


def warm_app(context: ApiContext):
    """Return an application with the routes of the first one. They have no state, and take long to prepare."""
    app = create_app(context)
    if not _ROUTES:
        _ROUTES.extend(app.router.routes)
    app.router.routes[:] = _ROUTES
    return app


@pytest.fixture
async def clients(context: ApiContext) -> AsyncIterator[Mapping[str, httpx.AsyncClient]]:
    opened = {}
    transport = httpx.ASGITransport(app=warm_app(context), raise_app_exceptions=False)
    for role in ("viewer", "operator", "admin", "nobody"):
        if role != "nobody":
            await api_tokens.create(
                context.database,
                token_id=role,
                name=f"a-{role}",
                sha256=api_tokens.sha256_of(f"secret-{role}"),
                role=role,
                created_by="test",
            )
        headers = {"authorization": f"Bearer secret-{role}"}
        opened[role] = httpx.AsyncClient(transport=transport, base_url="http://api.test", headers=headers)
    yield opened
    for one in opened.values():
        await one.aclose()


@pytest.fixture
async def two_nodes(database: Database) -> tuple[str, str]:
    for node_id in ("n1", "n2"):
        async with database.transaction() as transaction:
            await nodes.insert_joined(
                transaction,
                nodes.JoinedNode(
                    node_id=node_id, site="default", role="node", tenant_controlled=False, attestor="join-token"
                ),
            )
    return "n1", "n2"


class Served:
    """The API on a port that stays the same when it restarts."""

    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._http = HttpServer(warm_app(context), listener=listen("127.0.0.1", 0, purpose="api"))
        self.url = self._http.url

    async def restart(self) -> None:
        """End every connection, and begin again as another process would: without what it had seen."""
        await self._http.stop()
        port = int(self.url.rpartition(":")[2])
        self._http = HttpServer(warm_app(self._context), listener=listen("127.0.0.1", port, purpose="api"))

    async def stop(self) -> None:
        await self._http.stop()


@pytest.fixture
async def served(clients, context: ApiContext, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Served]:
    # Those who follow the events do not end of themselves.
    monkeypatch.setattr(http, "GRACEFUL_STOP_S", 0.1)
    server = Served(context)
    yield server
    await server.stop()


@pytest.fixture
async def bettercompute(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Callable[..., asyncio.Task[Result]]]:
    """Runs the command line in a thread. A run that nobody ends gives up in time for the thread to end, too."""
    monkeypatch.setattr(rollout, "GRACE_S", 0.0)
    opened: list[client.ApiClient] = []
    make = client.ApiClient.__init__

    def record(self: client.ApiClient, **arguments: str) -> None:
        opened.append(self)
        make(self, **arguments)

    monkeypatch.setattr(client.ApiClient, "__init__", record)

    def start(*arguments: str, token: str = "secret-operator") -> asyncio.Task[Result]:
        environment = {"BETTER_COMPUTE_API": served.url, "BETTER_COMPUTE_TOKEN": token}
        bounded = ["--not-after", "20s", "--timeout", "1s"] if arguments[0] == "run" else []
        return asyncio.create_task(asyncio.to_thread(CliRunner().invoke, app, [*arguments, *bounded], env=environment))

    yield start
    # A process ends with its connections; here they would outlive it.
    for one in opened:
        one.close()


@pytest.fixture
async def asked(dsn: str) -> AsyncIterator[Callable[[], object]]:
    """Waits until somebody was asked something: a notification for the gateways."""
    heard: asyncio.Queue[str] = asyncio.Queue()
    connection = await DedicatedConnection.open(dsn, application_name="tests")
    for channel in (channels.COMMANDS, channels.DISPATCH, channels.SPECS):
        await connection.listen(channel, heard.put_nowait)

    async def wait() -> list[str]:
        return sorted((await asyncio.wait_for(heard.get(), 20)).split(","))

    yield wait
    await connection.close()


@pytest.fixture
async def leading(context: ApiContext, dsn: str) -> AsyncIterator[None]:
    """Leads rollouts as a worker does, and looks when something ends."""
    controllers = ControllerSet([RolloutController(context)], world=WORLD)
    listener = NotificationListener(
        dsn,
        application_name="tests",
        channels=dict.fromkeys((channels.FINISHED, channels.OUTBOX), lambda _: controllers.poke(rollouts.NAME)),
        connected=lambda: controllers.poke(rollouts.NAME),
        world=WORLD,
    )
    controllers.start()
    listener.start()
    # Its log would go where the command line prints.
    with capture_logs():
        yield
    await listener.stop()
    await controllers.stop()


@pytest.fixture
async def connected_nodes(database: Database, four_nodes: None) -> None:
    await database.query("UPDATE nodes SET state = 'connected'")


@pytest.fixture
async def four_nodes(database: Database) -> None:
    for number in range(1, 5):
        async with database.transaction() as transaction:
            await nodes.insert_joined(
                transaction,
                nodes.JoinedNode(
                    node_id=f"n{number}", site="default", role="node", tenant_controlled=False, attestor="join-token"
                ),
            )
