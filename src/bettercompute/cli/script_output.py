"""Print program output: unchanged for one node, or as a report that groups identical outputs for many.

One node's output goes through unchanged, as with ssh, so that it can be piped. A report replaces control characters, so
that a node cannot move the cursor or fake another node's line.

A command's `result` has the tail of stdout and of stderr, and arrives when the program has ended. The *live output* is
what the node streams while the program runs, with stdout and stderr merged.
"""

from __future__ import annotations

import base64
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from bettercompute.cli import output
from bettercompute.cli.batch_run import TERMINAL
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.hardware import describe_bytes
from bettercompute.cli.node_names import fold
from bettercompute.errors import Unavailable
from bettercompute.text.left_running import describe_left_running

# A command's failure reason when its program exited with a non-zero code.
EXIT_CODE: Final = "exit-code"
STREAMS: Final = ("stdout", "stderr")
SHELL_EXIT_CODES: Final[Mapping[str, int]] = {"no-program": 127, "not-executable": 126}
# On a terminal, the distinct outputs share LINES_MAX lines equally, but each gets at least LINES_MIN.
LINES_MAX: Final = 1_000
LINES_MIN: Final = 5

_COLOURS = re.compile(r"\x1b\[[\d;]*m", re.ASCII)


@dataclass(frozen=True, slots=True)
class OutputTail:
    """The retained tail of a program's stdout or stderr."""

    data: bytes = b""
    dropped_bytes: int = 0

    @property
    def text(self) -> str:
        """The text without colour escape sequences."""
        return _COLOURS.sub("", self.data.decode(errors="replace"))


def stream_of(command: Mapping[str, Any], name: str) -> OutputTail:
    """Return `stdout` or `stderr` of a command's result."""
    fields = (command["result"] or {}).get(name, {})
    return OutputTail(base64.b64decode(fields.get("data", "")), int(fields.get("dropped_bytes", 0)))


def exit_code_of(command: Mapping[str, Any]) -> int | None:
    """Return the program's exit code, or a shell's code if it could not start. None: it did not finish."""
    if command["reason"] in SHELL_EXIT_CODES:
        return SHELL_EXIT_CODES[command["reason"]]
    if command["result"] is None or command["reason"] not in {"", EXIT_CODE}:
        return None
    return int(command["result"].get("exit_code", 0))


def has_streams(command: Mapping[str, Any]) -> bool:
    """Return whether the node has reported stdout and stderr. Otherwise there is at most the live output."""
    result = command["result"]
    # The JSON of a result omits an exit code of 0, so the reason must tell too that the program ran to its end.
    return result is not None and (command["reason"] in {"", EXIT_CODE} or "exit_code" in result)


def describe_failure(command: Mapping[str, Any], *, left_out: Mapping[str, str]) -> str:
    """Describe briefly how a program failed. Return an empty string if it succeeded.

    `left_out` maps the id of each skipped command to the reason.
    """
    if command["state"] == "succeeded":
        return ""
    if why := left_out.get(command["id"]):
        return f"did not begin: {why}"
    if command["state"] not in TERMINAL:
        return f"did not answer, the command is still {command['state']}: better-compute commands why {command['id']}"
    if command["reason"] == EXIT_CODE and command["result"] is not None:
        return f"exit code {exit_code_of(command)}"
    parts = (command["reason"], command["message"])
    return ": ".join(part for part in parts if part) or str(command["state"])


def left_running_note(command: Mapping[str, Any]) -> str:
    """Describe the processes that the node killed because they outlived the program. Empty if there were none."""
    result = command["result"] or {}
    return describe_left_running(int(result.get("ended_processes", 0)), result.get("ended_process_names", ()))


def print_streams(command: Mapping[str, Any]) -> None:
    """Copy one program's stdout and stderr to the matching local streams."""
    for name, stream in (("stdout", sys.stdout), ("stderr", sys.stderr)):
        captured = stream_of(command, name)
        if captured.dropped_bytes:
            _note_dropped(captured.dropped_bytes, stream_name=name)
        write_bytes(captured.data, stream)


def write_bytes(data: bytes, stream: Any) -> None:
    """Write bytes to standard output or error as they are."""
    stream.flush()
    stream.buffer.write(data)
    stream.buffer.flush()


def _note_dropped(dropped_bytes: int, *, stream_name: str = "") -> None:
    of_stream = f"of {stream_name} " if stream_name else ""
    output.note(f"[{describe_bytes(dropped_bytes)} {of_stream}before this were dropped]")


def with_live_output(client: ApiClient, commands: Sequence[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yield `commands`, with the live output as `stdout` for each command that ended without a result.

    Pass at most `live_output.FOLLOWED_MAX` commands, because they are read in one request.
    """
    offsets = {command["id"]: 0 for command in commands if command["result"] is None and command["state"] in TERMINAL}
    live_outputs: dict[str, OutputTail] = {}
    while offsets:
        path = path_of("batches", commands[0]["batch_id"], "output")
        answer = client.get(path, command=[f"{command_id}:{offset}" for command_id, offset in offsets.items()])
        # A command without further chunks has been read to its end.
        offsets = {item["id"]: item["next_offset"] for item in answer["items"] if item["pieces"]}
        for item in answer["items"]:
            for chunk in item["pieces"]:
                so_far = live_outputs.get(item["id"], OutputTail())
                live_outputs[item["id"]] = OutputTail(
                    so_far.data + base64.b64decode(chunk["data_base64"]), so_far.dropped_bytes + chunk["dropped_bytes"]
                )
    for command in commands:
        live_output = live_outputs.get(command["id"])
        if live_output is None:
            yield command
        else:
            stdout = {"data": base64.b64encode(live_output.data).decode(), "dropped_bytes": live_output.dropped_bytes}
            yield command | {"result": {"stdout": stdout}}


class LiveStreams:
    """A `live_output.Live` that prints one node's output while its program runs, with stdout and stderr merged."""

    def __init__(self, client: ApiClient) -> None:
        self._client = client
        self._next_offset = 0
        self.has_printed = False
        self.has_gaps = False

    def show(self, batch_id: str, waiting: Mapping[str, str]) -> None:
        """Print the new output of the command ids in `waiting`. If the API is unreachable, a later call catches up."""
        for command_id in waiting:
            while True:
                try:
                    answer = self._client.get(
                        path_of("batches", batch_id, "output"), command=[f"{command_id}:{self._next_offset}"]
                    )
                except Unavailable:
                    return
                chunks = [chunk for item in answer["items"] for chunk in item["pieces"]]
                if not chunks:
                    break
                for chunk in chunks:
                    if chunk["dropped_bytes"]:
                        self.has_gaps = True
                        _note_dropped(chunk["dropped_bytes"])
                    write_bytes(base64.b64decode(chunk["data_base64"]), sys.stdout)
                self._next_offset = answer["items"][0]["next_offset"]
                self.has_printed = True

    def end(self, command_id: str) -> None:
        """Do nothing: no output is buffered."""


class _DistinctOutput(NamedTuple):
    """What nodes must have in common to share one entry of the report."""

    failure: str
    stream_name: str
    tail: OutputTail


def _report_order(entry: tuple[_DistinctOutput, list[str]]) -> tuple[bool, int, str]:
    """Sort the most common outputs first, and failures last, so that they stay on the screen."""
    distinct, node_ids = entry
    return bool(distinct.failure), -len(node_ids), node_ids[0]


@dataclass(slots=True)
class Report:
    """What many nodes wrote and how their programs ended."""

    left_out: Mapping[str, str]
    """Maps the id of each skipped command to the reason."""
    total: int = 0
    answered: int = 0
    # Keyed by the text of `describe_failure`, so the key "" has the nodes that succeeded.
    _nodes_by_failure: dict[str, list[str]] = field(default_factory=dict)
    _outputs: dict[_DistinctOutput, list[str]] = field(default_factory=dict)
    # Keyed by the reason why the output files of --out are incomplete.
    _nodes_by_problem: dict[str, list[str]] = field(default_factory=dict)
    # Keyed by the text of `left_running_note`.
    _nodes_by_note: dict[str, list[str]] = field(default_factory=dict)
    # The run's id if more output can be downloaded than the report shows, and otherwise empty.
    _shortened_batch_id: str = ""

    @property
    def has_incomplete_output(self) -> bool:
        """Whether the output files of any node are incomplete."""
        return bool(self._nodes_by_problem)

    @property
    def succeeded(self) -> int:
        """The number of nodes that succeeded."""
        return len(self._nodes_by_failure.get("", ()))

    def add(self, command: Mapping[str, Any]) -> None:
        """Add the command of a node."""
        failure = self._record_outcome(command)
        for name in STREAMS:
            stream = stream_of(command, name)
            if stream.data:
                self._outputs.setdefault(_DistinctOutput(failure, name, stream), []).append(command["node_id"])
            # `kept_bytes` is set if more of the stream than its tail was stored for download.
            if int((command["result"] or {}).get(name, {}).get("kept_bytes", 0)):
                self._shortened_batch_id = command["batch_id"]

    def add_saved(self, command: Mapping[str, Any], *, problem: str) -> None:
        """Add the command of a node whose output went into files. `problem` says why the files are incomplete."""
        self._record_outcome(command)
        if problem:
            self._nodes_by_problem.setdefault(problem, []).append(command["node_id"])

    def _record_outcome(self, command: Mapping[str, Any]) -> str:
        """Record how a command ended, and return its failure text, which is empty for a success."""
        failure = describe_failure(command, left_out=self.left_out)
        self.total += 1
        if command["state"] in TERMINAL and command["id"] not in self.left_out:
            self.answered += 1
        self._nodes_by_failure.setdefault(failure, []).append(command["node_id"])
        if note := left_running_note(command):
            self._nodes_by_note.setdefault(note, []).append(command["node_id"])
        return failure

    def print(self) -> None:
        """Print the outputs, the most common first and failures last. Then list the failed nodes."""
        ordered = sorted(self._outputs.items(), key=_report_order)
        lines_max = max(LINES_MIN, LINES_MAX // max(1, len(ordered))) if output.on_terminal() else None
        for (failure, name, stream), node_ids in ordered:
            remarks = ", ".join(part for part in (failure, "" if name == "stdout" else name) if part)
            heading = fold(node_ids) + (f" ({remarks})" if remarks else "")
            self._print_output(heading, name, stream, lines_max=lines_max)
        if self._shortened_batch_id:
            output.note(
                f"the whole output: better-compute commands output --batch {self._shortened_batch_id} --out DIR"
            )
        output.note(f"{self.succeeded} of {self.total} succeeded")
        for note, node_ids in self._nodes_by_note.items():
            output.note(output.one_line(f"{fold(node_ids)}: {note}"))
        for failure, node_ids in (*self._nodes_by_failure.items(), *self._nodes_by_problem.items()):
            if failure:
                output.error_console.print(output.one_line(f"{fold(node_ids)}: {failure}"), style="red", markup=False)

    def _print_output(self, heading: str, name: str, stream: OutputTail, *, lines_max: int | None) -> None:
        console = output.console if name == "stdout" else output.error_console
        # Flush, so that stdout and stderr appear in order on a terminal.
        sys.stdout.flush()
        if b"\0" in stream.data:
            lines: Sequence[str] = [f"[{describe_bytes(len(stream.data))} of binary data: --json prints them]"]
        else:
            lines = [_visible_text(line) for line in stream.text.removesuffix("\n").split("\n")]
        omitted_lines = 0 if lines_max is None else max(0, len(lines) - lines_max)
        notes = [f"[{describe_bytes(stream.dropped_bytes)} before this were dropped]"] if stream.dropped_bytes else []
        if omitted_lines:
            notes.append(f"[{output.pluralize(omitted_lines, 'line')} before this: --json prints them]")
        shown = [*notes, *lines[omitted_lines:]]
        if len(shown) == 1:
            console.print(f"{heading}:", end=" ", style="bold", markup=False)
            console.print(shown[0], markup=False)
            return
        console.print(f"{heading}:", style="bold", markup=False)
        for line in shown:
            console.print(f"  {line}".rstrip(), markup=False)


def _visible_text(line: str) -> str:
    """Return a line as a terminal would leave it: only the text after the last carriage return."""
    return output.printable(line.rstrip("\r").rpartition("\r")[2])
