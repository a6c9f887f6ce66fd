"""`better-compute audit`: who changed what, and why."""

from __future__ import annotations

from datetime import datetime
from itertools import islice
from typing import Annotated

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.cli.tables import Column
from bettercompute.cli.times import local, parse_past

# The default of --limit.
SHOWN = 50


def audit(
    actor: Annotated[str | None, typer.Option(help="Only actions by this API token.")] = None,
    action: Annotated[str | None, typer.Option(help="Only this action, such as node.lock.")] = None,
    target: Annotated[str | None, typer.Option(help="Only actions on this target: a node, or KIND/NAME.")] = None,
    limit: Annotated[
        int | None, typer.Option(min=1, help=f"How many recent entries to show. Default: {SHOWN}; with --json all.")
    ] = None,
    api: Api = None,
    json: Json = False,
    wide: Wide = False,
    since: Annotated[str | None, typer.Option(help="Only entries since then: 1h, 10:00, 2026-12-24.")] = None,
    until: Annotated[str | None, typer.Option(help="Only entries before then, written like --since.")] = None,
    node: Annotated[str | None, typer.Option(help="Only actions on this node, with the runs that include it.")] = None,
) -> None:
    """List who changed what, the newest first."""
    if node is not None:
        if target is not None:
            output.fail("--node and --target both name the target: leave one out", code=output.EXIT_USAGE)
        target = f"node/{node.strip().lower()}"
    if target is not None and "/" not in target:
        target = f"node/{target.strip().lower()}"
    client = output.run(lambda: ApiClient.from_environment(api))
    now = datetime.now().astimezone()
    times = {"since": since, "until": until}
    period = output.run(lambda: {name: parse_past(text, now=now).isoformat() for name, text in times.items() if text})
    entries = output.each(client.pages("/v1/audit", actor=actor, action=action, target=target, **period))
    found = islice(entries, None if json and limit is None else limit or SHOWN)
    if json:
        for entry in found:
            output.print_json(entry)
        return
    output.print_table(
        (
            Column(name="at", show=local),
            "actor",
            "action",
            "target",
            Column(name="why", text=True),
            "outcome",
            Column(name="what", text=True),
        ),
        (
            (
                *(entry[name] for name in ("at", "actor", "action", "target", "why", "outcome")),
                entry.get("text", "").removeprefix(f"{entry['actor']} "),
            )
            for entry in found
        ),
        order=("at", "actor", "action", "target", "why", "outcome", "what"),
        wide=wide,
        empty="no matching audit entries",
    )
