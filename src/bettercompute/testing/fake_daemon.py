"""A scriptable daemon that needs no machine.

It speaks the protocol as bcd (the real daemon) does, and is small enough to run thousands in one process. It follows
its `FakeBehaviour`, `levers`, with which tests make it misbehave. Its `Profile` says which release of bcd it imitates.

Its session follows the production rules (`session.node.state_machine`): Hello and its nonces, waiting for Welcome,
server time, heartbeats, events and their acks, timeouts, drain, back-off and pushback. `dial` chooses between gRPC,
WebSocket and memory. This table lists all differences from bcd.

| matter | bcd | FakeDaemon |
| --- | --- | --- |
| journal | SQLite, fsynced before anything is sent | memory; gone with the object |
| commands | handlers; checks kind, lane, deadline, signature | `levers.answers` by kind; checks lanes and profile |
| unfinished commands after `reboot` | the resume rules apply | forgotten; they run again if they are resent |
| RUNNING and final update | two frames | one frame, if there is no `delay_ms` and the gateway takes batches |
| ids of finished commands | kept until acked, for 24 h, and until `not_after` + 5 min | the last 10,000 are kept |
| desired state | verified, converged, kept | read; sections that the profile knows count as converged |
| trust bundle | verified under the pinned key | its version and approver set are accepted unverified |
| trust version and approver set | in the first report after a change | in every report |
| Join | joins, and rejoins when its certificate has expired | never calls it: the test gives `dial` an identity |
| certificate | renewed | used as given |
| WebSocket | needs command roots; uses proxies; proofs in server time | dials directly; proofs in the host's time |
| inventory | collected | `sections` as given, without those that the profile lacks |
| tunnels | programs and sockets | `levers.tunnel`, if `node_key` is given: see `fake_tunnels` |
| instances | a runtime, disks and taps | bcd's worker and `instance.snapshot`, on `host` if given |
| GPUs | NVML, resets and slices | bcd's code for devices, on `gpus` if given: see `fake_host` |
| status reports, attested results | signed | signed only with `host` or `gpus`; reports also with `signer` |
| secrets, tokens | asked for and answered | ignored |
| load, conditions, pressure | measured and reported | only `SectionUnsupported`, and those of `host` and `gpus` |
| a frame that does not decode | ends the session | raises: a test has found a bug |
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.errors import BetterComputeError
from bettercompute.pki.quorum import approver_set_of
from bettercompute.protocol import messages, service
from bettercompute.protocol.capabilities import TUNNEL
from bettercompute.protocol.envelopes import attested_report_input
from bettercompute.protocol.frames import encode_message
from bettercompute.protocol.kinds import SNAPSHOT_KIND
from bettercompute.protocol.limits import HELLO_NONCE_BYTES
from bettercompute.protocol.statuses import (
    ATTEMPT_METADATA,
    PUSHBACK_TRAILER,
    REASON_TRAILER,
    Status,
    parse_pushback,
)
from bettercompute.session.fast_replace import fast_replace
from bettercompute.session.node import clock
from bettercompute.session.node import effects as node_effects
from bettercompute.session.node import state_machine as node_state_machine
from bettercompute.session.node.authority import CommandAuthority
from bettercompute.session.node.effects import DaemonEffect, Redial, WaitThenDial
from bettercompute.session.node.inputs import (
    DaemonInput,
    DaemonTick,
    Dialed,
    EventsJournaled,
    EventsSent,
    JournalRenewed,
    ServerFrameReceived,
    StatusChanged,
    StreamEnded,
    TrustHeld,
)
from bettercompute.session.node.state import Advertised, DaemonFacts, DaemonSession, StreamPhase
from bettercompute.testing.fake_commands import FakeCommands
from bettercompute.testing.fake_dial import Dial
from bettercompute.testing.fake_holdings import FakeEvents, empty_journal, hashes_of, read_desired, section_of
from bettercompute.testing.fake_host import FakeHost, base_report_body, inventory_of
from bettercompute.testing.fake_outgoing import FakeOutgoing
from bettercompute.testing.fake_tunnels import FakeTunnels
from bettercompute.testing.memory_gpus import MemoryGpus
from bettercompute.testing.memory_host import MemoryHost
from bettercompute.testing.profiles import CURRENT, FakeBehaviour, Profile
from bettercompute.transport.streams import ClientCall, Connection
from bettercompute.world import World

ENDINGS_KEPT = 100
WARNINGS_KEPT = 100
NO_LOAD = messages.NodeLoad()


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamResult:
    """How a stream or a dial ended."""

    status: Status | None
    """None: it ended with a local or transport error, and without a status from the gateway."""
    reason: str
    message: str
    pushback_ms: int | None
    """How long the gateway asked the node to wait before it dials again."""
    welcomed: bool
    """The stream received a Welcome before it ended."""


class FakeDaemon:
    """One node. `run` is its main loop; all other methods may be called while it runs.

    `levers` holds the switches with which a test makes it misbehave.
    """

    def __init__(
        self,
        node_id: str,
        *,
        dial: Dial,
        world: World,
        profile: Profile = CURRENT,
        levers: FakeBehaviour | None = None,
        role: messages.AgentRole.ValueType = messages.AGENT_ROLE_NODE,
        sections: Mapping[str, bytes] | None = None,
        boot_id: str = "",
        journal_id: str = "",
        node_key: ec.EllipticCurvePrivateKey | None = None,
        host: MemoryHost | None = None,
        gpus: MemoryGpus | None = None,
        signer: Callable[[bytes], messages.Signature] | None = None,
    ) -> None:
        self.node_id = node_id
        self.dial = dial
        self.profile = profile
        self.levers = levers or FakeBehaviour()
        self.sections = dict(sections or {})
        """The serialized inventory sections, by name. `profile.lacks_sections` means sections of the spec instead."""
        self.endings: deque[StreamResult] = deque(maxlen=ENDINGS_KEPT)
        """How the latest streams and failed dials ended."""
        self.warnings: deque[node_effects.Warn] = deque(maxlen=WARNINGS_KEPT)
        self.conditions: dict[str, node_effects.SetCondition] = {}
        self.received: Counter[str] = Counter()
        """The number of frames received from the gateway, by kind."""
        self.welcomes = 0
        self.protocol_version = 0
        self.refusals = 0
        """How many streams gateways have refused since the last Welcome."""
        self.on_ack: Callable[[messages.Ack], None] = lambda _: None
        self._world = world
        self._role = role
        self._signer = signer
        self._outgoing = FakeOutgoing(profile=profile, levers=self.levers)
        self._connection: Connection | None = None
        self._own_end_of_stream: node_effects.EndSession | None = None  # why this daemon itself has ended the stream
        self._welcomed = False
        self._may_read = asyncio.Event()
        self._may_read.set()
        self._timer: asyncio.TimerHandle | None = None
        self.events = FakeEvents()
        self._waiters: list[tuple[Callable[[], bool], asyncio.Future[None]]] = []
        self.commands = FakeCommands(
            profile=profile, levers=self.levers, tell=self._send_updates, time_ms=self._session_time_ms
        )
        self.tunnels: FakeTunnels | None = None
        """None without a `node_key`."""
        if node_key is not None:
            self.tunnels = FakeTunnels(
                node_id,
                node_key=node_key,
                play=lambda: self.levers.tunnel,
                time_ms=self._session_time_ms,
                world=world,
            )
        self.instances: FakeHost | None = None
        """The simulated host. None without `host` and `gpus`; a profile that lacks `instances` ignores `host`."""
        self._report = messages.StatusReport()
        host = None if "instances" in profile.lacks_sections else host
        if gpus is not None:
            self.sections.setdefault("gpus", inventory_of(gpus))
        for name in profile.lacks_inventory:
            self.sections.pop(name, None)
        if host is not None or gpus is not None:
            if node_key is None:
                raise ValueError("a host signs its reports: give a node_key too")
            self.instances = FakeHost(
                host,
                node_key=node_key,
                clock=world.clock,
                report_soon=self._report_status,
                gpus=gpus,
                knows_assignments="devices" not in profile.lacks_sections,
            )
            self.commands.handlers[SNAPSHOT_KIND] = self.instances.snapshot
            self.commands.sign = self.instances.sign_result
        self.state = self._initial_state(boot_id or world.ids.uuid7(), journal_id or world.ids.uuid7())

    # State that tests inspect and wait for

    @property
    def live(self) -> bool:
        """Return whether the current stream has received its Welcome."""
        return self.state.phase is StreamPhase.LIVE

    async def until(self, holds: Callable[[], bool]) -> None:
        """Wait until a condition on this daemon holds. The caller bounds the wait."""
        if not holds():
            waiter = asyncio.get_running_loop().create_future()
            self._waiters.append((holds, waiter))
            await waiter

    async def connected(self) -> None:
        """Wait for a Welcome."""
        await self.until(lambda: self.live)

    # Actions for tests

    def send(self, frame: messages.AgentFrame) -> None:
        """Send a frame, bypassing the levers; without a stream it is dropped."""
        self.send_bytes(encode_message(frame))

    def send_bytes(self, message: bytes) -> None:
        """Send raw bytes, which need not be a valid frame."""
        self._outgoing.send_bytes(message)

    def stop_reading(self) -> None:
        """Stop reading the stream, so that frames queue up at the gateway."""
        self._may_read.clear()

    def read_on(self) -> None:
        """Resume reading."""
        self._may_read.set()

    def hang_up(self) -> None:
        """Drop the connection."""
        if self._connection is not None:
            self._connection.close()

    def reboot(self, boot_id: str = "") -> None:
        """Reconnect with a new boot id and no running commands. Unacked results are still reported."""
        boot_id = boot_id or self._world.ids.uuid7()
        facts = replace(self.state.facts, boot_id=boot_id, process_id=self._world.ids.uuid7())
        self.state = fast_replace(self.state, facts=facts)
        self.commands.process_id = facts.process_id
        self.commands.forget(unfinished_only=True)
        self.hang_up()

    def lose_journal(self, journal_id: str = "") -> None:
        """Reconnect with an empty journal."""
        self.commands.forget(unfinished_only=False)
        self.events = FakeEvents()
        self.state = self._initial_state(self.state.facts.boot_id, journal_id or self._world.ids.uuid7())
        self.hang_up()

    def record_events(self, happened: Iterable[tuple[str, str]]) -> None:
        """Journal events, each a type and a JSON payload, and send as many as the limit on unacked events allows."""
        for kind, payload_json in happened:
            event_id = self._world.ids.uuid7()
            self.events.append(event_id, kind, payload_json=payload_json, at_ms=self._session_time_ms())
        self._step(EventsJournaled(self.events.last_seq))

    # Main loop

    async def run(self) -> None:
        """Dial, serve and redial until cancelled. If `levers.redials` is off, return when the first stream ends."""
        wait: WaitThenDial | None = WaitThenDial(delay_ms=0, redial=Redial.NEW_CONNECTION, attempt=0)
        try:
            while wait is not None:
                if self.instances is not None:  # it starts only the first time, and again after `reboot`
                    await self.instances.start(self.state.facts.boot_id)
                if wait.delay_ms and self.levers.obeys_waits:
                    await asyncio.sleep(wait.delay_ms / 1000)
                wait = self._on_stream_ended(await self._stream(wait))
        finally:
            self.hang_up()
            if self.tunnels is not None:
                self.tunnels.stop()
            if self.instances is not None:
                self.commands.interrupt()
                await self.instances.close()

    async def _stream(self, wait: WaitThenDial) -> StreamResult:
        """Run one stream from dial to end."""
        self._own_end_of_stream = None
        self._welcomed = False
        try:
            call = await self._open(wait)
            while (message := await call.receive()) is not None:
                self._handle_message(message)
                if not self._may_read.is_set():
                    await self._may_read.wait()
            return StreamResult(
                status=Status(call.status or Status.OK),
                reason=call.trailers.get(REASON_TRAILER, ""),
                message=call.status_message,
                pushback_ms=parse_pushback(call.trailers.get(PUSHBACK_TRAILER)),
                welcomed=self._welcomed,
            )
        except BetterComputeError as error:
            return self._result_of_error(error)
        finally:
            self._stop_timer()
            self._outgoing.end()

    def _result_of_error(self, error: BetterComputeError) -> StreamResult:
        reason, message = error.reason, error.message
        if self._own_end_of_stream is not None:
            reason, message = self._own_end_of_stream.reason, self._own_end_of_stream.message
        return StreamResult(status=None, reason=reason, message=message, pushback_ms=None, welcomed=self._welcomed)

    async def _open(self, wait: WaitThenDial) -> ClientCall:
        connection = self._connection
        if connection is None or connection.closed.is_set() or wait.redial is Redial.NEW_CONNECTION:
            if self.tunnels is None:
                self.hang_up()
            elif connection is not None:
                connection.close_when_unused()  # open tunnels keep using the old connection
            connection = self._connection = await self.dial()
        metadata = {ATTEMPT_METADATA: str(wait.attempt)} if self.levers.says_attempt else {}
        self._outgoing.call = call = await connection.call(service.SESSION, metadata)
        certificate = connection.server_certificate
        self.state = fast_replace(
            self.state, entries=self.commands.entries(), advertised=self._advertised(self.state.advertised)
        )
        self._step(
            Dialed(
                fresh_nonce=self._world.ids.random_bytes(HELLO_NONCE_BYTES),
                serving_not_before_ms=None if certificate is None else certificate.not_before_ms,
                serving_not_after_ms=None if certificate is None else certificate.not_after_ms,
            )
        )
        self._schedule_tick()
        return call

    def _on_stream_ended(self, ended: StreamResult) -> WaitThenDial | None:
        self.endings.append(ended)
        if ended.status is not None and not ended.welcomed:
            self.refusals += 1
        effects = self._step(
            StreamEnded(
                jitter=min(self._world.dice.uniform(0, 1), 1 - 1e-9),  # it must be below 1
                status=ended.status,
                reason=ended.reason,
                pushback_ms=ended.pushback_ms,
                message=ended.message,
            )
        )
        [wait] = [effect for effect in effects if isinstance(effect, WaitThenDial)]
        return wait if self.levers.redials else None

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _schedule_tick(self) -> None:
        self._stop_timer()
        delay_s = node_state_machine.next_tick_ms(self.state, now_ms=self._world.clock.monotonic_ms()) / 1000
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._tick)

    def _tick(self) -> None:
        heard_ms = 0 if self._connection is None else self._connection.last_heard_ms
        # Commands bypass the state machine, so give it their lanes. There are none before the first Welcome.
        self.state = fast_replace(self.state, lanes=self.commands.lanes or self.state.lanes)
        self._step(DaemonTick(wall_ms=self._world.clock.now_ms(), load=NO_LOAD, last_heard_ms=heard_ms))
        self._schedule_tick()

    # Incoming frames

    def _handle_message(self, message: bytes) -> None:
        frame = messages.ServerFrame.FromString(message)
        case = frame.WhichOneof("frame") or "unknown"
        self.received[case] += 1
        if self.live and case == "command":
            self.commands.deliver(frame.command)
        elif self.live and case == "cancel":
            self.commands.cancel(frame.cancel)
        elif case == "ack":
            ack = frame.ack
            self.commands.acked(ack.command_ids)
            self.on_ack(ack)
            # In a live session, most acks need no step of the state machine. It tracks only the events, and the
            # commands that were unacked at Welcome (`state.entries`); `self.commands` tracks the later ones.
            if ack.acked_event_seq or self.state.entries or not self.live:
                self._step(ServerFrameReceived(frame, self._world.clock.now_ms()))
        else:
            if case == "welcome":  # also report the commands that have ended since Hello
                self.protocol_version = frame.welcome.protocol_version
                self.state = fast_replace(self.state, entries=self.commands.entries())
            self._step(ServerFrameReceived(frame, self._world.clock.now_ms()))
        if case == "drain":
            self._schedule_tick()  # leave at the requested time, not at the next regular tick
        self._wake_waiters()

    def _step(self, event: DaemonInput) -> tuple[DaemonEffect, ...]:
        was_live = self.live
        self.state, effects = node_state_machine.step(self.state, event, self._world.clock.monotonic_ms())
        if self.live and not was_live:  # the Welcome has arrived
            self._welcomed = True
            self.welcomes += 1
            self.refusals = 0
            self.commands.lanes = dict(self.state.lanes)
            self.commands.upgrade_only = self.state.upgrade_only
            self._outgoing.update_batches = self.state.update_batches
        for effect in effects:
            self._run_effect(effect)
        self._wake_waiters()
        if self.live and not was_live and self._timer is not None:
            self._schedule_tick()
        return effects

    def _run_effect(self, effect: DaemonEffect) -> None:
        match effect:
            case node_effects.SendAgentFrame(frame):
                if frame.HasField("status"):
                    self._complete_report(frame.status)
                self._outgoing.send(frame)
            case node_effects.SendEvents():
                self._send_events(effect)
            case node_effects.SendInventory(sections):
                for name in sections:
                    if name in self.sections:
                        self._outgoing.send(messages.AgentFrame(inventory=section_of(name, self.sections[name])))
            case node_effects.AckEvents(seq):
                self.events.acked(seq)
            case node_effects.TakeNewJournalId():
                self.events.renumber()
                self._step(JournalRenewed(self._world.ids.uuid7(), self.events.last_seq))
            case node_effects.ApplyTrust(bundle):
                trust = messages.TrustBundle.FromString(bundle.body)
                self._step(TrustHeld(trust.version, CommandAuthority(approvers=approver_set_of(trust))))
            case node_effects.ApplyDesired(desired):
                self._take_spec(desired)
            case node_effects.OpenTunnel(opening) if self.tunnels is not None and self._connection is not None:
                self.tunnels.take(opening, self._connection)
            case node_effects.SetCondition():
                self.conditions[effect.type] = effect
            case node_effects.Warn():
                self.warnings.append(effect)
            case node_effects.EndSession():
                self._own_end_of_stream = effect
                self._outgoing.end()
            case _:
                pass  # ignore journal writes and unsolicited answers

    def _complete_report(self, report: messages.StatusReport) -> None:
        """Add the trust version, the approver set and any signed statement to an outgoing status report."""
        approvers = self.state.authority.approvers
        report.trust_version = self.state.advertised.trust_version
        report.approver_set_epoch, report.approver_set_sha256 = approvers.epoch, approvers.sha256
        if self.instances is not None:
            self.instances.complete(report, self.state, at_ms=self._session_time_ms())
        elif self._signer is not None:
            body = base_report_body(self.state, at_ms=self._session_time_ms()).SerializeToString(deterministic=True)
            report.attested.body = body
            report.attested.signature.CopyFrom(self._signer(attested_report_input(body)))

    def _take_spec(self, desired: messages.DesiredState) -> None:
        for part in (self.tunnels, self.instances):
            if part is not None:
                part.take_spec(desired)
        applied_before = self.state.advertised.applied_generation
        spec_held, self._report = read_desired(desired, self.profile, before=applied_before)
        self._step(spec_held)
        self._report_status()

    def _report_status(self) -> None:
        self._step(StatusChanged(self._report))

    def _send_updates(self, updates: Iterable[messages.CommandUpdate]) -> None:
        if self.live:
            self._outgoing.tell(updates)

    def _send_events(self, request: node_effects.SendEvents) -> None:
        batch, last_seq = self.events.batch(request)
        if batch.events:
            self._outgoing.send(messages.AgentFrame(events=batch))
        self._step(EventsSent(session_id=request.session_id, last_seq=last_seq))

    # State

    def _initial_state(self, boot_id: str, journal_id: str) -> DaemonSession:
        facts = DaemonFacts(
            node_id=self.node_id,
            role=self._role,
            boot_id=boot_id,
            process_id=self._world.ids.uuid7(),
            daemon_version=self.profile.daemon_version,
            proto_min=self.profile.proto_min,
            proto_max=self.profile.proto_max,
        )
        advertised = self._advertised(Advertised())
        journal = empty_journal(journal_id)
        state, _ = node_state_machine.start(facts, advertised, journal, now_ms=self._world.clock.monotonic_ms())
        self.commands.process_id = facts.process_id
        return state

    def _advertised(self, before: Advertised) -> Advertised:
        capabilities = self.profile.capabilities if self.tunnels is None else (*self.profile.capabilities, TUNNEL)
        advertised = replace(before, capabilities=capabilities, inventory_hashes=hashes_of(self.sections))
        if self.instances is None:
            return advertised
        with_host = self.instances.advertise(advertised)
        if self.profile.host_capabilities is None:
            return with_host
        # The profile's list replaces the capabilities that the simulated host has added.
        return replace(with_host, capabilities=(*capabilities, *self.profile.host_capabilities))

    def _session_time_ms(self) -> int:
        return clock.session_time(self.state.clock, now_ms=self._world.clock.monotonic_ms())

    def _wake_waiters(self) -> None:
        """Wake the waiters whose condition now holds."""
        if not self._waiters:
            return
        waiting, self._waiters = self._waiters, []
        for condition, waiter in waiting:
            if waiter.done():
                continue  # it was cancelled
            if condition():
                waiter.set_result(None)
            else:
                self._waiters.append((condition, waiter))
