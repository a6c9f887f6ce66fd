"""`better-compute routers`: outbound NAT for private-only instances."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from bettercompute.api_access.requests import with_query
from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances.changes import remove_each
from bettercompute.cli.instances.options import drop_unset_fields
from bettercompute.cli.instances.private_networks import Owner
from bettercompute.cli.options import Api, Json, Wide

__all__: list[str] = []

app = typer.Typer(no_args_is_help=True, help="Outbound NAT for private-only instances.")

_PATH = "routers"
_COLUMNS = ("name", "owner", "network", "nat", "title")
_Name = Annotated[str, typer.Argument(help="The router's name.")]
_Network = Annotated[str | None, typer.Option(metavar="NAME", help="Its private network, or `none`.")]


@app.command()
def add(name: _Name, network: _Network = None, owner: Owner = None, api: Api = None, json: Json = False) -> None:
    """Add a router, by which the private-only members of a network reach the internet.

    \b
    Example:
      better-compute routers add out --network backend --owner acme
    """
    request = drop_unset_fields({"name": name, "network": "" if network == "none" else network, "owner": owner})
    _print(ApiClient.from_environment(api).post(path_of(_PATH), request), json=json)


@app.command("list")
def list_routers(owner: Owner = None, api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List routers."""
    found = ApiClient.from_environment(api).pages(path_of(_PATH), owner=owner)
    if json:
        output.print_json_lines(found)
    else:
        empty = "no routers: `better-compute routers add NAME --network NETWORK` adds one"
        output.print_table(_COLUMNS, map(_row, found), wide=wide, empty=empty)


@app.command("set")
def set_router(
    name: _Name,
    network: _Network = None,
    subnet: Annotated[str | None, typer.Option(metavar="CIDR", help="Attach or detach only this subnet.")] = None,
    nat: Annotated[bool | None, typer.Option("--nat/--no-nat", help="Whether it lets anything out.")] = None,
    owner: Owner = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Attach or detach a router, or switch it off. No guest is restarted."""
    request = drop_unset_fields({"network": "" if network == "none" else network, "subnet": subnet, "nat": nat})
    if not request:
        raise typer.BadParameter("nothing to change: give --network, --nat or --no-nat")
    target = with_query(path_of(_PATH, name), owner=owner)
    _print(ApiClient.from_environment(api).patch(target, request), json=json)


@app.command()
def remove(
    name: Annotated[list[str], typer.Argument(help="Its name or id; one or several.")],
    owner: Owner = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Remove routers that have no network."""
    remove_each(ApiClient.from_environment(api), _PATH, name, json=json, **drop_unset_fields({"owner": owner}))


def _row(router: dict[str, Any]) -> list[str]:
    nat = "on" if router["nat"] else "off"
    return [
        router["name"],
        router["owner"],
        " ".join([router["network"] or "none", *router["ranges"]]),
        nat,
        router["title"],
    ]


def _print(router: dict[str, Any], *, json: bool) -> None:
    if json:
        output.print_json(router)
    else:
        output.print_facts(dict(zip(_COLUMNS, _row(router), strict=True)))
