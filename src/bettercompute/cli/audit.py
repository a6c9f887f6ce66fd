"""`better-compute audit`: who changed what, and why."""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Sequence
from datetime import datetime
from itertools import chain, groupby, islice
from operator import itemgetter
from pathlib import Path
from typing import Annotated, Any

import typer

from bettercompute.cli import audit_feed, output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.node_names import unfold
from bettercompute.cli.options import Api, Csv, Json, Wide
from bettercompute.cli.tables import Column
from bettercompute.cli.times import local, parse_past
from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason
from bettercompute.text.terminal import json_line

# The default of --limit.
SHOWN = 50
# The most nodes that --node may name, because each one needs an API request of its own.
NODES_MAX = 100
_CSV_FIELDS = ("id", "at", "actor", "action", "target", "why", "outcome", "text")


def audit(
    actor: Annotated[str | None, typer.Option(help="Only actions by this API token.")] = None,
    action: Annotated[str | None, typer.Option(help="Only this action, such as node.lock.")] = None,
    target: Annotated[str | None, typer.Option(help="Only actions on this target: a node, or KIND/NAME.")] = None,
    limit: Annotated[
        int | None,
        typer.Option(min=1, help=f"How many recent entries. Default: {SHOWN}; with --json or --csv all."),
    ] = None,
    api: Api = None,
    json: Json = False,
    wide: Wide = False,
    since: Annotated[str | None, typer.Option(help="Only entries since then: 1h, 10:00, 2026-12-24.")] = None,
    until: Annotated[str | None, typer.Option(help="Only entries before then, written like --since.")] = None,
    node: Annotated[
        list[str] | None,
        typer.Option(help="Only actions on a node, a,b,c or web-[1-40], with their runs; may be repeated."),
    ] = None,
    csv: Csv = False,
    follow: Annotated[
        bool, typer.Option("--follow", help="Keep printing new entries, the oldest first, until Ctrl-C.")
    ] = False,
    after: Annotated[
        str | None, typer.Option(metavar="ID", help="Only entries after the one with this id, the oldest first.")
    ] = None,
    cursor_file: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Save the position in this file, and resume from it next time."),
    ] = None,
) -> None:
    """List who changed what, the newest first.

    \b
    Examples:
      better-compute audit --node web-7 --since 24h
      better-compute audit --follow --json --cursor-file audit.cursor >> audit.jsonl
    """
    output.check_one_format(json=json, csv=csv)
    oldest_first = follow or after is not None or cursor_file is not None
    if oldest_first and (until is not None or limit is not None):
        output.fail(
            "--follow, --after and --cursor-file print every later entry: leave --until and --limit out",
            code=output.EXIT_USAGE,
        )
    nodes = _target_nodes(node, target)
    client = output.run(lambda: ApiClient.from_environment(api))
    period = _parse_period(since=since, until=until)
    filters: dict[str, Any] = {"actor": actor, "action": action, **period}
    if oldest_first:
        filters["target"] = [f"node/{node_id}" for node_id in nodes] if nodes else target
        found = output.each(audit_feed.entries(client, filters, after=after, cursor_file=cursor_file, follow=follow))
    else:
        entries = (
            _entries_of_nodes(client, nodes, filters) if nodes else client.pages("/v1/audit", target=target, **filters)
        )
        prints_all = (json or csv) and limit is None
        found = islice(output.each(entries), None if prints_all else (limit or SHOWN))
    if json:
        output.print_json_lines(found)
    elif csv:
        rows = ([*(entry.get(name) for name in _CSV_FIELDS), _details(entry)] for entry in found)
        output.print_table((*_CSV_FIELDS, "details"), rows, empty="", csv=True)
    elif oldest_first:
        for entry in found:
            at = local(entry["at"]) if output.on_terminal() else entry["at"]
            output.console.print(f"{at}  {output.one_line(entry['text'])}", markup=False)
    else:
        _print_table(found, wide=wide)


def _target_nodes(node: list[str] | None, target: str | None) -> list[str]:
    """Return the nodes that --node names. A --target without `KIND/` is treated like --node."""
    if node and target is not None:
        output.fail("--node and --target both name the target: leave one out", code=output.EXIT_USAGE)
    if target is not None and "/" not in target:
        node = [target]
    return _node_names(node) if node else []


def _parse_period(*, since: str | None, until: str | None) -> dict[str, str]:
    """Return the given bounds as ISO timestamps, by the name of their API filter."""
    now = datetime.now().astimezone()
    times = {"since": since, "until": until}
    return output.run(lambda: {name: parse_past(text, now=now).isoformat() for name, text in times.items() if text})


def _details(entry: dict[str, Any]) -> str:
    return json_line(entry["details"]) if entry["details"] else ""


def _print_table(found: Iterator[Any], *, wide: bool) -> None:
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


def _node_names(texts: Sequence[str]) -> list[str]:
    try:
        nodes = list(dict.fromkeys(name.lower() for text in texts for name in unfold(text)))
    except ValueError as error:
        output.fail(str(error), code=output.EXIT_USAGE)
    if not 0 < len(nodes) <= NODES_MAX:
        output.fail(
            f"{len(nodes):,} nodes are named: name 1 to {NODES_MAX}, or leave the option out for all",
            code=output.EXIT_USAGE,
        )
    return nodes


def _entries_of_nodes(client: ApiClient, nodes: Sequence[str], filters: dict[str, Any]) -> Iterator[Any]:
    """Yield the audit entries of the nodes, the newest first. An entry about several of the nodes comes only once."""
    logs = []
    for node in nodes:
        entries = iter(client.pages("/v1/audit", target=f"node/{node}", **filters))
        if (newest := next(entries, None)) is None:
            _note_if_unknown(client, node)
        else:
            logs.append(chain([newest], entries))  # put back the entry that was taken to see if there is any
    # The ids sort by time, so the copies of one entry are neighbours after the merge.
    newest_first = heapq.merge(*logs, key=itemgetter("id"), reverse=True)
    for _, duplicates in groupby(newest_first, key=itemgetter("id")):
        yield next(duplicates)


def _note_if_unknown(client: ApiClient, node: str) -> None:
    # This is not an error: the node may have been removed, and have entries that the other filters leave out.
    try:
        client.get(path_of("nodes", node))
    except Refused as refusal:
        if refusal.reason != Reason.NOT_FOUND:
            raise
        output.note(output.one_line(f"no entry matches {node}, and there is {refusal.message}"))
