"""A ticket is used once, for as long as any session could take it for valid."""

from __future__ import annotations

import asyncio
import json

import pytest

from bettercompute.daemon.tunnels.used_tickets import KEPT_S, UsedTickets
from bettercompute.pki.tickets import LIFETIME_S, Ticket, TicketFault, TicketRefused
from bettercompute.protocol.tunnel_requests import SshRequest


def ticket(name: str, *, issued_at_s: int) -> Ticket:
    return Ticket(
        tunnel_id=name,
        node_id="n1",
        issuer="bc.local",
        opened_by="ci",
        request=SshRequest(),
        one_use_key=b"",
        issued_at_s=issued_at_s,
    )


async def test_ids_are_forgotten_when_newer_tickets_show_that_they_are_old():
    kept = []

    async def write(put):
        kept.append(put.body)

    used = UsedTickets(stored=b"", write=write)
    await used.use(ticket("first", issued_at_s=1_000))
    await used.use(ticket("second", issued_at_s=1_000 + LIFETIME_S + KEPT_S - 1))
    assert KEPT_S >= 300
    assert set(json.loads(kept[-1])) == {"first", "second"}
    again = UsedTickets(stored=kept[-1], write=write)
    for name in ("first", "second"):
        with pytest.raises(TicketRefused) as refusal:
            await again.use(ticket(name, issued_at_s=1_000))
        assert refusal.value.fault is TicketFault.USED
    await again.use(ticket("third", issued_at_s=1_000 + LIFETIME_S + KEPT_S))
    assert set(json.loads(kept[-1])) == {"second", "third"}


async def test_a_ticket_counts_as_used_before_the_disk_has_it():
    """Two sessions may bring it at once."""
    writing, written = asyncio.Event(), asyncio.Event()

    async def write(_):
        writing.set()
        await written.wait()

    used = UsedTickets(stored=b"", write=write)
    using = asyncio.create_task(used.use(ticket("t", issued_at_s=1)))
    await writing.wait()
    with pytest.raises(TicketRefused):
        await used.use(ticket("t", issued_at_s=1))
    written.set()
    await using
