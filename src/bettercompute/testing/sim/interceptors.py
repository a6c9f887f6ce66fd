"""Check every frame at the node's end of its stream against the committed rows.

A frame is checked when the node receives it. By then everything that it confirms must be committed.

A frame is one message on a node's stream to a gateway. A session begins with the node's Hello and the gateway's
Welcome, whose epoch numbers the node's sessions. A credit is the node's permission to send it one more command. A
machine is a node or a clone of its disk. A node is forgotten when an operator removes it from the database. The
`Ledger` is an in-memory copy of the committed rows. Streams are numbered in the order in which they were opened.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping

from bettercompute.gateway import trust_refresh
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS
from bettercompute.protocol.statuses import REASON_TRAILER, Reason
from bettercompute.testing.sim.check_frames import DurabilityRules, End
from bettercompute.testing.sim.invariants import PENDING, TERMINAL_FROM, Violations
from bettercompute.testing.sim.ledger import Ledger
from bettercompute.testing.sim.liar import Liar
from bettercompute.testing.transport.memory import MemoryConnection
from bettercompute.transport.calls import NO_METADATA, CallEnded, ClientCall, Signal
from bettercompute.transport.client import unary_on

# A larger change in the server's clock offset is a step of the database's clock, not the latency of a Welcome.
CLOCK_MOVED_MS = 1_000
_NEVER_MS = -1  # before every time on the simulation's clock


class FrameRules:
    """Checks the frames of all nodes."""

    def __init__(self, ledger: Ledger, violations: Violations, *, monotonic_ms: Callable[[], int]) -> None:
        self.frames = 0
        self.streams = 0
        # A compromised gateway, which may replace frames on their way.
        self.liar = Liar()
        self.durability = DurabilityRules(ledger, violations, monotonic_ms=monotonic_ms)
        self._monotonic_ms = monotonic_ms
        self._ledger = ledger
        self._violations = violations
        self.busy_expected: set[str] = set()
        """Nodes whose journal may be full. They may refuse a command as BUSY although they granted a credit for it."""
        self.copied: dict[str, int] = {}
        """When each node last ran from a copy of its disk."""
        self.forged: set[str] = set()
        """Commands that a fault has inserted without a signature, in an installation that signs."""
        self.checks_signatures: set[str] = set()
        """Nodes that check signatures. FakeDaemons do not."""
        self.met: Counter[str] = Counter()
        """How often each rare situation occurred. The counts show that the rules for it were exercised."""
        self._running_at_hello: dict[int, set[str]] = {}
        """The commands that were running in the Hello of each stream."""
        self._streams_short_of_credit: set[int] = set()
        """Streams whose node may answer BUSY: a command that the control plane no longer tracks holds a credit."""
        self._known_commands: dict[int, set[str]] = {}
        """The commands of each stream: those in its Hello, and those delivered since."""
        self._busy_streams: dict[str, int] = {}
        """The stream on which each command was last refused as BUSY. Such a command is pending again."""
        self._runs: dict[str, list[tuple[str, int]]] = {}
        """The process name and start time of each run of each command."""
        self._delivered_as_new: dict[str, bool] = {}
        """For each command: whether its latest delivery had `seen` unset, as if the node had never received it."""
        self._restored_ms = _NEVER_MS
        """When the database was last restored."""
        self._forgotten_ms: dict[str, int] = {}
        """When each node was last forgotten."""
        self._last_stream_before_restore = 0
        self._dispatch_lost: set[str] = set()
        """Commands that were sent, and that a restored database records as unsent."""
        self._journal_lost_ms: dict[str, int] = {}
        """When each node's journal was last lost, damaged or replaced."""
        self._last_welcomes: dict[str, tuple[int, int]] = {}
        """The epoch and time of each machine's last Welcome."""
        self._hello_epoch: dict[int, int] = {}
        """`last_epoch` from the Hello of each stream. It is out of date if the node refused its last Welcome."""
        self._hello_ms: dict[int, int] = {}
        """When the Hello of each stream was sent."""
        self._answered_hellos_ms: dict[str, tuple[int, int]] = {}
        """When each machine sent the last two Hellos that got a Welcome, the earlier first."""
        self.ends_with_a_reason: Counter[str] = Counter()
        """Expected session ends per node: a new trust bundle requires a reconnect, or a certificate expires early
        because the database's clock was ahead when the session began.
        """
        self._server_ahead_ms: dict[int, int] = {}
        """How far the server's time was ahead of the simulation's at the Welcome of each stream."""
        self.sent_events: dict[tuple[str, str], dict[int, str]] = {}
        """Ids of the events that nodes have sent, by (node id, journal id) and then by seq."""

    def received(self, node_id: str, frame: messages.ServerFrame, *, stream: int, machine: str) -> None:
        """Check a frame that a node receives. `machine` is the node or a clone of it."""
        self.frames += 1
        match frame.WhichOneof("frame"):
            case "welcome":
                self._check_welcome(node_id, frame.welcome, machine=machine, stream=stream)
            case "command":
                self._check_command(node_id, frame.command, stream=stream)
            case "drain":
                self.ends_with_a_reason[node_id] += frame.drain.reason == trust_refresh.REASON
            case "ack" if not self._predates_restore(stream):
                self._check_ack(node_id, frame.ack)

    def sent(self, node_id: str, frame: messages.AgentFrame, *, stream: int, machine: str) -> None:
        """Check a frame that a node sends."""
        self.frames += 1
        self.durability.sent(node_id, frame, machine=machine)
        match frame.WhichOneof("frame"):
            case "hello":
                hello = frame.hello
                done = (*hello.done_ids, *(update.command_id for update in hello.done_results))
                self._hello_epoch[stream] = hello.last_epoch
                self._hello_ms[stream] = self._monotonic_ms()
                self._running_at_hello[stream] = set(hello.running_command_ids)
                self._known_commands[stream] = {*hello.running_command_ids, *done}
            case "update":
                self._check_update(node_id, frame.update, stream=stream)
            case "events":
                sent = self.sent_events.setdefault((node_id, frame.events.journal_id), {})
                sent.update((event.seq, event.event_id) for event in frame.events.events)
            case "updates":
                for update in frame.updates.updates:
                    self._check_update(node_id, update, stream=stream)

    def ended(self, node_id: str, *, reason: str, stream: int) -> None:
        """Record why the server has ended a stream."""
        ahead_ms = self._server_ahead_ms.pop(stream, None)
        if ahead_ms is None or reason != Reason.CERTIFICATE_EXPIRED:
            return
        now_ahead_ms = self._violations.now_ms() - self._monotonic_ms()
        # The expiry is expected if the server's clock was ahead at Welcome and has been set back since.
        # A difference in the other direction may be only the latency of the Welcome.
        self.ends_with_a_reason[node_id] += ahead_ms - now_ahead_ms > CLOCK_MOVED_MS

    def opened_twice(self, node_id: str) -> None:
        """Record that two daemons have opened one state folder."""
        self._violations.add("one daemon per state folder", f"two daemons run on the folder of {node_id}")

    def copied_disk(self, node_id: str) -> None:
        """Record that a node runs from a copy of its disk from now on."""
        self.copied[node_id] = self._monotonic_ms()
        self.journal_gone(node_id)

    def journal_gone(self, node_id: str) -> None:
        """Record that a node has lost its journal."""
        self._journal_lost_ms[node_id] = self._monotonic_ms()
        self.durability.memory_gone(node_id)

    def forgotten(self, node_id: str) -> None:
        """Record that a node was forgotten by the control plane."""
        self._forgotten_ms[node_id] = self._monotonic_ms()
        self.durability.memory_gone(node_id)

    def database_restored(self) -> None:
        """Record that the database was restored."""
        self._restored_ms = self._monotonic_ms()
        self._last_stream_before_restore = self.streams
        pending = {key for (key,), row in self._ledger.rows["commands"].items() if row["state"] == PENDING}
        self._dispatch_lost = pending & self._delivered_as_new.keys()

    def lost_end(self, command_id: str, node_id: str, *, state: int) -> End | None:
        """Return the outcome that a node reported for a command, if the stored outcome differs.

        A restored database may record a command as unsent and let it expire before the node reports its end.
        """
        if command_id in self._dispatch_lost:
            return None
        return self.durability.lost_end(command_id, node_id, state=state, since_ms=self._rows_lost_ms(node_id))

    def _predates_restore(self, stream: int) -> bool:
        """Return whether a stream is older than the last restore, so that its frames may be about lost rows."""
        return stream <= self._last_stream_before_restore

    def _rows_lost_ms(self, node_id: str) -> int:
        """Return when the database last lost what it knew of a node."""
        return max(self._restored_ms, self._forgotten_ms.get(node_id, _NEVER_MS))

    def _lost_on_both_sides(self, node_id: str, *, since_ms: int) -> bool:
        """Return whether both the database and the node's journal have lost what happened at this time."""
        return self._rows_lost_ms(node_id) >= since_ms and self._journal_lost_ms.get(node_id, _NEVER_MS) >= since_ms

    def _copy_ran_it_first(self, node_id: str, runs: list[tuple[str, int]]) -> bool:
        """Return whether a clone ran the command first, and the other machine's previous Hello predates the cloning.

        The gateway cannot detect this case. Both machines have that Hello's nonce, so each looks like a healthy node
        whose Welcome was lost.
        """
        (first_process, first_run_ms), (second_process, _) = runs[-2:]
        # A process is named `machine#number`.
        first_machine, second_machine = first_process.rpartition("#")[0], second_process.rpartition("#")[0]
        previous_hello_ms, _ = self._answered_hellos_ms.get(second_machine, (0, 0))
        cloned_ms = self.copied.get(node_id, _NEVER_MS)
        return first_machine != second_machine and previous_hello_ms <= cloned_ms <= first_run_ms

    def has_begun(self, command_id: str) -> bool:
        """Return whether a node has started the effect of a command."""
        return command_id in self._runs

    def may_run_again(self, node_id: str, command_id: str, kind: str) -> bool:
        """Return whether a command that has begun is retry-safe, and the node has since lost its record of the run."""
        if not KINDS[kind].retry_safe:
            return False
        _, last_run_ms = self._runs[command_id][-1]
        return self._journal_lost_ms.get(node_id, _NEVER_MS) >= last_run_ms

    def began(self, node_id: str, command_id: str, kind: str, *, who: str) -> None:
        """Check the start of a command's effect on a node. `who` names the process."""
        if command_id in self.forged and node_id in self.checks_signatures:
            self._violations.add("only signed intent runs", f"{command_id} ({kind}) began at {node_id}, by {who}")
        runs = self._runs.setdefault(command_id, [])
        runs.append((who, self._monotonic_ms()))
        if len(runs) == 1 or KINDS[kind].retry_safe:
            return
        if self._is_second_run_excused(node_id, command_id, runs):
            self.met["second-run-excused"] += 1
            return
        text = f"{command_id} ({kind}) began {len(runs)} times at {node_id}: {runs}"
        self._violations.add("a command runs at most once unless retry-safe", text)

    def _is_second_run_excused(self, node_id: str, command_id: str, runs: list[tuple[str, int]]) -> bool:
        """Return whether neither the node nor the control plane could know of the command's previous run.

        For example, a disk copied between a Hello and its Welcome cannot be recognised as old, unless the database has
        stored a later report of the node.
        """
        if not self._delivered_as_new.get(command_id):  # the gateway has told the node that it may have run it
            return False
        _, previous_run_ms = runs[-2]
        ran_from_copy_since = self.copied.get(node_id, _NEVER_MS) >= previous_run_ms
        return (
            ran_from_copy_since
            or self._lost_on_both_sides(node_id, since_ms=previous_run_ms)
            or self._copy_ran_it_first(node_id, runs)
        )

    def _check_welcome(self, node_id: str, welcome: messages.Welcome, *, machine: str, stream: int) -> None:
        self._server_ahead_ms[stream] = welcome.server_time_ms - self._monotonic_ms()
        self._check_epoch_rises(node_id, welcome, machine=machine, stream=stream)
        _, previous_hello_ms = self._answered_hellos_ms.get(machine, (0, 0))
        this_hello_ms = self._hello_ms.pop(stream, self._monotonic_ms())
        self._answered_hellos_ms[machine] = (previous_hello_ms, this_hello_ms)
        # A running command holds a credit on the node, even if the control plane no longer counts it as running.
        for command_id in self._running_at_hello.pop(stream, ()):
            row = self._ledger.row("commands", command_id)
            if row is None or row["state"] >= TERMINAL_FROM or command_id in self._dispatch_lost:
                self._streams_short_of_credit.add(stream)
        self._check_welcome_is_durable(node_id, welcome, stream=stream)

    def _check_epoch_rises(self, node_id: str, welcome: messages.Welcome, *, machine: str, stream: int) -> None:
        # Two machines with one identity may receive their Welcomes in the wrong order, so compare for each machine.
        last_epoch, last_ms = self._last_welcomes.get(machine, (0, 0))
        hello_epoch = self._hello_epoch.pop(stream, last_epoch)
        # An epoch may repeat if the node refused its last Welcome and the database has since lost that session.
        may_repeat = hello_epoch < last_epoch and self._rows_lost_ms(node_id) >= last_ms
        if welcome.epoch <= last_epoch and not may_repeat and not self._lost_on_both_sides(node_id, since_ms=last_ms):
            self._violations.add("epochs rise", f"{machine} was welcomed at {welcome.epoch} after {last_epoch}")
        self._last_welcomes[machine] = (welcome.epoch, self._monotonic_ms())

    def _check_welcome_is_durable(self, node_id: str, welcome: messages.Welcome, *, stream: int) -> None:
        session = self._ledger.row("node_sessions", node_id)
        if session is None:
            session = self._ledger.ended_sessions.get(node_id)
            if session:
                # The node was forgotten while this Welcome was on the way, so the database has lost that too.
                self._forgotten_ms[node_id] = self._monotonic_ms()
        is_committed = session is not None and session["session_epoch"] >= welcome.epoch
        if not is_committed and not self._predates_restore(stream):
            text = f"{node_id} was welcomed at {welcome.epoch}, the row says {session}"
            self._violations.add("no welcome before it is durable", text)

    def _check_command(self, node_id: str, command: messages.Command, *, stream: int) -> None:
        """Check that a stream delivers no command that its node already knows, and record the delivery."""
        command_id = messages.CommandBody.FromString(command.body).command_id
        self._delivered_as_new[command_id] = not command.seen
        known_commands = self._known_commands.setdefault(stream, set())
        was_busy_on_other_stream = self._busy_streams.get(command_id) not in {None, stream}
        if self._predates_restore(stream):
            # The frame may have been on its way during the restore, which has lost the record of its dispatch.
            row = self._ledger.row("commands", command_id)
            if row is not None and row["state"] == PENDING:
                self._dispatch_lost.add(command_id)
        elif command_id in self._dispatch_lost:
            # The restored database sends it again, and the node answers from its journal.
            self._dispatch_lost.discard(command_id)
            self.met["sent-again-after-lost-commits"] += command_id in known_commands
        elif command_id in known_commands and node_id in self.copied and was_busy_on_other_stream:
            # One machine runs the command, but its clone refused it as BUSY, so the control plane sends it again.
            del self._busy_streams[command_id]
            self.met["sent-again-after-a-copy-was-busy"] += 1
        elif command_id in known_commands:
            text = f"{command_id} was sent to {node_id}, which had already reported it on this stream"
            self._violations.add("a command is sent once per stream", text)
        known_commands.add(command_id)

    def _check_ack(self, node_id: str, ack: messages.Ack) -> None:
        if ack.acked_event_seq:
            self._check_event_ack(node_id, ack.journal_id, ack.acked_event_seq)
        for command_id in ack.command_ids:
            row = self._ledger.row("commands", command_id)
            if row is not None and row["state"] < TERMINAL_FROM:
                self._violations.add("no ack before it is durable", f"{command_id} was acked to {node_id}: {row}")

    def _check_event_ack(self, node_id: str, journal_id: str, seq: int) -> None:
        session = self._ledger.row("node_sessions", node_id)
        if session is None or journal_id != session["journal_id"]:
            return
        if session["acked_event_seq"] < seq:
            text = f"event {seq} was acked to {node_id}, {session['acked_event_seq']} is stored"
            self._violations.add("no ack before it is durable", text)

    def _check_update(self, node_id: str, update: messages.CommandUpdate, *, stream: int) -> None:
        busy = update.reject_reason == messages.COMMAND_REJECT_REASON_BUSY
        if update.state == messages.COMMAND_STATE_REJECTED and update.command_id in self.forged and not busy:
            self.met["unsigned-intent-refused"] += 1
        if busy:  # the node has not kept the command, so this stream may deliver it again
            self._known_commands.setdefault(stream, set()).discard(update.command_id)
            self._busy_streams[update.command_id] = stream
        may_be_busy = (
            node_id in self.busy_expected or stream in self._streams_short_of_credit or self._predates_restore(stream)
        )
        if update.state == messages.COMMAND_STATE_REJECTED and busy and not may_be_busy:
            self._violations.add("credits are never exceeded", f"{node_id} had no credit left for {update.command_id}")


class TappedCall:
    """A `ClientCall` whose frames are checked."""

    def __init__(self, call: ClientCall, *, node_id: str, machine: str, rules: FrameRules) -> None:
        self.status: int | None = None
        self.status_message = ""
        self.trailers = NO_METADATA
        self._call = call
        self._node_id = node_id
        self._machine = machine
        self._rules = rules
        rules.streams += 1
        self._stream = rules.streams

    @property
    def queued_bytes(self) -> int:
        """Return the bytes that are not sent yet."""
        return self._call.queued_bytes

    def send(self, message: bytes) -> None:
        """Send a frame and check it."""
        frame = messages.AgentFrame.FromString(message)
        self._call.send(self._rules.liar.up(self._node_id, frame, message))
        self._rules.sent(self._node_id, frame, stream=self._stream, machine=self._machine)

    async def receive(self) -> bytes | None:
        """Receive a frame and check it."""
        message = await self._call.receive()
        if message is None:
            self.status, self.trailers = self._call.status, self._call.trailers
            self.status_message = self._call.status_message
            self._rules.ended(self._node_id, reason=self.trailers.get(REASON_TRAILER, ""), stream=self._stream)
        else:
            frame = messages.ServerFrame.FromString(message)
            self._rules.received(self._node_id, frame, stream=self._stream, machine=self._machine)
            message = self._rules.liar.down(self._node_id, frame, message)
        return message

    async def drained(self) -> None:
        """Wait until everything is sent."""
        await self._call.drained()

    async def wait_closed(self) -> None:
        """Wait for its end."""
        await self._call.wait_closed()

    def half_close(self) -> None:
        """End sending."""
        self._call.half_close()

    def cancel(self) -> None:
        """Cancel the call."""
        self._call.cancel()


class TappedConnection:
    """A `Connection` whose streams are checked."""

    def __init__(self, connection: MemoryConnection, *, node_id: str, machine: str, rules: FrameRules) -> None:
        self.server_certificate = connection.server_certificate
        self.serving_ca_pem = connection.serving_ca_pem
        self._connection = connection
        self._node_id = node_id
        self._machine = machine
        self._rules = rules

    @property
    def closed(self) -> Signal:
        """Return the signal that is set when the connection closes."""
        return self._connection.closed

    @property
    def end(self) -> CallEnded | None:
        """Return why it ended."""
        return self._connection.end

    @property
    def last_heard_ms(self) -> int:
        """Return when the peer was last heard."""
        return self._connection.last_heard_ms

    async def call(self, path: str, metadata: Mapping[str, str] = NO_METADATA) -> TappedCall:
        """Open a call."""
        call = await self._connection.call(path, metadata)
        return TappedCall(call, node_id=self._node_id, machine=self._machine, rules=self._rules)

    async def unary(
        self, path: str, request: bytes, *, metadata: Mapping[str, str] = NO_METADATA, timeout_s: float
    ) -> bytes:
        """Send one message and return the one answer."""
        return await unary_on(await self._connection.call(path, metadata), request, timeout_s=timeout_s)

    def close(self) -> None:
        """Close."""
        self._connection.close()

    def close_when_unused(self) -> None:
        """Close after the last call."""
        self._connection.close_when_unused()

    async def wait_closed(self) -> None:
        """Wait for the end."""
        await self._connection.wait_closed()
