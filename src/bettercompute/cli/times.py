"""Parse times (`1h`, `10:00`, `2026-12-24T10:00`) and format them (`3m ago`, `in 23h`).

A time without a zone is local time.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime, time, timedelta, tzinfo
from typing import Final

import typer

from bettercompute.cli.durations import format_age, parse_duration_ms
from bettercompute.cli.future_times import is_duration, parse_future, split_time_and_zone

__all__ = ["dated", "is_duration", "local", "parse_future", "parse_past", "past_time", "relative"]

# Each means the beginning of that day, as journalctl reads it.
_DAYS_AGO: Final = {"today": 0, "yesterday": 1}
# Matches `10.30`, which is ambiguous: a time of day, or a number of seconds.
_DOTTED_CLOCK: Final = re.compile(r"([01]?[0-9]|2[0-3])\.[0-5][0-9]")
_SLACK_MS_MAX: Final = 60_000


def parse_past(text: str, *, now: datetime) -> datetime:
    """Parse `text` as a time in the past. Without a zone it is local time, with the UTC offset of that date.

    Raises `typer.BadParameter` with the accepted formats.
    """
    text = re.sub(r"(?i)(?<=\d) ?(UTC|GMT)$", "Z", text.strip())
    if text.lower() in _DAYS_AGO:
        return datetime.combine(now.date() - timedelta(days=_DAYS_AGO[text.lower()]), time()).astimezone()
    if _DOTTED_CLOCK.fullmatch(text):
        fix = f"write {text.replace('.', ':')} or {text}s"
        raise typer.BadParameter(f"{text!r} may mean a time of day or seconds ago: {fix}")
    without_zone, zone = split_time_and_zone(text)
    try:
        if ":" in without_zone[:3]:  # a time of day without a date, such as `9:30`
            moment = _clock_time(without_zone, now=now, zone=zone)
        else:
            moment = datetime.fromisoformat(without_zone.upper())
        moment = moment.replace(tzinfo=moment.tzinfo or zone)
        return moment if moment.tzinfo is not None else moment.astimezone()
    except ValueError, OverflowError:
        pass  # it may be a duration, such as `2h`
    try:
        return now - timedelta(milliseconds=parse_duration_ms(text.removesuffix("ago")))
    except typer.BadParameter, OverflowError:
        raise typer.BadParameter(
            f"{text!r} is not a time: write how long ago (30m, 2h, 7d), a time in the last 24 hours (10:00), today, "
            "yesterday, or a date (2026-12-24, 2026-12-24T10:00)"
        ) from None


def past_time(text: str) -> str:
    """Parse an option's time in the past, and return it as the API takes it."""
    return parse_past(text, now=datetime.now().astimezone()).isoformat()


def _clock_time(text: str, *, now: datetime, zone: tzinfo | None) -> datetime:
    """Return the most recent occurrence of this time of day. It has a zone only if `text` names one."""
    hour, _, rest = text.upper().partition(":")
    time_of_day = time.fromisoformat(f"{hour.zfill(2)}:{rest}")
    zone = time_of_day.tzinfo or zone
    moment = datetime.combine(now.astimezone(zone).date(), time_of_day, zone)
    return moment if moment.astimezone() <= now else moment - timedelta(days=1)


def relative(moment: str | None) -> str:
    """Return an RFC 3339 timestamp as `3m ago` or `in 23h`. None and "-" become "-"."""
    if not moment or moment == "-":
        return "-"
    distance_ms = int((datetime.fromisoformat(moment) - datetime.now(UTC)).total_seconds() * 1000)
    if distance_ms <= 0:
        return f"{format_age(-distance_ms)} ago"
    # `format_age` rounds down, so add 2%, at most a minute. Otherwise a lock that was just set for 4h would
    # end "in 3h".
    return f"in {format_age(distance_ms + min(distance_ms // 50, _SLACK_MS_MAX))}"


def dated(moment: str | None) -> str | None:
    """Format an RFC 3339 timestamp in local time, followed by `(3m ago)` or `(in 23h)`."""
    return f"{local(moment)} ({relative(moment)})" if moment else None


def local(moment: str | None) -> str:
    """Format an RFC 3339 timestamp in local time, to the second."""
    return datetime.fromisoformat(moment).astimezone().strftime("%Y-%m-%d %H:%M:%S") if moment else "-"
