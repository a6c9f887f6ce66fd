"""`better-compute reverse-dns`: the PTR names of public addresses, and zone files for a DNS server."""

from __future__ import annotations

import socket
from collections.abc import Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated, Any

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances import zone_files
from bettercompute.cli.instances.changes import send_each
from bettercompute.cli.instances.options import NoWait, split_comma_values
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.vms.network import reverse_zones
from bettercompute.vms.network.reverse_names import parse_address, parse_name

__all__: list[str] = []

app = typer.Typer(no_args_is_help=True, help="Reverse DNS (PTR) records, and their zone files.")

_Address = Annotated[str, typer.Argument(help="A public IPv4 address, or any address within a public IPv6 prefix.")]


@app.command("set")
def set_name(
    address: _Address,
    name: Annotated[str, typer.Argument(help="A full host name, such as mail.example.com.")],
    check: Annotated[
        bool, typer.Option("--check", help="Refuse unless this computer resolves the name to the address.")
    ] = False,
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Set the PTR record of a public IP address. It lasts until the address is released.

    \b
    Examples:
      better-compute reverse-dns set 203.0.113.10 mail.example.com --check
      better-compute reverse-dns set 2001:db8:100:1::25 mail.example.com
    """
    if check:
        _check_forward(parse_name(name), address)
    found = ApiClient.from_environment(api).put(_path(address), {"name": name})
    _print(found, json=json)
    if not (json or check):
        output.note(f"mail servers also expect {_forward_record(found['name'], found['address'])}")


@app.command()
def show(address: _Address, api: Api = None, json: Json = False) -> None:
    """Show the PTR record of a public IP address."""
    _print(ApiClient.from_environment(api).get(_path(address)), json=json)


@app.command("list")
def list_names(
    owner: Annotated[str | None, typer.Option(help="Only this customer's addresses.")] = None,
    instance: Annotated[str | None, typer.Option(help="Only this instance's addresses.")] = None,
    api: Api = None,
    json: Json = False,
    wide: Wide = False,
) -> None:
    """List the public IP addresses in use, with their PTR records."""
    found = ApiClient.from_environment(api).pages("/v1/reverse-dns", owner=owner, instance_id=instance)
    if json:
        output.print_json_lines(found)
        return
    output.print_table(
        ("address", "name", "kind", "holder", "owner"),
        ((record["address"], record["name"], _kind(record), record["holder"], record["owner"]) for record in found),
        wide=wide,
        empty="no public address is in use",
    )


@app.command()
def remove(address: _Address, _wait: NoWait = None, api: Api = None, json: Json = False) -> None:
    """Remove a PTR record. The address gets its network's default name, if there is one."""
    client = ApiClient.from_environment(api)
    client.delete(_path(address))
    _print(client.get(_path(address)), json=json)


@app.command()
def zones(api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List the reverse zones that cover the public networks most closely."""
    found = ApiClient.from_environment(api).pages("/v1/reverse-zones")
    if json:
        output.print_json_lines(found)
        return
    output.print_table(
        ("zone", "prefix", "networks"),
        ((zone["zone"], zone["prefix"], output.cell(zone["networks"])) for zone in found),
        wide=wide,
        empty="no public networks: `better-compute networks add` adds one",
    )


@app.command()
def write_zones(
    folder: Annotated[Path, typer.Argument(help="Write each ZONE.zone here. A ZONE.extra there is appended to it.")],
    zone: Annotated[list[str], typer.Argument(help="As it is delegated to you; one or several.")],
    nameservers: Annotated[
        list[str],
        typer.Option("--nameserver", metavar="NAME", help="Name servers, the primary first; may be repeated."),
    ],
    contact: Annotated[
        str | None, typer.Option(metavar="MAIL", help="Default: hostmaster in the primary's domain.")
    ] = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Write zone files for a DNS server. A file is replaced atomically, with a higher serial, and only if it changed.

    \b
    Example:
      better-compute reverse-dns write-zones zones 113.0.203.in-addr.arpa --nameserver ns1.example.net
    """
    servers = list(split_comma_values(nameservers) or [""])  # without any, the empty name is refused below
    # Validate these options here, so that a mistake is reported once and not for each zone.
    reverse_zones.parse_authority(servers, contact or "")
    client = ApiClient.from_environment(api)

    def write(name: str) -> None:
        found = client.get("/v1/reverse-zone-file", zone=name, nameserver=servers, contact=contact)
        written = zone_files.update(folder, found["zone"], found["text"])
        if json:
            facts = {"path": str(written.path), "serial": written.serial, "changed": written.changed}
            output.print_json({"zone": found["zone"], "records": found["records"], **facts})
        elif written.changed:  # stay silent otherwise, because this command usually runs from a timer
            output.console.print(
                f"{written.path}: {output.pluralize(found['records'], 'name')}, serial {written.serial}"
            )

    _, exit_code = send_each(zone, write)  # it goes on after a refused zone
    if exit_code:
        raise typer.Exit(exit_code)


def _check_forward(name: str, address_text: str) -> None:
    """Exit with an error unless `name` resolves to the IP address."""
    address = parse_address(address_text)
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    try:
        found = sorted({str(sockaddr[0]) for *_, sockaddr in socket.getaddrinfo(f"{name}.", None, family)})
    except socket.gaierror as error:
        output.fail(
            f"cannot resolve {name} ({error.strerror}): add {_forward_record(name, str(address))}, or try again"
        )
    if address not in map(ip_address, found):
        output.fail(f"{name} resolves to {', '.join(found)}: add {_forward_record(name, str(address))}")


def _forward_record(name: str, address: str) -> str:
    return f"an {'AAAA' if ':' in address else 'A'} record from {name} to {address}"


def _path(address: str) -> str:
    return path_of("reverse-dns", str(parse_address(address)))


def _kind(record: Mapping[str, Any]) -> str:
    if record["name"] is None:
        return ""
    return "custom" if record["custom"] else "default"


def _print(record: Mapping[str, Any], *, json: bool) -> None:
    if json:
        output.print_json(record)
    else:
        default = " (default)" if _kind(record) == "default" else ""
        output.console.print(f"{record['address']}: {record['name'] or 'no name'}{default}")
