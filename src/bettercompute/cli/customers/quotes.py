"""`better-compute quotes`: what a request would cost."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances import booking_options, options
from bettercompute.cli.instances.options import Instance, split_comma_values
from bettercompute.cli.options import Api, Json
from bettercompute.cli.times import local, parse_future
from bettercompute.text.quantities import format_bit_rate, format_traffic

__all__: list[str] = []

app = typer.Typer(no_args_is_help=True, help="What an order or a change would cost.")

_Plan = Annotated[str | None, typer.Option(help="As `plans list` shows it.")]


@app.command()
def order(
    plan: _Plan = None,
    image: Annotated[str | None, typer.Option(help="An image or a backup, which may bring licences.")] = None,
    iso: options.Isos = None,
    volumes: options.Volumes = None,
    publish: options.Publish = None,
    backups: options.Backups = None,
    owner: Annotated[str | None, typer.Option(help="The customer whose images it may use.")] = None,
    vcpus: options.Vcpus = None,
    memory: options.Memory = None,
    disk: options.Disk = None,
    network: options.Network = None,
    gpus: Annotated[int | None, typer.Option(min=1, metavar="N", help="The number of GPUs, without a plan.")] = None,
    gpu_model: Annotated[str | None, typer.Option(metavar="MODEL", help="The full name of their model.")] = None,
    api: Api = None,
    json: Json = False,
    boot_disk: options.BootDisk = None,
) -> None:
    """Show what `instances create` would cost with these options.

    \b
    Example:
      better-compute quotes order --plan small --image debian-12 --volume 100GiB --backups
    """
    quote = ApiClient.from_environment(api).get(
        "/v1/quotes/order",
        plan=plan,
        image=image,
        isos=split_comma_values(iso),
        volumes=list(map(str, volumes or ())),
        publish=split_comma_values(publish),
        backups=backups,
        owner=owner,
        vcpus=vcpus,
        memory_bytes=memory,
        disk_bytes=disk,
        network=network,
        gpus=gpus,
        gpu_model=gpu_model,
        boot_disk_bytes=boot_disk,
    )
    _show(quote, json=json)


@app.command("instance")
def quote_instance(
    instance: Instance,
    plan: _Plan = None,
    volumes: options.Volumes = None,
    grow_volume: Annotated[list[str] | None, typer.Option(metavar="ID=SIZE", help="With a larger volume.")] = None,
    remove_volume: Annotated[list[str] | None, typer.Option(metavar="ID", help="Without this volume.")] = None,
    publish: options.Publish = None,
    unpublish: Annotated[list[str] | None, typer.Option(metavar="tcp/PORT", help="Without this public port.")] = None,
    backups: options.Backups = None,
    snapshot: Annotated[bool, typer.Option("--snapshot", help="With one more snapshot.")] = False,
    iso: options.Isos = None,
    image: Annotated[str | None, typer.Option(help="After a rebuild from this image or backup.")] = None,
    rebuild: Annotated[bool, typer.Option("--rebuild", help="After a rebuild from --iso, or its own image.")] = False,
    restore_volumes: Annotated[bool, typer.Option("--restore-volumes", help="With the backup's volumes.")] = False,
    rescue_image: Annotated[str | None, typer.Option(metavar="IMAGE", help="After a rescue with this image.")] = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Show what an instance costs, or would cost after a change.

    \b
    Examples:
      better-compute quotes instance web-1 --plan large
      better-compute quotes instance web-1 --iso win-2025
    """
    quote = ApiClient.from_environment(api).get(
        path_of("instances", instance, "quote"),
        plan=plan,
        add_volumes=list(map(str, volumes or ())),
        grow_volumes=[f"{volume_id}={size}" for volume_id, size in map(options.volume_size, grow_volume or ())],
        remove_volumes=split_comma_values(remove_volume),
        publish=split_comma_values(publish),
        unpublish=split_comma_values(unpublish),
        backups=backups,
        snapshot=snapshot or None,
        isos=split_comma_values(iso),
        image=image,
        rebuild=rebuild or None,
        restore_volumes=restore_volumes or None,
        rescue_image=rescue_image,
    )
    _show(quote, json=json, with_change=True)


@app.command()
def address(
    ipv6: Annotated[bool, typer.Option("--ipv6", help="An IPv6 prefix.")] = False, api: Api = None, json: Json = False
) -> None:
    """Show what a floating IP address would cost."""
    _show(ApiClient.from_environment(api).get("/v1/quotes/address", version=6 if ipv6 else 4), json=json)


@app.command()
def network(api: Api = None, json: Json = False) -> None:
    """Show what a private network would cost."""
    _show(ApiClient.from_environment(api).get("/v1/quotes/private-network"), json=json)


@app.command("booking")
def quote_booking(
    gpus: Annotated[int, typer.Option(metavar="N", help="GPUs, or MIG instances, on each node.")],
    until: Annotated[str, typer.Option(metavar="TIME", help=booking_options.UNTIL_HELP)],
    start: booking_options.Start = None,
    nodes: booking_options.Nodes = None,
    model: booking_options.Model = None,
    site: booking_options.Site = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Show what `bookings create` would cost with these options, and when the GPUs are free.

    \b
    Example:
      better-compute quotes booking --gpus 8 --gpu-model H100 --until 4h
    """
    query = booking_options.parse_booking_period(start, until) | {
        "gpus": gpus,
        "nodes": nodes,
        "model": model,
        "site": site,
    }
    _show_booking(ApiClient.from_environment(api).get("/v1/quotes/booking", **query), json=json)


@app.command()
def extension(
    booking: Annotated[str, typer.Argument(help="A booking's id, or a unique prefix.")],
    until: Annotated[
        str, typer.Option(metavar="TIME", help="The new end: a time, or a duration after the present end, such as 4h.")
    ],
    api: Api = None,
    json: Json = False,
) -> None:
    """Show what `bookings extend` would cost.

    \b
    Example:
      better-compute quotes extension 0199c2f4-5a1e --until 2d
    """
    client = ApiClient.from_environment(api)
    found = client.get(path_of("bookings", booking))
    ends_at = parse_future(until, after=datetime.fromisoformat(found["ends_at"]), option="--until").isoformat()
    _show_booking(client.get(path_of("bookings", found["booking_id"], "quote"), ends_at=ends_at), json=json)


@app.command()
def server(
    name: Annotated[str, typer.Argument(help="As `servers list` shows it.")], api: Api = None, json: Json = False
) -> None:
    """Show what a rented server costs."""
    _show(ApiClient.from_environment(api).get(path_of("servers", name, "quote")), json=json)


def _show_booking(quote: Mapping[str, Any], *, json: bool) -> None:
    if json:
        output.print_json(quote)
        return
    if quote["postponed"]:
        output.note("the GPUs are not free at that time; this is the next free time")
    currency = quote["currency"]
    facts = {
        "GPUs": f"{quote['total_gpus']} {quote['model']}",
        "from": local(quote["starts_at"]),
        "until": local(quote["ends_at"]),
        "price": f"{quote['price']} {currency} for a GPU and an hour" if quote["price"] else "none",
        "total": f"{quote['amount']} {currency}",
    }
    # For an extension, `amount` is the whole booking's cost, and `amount_change` what the extension adds to it.
    if quote["amount_change"] != quote["amount"]:
        facts["change"] = f"+{quote['amount_change']} {currency}"
    output.print_facts(facts)


def _show(quote: Mapping[str, Any], *, json: bool, with_change: bool = False) -> None:
    if json:
        output.print_json(quote)
        return
    currency = quote["currency"]
    rows = [
        [
            f"{line['kind']} {line['item']}".strip(),
            f"{Decimal(line['quantity']).normalize():f} {line['unit']}".strip(),
            line["hourly"],
            line["monthly"],
        ]
        for line in quote["lines"]
    ]
    # An incomplete quote covers only what is billed on top of the order, such as licences, so it has no total.
    rows.append(["total" if quote["complete"] else "all licences", "", quote["hourly"], quote["monthly"]])
    changes = [Decimal(quote[name]) for name in ("hourly_change", "monthly_change")]
    if with_change and any(changes):
        rows.append(["change", "", *(f"{amount:+f}" for amount in changes)])
    output.print_table(["item", "quantity", f"{currency}/hour", f"{currency}/month"], rows, wide=True, empty="")
    for rate in quote["usage"]:
        output.console.print(_describe_usage_rate(rate, currency), markup=False)


def _describe_usage_rate(rate: Mapping[str, Any], currency: str) -> str:
    """Describe a rate that is billed by usage: either stored backups or outgoing traffic."""
    price = rate["price"] and f"{rate['price']} {currency}"
    if rate["kind"] == "backup":
        return f"stored backups: {price} for a GiB and a month" if price else "stored backups: free"
    overage = f"{price} for a TB" if price else "free"
    if throttle := rate["throttle_bits_per_second"]:
        overage = f"throttled to {format_bit_rate(throttle)}"
    included = f"{format_traffic(rate['included_bytes'])} a month included, then " if rate["included_bytes"] else ""
    return f"outgoing traffic: {included}{overage}"
