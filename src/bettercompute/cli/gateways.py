"""`better-compute gateway`: list gateways, and drain one before stopping it.

A gateway holds one session for each node that is connected to it. A drain makes these nodes reconnect to other
gateways. In a gateway's status, `nodes` counts the nodes that it still holds, and `refuses` says that it has seen the
drain and accepts no new session. Of the nodes that have left, `arrived` counts those that are connected elsewhere, and
`missing` those that are connected nowhere. `live_processes` counts the live gateways that the status covers: during a
drain, all those of the same server.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Annotated, Any

import typer

from bettercompute.cli import confirmation, output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.durations import parse_duration_ms
from bettercompute.cli.options import Api, Json, Wide
from bettercompute.cli.tables import Column
from bettercompute.cli.times import relative
from bettercompute.cli.waiting import deadline, poll_until

app = typer.Typer(no_args_is_help=True, help="The gateways that hold the nodes' sessions.")

POLL_S = 0.5
# How often to print progress when there is no terminal for a bar.
LINE_EVERY_S = 5.0
# The most nodes that a message lists by name.
NAMED_MAX = 20
# How long to wait for the next node to arrive elsewhere: longer than a daemon's longest back-off.
_NEXT_ARRIVAL_TIMEOUT_S = 75.0
_NO_OTHER_GATEWAY = "no other gateway takes sessions"


@app.command("list")
def list_gateways(api: Api = None, json: Json = False, wide: Wide = False) -> None:
    """List gateways with their number of sessions."""
    gateways = output.run(lambda: ApiClient.from_environment(api).get("/v1/gateways"))["items"]
    if json:
        output.print_json_lines(gateways)
        return
    output.print_table(
        ("gateway", "live", "draining", "sessions", "address", "version", Column(name="started", show=relative)),
        [
            (
                item["gateway_id"],
                "yes" if item["live"] else "no",
                "yes" if item["draining"] else "no",
                f"{item['sessions']}/{item['sessions_max']}",
                item["advertise_url"],
                item["version"],
                item["started_at"],
            )
            for item in gateways
        ],
        wide=wide,
        empty="no gateways: start one with `better-compute serve`",
    )


@app.command()
def drain(
    gateway_id: Annotated[str, typer.Argument(help="The gateway's id, as `gateways list` shows it.")],
    undo: Annotated[
        bool, typer.Option("--cancel", "--undo", help="Cancel the drain: the gateway accepts sessions again.")
    ] = False,
    timeout: Annotated[
        str,
        typer.Option("--wait", "--timeout", metavar="DURATION", help="How long to wait until its nodes have moved."),
    ] = "10m",
    force: confirmation.Force = False,
    api: Api = None,
    json: Json = False,
) -> None:
    """Move a gateway's sessions to the others and wait until they arrive. Exit code 1 if some remain or do not arrive.

    It takes no new session from now on, until it is stopped or the drain is undone. Running commands continue.
    The gateway processes of one server share a port, so all of them are drained.
    """
    wait_ms = parse_duration_ms(timeout, option="--wait")
    client = output.run(lambda: ApiClient.from_environment(api))
    if undo:
        gateway = output.run(lambda: client.delete(path_of("gateways", gateway_id, "drain")))
        _print_outcome(gateway, "undone", f"{gateway_id} takes sessions again", json=json)
        return
    drained_ids, other_gateways = output.run(lambda: _split_by_server(client, gateway_id))
    is_last_gateway = not any(item["live"] and not item["draining"] for item in other_gateways)
    if is_last_gateway and confirmation.should_prompt(yes=force):
        nodes = output.run(lambda: _count_nodes(client, drained_ids))
        if nodes:
            confirmation.confirm_nodes(
                f"{_NO_OTHER_GATEWAY}: its {output.pluralize(nodes, 'node')} will stay offline until another starts",
                nodes,
            )
    gateway = output.run(lambda: client.post(path_of("gateways", gateway_id, "drain"), {}))
    if len(drained_ids) > 1:
        output.note(f"{gateway_id} shares its port: draining all gateway processes of its server")
    if is_last_gateway:
        output.note(f"{_NO_OTHER_GATEWAY}: these nodes stay offline until another starts")
    # Wait for the nodes to leave, and then for them to connect elsewhere. Both waits share one deadline.
    until_s = deadline(wait_ms)
    try:
        gateway = output.run(lambda: _wait_until_empty(client, gateway, until_s=until_s, json=json))
        if _is_drained(gateway) and gateway.get("missing") and not is_last_gateway:
            gateway = output.run(lambda: _wait_for_arrivals(client, gateway, until_s=until_s))
    except typer.Exit as stopped:
        if stopped.exit_code == 130:  # Ctrl-C
            output.note(
                f"stopped waiting; the drain continues: better-compute gateways drain {gateway_id} --cancel ends it"
            )
        raise
    if not _is_drained(gateway):
        _print_outcome(gateway, "remains", _describe_remaining(gateway, timeout=timeout), json=json)
        raise typer.Exit(output.EXIT_FAILED)
    if gateway.get("missing") and not is_last_gateway:
        _print_outcome(gateway, "missing", _describe_missing(gateway), json=json)
        raise typer.Exit(output.EXIT_FAILED)
    sentence = f"{gateway_id} holds no session: it may be stopped"
    if arrived := gateway.get("arrived"):
        sentence = f"{output.pluralize(arrived, 'node')} arrived at other gateways; {sentence}"
    if tunnels := _describe_tunnels(gateway):
        sentence += f", which cuts {tunnels}"
    _print_outcome(gateway, "drained", sentence, json=json)


def _is_drained(gateway: dict[str, Any]) -> bool:
    """Return whether the gateway has no nodes and accepts no new ones."""
    accepts_no_sessions = bool(gateway["refuses"] or _has_stopped(gateway))
    return not gateway["nodes"] and accepts_no_sessions


def _has_stopped(gateway: dict[str, Any]) -> bool:
    """Return whether the gateway has ended, and so have the other processes of its server."""
    return gateway["retired_at"] is not None and not gateway.get("live_processes")


def _describe_tunnels(gateway: dict[str, Any]) -> str:
    """Return `1 open tunnel` or `2 open tunnels`. Empty: there are none, or the API is too old to report them."""
    count = gateway.get("tunnels", 0)
    return f"{count} open tunnel{'' if count == 1 else 's'}" if count else ""


def _split_by_server(client: ApiClient, gateway_id: str) -> tuple[list[str], list[dict[str, Any]]]:
    """Return the ids that a drain of this gateway covers, and the other gateways."""
    items = client.get("/v1/gateways")["items"]
    server = next((item.get("server") for item in items if item["gateway_id"] == gateway_id), None)
    # The gateway processes of one server share a port, so a drain covers all of them.
    drained = [item["gateway_id"] for item in items if item["server"] == server] if server else [gateway_id]
    return drained, [item for item in items if item["gateway_id"] not in drained]


def _count_nodes(client: ApiClient, gateway_ids: list[str]) -> int:
    gateways = [client.get(path_of("gateways", gateway_id)) for gateway_id in gateway_ids]
    counts: list[int] = [gateway["nodes"] if gateway["live"] else 0 for gateway in gateways]
    # Each process of a draining server reports the total of all that server's processes.
    return max(counts) if any(gateway.get("draining") for gateway in gateways) else sum(counts)


def _wait_until_empty(client: ApiClient, gateway: dict[str, Any], *, until_s: float, json: bool) -> Any:
    """Wait until no node is assigned to the gateway, it has stopped, or the time is up. Return its last status."""
    if _is_drained(gateway) or _has_stopped(gateway):
        return gateway
    with _Progress(gateway, json=json) as show:

        def read() -> Any:
            found = client.get(path_of("gateways", gateway["gateway_id"]))
            show(found)
            return found

        return poll_until(
            read, lambda found: _is_drained(found) or _has_stopped(found), until_s=until_s, longest_s=POLL_S
        )


def _wait_for_arrivals(client: ApiClient, gateway: dict[str, Any], *, until_s: float) -> Any:
    """Wait until all nodes that left are connected elsewhere, or no more arrive. Return the gateway's last status."""
    path = path_of("gateways", gateway["gateway_id"])
    fewest_missing, last_arrival_at = gateway["missing"], time.monotonic()

    def is_done(found: dict[str, Any]) -> bool:
        nonlocal fewest_missing, last_arrival_at
        if found["missing"] < fewest_missing:
            fewest_missing, last_arrival_at = found["missing"], time.monotonic()
        return not found["missing"] or time.monotonic() >= last_arrival_at + _NEXT_ARRIVAL_TIMEOUT_S

    return poll_until(lambda: client.get(path), is_done, until_s=until_s, longest_s=POLL_S)


def _describe_missing(gateway: dict[str, Any]) -> str:
    """Name the nodes that left the gateway and are connected nowhere, and the likely cause."""
    missing, gateway_id = gateway["missing"], gateway["gateway_id"]
    lines = [
        f"{gateway['arrived']} of {gateway['arrived'] + missing} nodes of {gateway_id} arrived at other gateways",
        f"offline: {_first_names(gateway['missing_node_ids'])}",
    ]
    old_daemon_nodes = gateway["old_daemon_node_ids"]
    if old_daemon_nodes:
        names = _first_names(old_daemon_nodes)
        lines.append(f"an old bcd that may know only this gateway's address runs on {names}: upgrade it")
    if len(old_daemon_nodes) < missing:  # an old bcd does not explain all of them
        lines.append("`bcd status` on a node says why: a firewall, or an address in its own configuration")
    lines.append(f"to let them come back: better-compute gateways drain {gateway_id} --cancel")
    return "\n".join(lines)


def _first_names(node_ids: list[str]) -> str:
    return ", ".join(node_ids[:NAMED_MAX]) + (", ..." if len(node_ids) > NAMED_MAX else "")


def _describe_remaining(gateway: dict[str, Any], *, timeout: str) -> str:
    """Explain why a drain is incomplete."""
    if not gateway["nodes"]:
        return f"{gateway['gateway_id']} has not seen the drain after {timeout}: it has lost contact with the database"
    names = _first_names(gateway["node_ids"])
    if _has_stopped(gateway):
        return f"{gateway['gateway_id']} stopped while it held {gateway['nodes']} sessions, which reconnect: {names}"
    sentence = f"{gateway['gateway_id']} still holds {gateway['nodes']} sessions after {timeout}: {names}"
    if not (gateway["live"] or gateway.get("live_processes")):
        return f"{sentence} (its lease has expired: it has died, or lost contact with the database)"
    return sentence


def _print_outcome(gateway: dict[str, Any], event: str, sentence: str, *, json: bool) -> None:
    if json:
        output.print_json({"event": event, **gateway})
    elif event in {"remains", "missing"}:
        output.console.print(sentence, style="red", markup=False)
    else:
        output.console.print(sentence, markup=False)


class _Progress:
    """A bar on a terminal, a line every few seconds elsewhere, JSON lines for programs."""

    def __init__(self, gateway: dict[str, Any], *, json: bool) -> None:
        from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

        self._json = json
        self._total: int = gateway["nodes"]
        self._last_report = (time.monotonic(), self._total)
        self._bar = Progress(
            TextColumn("{task.description}"),
            BarColumn(),
            TextColumn("{task.completed}/{task.total} sessions have left"),
            TextColumn("{task.fields[tunnels]}"),
            TimeElapsedColumn(),
            console=output.error_console.rich,
            disable=json or not sys.stderr.isatty(),
            transient=True,
        )
        self._task = self._bar.add_task(
            f"draining {gateway['gateway_id']}", total=self._total, tunnels=_describe_tunnels(gateway)
        )

    def __enter__(self) -> Callable[[dict[str, Any]], None]:
        self._bar.start()
        return self._show

    def __exit__(self, *_: object) -> None:
        self._bar.stop()

    def _show(self, gateway: dict[str, Any]) -> None:
        # A node that was still connecting when the drain began may raise the total.
        self._total = max(self._total, gateway["nodes"])
        moved = self._total - gateway["nodes"]
        self._bar.update(self._task, completed=moved, total=self._total, tunnels=_describe_tunnels(gateway))
        reported_at, reported_nodes = self._last_report
        if gateway["nodes"] == reported_nodes or not self._is_line_due(reported_at):
            return
        if self._json:
            output.print_json(
                {
                    "event": "progress",
                    "nodes": gateway["nodes"],
                    "of": self._total,
                    "tunnels": gateway.get("tunnels", 0),
                }
            )
        else:
            tunnels = f"; it has {_describe_tunnels(gateway)}" if _describe_tunnels(gateway) else ""
            output.note(f"{moved} of {self._total} sessions have left {gateway['gateway_id']}{tunnels}")
        self._last_report = (time.monotonic(), gateway["nodes"])

    def _is_line_due(self, reported_at: float) -> bool:
        """Return whether to print a change. Programs get every one; people get a few, and only if they see no bar."""
        if self._json:
            return True
        return self._bar.disable and time.monotonic() - reported_at >= LINE_EVERY_S
