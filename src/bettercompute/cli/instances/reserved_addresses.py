"""`better-compute reserved-addresses`: private IP addresses that outlive instances."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances import labels
from bettercompute.cli.instances.changes import remove_each
from bettercompute.cli.instances.options import drop_unset_fields, split_comma_values
from bettercompute.cli.instances.private_networks import Owner
from bettercompute.cli.options import Api, Json, Wide

__all__: list[str] = []

app = typer.Typer(no_args_is_help=True, help="Private IP addresses that outlive instances.")

_PATH = "reserved-addresses"


@app.command()
def add(
    wish: Annotated[str, typer.Argument(metavar="NETWORK[=ADDRESS]", help="Default: the lowest free address.")],
    firewall: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="For instances ordered with it; may be repeated.")
    ] = None,
    title: labels.Title = None,
    owner: Owner = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Reserve an IP address of a private network.

    \b
    Example:
      better-compute reserved-addresses add backend=10.0.0.5 --owner acme
    """
    network, _, address = wish.partition("=")
    request = {
        "network": network,
        "address": address,
        "firewalls": split_comma_values(firewall),
        "title": title,
        "owner": owner,
    }
    added = ApiClient.from_environment(api).post(path_of(_PATH), drop_unset_fields(request))
    if json:
        output.print_json(added)
    else:
        output.console.print(f"{added['address']}: reserved for --join {_join_value(added)}")


@app.command("list")
def list_addresses(owner: Owner = None, api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List reserved addresses, and the instances that have them."""
    found = ApiClient.from_environment(api).pages(path_of(_PATH), owner=owner)
    if json:
        output.print_json_lines(found)
    else:
        rows = (
            [reservation[field] for field in ("network", "address", "owner", "instance_id", "title")]
            for reservation in found
        )
        empty = "no reserved addresses: `better-compute reserved-addresses add NETWORK` adds one"
        output.print_table(("network", "address", "owner", "instance", "title"), rows, wide=wide, empty=empty)


@app.command()
def remove(
    wish: Annotated[str, typer.Argument(metavar="NETWORK=ADDRESS", help="Such as backend=10.0.0.5.")],
    owner: Owner = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Free a reserved address that no instance has."""
    client = ApiClient.from_environment(api)
    found = [
        reservation["reservation_id"]
        for reservation in client.pages(path_of(_PATH), owner=owner)
        if _join_value(reservation) == wish.lower()
    ]
    if not found:
        raise typer.BadParameter(f"{wish!r} is not reserved: see `better-compute reserved-addresses list`")
    if len(found) > 1:
        raise typer.BadParameter(f"several owners have reserved {wish}: add --owner")
    remove_each(client, _PATH, found, json=json)


def _join_value(reservation: dict[str, Any]) -> str:
    """Return `NETWORK=ADDRESS`, as `instances create --join` takes it."""
    return f"{reservation['network']}={reservation['address']}"
