"""`better-compute mac-addresses`: the MAC addresses to which the upstream has bound public IPv4 addresses.

The upstream is the provider that connects the hosts to the internet, such as Hetzner or OVH. It may accept an IP
address's packets only from a certain MAC address, and only on a certain server. In an imported list, a server is the
upstream's name for one of our hosts.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Annotated, Any, Final

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient
from bettercompute.cli.instances import mac_lists
from bettercompute.cli.instances.changes import remove_each
from bettercompute.cli.instances.list_files import read_list_file
from bettercompute.cli.instances.options import NoWait, drop_unset_fields
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.text.quoting import shown
from bettercompute.vms.network.mac_addresses import REQUEST_MAX, parse_address

__all__: list[str] = []

app = typer.Typer(no_args_is_help=True, help="MAC addresses that the upstream has bound to public IPv4 addresses.")

_PATH: Final = "/v1/mac-addresses"
_ANY: Final = "any"
_FAULTS_SHOWN: Final = 20

_Network = Annotated[
    str | None, typer.Option(metavar="NAME", help="Add addresses that are in no network to this one, or create it.")
]
_Reserve = Annotated[bool, typer.Option("--reserve", help="Only --address gives these addresses out, as for imports.")]


@app.command("set")
def set_mac_address(
    address: Annotated[str, typer.Argument(help="A public IPv4 address.")],
    mac_address: Annotated[str | None, typer.Argument(help="As the upstream shows it. Default: it stays.")] = None,
    node: Annotated[
        str | None, typer.Option(help="The host that it is bound to, or `any`. Default: as before, or its VM's.")
    ] = None,
    network: _Network = None,
    reserve: _Reserve = False,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Set the MAC address of a public IPv4 address, or its host. A VM that has the address needs no restart.

    \b
    Examples:
      better-compute mac-addresses set 203.0.113.7 02:00:00:a1:b2:c3 --node node-1 --network public
      better-compute mac-addresses set 203.0.113.7 --node node-2
    """
    if mac_address is None and node is None:
        raise typer.BadParameter("nothing to change: give a MAC address or --node")
    item = _request_item(address, mac_address=mac_address, node=node)
    _send(api, [item], network=network, reserve=reserve, dry_run=False, json=json)


@app.command("import")
def import_list(
    file: Annotated[str, typer.Argument(help="CSV with the columns ip and mac, pairs in lines, or an API's JSON.")],
    nodes: Annotated[
        list[str] | None,
        typer.Option(
            "--node",
            metavar="[SERVER=]NODE",
            help="The host that they are bound to, or `any`. With the list's name for a server, it may be repeated.",
        ),
    ] = None,
    network: _Network = None,
    reserve: _Reserve = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the result, and change nothing.")] = False,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Set the MAC addresses of a list. If one row is bad, nothing changes. Rows without a MAC address are left out.

    \b
    Examples:
      better-compute mac-addresses import macs.csv --node node-1 --network public
      better-compute mac-addresses import robot.json --node 192.0.2.10=node-1 --node 192.0.2.20=node-2
    """
    try:
        text, _ = read_list_file(file)
        found = mac_lists.parse_mac_list(text)
    except ValueError as error:
        raise typer.BadParameter(f"{file}: {error}") from None
    for fault in found.faults[:_FAULTS_SHOWN]:
        output.print_error(output.one_line(fault))
    if found.faults:
        raise typer.BadParameter(f"{file} has {output.pluralize(len(found.faults), 'bad row')}, so nothing was changed")
    hosts = _node_ids_by_server({row.server for row in found.rows.values()}, nodes or ())
    selected_rows = [row for row in found.rows.values() if row.server in hosts]
    items = [_request_item(row.address, mac_address=row.mac_address, node=hosts[row.server]) for row in selected_rows]
    if len(items) > REQUEST_MAX:
        raise typer.BadParameter(f"{file} has {len(items):,} addresses: split it into lists of {REQUEST_MAX:,}")
    for count, why in (
        (found.without_mac, "without a MAC address"),
        (found.ipv6, "of IPv6, which leaves with the host's MAC address"),
        (len(found.rows) - len(items), "of other servers"),
    ):
        if count:
            output.note(f"left out: {output.pluralize(count, 'row')} {why}")
    _send(api, items, network=network, reserve=reserve, dry_run=dry_run, json=json)


def _node_ids_by_server(servers: Collection[str], options: Sequence[str]) -> dict[str, str | None]:
    """Map the list's servers to node ids, according to the values of `--node` in `options`.

    Servers that the options do not select are left out. A value of None lets the API choose the host.

    - No `--node`: each server's name is taken as a node id.
    - One `--node NODE`: the list must have at most one server, which is that node.
    - `--node SERVER=NODE`, repeated: only these servers are selected.
    """
    names_servers = any(server != "" for server in servers)  # a row without a server has an empty name there
    if not options:
        if names_servers:
            output.note("the list's servers are taken as the names of hosts: --node SERVER=NODE translates them")
        return {server: server or None for server in servers}
    listed = ", ".join(map(shown, sorted(servers)[:5]))
    if not all("=" in option for option in options):
        if len(options) > 1 or len(servers) > 1:
            problem = f"the list has the servers {listed}" if len(servers) > 1 else "several hosts are given"
            raise typer.BadParameter(f"{problem}: give --node SERVER=NODE for each that you want")
        return dict.fromkeys(servers, options[0])
    hosts: dict[str, str | None] = {}
    for server, _, node in (option.rpartition("=") for option in options):
        has_other_node = server in hosts and hosts[server] != node
        if server not in servers or not node or has_other_node:
            fix = f"name one host for each of {listed}" if names_servers else "it names no servers, so give --node NODE"
            raise typer.BadParameter(f"--node {shown(f'{server}={node}')} does not fit the list: {fix}")
        hosts[server] = node
    return hosts


def _request_item(address: str, *, mac_address: str | None, node: str | None) -> dict[str, Any]:
    if node == "":  # as from a shell variable that is not set
        raise typer.BadParameter("--node is empty: name a host, or give `any`")
    node_id = "" if node == _ANY else node  # the API's value for any host is empty
    return drop_unset_fields({"address": address, "mac_address": mac_address, "node_id": node_id})


def _send(
    api: str | None,
    items: Sequence[Mapping[str, Any]],
    *,
    network: str | None,
    reserve: bool,
    dry_run: bool,
    json: bool,
) -> None:
    request = {"items": items, "network": network, "reserve": reserve, "dry_run": dry_run}
    response = ApiClient.from_environment(api).post(_PATH, drop_unset_fields(request))
    if json:
        output.print_json(response)
    else:
        _print(response["items"], wide=False)
    if dry_run:
        output.note("this was a dry run, and nothing was changed")
    # `not_updated` has a reason for each instance that has not received the change, by the instance's id.
    if not_updated := response["not_updated"]:
        for problem in not_updated.values():
            output.note(problem)
        output.note(f"the change has not reached {output.pluralize(len(not_updated), 'instance')}: repeat this later")
        raise typer.Exit(1)


@app.command("list")
def list_mac_addresses(api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List the IP addresses that have their own MAC address."""
    found = ApiClient.from_environment(api).pages(_PATH)
    if json:
        output.print_json_lines(found)
    else:
        _print(found, wide=wide)


def _print(found: Iterable[Mapping[str, Any]], *, wide: bool) -> None:
    items = list(found)
    output.print_table(
        ("address", "mac address", "host", "network", "instance"),
        (
            (item["address"], item["mac_address"], item["node_id"] or _ANY, item["network"], item["instance_name"])
            for item in items
        ),
        wide=wide,
        empty="every address leaves with its host's MAC address: `better-compute mac-addresses set` changes that",
    )
    for item in items:
        if item["problem"]:
            output.note(f"warning: {item['problem']}")


@app.command()
def remove(
    address: Annotated[list[str], typer.Argument(help="A public IPv4 address; one or several.")],
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Let addresses leave with their host's MAC address again. They stay in their network."""
    plain = [str(parse_address(text).network_address) for text in address]
    remove_each(ApiClient.from_environment(api), "mac-addresses", plain, json=json)
