"""Parse the times of bookings as people type them. An ambiguous time is refused, and the error names both meanings."""

from __future__ import annotations

import calendar
import re
import zoneinfo
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from typing import Final

import typer

from bettercompute.text.quantities import parse_duration_ms

__all__ = ["is_duration", "parse_future", "zone_named_in"]

_DAYS_AHEAD: Final = {"today": 0, "tomorrow": 1}
# Matches [DAY] [TIME] [ZONE], such as `tomorrow 9am` or `2031-03-10T18:00+01:00`. The group `word` is `today` or
# `tomorrow`, `compact` is the MMDD of YYYYMMDD, and `half` is `am` or `pm`.
_MOMENT: Final = re.compile(
    r"""
    (?: (?P<word>today|tomorrow)
      | (?P<year>[0-9]{4}) (?: [-/](?P<month>[0-9]{1,2})[-/](?P<day>[0-9]{1,2}) | (?P<compact>[0-9]{4}) ) )?
    (?: (?: ^ | t | ,?\s+(?:at\s+)? )
        (?P<hour>[0-9]{1,2})
        (?: (?P<colon>[:.]?)(?P<minute>[0-9]{2}) (?: :?(?P<second>[0-9]{2})(?:[.,](?P<fraction>[0-9]{1,9}))? )? )?
        \s*(?P<half>[ap]m\b)? )?
    \s*(?P<zone> (?:utc|gmt)?[+-][0-9]{1,2}(?::?[0-9]{2})? | [a-z][a-z0-9_/+-]* )?
    """,
    re.VERBOSE | re.IGNORECASE | re.ASCII,
)
# A UTC offset, such as +01:00 or UTC-5. The groups are sign, hours and minutes.
_OFFSET: Final = re.compile(r"(?:utc|gmt)?([+-])([0-9]{1,2})(?::?([0-9]{2}))?", re.IGNORECASE)
# An ISO week date, such as 2031-W11-1.
_WEEK_DATE: Final = re.compile(r"^[0-9]{4}-W[0-9]{2}(-[1-7])?", re.IGNORECASE)
# A date that ends in its year, such as 10.03.2031. The groups are its three numbers and the rest of the text.
_YEAR_LAST: Final = re.compile(r"([0-9]{1,2})[./-]([0-9]{1,2})[./-]([0-9]{4})\b(.*)")
_MONTHS_OR_YEARS: Final = re.compile(r"([0-9]{1,3})\s*(mo|months?|y|years?)", re.IGNORECASE)
# Ambiguous abbreviations, with what to suggest instead. CST or IST means several zones, and people write PST even
# when they mean summer time.
_ABBREVIATIONS: Final = {
    "BST": "Europe/London or Asia/Dhaka",
    "CST": "America/Chicago or Asia/Shanghai",
    "IST": "Asia/Kolkata, Europe/Dublin or Asia/Jerusalem",
    "CET": "Europe/Berlin, which is +02:00 in summer, or +01:00",
    "EST": "America/New_York, which is -04:00 in summer, or -05:00",
    "PST": "America/Los_Angeles, which is -07:00 in summer, or -08:00",
}
_UNAMBIGUOUS_HOURS: Final = {
    "Z": 0,
    "UTC": 0,
    "GMT": 0,
    "CEST": 2,
    "EEST": 3,
    "EDT": -4,
    "PDT": -7,
    "HKT": 8,
    "SGT": 8,
    "JST": 9,
    "KST": 9,
}


class _AmbiguousTime(Exception):
    """An ambiguous time. The caller puts the user's input in front of the message."""


def parse_future(text: str, *, after: datetime, option: str, zone: tzinfo | None = None) -> datetime:
    """Parse `text` as a time. A duration counts from `after`, and a time of day is its next occurrence.

    A text without a zone is in `zone`, or else local. Raises `typer.BadParameter` with the accepted formats.
    """
    text = text.strip()
    try:
        if text.lower() == "now":
            return datetime.now(UTC).replace(microsecond=0)
        _refuse_ambiguous(text)
        found = _match(text)
        if found is None:
            return _add_duration(after, text, zone)
        return _resolve_moment(found, after=after, zone=zone)
    except _AmbiguousTime as unclear:
        raise typer.BadParameter(f"{option} {text} {unclear}") from None
    except ValueError, OverflowError:
        raise typer.BadParameter(
            f"{option} {text!r} is not a time: write a date (2031-03-10, 2031-03-10T18:00, 2031-03-10T18:00+01:00), a "
            "time of day (9:00, '18:00 UTC', 'tomorrow 9:00'), or a duration (30m, 4h, 7d, 1mo)"
        ) from None


def is_duration(text: str) -> bool:
    """Return whether `parse_future` reads `text` as a duration."""
    return text.strip().lower() != "now" and _match(text.strip()) is None


def zone_named_in(text: str) -> tzinfo | None:
    """Return the time zone that a text for `parse_future` names, or None if it names no zone."""
    found = _match(text.strip())
    return _zone(found["zone"]) if found and found["zone"] else None


def split_time_and_zone(text: str) -> tuple[str, tzinfo | None]:
    """Split `14:05 Asia/Seoul` into the time and its zone. Raises `typer.BadParameter` for an unclear zone."""
    # Group 1 ends in a time with a colon. Group 2 is the word after it, which may be a zone.
    found = re.fullmatch(r"(.*:[0-9.]+) +([A-Za-z][A-Za-z0-9_/+:-]{2,})", text)
    if found is None or found[2] == "ago":
        return text, None
    try:
        return found[1], _zone(found[2])
    except _AmbiguousTime as unclear:
        raise typer.BadParameter(f"{text!r} {unclear}") from None
    except ValueError:
        return text, None


def _match(text: str) -> re.Match[str] | None:
    """Match a date or time. A number is a time of day only after a day, with a colon, or with am or pm."""
    found = _MOMENT.fullmatch(_WEEK_DATE.sub(_week_date_to_calendar_date, " ".join(text.split())))
    if found is None:
        return None
    has_day = found["word"] or found["year"]
    return found if has_day or found["colon"] == ":" or found["half"] else None


def _week_date_to_calendar_date(found: re.Match[str]) -> str:
    """Rewrite an ISO week date as YYYY-MM-DD. An invalid one is left as it is."""
    try:
        return date.fromisoformat(found[0].upper()).isoformat()
    except ValueError:
        return found[0]


def _refuse_ambiguous(text: str) -> None:
    # A number with a capital M, such as `3M` or `in 3M`.
    if found := re.fullmatch(r"(?:\+|in )?([0-9]{1,3})\s*M", text):
        raise _AmbiguousTime(f"may mean minutes or months: write {found[1]}m or {found[1]}mo")
    # A bare number that could be an hour of the day, such as `9` or `9.30`.
    if found := re.fullmatch(r"([01]?[0-9]|2[0-3])(?:\.([0-5][0-9]))?", text):
        raise _AmbiguousTime(f"may mean a time of day or hours: write {found[1]}:{found[2] or '00'} or {text}h")
    if found := _YEAR_LAST.fullmatch(text):
        first, second, year, rest = int(found[1]), int(found[2]), found[3], found[4]
        orders = ((second, first), (first, second))  # (month, day): 10.03 is 10 March, or in the US October 3
        meanings = dict.fromkeys(f"{year}-{month:02}-{day:02}{rest}" for month, day in orders if month <= 12)
        if meanings:
            raise _AmbiguousTime(f"does not begin with its year: write {' or '.join(meanings)}")


def _add_duration(after: datetime, text: str, zone: tzinfo | None) -> datetime:
    """Return `after` plus the duration in `text`. Months and years are counted by the calendar."""
    text = text.removeprefix("+").removeprefix("in ").strip()
    if found := _MONTHS_OR_YEARS.fullmatch(text):
        wall = after.astimezone(zone).replace(tzinfo=None)
        added_months = int(found[1]) * (12 if found[2][0] in "yY" else 1)
        year, month = divmod(wall.year * 12 + wall.month - 1 + added_months, 12)  # `month` counts from 0
        wall = wall.replace(year=year, month=month + 1, day=min(wall.day, calendar.monthrange(year, month + 1)[1]))
        return _in_zone(wall, zone)
    if text.replace(".", "").isdigit():  # it could mean hours, a time of day or a year
        raise ValueError(text)
    return after.astimezone(UTC) + timedelta(milliseconds=parse_duration_ms(text))


def _resolve_moment(found: re.Match[str], *, after: datetime, zone: tzinfo | None) -> datetime:
    """Return the moment that a match of `_MOMENT` names. Without a day, it is the first one later than `after`."""
    # In `2031-03-10-09:00`, the end may be 9 o'clock or a UTC offset.
    if found["zone"] and not found["hour"] and found["zone"][0] in "+-":
        ending = found["zone"]
        head = found[0].removesuffix(ending).strip()
        raise _AmbiguousTime(f"may end in a time or in a zone: write '{head} {ending[1:]}' or '{head} 00:00{ending}'")
    explicit_date = _date(found)
    clock = _time_of_day(found)
    zone = _zone(found["zone"]) if found["zone"] else zone
    if explicit_date is not None:
        day = explicit_date
    elif found["word"]:
        day = datetime.now().astimezone(zone).date() + timedelta(days=_DAYS_AHEAD[found["word"].lower()])
    else:
        day = after.astimezone(zone).date()
        has_passed = _in_zone(datetime.combine(day, time()) + clock, zone) <= after
        if has_passed:
            day += timedelta(days=1)
    wall = datetime.combine(day, time()) + clock
    # `fold=1` selects the second occurrence of a wall-clock time that repeats when daylight saving time ends.
    moment, repeated = _in_zone(wall, zone), _in_zone(wall.replace(fold=1), zone)
    is_skipped_by_clock_change = moment.replace(tzinfo=None) != wall
    if is_skipped_by_clock_change:
        raise _AmbiguousTime("does not exist here, because the clocks go forward: add an offset, such as +01:00")
    if repeated != moment:
        raise _AmbiguousTime(
            f"comes twice here, because the clocks go back: write {moment.isoformat()} or {repeated.isoformat()}"
        )
    return moment


def _date(found: re.Match[str]) -> date | None:
    month, day = (found["compact"][:2], found["compact"][2:]) if found["compact"] else found.group("month", "day")
    return date(int(found["year"]), int(month), int(day)) if found["year"] else None


def _time_of_day(found: re.Match[str]) -> timedelta:
    """Return the time since midnight. 24:00 is the end of the day."""
    hour, minute, second = (int(found[name] or 0) for name in ("hour", "minute", "second"))
    if found["half"]:
        if not 1 <= hour <= 12:
            raise ValueError(hour)
        hour = hour % 12 + (12 if found["half"].lower() == "pm" else 0)
    elif found["word"] and found["hour"] and not found["minute"] and 1 <= hour <= 12:  # such as `tomorrow 9`
        raise _AmbiguousTime(f"may mean the morning or the evening: write {hour}:00 or {(hour + 12) % 24}:00")
    fraction = timedelta(microseconds=int((found["fraction"] or "").ljust(6, "0")[:6]))
    clock = timedelta(hours=hour, minutes=minute, seconds=second) + fraction
    if minute > 59 or second > 59 or clock > timedelta(days=1):
        raise ValueError(clock)
    return clock


def _zone(name: str) -> tzinfo:
    if name.upper() in _UNAMBIGUOUS_HOURS:
        return timezone(timedelta(hours=_UNAMBIGUOUS_HOURS[name.upper()]))
    if offset := _OFFSET.fullmatch(name):
        sign = -1 if offset[1] == "-" else 1
        hours, minutes = int(offset[2]), int(offset[3] or 0)
        if minutes > 59:
            raise ValueError(name)
        return timezone(sign * timedelta(hours=hours, minutes=minutes))
    if name.upper() in _ABBREVIATIONS:
        raise _AmbiguousTime(f"names no single zone: write {_ABBREVIATIONS[name.upper()]}")
    known = {key.lower(): key for key in zoneinfo.available_timezones() if "/" in key}
    if name.lower() not in known:
        raise _AmbiguousTime("has a zone that is not known here: write UTC, an offset such as +01:00, or Europe/Berlin")
    return zoneinfo.ZoneInfo(known[name.lower()])


def _in_zone(wall: datetime, zone: tzinfo | None) -> datetime:
    """Return a wall time with a fixed UTC offset, so that adding hours adds elapsed hours."""
    # The detour through UTC shifts a time that the clocks skip, which is how `_resolve_moment` detects one.
    moment = wall.astimezone() if zone is None else wall.replace(tzinfo=zone).astimezone(UTC).astimezone(zone)
    return moment.astimezone(timezone(moment.utcoffset() or timedelta()))
