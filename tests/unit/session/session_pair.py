"""A node and a gateway in one session, with the control plane and the disk of the stories.

Nothing moves by itself: the test moves every frame, commit and tick, so that it can try any order that may happen.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace

from bettercompute.delivery.commands import CommandState
from bettercompute.delivery.lanes import DEFAULT_CREDITS
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS
from bettercompute.protocol.statuses import Status
from bettercompute.session.epochs import EpochFence
from bettercompute.session.gateway import admission
from bettercompute.session.gateway import effects as gateway_effects
from bettercompute.session.gateway import inputs as gateway_inputs
from bettercompute.session.gateway import state_machine as gateway_session
from bettercompute.session.gateway.hello_records import CertificateFacts, GatewayFacts, HelloPlan
from bettercompute.session.node import clock
from bettercompute.session.node import effects as node_effects
from bettercompute.session.node import inputs as node_inputs
from bettercompute.session.node import state_machine as node_session
from bettercompute.session.node.authority import UNRESTRICTED
from tests.stories import wording
from tests.stories.control_plane import DAY_MS, ControlPlane
from tests.stories.disk import WRITES, Disk
from tests.stories.wording import START_MS

NODE_ID = "node-1"
CAPABILITIES = tuple(sorted({kind.capability for kind in KINDS.values() if kind.capability is not None}))
"""The node can run every kind."""


def certificate_facts(**changes):
    """A recorded certificate of the node, used before, valid for a day."""
    facts = CertificateFacts(
        serial="0a",
        node_id=NODE_ID,
        role=messages.AGENT_ROLE_NODE,
        tenant_controlled=False,
        not_after_ms=START_MS + DAY_MS,
        recorded=True,
        generation=1,
        used=True,
    )
    return replace(facts, **changes)


def gateway_facts(**changes):
    """A gateway that speaks version 1 and gives the default credits."""
    facts = GatewayFacts(
        gateway_id="gw-1",
        session_id="s-1",
        protocol_min=1,
        protocol_max=1,
        capabilities=("update-batch",),
        lane_credits={int(lane): granted for lane, granted in DEFAULT_CREDITS.items()},
        heartbeat_interval_ms=wording.HEARTBEAT_MS,
        peer_address="192.0.2.1",
    )
    return replace(facts, **changes)


class SessionPair:
    """Both ends of one node's sessions. Every method is one thing that a shell or an operator does."""

    authority = UNRESTRICTED
    trust_domain = ""

    def __init__(self, *, credits_by_lane=None):
        self.now_ms = 0
        self.credits_by_lane = credits_by_lane or {int(lane): most for lane, most in DEFAULT_CREDITS.items()}
        self.transcript = []
        self.control = ControlPlane(self.transcript.append)
        self.node = self.control.join(NODE_ID)
        self.disk = Disk("j-1", confirmed_ms=START_MS)
        self.boot_id = "boot-1"
        self.processes = self.nonces = self.sessions = self.events = 0
        self.journals = 1
        self.runs = {}
        """How often each command's effect began."""
        self.handlers = set()
        self.up = deque()
        """Frames of the daemon that the gateway has not read."""
        self.down = deque()
        self.uncommitted = []
        self.put_backs = []
        self.gateway = None
        """The live session at the gateway."""
        self.closed = []
        self.warnings = []
        self.ended_by_daemon = []
        self.next_dial = None
        self.stream_open = False
        self.last_plan = None
        self._boot_daemon()

    @property
    def rows(self):
        """The commands by id."""
        return self.control.commands

    @property
    def server_ms(self):
        """The time of the database."""
        return START_MS + self.now_ms

    # Operators and the machine

    def enqueue(self, kind="inventory.refresh", *, not_after_ms=DAY_MS):
        """Insert a pending command."""
        return self.control.enqueue(NODE_ID, kind, now_ms=self.server_ms, not_after_ms=not_after_ms)

    def cancel(self, command_id):
        """Request a cancel, as the API does."""
        if self.control.cancel(command_id) is not None and self.gateway is not None:
            self.tell_gateway(gateway_inputs.CancelRequested(command_id))

    def add_event(self):
        """Write one event to the journal."""
        self.events += 1
        self.disk.add_event(wording.event_id(self.events), at_ms=1)
        self.tell_daemon(node_inputs.EventsJournaled(self.disk.last_event_seq))

    def restart_daemon(self, *, reboot=False, lose_journal=False):
        """Kill the daemon, reboot the machine or lose its disk; then start the daemon again."""
        if reboot:
            self.boot_id = f"boot-{int(self.boot_id.split('-')[1]) + 1}"
        if lose_journal:
            self.journals += 1
            self.disk = Disk(f"j-{self.journals}", confirmed_ms=START_MS)
        self.handlers.clear()
        self.cut()
        self._boot_daemon()

    def _boot_daemon(self):
        self.processes += 1
        self.daemon, effects = node_session.start(
            node_session.DaemonFacts(
                node_id=NODE_ID,
                role=messages.AGENT_ROLE_NODE,
                boot_id=self.boot_id,
                process_id=f"p-{self.processes}",
                daemon_version=wording.VERSION,
                proto_min=1,
                proto_max=1,
                trust_domain=self.trust_domain,
            ),
            node_session.Advertised(capabilities=CAPABILITIES),
            self.disk.facts(),
            authority=self.authority,
            now_ms=self.now_ms,
        )
        self._obey_daemon(effects)

    # The stream

    def dial(self):
        """Open a stream and send Hello; the gateway has not read it yet."""
        self.nonces += 1
        self.up.clear()
        self.down.clear()
        self.stream_open = True
        self.tell_daemon(node_inputs.Dialed(fresh_nonce=wording.nonce(f"n-{self.nonces}")))

    def connect(self):
        """Dial, and move everything until the session is live."""
        self.dial()
        self.settle()

    def cut(self):
        """Lose the connection, with all frames on their way."""
        self.up.clear()
        self.down.clear()
        if self.gateway is not None:
            self.tell_gateway(gateway_inputs.StreamEndedByNode())
        if self.stream_open:
            self.stream_open = False
            self.tell_daemon(node_inputs.StreamEnded(jitter=0.0))

    def move_up(self):
        """Deliver the oldest frame of the daemon."""
        frame = self.up.popleft()
        if self.gateway is None:
            self._receive_hello(admission.check_first_frame(frame))
        else:
            self.tell_gateway(gateway_inputs.FrameReceived(frame))

    def move_down(self):
        """Deliver the oldest frame of the gateway."""
        self.tell_daemon(node_inputs.ServerFrameReceived(self.down.popleft(), wall_ms=self.server_ms))

    def settle(self):
        """Move frames, commits, put-backs and dispatch until nothing is left to move."""
        for _ in range(2_000):
            if self.up:
                self.move_up()
            elif self.down:
                self.move_down()
            elif self.uncommitted:
                self.commit()
            elif self.put_backs:
                self.put_back()
            elif not self.dispatch():
                return
        raise AssertionError("the session does not come to rest")

    def tick(self, *, passed_ms=10_000, heard=True):
        """Let time pass at both ends."""
        self.now_ms += passed_ms
        last_heard_ms = self.now_ms if heard else 0
        self.tell_daemon(
            node_inputs.DaemonTick(wall_ms=self.server_ms, load=messages.NodeLoad(), last_heard_ms=last_heard_ms)
        )
        if self.gateway is not None:
            self.tell_gateway(gateway_inputs.Tick())

    def wait(self, passed_ms):
        """Let a long time pass for a daemon that looks at its clock all along."""
        for left_ms in range(passed_ms, 0, -clock.READING_GAP_MAX_MS):
            self.tick(passed_ms=min(left_ms, clock.READING_GAP_MAX_MS))

    def finish(self, command_id, state=CommandState.SUCCEEDED):
        """End a running command."""
        self.handlers.discard(command_id)
        self.tell_daemon(node_inputs.HandlerFinished(command_id=command_id, state=state))

    # The gateway's transactions

    def _receive_hello(self, hello):
        admission.check_hello(hello, certificate_node_id=NODE_ID, certificate_role=messages.AGENT_ROLE_NODE)
        self.sessions += 1
        plan = self.control.hello(
            hello,
            serial=self.node.serial,
            gateway=gateway_facts(session_id=f"s-{self.sessions}", lane_credits=self.credits_by_lane),
            now_ms=self.server_ms,
        )
        assert isinstance(plan, HelloPlan), plan
        self.last_plan = plan
        self.gateway, effects = gateway_session.open_session(
            plan, spec=None, trust=None, server_time_ms=self.server_ms, now_ms=self.now_ms
        )
        self._obey_gateway(effects)

    def _fence(self):
        session = self.gateway
        return EpochFence(session.node_id, session.epoch, session.session_id, session.gateway_id)

    def dispatch(self):
        """Run one dispatch transaction; say whether it marked anything."""
        demand = None if self.gateway is None else gateway_session.dispatch_demand(self.gateway)
        if demand is None:
            return False
        marked = self.control.dispatch(demand, gateway_id=self.gateway.gateway_id, now_ms=self.server_ms)
        answer = gateway_session.dispatch_outcome(demand, marked)
        self.tell_gateway(answer)
        return bool(answer.commands or answer.settled)

    def commit(self):
        """Commit the facts of the session and acknowledge them."""
        stored = self._store_facts()
        if self.gateway is not None:
            self.tell_gateway(
                gateway_inputs.FactsCommitted(stored.command_ids, stored.journal_id, stored.acked_event_seq)
            )

    def _store_facts(self):
        facts, self.uncommitted = self.uncommitted, []
        return self.control.store(NODE_ID, facts, gateway_id="gw-1")

    def put_back(self):
        """Run the put-back transaction of one command that was refused BUSY. Its back-off takes no time here."""
        effect = self.put_backs.pop(0)
        kept = self.control.put_back(effect, self._fence(), now_ms=self.server_ms)
        if kept is not None:
            self.tell_gateway(gateway_inputs.BackOffOver(kept))
        self.tell_gateway(gateway_inputs.PutBackCommitted(effect.command_id))

    # The shells

    def tell_gateway(self, given):
        """Step the gateway and obey."""
        self.gateway, effects = gateway_session.step(self.gateway, given, self.now_ms)
        self._obey_gateway(effects)

    def _obey_gateway(self, effects):
        for effect in effects:
            match effect:
                case gateway_effects.SendFrame(frame):
                    self.down.append(frame)
                case gateway_effects.RecordFacts(facts):
                    self.uncommitted += facts
                case gateway_effects.PutBack():
                    self.put_backs.append(effect)
                case gateway_effects.Close():
                    self._close(effect)

    def _close(self, effect):
        self.closed.append(effect)
        if self.uncommitted:
            self._store_facts()
        self.put_backs.clear()
        if effect.disconnect_write:
            self.control.disconnect(self._fence(), effect.reason, now_ms=self.server_ms)
        self.gateway = None
        if self.stream_open and effect.status is not Status.OK:
            self.stream_open = False
            self.down.clear()
            self.tell_daemon(
                node_inputs.StreamEnded(jitter=0.5, status=effect.status, reason=effect.reason, message=effect.message)
            )

    def tell_daemon(self, given):
        """Step the daemon and obey."""
        self.daemon, effects = node_session.step(self.daemon, given, self.now_ms)
        self._obey_daemon(effects)

    def _obey_daemon(self, effects):
        writes = [effect for effect in effects if isinstance(effect, WRITES)]
        assert list(effects[: len(writes)]) == writes, f"journal writes come first: {effects}"
        for write in writes:
            if self.disk.full and isinstance(write, node_effects.AcceptCommand):
                self.tell_daemon(node_inputs.JournalRefused(write.entry.command_id))
                return
            self.disk.write(write)
        for effect in effects:
            self._do(effect)

    def _do(self, effect):
        match effect:
            case node_effects.SendAgentFrame(frame):
                self._send(frame)
            case node_effects.TakeNewJournalId():
                self.journals += 1
                self.disk.renew(f"j-{self.journals}")
                self.tell_daemon(node_inputs.JournalRenewed(self.disk.journal_id, self.disk.last_event_seq))
            case node_effects.SendEvents(session_id, journal_id, after_seq, through_seq):
                batch = [self.disk.events[seq] for seq in range(after_seq + 1, through_seq + 1)]
                self._send(messages.AgentFrame(events=messages.EventBatch(journal_id=journal_id, events=batch)))
                self.tell_daemon(node_inputs.EventsSent(session_id, through_seq))
            case node_effects.ResendResult(command_id):
                update = messages.CommandUpdate.FromString(self.disk.entries[command_id].update)
                self._send(messages.AgentFrame(update=update))
            case node_effects.StartHandler(command_id):
                assert command_id not in self.handlers, "one run at a time"
                assert self.disk.entries[command_id].started, "started is durable before the effect"
                self.handlers.add(command_id)
                self.runs[command_id] = self.runs.get(command_id, 0) + 1
            case node_effects.StopHandler(command_id):
                if command_id in self.handlers:
                    self.finish(command_id, CommandState.CANCELLED)
            case node_effects.EndSession():
                self.ended_by_daemon.append(effect.reason)
                self.cut()
            case node_effects.WaitThenDial():
                self.next_dial = effect
            case node_effects.Warn():
                self.warnings.append(effect.message)

    def _send(self, frame):
        if self.stream_open:
            self.up.append(frame)
