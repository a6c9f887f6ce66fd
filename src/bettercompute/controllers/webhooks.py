"""The controller that sends events to webhooks. See docs/integrate/webhooks.md.

It runs in the api role, which alone can decrypt their URLs and secrets. One process leads, and runs a task for each
webhook. A task stores its cursor after the receiver has accepted the events, so a crash may repeat events but never
loses one. No task holds a database connection while it waits for a receiver.

Each event has a sequence number, its *position*. A webhook's *cursor* is the position up to which events were delivered
or skipped. A *gap* is a range of events that retention deleted before they were sent.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable
from typing import Final

import structlog

from bettercompute.errors import BetterComputeError
from bettercompute.models.events import EventShape
from bettercompute.services.events import event_shape
from bettercompute.services.webhooks.bodies import gap_event
from bettercompute.services.webhooks.receiver import Outcome, Receiver
from bettercompute.services.webhooks.service import WebhookService
from bettercompute.store import leadership, webhooks
from bettercompute.store.webhooks import Retry, Webhook

__all__ = ["WebhooksController"]

_log = structlog.get_logger("bettercompute.controllers.webhooks")

_LEASE_MS: Final = 6_000
_NO_LEASE: Final = -math.inf  # as the time at which the lease ends
_FIRST_PAUSE_MS: Final = 1_000
_PAUSE_MAX_MS: Final = 300_000
# While a backlog is sent, the cursor is stored this often. That bounds what is repeated after a crash.
_STORE_INTERVAL_MS: Final = 1_000
# If events were only skipped, the cursor is stored less often, because skipping them again is cheap.
_IDLE_STORE_INTERVAL_MS: Final = 5_000
_SHUTDOWN_TIMEOUT_S: Final = 1.0
# All webhooks wake at the same notification, and API requests need the connection pool too.
_CONNECTIONS_MAX: Final = 2


class WebhooksController:
    """Competes for the leader lease, and as the leader keeps one sender running for each webhook that is not paused."""

    name = "webhooks"
    interval_ms = 1_000

    def __init__(self, service: WebhookService, *, holder: str, more_events: Callable[[], Awaitable[None]]) -> None:
        """`more_events` returns when events were published, or after a second."""
        self._service = service
        self._holder = holder
        self._wait_for_events = more_events
        self._lease_ends_ms = _NO_LEASE
        self._connections = asyncio.Semaphore(_CONNECTIONS_MAX)
        self._senders: dict[str, tuple[_Sender, asyncio.Task[None]]] = {}

    async def reconcile(self) -> bool:
        """Start and stop senders. Return whether to run again at once."""
        found = await webhooks.list_all(self._service.context.database)
        wanted = {webhook.webhook_id: webhook for webhook in found if webhook.paused_reason is None}
        if (wanted or self._senders) and not await self._renew_lease():
            await self._stop_senders(list(self._senders))
            return False
        for webhook_id, (sender, _) in self._senders.items():
            if webhook_id not in wanted or wanted[webhook_id].revision != sender.revision:
                sender.is_outdated = True
        # Let a request in flight finish, or the receiver would get two at once.
        stale = [
            webhook_id
            for webhook_id, (sender, task) in self._senders.items()
            if task.done() or (sender.is_outdated and not sender.is_posting)
        ]
        if await self._stop_senders(stale):
            return True  # the stopped senders have stored their cursors, so read the webhooks again
        for webhook_id, webhook in wanted.items():
            if webhook_id not in self._senders:
                sender = _Sender(
                    webhook,
                    self._service,
                    is_leader=self._is_leader,
                    more_events=self._wait_for_events,
                    connections=self._connections,
                )
                self._senders[webhook_id] = sender, asyncio.create_task(sender.run(), name=f"webhook-{webhook.name}")
        return False

    async def stop(self) -> None:
        """Stop the senders and give up the leader lease. If the database does not answer, it expires instead."""
        await self._stop_senders(list(self._senders))
        still_storing = [task for _, task in self._senders.values()]
        self._senders.clear()
        for task in still_storing:
            task.cancel()
        await asyncio.gather(*still_storing, return_exceptions=True)
        if self._is_leader():
            with contextlib.suppress(BetterComputeError, OSError):
                async with asyncio.timeout(_SHUTDOWN_TIMEOUT_S):
                    await leadership.resign(self._service.context.database, name=self.name, holder=self._holder)

    async def _renew_lease(self) -> bool:
        context = self._service.context
        # Read the clock before renewing, so that the lease expires locally before another process can take it.
        requested_ms = context.world.clock.monotonic_ms()
        renewal = await leadership.renew(context.database, name=self.name, holder=self._holder, lease_ms=_LEASE_MS)
        self._lease_ends_ms = _NO_LEASE if renewal is None else requested_ms + _LEASE_MS
        return renewal is not None

    def _is_leader(self) -> bool:
        return self._service.context.world.clock.monotonic_ms() < self._lease_ends_ms

    async def _stop_senders(self, webhook_ids: list[str]) -> bool:
        """Stop senders, and forget those that end soon. Return whether any has.

        A sender that is still storing its cursor stays listed, because a successor would repeat its last events.
        """
        if not webhook_ids:
            return False
        stopping = {webhook_id: self._senders[webhook_id] for webhook_id in webhook_ids}
        for sender, task in stopping.values():
            if not sender.is_closing:
                task.cancel()
        ended, _pending = await asyncio.wait([task for _, task in stopping.values()], timeout=_SHUTDOWN_TIMEOUT_S)
        for webhook_id, (_, task) in stopping.items():
            if task in ended:
                del self._senders[webhook_id]
        return bool(ended)


class _Superseded(Exception):
    """The lease has run out, the webhook has changed, or somebody else has moved the cursor."""


class _Sender:
    """Sends the events of one revision of a webhook, one after the other."""

    def __init__(
        self,
        webhook: Webhook,
        service: WebhookService,
        *,
        is_leader: Callable[[], bool],
        more_events: Callable[[], Awaitable[None]],
        connections: asyncio.Semaphore,
    ) -> None:
        self.revision = webhook.revision
        self.is_outdated = False
        """Set by the controller when the webhook was changed, paused or removed."""
        self.is_posting = False
        self.is_closing = False
        """`run` is ending and may be storing its cursor, which a cancellation would interrupt."""
        self._webhook = webhook
        self._service = service
        self._database = service.context.database
        self._world = service.context.world
        self._is_leader = is_leader
        self._wait_for_events = more_events
        self._connections = connections
        self._receiver: Receiver | None = None
        self._position = self._stored_position = webhook.position
        self._stored_ms = self._world.clock.monotonic_ms()
        self._unstored_deliveries = 0
        self._failed_attempts = 0 if webhook.failure is None else webhook.failure.attempts

    async def run(self) -> None:
        """Send until cancelled or superseded, or until the database fails. The controller then starts another."""
        try:
            while True:
                await self._send_page()
        except _Superseded:
            pass
        except (BetterComputeError, OSError) as error:
            _log.warning("a webhook waits for the database", webhook=self._webhook.name, error=str(error))
        except Exception:  # noqa: BLE001 - logged; the other webhooks go on
            _log.exception("the sender of a webhook failed", webhook=self._webhook.name)
        finally:
            self.is_closing = True
            if self._receiver is not None:
                self._receiver.close()
            if self._unstored_deliveries:
                with contextlib.suppress(_Superseded, BetterComputeError, OSError):
                    await self._store_cursor()

    async def _send_page(self) -> None:
        async with self._connections:
            backlog = await webhooks.next_events(self._database, after=self._position, patterns=self._webhook.events)
        if backlog.first_position > self._position + 1:  # the oldest event that is still kept is beyond the next one
            await self._send_gap(first_position=backlog.first_position)
            return
        for event in backlog.events:
            self._position = event.position - 1  # skip the events in between, which the webhook does not want
            if not await self._send(event_shape(event)):
                return
        self._position = backlog.searched_to
        should_store_skips = self._position != self._stored_position and self._is_store_due(_IDLE_STORE_INTERVAL_MS)
        # `_failed_attempts` is set here if the event that failed is no longer to be sent. Storing clears the failure.
        if self._unstored_deliveries or self._failed_attempts or should_store_skips:
            await self._store_cursor()
        if not backlog.events and self._position >= backlog.last_position:
            await self._wait_for_events()

    async def _send_gap(self, *, first_position: int) -> None:
        webhook, after = self._webhook, self._position
        event = gap_event(
            webhook_id=webhook.webhook_id,
            name=webhook.name,
            after=after,
            first_position=first_position,
            now_ms=self._world.clock.now_ms(),
        )
        if await self._send(event):
            async with self._connections:
                await webhooks.record_gap(
                    self._database, webhook.webhook_id, after=after, first_position=first_position
                )

    async def _send(self, event: EventShape) -> bool:
        """Make one attempt, and pause if it fails. Return whether the receiver has accepted the event."""
        if not self._is_leader():
            raise _Superseded
        self.is_posting = True
        outcome = await self._post(event)
        self.is_posting = False
        if outcome.error is None:
            self._position = event.position
            self._unstored_deliveries += 1
        # Count the delivery before this check, so that `run` still stores it if the webhook changed during the request.
        if self.is_outdated:
            raise _Superseded
        if outcome.error is None:
            if self._failed_attempts or self._is_store_due(_STORE_INTERVAL_MS):
                await self._store_cursor()
            return True
        attempts = self._failed_attempts + 1
        pause_ms = self._backoff_ms(attempts, outcome)
        _log.warning("a webhook has failed", webhook=self._webhook.name, error=outcome.error, attempts=attempts)
        await self._store_cursor(
            Retry(position=event.position, error=outcome.error, attempts=attempts, pause_ms=pause_ms)
        )
        await asyncio.sleep(pause_ms / 1000)
        return False

    def _backoff_ms(self, attempts: int, outcome: Outcome) -> int:
        """Return the pause after a failure: exponential with jitter, or longer if the receiver has requested that."""
        longest_ms = min(_PAUSE_MAX_MS, _FIRST_PAUSE_MS * 2 ** min(attempts - 1, 32))
        jittered_ms = int(self._world.dice.uniform(longest_ms * 0.75, longest_ms))
        return min(_PAUSE_MAX_MS, max(jittered_ms, outcome.retry_after_ms))

    async def _post(self, event: EventShape) -> Outcome:
        if self._receiver is None:
            try:
                async with self._connections:
                    self._receiver = await self._service.receiver(self._webhook)
            except BetterComputeError as error:
                return Outcome(error=error.message)  # so that `doctor` names a missing key
        return await self._receiver.post(event)

    def _is_store_due(self, period_ms: int) -> bool:
        return self._world.clock.monotonic_ms() - self._stored_ms >= period_ms

    async def _store_cursor(self, retry: Retry | None = None) -> None:
        """Store the cursor with the failure `retry`. Without it, clear the stored failure."""
        async with self._connections:
            is_stored = await webhooks.record_progress(
                self._database,
                self._webhook.webhook_id,
                stored_position=self._stored_position,
                position=self._position,
                delivered=self._unstored_deliveries,
                retry=retry,
            )
        if not is_stored:
            raise _Superseded
        self._stored_position, self._stored_ms = self._position, self._world.clock.monotonic_ms()
        self._unstored_deliveries = 0
        self._failed_attempts = 0 if retry is None else retry.attempts
