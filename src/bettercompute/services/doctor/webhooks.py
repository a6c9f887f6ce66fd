"""The check of webhooks. See docs/integrate/webhooks.md."""

from __future__ import annotations

from typing import Final

from bettercompute.services.doctor.finding import DoctorContext, Finding, failed, ok, warning
from bettercompute.store import webhooks
from bettercompute.store.webhooks import Webhook
from bettercompute.text.quantities import format_age

__all__ = ["check_delivery"]

_WARNS_MS: Final = 300_000
_FAILS_MS: Final = 3_600_000
_GAP_SHOWN_MS: Final = 86_400_000


async def check_delivery(context: DoctorContext) -> Finding:
    """Whether the receivers of webhooks get their events."""
    found = await webhooks.list_all(context.database)
    troubles = {webhook.name: trouble for webhook in found if (trouble := _trouble(webhook))}
    if not troubles:
        return ok("every webhook delivers" if found else "there is no webhook")
    sentence = "; ".join(f"the webhook {name} {trouble}" for name, trouble in troubles.items())
    is_late = any(webhook.paused_reason is None and webhook.delay_ms > _FAILS_MS for webhook in found)
    fix = f"see `better-compute webhooks show {next(iter(troubles))}`"
    return failed(sentence, cure=fix) if is_late else warning(sentence, cure=fix)


def _trouble(webhook: Webhook) -> str | None:
    failure, gap = webhook.failure, webhook.gap
    if webhook.paused_reason is not None:
        return f"is paused ({webhook.paused_reason})"
    if failure is not None:
        age = format_age(max(0, webhook.now_ms - failure.since_ms))
        return f"to {webhook.origin} has been failing for {age} ({failure.error})"
    if webhook.delay_ms > _WARNS_MS:
        return f"is {format_age(webhook.delay_ms)} behind"
    # A gap is a range of events that were deleted for their age before they could be sent.
    if gap is not None and webhook.now_ms - gap.at_ms < _GAP_SHOWN_MS:
        return f"has missed the events {gap.after + 1} to {gap.first_position - 1}, which retention removed first"
    return None
