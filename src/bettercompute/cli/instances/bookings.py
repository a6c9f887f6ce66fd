"""`better-compute bookings`: reserve GPUs for a period of time.

A booking has one *allocation* for each of its nodes: the GPUs that it holds there, and the systemd slice in which the
customer's processes run. A *repair* replaces allocations whose node or GPUs have failed. `starts_at` and `ends_at` are
the actual period, and `booked_from` and `booked_until` the period that was booked. *Delivered* GPU-seconds are the
part of the booked ones in which the customer could use the GPUs.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping
from datetime import datetime, timedelta
from typing import Annotated, Any

import typer

from bettercompute.cli import output, selector_hints
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.confirmation import Yes, confirm, should_prompt
from bettercompute.cli.instances import booking_options, clusters
from bettercompute.cli.instances.options import NoWait, OverQuota, Wait, drop_unset_fields, expand_names
from bettercompute.cli.instances.usage import parse_day
from bettercompute.cli.options import Api, Csv, Json, Selector, Wide
from bettercompute.cli.tables import Column
from bettercompute.cli.times import local, parse_future, relative
from bettercompute.cli.waiting import deadline, poll_until
from bettercompute.text.quantities import format_duration, format_size

__all__ = ["app"]

app = typer.Typer(no_args_is_help=True, help="GPU bookings: reserve GPUs for a period of time.")

_Booking = Mapping[str, Any]
_Id = Annotated[str, typer.Argument(help="A booking's id, or a unique prefix.")]
_NODES_SHOWN = 3
_REPAIR_HINT = "yes; an operator finds other GPUs with `better-compute bookings repair --dry-run`"
_SECONDS_FIELDS = ("booked_seconds", "delivered_seconds")


@app.command()
def create(
    gpus: Annotated[int, typer.Option(metavar="N", help="GPUs, or MIG instances, on each node.")],
    until: Annotated[str, typer.Option(metavar="TIME", help=booking_options.UNTIL_HELP)],
    start: booking_options.Start = None,
    nodes: booking_options.Nodes = None,
    model: booking_options.Model = None,
    vcpus: Annotated[int | None, typer.Option(metavar="N", help="CPUs on each node. Default: no limit.")] = None,
    memory: booking_options.Memory = None,
    binding: booking_options.Binding = None,
    node: Annotated[list[str] | None, typer.Option(help="Only these nodes; may be repeated, or gpu-[1-4].")] = None,
    selector: Selector = None,
    owner: Annotated[str | None, typer.Option(help="The customer who owns it.")] = None,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
    over_quota: OverQuota = False,
    site: booking_options.Site = None,
) -> None:
    """Book GPUs on one or more nodes: all of them or none.

    A time without a zone is local time. If the GPUs are not free, the error gives the next free time.

    The nodes are in one site and one fabric. If no fabric has enough nodes, a customer's request is refused, and an
    operator's spans several fabrics, with a warning.

    \b
    Examples:
      better-compute bookings create --gpus 8 --until 4h --owner acme --wait 30s
      better-compute bookings create --gpus 8 --nodes 4 --gpu-model H100 --from 2031-03-03 --until 2031-03-10
      better-compute bookings create --gpus 8 --nodes 2 --site fra --until 7d
      better-compute bookings create --gpus 1 --gpu-model 1g.10gb --vcpus 4 --memory 16GiB --until 18:00
    """
    request = booking_options.parse_booking_period(start, until) | drop_unset_fields(
        {
            "gpus": gpus,
            "nodes": nodes,
            "model": model,
            "vcpus": vcpus,
            "memory_bytes": memory,
            "binding": binding,
            "node_ids": expand_names(node) if node else None,
            "selector": selector,
            "site": site,
            "owner": owner,
            "over_quota": over_quota or None,
        }
    )
    client = ApiClient.from_environment(api)
    booking = _wait_and_print(client, selector_hints.post(client, "/v1/bookings", request), wait_ms=wait, json=json)
    if not json:
        output.note(f"next: better-compute bookings show {booking['booking_id']}")


@app.command()
def sites(api: Api = None, json: Json = False, wide: Wide = False, csv: Csv = False) -> None:
    """List the sites in which GPUs can be booked, with their models.

    \b
    Example:
      better-compute bookings sites
    """
    output.check_one_format(json=json, csv=csv)
    found = ApiClient.from_environment(api).pages("/v1/booking-sites")
    if json:
        output.print_json_lines(found)
        return
    output.print_table(
        ["site", Column(name="models", text=True)],
        ([site["site"], ", ".join(site["models"])] for site in found),
        wide=wide,
        csv=csv,
        empty="no site has GPUs to book",
    )


@app.command("list")
def list_bookings(
    owner: Annotated[str | None, typer.Option(help="Only this customer's.")] = None,
    node: Annotated[str | None, typer.Option(help="Only those on this node.")] = None,
    state: Annotated[str | None, typer.Option(help="Only booked, waiting, active, ending or ended ones.")] = None,
    start: Annotated[
        str | None, typer.Option("--since", "--from", metavar="TIME", help="Only those that end later.")
    ] = None,
    until: Annotated[str | None, typer.Option(metavar="TIME", help="Only those that start earlier.")] = None,
    everything: Annotated[bool, typer.Option("--past", "--all", help="Also those that have ended.")] = False,
    api: Api = None,
    json: Json = False,
    wide: Wide = False,
    csv: Csv = False,
) -> None:
    """List bookings by their start.

    \b
    Example:
      better-compute bookings list --owner acme --since 2031-03-01 --until 2031-04-01
    """
    output.check_one_format(json=json, csv=csv)
    times = booking_options.parse_given_times(start, until)
    filters = drop_unset_fields({"owner": owner, "node_id": node, "state": state, "from": times.get("starts_at")})
    filters |= drop_unset_fields({"until": times.get("ends_at")})
    found = ApiClient.from_environment(api).pages("/v1/bookings", **filters, all=everything or None)
    ordered = sorted(found, key=lambda booking: booking["starts_at"])
    if json:
        output.print_json_lines(ordered)
        return
    if csv:
        _print_csv(ordered)
        return
    # Every command accepts an id prefix. The first 18 characters of a UUIDv7 hold its time in ms and 12 random bits.
    booking_id = Column(name="id", show=lambda full_id: full_id if wide else full_id[:18])
    output.print_table(
        [
            booking_id,
            Column(name="state", state=True),
            Column(name="notes", text=True),
            "owner",
            "gpus",
            "from",
            "until",
            "nodes",
        ],
        (
            [
                booking["booking_id"],
                booking["state"],
                ", ".join(_notes(booking)),
                booking["owner"],
                _gpus(booking),
                _with_zone(booking["starts_at"]),
                _with_zone(_shown_end(booking)),
                _nodes(booking),
            ]
            for booking in ordered
        ),
        order=["id", "state", "owner", "from", "until", "notes", "gpus"],
        wide=wide,
        empty="no booking matches" if filters else "no bookings: `better-compute bookings create` makes one",
    )


def _print_csv(bookings: Iterable[_Booking]) -> None:
    """Print bookings as CSV for billing, with the exact times and full node lists that the normal table shortens."""
    fields = ("booking_id", "state", "owner", "gpus", "model", "starts_at", "ends_at")
    billing_fields = ("total_gpus", "booked_from", "booked_until", *_SECONDS_FIELDS)
    output.print_table(
        (*fields, "nodes", "node_ids", "notes", *billing_fields),
        (
            [
                *(booking[name] for name in fields),
                len(booking["node_ids"]),
                " ".join(booking["node_ids"]),
                ", ".join(_notes(booking)),
                *(booking.get(name) for name in billing_fields),
            ]
            for booking in bookings
        ),
        empty="",
        csv=True,
    )


@app.command()
def show(booking: _Id, api: Api = None, json: Json = False) -> None:
    """Show a booking, and for each node its GPUs, its slice and the `docker run` line."""
    found = ApiClient.from_environment(api).get(path_of("bookings", booking))
    if json:
        output.print_json(found)
        return
    creator = found["created_by"]
    output.print_facts(
        {
            "id": found["booking_id"],
            "state": f"{found['state']} since {_dated(found['state_since'])}",
            "at risk": _REPAIR_HINT if found["at_risk"] else "",
            "owner": found["owner"],
            "from": _dated(found["starts_at"]),
            "until": _dated(_shown_end(found)),
            "was booked": _original_period(found),
            "gpus": _gpus(found),
            "site": ", ".join(found.get("sites", ())),
            "delivered": _delivered(found),
            "vcpus": found["vcpus"] or "",
            "memory": format_size(found["memory_bytes"]) if found["memory_bytes"] else "",
            "binding": found["binding"],
            "created": f"{_dated(found['created_at'])}{f' by {creator}' if creator else ''}",
        }
    )
    output.print_warnings(found)
    for allocation in found["allocations"]:
        output.console.print("")
        repeats_only_site = [allocation.get("site")] == found.get("sites")
        output.print_facts(
            {
                "node": allocation["node_id"],
                "site": "" if repeats_only_site else allocation.get("site", ""),
                "state": allocation["state"] + (", replaced by a repair" if allocation["replaced_by"] else ""),
                "reason": _cause(allocation),
                "risk": allocation["risk"],
                "devices": ", ".join(allocation["device_ids"]),
                "out of service": ", ".join(allocation.get("faulty_device_ids", ())),
                "handed over": allocation.get("handed_over_at") and _dated(allocation["handed_over_at"]),
                "outages": "; ".join(_outage(outage, allocation) for outage in allocation.get("outages", ())),
                "slice": allocation["slice"] or "none: its daemon is too old to enforce a booking",
            }
        )
        if allocation["docker_run"]:
            # On a line of its own and not wrapped, so that it can be copied.
            output.print_output(f"{allocation['docker_run']} IMAGE\n")
        elif allocation.get("systemd_run"):
            output.note(
                f"there is no `docker run` line: the CDI specification of {allocation['node_id'] or 'its node'} "
                "is out of date"
            )
        if allocation.get("systemd_run"):
            output.print_output(f"{allocation['systemd_run']} PROGRAM\n")
    is_customer_view = not any(allocation["node_id"] for allocation in found["allocations"])  # the API hides node ids
    if found["state"] != "ended" and is_customer_view:
        create_command = (
            f"better-compute instances create NAME --booking {found['booking_id']} --plan PLAN --image IMAGE"
        )
        output.note(f"with self-service, this gives you a virtual machine with these GPUs: {create_command}")


@app.command()
def extend(
    booking: _Id,
    until: Annotated[
        str, typer.Option(metavar="TIME", help="The new end: a time, or a duration after the present end, such as 4h.")
    ],
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Extend a booking on the same GPUs, if they are free or later bookings can use other GPUs.

    \b
    Example:
      better-compute bookings extend 0199c2f4-5a1e --until 2d
    """
    client = ApiClient.from_environment(api)
    found = client.get(path_of("bookings", booking))
    ends_at = parse_future(until, after=datetime.fromisoformat(found["ends_at"]), option="--until").isoformat()
    extended = client.post(path_of("bookings", found["booking_id"], "extend"), {"ends_at": ends_at})
    _wait_and_print(client, extended, wait_ms=None, json=json)


@app.command()
def end(booking: _Id, yes: Yes = False, wait: Wait = None, api: Api = None, json: Json = False) -> None:
    """End a booking now, or cancel one that has not begun.

    Its nodes kill the customer's processes and clean the GPUs.

    \b
    Example:
      better-compute bookings end 0199c2f4-5a1e --wait 2m
    """
    client = ApiClient.from_environment(api)
    if should_prompt(yes=yes):
        found = client.get(path_of("bookings", booking))
        confirm(f"This ends the booking and kills its processes:\n  {_summary(found)}")
    ended = client.post(path_of("bookings", booking, "end"), {})
    _wait_and_print(client, ended, wanted="ended", transient=("ending",), wait_ms=wait, json=json)


@app.command()
def repair(
    booking: _Id,
    replace: Annotated[
        list[str] | None,
        typer.Option(metavar="NODE", help="Replace these nodes. Default: those that are offline, lost or at risk."),
    ] = None,
    node: Annotated[
        list[str] | None,
        typer.Option(help="Use only these new nodes; may be repeated, or gpu-[1-4]. Default: the closest ones."),
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show where it would go and what would be lost.")] = False,
    yes: Yes = False,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Replace a booking's failed nodes or GPUs for the rest of its time. Processes and files are not migrated.

    \b
    Examples:
      better-compute bookings repair 0199c2f4-5a1e --dry-run
      better-compute bookings repair 0199c2f4-5a1e --replace gpu-07 --wait 2m
    """
    client, path = ApiClient.from_environment(api), path_of("bookings", booking, "repair")
    request = drop_unset_fields({"replace": expand_names(replace) if replace else None})
    if node:
        named = expand_names(node)
        # An older control plane knows only `node_id`.
        request |= {"node_id": named[0]} if len(named) == 1 else {"node_ids": named}
    if dry_run or should_prompt(yes=yes):
        plan = client.post(path, request | {"dry_run": True})
        output.print_warnings(plan)
        if dry_run:
            if json:
                output.print_json(plan)
            else:
                output.console.print(_describe_repair(plan, "would move"))
            return
        confirm(_describe_repair(plan, "will move"))
        # Replace only the nodes that were shown, even if another node fails while the prompt is open.
        request["replace"] = [move["from_node_id"] for move in plan["moves"]]
    done = client.post(path, request)
    if not json:
        output.console.print(_describe_repair(done, "has moved"))
    _wait_and_print(client, done["booking"], wait_ms=wait, json=json)


@app.command()
def usage(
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
    """Print booked and delivered GPU-seconds by customer and model in a period.

    \b
    Example, for November:
      better-compute bookings usage --since 2026-11 --until 2026-12 --daily --csv
    """
    output.check_one_format(json=json, csv=csv)
    keys = ("day", "owner", "model") if daily else ("owner", "model")
    sums: dict[tuple[str, ...], dict[str, Any]] = {}
    for day in ApiClient.from_environment(api).pages("/v1/booking-usage", owner=owner, until=until, **{"from": first}):
        group = {name: day[name] for name in keys}
        total = sums.setdefault(tuple(group.values()), group | dict.fromkeys(_SECONDS_FIELDS, 0))
        for name in _SECONDS_FIELDS:
            total[name] += day[name]
    rows = [sums[key] for key in sorted(sums)]
    if json:
        output.print_json_lines(rows)
        return
    in_hours = [Column(name=f"{name.removesuffix('_seconds')} gpu-hours", show=_hours) for name in _SECONDS_FIELDS]
    output.print_table(
        [*keys, *(in_hours if output.on_terminal() and not csv else _SECONDS_FIELDS)],
        (list(row.values()) for row in rows),
        wide=wide,
        csv=csv,
        empty="nothing was booked in this period",
    )


app.command("create-cluster")(clusters.create)
app.command("show-cluster")(clusters.show)
app.command("delete-cluster")(clusters.delete)


def _wait_and_print(
    client: ApiClient,
    booking: _Booking,
    *,
    wanted: str = "active",
    transient: Collection[str] = ("booked", "waiting"),
    wait_ms: int | None,
    json: bool,
) -> _Booking:
    """Print the booking. With `wait_ms`, first wait while its state is `transient`, and fail unless it is `wanted`."""
    booking_id, first_answer = booking["booking_id"], booking
    # Do not wait for a booking that starts only after the wait would have ended.
    starts_in_ms = (datetime.fromisoformat(booking["starts_at"]).timestamp() - time.time()) * 1000
    if wait_ms is not None and booking["state"] == "booked" and starts_in_ms > wait_ms:
        wait_ms = None
    try:
        if wait_ms is not None:
            path = path_of("bookings", booking_id)
            booking = poll_until(
                lambda: client.get(path), lambda latest: latest["state"] not in transient, until_s=deadline(wait_ms)
            )
    finally:  # the user needs the booking's id even if the wait fails
        if json:
            output.print_json(booking)
        else:
            output.console.print(_summary(booking))
        if wanted == "active":  # warnings about its placement do not matter for a booking that is being ended
            output.print_warnings(first_answer)
    if wait_ms is not None and booking["state"] != wanted:
        cause = f" ({_cause(booking)})" if booking["reason"] else ""
        if booking["state"] not in transient:
            output.fail(
                f"the booking is {booking['state']}{cause}: its time is over, or a later request has changed it"
            )
        output.fail(
            f"the booking is still {booking['state']} after {format_duration(wait_ms)}{cause}; the work goes on, and "
            f"`better-compute bookings show {booking_id}` tells how it ends"
        )
    return booking


def _summary(booking: _Booking) -> str:
    owner = f" for {booking['owner']}" if booking["owner"] else ""
    state, start, until = booking["state"], booking["starts_at"], _shown_end(booking)
    if booking["reason"] == "cancelled":  # it never began, so show the period that was booked
        state, start, until = "cancelled", booking["booked_from"], booking["booked_until"]
    start_zone, end_zone = (datetime.fromisoformat(moment).astimezone().tzname() for moment in (start, until))
    shown_start = local(start) if start_zone == end_zone else f"{local(start)} {start_zone}"
    nodes = _nodes(booking)
    on_nodes = f" on {nodes}" if nodes else ""
    period = f"{shown_start} to {local(until)} {end_zone}"
    return f"{booking['booking_id']}: {state}, {_gpus(booking)}{on_nodes}{owner}, {period}"


def _shown_end(booking: _Booking) -> str:
    """Return the booking's end time.

    A future end is rounded up to a whole second, so that the printed time is a valid start for the next booking.
    """
    moment = datetime.fromisoformat(booking["ends_at"])
    if booking["state"] not in {"ending", "ended"} and moment.microsecond:
        moment = moment.replace(microsecond=0) + timedelta(seconds=1)
    return moment.isoformat()


def _describe_repair(plan: Mapping[str, Any], verb: str) -> str:
    moves = [
        f"the booking {verb} from {move['from_node_id']} to "
        f"{'other GPUs there' if move['node_id'] == move['from_node_id'] else move['node_id']} "
        f"({', '.join(move['device_ids'])})"
        for move in plan["moves"]
    ]
    # `loses` has a sentence for each thing that the customer loses by the repair.
    return "\n".join([*moves, *plan["loses"]])


def _gpus(booking: _Booking) -> str:
    nodes, per_node = len(booking["node_ids"]), booking["gpus"]
    count = f"{nodes} x {per_node}" if nodes > 1 else per_node
    # Show only the total if it is not the product, as for a customer, who sees no node ids.
    if (total := booking.get("total_gpus")) and total != nodes * per_node:
        count = total
    return output.one_line(f"{count} {booking['model'] or 'GPUs'}")


def _with_zone(moment: str) -> str:
    return f"{local(moment)} {datetime.fromisoformat(moment).astimezone().tzname()}"


def _dated(moment: str) -> str:
    return f"{_with_zone(moment)} ({relative(moment)})"


def _hours(seconds: int) -> str:
    return f"{seconds / 3600:,.2f}"


def _original_period(booking: _Booking) -> str:
    """Describe the period that was booked, if the booking's actual end differs from it."""
    until = booking.get("booked_until")
    if until in {None, booking["ends_at"]}:
        return ""
    return f"from {_with_zone(booking['booked_from'])} until {_with_zone(until)}"


def _delivered(booking: _Booking) -> str:
    booked_s, delivered_s = (booking.get(name, 0) for name in _SECONDS_FIELDS)
    return f"{delivered_s:,} of {booked_s:,} GPU-seconds" if booked_s else ""


def _outage(outage: Mapping[str, Any], allocation: Mapping[str, Any]) -> str:
    # An outage that was never resolved ends with its allocation.
    until = outage["until"] or (allocation["ends_at"] if allocation["state"] in {"ending", "ended"} else None)
    span = f"from {local(outage['since'])} to {_with_zone(until)}" if until else f"since {_with_zone(outage['since'])}"
    return f"{outage['device_id'] or 'all GPUs'} {span}"


def _nodes(booking: _Booking) -> str:
    node_ids = booking["node_ids"]
    and_more = f" and {len(node_ids) - _NODES_SHOWN} more" if len(node_ids) > _NODES_SHOWN else ""
    return ", ".join(node_ids[:_NODES_SHOWN]) + and_more


def _cause(record: Mapping[str, Any]) -> str:
    """Return why a booking or an allocation is in its state."""
    return output.one_line(": ".join(filter(None, (record["reason"], record["message"]))))


def _notes(booking: _Booking) -> list[str]:
    risks = [f"at risk: {allocation['risk']}" for allocation in booking["allocations"] if allocation["risk"]]
    # A booking has `warnings` if its nodes are split across several locations, such as network fabrics.
    notes = [risks[0] if risks else booking["reason"], "split" if booking.get("warnings") else ""]
    return [note for note in notes if note]
