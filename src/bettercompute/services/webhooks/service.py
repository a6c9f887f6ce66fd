"""What administrators do with webhooks: add, change, rotate, test and remove them."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Final

from bettercompute.errors import Refused
from bettercompute.models.webhooks import WebhookChange, WebhookRequest
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.context import ServiceContext
from bettercompute.services.events import checked_patterns
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.services.webhooks import credentials
from bettercompute.services.webhooks.bodies import trial_event
from bettercompute.services.webhooks.credentials import Credentials
from bettercompute.services.webhooks.destinations import parse_url, why_refused
from bettercompute.services.webhooks.receiver import Egress, Outcome, Receiver
from bettercompute.store import outbox, webhooks
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.webhooks import Webhook
from bettercompute.text.quoting import shown

__all__ = ["WebhookService", "find"]

# The number is limited, because each webhook reads the event stream separately.
_WEBHOOKS_MAX: Final = 50
_NAME: Final = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")


async def find(queries: Queries, name: str) -> Webhook:
    """Return a webhook. Refuses an unknown name."""
    webhook = await webhooks.get(queries, name=name)
    if webhook is None:
        raise _not_found(name)
    return webhook


@dataclass(frozen=True, slots=True, kw_only=True)
class WebhookService:
    """Manages webhooks, in a process that can decrypt the stored secrets. Each change writes an audit entry."""

    context: ServiceContext
    secrets: SecretStore
    egress: Egress

    async def add(self, transaction: Transaction, request: WebhookRequest, *, key: bytes, by: str) -> Webhook:
        """Add a webhook that gets the events from now on, signed with `key`."""
        name = request.name
        if _NAME.fullmatch(name) is None:
            raise refuse(
                Reason.BAD_REQUEST,
                f"{shown(name)} cannot name a webhook: write 1 to 63 letters, digits and any of . _ - that begin with "
                "a letter or digit",
            )
        origin = self._checked_origin(request.url)
        events = checked_patterns(request.events)
        await webhooks.lock(transaction)
        names = [webhook.name for webhook in await webhooks.list_all(transaction)]
        if name in names:
            raise refuse(Reason.CONFLICT, f"the webhook {name} exists: change it with `webhooks set`, or remove it")
        if len(names) >= _WEBHOOKS_MAX:
            raise refuse(Reason.CONFLICT, f"there are {_WEBHOOKS_MAX} webhooks, the limit: remove one first")
        webhook_id = self.context.world.ids.uuid7()
        await webhooks.insert(
            transaction,
            webhook_id=webhook_id,
            name=name,
            origin=origin,
            events=events,
            body_format=request.format,
            created_by=by,
        )
        new_credentials = Credentials(url=request.url, secret=credentials.secret_of(key))
        await credentials.save(transaction, self.secrets, webhook_id, new_credentials)
        await self._record(transaction, "add", name, by=by, origin=origin, events=events, format=request.format)
        return await find(transaction, name)

    async def change(self, transaction: Transaction, name: str, change: WebhookChange, *, by: str) -> Webhook:
        """Change a webhook. Its position in the event stream changes only if `change.position` is set."""
        origin = None if change.url is None else self._checked_origin(change.url)
        events = None if change.events is None else checked_patterns(change.events)
        webhook_id = await _lock_for_change(transaction, name, by=by)
        await webhooks.change(
            transaction,
            webhook_id,
            origin=origin,
            events=events,
            body_format=change.format,
            paused=change.paused,
            paused_reason=f"{by} has paused it",
        )
        if change.position is not None:
            last = (await outbox.bounds(transaction)).last_position
            if change.position > last:
                raise refuse(
                    Reason.BAD_REQUEST, f"there is no event {change.position} yet: the latest has the position {last}"
                )
            await webhooks.move(transaction, webhook_id, position=change.position)
        if change.url is not None:
            before = await credentials.load(transaction, self.secrets, webhook_id)
            await credentials.save(transaction, self.secrets, webhook_id, replace(before, url=change.url))
        details = change.model_dump(exclude={"url"}, exclude_none=True) | ({"origin": origin} if origin else {})
        await self._record(transaction, "update", name, by=by, **details)
        return await find(transaction, name)

    async def rotate(self, transaction: Transaction, name: str, *, key: bytes, overlap_ms: int, by: str) -> Webhook:
        """Replace the signing secret. The former one signs as well for `overlap_ms`."""
        webhook_id = await _lock_for_change(transaction, name, by=by)
        before = await credentials.load(transaction, self.secrets, webhook_id)
        after = Credentials(url=before.url, secret=credentials.secret_of(key))
        if overlap_ms:
            until_ms = self.context.world.clock.now_ms() + overlap_ms
            after = replace(after, former_secret=before.secret, former_until_ms=until_ms)
        await credentials.save(transaction, self.secrets, webhook_id, after)
        await webhooks.note_new_secret(transaction, webhook_id)
        await self._record(transaction, "rotate", name, by=by, overlap_ms=overlap_ms)
        return await find(transaction, name)

    async def remove(self, transaction: Transaction, name: str, *, by: str) -> None:
        """Remove a webhook with its secrets."""
        webhook_id = await webhooks.delete(transaction, name=name)
        if webhook_id is None:
            raise _not_found(name)
        await credentials.delete(transaction, webhook_id)
        await self._record(transaction, "remove", name, by=by)

    async def test(self, name: str, *, by: str) -> Outcome:
        """Post a test event, bypassing the queue. If the receiver accepts it, retry any failed event at once."""
        database, world = self.context.database, self.context.world
        webhook = await find(database, name)
        receiver = await self.receiver(webhook)
        await self._record(database, "test", name, by=by, origin=webhook.origin)
        event = trial_event(event_id=world.ids.uuid7(), name=name, asked_by=by, now_ms=world.clock.now_ms())
        try:
            outcome = await receiver.post(event)
        finally:
            receiver.close()
        if outcome.error is None:
            await webhooks.retry_now(database, webhook.webhook_id)
        return outcome

    async def receiver(self, webhook: Webhook) -> Receiver:
        """Return a client for the webhook. Raises Unavailable if this process cannot decrypt secrets."""
        loaded = await credentials.load(self.context.database, self.secrets, webhook.webhook_id)
        return Receiver(loaded, body_format=webhook.format, egress=self.egress, clock=self.context.world.clock)

    def _checked_origin(self, url: str) -> str:
        destination = parse_url(url)
        if why := why_refused(destination.host, allow_loopback=self.egress.allow_loopback):
            raise refuse(Reason.BAD_REQUEST, f"{destination.host} is {why}")
        return destination.origin

    async def _record(self, queries: Queries, verb: str, name: str, /, *, by: str, **details: object) -> None:
        await self.context.record(
            queries, actor=by, action=f"webhook.{verb}", target=f"webhook/{name}", details=details
        )


async def _lock_for_change(transaction: Transaction, name: str, *, by: str) -> str:
    """Lock a webhook for a change, which makes its sender restart, and return its id."""
    webhook_id = await webhooks.revise(transaction, name=name, editor=by)
    if webhook_id is None:
        raise _not_found(name)
    return webhook_id


def _not_found(name: str) -> Refused:
    return refuse(Reason.NOT_FOUND, f"there is no webhook {shown(name)}: `webhooks list` shows all")
