"""How far ahead and how long a customer may book GPUs itself. See docs/customers/accounts.md.

A booking costs nothing until it starts, yet no instance can get its GPUs meanwhile. So prices alone would not stop a
customer from blocking GPUs far into the future.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from bettercompute.capacity.calendar import format_time
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quantities import format_duration
from bettercompute.text.quoting import shown

__all__: list[str] = []

BookingLimits = Mapping[str, int | None]
"""`ahead_ms` is how far ahead a booking may start, and `length_ms` how long it may last.

A value of None means no limit. A missing key has its value from `DEFAULTS`.
"""

_HOUR_MS: Final = 3_600_000
_DAY_MS: Final = 24 * _HOUR_MS

DEFAULTS: Final[BookingLimits] = {"ahead_ms": 31 * _DAY_MS, "length_ms": 92 * _DAY_MS}


def effective_limits(limits: BookingLimits) -> dict[str, int | None]:
    """Return the limits, with defaults for any that the provider has not set."""
    return {**DEFAULTS, **limits}


def apply_limit_changes(limits: BookingLimits, asked: BookingLimits) -> dict[str, int | None]:
    """Return the limits with the requested changes. Refuses invalid ones."""
    for name, limit_ms in asked.items():
        if name not in DEFAULTS:
            problem = f"there is no booking limit {shown(name)}"
            raise refuse(Reason.BAD_REQUEST, f"{problem}: there are {', '.join(DEFAULTS)}")
        if (name, limit_ms) == ("length_ms", 0):
            fix = "give an hour or more, or forbid bookings with --quota gpus=0"
            raise refuse(Reason.BAD_REQUEST, f"the booking limit length cannot be 0: {fix}")
        if limit_ms and limit_ms < _HOUR_MS:  # a number whose unit was forgotten
            problem = f"the booking limit {name.removesuffix('_ms')} cannot be {format_duration(limit_ms)}"
            raise refuse(Reason.BAD_REQUEST, f"{problem}: give an hour or more with its unit, such as 30d")
    return {**limits, **asked}


def check_booking_times(limits: BookingLimits, *, starts_at_ms: int, ends_at_ms: int, now_ms: int) -> None:
    """Refuse a booking that starts too far ahead or lasts too long.

    The length of a running booking counts from now, because its past time is already billed.
    """
    limits = effective_limits(limits)
    from_ms = max(starts_at_ms, now_ms)
    if (ahead_ms := limits["ahead_ms"]) is not None and from_ms > now_ms + ahead_ms:
        if ahead_ms:
            problem = f"your bookings may start at most {format_duration(ahead_ms)} ahead"
            fix = f"start by {format_time(now_ms + ahead_ms)}"
        else:
            problem, fix = "your bookings must start at once", "leave the start out"
        raise refuse(Reason.OVER_QUOTA, f"{problem}: {fix}, or contact support to book for you")
    if (length_ms := limits["length_ms"]) is not None and ends_at_ms > from_ms + length_ms:
        raise refuse(
            Reason.OVER_QUOTA,
            f"you may book at most {format_duration(length_ms)} at a time: end by {format_time(from_ms + length_ms)} "
            "and extend the booking while it runs, or contact support to book for you",
        )
