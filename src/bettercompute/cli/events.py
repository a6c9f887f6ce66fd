"""`better-compute events`: what has happened in the fleet, and what is happening.

Each event has a *position*: its sequence number in the event log.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from itertools import islice, takewhile
from typing import Annotated, Any

import typer

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.options import Api, Json
from bettercompute.cli.times import local, parse_past
from bettercompute.delivery.event_sentences import describe_event, style_of

# The default of --limit.
SHOWN = 50
# How many past events --follow prints first, so that output appears at once.
SHOWN_BEFORE = 10


def events(
    follow: Annotated[bool, typer.Option("--follow", help="Keep printing new events until Ctrl-C.")] = False,
    node: Annotated[str | None, typer.Option(help="Only events of this node.")] = None,
    since: Annotated[
        str | None,
        typer.Option(help="Only events since then: 1h, 10:00, 2026-12-24; a whole number is a position from --json."),
    ] = None,
    limit: Annotated[
        int | None, typer.Option(min=1, help=f"How many recent events to show. Default: {SHOWN}; with --since all.")
    ] = None,
    api: Api = None,
    json: Json = False,
    types: Annotated[
        list[str] | None,
        typer.Option(
            "--event", "--type", metavar="TYPE", help="Only this type, with * for any text: 'node.*'; may be repeated."
        ),
    ] = None,
) -> None:
    """Show what happened in the fleet, the newest last. --json prints all fields, each event with its position."""
    client = output.run(lambda: ApiClient.from_environment(api))
    filters: dict[str, Any] = {"node_id": node, "type": types or None}
    if since is not None:
        filters |= _since_query(since)
    if follow:
        if since is None and not json:
            recent = _newest(client, limit or SHOWN_BEFORE, filters)
            for event in recent:
                _print(event, json=False)
            # Follow from the last printed event, so that none is missed in between.
            filters["after"] = recent[-1]["position"] if recent else None
        output.run(lambda: _follow(client, filters, json=json))
        return
    found: Iterable[dict[str, Any]]
    if limit is None and (json or since is not None):  # the default limit does not apply to --json or --since
        found = output.each(client.pages("/v1/events", **filters))
    else:
        found = _newest(client, limit or SHOWN, filters)
    any_printed = False
    for event in found:
        any_printed = True
        _print(event, json=json)
    if any_printed:
        return
    if node is not None:
        output.run(lambda: client.get(path_of("nodes", node)))  # fails if there is no such node
    if not json:
        such = "such " if types else ""
        of_node = f" of {node}" if node else ""
        output.note(f"no {such}events{of_node}{' since then' if since else ' yet'}")


def _since_query(since: str) -> dict[str, Any]:
    """Return the query for --since, which is a time or a position from the `--json` output."""
    text = since.strip()
    if text.isascii() and text.isdigit():
        return {"after": int(text)}
    return {"since": parse_past(text, now=datetime.now().astimezone()).isoformat()}


def _newest(client: ApiClient, count: int, filters: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the last events, the newest at the end."""
    # The listing runs backwards from the newest event, so `after` is applied here, as the point at which to stop.
    query = {name: value for name, value in filters.items() if name != "after"}
    events = output.each(client.pages("/v1/events", newest_first=True, **query))
    later = takewhile(lambda event: event["position"] > filters.get("after", 0), events)
    return list(islice(later, count))[::-1]


def _follow(client: ApiClient, filters: dict[str, Any], *, json: bool) -> None:
    for name, event in client.server_sent("/v1/events", **filters):
        if name == "gap":
            output.note(f"events before position {event['first_position']} were removed by retention")
        elif name == "dropped":
            output.note(f"dropped ({event['reason']}): {event['message']}; resuming from there")
        else:
            _print(event, json=json)


def _print(event: dict[str, Any], *, json: bool) -> None:
    if json:
        output.print_json(event)
        return
    sentence = output.one_line(describe_event(event))
    if output.on_terminal():
        from rich.text import Text

        output.console.print(Text.assemble((local(event["at"]), "dim"), "  ", (sentence, style_of(event))))
        return
    prefix = f"{event['position']}  {event['at']}  {event['type']}  {event['node_id'] or '-'}"
    output.console.print(f"{prefix}  {sentence}", markup=False)
