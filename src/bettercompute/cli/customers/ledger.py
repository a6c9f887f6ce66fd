"""`better-compute ledger`: what customers owe, and for what.

A *line* of the ledger is one charge or credit of one day. A *shop* is an external billing system, such as WHMCS, and a
*service* is a product in it that a customer is invoiced for.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from decimal import Decimal
from typing import Annotated, Any, Final

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.customers.outages import outages
from bettercompute.cli.instances.options import NoWait, drop_unset_fields
from bettercompute.cli.instances.usage import parse_day
from bettercompute.cli.options import Api, Csv, Json, Wide
from bettercompute.cli.tables import Column
from bettercompute.cli.times import past_time, relative
from bettercompute.errors import Refused
from bettercompute.text.quantities import format_size, format_traffic

__all__ = ["app", "number"]

app = typer.Typer(no_args_is_help=True, help="What customers owe, and for what.")

_NUMERIC_FIELDS: Final = ("quantity", "price", "cap", "amount")
_EXPORTED_FIELDS: Final = (
    *("owner", "kind", "name", "item", "quantity", "unit", "price", "per", "cap", "amount", "currency"),
    *("plan_version", "vcpus", "memory_bytes", "disk_bytes", "reference", "resource_id"),
)
_ACCEPTED_AT_ONCE: Final = 500

_Month = Annotated[str | None, typer.Option(metavar="YYYY-MM", help="A month in UTC, such as 2027-01.")]


def number(text: str | None) -> Decimal | None:
    """Return an amount as a number, because CSV output escapes a string that begins with a minus sign."""
    return None if text is None else Decimal(text)


@app.command("list")
def list_lines(
    owner: Annotated[str | None, typer.Option(help="Only this customer's.")] = None,
    month: _Month = None,
    first: Annotated[
        str | None, typer.Option("--since", "--from", parser=parse_day, metavar="DAY", help="The first day, in UTC.")
    ] = None,
    until: Annotated[
        str | None, typer.Option(parser=parse_day, metavar="DAY", help="The day after the last one to include.")
    ] = None,
    api: Api = None,
    json: Json = False,
    wide: Wide = False,
    csv: Csv = False,
) -> None:
    """List the ledger's lines by day. A day is billed an hour after it ends, in UTC.

    \b
    Example:
      better-compute ledger list --owner acme --month 2027-01 --csv
    """
    output.check_one_format(json=json, csv=csv)
    found = ApiClient.from_environment(api).pages(
        "/v1/ledger", owner=owner, month=month, until=until, **{"from": first}
    )
    if json:
        output.print_json_lines(found)
        return
    empty = "no lines: a day is booked an hour after its end, and `ledger costs` includes today"
    _print_lines(found, before=("day",), after=("line_id",), wide=wide, csv=csv, empty=empty)


@app.command()
def costs(
    owner: Annotated[str | None, typer.Option(help="The customer. A customer's own token needs none.")] = None,
    month: _Month = None,
    api: Api = None,
    json: Json = False,
    wide: Wide = False,
    csv: Csv = False,
) -> None:
    """Show one customer's costs for a month, by default the current one so far.

    \b
    Example:
      better-compute ledger costs --owner acme --month 2027-01
    """
    output.check_one_format(json=json, csv=csv)
    found = ApiClient.from_environment(api).get("/v1/ledger/costs", owner=owner, month=month)
    if json:
        output.print_json(found)
        return
    _print_lines(found["items"], wide=wide, csv=csv, empty="nothing was counted")
    # The allowance is for the whole month, and `earned` is the part of it that has accrued so far.
    if pool := found.get("traffic_pool"):
        sent, allowance, earned = (format_traffic(pool[f"{name}_bytes"]) for name in ("sent", "allowance", "earned"))
        output.note(f"traffic: {sent} of {allowance}" + ("" if earned == allowance else f" ({earned} earned so far)"))
    output.note(f"{found['month']}: {found['amount']} {found['currency']}" + ("" if found["closed"] else " so far"))


app.command()(outages)  # `ledger outages` has a module of its own


@app.command(context_settings={"ignore_unknown_options": True})  # so that a negative amount gets its own refusal
def credit(
    customer: Annotated[str, typer.Argument(help="As `customers list` shows it.")],
    amount: Annotated[str, typer.Argument(help="Such as 2.50.")],
    why: Annotated[str, typer.Option(help="The text of the line, which the customer reads.")],
    charge: Annotated[bool, typer.Option("--charge", help="Charge the amount instead of crediting it.")] = False,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Credit a customer, with a line dated today. Lines never change, so use --charge to reverse a wrong one.

    \b
    Example:
      better-compute ledger credit acme 2.50 --why 'outage on 3 January'
    """
    request = {"owner": customer, "amount": amount, "why": why, "charge": charge}
    client = ApiClient.from_environment(api)
    has_shop = not json and _has_shop(client, customer)  # first, so that no failure follows a credit that was booked
    line = client.post("/v1/ledger/credits", request)
    if json:
        output.print_json(line)
    else:
        output.console.print(f"{line['owner']}: {line['amount']} {line['currency']} on {line['day']}")
    if has_shop:
        output.note("no shop's module reports this line: if a shop invoices this customer, enter it there too")


def _has_shop(client: ApiClient, name: str) -> bool:
    try:
        return bool(client.get(path_of("customers", name)).get("has_shop", True))  # older releases do not say
    except Refused:  # an owner can be credited without an account, but a shop's customer has one
        return False


@app.command()
def uninvoiced(
    owner: Annotated[str | None, typer.Option(help="Only this customer's.")] = None,
    api: Api = None,
    json: Json = False,
    wide: Wide = False,
) -> None:
    """List what the customers of shops hold and no service invoices, with the fix for each."""
    found = ApiClient.from_environment(api).pages("/v1/ledger/uninvoiced", owner=owner)
    if json:
        output.print_json_lines(found)
        return
    output.print_table(
        ["owner", "kind", "name", "priced", Column(name="fix", text=True)],
        (
            [item["owner"], item["kind"], item["name"] or item["resource_id"], item["priced"], item["fix"]]
            for item in found
        ),
        wide=wide,
        empty="each thing that a shop's customer holds belongs to a service",
    )


@app.command()
def adopted(api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List the instances and bookings that were adopted from hosts after a database restore, and are not billed yet."""
    _print_adopted(ApiClient.from_environment(api).pages("/v1/ledger/adopted"), json=json, wide=wide)


@app.command()
def accept(
    ids: Annotated[list[str] | None, typer.Argument(help="As `ledger adopted` shows them.")] = None,
    everything: Annotated[bool, typer.Option("--all", help="All that are not billed yet.")] = False,
    waive: Annotated[bool, typer.Option("--waive", help="Bill nothing for the time until now.")] = False,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
    since: Annotated[
        str | None,
        typer.Option(parser=past_time, metavar="TIME", help="When it was ordered, if that was before the listed time."),
    ] = None,
) -> None:
    """Bill adopted instances and bookings as their hosts describe them. Compare them with your orders first."""
    if bool(ids) == everything:
        raise typer.BadParameter("give either ids that `ledger adopted` shows, or --all")
    client = ApiClient.from_environment(api)
    resource_ids = ids or [item["resource_id"] for item in client.pages("/v1/ledger/adopted")]
    accepted: list[Mapping[str, Any]] = []
    for start in range(0, len(resource_ids), _ACCEPTED_AT_ONCE):
        batch = resource_ids[start : start + _ACCEPTED_AT_ONCE]
        request = drop_unset_fields({"resource_ids": batch, "waive": waive, "since": since})
        accepted += client.post("/v1/ledger/accept", request)["items"]
    _print_adopted(accepted, json=json, wide=False)


@app.command()
def end(
    cost_id: Annotated[str, typer.Argument(metavar="ID", help="As `recovery list` shows it.")],
    at: Annotated[str, typer.Option(parser=past_time, metavar="TIME", help="When its customer removed it.")],
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Backdate the end of billing for a deleted resource that a database restore brought back. Delete it again first.

    \b
    Example:
      better-compute ledger end backup-812 --at 2027-01-03T14:20Z
    """
    ended = ApiClient.from_environment(api).post("/v1/ledger/end", {"id": cost_id, "at": at})
    if json:
        output.print_json(ended)
    else:
        output.console.print(output.one_line(f"{ended['kind']} {ended['name']} is billed until {at}"), markup=False)


def _print_adopted(found: Iterable[Mapping[str, Any]], *, json: bool, wide: bool) -> None:
    if json:
        output.print_json_lines(found)
        return
    output.print_table(
        ["id", "kind", "owner", "name", "node", Column(name="since", show=relative)],
        ([item[name] for name in ("resource_id", "kind", "owner", "name", "node_id", "since")] for item in found),
        wide=wide,
        empty="nothing waits for the ledger",
    )


def _exported(name: str, value: Any) -> object:
    """Return a field of a ledger line for CSV or a pipe, where a flag is spelled as in JSON."""
    if isinstance(value, bool):
        return str(value).lower()
    return number(value) if name in _NUMERIC_FIELDS else value


def _print_lines(
    found: Iterable[Mapping[str, Any]],
    *,
    before: Sequence[str] = (),
    after: Sequence[str] = (),
    wide: bool,
    csv: bool,
    empty: str,
) -> None:
    """Print ledger lines: every field for CSV or a pipe, and a summary on a terminal.

    `before` and `after` name extra fields to put in front of and behind the usual ones. The summary omits `after`.
    """
    if csv or not output.on_terminal():
        # `covered`: the price of the shop's order includes the line, so it is not invoiced as an extra.
        names = (*before, *_EXPORTED_FIELDS, *after, "service", "covered")
        rows = ([_exported(name, line[name]) for name in names] for line in found)
        output.print_table(names, rows, csv=csv, empty=empty)
        return
    output.print_table(
        [*before, "owner", "name", "kind", Column(name="what", text=True), "quantity", "price", "amount"],
        (
            [
                *(line[name] for name in (*before, "owner")),
                _display_name(line),
                line["kind"],
                _describe_item(line),
                f"{line['quantity']} {line['unit']}" if line["unit"] else "",
                f"{line['price']}/{line['per']}" if line["price"] else "",
                line["amount"],
            ]
            for line in found
        ),
        order=("amount", *before, "name", "kind", "owner", "quantity", "what", "price"),
        wide=wide,
        empty=empty,
    )


def _display_name(line: Mapping[str, Any]) -> str:
    """Return the line's name. Without one, return the start of the resource's id, except for a credit."""
    if line["name"]:
        return str(line["name"])
    return "" if line["kind"] == "credit" else str(line["resource_id"][:13])


def _describe_item(line: Mapping[str, Any]) -> str:
    if line["kind"] != "instance" or line["item"]:
        return str(line["item"])
    sizes = f"{format_size(line['memory_bytes'])}, {format_size(line['disk_bytes'])} disk"
    return f"{output.pluralize(line['vcpus'], 'vCPU')}, {sizes}"
