"""`better-compute logs`: print a node's journal, or its log files.

It sends the node a `logs.collect` command. Without an upload URL, that command returns the logs as its live output,
which is printed here. The node's command is cancelled when this process ends.
"""

from __future__ import annotations

import base64
import codecs
import signal
import sys
import time
from collections.abc import Callable
from datetime import datetime
from typing import Annotated, Any

import typer

from bettercompute.cli import output
from bettercompute.cli.batch_run import STOP_S, TERMINAL, retry_unavailable
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.options import Api
from bettercompute.cli.times import parse_past
from bettercompute.errors import BetterComputeError
from bettercompute.system import system_world

# Matches the interval at which nodes send output.
POLL_S = 0.5
# How long the command may stay queued on a connected node.
ANSWER_MS = 60_000
# After this long in the queue, print why the command waits.
REASON_AFTER_S = 3.0
# How often to check that the node is still connected.
NODE_EVERY_S = 5.0
# The command's timeout without --follow.
READ_MS = 5 * 60_000
# The timeout with --follow. If this process dies without cancelling the command, only the timeout ends it. Until then
# it occupies one of the node's two slots for bulk commands.
FOLLOW_MS = 2 * 3_600_000
# The same default as `journalctl --follow`.
FOLLOWED_LINES = 10


def logs(
    node: Annotated[str, typer.Argument(help="The node's id.")],
    unit: Annotated[list[str] | None, typer.Option("--unit", "-u", help="Only this unit; may be repeated.")] = None,
    since: Annotated[
        str | None, typer.Option(help="Only lines since this time: 30m, 2h, 10:00, 2026-12-24T10:00.")
    ] = None,
    until: Annotated[str | None, typer.Option(help="Only lines before this time; same formats as --since.")] = None,
    grep: Annotated[str, typer.Option(metavar="TEXT", help="Only lines that contain this text.")] = "",
    lines: Annotated[
        int | None, typer.Option("--lines", "-n", help="Only the last N lines. Default: the last 64 KiB.", min=1)
    ] = None,
    file: Annotated[
        list[str] | None,
        typer.Option("--file", metavar="PATH", help="Read this file instead; the node must allow its folder."),
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new lines until Ctrl-C.")] = False,
    api: Api = None,
) -> None:
    """Print what a node has logged: its journal, or files."""
    if file and (unit or since or until):
        output.fail("--file: --unit, --since and --until apply only to the journal; use --grep", code=output.EXIT_USAGE)
    if follow and until:
        output.fail("--until has no meaning with --follow: leave one of them out", code=output.EXIT_USAGE)
    now = datetime.now().astimezone()
    payload = {
        "units": unit or [],
        "files": file or [],
        "since_ms": int(parse_past(since, now=now).timestamp() * 1000) if since else 0,
        "until_ms": int(parse_past(until, now=now).timestamp() * 1000) if until else 0,
        "contains": grep,
        "lines_max": lines or (FOLLOWED_LINES if follow and not since else 0),
        "follow": follow,
    }
    body = {
        "kind": "logs.collect",
        "nodes": [node],
        "payload": payload,
        "timeout_ms": FOLLOW_MS if follow else READ_MS,
        "not_after_ms": ANSWER_MS,
    }
    client = output.run(lambda: ApiClient.from_environment(api))
    # A closed terminal cancels the command as Ctrl-C does, unless the signal is ignored, as under nohup.
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)
    command = output.run(lambda: _print_all(client, body))
    _explain_end(command, follow=follow)


def _print_all(client: ApiClient, body: dict[str, Any]) -> dict[str, Any]:
    """Run the command, print its output as it comes, and return the finished command."""
    [node_id] = body["nodes"]
    # Ctrl-C may interrupt the request after it has created the command. To cancel that command, `_cancel` then
    # repeats the request with this key, which returns the command's id.
    key = system_world().ids.uuid7()
    command_id = ""
    ended = False
    try:
        batch = client.post("/v1/commands", body, idempotency_key=key)
        command_id = batch["commands"][0]["id"]
        offline_nodes = batch["without_session"]
        if offline_nodes:
            output.fail(f"{node_id} is not connected: nothing can be read", code=output.EXIT_UNAVAILABLE)
        printer = _OutputPrinter(client, command_id)
        explainer = _WaitExplainer(client, node_id, command_id)
        while True:
            command: dict[str, Any] = retry_unavailable(lambda: client.get(path_of("commands", command_id)))
            ended = command["state"] in TERMINAL
            # All output is stored before the command is marked as finished.
            printer.print_new(final=ended)
            if ended:
                return command
            explainer.explain(command["state"])
            time.sleep(POLL_S)  # the API has no stream of one command's output
    finally:
        if not ended:
            _cancel(client, command_id, lambda: client.post("/v1/commands", body, idempotency_key=key, retry_s=0))


class _WaitExplainer:
    """Explains why there is no output: the command is queued, or the node is offline. Prints each reason once."""

    def __init__(self, client: ApiClient, node_id: str, command_id: str) -> None:
        self._client = client
        self._node_path, self._why_path = path_of("nodes", node_id), path_of("commands", command_id, "why")
        self._reason_due_at = time.monotonic() + REASON_AFTER_S
        self._has_printed_reason = False
        self._node_due_at = time.monotonic() + NODE_EVERY_S
        self._offline = False

    def explain(self, command_state: str) -> None:
        now = time.monotonic()
        if command_state == "pending" and now >= self._reason_due_at and not self._has_printed_reason:
            self._has_printed_reason = True
            output.note(f"[waiting: {self._get(self._why_path)['reasons'][0]['sentence']}]")
        if now >= self._node_due_at:
            self._node_due_at = now + NODE_EVERY_S
            offline = self._get(self._node_path)["state"] != "connected"
            if offline != self._offline:
                output.note(
                    "[the node is not connected; output resumes on reconnect]" if offline else "[connected again]"
                )
            self._offline = offline

    def _get(self, path: str) -> dict[str, Any]:
        answer: dict[str, Any] = retry_unavailable(lambda: self._client.get(path))
        return answer


class _OutputPrinter:
    """Prints a command's output incrementally."""

    def __init__(self, client: ApiClient, command_id: str) -> None:
        self._client = client
        self._path = path_of("commands", command_id, "output")
        self._offset = 0
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")  # a character may span two chunks

    def print_new(self, *, final: bool) -> None:
        while True:
            answer = retry_unavailable(lambda: self._client.get(self._path, from_offset=self._offset))
            if not answer["items"]:
                break
            # The offset goes backwards if the node's daemon, bcd, has started the command over.
            if answer["items"][0]["offset"] < self._offset:
                output.note("[bcd has restarted on the node, and reads the logs again]")
            for chunk in answer["items"]:
                if chunk["dropped_bytes"]:
                    output.note(
                        f"[{chunk['dropped_bytes']} bytes were dropped here: they came faster than they can be sent]"
                    )
                output.print_output(self._decoder.decode(base64.b64decode(chunk["data_base64"])))
            self._offset = answer["next_offset"]
        output.print_output(self._decoder.decode(b"", final))
        sys.stdout.flush()


def _cancel(client: ApiClient, command_id: str, repeat_request: Callable[[], dict[str, Any]]) -> None:
    """Cancel the command. If its id is unknown, `repeat_request` repeats the idempotent request to learn it."""
    try:
        path = path_of("commands", command_id or repeat_request()["commands"][0]["id"], "cancel")
        client.post(path, {"reason": "the client stopped reading"}, retry_s=STOP_S)
    except BetterComputeError as error:
        # Without an id, the request that creates the command failed as well. The caller reports that failure.
        if command_id:
            fix = f"`better-compute commands cancel {command_id}` ends it"
            output.note(f"the node is still reading its logs; {fix}: {error.message}")


def _explain_end(command: dict[str, Any], *, follow: bool) -> None:
    if follow and command["reason"] == "timeout":
        output.note(f"followed for {FOLLOW_MS // 3_600_000} hours; run it again to continue")
        return
    # An older daemon can only upload logs, so it rejects a command that has no upload URL.
    if command["reason"] == "upload-not-allowed":
        output.fail(f"{command['node_id']}: its `bcd` cannot print logs yet: upgrade it, or have the logs uploaded")
    if command["state"] != "succeeded":
        why = ": ".join(part for part in (command["reason"], command["message"]) if part)
        output.fail(f"{command['node_id']}: {command['state']}" + (f" ({why})" if why else ""))
    result = command["result"] or {}
    if not int(result.get("lines", 0)):
        output.note("no lines" if result.get("unreadable") else "no lines: nothing that matches was logged")
    if result.get("truncated"):
        output.note(
            "only the last 64 KiB are shown: ask for less with --since, --until, --unit or --grep, or have all of it "
            "uploaded by `better-compute run logs.collect`"
        )
    for unreadable in result.get("unreadable", ()):
        output.note(f"{unreadable['what']}: {unreadable['reason']}")
