"""`better-compute backup-plans`: daily backups, and how long they stay.

An instance is overdue if it still lacks a backup six hours after that was due.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances.changes import remove_each
from bettercompute.cli.instances.options import NoWait, bit_rate, drop_unset_fields
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.text.quantities import format_bit_rate, format_duration, parse_duration_ms

__all__ = ["app"]

app = typer.Typer(no_args_is_help=True, help="Backup schedules and retention.")

_PERIODS = ("daily", "weekly", "monthly")


def _parse_duration_or_never(text: str) -> int:
    if text.strip().lower() in ("none", "never", "0"):
        return 0
    if text.strip().isdigit():  # a bare number would be parsed as seconds
        raise typer.BadParameter(f"give {text.strip()} a unit, such as {text.strip()}h or {text.strip()}d")
    return parse_duration_ms(text)


def _keep_option(period: str) -> Any:
    return typer.Option(min=0, metavar="N", help=f"Keep the newest backup of the last N {period} that have one.")


_Name = Annotated[str, typer.Argument(help="As `backup-plans list` shows it.")]
_Store = Annotated[str | None, typer.Option(help="The backup storage to use.")]
_At = Annotated[str | None, typer.Option(metavar="TIME", help="02:00 in UTC, or '02:00 Europe/Berlin'.")]
_Spread = Annotated[
    int | None,
    typer.Option(
        parser=_parse_duration_or_never, metavar="DURATION", help="Spread the backups over this long after --at."
    ),
]
_Daily = Annotated[int | None, _keep_option("days")]
_Weekly = Annotated[int | None, _keep_option("weeks")]
_Monthly = Annotated[int | None, _keep_option("months")]
_Verify = Annotated[
    int | None,
    typer.Option(
        parser=_parse_duration_or_never,
        metavar="DURATION",
        help="How often to test a restore of each instance's newest backup; 0: never. Initially 30d.",
    ),
]
_Bandwidth = Annotated[
    int | None, typer.Option(parser=bit_rate, metavar="RATE", help="The limit per host: 500Mbit, 2Gbit or none.")
]


@app.command()
def add(
    name: Annotated[str, typer.Argument(help="The name for --backup-plan, such as nightly.")],
    store: _Store = None,
    at: _At = None,
    spread: _Spread = None,
    keep_daily: _Daily = None,
    keep_weekly: _Weekly = None,
    keep_monthly: _Monthly = None,
    verify_every: _Verify = None,
    bandwidth: _Bandwidth = None,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Add a plan. By default it runs from 02:00 to 04:00 UTC, into the default backup storage, and keeps 7 days.

    \b
    Example:
      better-compute backup-plans add nightly --store offsite --keep-daily 7 --keep-weekly 4 --verify-every 30d
    """
    request = _request(store, at, spread, (keep_daily, keep_weekly, keep_monthly), verify_every, bandwidth)
    plan = ApiClient.from_environment(api).post("/v1/backup-plans", request | {"name": name})
    _show(plan, json=json)
    if not json:
        output.note(f"next: better-compute instances set NAME --backup-plan {name}")


@app.command("set")
def set_plan(
    name: _Name,
    store: _Store = None,
    at: _At = None,
    spread: _Spread = None,
    keep_daily: _Daily = None,
    keep_weekly: _Weekly = None,
    keep_monthly: _Monthly = None,
    verify_every: _Verify = None,
    bandwidth: _Bandwidth = None,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Change a plan. New retention rules apply to each instance after its next backup.

    \b
    Example:
      better-compute backup-plans set nightly --at '03:00 Europe/Berlin' --bandwidth 500Mbit
    """
    if not (request := _request(store, at, spread, (keep_daily, keep_weekly, keep_monthly), verify_every, bandwidth)):
        raise typer.BadParameter("nothing to change: give an option, such as --keep-daily 14; --help lists them")
    _show(ApiClient.from_environment(api).patch(path_of("backup-plans", name), request), json=json)


@app.command("list")
def list_plans(api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List plans, and how many of their instances are overdue."""
    found = ApiClient.from_environment(api).pages("/v1/backup-plans")
    if json:
        output.print_json_lines(found)
        return
    columns = ["name", "instances", "overdue", "store", "at", "keeps", "verifies", "bandwidth"]
    rows = ([_facts(plan)[column] for column in columns] for plan in found)
    output.print_table(columns, rows, wide=wide, empty="no plans: `better-compute backup-plans add` adds one")


@app.command()
def show(name: _Name, api: Api = None, json: Json = False) -> None:
    """Show a plan."""
    _show(ApiClient.from_environment(api).get(path_of("backup-plans", name)), json=json)


@app.command()
def remove(
    name: Annotated[list[str], typer.Argument(help="As `backup-plans list` shows it; one or several.")],
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Remove plans that no instance uses. Their backups are kept."""
    remove_each(ApiClient.from_environment(api), "backup-plans", name, json=json)


def _request(
    store: str | None,
    at: str | None,
    spread_ms: int | None,
    counts_by_period: tuple[int | None, ...],
    verify_every_ms: int | None,
    bits_per_second: int | None,
) -> dict[str, Any]:
    fields = {"store": store, "at": at, "spread_ms": spread_ms, "verify_every_ms": verify_every_ms}
    counts = {f"keep_{period}": count for period, count in zip(_PERIODS, counts_by_period, strict=True)}
    return drop_unset_fields({**fields, **counts, "bandwidth_bits_per_second": bits_per_second})


def _show(plan: Mapping[str, Any], *, json: bool) -> None:
    if json:
        output.print_json(plan)
    else:
        output.print_facts(_facts(plan))


def _facts(plan: Mapping[str, Any]) -> dict[str, Any]:
    rate = plan["bandwidth_bits_per_second"]
    return {
        "name": plan["name"],
        "store": plan["store"],
        "at": plan["at"] + (f", spread over {format_duration(plan['spread_ms'])}" if plan["spread_ms"] else ""),
        "keeps": ", ".join(f"{plan[f'keep_{period}']} {period}" for period in _PERIODS if plan[f"keep_{period}"]),
        "verifies": f"every {format_duration(plan['verify_every_ms'])}" if plan["verify_every_ms"] else "never",
        "bandwidth": f"{format_bit_rate(rate)} on each host" if rate else "no limit",
        "instances": plan["instances"],
        "overdue": plan["overdue"],
    }
