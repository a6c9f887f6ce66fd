"""Explain why a command is waiting: list each unmet dispatch condition and how to resolve it.

The facts are a snapshot, and the command may have moved on when a user reads the answer. See
docs/fleet/commands.md, "Follow, cancel, ask why".
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum

from bettercompute.delivery.commands import IN_FLIGHT, TERMINAL, CommandState
from bettercompute.delivery.interruptions import RESTORED_SENTENCE
from bettercompute.delivery.lanes import DEFAULT_CREDITS, Lane
from bettercompute.delivery.pauses import Pause, holding
from bettercompute.protocol.kinds import KINDS
from bettercompute.protocol.versions import RELEASE_KINDS, UPGRADE_KIND
from bettercompute.text.quantities import describe_time_left


class WaitingFor(StrEnum):
    """What a command waits for."""

    NOTHING = "ended"
    EXPIRY = "expired"
    APPROVALS = "approvals"
    NOT_BEFORE = "not-before"
    BUSY = "busy-back-off"
    NODE_REVOKED = "node-revoked"
    NODE_LOCKED = "node-locked"
    NO_SESSION = "no-session"
    JOURNAL_ROLLED_BACK = "journal-rolled-back"
    DRAINING = "draining"
    UPGRADE_ONLY = "upgrade-only"
    KIND_NOT_ALLOWED = "kind-not-allowed"
    CAPABILITY_MISSING = "capability-missing"
    UNSIGNED = "unsigned"
    NO_CREDIT = "no-credit"
    TURN = "behind-others"
    DISPATCH = "dispatch"
    HELD_BACK = "held-back"
    CANCEL = "cancel-requested"
    NODE = "node"
    DISPATCH_PAUSED = "dispatch-paused"
    RESTORED = "restored"


@dataclass(frozen=True, slots=True, kw_only=True)
class Holder:
    """A command that holds a credit of the lane."""

    command_id: str
    kind: str
    state: CommandState


@dataclass(frozen=True, slots=True, kw_only=True)
class Approvals:
    """The approvals of a batch of destructive commands."""

    batch_id: str
    approved_by: tuple[str, ...]
    """Names, or key ids."""
    required: int


@dataclass(frozen=True, slots=True, kw_only=True)
class WaitingFacts:
    """A command, its node and its session, as dispatch sees them. Times are by the database's clock."""

    command_id: str
    kind: str
    lane: int
    state: CommandState
    signed: bool
    held_back: bool
    """The command is in flight and waits to be sent again."""
    busy_count: int
    """How often the node has refused it as BUSY."""
    cancel_requested: bool
    not_before_ms: int | None
    """The earliest time for dispatch."""
    not_after_ms: int
    now_ms: int
    node_id: str
    node_state: str
    node_state_reason: str
    quarantine_reason: str | None
    revoked_by: str | None
    locked_by: str | None
    """None: the node is not locked."""
    locked_left_ms: int | None
    """None: until an operator unlocks it."""
    gateway_id: str | None
    """The gateway with the node's session; None: there is none."""
    gateway_live: bool
    gateway_draining: bool
    upgrade_only: bool
    """The daemon is too old for this control plane, and gets no command but an upgrade."""
    signed_only: bool
    capabilities: frozenset[str]
    allowed_kinds: frozenset[str] | None
    holders: tuple[Holder, ...]
    ahead: int
    """Pending commands of the same lane that go first."""
    approval: Approvals | None = None
    """None: it needs no approval, or has enough."""
    asked_not_before_ms: int | None = None
    """The `not_before` of its request; None: at once."""
    abandoned: tuple[Holder, ...] = ()
    """Commands of this session that an administrator abandoned: they may still hold a credit on the node."""
    led_by: str | None = None
    """The user who releases the steps of an approved rolling run. Set only while this command waits for its step."""
    journal_rolled_back: bool = False
    """The node's last Hello named an earlier state of its journal."""
    pauses: tuple[Pause, ...] = ()
    """The pauses of dispatch that are in force, of any kind."""
    restored: bool = False
    """It was open in a restored backup, and nobody has decided about it since."""


@dataclass(frozen=True, slots=True)
class PendingReason:
    """One thing that a command waits for, with a sentence for the user."""

    wait: WaitingFor
    sentence: str


Rule = Callable[[WaitingFacts], str | None]


def decide(facts: WaitingFacts) -> tuple[PendingReason, ...]:
    """Return the reasons why a command waits, the most important one first; never empty."""
    if facts.state in TERMINAL:
        return (PendingReason(WaitingFor.NOTHING, f"it has ended: {facts.state.name.lower()}"),)
    rules = _IN_FLIGHT if facts.state in IN_FLIGHT else _PENDING
    reasons = [PendingReason(wait, sentence) for wait, rule in rules if (sentence := rule(facts)) is not None]
    if reasons:
        return tuple(reasons)
    return (PendingReason(*_default_reason(facts)),)


def _default_reason(facts: WaitingFacts) -> tuple[WaitingFor, str]:
    if facts.state is CommandState.PENDING:
        if facts.ahead:
            return WaitingFor.TURN, f"{facts.ahead} commands are ahead of it in its lane and are being dispatched"
        return WaitingFor.DISPATCH, "nothing blocks it: it will be dispatched by the next poll, within 5 s"
    sentence = {
        CommandState.DISPATCHED: "it was sent, and the node has not confirmed it yet",
        CommandState.ACKED: "the node has accepted it but has not started it yet",
        CommandState.RUNNING: "it is running on the node",
    }[facts.state]
    return WaitingFor.NODE, sentence


def _expired(facts: WaitingFacts) -> str | None:
    return (
        "its deadline has passed: it will be marked expired within 10 s" if facts.not_after_ms <= facts.now_ms else None
    )


def _restored(facts: WaitingFacts) -> str | None:
    return RESTORED_SENTENCE if facts.restored else None


def _paused(facts: WaitingFacts) -> str | None:
    pauses = holding(facts.pauses, [facts.kind])
    return "; ".join(f"{pause.sentence_with_times}: `{pause.resume_command}` lifts it" for pause in pauses) or None


def _not_before(facts: WaitingFacts) -> str | None:
    # The stored `not_before` is also used to delay a command for approvals, a rolling step or a back-off. In those
    # cases, report only the delay that the user requested.
    delayed_internally = facts.approval is not None or facts.led_by is not None or facts.busy_count
    left_ms = ((facts.asked_not_before_ms if delayed_internally else facts.not_before_ms) or 0) - facts.now_ms
    delay = f"it will not be sent for another {describe_time_left(left_ms)}" if left_ms > 0 else None
    if facts.led_by is None or facts.approval is not None:
        return delay
    step = f"it is waiting for its step in a rolling run driven by {facts.led_by}"
    return f"{step}; and {delay}" if delay else step


def _approvals(facts: WaitingFacts) -> str | None:
    approval = facts.approval
    if approval is None:
        return None
    by = f", by {', '.join(approval.approved_by)}" if approval.approved_by else ""
    progress = f"{len(approval.approved_by)} of {approval.required}{by}"
    return f"waiting for approvals ({progress}): better-compute approve {approval.batch_id}"


def _busy(facts: WaitingFacts) -> str | None:
    left_ms = (facts.not_before_ms or 0) - facts.now_ms
    if left_ms <= 0 or not facts.busy_count:
        return None
    return (
        f"{facts.node_id} refused it as busy {facts.busy_count} times; it will be retried in {left_ms} ms. "
        f"`better-compute nodes show {facts.node_id}` shows whether its disk is full"
    )


def _node_revoked(facts: WaitingFacts) -> str | None:
    if facts.revoked_by is None:
        return None
    return f"{facts.node_id} was revoked by {facts.revoked_by}: it has no session until it joins again"


def _node_locked(facts: WaitingFacts) -> str | None:
    if facts.locked_by is None:
        return None
    left_ms = facts.locked_left_ms
    end = "until it is unlocked" if left_ms is None else f"for another {describe_time_left(left_ms)}"
    return f"{facts.node_id} is locked by {facts.locked_by} {end}: nothing is sent to it"


def _no_session(facts: WaitingFacts) -> str | None:
    if facts.gateway_id is not None and facts.gateway_live:
        return None
    if facts.quarantine_reason is not None:
        return f"{facts.node_id} is quarantined ({facts.quarantine_reason}): it has no session until it joins again"
    if facts.gateway_id is not None:
        return f"gateway {facts.gateway_id}, which has the session of {facts.node_id}, has lost its lease"
    if facts.node_state == "joined":
        return f"{facts.node_id} has joined and never connected: start `bcd node` there"
    why = f" ({facts.node_state_reason})" if facts.node_state_reason else ""
    return f"{facts.node_id} has no session: it is {facts.node_state}{why}; see `bcd status` there"


def _journal_rolled_back(facts: WaitingFacts) -> str | None:
    if not facts.journal_rolled_back:
        return None
    return (
        f"the journal of {facts.node_id} is older than what it has reported, as after a restored disk: it gets no "
        "command until its daemon connects with a new journal id, which bcd does by itself"
    )


def _draining(facts: WaitingFacts) -> str | None:
    if not facts.gateway_draining:
        return None
    return f"gateway {facts.gateway_id} is draining: the command will be sent after the node reconnects"


def _upgrade_only(facts: WaitingFacts) -> str | None:
    if not facts.upgrade_only or facts.kind in RELEASE_KINDS:
        return None
    return f"the daemon of {facts.node_id} is too old: until it is upgraded it is sent {UPGRADE_KIND} only"


def _kind_not_allowed(facts: WaitingFacts) -> str | None:
    if facts.allowed_kinds is None or facts.kind in facts.allowed_kinds:
        return None
    allowed = ", ".join(sorted(facts.allowed_kinds)) or "none"
    return f"the certificate of {facts.node_id} does not allow {facts.kind}; it allows: {allowed}"


def _capability_missing(facts: WaitingFacts) -> str | None:
    kind = KINDS.get(facts.kind)
    if kind is None or kind.capability is None or kind.capability in facts.capabilities:
        return None
    return describe_missing_capability(facts.kind, kind.capability, node=facts.node_id)


def describe_missing_capability(kind: str, capability: str, *, node: str) -> str:
    """Return why a node is not sent a kind of command, and what to check."""
    return (
        f"{kind} needs the capability {capability}, which {node} does not advertise: "
        "its bcd is too old, or its host cannot or may not do that"
    )


def _unsigned(facts: WaitingFacts) -> str | None:
    if not facts.signed_only or facts.signed:
        return None
    return f"the session of {facts.node_id} accepts only signed commands, and this one is not signed"


def _no_credit(facts: WaitingFacts) -> str | None:
    granted = DEFAULT_CREDITS[Lane(facts.lane)] if facts.lane in DEFAULT_CREDITS else 0
    if len(facts.holders) + len(facts.abandoned) < granted:
        return None
    holders = ", ".join(
        [f"{item.command_id} ({item.kind}, {item.state.name.lower()})" for item in facts.holders]
        + [f"{item.command_id} ({item.kind}, abandoned but possibly still running)" for item in facts.abandoned]
    )
    return f"all {granted} places for such commands on the node are taken: {holders or 'the node grants none'}"


def _held_back(facts: WaitingFacts) -> str | None:
    if not facts.held_back:
        return None
    if facts.busy_count:
        return (
            f"it is in flight, and {facts.node_id} has refused it as busy {facts.busy_count} times when it was sent "
            "again: it is held back until its back-off is over, then sent before anything that is pending"
        )
    return "it was sent in an earlier session and is held back: it will be resent before any pending command"


def _cancel(facts: WaitingFacts) -> str | None:
    return "its cancel was requested: the node stops it between actions" if facts.cancel_requested else None


def _with_session(rule: Rule) -> Rule:
    """Apply a rule only while there is a session: the next one may be different from the last."""
    return lambda facts: None if facts.gateway_id is None or not facts.gateway_live else rule(facts)


def _while_held_back(rule: Rule) -> Rule:
    """Apply a rule only to a command that is held back."""
    return _with_session(lambda facts: rule(facts) if facts.held_back else None)


_SESSION_RULES: tuple[tuple[WaitingFor, Rule], ...] = (
    (WaitingFor.DRAINING, _draining),
    (WaitingFor.UPGRADE_ONLY, _upgrade_only),
    (WaitingFor.KIND_NOT_ALLOWED, _kind_not_allowed),
    (WaitingFor.CAPABILITY_MISSING, _capability_missing),
    (WaitingFor.UNSIGNED, _unsigned),
    (WaitingFor.NO_CREDIT, _no_credit),
)
_PENDING: tuple[tuple[WaitingFor, Rule], ...] = (
    (WaitingFor.EXPIRY, _expired),
    (WaitingFor.RESTORED, _restored),
    (WaitingFor.DISPATCH_PAUSED, _paused),
    (WaitingFor.APPROVALS, _approvals),
    (WaitingFor.NODE_REVOKED, _node_revoked),
    (WaitingFor.NODE_LOCKED, _node_locked),
    (WaitingFor.JOURNAL_ROLLED_BACK, _journal_rolled_back),
    (WaitingFor.NO_SESSION, _no_session),
    (WaitingFor.NOT_BEFORE, _not_before),
    (WaitingFor.BUSY, _busy),
    *((wait, _with_session(rule)) for wait, rule in _SESSION_RULES),
)
_IN_FLIGHT: tuple[tuple[WaitingFor, Rule], ...] = (
    (WaitingFor.NODE_REVOKED, _node_revoked),
    (WaitingFor.NODE_LOCKED, _node_locked),
    (WaitingFor.JOURNAL_ROLLED_BACK, _journal_rolled_back),
    (WaitingFor.NO_SESSION, _no_session),
    (WaitingFor.CANCEL, _cancel),
    (WaitingFor.RESTORED, _while_held_back(_restored)),
    (WaitingFor.DISPATCH_PAUSED, _while_held_back(_paused)),
    (WaitingFor.HELD_BACK, _with_session(_held_back)),
    *((wait, _while_held_back(rule)) for wait, rule in _SESSION_RULES),
)
