"""`better-compute instances usage`: what instances have used in a period, for billing."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import date
from typing import Annotated, Any, Final

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient
from bettercompute.cli.options import Api, Csv, Json, Wide
from bettercompute.cli.tables import Column
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import shown

__all__: list[str] = []

_COUNTERS: Final = ("running_ms", "cpu_ms", "received_bytes", "sent_bytes")


def parse_day(text: str) -> str:
    """Parse a day, or a month as its first day."""
    for form in (text.strip(), f"{text.strip()}-01"):
        try:
            return date.fromisoformat(form).isoformat()
        except ValueError:
            continue
    raise typer.BadParameter(
        f"{shown(text)} is not a day: usage is kept by days in UTC, so write 2026-12-24 or 2026-12"
    )


def usage(
    instance: Annotated[str | None, typer.Argument(help="A name or an id. Default: all, also deleted ones.")] = None,
    owner: Annotated[str | None, typer.Option(help="Only this customer's.")] = None,
    first: Annotated[
        str | None,
        typer.Option("--since", "--from", parser=parse_day, metavar="DAY", help="The first day to include, in UTC."),
    ] = None,
    until: Annotated[
        str | None, typer.Option(parser=parse_day, metavar="DAY", help="The day after the last one to include.")
    ] = None,
    daily: Annotated[bool, typer.Option("--daily", help="Print each day, not the sum of the period.")] = False,
    api: Api = None,
    json: Json = False,
    wide: Wide = False,
    csv: Csv = False,
) -> None:
    """Print running time, CPU time and traffic of each instance in a period.

    Hosts report every 5 minutes, and when an instance is deleted.

    \b
    Example, for November:
      better-compute instances usage --owner acme --since 2026-11 --until 2026-12 --json
    """
    output.check_one_format(json=json, csv=csv)
    if first and until and first >= until:
        raise typer.BadParameter(f"--until {until} must be after --since {first}, because that day does not count")
    client = ApiClient.from_environment(api)
    # Look the name up among deleted instances too. Several instances may have had it.
    name_matches = client.pages("/v1/instances", name=instance, owner=owner, all=True) if instance else ()
    # If no instance has that name, the argument is taken as an id. None selects all instances.
    instance_ids = [match["instance_id"] for match in name_matches] or [instance]
    days = (
        day
        for instance_id in instance_ids
        for day in client.pages("/v1/usage", instance_id=instance_id, owner=owner, until=until, **{"from": first})
    )
    rows = days if daily else _sums(days, period={"from": first, "until": until})
    if json:
        output.print_json_lines(rows)
        return
    columns: Mapping[str, str | Column] = {
        "name": "name",
        "owner": "owner",
        **({"day": "day"} if daily else {}),
        "running_ms": Column(name="running", show=_hours),
        "cpu_ms": Column(name="cpu", show=_hours),
        "received_bytes": Column(name="received", show=format_size),
        "sent_bytes": Column(name="sent", show=format_size),
        "instance_id": "id",
        "gpus": "gpus",
    }
    for_people = output.on_terminal() and not csv
    if not for_people:
        # Piped output has plain numbers, so each counter's title is its field name, which includes the unit.
        columns = {**columns, **{name: name for name in _COUNTERS}}
    output.print_table(
        list(columns.values()),
        ([row.get(name, 0) for name in columns] for row in rows),
        wide=wide,
        csv=csv,
        empty="no usage in this period: hosts report it every 5 minutes",
    )


def _sums(days: Iterable[Mapping[str, Any]], *, period: Mapping[str, str | None]) -> list[dict[str, Any]]:
    sums: dict[str, dict[str, Any]] = {}
    for day in days:
        empty = {name: day[name] for name in ("instance_id", "name", "owner")} | dict.fromkeys(_COUNTERS, 0)
        total = sums.setdefault(day["instance_id"], {**empty, **period})
        for name in _COUNTERS:
            total[name] += day[name]
        total["gpus"] = day.get("gpus", 0)
    return sorted(sums.values(), key=lambda total: (total["owner"] or "", total["name"]))


def _hours(duration_ms: int) -> str:
    minutes, seconds = divmod(duration_ms // 1000, 60)
    return f"{minutes // 60}h{minutes % 60:02}m{seconds:02}s"
