"""Maintenance windows: when a rollout may start work on nodes, as in `Mon-Fri 22:00-05:00 Europe/Berlin`.

Windows use wall-clock time. A window from 02:00 to 03:00 does not open on the day on which clocks skip that hour, and
lasts two hours on the day on which they repeat it. A window that runs past midnight belongs to the day it opens.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from functools import cache
from typing import Final
from zoneinfo import ZoneInfo, available_timezones

from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quoting import shown

DAYS: Final = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
DAY_MINUTES: Final = 24 * 60
# How far ahead to search. A weekly window opens within two weeks, even if a change of clocks skips one opening.
HORIZON: Final = timedelta(days=16)

# `[DAYS] HH:MM-HH:MM [ZONE]`, where DAYS is a list of days or ranges such as `Mon-Wed,Sat`.
_FORM = re.compile(
    r"(?:(?P<days>[a-z]+(?:\s*[-,]\s*[a-z]+)*)\s+)?(?P<start>\d{1,2}:\d\d)\s*-\s*(?P<end>\d{1,2}:\d\d)(?:\s+(?P<zone>\S+))?",
    re.ASCII | re.IGNORECASE,
)
_EXAMPLE: Final = "'Mon-Fri 22:00-05:00 Europe/Berlin'"


@dataclass(frozen=True, slots=True, kw_only=True)
class Window:
    """A time range on certain weekdays. If `end` is before `start`, it runs past midnight."""

    days: frozenset[int]
    """0: Monday."""
    start: int
    """In minutes from midnight."""
    end: int
    """At most 24:00."""
    zone: str

    def __str__(self) -> str:
        """Return the window as `parse_window` takes it."""
        is_daily = len(self.days) == len(DAYS)
        days = "" if is_daily else ",".join(DAYS[day].capitalize() for day in sorted(self.days)) + " "
        start, end = (f"{minutes // 60:02}:{minutes % 60:02}" for minutes in (self.start, self.end))
        return f"{days}{start}-{end} {self.zone}"


def parse_window(text: str) -> Window:
    """Parse a window. Refuses with BAD_REQUEST if it is invalid or never opens."""
    found = _FORM.fullmatch(text.strip())
    if found is None:
        raise _invalid_window(text, f"write days, hours and a time zone, as in {_EXAMPLE}")
    start, end = (_minutes(found[name], text) for name in ("start", "end"))
    if start in (end, DAY_MINUTES):  # as in 02:00-02:00 or 24:00-05:00
        raise _invalid_window(text, "it never opens; a whole day is 00:00-24:00")
    return Window(days=_days(found["days"], text), start=start, end=end, zone=_zone(found["zone"] or "UTC", text))


def closes_at(window: Window, now_ms: int) -> int | None:
    """Return when the window closes, looking about `HORIZON` ahead at most. None: it is not open now."""
    now = datetime.fromtimestamp(now_ms / 1000, UTC)
    return _to_ms(_next_change(window, now)) if _is_open(window, now) else None


def opens_at(window: Window, now_ms: int) -> int:
    """Return when a window opens next: now if it is open."""
    now = datetime.fromtimestamp(now_ms / 1000, UTC)
    return now_ms if _is_open(window, now) else _to_ms(_next_change(window, now))


def earliest_start(window: Window, now_ms: int, *, duration_ms: int) -> int | None:
    """Return when something that takes `duration_ms` may start next. None: no opening is long enough."""
    horizon_ms = now_ms + round(HORIZON.total_seconds() * 1000)
    start_ms = opens_at(window, now_ms)
    while start_ms < horizon_ms:
        end_ms = closes_at(window, start_ms)
        if end_ms is None or end_ms - start_ms >= duration_ms:
            return start_ms
        start_ms = opens_at(window, end_ms)
    return None


def _is_open(window: Window, moment: datetime) -> bool:
    local = moment.astimezone(ZoneInfo(window.zone))
    minutes, today = local.hour * 60 + local.minute, local.weekday()
    if window.start < window.end:
        return today in window.days and window.start <= minutes < window.end
    yesterday = (today - 1) % len(DAYS)
    return (today in window.days and minutes >= window.start) or (yesterday in window.days and minutes < window.end)


def _next_change(window: Window, moment: datetime) -> datetime:
    """Return when the window next opens or closes, at most `HORIZON` ahead."""
    was_open = _is_open(window, moment)
    horizon = moment + HORIZON
    while moment < horizon and _is_open(window, moment) == was_open:
        moment = _next_boundary(window, moment)
    return moment


def _next_boundary(window: Window, moment: datetime) -> datetime:
    """Return the next moment at which the window can change: its start or end, midnight, or a change of clocks."""
    zone = ZoneInfo(window.zone)
    local = moment.astimezone(zone)
    since_midnight = timedelta(
        hours=local.hour, minutes=local.minute, seconds=local.second, microseconds=local.microsecond
    )
    whole_day = timedelta(days=1)
    boundaries = [timedelta(minutes=minutes) for minutes in (0, window.start, window.end)]
    # A boundary that is exactly now comes next in a whole day.
    waits = [(boundary - since_midnight) % whole_day or whole_day for boundary in boundaries]
    next_boundary = moment + min(waits)
    return _clock_change(zone, moment, next_boundary) or next_boundary


def _clock_change(zone: tzinfo, first: datetime, last: datetime) -> datetime | None:
    """Return when the zone's UTC offset changes between two moments at most a day apart. None: it does not."""

    def offset(moment: datetime) -> timedelta | None:
        return moment.astimezone(zone).utcoffset()

    before = offset(first)
    if offset(last) == before:
        return None
    # Bisect to the millisecond, and then round to the nearest second.
    while last - first > timedelta(milliseconds=1):
        middle = first + (last - first) / 2
        first, last = (middle, last) if offset(middle) == before else (first, middle)
    return last.replace(microsecond=0) + timedelta(seconds=last.microsecond >= 500_000)


def _to_ms(moment: datetime) -> int:
    return round(moment.timestamp() * 1000)


def _minutes(clock: str, text: str) -> int:
    hours, minutes = map(int, clock.split(":"))
    since_midnight = hours * 60 + minutes
    if minutes >= 60 or since_midnight > DAY_MINUTES:
        raise _invalid_window(text, f"{clock} is not a time of day: write 00:00 to 24:00")
    return since_midnight


def _days(names: str | None, text: str) -> frozenset[int]:
    if names is None:
        return frozenset(range(len(DAYS)))
    days: set[int] = set()
    for part in names.split(","):
        first, _, last = (name.strip() for name in part.partition("-"))
        begin, end = _day(first, text), _day(last or first, text)
        # A range may wrap around the end of the week, as in Fri-Mon.
        day_count = (end - begin) % len(DAYS) + 1
        days |= {(begin + step) % len(DAYS) for step in range(day_count)}
    return frozenset(days)


def _day(name: str, text: str) -> int:
    full_names = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
    for number, full_name in enumerate(full_names):
        if len(name) >= 3 and full_name.startswith(name.lower()):
            return number
    raise _invalid_window(text, f"{shown(name)} is not a day: write {', '.join(day.capitalize() for day in DAYS)}")


def zone_named(name: str) -> str | None:
    """Return the proper spelling of a time zone. None: there is no such zone."""
    return _zones().get(name.lower())


def _zone(name: str, text: str) -> str:
    found = zone_named(name)
    if found is None:
        raise _invalid_window(text, f"{shown(name)} is not a time zone: use a name such as Europe/Berlin or UTC")
    return found


@cache
def _zones() -> dict[str, str]:
    return {name.lower(): name for name in (*available_timezones(), "UTC")}


def _invalid_window(text: str, why: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, f"window {shown(text)}: {why}")
