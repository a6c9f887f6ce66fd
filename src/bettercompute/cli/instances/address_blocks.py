"""`better-compute addresses block`, `unblock` and `blocks`: null routes.

A *block* is a null route: all traffic to the IP address is dropped, on its host and upstream by BGP.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.durations import parse_duration_ms
from bettercompute.cli.instances.options import Wait, drop_unset_fields
from bettercompute.cli.instances.views import describe_null_route
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.cli.tables import Column
from bettercompute.cli.times import relative
from bettercompute.cli.waiting import deadline, poll_until
from bettercompute.text.quantities import format_duration

__all__: list[str] = []

_Address = Annotated[str, typer.Argument(help="A public IPv4 address, or any address within an IPv6 prefix.")]
_IN_PROGRESS: Final = ("blocking", "unblocking")


def block(
    address: _Address,
    reason: Annotated[str, typer.Option("--why", help="The reason, which the customer can read.")],
    duration_ms: Annotated[
        int | None,
        typer.Option("--for", parser=parse_duration_ms, metavar="DURATION", help="Lift it after this time, e.g. 1h."),
    ] = None,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Null-route an IP address on its host and by BGP. Repeating this is safe, and never shortens a block.

    \b
    Examples:
      better-compute addresses block 203.0.113.12 --why "UDP flood" --for 1h --wait 30s
      better-compute addresses block 2001:db8:100:1::25 --why "Spam, ticket 4711"
    """
    client = ApiClient.from_environment(api)
    requested = client.post(
        "/v1/address-blocks", drop_unset_fields({"address": address, "reason": reason, "duration_ms": duration_ms})
    )
    null_route = _wait_and_print(client, requested, wait_ms=wait, json=json)
    if null_route["state"] == "failed" or (wait is not None and null_route["state"] != "blocked"):
        output.fail(_failure_message(null_route, "null-routed", waited_ms=wait or 0))


def unblock(
    address: _Address,
    only_own: Annotated[
        bool, typer.Option("--only-own", help="Keep a block that another token or user has set.")
    ] = False,
    wait: Wait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Lift the block of an address, if it has one."""
    client = ApiClient.from_environment(api)
    requested = client.post("/v1/address-blocks/lift", {"address": address, "only_own": only_own})
    # With `--only-own`, blocks that other tokens or users have set remain. `blocked_by` then names them.
    if requested["blocked_by"]:
        _print(requested, json=json)
        output.note(f"the block stays, because {output.one_line(requested['blocked_by'])} has set it")
        return
    null_route = _wait_and_print(client, requested, wait_ms=wait, json=json)
    if wait is not None and null_route["state"] != "unblocked":
        output.fail(_failure_message(null_route, "unblocked", waited_ms=wait))


def blocks(api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List the blocked addresses, and whether their hosts have confirmed."""
    null_routes = ApiClient.from_environment(api).pages("/v1/address-blocks")
    if json:
        output.print_json_lines(null_routes)
        return
    columns: Mapping[str, str | Column] = {
        "state": Column(name="state", state=True),
        "instance_name": "instance",
        "owner": "owner",
        "since": Column(name="since", show=relative),
        "until": Column(name="until", show=relative),
        "blocked_by": "by",
        "reason": Column(name="reason", text=True),
    }
    output.print_table(
        ["address", *columns.values()],
        ([_display_address(null_route), *(null_route[field] for field in columns)] for null_route in null_routes),
        wide=wide,
        empty="no address is blocked",
    )


def _wait_and_print(
    client: ApiClient, null_route: dict[str, Any], *, wait_ms: int | None, json: bool
) -> dict[str, Any]:
    """Wait until the host has applied the change, if `wait_ms` is given. Then print and return the block."""
    path = path_of("address-blocks", null_route["prefix"].partition("/")[0])
    if wait_ms is not None:
        null_route = poll_until(
            lambda: client.get(path), lambda latest: latest["state"] not in _IN_PROGRESS, until_s=deadline(wait_ms)
        )
    _print(null_route, json=json)
    return null_route


def _failure_message(null_route: Mapping[str, Any], wanted: str, *, waited_ms: int) -> str:
    if null_route["state"] in _IN_PROGRESS:
        later = "the request stands, and `better-compute addresses blocks` shows how it ends"
        return (
            f"{_display_address(null_route)} is still {null_route['state']} after {format_duration(waited_ms)}; {later}"
        )
    return (
        f"{_display_address(null_route)} is not {wanted}: {null_route['message'] or 'a later request has changed it'}"
    )


def _display_address(null_route: Mapping[str, Any]) -> str:
    return str(null_route["prefix"]).removesuffix("/32")


def _print(null_route: Mapping[str, Any], *, json: bool) -> None:
    if json:
        output.print_json(null_route)
        return
    where = (
        f" on {null_route['node_id']}, instance {null_route['instance_name']}" if null_route["instance_name"] else ""
    )
    why = f"; {describe_null_route(null_route)}" if null_route["reason"] else ""
    output.console.print(f"{_display_address(null_route)}: {null_route['state']}{where}{why}")
    if null_route["message"]:
        output.note(output.one_line(null_route["message"]))
