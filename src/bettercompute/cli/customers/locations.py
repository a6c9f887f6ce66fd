"""`better-compute locations`: the sites that customers choose."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, Any

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances.options import NoWait
from bettercompute.cli.options import Api, Json, Wide

__all__: list[str] = []

app = typer.Typer(no_args_is_help=True, help="The sites in which instances are sold.")


@app.command("list")
def list_locations(api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List locations, with the plans that are available and those that are sold out."""
    found = ApiClient.from_environment(api).pages("/v1/locations")
    if json:
        output.print_json_lines(found)
    else:
        _print(found, wide=wide)


@app.command("set")
def set_location(
    site: Annotated[str, typer.Argument(help="As `join-tokens add --site` names it.")],
    title: Annotated[str, typer.Option(help="What customers read. An empty one removes it.")],
    _wait: NoWait = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Set the title of a site.

    \b
    Example:
      better-compute locations set fra --title Frankfurt
    """
    changed = ApiClient.from_environment(api).put(path_of("locations", site), {"title": title})
    if json:
        output.print_json(changed)
    else:
        _print([changed], wide=True)


def _print(locations: Iterable[Mapping[str, Any]], *, wide: bool) -> None:
    rows = (
        [
            location["site"],
            location["title"],
            ", ".join(name for name in location["plans"] if name not in location["sold_out"]),
            ", ".join(location["sold_out"]),
        ]
        for location in locations
    )
    output.print_table(["site", "title", "available", "sold out"], rows, wide=wide, empty="no location sells instances")
