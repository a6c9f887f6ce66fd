"""The options that `bookings create` and `capacity preview` share.

A booking reserves GPUs on one or more nodes for a period of time.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Annotated, Any, Final

import typer

from bettercompute.cli.future_times import is_duration, parse_future, zone_named_in
from bettercompute.cli.instances.options import size

__all__: list[str] = []

UNTIL_HELP: Final = "Its end: 2031-03-10T18:00, 18:00, 'tomorrow 9:00 UTC', or its length, such as 4h or 1mo."
# `--from today` means midnight, which is up to 25 hours ago on a day when the clocks go back. An earlier start is
# taken to be a mistyped date.
_PAST_MAX: Final = timedelta(hours=25)

Start = Annotated[
    str | None,
    typer.Option("--from", metavar="TIME", help="Its start: a time, or a duration from now. Default: now."),
]
Nodes = Annotated[int | None, typer.Option("--nodes", metavar="N", help="How many nodes. Default: 1, or all named.")]
Model = Annotated[
    str | None,
    typer.Option(
        "--gpu-model",
        "--model",
        metavar="MODEL",
        help="A GPU such as H100, or a MIG profile such as 1g.10gb. Default: any GPU.",
    ),
]
Memory = Annotated[
    int | None, typer.Option("--memory", parser=size, metavar="SIZE", help="Memory on each node. Default: no limit.")
]
Binding = Annotated[
    str | None, typer.Option("--binding", help="node: the whole machine. kubernetes: all its GPUs, for the kubelet.")
]
Site = Annotated[
    str | None,
    typer.Option("--site", help="The site of its nodes, as `bookings sites` lists them. Default: any with capacity."),
]


def parse_booking_period(start: str | None, until: str) -> dict[str, Any]:
    """Return the request fields for a booking's period.

    If the booking starts now and `--until` is a duration, only `duration_ms` is sent. The database's clock decides when
    "now" is, and this machine's clock may differ from it.
    """
    now = datetime.now(UTC).replace(microsecond=0)
    begins = now if start is None else parse_future(start, after=now, option="--from")
    if begins < now - _PAST_MAX:
        raise typer.BadParameter(f"--from {start} is more than a day ago: correct it, or leave it out to start now")
    starts_now = begins <= datetime.now(UTC)  # not `now`: `--from now` has read the clock again since
    if starts_now and is_duration(until):
        length = parse_future(until, after=now, option="--until") - now
        if length:
            return {"duration_ms": length // timedelta(milliseconds=1)}
    return parse_given_times(start, until)


def parse_given_times(start: str | None, until: str | None) -> dict[str, str]:
    """Return `starts_at` and `ends_at` for `--from` and `--until`, each only if its option was given.

    An end without a time zone uses the time zone of the start.
    """
    after = datetime.now(UTC).replace(microsecond=0)  # `--until` counts from the start, or else from now
    zone = None
    times = {}
    if start is not None:
        after, zone = parse_future(start, after=after, option="--from"), zone_named_in(start)
        times["starts_at"] = after.isoformat()
    if until is not None:
        times["ends_at"] = parse_future(until, after=after, option="--until", zone=zone).isoformat()
    return times
