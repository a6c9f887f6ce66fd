"""`better-compute addresses`: floating addresses, and who had an address when. Also `capacity ports`.

A floating IP address belongs to a customer, and can move between that customer's instances. A *use* is a row of the
address history: one instance had an address, or ports of it, for a period. An address's `block` is its null route.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import datetime
from itertools import islice
from typing import Annotated, Any, Final

import typer

from bettercompute.api_access.requests import with_query
from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.confirmation import Yes, confirm, should_prompt
from bettercompute.cli.instances import address_blocks
from bettercompute.cli.instances.changes import send_each
from bettercompute.cli.instances.options import NoWait, OverQuota, Wait, drop_unset_fields
from bettercompute.cli.instances.views import describe_null_route
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.cli.tables import Column
from bettercompute.cli.times import dated, parse_past
from bettercompute.cli.waiting import deadline, poll_until, sleep_until_operation_ends
from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason
from bettercompute.text.quantities import format_duration

__all__ = ["app", "ports"]

# Matches ADDRESS:PORT, and also tcpdump's ADDRESS.PORT. The address is IPv4, IPv6 in brackets, or bare IPv6 before a
# dot. The groups are the address and the port.
_WITH_PORT: Final = re.compile(r"([0-9]+(?:\.[0-9]+){3}|\[[^]]+\]|[0-9a-fA-F:]+:[0-9a-fA-F]*(?=\.))[:.]([0-9]{1,5})")
_USES_SEARCHED_MAX: Final = 100

app = typer.Typer(no_args_is_help=True, help="Floating IP addresses, null routes, and who had an address.")

_Name = Annotated[str, typer.Argument(help="Its name as `addresses list` shows it, or the address itself.")]
_Owner = Annotated[str | None, typer.Option(help="The customer who owns the address.")]
_Nat = Annotated[
    bool | None,
    typer.Option(
        "--nat/--no-nat",
        help="One-to-one NAT on the host, so that the guest configures nothing. The address keeps this setting.",
    ),
]
_FIRST_EPHEMERAL_PORT: Final = 32_768
_IN_PROGRESS: Final = ("waiting", "assigning", "releasing")


@app.command()
def add(
    name: Annotated[str, typer.Argument(help="Its name, such as shop-ip.")],
    network: Annotated[
        str | None, typer.Option(help="The public network to take it from. Default: the only one.")
    ] = None,
    owner: _Owner = None,
    ipv6: Annotated[bool, typer.Option("--ipv6", help="An IPv6 prefix instead of an IPv4 address.")] = False,
    address: Annotated[str | None, typer.Option(help="A specific address. Default: a free one.")] = None,
    over_quota: OverQuota = False,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
    nat: _Nat = None,
    for_instance: Annotated[
        str | None, typer.Option(help="Take one that this instance's host can use, if addresses are bound to hosts.")
    ] = None,
) -> None:
    """Add a floating IP address for a customer. It can be assigned to any of that customer's instances.

    \b
    Examples:
      better-compute addresses add shop-ip --network public --owner acme
      better-compute addresses add shop-ipv6 --network public --owner acme --ipv6
    """
    request: dict[str, Any] = {"name": name, "network": network, "owner": owner, "address": address}
    request |= {"version": 6 if ipv6 else None, "over_quota": over_quota or None, "nat": nat}
    request |= {"for_instance": for_instance}
    added = ApiClient.from_environment(api).post("/v1/addresses", drop_unset_fields(request))
    _print(added, json=json)
    if not json:
        output.note(f"next: better-compute addresses assign {added['name']} INSTANCE --wait 1m")


@app.command()
def assign(
    name: _Name,
    instance: Annotated[str, typer.Argument(help="An instance of the same customer.")],
    force: Annotated[
        bool, typer.Option("--now", "--force", help="Fail over: do not wait for the previous host, which may be down.")
    ] = False,
    owner: _Owner = None,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
    nat: _Nat = None,
) -> None:
    """Assign a floating IP address to an instance, or move it there from another. No VM is restarted.

    \b
    Examples:
      better-compute addresses assign shop-ip web-1 --nat --wait 1m
      better-compute addresses assign shop-ip standby --now --wait 1m
    """
    client = ApiClient.from_environment(api)
    sent = client.post(
        _address_path(name, owner, "assign"), drop_unset_fields({"instance": instance, "force": force, "nat": nat})
    )
    found = _wait_until_settled(client, sent, wait_ms=wait)
    _print(found, json=json)
    # During the wait, another request may have assigned the address to a different instance.
    if wait is not None and (found["state"], found["instance_id"]) != ("assigned", sent["instance_id"]):
        output.fail(_failure_message(found, waited_ms=wait))
    if not json and found["guest_command"]:
        output.note(f"in the guest, unless it has the address already: {found['guest_command']}")


@app.command()
def unassign(name: _Name, owner: _Owner = None, wait: Wait = None, api: Api = None, json: Json = False) -> None:
    """Unassign a floating IP address. The customer keeps it, and is still billed for it."""
    client = ApiClient.from_environment(api)
    found = _wait_until_settled(client, client.post(_address_path(name, owner, "unassign"), {}), wait_ms=wait)
    _print(found, json=json)
    if wait is not None and found["state"] != "unassigned":
        output.fail(_failure_message(found, waited_ms=wait))


@app.command("list")
def list_addresses(owner: _Owner = None, api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List floating IP addresses and their instances."""
    found = ApiClient.from_environment(api).pages("/v1/addresses", owner=owner)
    if json:
        output.print_json_lines(found)
        return
    fields = ("instance_name", "owner", "network")
    output.print_table(
        ("name", "address", Column(name="state", state=True), "instance", "owner", "network"),
        (
            [
                address["name"],
                _display_address(address),
                "blocked" if address.get("block") else address["state"],
                *(address[key] for key in fields),
            ]
            for address in found
        ),
        wide=wide,
        empty="no floating addresses: `better-compute addresses add NAME` adds one",
    )


@app.command()
def show(name: _Name, owner: _Owner = None, api: Api = None, json: Json = False) -> None:
    """Show a floating IP address."""
    found = ApiClient.from_environment(api).get(_address_path(name, owner))
    if json:
        output.print_json(found)
        return
    output.print_facts(
        {
            **{fact: found[fact] for fact in ("name", "address", "prefix", "state", "message", "owner", "network")},
            "instance": found["instance_name"],
            "blocked by the provider": found.get("block") and describe_null_route(found["block"]),
            "contested": "yes: an earlier host has not released it" if found.get("contested") else "no",
            "in the guest": found["guest_command"] or "nothing to configure: the host translates it (one-to-one NAT)",
            "created": dated(found["created_at"]),
        }
    )
    output.print_warnings(found)


@app.command()
def remove(
    name: Annotated[list[str], typer.Argument(help="As `addresses list` shows it; one or several.")],
    owner: _Owner = None,
    yes: Yes = False,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Release floating IP addresses to their pools, where other customers may get them."""
    client = ApiClient.from_environment(api)
    if should_prompt(yes=yes):
        lines = [f"  {_summary(client.get(_address_path(address_name, owner)))}" for address_name in name]
        confirm("\n".join(["This gives up for good:", *lines]))

    def get_or_none(address_name: str) -> Any:
        try:
            return client.get(_address_path(address_name, owner))
        except Refused as refusal:
            if refusal.reason != Reason.NOT_FOUND:
                raise
            return None

    def remove_one(address_name: str) -> bool:
        """Remove an address, and return whether that counts as a success."""
        client.get(_address_path(address_name, owner))  # refuses an unknown name
        client.delete(_address_path(address_name, owner))
        remaining = poll_until(lambda: get_or_none(address_name), lambda found: found is None, until_s=deadline(wait))
        if remaining is None:
            output.print_done("name", address_name, "removed", json=json)
            return True
        _print(remaining, json=json)
        return wait is None  # without --wait, it is no failure that its host has yet to release the address

    successes, exit_code = send_each(name, remove_one)
    if exit_code or not all(successes):
        raise typer.Exit(exit_code or output.EXIT_FAILED)


@app.command()
def history(
    address: Annotated[str, typer.Argument(help="A public IP address, also as ADDRESS:PORT.")],
    at: Annotated[
        str | None, typer.Option(metavar="TIME", help="Only who had it then, e.g. 2026-12-24T14:30:00Z, or 2h ago.")
    ] = None,
    port: Annotated[int | None, typer.Option(min=1, max=65_535, help="Behind NAT: only who had this port.")] = None,
    api: Api = None,
    json: Json = False,
    wide: Wide = False,
) -> None:
    """Show which instances and customers have used an IP address, for example for an abuse report.

    \b
    Examples:
      better-compute addresses history 203.0.113.9 --at 2026-12-24T14:30:00Z
      better-compute addresses history 192.0.2.10:33012 --at 2026-12-24T14:30:00Z
    """
    moment = None if at is None else parse_past(at, now=datetime.now().astimezone()).isoformat()
    if with_port := _WITH_PORT.fullmatch(address.strip()):
        address, port = with_port[1], int(with_port[2])
    client = ApiClient.from_environment(api)
    pages = client.pages("/v1/address-history", address=address, port=port, at=moment)
    if json:
        output.print_json_lines(pages)
        return
    found = list(pages)
    at_moment = f" at {moment[:19]}{moment[-6:]}" if moment else ""  # to the second, with its UTC offset
    output.print_table(
        ("since", "until", "owner", "instance", "port", "node", "id"),
        (
            (
                *(_utc_seconds(use["since"]), _utc_seconds(use["until"]), use["owner"], use["instance_name"]),
                *(_ports_of(use), use["node_id"], use["instance_id"]),
            )
            for use in found
        ),
        wide=wide,
        empty=f"no instance had {output.one_line(address)}{at_moment}",
    )
    # VMs behind NAT share their host's address, so the traffic of an abuse report may have come from the host itself.
    # If no instance had this port, the address's other uses show whether it is such an address.
    if found or port is None:
        uses = found
    else:
        uses = list(islice(client.pages("/v1/address-history", address=address), _USES_SEARCHED_MAX))
    if hosts := sorted({use["node_id"] for use in uses if use.get("is_host_address")}):
        output.note(f"This is the own address of {' and '.join(hosts)}, so the host itself may be the sender.")


def _ports_of(use: Mapping[str, Any]) -> str | None:
    last = f"-{use['last_port']}" if use.get("last_port") else ""
    return f"{use['protocol']}/{use['port']}{last}" if use["port"] else None


app.command()(address_blocks.block)
app.command()(address_blocks.unblock)
app.command()(address_blocks.blocks)


# `capacity.py` registers this as `capacity ports`.
def ports(
    node: Annotated[str, typer.Argument(help="The host.")],
    address: Annotated[str | None, typer.Option(help="The IPv4 address at which clients reach it.")] = None,
    within: Annotated[
        str | None, typer.Option("--range", metavar="FIRST-LAST", help="Such as 20000-29999, or `none`.")
    ] = None,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Set or show a host's range of forwarded ports for VMs behind NAT. Existing instances keep their ports.

    \b
    Example:
      better-compute capacity ports host-1 --address 192.0.2.10 --range 20000-29999
    """
    is_off = within is not None and within.lower() == "none"
    has_range = within is not None and not is_off
    if (address is not None) != has_range:
        raise typer.BadParameter("give both --address and --range, or only `--range none`")
    client, path = ApiClient.from_environment(api), path_of("capacity", node, "ports")
    if is_off:
        client.delete(path)
    found = client.get(path) if address is None else client.post(path, {"address": address, "range": within})
    if json:
        output.print_json(found)
    elif found["address"] is None:
        output.console.print(f"{found['node_id']}: gives out no ports")
    else:
        used = f"{found['ports_used']:,} of {found['ports_total']:,} in use"
        output.console.print(f"{found['node_id']}: {found['address']}, ports {found['range']}, {used}")
        _, _, last_port = found["range"].partition("-")
        if address is not None and int(last_port) >= _FIRST_EPHEMERAL_PORT:
            output.note(
                f"Linux takes ports from {_FIRST_EPHEMERAL_PORT} on for the host's own connections: better stay below"
            )


def _address_path(name: str, owner: str | None, *action: str) -> str:
    # Drop the `/LENGTH` of a prefix, which `show` prints: its slash would split the URL path.
    return with_query(path_of("addresses", name.partition("/")[0], *action), owner=owner)


def _wait_until_settled(client: ApiClient, address: dict[str, Any], *, wait_ms: int | None) -> Any:
    if wait_ms is None:
        return address
    path = _address_path(address["name"], address["owner"])
    sleep = sleep_until_operation_ends(client, address.get("operation_id"))
    return poll_until(
        lambda: client.get(path),
        lambda latest: latest["state"] not in _IN_PROGRESS,
        until_s=deadline(wait_ms),
        sleep=sleep,
    )


def _failure_message(address: Mapping[str, Any], *, waited_ms: int) -> str:
    if address["state"] in _IN_PROGRESS:
        later = f"`better-compute addresses show {address['name']}` tells how it ends"
        return f"{address['name']} is still {address['state']} after {format_duration(waited_ms)}; {later}"
    return f"{address['name']} is {address['state']}: {address['message'] or 'a later request has changed it'}"


def _summary(address: Mapping[str, Any]) -> str:
    preposition = {"waiting": "for", "failed": "at"}.get(address["state"], "to")
    to_instance = f" {preposition} {address['instance_name']}" if address["instance_name"] else ""
    return f"{address['name']}: {_display_address(address)}, {address['state']}{to_instance}"


def _display_address(address: Mapping[str, Any]) -> str:
    return str(address["prefix"]).removesuffix("/32")


def _print(address: Mapping[str, Any], *, json: bool) -> None:
    if json:
        output.print_json(address)
        return
    output.console.print(_summary(address))
    if address["message"]:
        output.note(output.one_line(address["message"]))
    output.print_warnings(address)


def _utc_seconds(moment: str | None) -> str:
    """Format a time to the second in UTC, as abuse reports do."""
    return "" if moment is None else f"{moment[:19]}Z"
