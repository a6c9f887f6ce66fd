"""`better-compute ledger outages`: a month's outages by customer, as the basis of credits."""

from __future__ import annotations

import calendar
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from decimal import ROUND_DOWN, Decimal
from itertools import groupby
from operator import itemgetter
from typing import Annotated, Any, Final

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient
from bettercompute.cli.options import Api, Csv, Json, Wide
from bettercompute.cli.tables import Column
from bettercompute.cli.times import local
from bettercompute.text.quantities import format_period
from bettercompute.vms.outages import CAUSES_WITHOUT_PROVEN_FAULT, Cause

__all__: list[str] = []

_DURATION: Final = Column(name="duration_ms", title="down", show=format_period)
_OUTAGE_COLUMNS: Final = (
    *("owner", "name", "cause", Column(name="since", show=local), Column(name="until", show=local), _DURATION),
    *("node_id", "reference", "instance_id"),
)
_TOTAL_COLUMNS: Final = (
    *("owner", "name", "outages", _DURATION, Column(name="uptime_percent", title="uptime %"), "billed", "currency"),
    *("reference", "instance_id"),
)


def outages(
    owner: Annotated[str | None, typer.Option(help="Only this customer's.")] = None,
    month: Annotated[str | None, typer.Option(metavar="YYYY-MM", help="A month in UTC. Default: this one.")] = None,
    totals: Annotated[
        bool, typer.Option("--totals", help="One row for each VM, with its uptime and its cost in that month.")
    ] = False,
    api: Api = None,
    json: Json = False,
    wide: Wide = False,
    csv: Csv = False,
) -> None:
    """List a month's outages of VMs by customer, so that you can credit them.

    \b
    Example:
      better-compute ledger outages --month 2027-01 --totals --csv
    """
    output.check_one_format(json=json, csv=csv)
    client = ApiClient.from_environment(api)
    found = sorted(
        client.pages("/v1/outages", owner=owner, month=month), key=itemgetter("owner", "name", "instance_id", "since")
    )
    # The totals count only outages that are known to be the provider's fault. A guest's crash, for example, is not.
    proven = [outage for outage in found if outage["cause"] not in CAUSES_WITHOUT_PROVEN_FAULT]
    rows = list(_totals(client, proven)) if totals else found
    columns = _TOTAL_COLUMNS if totals else _OUTAGE_COLUMNS
    if json:
        output.print_json_lines({key: _as_json(value) for key, value in row.items()} for row in rows)
    else:
        names = [column if isinstance(column, str) else column.name for column in columns]
        cells = ([row[name] for name in names] for row in rows)
        output.print_table(columns, cells, wide=wide, csv=csv, empty="no outages in that month")
    if any(outage["cause"] == Cause.HOST_OFFLINE for outage in found):
        output.note("VMs on an offline host may still run: they count when it has rebooted, or is declared lost")
    if totals and any(outage["cause"] == Cause.CRASHED for outage in found):
        output.note("crashes of guests are not counted: leave out --totals to see them")
    if totals and rows and not (json or csv):
        output.note(
            f"to give a credit: better-compute ledger credit CUSTOMER AMOUNT --why 'outage in {found[0]['month']}'"
        )


def _totals(client: ApiClient, sorted_outages: Sequence[Mapping[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yield each instance's downtime, uptime and cost. The outages must be sorted by customer and then by instance."""
    for (owner, month), owner_outages in groupby(sorted_outages, itemgetter("owner", "month")):
        _, days = calendar.monthrange(*map(int, month.split("-")))
        month_ms = days * 86_400_000
        costs = client.get("/v1/ledger/costs", owner=owner, month=month)
        billed: dict[str, Decimal] = defaultdict(Decimal)
        for item in costs["items"]:
            billed[item["resource_id"]] += Decimal(item["amount"])
        for instance_id, grouped in groupby(owner_outages, itemgetter("instance_id")):
            instance_outages = list(grouped)
            down_ms = sum(outage["duration_ms"] for outage in instance_outages)
            # Rounded down, so that an uptime just below a promised one does not look as if it met it.
            uptime = (Decimal(100 * (month_ms - down_ms)) / month_ms).quantize(Decimal("0.001"), ROUND_DOWN)
            latest = instance_outages[-1]
            yield {key: latest[key] for key in ("owner", "name", "instance_id", "reference", "month")} | {
                "outages": len(instance_outages),
                "duration_ms": down_ms,
                "uptime_percent": uptime,
                "billed": billed[instance_id],
                "currency": costs["currency"],
            }


def _as_json(value: object) -> object:
    return f"{value:f}" if isinstance(value, Decimal) else value
