"""`better-compute instances traffic`: an instance's allowance, and its reset."""

from __future__ import annotations

from typing import Annotated

import typer

from bettercompute.api_access.requests import with_query
from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.options import Api, Json, Why
from bettercompute.text.quantities import format_traffic

__all__: list[str] = []


def traffic(
    instance: Annotated[str, typer.Argument(help="A name or an id.")],
    reset: Annotated[
        bool, typer.Option("--reset", help="First give it its allowance again. Not for customers.")
    ] = False,
    reference: Annotated[
        str | None, typer.Option(help="With --reset: your name for the purchase, which counts only once.")
    ] = None,
    why: Why = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Print an instance's traffic allowance, how much of it is used, and when it resets.

    \b
    Examples:
      better-compute instances traffic vps-1042
      better-compute instances traffic vps-1042 --reset --reference invoice-77
    """
    if reference is not None and not reset:
        raise typer.BadParameter("--reference names a reset: add --reset")
    client, path = ApiClient.from_environment(api), path_of("instances", instance, "traffic")
    if reset:
        found = client.post(with_query(f"{path}/reset", why=why or None), {"reference": reference or ""})
    else:
        found = client.get(path)
    if json:
        output.print_json(found)
    elif found["allowance_bytes"] is None:
        output.note("it has no allowance: its plan's traffic is unlimited, or it has no plan")
    else:
        output.print_facts(
            {
                "sent": format_traffic(found["sent_bytes"]),
                "allowance": format_traffic(found["allowance_bytes"]),
                "shared with": "its customer's other instances" if found["shared"] else None,
                "overage": format_traffic(found["overage_bytes"]) if found["overage_bytes"] else None,
                "since": found["first_day"],
                "resets on": found["resets_on"],
            }
        )
