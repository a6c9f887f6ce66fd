"""The rules of a monthly spending limit. See docs/customers/spending-limits.md."""

from __future__ import annotations

from typing import Final

from bettercompute.billing.plans import Plan

__all__: list[str] = []

THRESHOLDS: Final = (80, 100)
"""The percentages of a limit at which a notification is sent."""
SUSPENDER: Final = "ledger/spending-limit"
"""The name recorded as the suspender of an account that is suspended only because of its spending limit.

It cannot be mistaken for a token, because no token's name has a slash.
"""

_WAIT_MS_MIN: Final = 60_000
_WAIT_MS_MAX: Final = 900_000
_HOURS_OF_MONTH: Final = 730


def threshold_reached(*, spent: int, limit: int) -> int:
    """Return the highest threshold that a cost has reached, or 0."""
    return max((percent for percent in THRESHOLDS if spent * 100 >= limit * percent), default=0)


def next_check_delay_ms(*, spent: int, limit: int) -> int:
    """Return the delay until the next check of a customer's cost: a minute per percent left to the next threshold."""
    percent = max(spent, 0) * 100 // max(limit, 1)
    distance = min((threshold - percent for threshold in THRESHOLDS if threshold > percent), default=0)
    return min(max(distance * _WAIT_MS_MIN, _WAIT_MS_MIN), _WAIT_MS_MAX)


def monthly_cost(plan: Plan | None) -> int:
    """Return what an instance of a plan costs in an average month."""
    if plan is None:
        return 0
    by_the_hour = None if plan.hourly is None else plan.hourly * _HOURS_OF_MONTH
    # If a plan has both prices, the monthly one is a cap.
    return min((price for price in (plan.monthly, by_the_hour) if price is not None), default=0)
