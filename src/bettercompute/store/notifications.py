"""NOTIFY and LISTEN: hints that something was committed. Every listener also polls, so a lost hint costs only time.

PostgreSQL serializes the commits of transactions that NOTIFY, including their WAL flush. So notifications are sent in a
separate transaction with asynchronous commit.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Mapping

import structlog

from bettercompute.errors import BetterComputeError, Unavailable
from bettercompute.store import channels
from bettercompute.store.database import Database, DedicatedConnection, Transaction
from bettercompute.world import World

FIRST_RETRY_S = 0.25
LAST_RETRY_S = 5.0

log = structlog.get_logger(__name__)


def notify_after_commit(transaction: Transaction, names: Mapping[str, Iterable[str]]) -> None:
    """Notify after the transaction commits. `names` maps each channel to the names of the things that changed."""
    arguments = _notify_arguments(names)
    if not arguments["channels"]:
        return
    is_already_queued = ("notifications.tell", arguments) in transaction.deferred
    if not is_already_queued:
        transaction.after_commit("notifications.tell", **arguments)


async def notify(database: Database, names: Mapping[str, Iterable[str]]) -> None:
    """Send notifications now. If that fails, the listeners find the changes by polling.

    It takes the database, not a transaction, because it turns off the durability of the transaction that it runs in.
    """
    arguments = _notify_arguments(names)
    if arguments["channels"]:
        with contextlib.suppress(Unavailable):
            await database.execute("notifications.tell", **arguments)


def _notify_arguments(names: Mapping[str, Iterable[str]]) -> dict[str, list[str]]:
    pairs = [
        (channel, payload) for channel, channel_names in names.items() for payload in channels.payloads(channel_names)
    ]
    return {"channels": [channel for channel, _ in pairs], "payloads": [payload for _, payload in pairs]}


class NotificationListener:
    """Keeps one LISTEN connection open, and connects again when it is lost."""

    def __init__(
        self,
        database: Database | str,
        *,
        application_name: str,
        channels: Mapping[str, Callable[[str], None]],
        connected: Callable[[], None],
        world: World,
    ) -> None:
        """Call `channels[channel](payload)` for each notification, and `connected` whenever some may have been missed.

        `connected` is called after each connect, the first included. `database` may be a connection string.
        """
        self._database = database
        self._application_name = application_name
        self._channels = channels
        self._connected = connected
        self._world = world
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Run in a task of its own until `stop`."""
        self._task = asyncio.create_task(self.run(), name=self._application_name)

    async def stop(self) -> None:
        """Stop the listener's task."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def run(self) -> None:
        """Listen until cancelled."""
        retry_s = FIRST_RETRY_S
        while True:
            try:
                connection = await self._connect()
                try:
                    for channel, listener in self._channels.items():
                        await connection.listen(channel, listener)
                    self._connected()
                    retry_s = FIRST_RETRY_S
                    await connection.until_lost()
                finally:
                    await connection.close()
            except BetterComputeError as error:
                log.warning("no notifications: polling", listener=self._application_name, error=error.message)
            # Add jitter, because a database restart disconnects all listeners at once.
            await asyncio.sleep(self._world.dice.uniform(retry_s / 2, retry_s))
            retry_s = min(LAST_RETRY_S, retry_s * 2)

    async def _connect(self) -> DedicatedConnection:
        if isinstance(self._database, str):
            return await DedicatedConnection.open(self._database, application_name=self._application_name)
        return await self._database.dedicated(application_name=self._application_name)
