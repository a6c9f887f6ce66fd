"""Shared by upload and download: the request for a script on the node, its failures, and the progress line.

`better-compute cp` copies files by running a shell script on the node, through a tunnel.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Final, TypeVar

from bettercompute.cli.client import ApiClient
from bettercompute.cli.tables import one_line
from bettercompute.cli.tunnel_client import open_tunnel
from bettercompute.cli.tunnel_ends import describe_close
from bettercompute.cli.tunnel_streams import BlockingThread, LocalStreams, attach
from bettercompute.errors import Unavailable
from bettercompute.protocol.limits import MIB
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.tunnel_frames import Closed
from bettercompute.protocol.tunnel_requests import ExecRequest, parse_request, request_fields
from bettercompute.session.tunnels import TunnelReason

T = TypeVar("T")

PROGRESS_EVERY_S: Final = 0.2
SCRATCH_PREFIX: Final = ".better-compute."
"""The name prefix of the folder next to the target that holds an incomplete copy."""


class CopyFailed(Unavailable):
    """The script on the node failed, and has printed the reason on standard error."""

    exit_code: int | None = None
    """The script's exit code, if `raise_for_close` raised this error."""


class CopyProgress:
    """A progress line for a copy, shown only on a terminal. Several threads may update it."""

    def __init__(self, name: str, total: int | None = None) -> None:
        self.name, self.total = name, total
        self._copied = self._skipped = 0
        self._began_at = time.monotonic()
        self._next_redraw_at = 0.0
        self._is_terminal = sys.stderr.isatty()
        self._has_unfinished_line = False
        self._lock = threading.RLock()

    def add(self, count: int) -> None:
        """Count bytes that were copied."""
        with self._lock:
            self._copied += count
            if self._is_terminal and (now := time.monotonic()) >= self._next_redraw_at:
                self._next_redraw_at = now + PROGRESS_EVERY_S
                self._show()

    def skip(self, count: int) -> None:
        """Count bytes that need not be transferred. They count as progress, but not towards the transfer rate."""
        with self._lock:
            self._skipped += count
            self.add(0)  # redraw

    def forgo(self, count: int) -> None:
        """Take bytes that will not be copied out of the total."""
        with self._lock:
            if self.total:
                self.total -= count

    def clear(self) -> None:
        """Remove an unfinished progress line, to make room for a message."""
        with self._lock:
            if self._has_unfinished_line:
                self._write("", is_unfinished=False)

    def end(self) -> None:
        """Leave the progress line in its final state."""
        if self._is_terminal:
            self._write(f"{self._line()}\x1b[K\n", is_unfinished=False)

    def _show(self) -> None:
        self._write(self._line(), is_unfinished=True)

    def _line(self) -> str:
        done = self._copied + self._skipped
        rate = self._copied / max(time.monotonic() - self._began_at, 0.001)
        share = f"{min(100 * done // self.total, 100)}%  " if self.total else ""
        figures = f"{share}{done / MIB:,.1f} MiB  {rate / MIB:,.1f} MiB/s"
        if self.total and rate and (left_s := round((self.total - done) / rate)) > 0:
            figures += f"  {left_s // 60}:{left_s % 60:02} left"
        # A line that wraps could not be overwritten.
        name_columns = max(1, (os.get_terminal_size(sys.stderr.fileno()).columns or 80) - len(figures) - 3)
        return f"{one_line(os.fsencode(self.name).decode(errors='replace'))[-name_columns:]}  {figures}"

    def _write(self, text: str, *, is_unfinished: bool) -> None:
        """Overwrite the terminal's current line. `ESC [K` erases what is left of the old text."""
        self._has_unfinished_line = is_unfinished
        sys.stderr.write(f"\r{text}\x1b[K")
        sys.stderr.flush()


def copied_name(source: str) -> str:
    """Return the name of a source in its target directory.

    It is empty for `folder/.`, `..` and `/`, whose contents are copied directly into the target.
    """
    name = source.rstrip("/").rpartition("/")[2]
    return "" if name in {".", ".."} else name


def script_request(script: str, *arguments: str, root: bool, why: str, user: str = "") -> ExecRequest:
    """Return the request for a shell script. Refuses arguments that the API would reject."""
    request = ExecRequest(argv=("sh", "-c", script, "better-compute-cp", *arguments), root=root, user=user, why=why)
    parse_request(request_fields(request))
    return request


async def exchange(
    api: ApiClient, node: str, request: ExecRequest, streams: LocalStreams, work: Callable[[], T], *, end: int
) -> T:
    """Run a script on the node, and `work` in a thread that is connected to `streams` by a pipe.

    `end` is the file descriptor of the pipe's end that `streams` uses. It is closed after the script, so that `work`
    finishes too.

    `cp` itself uses `copy_dialogue`; this function remains for programs written against an earlier release.

    Raises:
        CopyFailed: the script exited with a non-zero code.
        Refused, Unavailable: the tunnel was refused or lost.
        OSError: `work` failed, which ends the script.
    """
    tunnel = await open_tunnel(api, node, request)
    if isinstance(tunnel, Closed):
        os.close(end)
        raise refuse(Reason.BAD_REQUEST, describe_close(tunnel, node=node))
    thread = BlockingThread()
    relay = asyncio.create_task(attach(tunnel, streams))
    worker = asyncio.create_task(thread.call(work))
    try:
        await asyncio.wait({relay, worker}, return_when=asyncio.FIRST_COMPLETED)
        # `work` finished first. If it failed, raise now instead of waiting for the script.
        if not relay.done():
            worker.result()
        closed = await relay
    finally:
        relay.cancel()
        await asyncio.gather(relay, return_exceptions=True)
        tunnel.close()
        os.close(end)
        thread.close()
        await asyncio.gather(worker, return_exceptions=True)
    raise_for_close(closed, node=node)
    return worker.result()


def raise_for_close(closed: Closed, *, node: str) -> None:
    """Raise unless the script ran and succeeded."""
    if closed.reason in {TunnelReason.LOST, TunnelReason.STOPPING}:
        raise Unavailable(describe_close(closed, node=node))
    if closed.reason:
        raise refuse(Reason.BAD_REQUEST, describe_close(closed, node=node))
    if closed.exit_code:
        failure = CopyFailed(f"the copy ended with exit code {closed.exit_code} on {node}")
        failure.exit_code = closed.exit_code
        raise failure
