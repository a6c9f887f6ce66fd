"""A whole node that an operator opens tunnels to. The bench plays the API and the gateway between."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from bettercompute.daemon.agent import Agent
from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.identity.store import IdentityStore
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.node import CurrentConfig, NodeParts
from bettercompute.daemon.status.systemd import SystemdNotifier
from bettercompute.delivery.access_section import open_section, with_ticket_keys
from bettercompute.delivery.spec_generations import spec_sha256
from bettercompute.pki import certificates, intent, trust
from bettercompute.pki.tickets import Ticket, sign_ticket, write_point
from bettercompute.pki.trust import CommandRoot
from bettercompute.pki.tunnel_cipher import FrameDirection, FrameOpener, FrameSealer, accept_key
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Status
from bettercompute.protocol.tunnel_requests import TunnelRequest
from bettercompute.session.tunnels import TunnelState, after_client, after_node
from bettercompute.system import system_world
from bettercompute.transport.calls import ServerCall
from tests.unit.daemon.fake_gateway import NODE_ID, ControlPlane, FakeGateway, FakeSession, control_plane, join

BOUND_S = 60
WORLD = system_world()


class Tunnel:
    """The API's end of an open tunnel."""

    def __init__(self, call: ServerCall, key: bytes) -> None:
        self.call = call
        self.state = TunnelState.OPEN
        self._sealer = FrameSealer(key, FrameDirection.TO_NODE)
        self._opener = FrameOpener(key, FrameDirection.FROM_NODE)

    async def send(self, data: bytes = b"", **frame: object) -> None:
        """Send data, or another frame, and wait until the node reads."""
        self.queue(data, **frame)
        await self.call.drained()

    def queue(self, data: bytes = b"", **frame: object) -> None:
        """Send without a wait."""
        made = messages.TunnelFrame(**(frame or {"data": messages.TunnelData(data=data)}))  # type: ignore[arg-type]
        self.state = after_client(self.state, made)
        self.call.send(self._sealer.seal(made))

    async def end_input(self) -> None:
        """Say that no more input comes."""
        await self.send(input_end=messages.TunnelInputEnd())

    async def receive(self) -> messages.TunnelFrame:
        """Return the node's next frame."""
        async with asyncio.timeout(BOUND_S):
            message = await self.call.receive()
        assert message is not None, "the node ended the call without a last frame"
        frame = self._opener.open(message)
        self.state = after_node(self.state, frame)
        return frame

    async def read(self, size: int) -> bytes:
        """Return as many bytes of output."""
        data = b""
        while len(data) < size:
            frame = await self.receive()
            assert frame.WhichOneof("frame") == "data", frame
            data += frame.data.data
        assert len(data) == size
        return data

    async def rest(self) -> tuple[bytes, bytes, messages.TunnelClosed]:
        """Return everything that still comes: standard output, standard error, and the last frame."""
        output = (bytearray(), bytearray())
        while True:
            frame = await self.receive()
            if frame.WhichOneof("frame") == "closed":
                self.call.finish(0)
                return bytes(output[0]), bytes(output[1]), frame.closed
            output[frame.data.channel].extend(frame.data.data)


@dataclass
class Bench:
    """Starts the node, publishes its spec, and asks for tunnels."""

    config: DaemonConfig
    keys: ControlPlane = field(default_factory=control_plane)
    gateway: FakeGateway = field(default_factory=FakeGateway)
    signed: bool = True
    age_ms: int = 0
    way: dict[str, Any] = field(default_factory=dict)
    """How the node reaches its gateway, for `join`. Empty: in memory."""
    session: FakeSession = field(init=False)
    agent: Agent = field(init=False)
    made: int = 0

    def __post_init__(self) -> None:
        now_ms = WORLD.clock.now_ms()
        root = certificates.make_command_root(serial=bytes(16), now_ms=now_ms)
        self.worker = certificates.generate_key()
        leaf = certificates.make_worker_leaf(
            root, public_key=self.worker.public_key(), serial=bytes(15) + b"\2", now_ms=now_ms
        )
        self.signer = intent.make_signer(key=self.worker, leaf=leaf, root=root.certificate, now_ms=now_ms)
        self.roots = (CommandRoot(certificate=root.certificate),)
        join(
            self.config, keys=self.keys, command_roots=self.roots if self.signed else (), age_ms=self.age_ms, **self.way
        )

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Bench]:
        """Run the node, connected and with a spec that opens it. At the end it stops in order."""
        root = self.config.state_dir.parent / "root"
        for name, content in {"proc/sys/kernel/random/boot_id": "boot-1\n", "etc/machine-id": "m1\n"}.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(content)
        parts = NodeParts(
            world=WORLD,
            config=CurrentConfig(self.config),
            environment={},
            identities=IdentityStore(self.config.state_dir),
            notifier=SystemdNotifier({}),
            root=lambda: replace(HostRoot.live(), folder=root),
            dial=self.gateway.dial,
        )
        self.agent = Agent(parts, config_path=self.config.state_dir / "config.toml")
        task = asyncio.create_task(self.agent.run())
        try:
            await self.opened()
            yield self
        finally:
            self.agent.stop.set()
            async with asyncio.timeout(BOUND_S):
                await task

    async def opened(self) -> None:
        """Welcome the node's first session, and publish a spec that opens the node."""
        await self.connected()
        await self.publish()

    async def connected(self) -> None:
        """Welcome the node's next session."""
        self.session = await self.gateway.session()
        self.session.welcome()

    async def trust_command_root(self) -> None:
        """Publish a trust bundle with the command root to a node that had none."""
        identity = IdentityStore(self.config.state_dir).load()
        assert identity is not None
        content = replace(identity.trust.content, command_roots=self.roots)
        newer = trust.sign(content, version=2, key=self.keys.signing, now_ms=WORLD.clock.now_ms())
        self.session.end(Status.UNAVAILABLE, "go", reason="draining", pushback_ms=1)
        self.session = await self.gateway.session()
        self.session.welcome(trust=messages.SignedTrustBundle.FromString(newer.signed))
        while (await self.session.frame("status")).trust_version < 2:  # type: ignore[attr-defined]
            pass

    async def publish(self, *, signed: bool = True, **changes: object) -> None:
        """Publish the section `access`, and wait until the node has applied it."""
        self.made += 1
        section = open_section()
        for name, value in changes.items():
            section.ClearField(name)  # type: ignore[arg-type]
            section.MergeFrom(messages.AccessSection(**{name: value}))  # type: ignore[arg-type]
        spec = with_ticket_keys(messages.NodeSpec(access=section), self.worker.public_key(), issuer="bc.local")
        body = messages.DesiredStateBody(
            node_id=NODE_ID,
            trust_domain="bc.local",
            generation=self.made,
            issued_at_ms=WORLD.clock.now_ms(),
            spec_sha256=spec_sha256(spec),
            full=spec,
        ).SerializeToString()
        desired = messages.DesiredState(body=body)
        if signed:
            desired.signature.ParseFromString(self.signer.sign_desired_state(body))
        self.session.send(desired=desired)
        while (await self.session.frame("status")).applied_generation < self.made:  # type: ignore[attr-defined]
            pass

    def ticket(self, request: TunnelRequest, **changes: object) -> Ticket:
        """Return the content of a ticket as the API makes it."""
        self.made_key = certificates.generate_key()
        ticket = Ticket(
            tunnel_id=WORLD.ids.uuid7(),
            node_id=NODE_ID,
            issuer="bc.local",
            opened_by="night-shift",
            request=request,
            one_use_key=write_point(self.made_key.public_key()),
            issued_at_s=WORLD.clock.now_ms() // 1000,
        )
        return replace(ticket, **changes)  # type: ignore[arg-type]

    def ask(self, ticket: Ticket) -> messages.OpenTunnel:
        """Ask the node to open the tunnel of a ticket, and return what it was asked."""
        asked = messages.OpenTunnel(tunnel_id=ticket.tunnel_id, ticket=sign_ticket(ticket, self.worker))
        self.session.send(open_tunnel=asked)
        return asked

    async def open(self, request: TunnelRequest) -> Tunnel:
        """Open a tunnel."""
        asked = self.ask(self.ticket(request))
        async with asyncio.timeout(BOUND_S):
            call = await self.gateway.tunnels.get()
            first = await call.receive()
        assert first is not None
        identity = IdentityStore(self.config.state_dir).load()
        assert identity is not None
        key = accept_key(
            messages.TunnelFrame.FromString(first).opened,
            tunnel_id=asked.tunnel_id,
            compact_ticket=asked.ticket,
            one_use_key=self.made_key,
            node_keys=[identity.key.public_key()],
            now_ms=WORLD.clock.now_ms(),
        )
        return Tunnel(call, key)

    async def refusals(self) -> dict[str, int]:
        """Return the tickets that the node has refused, by reason, once it reports any."""
        while True:
            report = await self.session.frame("status")
            found = {item.reason: item.count for item in report.refusals if item.what == "ticket"}  # type: ignore[attr-defined]
            if found:
                return found


def bench_in(tmp_path: Path, **options: object) -> Bench:
    """Return a bench whose node has its state below this folder."""
    return Bench(DaemonConfig(state_dir=tmp_path / "state", volatile_state=True), **options)  # type: ignore[arg-type]
