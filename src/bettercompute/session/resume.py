"""Resume rules: what happens to commands in flight when a node reconnects.

The gateway applies its rules inside the Hello transaction, to each command that is dispatched, acked or running. The
first rule that matches wins. A reported result comes first. A command that may have run and is not safe to run twice
fails with a reason. The daemon has two sets of rules: one for commands that an earlier process left unfinished, and one
for a delivery that may be a duplicate. See docs/internals/sessions.md, "Resume rules".
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum

from bettercompute.delivery.commands import CommandState, Move, moved
from bettercompute.delivery.journal_rules import JournalEntry
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.frames import decode_message
from bettercompute.protocol.kinds import KINDS, CommandKind, Proof, unpack_payload
from bettercompute.session.in_flight import CommandEnd, CommandInFlight

SELF_TERMINATING_SENDS_MAX = 3
"""How often a command that ends the daemon, such as a reboot, is sent at most. This prevents a reboot loop."""

KIND_NOT_ALLOWED = "kind-not-allowed"
JOURNAL_LOST = "journal-lost"
NOT_PROVEN = "not-proven"
ATTEMPTS_EXHAUSTED = "attempts-exhausted"
CANCELLED = "cancelled"
INTERRUPTED = "interrupted"
ROLLED_BACK = "rolled-back"
NO_EFFECT = "no-effect"


# The gateway


@dataclass(frozen=True, slots=True, kw_only=True)
class Reconnect:
    """What a Hello reports, and how that differs from the node's stored session row."""

    boot_id: str
    role: int
    previous_role: int
    daemon_version: str
    journal_changed: bool
    """Another journal, or an earlier state of the same one."""
    boot_changed: bool
    doubtful: bool
    """The Hello may come from a clone (a duplicate or fork), so it proves nothing about the original machine."""
    proven: bool
    """False skips the rules SELF_TERMINATING and JOURNAL_LOST. Gateways treat an unproven Hello as `doubtful`."""
    running: frozenset[str]
    results: frozenset[str]
    """Ids in done_results or done_ids."""
    allowed_kinds: frozenset[str] | None


class Rule(StrEnum):
    """The rule that settled a command."""

    RESULT = "1 a result in this Hello"
    RUNNING = "2 named as running"
    KIND_NOT_ALLOWED = "3 kind not allowed"
    CANCEL_REQUESTED = "4 cancel requested"
    SELF_TERMINATING = "5 self-terminating"
    JOURNAL_LOST = "6 journal changed and not retry-safe"
    RESEND = "7 re-send"


@dataclass(frozen=True, slots=True, kw_only=True)
class Settled:
    """The outcome of one command. With neither `end` nor `resend` it stays in flight in the new epoch."""

    rule: Rule
    end: CommandEnd | None = None
    resend: bool = False
    keeps_credit: bool = False
    cancel_frame: bool = False


def settle(command: CommandInFlight, reconnect: Reconnect, *, kinds: Mapping[str, CommandKind] = KINDS) -> Settled:
    """Return the outcome of one command in flight, by the first rule that matches."""
    kind = kinds.get(command.kind)
    allowed = reconnect.allowed_kinds is None or command.kind in reconnect.allowed_kinds
    if command.command_id in reconnect.results:
        return Settled(rule=Rule.RESULT)
    if command.command_id in reconnect.running:
        return Settled(rule=Rule.RUNNING, keeps_credit=True, cancel_frame=not allowed or command.cancel_requested)
    if not allowed:
        message = f"the node's certificate does not allow {command.kind}"
        return Settled(
            rule=Rule.KIND_NOT_ALLOWED, end=_end(command, Move.CANCEL, reason=KIND_NOT_ALLOWED, message=message)
        )
    if command.cancel_requested:
        if not reconnect.journal_changed:
            return Settled(rule=Rule.CANCEL_REQUESTED, cancel_frame=True)
        message = "a cancel was requested, and the node reconnected with a new journal that lacks the command"
        return Settled(rule=Rule.CANCEL_REQUESTED, end=_end(command, Move.CANCEL, reason=CANCELLED, message=message))
    if reconnect.proven:
        by_evidence = _settle_by_evidence(command, kind, reconnect)
        if by_evidence is not None:
            return by_evidence
    if kind is not None and kind.self_terminating and command.attempt >= SELF_TERMINATING_SENDS_MAX:
        message = f"sent {command.attempt} times, at most {SELF_TERMINATING_SENDS_MAX} for a kind that ends the daemon"
        return Settled(rule=Rule.RESEND, end=_end(command, Move.FAIL, reason=ATTEMPTS_EXHAUSTED, message=message))
    return Settled(rule=Rule.RESEND, resend=True)


def _settle_by_evidence(command: CommandInFlight, kind: CommandKind | None, reconnect: Reconnect) -> Settled | None:
    """Apply the rules SELF_TERMINATING and JOURNAL_LOST, which trust the Hello's claims. None: neither matches."""
    if kind is not None and kind.self_terminating and command.state in (CommandState.ACKED, CommandState.RUNNING):
        boot_changed = reconnect.boot_id != command.sent_boot_id if command.sent_boot_id else reconnect.boot_changed
        if not reconnect.doubtful and _proof_holds(command, kind, reconnect, boot_changed=boot_changed):
            return Settled(rule=Rule.SELF_TERMINATING, end=_end(command, Move.SUCCEED, reason="", message=""))
        # The journal tells the node whether an upgrade had switched before the reboot.
        if boot_changed and (kind.proof is not Proof.DAEMON_VERSION or reconnect.journal_changed or reconnect.doubtful):
            message = f"the node was rebooted, but this does not prove {command.kind} ({_expected_proof(kind)})"
            return Settled(rule=Rule.SELF_TERMINATING, end=_end(command, Move.FAIL, reason=NOT_PROVEN, message=message))
        if reconnect.journal_changed:
            return Settled(rule=Rule.SELF_TERMINATING, end=_journal_lost(command))
        return None
    if reconnect.journal_changed and (kind is None or not kind.retry_safe):
        return Settled(rule=Rule.JOURNAL_LOST, end=_journal_lost(command))
    return None


def _proof_holds(command: CommandInFlight, kind: CommandKind, reconnect: Reconnect, *, boot_changed: bool) -> bool:
    match kind.proof:
        case Proof.BOOT_ID:
            return boot_changed
        case Proof.BOOT_ID_AND_ROLE:
            return boot_changed and reconnect.role != reconnect.previous_role
        case Proof.DAEMON_VERSION:
            return _is_target_version(kind, command.body, daemon_version=reconnect.daemon_version)
        case None:
            return False


def _is_target_version(kind: CommandKind, body: bytes, *, daemon_version: str) -> bool:
    """Return whether a daemon's version is the target that the command's payload names."""
    try:
        payload = unpack_payload(kind, decode_message(messages.CommandBody, body))
    except Refused:
        return False
    target = getattr(payload, "target_version", "")
    return bool(target) and target == daemon_version


def _expected_proof(kind: CommandKind) -> str:
    return kind.proof.value if kind.proof is not None else "it has no proof"


def _end(command: CommandInFlight, move: Move, *, reason: str, message: str) -> CommandEnd:
    return CommandEnd(command_id=command.command_id, state=moved(command.state, move), reason=reason, message=message)


def _journal_lost(command: CommandInFlight) -> CommandEnd:
    return _end(
        command,
        Move.FAIL,
        reason=JOURNAL_LOST,
        message=f"the node came back with a new journal; {command.kind} may have run and is not run twice",
    )


# The daemon at its start


class AtStart(StrEnum):
    """The outcome of a command that an earlier process left unfinished. Its programs have been ended."""

    SUCCEEDED = "succeeded"
    """The command had its expected effect, such as a new boot id after a reboot."""
    NO_EFFECT = "no-effect"
    """A reboot or similar command shows no effect. It fails and never runs again, which prevents a reboot loop."""
    INTERRUPTED = "interrupted"
    """Started and not retry-safe: failed."""
    MAY_RUN_AGAIN = "may-run-again"
    """Started and retry-safe: it runs when it is delivered again."""
    NOT_STARTED = "not-started"
    """It runs when it is delivered again."""


def at_start(
    entry: JournalEntry, *, boot_id: str, role: int, daemon_version: str, kinds: Mapping[str, CommandKind] = KINDS
) -> AtStart:
    """Return the outcome of an unfinished command, at the start of a new process."""
    if not entry.started:
        return AtStart.NOT_STARTED
    kind = kinds.get(entry.kind)
    if kind is None:
        return AtStart.INTERRUPTED
    if kind.self_terminating:
        proven = _proof_holds_here(entry, kind, boot_id=boot_id, role=role, daemon_version=daemon_version)
        return AtStart.SUCCEEDED if proven else AtStart.NO_EFFECT
    return AtStart.MAY_RUN_AGAIN if kind.retry_safe else AtStart.INTERRUPTED


def _proof_holds_here(entry: JournalEntry, kind: CommandKind, *, boot_id: str, role: int, daemon_version: str) -> bool:
    match kind.proof:
        case Proof.BOOT_ID:
            return boot_id != entry.start_boot_id
        case Proof.BOOT_ID_AND_ROLE:
            return boot_id != entry.start_boot_id and role != entry.start_role
        case Proof.DAEMON_VERSION:
            try:
                body = decode_message(messages.Command, entry.command).body
            except Refused:
                return False
            return _is_target_version(kind, body, daemon_version=daemon_version)
        case None:
            return False


# The daemon at a delivery


class AtDelivery(StrEnum):
    """What the journal knows of a delivered command."""

    NEW = "new"
    """Unknown to the journal, and never reported to the control plane: check it, then run it."""
    FORGOTTEN_RUNS = "forgotten-runs"
    """It was acked or running before, but the journal has lost it. It is retry-safe, so run it."""
    FORGOTTEN_FAILS = "forgotten-fails"
    """The journal has lost it, and it is not retry-safe: it fails as `journal-lost`."""
    REFUSED_CANCELLED = "refused-cancelled"
    """It was cancelled before its delivery."""
    RUNNING = "running"
    """This process runs it: the answer is its state."""
    TAKE_UP = "take-up"
    """An earlier process left it unfinished, and it may run."""
    DONE = "done"
    """It has ended: the answer is the stored result."""


def at_delivery(
    entry: JournalEntry | None,
    *,
    cancelled: bool,
    seen: int,
    process_id: str,
    kind: CommandKind | None,
) -> AtDelivery:
    """Return what the journal knows of a delivery.

    `seen` is the highest state that the control plane has stored for the command: 0, ACKED or RUNNING.
    """
    if entry is not None:
        if entry.done:
            return AtDelivery.DONE
        return AtDelivery.RUNNING if entry.process_id == process_id else AtDelivery.TAKE_UP
    if cancelled:
        return AtDelivery.REFUSED_CANCELLED
    if seen < CommandState.ACKED:
        return AtDelivery.NEW
    return AtDelivery.FORGOTTEN_RUNS if kind is not None and kind.retry_safe else AtDelivery.FORGOTTEN_FAILS
