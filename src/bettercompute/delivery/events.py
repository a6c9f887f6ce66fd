"""Events travel in batches without gaps, with cumulative acks and a bounded window.

An event is journaled before it is sent, and deleted after its ack. The sequence numbers of a journal have no gaps,
so the gateway remembers only the next one. A gap inside a session is a fault of the daemon. A gap at Hello comes from a
journal that had to drop events: it is stored and shown. See docs/internals/delivery.md, "Events".

Events after a gap in a session are not stored: the missing ones follow with the next Hello and would come out of order.
"""

from __future__ import annotations

from dataclasses import dataclass

from bettercompute.delivery.facts import EventsFact
from bettercompute.protocol.limits import MAX_EVENT_BATCH_BYTES, MAX_EVENTS_PER_BATCH
from bettercompute.protocol.statuses import Reason, refuse

BATCH_EVENTS_MAX = MAX_EVENTS_PER_BATCH
BATCH_BYTES_MAX = MAX_EVENT_BATCH_BYTES
WINDOW_EVENTS = 4 * BATCH_EVENTS_MAX
"""The limit on unacked events: enough to keep a gateway's group commit busy, yet cheap to resend."""


@dataclass(frozen=True, slots=True)
class Cursor:
    """The position of a session's events at Hello."""

    acked_seq: int
    """All events up to this one are stored or lost."""
    gap: tuple[int, int] | None
    """The first and the last seq of lost events: they never arrived, and the daemon has dropped them."""


def cursor_at_hello(*, row_acked_seq: int, first_unacked_seq: int, last_seq: int) -> Cursor:
    """Return the position at Hello. `first_unacked_seq` 0: the journal has no events, so unacked ones are lost."""
    first_in_journal = first_unacked_seq or last_seq + 1
    if first_in_journal > row_acked_seq + 1:
        return Cursor(acked_seq=first_in_journal - 1, gap=(row_acked_seq + 1, first_in_journal - 1))
    return Cursor(acked_seq=row_acked_seq, gap=None)


def checked_batch(fact: EventsFact, *, journal_id: str, next_seq: int) -> int:
    """Return the next seq after a batch, or refuse it: another journal, no events, or a gap.

    A batch may begin before `next_seq`, because it is sent again after a lost ack. The store drops repeated events.
    """
    if fact.journal_id != journal_id:
        raise refuse(
            Reason.EVENT_GAP,
            f"an event batch of journal {fact.journal_id!r} came on a session whose Hello named {journal_id!r}",
        )
    if not fact.events:
        raise refuse(Reason.INVALID_FRAME, "an event batch holds no events: it must hold 1 to 500")
    expected = fact.events[0].seq
    if expected > next_seq:
        raise refuse(
            Reason.EVENT_GAP,
            f"events {next_seq} to {expected - 1} of journal {journal_id!r} are missing: a batch must not begin after "
            f"{next_seq}",
        )
    for event in fact.events:
        if event.seq != expected:
            raise refuse(
                Reason.EVENT_GAP,
                f"an event batch has seq {event.seq} where {expected} is expected: gaps are not allowed",
            )
        expected += 1
    return max(next_seq, expected)


def batch_to_send(*, acked_seq: int, sent_seq: int, last_seq: int) -> tuple[int, int] | None:
    """Return the next batch's range as `(after_seq, through_seq)`. None: no event is due, or the window is full."""
    through_seq = min(last_seq, sent_seq + BATCH_EVENTS_MAX, acked_seq + WINDOW_EVENTS)
    return (sent_seq, through_seq) if through_seq > sent_seq else None
