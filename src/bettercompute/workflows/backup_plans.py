"""The rules of a backup plan: when an instance is due, and which of its backups stay. See docs/vms/backups.md.

A plan's day begins at its configured local time. So each day has one backup, also when the clocks skip or repeat that
hour, and also if the backups run past midnight.

The spread is the window after that time over which the instances' backups are distributed, so that they do not all
start at once.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from typing import Final
from zoneinfo import ZoneInfo

from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.rollouts.windows import zone_named
from bettercompute.text.quantities import format_bit_rate, format_duration
from bettercompute.text.quoting import shown

__all__ = ["OVERDUE_MS", "SPREAD_MS", "Made", "Plan", "check", "day_of", "next_due_ms", "parse_time", "surplus"]

_HOUR_MS: Final = 3_600_000
SPREAD_MS: Final = 2 * _HOUR_MS
OVERDUE_MS: Final = 6 * _HOUR_MS
"""A backup that is not in the store so long after its time is overdue."""
VERIFY_EVERY_MS: Final = 30 * 24 * _HOUR_MS
"""The default of a new plan. A verification downloads the whole chain, which some stores charge for."""
ACTOR_PREFIX: Final = "backup-plan/"
"""With a plan's name, it is the creator of the plan's backups."""

# The shortest day has 23 hours.
_SPREAD_MS_MAX: Final = 22 * _HOUR_MS
_VERIFY_MS_MIN: Final = 24 * _HOUR_MS
_KEEP_MAX: Final = {"daily": 400, "weekly": 260, "monthly": 120}
_BITS_PER_SECOND_MIN: Final = 1_000_000
_TIME: Final = re.compile(
    r"(?P<hour>\d{1,2})[:.](?P<minute>\d\d)(?::00)? ?(?P<am_or_pm>[ap]m)?(?: +(?P<zone>\S+))?", re.ASCII | re.IGNORECASE
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Daily backups into one store."""

    name: str
    store: str
    minute: int = 120
    """The time of day at which its backups begin, in minutes after midnight in `zone`."""
    zone: str = "UTC"
    spread_ms: int = SPREAD_MS
    keep_daily: int = 7
    keep_weekly: int = 0
    keep_monthly: int = 0
    verify_every_ms: int = 0
    """0: never."""
    bits_per_second: int = 0
    """For each host. 0: no limit."""

    @property
    def at(self) -> str:
        """Return its time as `parse_time` takes it."""
        return f"{self.minute // 60:02}:{self.minute % 60:02} {self.zone}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Made:
    """A backup that a plan has made of an instance."""

    name: str
    asked_at_ms: int
    is_damaged: bool = False
    """It is not known to be restorable."""


def parse_time(text: str) -> tuple[int, str]:
    """Return the minute and the zone of a time such as `02:00` or `2:00 Europe/Berlin`. The default zone is UTC."""
    found = _TIME.fullmatch(text.strip())
    am_or_pm = (found["am_or_pm"] or "").lower() if found else ""
    if found is None or int(found["hour"]) > (12 if am_or_pm else 23) or int(found["minute"]) > 59:
        raise _refuse(f"--at cannot be {shown(text)}: give a time of day, such as 02:00 or '02:00 Europe/Berlin'")
    if (zone := zone_named(found["zone"] or "UTC")) is None:
        raise _refuse(f"{shown(found['zone'])} is not a time zone: use a name such as Europe/Berlin or UTC")
    hour = int(found["hour"])
    if am_or_pm:
        hour = hour % 12 + (12 if am_or_pm == "pm" else 0)
    return 60 * hour + int(found["minute"]), zone


def check(plan: Plan) -> None:
    """Refuse a plan that is out of its limits."""
    counts = {"daily": plan.keep_daily, "weekly": plan.keep_weekly, "monthly": plan.keep_monthly}
    for period, count in counts.items():
        if not 0 <= count <= _KEEP_MAX[period]:
            raise _refuse(f"--keep-{period} cannot be {count:,}: give 0 to {_KEEP_MAX[period]}")
    if not any(counts.values()):
        raise _refuse("the plan would keep no backup: give --keep-daily, --keep-weekly or --keep-monthly")
    if not 0 <= plan.spread_ms <= _SPREAD_MS_MAX:
        raise _refuse(f"--spread cannot be {format_duration(plan.spread_ms)}: give at most 22h")
    if plan.verify_every_ms and plan.verify_every_ms < _VERIFY_MS_MIN:
        problem = f"--verify-every cannot be {format_duration(plan.verify_every_ms)}"
        raise _refuse(f"{problem}: give 1d or more, such as 30d, or 0 for never")
    if plan.bits_per_second and plan.bits_per_second < _BITS_PER_SECOND_MIN:
        problem = f"--bandwidth cannot be {format_bit_rate(plan.bits_per_second)}"
        raise _refuse(f"{problem}: give 1Mbit or more, such as 500Mbit, or 0 for no limit")


def day_of(plan: Plan, at_ms: int) -> date:
    """Return the plan's day that a moment lies in."""
    day = datetime.fromtimestamp(at_ms // 1000, UTC).astimezone(ZoneInfo(plan.zone)).date()
    return day if _day_begins_ms(plan, day) <= at_ms else day - timedelta(days=1)


def next_due_ms(plan: Plan, instance_id: str, *, after_ms: int) -> int:
    """Return when an instance's next backup after `after_ms` is due. Its offset within the spread is constant."""
    hashed_id = int.from_bytes(hashlib.sha256(instance_id.encode()).digest()[:8])
    offset_ms = plan.spread_ms * hashed_id // 2**64  # `hashed_id / 2**64` is a fraction from 0 to 1
    day = day_of(plan, after_ms)
    while (due_ms := _day_begins_ms(plan, day) + offset_ms) <= after_ms:
        day += timedelta(days=1)
    return due_ms


def surplus(plan: Plan, made: Sequence[Made]) -> list[str]:
    """Return the names of the backups to delete.

    Keep the newest backup of each of the last days, weeks and months that have a backup, so that an outage deletes
    nothing. A damaged backup never displaces a good one, and is kept as long as it would be if it were good.
    """
    newest_first = sorted(made, key=lambda backup: backup.asked_at_ms, reverse=True)
    good_ones = [backup for backup in newest_first if not backup.is_damaged]
    kept = _names_to_keep(plan, newest_first) | _names_to_keep(plan, good_ones)
    return [backup.name for backup in newest_first if backup.name not in kept]


def _names_to_keep(plan: Plan, newest_first: Sequence[Made]) -> set[str]:
    days = [(day_of(plan, backup.asked_at_ms), backup.name) for backup in newest_first]
    # For each kind of period: how many backups to keep, and a function that maps a day to its period.
    periods: list[tuple[int, Callable[[date], object]]] = [
        (plan.keep_daily, lambda day: day),
        (plan.keep_weekly, lambda day: day.isocalendar()[:2]),
        (plan.keep_monthly, lambda day: (day.year, day.month)),
    ]
    kept = set[str]()
    for count, period_of in periods:
        newest_by_period: dict[object, str] = {}  # the latest period comes first
        for day, name in days:
            newest_by_period.setdefault(period_of(day), name)
        kept.update(list(newest_by_period.values())[:count])
    return kept


def _day_begins_ms(plan: Plan, day: date) -> int:
    """Return when a plan's day begins. A skipped time moves an hour later, and a repeated time uses its first."""
    return 1000 * int(datetime.combine(day, time(*divmod(plan.minute, 60)), ZoneInfo(plan.zone)).timestamp())


def _refuse(message: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, message)
