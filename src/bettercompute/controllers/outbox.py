"""The outbox controller: gives committed events their position in the event stream that the API serves.

See docs/gateway.md, "Controllers".
"""

from __future__ import annotations

from bettercompute.store import outbox
from bettercompute.store.database import Database

NAME = "outbox"
# Also runs when a notification reports new events.
INTERVAL_MS = 1_000


class OutboxController:
    """Assigns positions to new events. Only one worker does so at a time."""

    name = NAME
    interval_ms = INTERVAL_MS

    def __init__(self, database: Database) -> None:
        self._database = database

    async def reconcile(self) -> bool:
        """Assign positions to one batch. Return whether there may be more."""
        return await outbox.assign_positions(self._database) >= outbox.PUBLISH_BATCH
