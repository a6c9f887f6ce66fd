"""`better-compute doctor`: check the health of the installation and suggest remedies."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient
from bettercompute.cli.options import Api, Json
from bettercompute.cli.tables import Column

NODES_SHOWN = 10


def doctor(
    checks: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[CHECK...]", help="Only these checks, such as pools.spare, or groups, such as pools. Default: all."
        ),
    ] = None,
    api: Api = None,
    json: Json = False,
) -> None:
    """Check database, gateways, keys and nodes. Exit code 0: all is well, 4: warnings only, 1: something failed."""
    report = output.run(lambda: ApiClient.from_environment(api).get("/v1/doctor", check=checks or None))
    if json:
        output.print_json(report)
    else:
        output.print_table(
            ("check", Column(name="level", state=True), Column(name="what", text=True)),
            [(check["name"], check["level"], check["sentence"]) for check in report["checks"]],
            empty="no checks",
        )
        for check in report["checks"]:
            if check["level"] != "ok":
                _print_fix(check)
    if report["exit_code"]:
        raise typer.Exit(report["exit_code"])


def _print_fix(check: dict[str, Any]) -> None:
    """Print the remedy on standard error, so that only the table is piped."""
    output.note(f"{check['name']}: {check['sentence']}")
    output.note(f"  fix: {check['cure']}")
    nodes = check["nodes"]
    for node in nodes[:NODES_SHOWN]:
        output.note(f"  {node['node_id']}" + (f": {node['about']}" if node["about"] else ""))
    if len(nodes) > NODES_SHOWN:
        output.note(f"  and {len(nodes) - NODES_SHOWN} more: --json names up to a hundred")
