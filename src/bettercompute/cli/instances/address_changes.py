"""`better-compute instances change-address`: replace an instance's own (not floating) IP addresses."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from ipaddress import IPv4Address, ip_address, ip_network
from typing import Annotated, Any

import typer

from bettercompute.api_access.requests import with_query
from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances.changes import SETTLED, change_each_and_wait
from bettercompute.cli.instances.options import (
    Addresses,
    Instance,
    OverQuota,
    Wait,
    drop_unset_fields,
    split_comma_values,
)
from bettercompute.cli.options import Api, Json, Why
from bettercompute.vms.network import floating

__all__: list[str] = []


def change_address(
    instance: Instance,
    addresses: Addresses = None,
    ipv4: Annotated[bool, typer.Option("--ipv4", help="Take the next free IPv4 address.")] = False,
    ipv6: Annotated[bool, typer.Option("--ipv6", help="Take the next free IPv6 prefix.")] = False,
    network: Annotated[str | None, typer.Option(help="Take all addresses from this other network.")] = None,
    restart: Annotated[bool, typer.Option("--restart", help="Restart the VM if it is running.")] = False,
    retire: Annotated[
        bool, typer.Option("--retire", help="Remove the old IPv4 address from its pool. Only for admins.")
    ] = False,
    over_quota: OverQuota = False,
    why: Why = None,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Give an instance another IP address. Not for customers.

    The instance must be stopped, or is restarted with --restart. Its SSH host keys and passwords stay.

    \b
    Examples:
      better-compute instances change-address web-1 --ipv4 --retire --restart --why "on a blocklist"
      better-compute instances change-address web-1 --address 203.0.113.12 --restart --wait 3m
    """
    if not (addresses or ipv4 or ipv6 or network):
        raise typer.BadParameter("nothing to change: give --address, --ipv4, --ipv6 or --network")
    request = drop_unset_fields({"addresses": split_comma_values(addresses), "network": network})
    # `next_versions` lists the IP versions for which the server picks the next free address.
    request |= {"next_versions": [version for version, is_asked in ((4, ipv4), (6, ipv6)) if is_asked]}
    request |= {"restart": restart, "retire": retire, "over_quota": over_quota}
    client = ApiClient.from_environment(api)

    def send(name: str) -> Any:
        before = client.get(path_of("instances", name))
        changed = client.post(with_query(path_of("instances", name, "change-address"), why=why or None), request)
        if not json:
            _print_guest_instructions(changed, former=before["addresses"])
        return changed

    change_each_and_wait(client, [instance], send, wanted=SETTLED, wait_ms=wait, json=json)


def _print_guest_instructions(instance: Mapping[str, Any], *, former: Sequence[str]) -> None:
    """Explain how the guest gets its new addresses. We cannot tell from outside whether it has cloud-init."""
    if not (added := [address for address in instance["addresses"] if address not in former]):
        return
    output.note(
        "cloud-init sets the new addresses when the guest boots, and reboots it once more for that"
        + ("; DHCP offers the new IPv4 address" if instance["dhcp"] else "")
    )
    output.note(
        f"if the guest is configured by hand, type this at `better-compute instances console {instance['name']}`, and "
        "put the same into its network configuration:"
    )
    for address in added:
        for command in guest_commands_for_change(address, floating_addresses=instance.get("floating_addresses", ())):
            output.note(f"  {command}")


def guest_commands_for_change(address: str, *, floating_addresses: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the commands that switch a guest to `address`, and then add the floating IPs that the switch flushed."""
    # A floating IP with NAT is translated on the host, so the guest does not configure it.
    configured = (ip_network(listed["address"]) for listed in floating_addresses if not listed.get("nat"))
    flushed = (prefix for prefix in configured if prefix.version == ip_address(address).version)
    return [*guest_commands(address), *map(floating.guest_command, flushed)]


def guest_commands(address: str) -> list[str]:
    """Return the commands that switch a Linux guest to a new IP address until its next boot."""
    if ":" in address:
        family, length, gateway = "-6", 128, "fe80::1"
    else:
        # The guest and its gateway share a /31, so the gateway's address differs only in the last bit.
        family, length, gateway = "-4", 31, str(IPv4Address(int(IPv4Address(address)) ^ 1))
    return [
        f"ip {family} address flush dev eth0 scope global",
        f"ip address add {address}/{length} dev eth0",
        f"ip {family} route replace default via {gateway} dev eth0",
    ]
