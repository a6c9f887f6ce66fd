"""Tunnels from a client of the API into a node or an instance: who may open one, how it runs, and what ends it.

From the client to the API, only TLS protects the frames. From the API to the node they are encrypted end to end, so a
gateway can interrupt a tunnel but cannot read or alter it. Little is queued: if one side stops reading, the other
blocks. See docs/fleet/tunnels.md.

Clients connect to the API, not to gateways, because they know its address. Open tunnels continue during a database
outage, because people may be using them to repair it.

A *tunnel* is a stream of frames for a shell, a command or a TCP connection. A *gateway* holds a node's session and
relays the frames. A *ticket* is the signed permission to open one tunnel, which the node verifies.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NoReturn, Protocol, TypeVar
from weakref import WeakValueDictionary

import structlog
from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.errors import BetterComputeError, Refused
from bettercompute.pki import certificates
from bettercompute.pki.identity import ROLE_RAMDISK
from bettercompute.pki.tickets import Ticket, sign_ticket, write_point
from bettercompute.pki.tunnel_cipher import FrameDirection, FrameOpener, FrameSealer, accept_key
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.frames import ProtocolError, decode_message
from bettercompute.protocol.statuses import REASON_TRAILER, Reason
from bettercompute.protocol.tunnel_requests import ExecRequest, TcpRequest, TunnelRequest, instance_of, request_fields
from bettercompute.services.access import Caller, TicketSigner, check_login, ensure_ticket_keys, owner_of
from bettercompute.services.api_sessions import SessionCaller
from bettercompute.services.context import ServiceContext
from bettercompute.services.instance_tunnels import check_entry, closed_for_customer, entry_refusal
from bettercompute.services.tunnel_recording import TerminalRecording
from bettercompute.services.tunnel_relay import TunnelRelay
from bettercompute.services.unknown_node import no_node
from bettercompute.session import node_locks
from bettercompute.session.node_locks import Lock
from bettercompute.session.tunnels import (
    CLIENT_SILENCE_S,
    DATA_BYTES_MAX,
    FAILED_EXIT_CODE,
    TUNNELS_PER_INSTANCE_MAX,
    TUNNELS_PER_NODE_MAX,
    TunnelReason,
    TunnelState,
    after_client,
    after_node,
    input_limit,
    places_for,
    refuse_tunnel,
)
from bettercompute.store import certificates as stored_certificates
from bettercompute.store import controller_runs, nodes, tunnels, users
from bettercompute.store.certificates import StoredCertificate
from bettercompute.store.nodes import Node
from bettercompute.store.tunnels import EndRequest, NewTunnel, TunnelBytes, TunnelEnd
from bettercompute.transport.calls import CallEnded, ClientCall
from bettercompute.transport.pacing import send_paced

SUPERVISE_INTERVAL_S: Final = 4.0
"""How often tunnels are marked as alive and checked for end requests. A request thus takes effect within 5 s."""
STOP_S: Final = 2.0
"""When this process stops, how long it waits for clients to read why their tunnels end."""
SLOT_WAIT_S: Final = 30.0
"""How long a tunnel waits for a free slot on a node that is at its limit."""
PROBE_S: Final = 1.0
"""How often to send an empty frame to a client whose input is blocked."""
OWNER_TUNNELS_PER_MINUTE_MAX: Final = 300
"""How many tunnels one customer may open. Each costs an audit record, and a write to the journal of the host."""

_log = structlog.get_logger(__name__)

T = TypeVar("T")


class TunnelClient(Protocol):
    """The client of a tunnel. Its messages are serialized, plain TunnelFrames."""

    async def receive(self) -> bytes:
        """Return the next message. Refuses with CLIENT_GONE when there will be none."""
        ...

    async def send(self, message: bytes) -> None:
        """Send a message as soon as the send buffer has space. Refuses with CLIENT_GONE when the client is gone."""
        ...

    async def lost(self) -> None:
        """Wait until the connection is lost."""
        ...


class TunnelService:
    """The tunnels of one process."""

    def __init__(self, context: ServiceContext, *, relay: TunnelRelay, recordings: Path | None = None) -> None:
        """`recordings` is the folder for terminal recordings. None: nothing is recorded."""
        self._context = context
        self._relay = relay
        self._recordings = recordings
        self._open: dict[str, _Tunnel] = {}
        # By node id and instance id. The instance id is empty for tunnels to the node itself.
        self._slots: WeakValueDictionary[tuple[str, str], _Slots] = WeakValueDictionary()
        # By customer: when its tunnels of the last minute were opened.
        self._opened_at_ms: defaultdict[str, deque[int]] = defaultdict(deque)
        self._supervisor: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to mark tunnels as alive and to end those that must end."""
        self._supervisor = asyncio.create_task(self._supervise(), name="tunnels")

    async def stop(self) -> None:
        """End all tunnels and tell their clients."""
        for tunnel in list(self._open.values()):
            tunnel.end(refuse_tunnel(TunnelReason.STOPPING, "this api process is stopping: connect again in a moment"))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STOP_S):
                await asyncio.gather(*(tunnel.finished.wait() for tunnel in list(self._open.values())))
        if self._supervisor is not None:
            self._supervisor.cancel()
            await asyncio.gather(self._supervisor, return_exceptions=True)

    async def check_node(self, node_id: str) -> None:
        """Refuse an unknown node, one that an operator has locked or revoked, and a machine that is in its ramdisk."""
        # A machine that has booted into the provisioning ramdisk is connected under another node id.
        if ramdisk_id := await tunnels.ramdisk_instead(self._context.database, node_id=node_id):
            raise refuse_tunnel(TunnelReason.NOT_CONNECTED, f"machine {node_id} is in its ramdisk: use {ramdisk_id}")
        await self._accessible_node(node_id)

    async def serve(self, node_id: str, request: TunnelRequest, *, caller: Caller, client: TunnelClient) -> None:
        """Open a tunnel and carry its frames until it ends. The client's last frame is `closed`, whatever happens."""
        tunnel = _Tunnel(self._context.world.ids.uuid7(), node_id, request, caller=caller, client=client)
        self._open[tunnel.tunnel_id] = tunnel
        try:
            closed = await self._until_closed(tunnel)
            end = await tunnel.finish_recording(closed)
            await asyncio.gather(self._finish(tunnel, end), tunnel.send_closed(closed))
        finally:
            tunnel.finished.set()
            del self._open[tunnel.tunnel_id]

    async def _until_closed(self, tunnel: _Tunnel) -> messages.TunnelClosed:
        """Return how the tunnel ended."""
        try:
            return await _race(self._run(tunnel), tunnel.wait_for_end_request(), tunnel.wait_for_disconnect())
        except BetterComputeError as error:
            reason = str(error.reason)
            if isinstance(error, ProtocolError) or reason in {Reason.BAD_PROOF, Reason.INVALID_FRAME}:
                reason = TunnelReason.BAD_FRAME
            _log.info("a tunnel ended", tunnel=tunnel.tunnel_id, node=tunnel.node_id, reason=reason, why=error.message)
            return messages.TunnelClosed(exit_code=FAILED_EXIT_CODE, reason=reason, message=error.message)
        except Exception as error:  # noqa: BLE001 - logged, and reported to the client like any other end
            _log.exception("a tunnel failed", tunnel=tunnel.tunnel_id, node=tunnel.node_id, error=repr(error))
            detail = "the tunnel failed because of an error in the control plane; its log says why"
            return messages.TunnelClosed(exit_code=FAILED_EXIT_CODE, reason=Reason.BUG, message=detail)

    async def _run(self, tunnel: _Tunnel) -> messages.TunnelClosed:
        """Check that the caller may open the tunnel, store it, and relay its frames until the node closes it."""
        if tunnel.instance_id:
            specs = await tunnels.entries(self._context.database, instance_ids=[tunnel.instance_id])
            tunnel.spec = specs.get(tunnel.instance_id)
            check_entry(tunnel.spec, tunnel.caller, tunnel.request)  # refuses a caller who may not enter the instance
        else:
            check_login(tunnel.caller, root=isinstance(tunnel.request, ExecRequest) and tunnel.request.root)
        self._limit_customer_rate(tunnel.caller)
        node = await self._accessible_node(tunnel.node_id)
        if node.role == ROLE_RAMDISK:
            check_login(tunnel.caller, root=True)  # a ramdisk has no other user
        _check_session(node, tunnel.request)
        await self._insert_and_audit(tunnel)  # before waiting, so that the tunnel can be ended meanwhile
        async with self._slot(tunnel):
            return await self._connect(tunnel, node)

    def _limit_customer_rate(self, caller: Caller) -> None:
        owner = owner_of(caller)
        if owner is None:
            return
        times = self._opened_at_ms[owner]
        now_ms = self._context.world.clock.monotonic_ms()
        while times and times[0] <= now_ms - 60_000:
            times.popleft()
        if len(times) >= OWNER_TUNNELS_PER_MINUTE_MAX:
            raise refuse_tunnel(TunnelReason.TOO_MANY, f"{owner} has opened {len(times)} tunnels in a minute")
        times.append(now_ms)

    @contextlib.asynccontextmanager
    async def _slot(self, tunnel: _Tunnel) -> AsyncIterator[None]:
        """Wait for one of the tunnel slots of a node, or of an instance, and hold it.

        It waits instead of refusing, because browsers, connection pools and Ansible open many short tunnels at once.

        This counts the tunnels of this process. The node enforces the limit for all of them.
        """
        limit = TUNNELS_PER_INSTANCE_MAX if tunnel.instance_id else TUNNELS_PER_NODE_MAX
        # The last slots are reserved for shells, so other kinds of tunnels may use fewer.
        usable = places_for(tunnel.request.op, limit)
        slots = self._slots.setdefault((tunnel.node_id, tunnel.instance_id), _Slots())
        try:
            async with asyncio.timeout(SLOT_WAIT_S):
                await slots.acquire(usable)
        except TimeoutError:
            target = "an instance" if tunnel.instance_id else f"node {tunnel.node_id}"
            reserved_note = f", the last {limit - usable} only for shells" if usable < limit else ""
            raise refuse_tunnel(
                TunnelReason.TOO_MANY,
                f"{target} allows {limit} tunnels{reserved_note}, and no slot "
                f"became free in {SLOT_WAIT_S:g} s: `better-compute tunnels list --open` shows them, and an operator "
                "can end one with `tunnels end`",
            ) from None
        try:
            yield
        finally:
            slots.release()

    async def _connect(self, tunnel: _Tunnel, node: Node) -> messages.TunnelClosed:
        """Send the node a ticket, agree on the tunnel's key with it, and relay the frames."""
        signer = await ensure_ticket_keys(self._context, node_id=tunnel.node_id)
        one_use_key = certificates.generate_key()
        ticket = sign_ticket(_ticket(tunnel, signer, one_use_key), signer.key)
        opening = messages.OpenTunnel(tunnel_id=tunnel.tunnel_id, ticket=ticket)
        call = await self._relay.open(tunnel.node_id, opening)
        try:
            key = await self._accept(tunnel, call, node=node, ticket=ticket, one_use_key=one_use_key)
            if self._recordings is not None:
                await tunnel.record_into(self._recordings, context=self._context)
            return await tunnel.relay_frames(call, key=key)
        finally:
            call.cancel()

    async def _accessible_node(self, node_id: str) -> Node:
        """Return the node, if tunnels to it are allowed."""
        node = await nodes.get(self._context.database, node_id=node_id)
        if node is None:
            raise await no_node(self._context.database, [node_id])
        if node.revoked_at_ms is not None or node.quarantined_at_ms is not None:
            raise _refuse_revoked(node_id)
        if node.locked_at_ms is not None:
            stored_lock = Lock(by=node.locked_by or "", reason=node.lock_reason or "", until_ms=node.locked_until_ms)
            lock = node_locks.in_force(stored_lock, now_ms=await controller_runs.now_ms(self._context.database))
            if lock is not None:
                raise _refuse_locked(node_id, by=lock.by, why=lock.reason)
        return node

    async def _insert_and_audit(self, tunnel: _Tunnel) -> None:
        """Store the tunnel's row and its audit record, before the tunnel opens."""
        fields = request_fields(tunnel.request)
        op, why = fields.pop("op"), fields.pop("why")
        root = fields.pop("root", False)
        if "environment" in fields:
            # Record only the names: the values may be secret.
            fields["environment"] = sorted(fields["environment"])
        async with self._context.database.transaction() as transaction:
            new = NewTunnel(
                tunnel_id=tunnel.tunnel_id,
                node_id=tunnel.node_id,
                opened_by=tunnel.caller.name,
                session_id=tunnel.caller.session_id if isinstance(tunnel.caller, SessionCaller) else None,
                why=why,
                op=op,
                root=root,
                request=fields,
                instance_id=tunnel.instance_id or None,
                owner=None if tunnel.spec is None else tunnel.spec.owner or None,
            )
            await tunnels.insert(transaction, new)
            audit_context = replace(self._context, person=getattr(tunnel.caller, "person", ""))
            await audit_context.record(
                transaction,
                actor=tunnel.caller.name,
                action="tunnel.open",
                target=f"node/{tunnel.node_id}" if tunnel.spec is None else f"instance/{tunnel.spec.name}",
                why=why,
                details={"tunnel_id": tunnel.tunnel_id, "op": op, "root": root, **fields},
                node_ids=() if tunnel.spec is None else [tunnel.node_id],
            )
        tunnel.stored = True

    async def _accept(
        self, tunnel: _Tunnel, call: ClientCall, *, node: Node, ticket: str, one_use_key: ec.EllipticCurvePrivateKey
    ) -> bytes:
        """Verify the node's signature on the tunnel's key, and return the key.

        A gateway cannot forge the signature, because it cannot add a certificate to the database.
        """
        frame = decode_message(messages.TunnelFrame, await _receive_from_node(call, tunnel.node_id))
        tunnel.state = after_node(tunnel.state, frame)
        tunnel.input_bytes_max = input_limit(frame.opened.input_bytes_max)
        now_ms = await controller_runs.now_ms(self._context.database)
        node_certificates = await stored_certificates.of_node(self._context.database, node_id=tunnel.node_id)
        valid_keys = [
            key
            for certificate in node_certificates
            if _is_current(certificate, node, now_ms=now_ms)
            and isinstance(key := _key_of(certificate), ec.EllipticCurvePublicKey)
        ]
        return accept_key(
            frame.opened,
            tunnel_id=tunnel.tunnel_id,
            compact_ticket=ticket,
            one_use_key=one_use_key,
            node_keys=valid_keys,
            now_ms=now_ms,
        )

    async def _finish(self, tunnel: _Tunnel, end: TunnelEnd) -> None:
        """Record the end. If the database is unreachable, the row counts as lost a minute later."""
        if tunnel.stored:
            try:
                await tunnels.finish(self._context.database, tunnel.byte_counts(), end)
            except BetterComputeError as error:
                _log.warning("the end of a tunnel could not be recorded", tunnel=tunnel.tunnel_id, why=str(error))

    async def _supervise(self) -> None:
        """Regularly mark this process's tunnels as alive, and end those that must end.

        Tunnels survive a database outage, since operators may be using them to fix it.
        """
        while True:
            await asyncio.sleep(SUPERVISE_INTERVAL_S)
            stored = [tunnel for tunnel in self._open.values() if tunnel.stored]
            byte_counts = [tunnel.byte_counts() for tunnel in stored]
            if not byte_counts:
                continue
            try:
                end_requests = await tunnels.keep(self._context.database, byte_counts)
                instance_ids = {tunnel.instance_id for tunnel in stored if tunnel.instance_id}
                specs = await tunnels.entries(self._context.database, instance_ids=instance_ids)
            except BetterComputeError as error:
                _log.warning("tunnels cannot be marked as alive", tunnels=len(byte_counts), why=str(error))
                continue
            for end_request in end_requests:
                tunnel = self._open.get(end_request.tunnel_id)
                if tunnel is not None:
                    tunnel.end(_refusal_of(end_request, tunnel))
            # An instance may have been deleted, suspended or given to another customer since its tunnel opened.
            for tunnel in stored:
                if tunnel.instance_id and (refusal := entry_refusal(specs.get(tunnel.instance_id), tunnel.caller)):
                    tunnel.end(refusal)


class _Slots:
    """A semaphore whose limit depends on the caller. Waiters get their turns in the order in which they came."""

    def __init__(self) -> None:
        self._taken = 0
        self._released = asyncio.Event()

    async def acquire(self, limit: int) -> None:
        """Take a slot as soon as fewer than `limit` are taken."""
        while self._taken >= limit:
            await self._released.wait()
        self._taken += 1

    def release(self) -> None:
        """Free a slot."""
        self._taken -= 1
        self._released.set()  # wakes all present waiters, although the event is cleared at once
        self._released.clear()


class _Tunnel:
    """One tunnel, between its client and its node."""

    def __init__(
        self, tunnel_id: str, node_id: str, request: TunnelRequest, *, caller: Caller, client: TunnelClient
    ) -> None:
        self.tunnel_id = tunnel_id
        self.node_id = node_id
        self.request = request
        self.caller = caller
        self.instance_id = instance_of(request)
        # The spec of the instance. None for a tunnel to a node.
        self.spec: messages.InstanceSpec | None = None
        self.state = TunnelState.OPENING
        self.input_bytes_max = DATA_BYTES_MAX
        self.stored = False  # whether the tunnel has a row in the database
        self.finished = asyncio.Event()
        self._client = client
        self._input_bytes = self._output_bytes = 0
        self._recording: TerminalRecording | None = None
        self._end_reason: Refused | None = None
        self._end_requested = asyncio.Event()

    def byte_counts(self) -> TunnelBytes:
        """Return the number of bytes transferred."""
        return TunnelBytes(tunnel_id=self.tunnel_id, input_bytes=self._input_bytes, output_bytes=self._output_bytes)

    def end(self, refusal: Refused) -> None:
        """Ask the tunnel to end. If this is called twice, the first reason is kept."""
        self._end_reason = self._end_reason or refusal
        self._end_requested.set()

    async def wait_for_end_request(self) -> NoReturn:
        """Wait for a request to end the tunnel, and raise its reason."""
        await self._end_requested.wait()
        assert self._end_reason is not None, "`end` sets both"
        raise self._end_reason

    async def record_into(self, folder: Path, *, context: ServiceContext) -> None:
        """Record what a terminal shows."""
        if isinstance(self.request, ExecRequest) and self.request.terminal is not None:
            self._recording = TerminalRecording(
                folder / f"{self.tunnel_id}.cast",
                clock=context.world.clock,
                size=self.request.terminal,
                title=f"{self.node_id} by {self.caller.name}",
            )
            await self._recording.begin()

    async def finish_recording(self, closed: messages.TunnelClosed) -> TunnelEnd:
        """Finish the recording, and return the tunnel's outcome for the database."""
        recording = self._recording
        if recording is not None:
            await recording.end()
        return TunnelEnd(
            # A refusal by the host has a reason, but no exit code.
            exit_code=None if closed.reason else closed.exit_code,
            reason=closed.reason,
            message=closed.message,
            recording="" if recording is None else str(recording.path),
            recording_problem="" if recording is None else recording.problem,
        )

    async def relay_frames(self, call: ClientCall, *, key: bytes) -> messages.TunnelClosed:
        """Carry frames both ways until the node closes. Raises `BetterComputeError` for any other end."""
        opened = messages.TunnelOpened(tunnel_id=self.tunnel_id, input_bytes_max=self.input_bytes_max)
        await self._client.send(messages.TunnelFrame(opened=opened).SerializeToString())
        return await _race(
            self._from_node(call, FrameOpener(key, FrameDirection.FROM_NODE)),
            self._from_client(call, FrameSealer(key, FrameDirection.TO_NODE)),
            self._probe_client(call),
        )

    async def send_closed(self, closed: messages.TunnelClosed) -> None:
        """Send the `closed` frame.

        The client may take its time to read earlier frames, as long as it sends keep-alives.
        """
        if owner_of(self.caller) is not None:
            closed = closed_for_customer(closed)
        message = messages.TunnelFrame(closed=closed).SerializeToString()
        with contextlib.suppress(Refused):
            await _race(self._client.send(message), self._wait_for_silence(), self.wait_for_disconnect())

    async def _from_node(self, call: ClientCall, opener: FrameOpener) -> messages.TunnelClosed:
        while True:
            frame = opener.open(await _receive_from_node(call, self.node_id))
            self.state = after_node(self.state, frame)
            if frame.HasField("closed"):
                return frame.closed
            self._output_bytes += len(frame.data.data)
            if self._recording is not None:
                await self._recording.output(frame.data.data)
            await self._client.send(frame.SerializeToString())

    async def _from_client(self, call: ClientCall, sealer: FrameSealer) -> NoReturn:
        while True:
            frame = decode_message(messages.TunnelFrame, await self._receive_with_timeout())
            self.state = after_client(self.state, frame)
            size = len(frame.data.data)
            if size > self.input_bytes_max:
                raise ProtocolError(f"a piece of {size} bytes: a frame of a tunnel has at most {self.input_bytes_max}")
            self._input_bytes += size
            if self._recording is not None and frame.HasField("resize"):
                await self._recording.resized(rows=frame.resize.rows, columns=frame.resize.columns)
            with contextlib.suppress(CallEnded):  # the task that reads from the node reports why
                await send_paced(call, sealer.seal(frame))

    async def _probe_client(self, call: ClientCall) -> NoReturn:
        """Detect the disconnect of a client whose input is blocked.

        Reading cannot detect it, because the EOF is stuck behind unread input. But writing an empty frame fails.
        """
        while True:
            await asyncio.sleep(PROBE_S)
            if call.queued_bytes:
                await self._client.send(messages.TunnelFrame().SerializeToString())

    async def _receive_with_timeout(self) -> bytes:
        """Return the client's next message, with an idle timeout.

        Only the time spent waiting here counts, because a live client cannot send while the program on the node reads
        slowly.
        """
        try:
            async with asyncio.timeout(CLIENT_SILENCE_S):
                return await self._client.receive()
        except TimeoutError:
            raise _refuse_gone(f"sent nothing for {CLIENT_SILENCE_S:g} s") from None

    async def _wait_for_silence(self) -> NoReturn:
        """Read until the client has been silent for too long."""
        while True:
            await self._receive_with_timeout()

    async def wait_for_disconnect(self) -> NoReturn:
        """Raise `Refused` when the client disconnects, even while its input is not being read."""
        await self._client.lost()
        raise _refuse_gone("closed the connection, or lost it")


async def ask_to_end(context: ServiceContext, *, tunnel_id: str, asked_by: str) -> None:
    """Ask the api process that serves a tunnel to end it within 5 s. One that has ended stays as it is."""
    async with context.database.transaction() as transaction:
        if await tunnels.ask_to_end(transaction, tunnel_id=tunnel_id, asked_by=asked_by):
            await context.record(transaction, actor=asked_by, action="tunnel.end", target=f"tunnel/{tunnel_id}")


async def _race(*coroutines: Coroutine[Any, Any, T]) -> T:
    """Return the result of the first task to finish, and cancel the others. On a tie, the earlier argument wins."""
    tasks = [asyncio.create_task(work) for work in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(task for task in tasks if task in done).result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _receive_from_node(call: ClientCall, node_id: str) -> bytes:
    """Return the next message of the node."""
    try:
        message = await call.receive()
    except CallEnded as error:
        raise _refuse_lost(node_id, error.message) from error
    if message is None:
        reason = call.trailers.get(REASON_TRAILER, "")
        if reason in set(TunnelReason):
            raise refuse_tunnel(TunnelReason(reason), call.status_message)
        raise _refuse_lost(node_id, call.status_message or "its daemon has stopped")
    return message


def _is_current(certificate: StoredCertificate, node: Node, *, now_ms: int) -> bool:
    return (
        certificate.identity_generation == node.identity_generation
        and certificate.revoked_at_ms is None
        and certificate.superseded_at_ms is None
        and certificate.not_after_ms > now_ms
    )


def _key_of(certificate: StoredCertificate) -> object:
    return certificates.load_certificate(certificates.chain_from_pem(certificate.chain)[0]).public_key()


def _ticket(tunnel: _Tunnel, signer: TicketSigner, one_use_key: ec.EllipticCurvePrivateKey) -> Ticket:
    return Ticket(
        tunnel_id=tunnel.tunnel_id,
        node_id=tunnel.node_id,
        issuer=signer.issuer,
        opened_by=tunnel.caller.name,
        request=tunnel.request,
        one_use_key=write_point(one_use_key.public_key()),
        issued_at_s=signer.now_s,
    )


def _check_session(node: Node, request: TunnelRequest) -> None:
    """Refuse a node that has no session, or whose daemon opens no such tunnels."""
    node_id = node.node_id
    if node.state != "connected":
        raise refuse_tunnel(
            TunnelReason.NOT_CONNECTED,
            f"node {node_id} is {node.state}: `better-compute nodes show {node_id}` shows since when; on the machine, "
            "`bcd status` shows why",
        )
    if node.session.signed_only:
        raise refuse_tunnel(
            TunnelReason.NO_TUNNELS,
            f"node {node_id} is connected by a WebSocket, which carries no tunnels: use `better-compute script`, or "
            "connect it by gRPC",
        )
    if capabilities.TUNNEL not in node.session.capabilities:
        raise refuse_tunnel(
            TunnelReason.NO_TUNNELS,
            f"the daemon of node {node_id} (bcd {node.session.daemon_version}) does not support tunnels: upgrade it",
        )
    multiplex = isinstance(request, TcpRequest) and request.multiplex
    if multiplex and capabilities.TUNNEL_MULTIPLEX not in node.session.capabilities:
        raise refuse_tunnel(
            TunnelReason.NO_TUNNELS,
            f"the daemon of node {node_id} (bcd {node.session.daemon_version}) does not support `multiplex`: upgrade "
            "it, or open a tunnel for each connection",
        )
    if isinstance(request, ExecRequest) and request.user and capabilities.NAMED_USER not in node.session.capabilities:
        raise refuse_tunnel(
            TunnelReason.NO_TUNNELS,
            f"the daemon of node {node_id} (bcd {node.session.daemon_version}) does not support --user: upgrade it",
        )
    if instance_of(request) and capabilities.TUNNEL_INSTANCE_DIAL not in node.session.capabilities:
        raise refuse_tunnel(
            TunnelReason.NO_TUNNELS, f"node {node_id} runs no instances that can be reached: its daemon has no runtime"
        )


def _refusal_of(end_request: EndRequest, tunnel: _Tunnel) -> Refused:
    """Return the error that tells the client why its tunnel must end, and who can restore access."""
    match end_request.reason:
        case TunnelReason.NODE_LOCKED:
            return _refuse_locked(tunnel.node_id, by=end_request.by, why=end_request.why)
        case TunnelReason.REVOKED:
            return _refuse_revoked(tunnel.node_id)
        case TunnelReason.ACCESS_REVOKED if tunnel.caller.name.startswith(users.PREFIX):
            return refuse_tunnel(
                end_request.reason,
                f"{tunnel.caller.name} may no longer access node {tunnel.node_id}: the session has ended, the user was "
                "revoked, or the node lost a label that the user's role needs. Sign in again",
            )
        case TunnelReason.ACCESS_REVOKED if isinstance(tunnel.caller, SessionCaller):
            return refuse_tunnel(
                end_request.reason,
                f"the token {tunnel.caller.name} may no longer access node {tunnel.node_id}: the session has ended, "
                "the token was revoked or has expired, or the node lost a label that the token needs. Sign in again",
            )
        case TunnelReason.ACCESS_REVOKED:
            return refuse_tunnel(
                end_request.reason,
                f"the token {tunnel.caller.name} may no longer access node {tunnel.node_id}: it was revoked, has "
                "expired, or the node lost a label that the token needs. An administrator can create another token "
                "with `better-compute api-tokens create`",
            )
        case _:
            return refuse_tunnel(
                end_request.reason,
                f"{end_request.by} ended the tunnel: ask them before you open another",
            )


def _refuse_locked(node_id: str, *, by: str, why: str) -> Refused:
    reason = f": {why}" if why else ""
    return refuse_tunnel(
        TunnelReason.NODE_LOCKED,
        f"node {node_id} is locked by {by}{reason}. An operator can unlock it with `better-compute nodes unlock "
        f"{node_id}`",
    )


def _refuse_revoked(node_id: str) -> Refused:
    return refuse_tunnel(
        TunnelReason.REVOKED,
        f"the identity of node {node_id} is revoked: `better-compute nodes show {node_id}` shows why; root on the "
        "machine can rejoin it with `bcd rejoin` and a new join token",
    )


def _refuse_gone(how: str) -> Refused:
    return refuse_tunnel(TunnelReason.CLIENT_GONE, f"the client {how}")


def _refuse_lost(node_id: str, why: str) -> Refused:
    return refuse_tunnel(
        TunnelReason.LOST,
        f"the connection to node {node_id} was lost ({why}): `better-compute nodes show {node_id}` shows whether it is "
        "back; bcd stops the tunnel's programs",
    )
