"""Show the live output of running commands, each line prefixed with its node's name, and a progress bar.

Node output is untrusted. Control characters are replaced, so that it cannot move the cursor or impersonate another
node.

A run sends a command to each of several nodes, and the API groups those commands in a batch.
"""

from __future__ import annotations

import base64
import codecs
import sys
from collections.abc import Mapping
from itertools import islice
from typing import TYPE_CHECKING, Any, Protocol

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.errors import Unavailable

if TYPE_CHECKING:
    from rich.progress import Progress

# The most commands whose output one request polls. When one finishes, the next in line takes its place.
FOLLOWED_MAX = 100
# Longer lines are truncated. An unterminated line is printed once it is longer, because its newline may never come.
LINE_CHARACTERS_MAX = 4_096
COLOURS = ("cyan", "magenta", "yellow", "blue", "green")


class _OutputCursor:
    """The read position in one command's output."""

    def __init__(self, node_id: str) -> None:
        self.node_id = node_id
        self.next_offset = 0
        self.stage = ""
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._partial_line = ""

    def lines(self, data: bytes, *, final: bool = False) -> list[str]:
        """Return the lines that are complete now."""
        *complete, self._partial_line = (self._partial_line + self._decoder.decode(data, final)).split("\n")
        if self._partial_line and (final or len(self._partial_line) > LINE_CHARACTERS_MAX):
            complete, self._partial_line = [*complete, self._partial_line], ""
        return [output.printable(line[:LINE_CHARACTERS_MAX].rstrip("\r")) for line in complete]


class Live(Protocol):
    """Shows what the commands of a run write while they run."""

    def show(self, batch_id: str, waiting: Mapping[str, str]) -> None:
        """Print new output. `waiting` maps the id of each command that may still run to its node's id."""
        ...

    def end(self, command_id: str) -> None:
        """Print the rest of a command's output."""
        ...


class LiveOutput:
    """Implements `Live` by polling the API for the output of a run's commands."""

    def __init__(self, client: ApiClient) -> None:
        self._client = client
        self._followed: dict[str, _OutputCursor] = {}

    def show(self, batch_id: str, waiting: Mapping[str, str]) -> None:
        """Print the new output of unfinished commands. If the API is unreachable, a later call catches up."""
        for command_id, node_id in islice(waiting.items(), FOLLOWED_MAX):
            self._followed.setdefault(command_id, _OutputCursor(node_id))
        path = path_of("batches", batch_id, "output")
        if not waiting:
            return
        while True:  # until a response has no new output
            offsets = [
                f"{command_id}:{self._followed[command_id].next_offset}" for command_id in self._ids_to_poll(waiting)
            ]
            try:
                answer = self._client.get(path, command=offsets)
            except Unavailable:
                return
            for item in answer["items"]:
                self._show_one(self._followed[item["id"]], item)
            if not any(item["pieces"] for item in answer["items"]):
                return

    def end(self, command_id: str) -> None:
        """Print the rest of a command's output, including an unterminated last line."""
        cursor = self._followed.pop(command_id, None)
        if cursor is not None:
            self._print(cursor, cursor.lines(b"", final=True))

    def _ids_to_poll(self, waiting: Mapping[str, str]) -> list[str]:
        return [command_id for command_id in self._followed if command_id in waiting][:FOLLOWED_MAX]

    def _show_one(self, cursor: _OutputCursor, item: dict[str, Any]) -> None:
        for chunk in item["pieces"]:
            if chunk["dropped_bytes"]:
                output.note(f"{cursor.node_id}: [{chunk['dropped_bytes']} bytes of output were dropped here]")
            self._print(cursor, cursor.lines(base64.b64decode(chunk["data_base64"])))
        cursor.next_offset = item["next_offset"]
        stage = describe_progress(item["progress"])
        if stage != cursor.stage:
            cursor.stage = stage
            if stage:
                output.note(f"{cursor.node_id}: {stage}")

    def _print(self, cursor: _OutputCursor, lines: list[str]) -> None:
        from rich.text import Text

        # A simple hash of the name, so that a node always has the same colour.
        style = COLOURS[sum(cursor.node_id.encode()) % len(COLOURS)]
        for line in lines:
            output.console.print(Text.assemble((f"{cursor.node_id}: ", style), line))


def describe_progress(progress: dict[str, Any] | None) -> str:
    """Describe a command's progress briefly, in steps of 10%."""
    if not progress:
        return ""
    done, total = int(progress.get("done", 0)), int(progress.get("total", 0))
    share = ""
    if total:
        whole_tenths = 10 * done // total
        share = f"{min(100, 10 * whole_tenths)} %"
    return output.printable(" ".join(part for part in (progress.get("stage", ""), share) if part))


class RunProgress:
    """Shows a run's progress: a bar on a terminal, otherwise a line per node, and nothing with `quiet`."""

    def __init__(self, total: int, *, kind: str, quiet: bool, lines: bool = True) -> None:
        self._wants_line_per_node = lines and not quiet
        self._bar = _progress_bar(total, kind=kind) if not quiet and sys.stderr.isatty() else None

    def __enter__(self) -> RunProgress:
        if self._bar is not None:
            self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            self._bar.stop()

    @property
    def names_nodes(self) -> bool:
        """Return whether a line is printed for each finished node. If not, callers need only call `advance`."""
        return self._wants_line_per_node and self._bar is None

    def __call__(self, node_id: str, state: str) -> None:
        """Count one finished command."""
        self.advance(1)
        if self.names_nodes:
            output.note(f"{node_id}: {state}")

    def advance(self, count: int) -> None:
        """Count finished commands without their names."""
        if self._bar is not None:
            self._bar.advance(self._bar.task_ids[0], count)


def _progress_bar(total: int, *, kind: str) -> Progress:
    """Return a bar with one task.

    rich is imported only here, because that takes longer than a short program takes to run on a node.
    """
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

    bar = Progress(
        TextColumn("{task.description}"),
        BarColumn(),
        TextColumn("{task.completed}/{task.total}"),
        TimeElapsedColumn(),
        console=output.error_console.rich,
        # Piped output does not interfere with the bar.
        redirect_stdout=sys.stdout.isatty(),
        transient=True,
    )
    bar.add_task(kind, total=total)
    return bar
