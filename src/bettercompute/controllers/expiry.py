"""The expiry controller: ends pending commands whose `not_after` has passed.

It expires only commands that are not in flight: those that were never sent, and those that a busy node declined. A
command in flight on a silent node is only shown as overdue, because its result is unknown. See
docs/internals/gateway.md, "Controllers".
"""

from __future__ import annotations

import structlog

from bettercompute import telemetry
from bettercompute.services.dispatch_pauses import announce_ended
from bettercompute.services.secrets import one_use
from bettercompute.store import commands, delivery
from bettercompute.store.database import Database, Transaction
from bettercompute.world import World

log = structlog.get_logger("bettercompute.controllers.expiry")

NAME = "expiry"
INTERVAL_MS = 10_000
BATCH = 500
MESSAGE = "not delivered before its deadline (not_after); it never started"
# For a command that an earlier, unanswered delivery may have started.
MESSAGE_UNSURE = (
    "not delivered before its deadline (not_after); an earlier delivery was never answered: the node may have begun it"
)


class ExpiryController:
    """Expires commands and one-use secrets, and publishes an event when a timed pause of command dispatch ends."""

    name = NAME
    interval_ms = INTERVAL_MS

    def __init__(self, database: Database, *, world: World) -> None:
        self._database = database
        self._world = world

    async def reconcile(self) -> bool:
        """Expire one batch. Return whether there may be more."""

        async def work(transaction: Transaction) -> int:
            await announce_ended(self._world, transaction)
            await one_use.erase_expired(transaction)
            expired = await delivery.expire(
                transaction,
                outbox_ids=[self._world.ids.uuid7() for _ in range(BATCH)],
                event_type=telemetry.EVENT_COMMAND_FINISHED,
                message=MESSAGE,
                message_unsure=MESSAGE_UNSURE,
            )
            await commands.notify_finished(transaction, command_ids=[command_id for _, command_id in expired])
            return len(expired)

        expired_count = await self._database.retrying(work)
        if expired_count:
            log.info("commands expired", commands=expired_count)
        return expired_count == BATCH
