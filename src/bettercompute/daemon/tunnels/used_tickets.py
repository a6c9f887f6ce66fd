"""The tickets that this node has used up. Each opens one tunnel, even across restarts of bcd."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from typing import Final

from bettercompute.daemon.journal.records import PutDocument, Write
from bettercompute.pki.tickets import Ticket, TicketFault, TicketRefused
from bettercompute.session.node.clock import BACKWARDS_ALLOWED_MS, STORE_EVERY_MS

USED_TICKETS_DOCUMENT: Final = "used-tickets"

# How long an id is kept after its ticket has expired. Session time (the gateway's time) may step back this far between
# sessions, which can make an expired ticket valid again.
KEPT_S: Final = (BACKWARDS_ALLOWED_MS + STORE_EVERY_MS) // 1000


class UsedTickets:
    """The ids of used tickets, with the time at which each expires. `stored` is the journal's document."""

    def __init__(self, *, stored: bytes, write: Callable[[Write], Awaitable[None]]) -> None:
        self._expires_at_s: dict[str, int] = json.loads(stored) if stored else {}
        self._write = write

    async def use(self, ticket: Ticket) -> None:
        """Use up a ticket. It is on disk when this returns. Raises `TicketRefused` if it was used before.

        Old ids are pruned by the new ticket's signed timestamp, not by session time. Otherwise a gateway could set the
        time far ahead, have all ids pruned, and replay a ticket.
        """
        if ticket.tunnel_id in self._expires_at_s:
            raise TicketRefused(TicketFault.USED, "it has opened a tunnel before: ask for a new one")
        self._expires_at_s = {
            tunnel_id: expires_at_s
            for tunnel_id, expires_at_s in self._expires_at_s.items()
            if expires_at_s + KEPT_S > ticket.issued_at_s
        }
        self._expires_at_s[ticket.tunnel_id] = ticket.expires_at_s
        await self._write(PutDocument(USED_TICKETS_DOCUMENT, json.dumps(self._expires_at_s).encode()))
