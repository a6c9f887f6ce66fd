"""Send notifications after commits, batched into one transaction.

See docs/gateway.md, "Batches".
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from bettercompute.store import channels, notifications
from bettercompute.store.database import Database

# How long notifications are collected: too short for a waiting client to notice. Without this window each finished
# command would cost a statement.
WINDOW_S = 0.05


class Notifier:
    """Collects notifications and sends them."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._names: dict[str, set[str]] = {}
        self._woken = asyncio.Event()

    def add(self, channel: str, names: Iterable[str]) -> None:
        """Notify a channel of these names, soon."""
        self._names.setdefault(channel, set()).update(names)
        self._woken.set()

    def commands_ended(self, command_ids: Iterable[str]) -> None:
        """Notify the clients that wait for these commands, and the controller that publishes events."""
        self.add(channels.FINISHED, command_ids)
        self.add(channels.OUTBOX, ("",))

    async def run(self) -> None:
        """Send until cancelled."""
        while True:
            await self._woken.wait()
            await asyncio.sleep(WINDOW_S)
            await self.notify()

    async def notify(self) -> None:
        """Send what has been collected, without waiting for more."""
        self._woken.clear()
        names, self._names = self._names, {}
        await notifications.notify(self._database, names)
