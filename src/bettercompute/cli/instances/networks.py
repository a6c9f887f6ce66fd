"""`better-compute networks`: the pools that instances get their addresses from.

A pool is a network of the provider's, with public addresses or behind NAT. A private network belongs to one customer,
and `--private` or `--owner` passes a command on to `private_networks`. An allocation pool is not such a pool, but the
part of a private subnet from which addresses are given out. An old gateway is the gateway address that imported VMs
still have in their configuration, and which hosts therefore answer for.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Annotated, Any

import typer

from bettercompute.cli import output, selector_hints
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances import labels, private_networks
from bettercompute.cli.instances.changes import remove_each
from bettercompute.cli.instances.options import NoWait, OverQuota, drop_unset_fields, split_comma_values
from bettercompute.cli.instances.private_networks import Mtu, Owner, Private
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, refuse

__all__ = ["app"]

app = typer.Typer(no_args_is_help=True, help="IP address pools, and private networks.")

_NEEDS_PRIVATE_NETWORK = "only a private network has subnets and allocation pools: use --reserve, or add --private"
_ReverseDns = Annotated[
    str | None,
    typer.Option(metavar="PATTERN", help="Default PTR names, such as ip-{dashed-ip}.example.net, or `none`."),
]
_OldGateways = Annotated[
    list[str] | None,
    typer.Option(
        "--old-gateway",
        metavar="ADDRESS[/LENGTH]",
        help="The gateway that imported VMs have kept: one of each IP version, or `none`. Replaces both.",
    ),
]
_Reserve = Annotated[
    list[str] | None,
    typer.Option(
        "--reserve", metavar="CIDR|FIRST-LAST", help="Addresses that only --address gives out; may be repeated."
    ),
]


@app.command()
def add(
    name: Annotated[str, typer.Argument(help="The name for --network, such as public.")],
    ranges: Annotated[
        list[str] | None,
        typer.Option("--range", metavar="CIDR|FIRST-LAST", help="IPv4 or IPv6 addresses; may be repeated."),
    ] = None,
    nat: Annotated[
        bool, typer.Option("--nat", help="The addresses are private: VMs reach the internet by NAT on their host.")
    ] = False,
    selector: Annotated[
        str | None, typer.Option(help="The labels of the hosts that these addresses reach. Default: all hosts.")
    ] = None,
    nameservers: Annotated[
        list[str] | None,
        typer.Option("--nameserver", metavar="ADDRESS", help="A DNS server; may be repeated. Default: the host's."),
    ] = None,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
    private: Private = False,
    owner: Owner = None,
    over_quota: OverQuota = False,
    reverse_dns: _ReverseDns = None,
    public_ipv6: Annotated[bool, typer.Option("--public-ipv6", help="With --nat: only IPv4 is behind NAT.")] = False,
    mtu: Mtu = None,
    old_gateways: _OldGateways = None,
    reserve: _Reserve = None,
    title: labels.Title = None,
    label: labels.Labels = None,
    filtered: Annotated[bool, typer.Option("--filtered", help="Firewalls apply inside the private network.")] = False,
    allocation_pools: private_networks.AllocationPools = None,
) -> None:
    """Add a pool of IP addresses, or a private network.

    \b
    Examples:
      better-compute networks add public --range 203.0.113.8/29 --range 2001:db8:1::/56 --selector rack=7
      better-compute networks add office --range 192.0.2.100-192.0.2.150 --nameserver 192.0.2.1
      better-compute networks add cheap --range 10.214.0.0/16 --range 2001:db8:2::/48 --nat --public-ipv6
      better-compute networks add backend --private --owner acme --range 10.0.0.0/24
    """
    if private:
        # Refuse the options that only a pool has.
        if nat or public_ipv6 or selector is not None:
            raise typer.BadParameter(
                "a private network has no router until `routers add`: leave --nat and --selector out"
            )
        if reverse_dns is not None:
            raise typer.BadParameter("a private network has no reverse DNS: leave --reverse-dns out")
        if old_gateways or reserve:
            raise typer.BadParameter("only a pool keeps old addresses: leave --old-gateway and --reserve out")
        private_networks.add(
            ApiClient.from_environment(api),
            name,
            split_comma_values(ranges) or (),
            owner=owner,
            over_quota=over_quota,
            json=json,
            mtu=mtu,
            settings=private_networks.network_settings_fields(nameservers, allocation_pools),
            filtered=filtered,
            labelled=labels.title_and_label_fields(title, label),
        )
        return
    # The rest adds a pool. Refuse the options that only a private network has.
    if owner is not None:
        raise typer.BadParameter("only a private network has an owner: add --private")
    if title is not None or label:
        raise typer.BadParameter("only a private network has a title and labels: add --private")
    if filtered:
        raise typer.BadParameter("firewalls always apply in a pool: leave --filtered out, or add --private")
    if allocation_pools:
        raise typer.BadParameter(_NEEDS_PRIVATE_NETWORK)
    if mtu is not None:
        raise typer.BadParameter("only a private network has an MTU to set: add --private")
    if not ranges:
        raise typer.BadParameter("a pool needs addresses: give --range, as in --range 203.0.113.8/29")
    request = {
        "name": name,
        "ranges": split_comma_values(ranges),
        "nat": nat,
        "public_ipv6": public_ipv6 or None,
        "selector": selector,
        "nameservers": split_comma_values(nameservers),
        "reverse_dns": None if reverse_dns == "none" else reverse_dns,
        "old_gateways": None if old_gateways == ["none"] else split_comma_values(old_gateways),
        "reserve": split_comma_values(reserve),
    }
    with _suggesting_private():
        network = selector_hints.post(ApiClient.from_environment(api), "/v1/networks", drop_unset_fields(request))
    if json:
        output.print_json(network)
        return
    _print_with_warnings(network)
    _warn_of_whole_subnets(network, network["ranges"])
    output.note(f"next: better-compute instances create NAME --image IMAGE --network {network['name']}")


@app.command("set")
def set_network(
    name: Annotated[str, typer.Argument(help="As `networks list` shows it.")],
    ranges: Annotated[
        list[str] | None,
        typer.Option("--add-range", metavar="CIDR|FIRST-LAST", help="Further addresses; may be repeated."),
    ] = None,
    removed: Annotated[
        list[str] | None,
        typer.Option(
            "--remove-range",
            metavar="CIDR|FIRST-LAST",
            help="A range, or a part of an IPv4 range, that no instance uses; may be repeated.",
        ),
    ] = None,
    nameservers: Annotated[
        list[str] | None,
        typer.Option(
            "--nameserver", metavar="ADDRESS", help="Replaces the list; may be repeated. default: the host's."
        ),
    ] = None,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
    reverse_dns: _ReverseDns = None,
    old_gateways: _OldGateways = None,
    reserve: _Reserve = None,
    unreserve: Annotated[
        list[str] | None,
        typer.Option("--unreserve", metavar="CIDR|FIRST-LAST", help="Addresses to sell again; may be repeated."),
    ] = None,
    private: Private = False,
    owner: Owner = None,
    within: Annotated[
        str | None,
        typer.Option("--range", metavar="CIDR", help="The range of a private network that has none, or `none`."),
    ] = None,
    allocation_pools: private_networks.AllocationPools = None,
    subnet: Annotated[
        str | None, typer.Option(metavar="CIDR", help="The private subnet to change. Default: the first.")
    ] = None,
    gateway: Annotated[
        str | None, typer.Option(metavar="ADDRESS", help="A private subnet's gateway, `none` or `default`.")
    ] = None,
) -> None:
    """Change a network. Existing instances keep their addresses and name servers.

    \b
    Examples:
      better-compute networks set public --add-range 203.0.113.32/29
      better-compute networks set public --nameserver 192.0.2.53 --nameserver 2001:db8::53
      better-compute networks set public --old-gateway 203.0.113.1/24 --reserve 203.0.113.10-203.0.113.99
      better-compute networks set backend --private --range 10.0.0.0/24
    """
    has_pool_only_option = reverse_dns or old_gateways or reserve or unreserve
    if private or owner is not None:
        settings = private_networks.network_settings_fields(nameservers, allocation_pools, within, gateway)
        settings |= _subnet_changes(added=ranges, removed=removed, subnet=subnet)
        if has_pool_only_option or not settings:
            raise typer.BadParameter("a private network has only ranges, name servers and allocation pools: set those")
        private_networks.change(ApiClient.from_environment(api), name, settings, owner=owner, json=json)
        return
    if within is not None:
        raise typer.BadParameter("a pool has several ranges: use --add-range, or add --private")
    if gateway:
        raise typer.BadParameter("hosts are the gateways of a pool: use --old-gateway, or add --private")
    if allocation_pools or subnet:
        raise typer.BadParameter(_NEEDS_PRIVATE_NETWORK)
    if not (has_pool_only_option or ranges or removed or nameservers):
        raise typer.BadParameter(
            "nothing to change: give --add-range, --remove-range, --nameserver, --reverse-dns, --old-gateway, "
            "--reserve or --unreserve"
        )
    # An empty value resets a setting, and None leaves it unchanged.
    request = {
        "add_ranges": split_comma_values(ranges),
        "remove_ranges": split_comma_values(removed),
        "nameservers": [] if nameservers == ["default"] else split_comma_values(nameservers),
        "reverse_dns": "" if reverse_dns == "none" else reverse_dns,
        "old_gateways": [] if old_gateways == ["none"] else split_comma_values(old_gateways),
        "reserve": split_comma_values(reserve),
        "unreserve": split_comma_values(unreserve),
    }
    network = ApiClient.from_environment(api).patch(path_of("networks", name), drop_unset_fields(request))
    if json:
        output.print_json(network)
    else:
        _print_with_warnings(network)
        _warn_of_whole_subnets(network, split_comma_values(ranges) or ())
        if nameservers:
            output.note("new instances get these name servers; in an existing guest, change them by hand")
    _fail_if_gateways_not_updated(network)


def _subnet_changes(*, added: list[str] | None, removed: list[str] | None, subnet: str | None) -> dict[str, str]:
    """Return the fields that add, remove or select a private subnet. Refuses several subnets in one option."""
    changes: dict[str, str] = {}
    for field, ranges in (("add_range", added), ("remove_range", removed), ("subnet", [subnet] if subnet else [])):
        if not ranges:
            continue
        if len(ranges) > 1:
            raise typer.BadParameter("a private network gets or loses one subnet at a time: repeat the command")
        changes[field] = ranges[0]
    return changes


def _fail_if_gateways_not_updated(network: Mapping[str, Any]) -> None:
    # `not_updated` has a reason for each instance that has not received the changed old gateways, by instance id.
    if problems := network.get("not_updated"):
        for problem in problems.values():
            output.note(problem)
        instances = output.pluralize(len(problems), "instance")
        output.note(f"the old gateways have not reached {instances}: repeat this later")
        raise typer.Exit(1)


@contextlib.contextmanager
def _suggesting_private() -> Iterator[None]:
    """Suggest `--private` when access is denied, because a customer may have only private networks."""
    try:
        yield
    except Refused as refusal:
        if refusal.reason != Reason.ACCESS_DENIED:
            raise
        raise refuse(Reason.ACCESS_DENIED, f"{refusal.message}; for a private network, add --private") from None


def _warn_of_whole_subnets(network: Mapping[str, Any], ranges: Iterable[str]) -> None:
    # Match an IPv4 subnet of /30 or larger, whose network and broadcast addresses would be given out too.
    if not network["nat"] and any(re.fullmatch(r"[0-9.]+/([12]?[0-9]|30)", text) for text in ranges):
        output.note(
            "every address is given out, the first and the last too, which suits a subnet that is routed to the host; "
            "on the hosts' own LAN give the free addresses as FIRST-LAST instead"
        )


def _kind(network: Mapping[str, Any]) -> str:
    if network.get("public_ipv6"):
        return "nat, public IPv6"
    return "nat" if network["nat"] else "public"


def _print_with_warnings(network: Mapping[str, Any]) -> None:
    """Print a network, and warn if its guests may be left without a name server."""
    capacity = output.pluralize(network["addresses_total"], "instance")
    output.console.print(f"{network['name']}: {', '.join(network['ranges'])}; addresses for {capacity}")
    for label, key in (("old gateways", "old_gateways"), ("reserved", "reserved")):
        if network.get(key):
            output.console.print(f"{label}: {', '.join(network[key])}")
    for warning in network.get("warnings", ()):
        output.note(warning)
    versions = {6 if ":" in text else 4 for text in network["ranges"]}
    nameserver_versions = {6 if ":" in text else 4 for text in network["nameservers"]}
    fix = f"better-compute networks set {network['name']} --nameserver ADDRESS"
    if nameserver_versions and nameserver_versions.isdisjoint(versions):
        output.note(f"its guests have only IPv{min(versions)}, and reach none of its name servers: {fix}")
    elif not nameserver_versions and versions == {6}:
        output.note(f"its guests have only IPv6, and get no name server unless their host has one with IPv6: {fix}")


@app.command("list")
def list_networks(
    api: Api = None, json: Json = False, wide: Wide = False, private: Private = False, owner: Owner = None
) -> None:
    """List pools or private networks, and how many of their addresses are in use."""
    if private or owner is not None:
        private_networks.print_list(ApiClient.from_environment(api), owner=owner, json=json, wide=wide)
        return
    found = ApiClient.from_environment(api).pages("/v1/networks")
    if json:
        output.print_json_lines(found)
        return
    output.print_table(
        ("name", "kind", "used", "total", "ranges", "selector", "nameservers", "blocked"),
        (
            (
                network["name"],
                _kind(network),
                network["addresses_used"],
                network["addresses_total"],
                output.cell(network["ranges"]),
                network["selector"],
                output.cell(network["nameservers"]),
                # The unused addresses that are null-routed, and so cannot be assigned.
                network.get("addresses_blocked") or None,
            )
            for network in found
        ),
        wide=wide,
        empty="no networks: `better-compute networks add` adds one; --private lists private ones",
    )


@app.command()
def show(
    name: Annotated[str, typer.Argument(help="As `networks list` shows it.")],
    api: Api = None,
    json: Json = False,
    private: Private = False,
    owner: Owner = None,
) -> None:
    """Show a network."""
    if private or owner is not None:
        private_networks.show(ApiClient.from_environment(api), name, owner=owner, json=json)
        return
    with _suggesting_private():
        network = ApiClient.from_environment(api).get(path_of("networks", name))
    if json:
        output.print_json(network)
        return
    output.print_facts(
        {
            "name": network["name"],
            "kind": _kind(network),
            "ranges": ", ".join(network["ranges"]),
            "addresses": f"{network['addresses_used']:,} of {network['addresses_total']:,} in use",
            "unused, but blocked": network.get("addresses_blocked") or None,
            "selector": network["selector"],
            "nameservers": ", ".join(network["nameservers"]),
            "reverse DNS": network.get("reverse_dns"),
            "old gateways": ", ".join(network.get("old_gateways", ())),
            "reserved": ", ".join(network.get("reserved", ())),
        }
    )


app.command("label")(labels.label_network)
app.command("recover")(private_networks.recover)


@app.command()
def remove(
    name: Annotated[list[str], typer.Argument(help="As `networks list` shows it; one or several.")],
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
    private: Private = False,
    owner: Owner = None,
    cascade: Annotated[
        bool, typer.Option("--cascade", help="Remove a private network with its router and reserved addresses.")
    ] = False,
) -> None:
    """Remove networks in which no instance has an address."""
    if private or cascade or owner is not None:
        private_networks.remove(ApiClient.from_environment(api), name, owner=owner, json=json, cascade=cascade)
        return
    remove_each(ApiClient.from_environment(api), "networks", name, json=json)
