"""Facts: reports of daemons, as values for the database.

A fact is stored even if its session has been replaced. The gateway writes facts of many nodes in one batch,
and one daemon must not make it fail. So `protocol.validation` refuses values that the database cannot store before a
frame becomes a fact: NUL in text, numbers past bigint, sizes past their bound. See docs/internals/delivery.md, "Facts".
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import NamedTuple

from bettercompute.delivery.commands import REPORTABLE, CommandState
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse


class CommandFact(NamedTuple):
    """One command update: acked, running or terminal. The highest state wins, and a terminal state is final.

    `state` is never REJECTED: a rejection is a failure with its reason, and BUSY is not a fact. This is a tuple because
    creating one is three times as fast as creating a frozen dataclass.
    """

    command_id: str
    state: CommandState
    attempt: int
    reason: str = ""
    """Short stable code of a failed or cancelled command."""
    message: str = ""
    result: bytes = b""
    """The serialized result message of the kind; empty when there is none."""
    signature: bytes = b""
    """The serialized `Signature` of purpose `command-update`; empty when unsigned."""
    progress: bytes = b""
    """The serialized `CommandProgress`; empty when there is none."""
    output: bytes = b""
    """A piece of live output; empty when there is none."""
    output_offset: int = 0
    """The offset of the piece in the whole output."""
    output_dropped_bytes: int = 0
    at_ms: int = 0
    started_at_ms: int = 0
    """When the command began; 0: it did not, or the daemon does not report it."""
    authenticated: bool = True
    """False if a TLS-terminating proxy could have written it, signed or not: a gateway verifies no signature."""


class EventRecord(NamedTuple):
    """One event of a journal. The store drops a `recovered` event if it has the id already.

    Events are the most frequent rows. Tuples can be transposed into columns without a Python loop.
    """

    seq: int
    event_id: str
    type: str
    at_ms: int
    payload_json: str = ""
    recovered: bool = False


@dataclass(frozen=True, slots=True)
class EventsFact:
    """A batch of events of one journal, without gaps. The key of an event is (node_id, journal_id, seq)."""

    journal_id: str
    events: tuple[EventRecord, ...]

    @property
    def last_seq(self) -> int:
        """Return the highest seq of the batch, which is acked after the commit."""
        return self.events[-1].seq


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusFact:
    """A status report. In the database `observed_generation` and `trust_version` only rise."""

    observed_generation: int
    applied_generation: int
    report: bytes
    """The serialized `StatusReport`, which is stored whole (sections, conditions, pressure)."""
    trust_version: int = 0
    """0: trust version and approver set are unchanged."""
    approver_set_epoch: int | None = None
    approver_set_sha256: bytes | None = None
    """Both None: the daemon has no approver set."""


@dataclass(frozen=True, slots=True, kw_only=True)
class InventoryFact:
    """One inventory section: canonical bytes that match their SHA-256."""

    section: str
    sha256: bytes
    body: bytes
    collected_at_ms: int


@dataclass(frozen=True, slots=True)
class InventoryHashesFact:
    """The inventory hashes of a daemon. The stored inventory is complete when its sections match them."""

    hashes: Mapping[str, bytes]


@dataclass(frozen=True, slots=True)
class AppliedGenerationFact:
    """The applied generation of a heartbeat, when it differs from the last one of the session."""

    applied_generation: int


Fact = CommandFact | EventsFact | StatusFact | InventoryFact | InventoryHashesFact | AppliedGenerationFact


_STATES: Mapping[int, CommandState] = {int(state): state for state in (*REPORTABLE, CommandState.REJECTED)}
_NO_OUTPUT = messages.CommandOutput()


def command_fact(update: messages.CommandUpdate, *, authenticated: bool = True) -> CommandFact | None:
    """Return the fact of a validated update; None for a state that daemons do not report or that is unknown here.

    A rejection is a failure with its reason. BUSY is not a fact: see `is_busy`.
    """
    reason = update.reason
    state = _STATES.get(update.state)
    if state is CommandState.REJECTED:
        state, reason = CommandState.FAILED, rejection_reason(update.reject_reason)
    if state is None:
        return None
    output = update.output if update.HasField("output") else _NO_OUTPUT
    return CommandFact(
        command_id=update.command_id,
        state=state,
        attempt=update.attempt,
        reason=reason,
        message=update.message,
        result=update.result,
        signature=update.signature.SerializeToString() if update.HasField("signature") else b"",
        progress=update.progress.SerializeToString() if update.HasField("progress") else b"",
        output=output.data,
        output_offset=output.offset,
        output_dropped_bytes=output.dropped_bytes,
        at_ms=update.at_ms,
        started_at_ms=update.started_at_ms,
        authenticated=authenticated,
    )


def is_busy(update: messages.CommandUpdate) -> bool:
    """Return whether an update is BUSY, the rejection that does not end the command."""
    return (
        update.state == messages.COMMAND_STATE_REJECTED and update.reject_reason == messages.COMMAND_REJECT_REASON_BUSY
    )


def rejection_reason(reason: messages.CommandRejectReason.ValueType) -> str:
    """Return the stored code of a rejection, for example `rejected-bad-signature`."""
    name = messages.CommandRejectReason.Name(reason) if reason in messages.CommandRejectReason.values() else "unknown"
    return "rejected-" + name.removeprefix("COMMAND_REJECT_REASON_").lower().replace("_", "-")


def events_fact(batch: messages.EventBatch) -> EventsFact:
    """Return the fact of a validated batch. `delivery.events.checked_batch` checks its order."""
    rows = [
        (event.seq, event.event_id, event.type, event.at_ms, event.payload_json, event.recovered)
        for event in batch.events
    ]
    return EventsFact(journal_id=batch.journal_id, events=tuple(map(EventRecord._make, rows)))


def status_fact(report: messages.StatusReport) -> StatusFact:
    """Return the fact of a validated status report. Its approver set counts only together with a trust version."""
    has_approver_set = report.trust_version > 0 and bool(report.approver_set_sha256)
    return StatusFact(
        observed_generation=report.observed_generation,
        applied_generation=report.applied_generation,
        report=report.SerializeToString(),
        trust_version=report.trust_version,
        approver_set_epoch=report.approver_set_epoch if has_approver_set else None,
        approver_set_sha256=report.approver_set_sha256 if has_approver_set else None,
    )


def inventory_fact(section: messages.InventorySection) -> InventoryFact:
    """Return the fact of a validated section. Refuse one without a name, or whose hash does not match its bytes."""
    if not section.name:
        raise refuse(Reason.INVALID_FRAME, "an inventory section has no name")
    actual = sha256(section.body).digest()
    if actual != section.sha256:
        raise refuse(
            Reason.INVALID_FRAME,
            f"inventory section {section.name!r} hashes to {actual.hex()}, but its declared hash is "
            f"{section.sha256.hex()}",
        )
    return InventoryFact(
        section=section.name, sha256=actual, body=section.body, collected_at_ms=section.collected_at_ms
    )
