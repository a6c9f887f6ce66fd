"""Get the whole output of scripts: into this process's own streams, or into a file for each node and stream.

A command's result has only the *tail* of stdout and of stderr: the last 64 KiB. The node keeps longer output, which
is downloaded through the API. A *problem* is a text that says why output is incomplete; it is empty if all is well.
With `waits_for_node`, a download waits for an offline node, and does not give up at once. `RESTART_S`, the
time that the API gets to restart, is also how long a download is retried without progress.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final
from urllib.parse import quote

import typer

from bettercompute.api_access import connection
from bettercompute.api_access.http_client import HttpError, HttpResponse
from bettercompute.cli import output
from bettercompute.cli.batch_run import RESTART_S, RETRY_S_MAX, RETRY_S_MIN, TERMINAL
from bettercompute.cli.client import ApiClient, explain_answer, path_of
from bettercompute.cli.script_output import STREAMS, has_streams, stream_of, write_bytes
from bettercompute.errors import BetterComputeError, Refused, Unavailable
from bettercompute.protocol.statuses import OUTPUT_IN_TRANSIT, Reason

__all__ = ["Out", "OutputFolder", "print_whole"]

NODES_AT_ONCE: Final = 8
# Print a note when the retry delay reaches this value, which must be one of the back-off's steps.
_NOTE_AT_RETRY_S: Final = 8 * RETRY_S_MIN
_READ_BYTES: Final = 256 * 1024
# Values of a command's `attestation` which mean that its result lacks a valid signature of the node.
_UNVERIFIED: Final = frozenset({"forged", "unsigned"})

Out = Annotated[
    Path | None,
    typer.Option("--out", metavar="DIR", help="Write the whole output to DIR/NODE.stdout and DIR/NODE.stderr."),
]


def print_whole(client: ApiClient, command: Mapping[str, Any], *, waits_for_node: bool = False) -> bool:
    """Copy a script's streams to the local ones, and say what is missing. Return whether stdout is whole."""
    problems = {
        name: _copy(lambda: client, command, name, partial(write_bytes, stream=stream), waits_for_node=waits_for_node)
        for name, stream in zip(STREAMS, (sys.stdout, sys.stderr), strict=True)
    }
    for problem in _distinct(problems.values()):
        output.print_error(output.one_line(f"{command['node_id']}: {problem}"))
    return not problems["stdout"]


def _distinct(problems: Iterable[str]) -> list[str]:
    """Return each problem once, in order, without the empty ones."""
    return [problem for problem in dict.fromkeys(problems) if problem]


@dataclass(frozen=True, slots=True)
class OutputFolder:
    """The folder of `--out`. `connect` returns a new client, because a client belongs to one thread."""

    path: Path
    connect: Callable[[], ApiClient]

    def create(self) -> None:
        """Make the folder, or exit. Call it before anything runs."""
        try:
            self.path.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            why = "it is no folder" if isinstance(error, FileExistsError) else error.strerror
            output.fail(f"--out {self.path}: {why}; name a folder that you may write to", code=output.EXIT_USAGE)
        if not os.access(self.path, os.W_OK | os.X_OK):
            output.fail(f"--out {self.path}: name a folder that you may write to", code=output.EXIT_USAGE)

    def save(self, commands: Sequence[Mapping[str, Any]], *, waits_for_node: bool = False) -> dict[str, str]:
        """Write the files of these commands. Return why some are not whole, by command id."""
        from concurrent.futures import ThreadPoolExecutor  # slow to import, and only --out needs it

        # A rollout that was resumed may have several commands for a node. The last one counts.
        latest = list({command["node_id"]: command for command in commands}.values())
        pool = ThreadPoolExecutor(NODES_AT_ONCE)
        try:
            problems = list(pool.map(partial(self._save_node, waits_for_node=waits_for_node), latest))
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
        return {command["id"]: problem for command, problem in zip(latest, problems, strict=True) if problem}

    def _save_node(self, command: Mapping[str, Any], *, waits_for_node: bool) -> str:
        problems = []
        for name in STREAMS:
            final_path = self.path / f"{quote(command['node_id'], safe='')}.{name}"
            # The file gets its final name only when it is complete, so that partial output is never taken for all.
            partial_path = final_path.with_name(f"{final_path.name}.partial")
            try:
                final_path.unlink(missing_ok=True)
                partial_path.unlink(missing_ok=True)
                if command["result"] is None:
                    # A command that has ended without a result gets no files. The report lists it as failed.
                    problems.append("" if command["state"] in TERMINAL else "the script has not ended")
                    continue
                with partial_path.open("xb") as file:
                    problem = _copy(self.connect, command, name, file.write, waits_for_node=waits_for_node)
                if not problem:
                    partial_path.rename(final_path)
                problems.append(problem)
            except OSError as error:
                problems.append(f"cannot write into {self.path}: {error.strerror}")
        return "; ".join(_distinct(problems))


def _copy(
    connect: Callable[[], ApiClient],
    command: Mapping[str, Any],
    name: str,
    write: Callable[[bytes], object],
    *,
    waits_for_node: bool,
) -> str:
    """Write as much of a stream as is available. Return why it is incomplete, or an empty string."""
    tail = stream_of(command, name)
    # The node reported no streams, so the result holds only the merged output that was streamed while the script ran.
    if command["result"] is not None and not has_streams(command):
        write(tail.data)
        return "the script did not run to its end, so only the last 64 KiB of its output are kept, in one stream"
    # A short stream needs no download, unless its result is unverified. The API refuses to download such a result:
    # the user then still gets the tail, but with that refusal as a problem, so it does not pass for the whole output.
    if not tail.dropped_bytes and command.get("attestation") not in _UNVERIFIED:
        write(tail.data)
        return ""
    return _download_with_retries(connect(), command, name, write, tail=tail.data, waits_for_node=waits_for_node)


class _Stall:
    """The state of a download's retries since data last arrived."""

    def __init__(self) -> None:
        self.was_node_offline = False
        self.retry_s = RETRY_S_MIN
        self.deadline_s = time.monotonic() + RESTART_S

    def extend_deadline(self) -> None:
        """Allow more time, unless the node was offline: one that only keeps reconnecting would be polled for ever."""
        if not self.was_node_offline:
            self.deadline_s = time.monotonic() + RESTART_S

    def back_off(self) -> None:
        """Sleep, and double the next delay."""
        time.sleep(self.retry_s)
        self.retry_s = min(2 * self.retry_s, RETRY_S_MAX)


def _download_with_retries(
    client: ApiClient,
    command: Mapping[str, Any],
    name: str,
    write: Callable[[bytes], object],
    *,
    tail: bytes,
    waits_for_node: bool,
) -> str:
    """Download a stream into `write`, and resume after interruptions. Return why it is incomplete, or an empty string.

    If the download fails before its first byte, write `tail` instead.
    """
    offset = 0
    why_partial = ""  # set once the API has said that only a part of the stream was kept
    has_noted_slow_link = False
    stall = _Stall()
    while True:
        try:
            for data in _download(client, command["id"], name, from_offset=offset, accepts_partial=bool(why_partial)):
                write(data)
                offset += len(data)
                stall = _Stall()
        except BetterComputeError as error:
            is_offline = error.reason == "node-away"
            # Wait for an offline node only if the caller asks for that, or if the download has already begun.
            may_wait = isinstance(error, Unavailable) and (not is_offline or waits_for_node or offset > 0)
            if isinstance(error, Refused) and error.reason == Reason.CONFLICT and not why_partial and not offset:
                # The API refuses a stream of which the node kept only a part. Ask again, and accept that part.
                why_partial = error.message
            elif error.reason == OUTPUT_IN_TRANSIT:
                # The node is still sending. Ask again at once.
                if not has_noted_slow_link:
                    output.note(f"{command['node_id']}: its link is slow: waiting for the rest of {name}")
                has_noted_slow_link = True
                stall.extend_deadline()
            elif may_wait and time.monotonic() < stall.deadline_s:
                # The API or the node is unavailable. Ask again after a delay.
                stall.was_node_offline |= is_offline
                if stall.retry_s == _NOTE_AT_RETRY_S:
                    output.note(f"{command['node_id']}: waiting up to {RESTART_S:g} s: {error.message}")
                stall.back_off()
            else:
                if not offset:
                    write(tail)
                available_part = f"the first {offset:,} bytes" if offset else "the last 64 KiB"
                return f"only {available_part} of {name} could be had: {_explain(error)}"
        else:
            return why_partial


def _explain(error: BetterComputeError) -> str:
    """Return why a download has failed, as the end of the sentence "only ... of stdout could be had"."""
    # A bare HTTP error comes from an older API without the download route. It keeps no more output than the tail.
    if error.reason == "http":
        return "this control plane keeps no more: upgrade it, or use `better-compute exec`"
    if isinstance(error, Unavailable):
        return f"{error.message}, with `better-compute commands output`"
    return error.message


def _download(
    client: ApiClient, command_id: str, name: str, *, from_offset: int, accepts_partial: bool
) -> Iterator[bytes]:
    path = path_of("commands", command_id, "output", name)
    try:
        with client.http.stream("GET", path, params={"from_offset": from_offset, "partial": accepts_partial}) as answer:
            if answer.status != 200 or answer.headers.get("content-type") != "application/octet-stream":
                raise explain_answer(HttpResponse(answer.status, answer.read(), answer.headers), address=client.address)
            while data := answer.read1(_READ_BYTES):
                yield data
            if answer.length:  # bytes of the announced Content-Length that did not arrive
                raise Unavailable("the download broke off: ask again")
    except HttpError as error:
        raise connection.explain_failure(error, address=client.address) from None
