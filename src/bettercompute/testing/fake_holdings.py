"""The events, inventory sections and desired state of a FakeDaemon, in memory."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Mapping
from itertools import islice

from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_EVENT_BATCH_BYTES
from bettercompute.session.node.effects import SendEvents
from bettercompute.session.node.inputs import SpecHeld
from bettercompute.session.node.state import JournalFacts
from bettercompute.testing.profiles import Profile

# Protobuf overhead per event in a batch: its tag and length.
EVENT_FRAMING_BYTES = 4


class FakeEvents:
    """Events that the gateway has not acked, in order and with consecutive sequence numbers."""

    def __init__(self) -> None:
        self.last_seq = 0
        self._events: deque[messages.Event] = deque()

    def __len__(self) -> int:
        return len(self._events)

    def append(self, event_id: str, kind: str, *, payload_json: str, at_ms: int) -> None:
        """Journal one event."""
        self.last_seq += 1
        self._events.append(
            messages.Event(seq=self.last_seq, event_id=event_id, type=kind, at_ms=at_ms, payload_json=payload_json)
        )

    def batch(self, asked: SendEvents) -> tuple[messages.EventBatch, int]:
        """Return the requested events, as many as fit into a frame, and the last seq among them."""
        batch = messages.EventBatch(journal_id=asked.journal_id)
        last_seq = asked.after_seq
        bytes_left = MAX_EVENT_BATCH_BYTES
        first_index = asked.after_seq + 1 - self._events[0].seq if self._events else 0
        for event in islice(self._events, max(0, first_index), None):
            bytes_left -= event.ByteSize() + EVENT_FRAMING_BYTES
            is_frame_full = bytes_left < 0 and len(batch.events) > 0  # the first event is sent even if it is too large
            if event.seq > asked.through_seq or is_frame_full:
                break
            batch.events.append(event)
            last_seq = event.seq
        return batch, last_seq

    def acked(self, seq: int) -> None:
        """Forget events up to `seq`."""
        while self._events and self._events[0].seq <= seq:
            self._events.popleft()

    def renumber(self) -> None:
        """Number the events from 1 for a new journal id, and mark them as recovered."""
        for seq, event in enumerate(self._events, start=1):
            event.seq, event.recovered = seq, True
        self.last_seq = len(self._events)


def empty_journal(journal_id: str) -> JournalFacts:
    """Return the content of a new journal."""
    return JournalFacts(
        journal_id=journal_id,
        entries={},
        cancelled={},
        last_epoch=0,
        last_event_seq=0,
        acked_event_seq=0,
        hello_nonce=b"",
        previous_hello_nonce=b"",
        mark_ms=0,
        confirmed_ms=None,
    )


def hashes_of(sections: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the hashes of inventory sections for Hello."""
    return {name: hashlib.sha256(body).digest() for name, body in sections.items()}


def section_of(name: str, body: bytes) -> messages.InventorySection:
    """Return one section as it is sent."""
    return messages.InventorySection(name=name, body=body, sha256=hashlib.sha256(body).digest())


def read_desired(
    desired: messages.DesiredState, profile: Profile, *, before: int
) -> tuple[SpecHeld, messages.StatusReport]:
    """Simulate applying a desired state. Return the observed and applied generations, and a status report.

    Sections count as converged unless the profile lacks them. If it lacks one, the applied generation stays at
    its previous value, `before`.
    """
    body = messages.DesiredStateBody.FromString(desired.body)
    spec = body.full if body.HasField("full") else body.patch.spec
    sections = []
    for field, _ in spec.ListFields():
        state = messages.SectionState(field_number=field.number, generation=body.generation)
        if field.name in profile.lacks_sections:
            state.convergence = messages.SECTION_CONVERGENCE_UNSUPPORTED
            state.reason = str(field.number)
        else:
            state.section = field.name
            state.convergence = messages.SECTION_CONVERGENCE_CONVERGED
        sections.append(state)
    converged = all(state.convergence == messages.SECTION_CONVERGENCE_CONVERGED for state in sections)
    report = messages.StatusReport(sections=sections)
    if not converged:
        report.conditions.add(
            type="SectionUnsupported",
            status=messages.CONDITION_STATUS_TRUE,
            reason=",".join(state.reason for state in sections if state.reason),
            message=f"bcd {profile.daemon_version} does not support these sections of the desired state: upgrade it",
        )
    applied_generation = body.generation if converged else before
    return SpecHeld(body.generation, applied_generation, body.spec_sha256), report
