"""Shared by upload and download: run a script on the node, with a local thread at the other end of its stream."""

from __future__ import annotations

import asyncio
import os
import sys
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
    """The script's, if `exchange` raised this."""


class CopyProgress:
    """A progress line for a copy, shown only on a terminal."""

    def __init__(self, name: str, total: int | None = None) -> None:
        self.name, self.total = name, total
        self._done, self._began_at, self._due_at = 0, time.monotonic(), 0.0
        self._shown = sys.stderr.isatty()

    def add(self, count: int) -> None:
        """Count bytes that were copied."""
        self._done += count
        if self._shown and (now := time.monotonic()) >= self._due_at:
            self._due_at = now + PROGRESS_EVERY_S
            self._show()

    def end(self) -> None:
        """Leave the progress line in its final state."""
        if self._shown:
            self._show()
            sys.stderr.write("\n")

    def _show(self) -> None:
        rate = self._done / max(time.monotonic() - self._began_at, 0.001) / MIB
        share = f"{min(100 * self._done // self.total, 100)}%  " if self.total else ""
        name = one_line(os.fsencode(self.name).decode(errors="replace"))
        sys.stderr.write(f"\r{name}  {share}{self._done / MIB:,.1f} MiB  {rate:,.1f} MiB/s\x1b[K")
        sys.stderr.flush()


def copied_name(source: str) -> str:
    """Return the name of a source in its target directory.

    It is empty for `folder/.`, `..` and `/`, whose contents are copied directly into the target.
    """
    name = source.rstrip("/").rpartition("/")[2]
    return "" if name in {".", ".."} else name


def script_request(script: str, *arguments: str, root: bool, why: str) -> ExecRequest:
    """Return the request for a shell script. Refuses arguments that the API would reject."""
    request = ExecRequest(argv=("sh", "-c", script, "better-compute-cp", *arguments), root=root, why=why)
    parse_request(request_fields(request))
    return request


async def exchange(
    api: ApiClient, node: str, request: ExecRequest, streams: LocalStreams, work: Callable[[], T], *, end: int
) -> T:
    """Run a script on the node, and `work` in a thread that is connected to `streams` by a pipe.

    `end` is the side of that pipe that belongs to `streams`. It is closed after the script, so that `work` finishes
    too.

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
    if closed.reason in {TunnelReason.LOST, TunnelReason.STOPPING}:
        raise Unavailable(describe_close(closed, node=node))
    if closed.reason:
        raise refuse(Reason.BAD_REQUEST, describe_close(closed, node=node))
    if closed.exit_code:
        failure = CopyFailed(f"the copy ended with exit code {closed.exit_code} on {node}")
        failure.exit_code = closed.exit_code
        raise failure
    return worker.result()
