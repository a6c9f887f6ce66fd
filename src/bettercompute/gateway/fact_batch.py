"""Merge facts (the results, events, status and inventory that nodes report) into the rows of one group commit.

The functions are pure. The highest state of a command wins, so acked, running and succeeded in one batch cost one row
write. The last status of a node wins. Events are ordered by seq and acked up to the first gap. See
docs/internals/gateway.md, "Batches".
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from bettercompute.delivery.commands import TERMINAL, CommandState
from bettercompute.delivery.facts import (
    AppliedGenerationFact,
    CommandFact,
    EventRecord,
    EventsFact,
    Fact,
    InventoryFact,
    InventoryHashesFact,
    StatusFact,
)
from bettercompute.store.delivery import MergedCommand, MergedEvents, MergedStatus, ReceivedOutput
from bettercompute.store.inventory import NewSection

FRAME_OVERHEAD_BYTES = 256


@dataclass(slots=True)
class FactBatch:
    """The merged facts, by the table they go to."""

    commands: dict[tuple[str, str], MergedCommand] = field(default_factory=dict)
    events: dict[tuple[str, str], dict[int, EventRecord]] = field(default_factory=dict)
    statuses: dict[str, MergedStatus] = field(default_factory=dict)
    sections: dict[tuple[str, str], NewSection] = field(default_factory=dict)
    hashes: dict[str, Mapping[str, bytes]] = field(default_factory=dict)
    output: list[ReceivedOutput] = field(default_factory=list)

    def merged_events(self) -> list[MergedEvents]:
        """Return the events of each node and journal, in the order in which their rows are locked."""
        return [
            _merged_events(node_id, journal_id, events) for (node_id, journal_id), events in sorted(self.events.items())
        ]


def merge(facts: Iterable[tuple[str, Fact]], *, draw_id: Callable[[], str]) -> FactBatch:
    """Merge (node id, fact) pairs, given in arrival order, into a batch. `draw_id` generates outbox ids."""
    batch = FactBatch()
    for node_id, fact in facts:
        match fact:
            case CommandFact():
                _add_command(batch, node_id, fact, draw_id)
            case EventsFact():
                # Where two frames hold the same seq, the first one stays.
                key = (node_id, fact.journal_id)
                batch.events[key] = {event.seq: event for event in fact.events} | batch.events.get(key, {})
            case StatusFact():
                _add_status(batch, node_id, fact)
            case AppliedGenerationFact():
                _add_applied(batch, node_id, fact)
            case InventoryFact():
                batch.sections[node_id, fact.section] = NewSection(
                    node_id=node_id,
                    section=fact.section,
                    sha256=fact.sha256,
                    body=fact.body,
                    collected_at_ms=fact.collected_at_ms or None,
                )
            case InventoryHashesFact():
                batch.hashes[node_id] = {**batch.hashes.get(node_id, {}), **fact.hashes}
    return batch


def _add_command(batch: FactBatch, node_id: str, fact: CommandFact, draw_id: Callable[[], str]) -> None:
    if fact.output or fact.output_dropped_bytes:
        batch.output.append(
            ReceivedOutput(
                node_id=node_id,
                command_id=fact.command_id,
                offset=fact.output_offset,
                data=fact.output,
                dropped_bytes=fact.output_dropped_bytes,
                attempt=fact.attempt,
            )
        )
    key = (node_id, fact.command_id)
    before = batch.commands.get(key)
    saw_acked = fact.state is CommandState.ACKED or (before is not None and before.saw_acked)
    saw_running = fact.state is CommandState.RUNNING or (before is not None and before.saw_running)
    if before is not None and (before.state in TERMINAL or fact.state < before.state):
        batch.commands[key] = before._replace(saw_acked=saw_acked, saw_running=saw_running)
        return
    batch.commands[key] = MergedCommand(
        command_id=fact.command_id,
        node_id=node_id,
        state=fact.state,
        saw_acked=saw_acked,
        saw_running=saw_running,
        reason=fact.reason or ("failed" if fact.state is CommandState.FAILED else ""),
        message=fact.message,
        result=(fact.result or None) if fact.state in TERMINAL else None,
        signature=fact.signature or None,
        unauthenticated=not fact.authenticated,
        progress=fact.progress or (None if before is None else before.progress),
        started_at_ms=fact.started_at_ms or (None if before is None else before.started_at_ms),
        outbox_id=draw_id() if before is None else before.outbox_id,
    )


def _add_status(batch: FactBatch, node_id: str, fact: StatusFact) -> None:
    before = batch.statuses.get(node_id)
    status = MergedStatus(
        node_id=node_id,
        observed_generation=max(fact.observed_generation, 0 if before is None else before.observed_generation),
        applied_generation=max(fact.applied_generation, 0 if before is None else before.applied_generation),
        report=fact.report,
        trust_version=fact.trust_version,
        approver_set_epoch=fact.approver_set_epoch,
        approver_set_sha256=fact.approver_set_sha256,
    )
    if before is not None and before.trust_version > fact.trust_version:
        status = status._replace(
            trust_version=before.trust_version,
            approver_set_epoch=before.approver_set_epoch,
            approver_set_sha256=before.approver_set_sha256,
        )
    batch.statuses[node_id] = status


def _add_applied(batch: FactBatch, node_id: str, fact: AppliedGenerationFact) -> None:
    before = batch.statuses.get(node_id)
    if before is None:
        batch.statuses[node_id] = MergedStatus(
            node_id=node_id,
            observed_generation=fact.applied_generation,
            applied_generation=fact.applied_generation,
        )
    elif fact.applied_generation > before.applied_generation:
        batch.statuses[node_id] = before._replace(applied_generation=fact.applied_generation)


def _merged_events(node_id: str, journal_id: str, events: Mapping[int, EventRecord]) -> MergedEvents:
    seqs = sorted(events)
    contiguous_seq = seqs[-1]
    if contiguous_seq - seqs[0] >= len(seqs):
        contiguous_seq = next(seq for seq in seqs if seq + 1 not in events)
    return MergedEvents(
        node_id=node_id,
        journal_id=journal_id,
        events=tuple(map(events.__getitem__, seqs)),
        contiguous_seq=contiguous_seq,
    )


def rows(fact: Fact) -> int:
    """Return how many rows a fact writes at most."""
    return len(fact.events) if isinstance(fact, EventsFact) else 1


def size_bytes(fact: Fact) -> int:
    """Estimate how much memory a fact takes, for the size limits of the write queue."""
    match fact:
        case CommandFact():
            return FRAME_OVERHEAD_BYTES + len(fact.result) + len(fact.output) + len(fact.message)
        case EventsFact():
            return FRAME_OVERHEAD_BYTES * len(fact.events) + sum([len(event.payload_json) for event in fact.events])
        case StatusFact():
            return FRAME_OVERHEAD_BYTES + len(fact.report)
        case InventoryFact():
            return FRAME_OVERHEAD_BYTES + len(fact.body)
        case InventoryHashesFact() | AppliedGenerationFact():
            return FRAME_OVERHEAD_BYTES
