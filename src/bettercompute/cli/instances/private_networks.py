"""What `better-compute networks` does with `--private`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Any

import typer

from bettercompute.api_access.requests import with_query
from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances.changes import send_each
from bettercompute.cli.instances.options import drop_unset_fields, split_comma_values
from bettercompute.cli.instances.views import labels_of
from bettercompute.cli.options import Api, Json

__all__ = ["Owner", "Private", "add", "print_list", "remove", "show"]

Private = Annotated[bool, typer.Option("--private", help="A customer's private network instead of a pool.")]
Owner = Annotated[str | None, typer.Option(help="The customer who owns the private network.")]
Mtu = Annotated[
    int | None,
    typer.Option(metavar="BYTES", help="A private network's MTU. Default: 1350, or less if a host's uplink needs it."),
]
AllocationPools = Annotated[
    list[str] | None,
    typer.Option(
        "--allocation-pool", metavar="FIRST-LAST", help="What a private network gives out; may be repeated, or `none`."
    ),
]

_PATH = "private-networks"


def add(
    client: ApiClient,
    name: str,
    ranges: Sequence[str],
    *,
    owner: str | None,
    over_quota: bool,
    json: bool,
    mtu: int | None = None,
    labelled: Mapping[str, Any] | None = None,
    filtered: bool = False,
    settings: Mapping[str, Any] | None = None,
) -> None:
    """Add a private network.

    `labelled` has the request's fields for the title and the labels. `settings` comes from `network_settings_fields`.
    """
    if len(ranges) > 1:
        raise typer.BadParameter("a private network has one range: give --range once, as in --range 10.0.0.0/24")
    ip_range = next(iter(ranges), None)
    request = drop_unset_fields(
        {"name": name, "range": ip_range, "owner": owner, "over_quota": over_quota or None, "mtu": mtu}
    )
    request |= drop_unset_fields({"filtered": filtered or None})
    network = client.post(path_of(_PATH), {**request, **(labelled or {}), **(settings or {})})
    _print_changed(network, owner=owner, json=json)


def network_settings_fields(
    nameservers: list[str] | None, pools: list[str] | None, within: str | None = None, gateway: str | None = None
) -> dict[str, Any]:
    """Return the fields for --nameserver, --allocation-pool, --range and --gateway.

    `within` is the value of --range. An empty value in the result resets that setting.
    """
    return drop_unset_fields(
        {
            "nameservers": [] if nameservers == ["default"] else split_comma_values(nameservers),
            "allocation_pools": [] if pools == ["none"] else split_comma_values(pools),
            "gateway": gateway,
            "range": "" if within == "none" else within or None,
        }
    )


def change(client: ApiClient, name: str, settings: dict[str, Any], *, owner: str | None, json: bool) -> None:
    """Change a private network."""
    _print_changed(client.patch(with_query(path_of(_PATH, name), owner=owner), settings), owner=owner, json=json)


def recover(
    network_id: Annotated[str, typer.Argument(metavar="ID", help="Its id, as `recovery list` shows it.")],
    owner: Owner = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """After a database restore, bring a private network back with its id and the members that hosts report."""
    network = ApiClient.from_environment(api).post(with_query(path_of(_PATH, network_id, "recover"), owner=owner), {})
    if json:
        output.print_json(network)
    else:
        members = output.pluralize(network["addresses_used"], "member")
        output.console.print(f"{network['name']}: {network['range']}; {members}")


def print_list(client: ApiClient, *, owner: str | None, json: bool, wide: bool) -> None:
    """List private networks."""
    found = client.pages(path_of(_PATH), **drop_unset_fields({"owner": owner}))
    if json:
        output.print_json_lines(found)
        return
    fields = ("name", "owner", "addresses_used", "addresses_total", "range", "title")
    output.print_table(
        ("name", "owner", "used", "total", "range", "title"),
        ([network.get(field) for field in fields] for network in found),
        wide=wide,
        empty="no private networks: `better-compute networks add NAME --private --range 10.0.0.0/24` adds one",
    )


def show(client: ApiClient, name: str, *, owner: str | None, json: bool) -> None:
    """Show a private network."""
    network: dict[str, Any] = client.get(path_of(_PATH, name), **drop_unset_fields({"owner": owner}))
    if json:
        output.print_json(network)
        return
    output.print_facts(
        {
            **{fact: network.get(fact) for fact in ("name", "title", "owner", "range", "mtu")},
            "filtered": "yes" if network.get("filtered") else "no",
            "subnets": "\n".join(map(_describe_subnet, network.get("subnets", ()))),
            "labels": "\n".join(labels_of(network)),
            "addresses": f"{network['addresses_used']:,} of {network['addresses_total']:,} in use",
            "members": "\n".join(f"{member['address']}  {member['name']}" for member in network["members"]),
        }
    )


def remove(client: ApiClient, names: Sequence[str], *, owner: str | None, json: bool, cascade: bool = False) -> None:
    """Remove private networks."""

    def remove_one(name: str) -> None:
        client.delete(with_query(path_of(_PATH, name), owner=owner, cascade="true" if cascade else None))
        if json:
            output.print_json({"name": name, "removed": True})
        else:
            output.console.print(f"{name}: removed")

    _, exit_code = send_each(names, remove_one)
    if exit_code:
        raise typer.Exit(exit_code)


def _describe_subnet(subnet: Mapping[str, Any]) -> str:
    settings = {"gives out": subnet["allocation_pools"], "name servers": subnet["nameservers"]}
    if (gateway := subnet.get("gateway")) is not None:
        settings["gateway"] = [gateway or "none"]
    return "; ".join([subnet["range"], *(f"{name} {', '.join(texts)}" for name, texts in settings.items() if texts)])


def _print_changed(network: Mapping[str, Any], *, owner: str | None, json: bool) -> None:
    name = network["name"]
    owner_option = f" --owner {owner}" if owner else ""
    if json:
        output.print_json(network)
    elif network["range"]:
        subnets = network.get("subnets", [network])  # an older API has only the network's one `range`
        ranges = ", ".join(subnet["range"] for subnet in subnets)
        output.console.print(f"{name}: {ranges}; addresses for {network['addresses_total']:,} instances")
        output.note(f"next: better-compute instances create NAME --image IMAGE{owner_option} --join {name}")
    else:
        output.console.print(f"{name}: no range, so no instance can join it")
        output.note(f"next: better-compute networks set {name} --private{owner_option} --range 10.0.0.0/24")
