"""Check that nodes send only durable data, report one outcome per command, and never go back to an older spec.

Journals report every commit here. So a frame that was sent too early is found even if no crash follows. For nodes
without a disk only contradictions between their frames are found.

A frame is one message on a node's stream to a gateway. A machine is one copy of a node: a clone has the same node id
but its own machine name. A generation is the version number of a node's spec. The ledger is the simulator's copy of
the database tables.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from bettercompute.daemon.journal.records import AppendEvents, Write
from bettercompute.delivery.commands import CommandState
from bettercompute.delivery.facts import is_busy
from bettercompute.protocol import messages
from bettercompute.session.node.effects import FinishCommand, StartCommand
from bettercompute.testing.sim.invariants import TERMINAL_FROM, Violations
from bettercompute.testing.sim.ledger import Ledger

ENDS = frozenset({messages.COMMAND_STATE_SUCCEEDED, messages.COMMAND_STATE_FAILED, messages.COMMAND_STATE_CANCELLED})
_NEVER_MS = -1  # before every time on the simulation's clock


@dataclass(slots=True)
class _Durable:
    """Everything that was committed to one disk."""

    started: set[str] = field(default_factory=set)
    ended: set[str] = field(default_factory=set)
    event_ids: set[str] = field(default_factory=set)


@dataclass(frozen=True, slots=True)
class End:
    """A command's outcome, as its node reported it."""

    machine: str
    state: int
    at_ms: int
    late: bool
    """The control plane had already ended the command, or had no row for it."""
    reason: str


class DurabilityRules:
    """Checks the frames of all nodes against their disks."""

    def __init__(self, ledger: Ledger, violations: Violations, *, monotonic_ms: Callable[[], int]) -> None:
        self._ends: dict[str, list[End]] = {}
        """The outcomes that nodes have reported, by command."""
        self._rejected: set[str] = set()
        """Commands that a node has refused for good. It keeps no record of them."""
        self._ledger = ledger
        self._violations = violations
        self._monotonic_ms = monotonic_ms
        self._disks: dict[str, _Durable] = {}
        self._disk_of: dict[str, str] = {}
        """The disk of each machine."""
        self._journal_lost_ms: dict[str, int] = {}
        """When a node last lost its journal, or last ran from a copy of it."""
        self._generations: dict[str, tuple[int, int]] = {}
        """The observed and applied generation that each machine has reported last."""

    # Disks

    def runs_on(self, machine: str, *, disk: str) -> None:
        """Record on which disk a machine keeps its journal."""
        self._disk_of[machine] = disk
        self._disks.setdefault(disk, _Durable())

    def copied(self, disk: str, *, of: str) -> None:
        """Record that a disk begins as a copy of another one."""
        original = self._disks.setdefault(of, _Durable())
        self._disks[disk] = _Durable(set(original.started), set(original.ended), set(original.event_ids))

    def wrote(self, disk: str, writes: Sequence[Write]) -> None:
        """Record a commit to a disk."""
        durable = self._disks.setdefault(disk, _Durable())
        for write in writes:
            match write:
                case StartCommand(command_id):
                    durable.started.add(command_id)
                case FinishCommand(command_id):
                    durable.ended.add(command_id)
                case AppendEvents(events):
                    durable.event_ids.update(event.event_id for event in events)

    def memory_gone(self, node_id: str) -> None:
        """Record that a node may have lost its command history and its spec."""
        self._journal_lost_ms[node_id] = self._monotonic_ms()
        for machine in list(self._generations):
            is_diskless = machine not in self._disk_of
            # The original machine is named after its node. Diskless machines are all reset, whatever their node.
            if machine == node_id or is_diskless:
                del self._generations[machine]

    # Frames

    def began(self, machine: str, command_id: str) -> None:
        """Check the start of a command's effect."""
        durable = self._durable(machine)
        if durable is not None and command_id not in durable.started:
            self._violations.add("no effect before it is durable", f"{command_id} began at {machine}")

    def sent(self, node_id: str, frame: messages.AgentFrame, *, machine: str) -> None:
        """Check a frame of a machine."""
        match frame.WhichOneof("frame"):
            case "hello":
                for update in frame.hello.done_results:
                    self._check_update(node_id, update, machine=machine)
                self._check_generations(
                    machine, observed=frame.hello.observed_generation, applied=frame.hello.applied_generation
                )
            case "status":
                self._check_generations(
                    machine, observed=frame.status.observed_generation, applied=frame.status.applied_generation
                )
            case "update":
                self._check_update(node_id, frame.update, machine=machine)
            case "updates":
                for update in frame.updates.updates:
                    self._check_update(node_id, update, machine=machine)
            case "events":
                durable = self._durable(machine)
                reported = {event.event_id for event in frame.events.events}
                if durable is not None and not reported <= durable.event_ids:
                    text = f"{machine} sent {sorted(reported - durable.event_ids)}"
                    self._violations.add("nothing is sent before it is durable", text)

    def _durable(self, machine: str) -> _Durable | None:
        disk = self._disk_of.get(machine)
        return None if disk is None else self._disks[disk]

    def _check_update(self, node_id: str, update: messages.CommandUpdate, *, machine: str) -> None:
        """Check that the reported state is on the machine's disk, and remember a rejection or an outcome."""
        command_id, state = update.command_id, update.state
        durable = self._durable(machine)
        if durable is not None:
            is_start_unwritten = state == messages.COMMAND_STATE_RUNNING and command_id not in durable.started
            is_end_unwritten = state == messages.COMMAND_STATE_SUCCEEDED and command_id not in durable.ended
            if is_start_unwritten or is_end_unwritten:
                text = f"{machine} reported {command_id} as {messages.CommandState.Name(state)}"
                self._violations.add("nothing is sent before it is durable", text)
        # BUSY is the one rejection that does not end the command.
        if state == messages.COMMAND_STATE_REJECTED and not is_busy(update):
            self._rejected.add(command_id)
        if state in ENDS:
            self._check_single_outcome(node_id, update, machine=machine)

    def _check_single_outcome(self, node_id: str, update: messages.CommandUpdate, *, machine: str) -> None:
        """Record an outcome. It must equal each one that the machine has reported from the same journal."""
        command_id, state = update.command_id, update.state
        reported = self._ends.setdefault(command_id, [])
        row = self._ledger.row("commands", command_id)
        late = row is None or row["state"] >= TERMINAL_FROM
        end = End(machine, state, self._monotonic_ms(), late, update.reason)
        for earlier in reported:
            same_journal = earlier.machine == machine and self._journal_lost_ms.get(node_id, _NEVER_MS) < earlier.at_ms
            if same_journal and earlier.state != state:
                self._violations.add(
                    "a node reports one outcome per command", f"{command_id}: {earlier}, and then {end}"
                )
        reported.append(end)

    def _check_generations(self, machine: str, *, observed: int, applied: int) -> None:
        before = self._generations.get(machine, (0, 0))
        observed_before, applied_before = before
        if observed < observed_before or applied < applied_before:
            text = f"{machine} reported {before} (observed, applied), and then {(observed, applied)}"
            self._violations.add("a node never accepts an older spec", text)
        self._generations[machine] = (observed, applied)

    # Stored outcomes

    def lost_end(self, command_id: str, node_id: str, *, state: int, since_ms: int) -> End | None:
        """Return the outcome that a node reported for a command, if the stored outcome differs.

        Reports before `since_ms`, before the node lost its journal, or after the control plane ended the command are
        ignored.
        """
        ends = self._ends.get(command_id, [])
        if any(end.state == state for end in ends):
            return None
        if command_id in self._rejected and state == CommandState.FAILED:
            # The node keeps no record of a rejected command, so it answers a cancel that was already on its way with
            # CANCELLED. The rejection came first, so FAILED is the right outcome.
            ends = [end for end in ends if end.state != messages.COMMAND_STATE_CANCELLED]
        since_ms = max(since_ms, self._journal_lost_ms.get(node_id, _NEVER_MS))
        return next((end for end in ends if not end.late and end.at_ms > since_ms), None)
