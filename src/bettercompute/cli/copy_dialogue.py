"""Exchange requests and answers, from blocking code, with the shell script that `cp` runs on a node.

Requests and answers are lines of words, and data follows some of them. The blocking code runs in a thread, so that the
tunnel stays alive while it hashes a large file.
"""

from __future__ import annotations

import asyncio
import os
import re
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

from bettercompute.cli.client import ApiClient
from bettercompute.cli.copy_exchange import CopyFailed, raise_for_close
from bettercompute.cli.tunnel_client import ClientTunnel, open_tunnel
from bettercompute.cli.tunnel_streams import BlockingThread
from bettercompute.protocol.limits import KIB
from bettercompute.protocol.tunnel_frames import Closed, Data
from bettercompute.protocol.tunnel_requests import ExecRequest
from bettercompute.session.tunnels import DATA_BYTES_MAX

__all__ = ["Dialogue", "Messages", "converse", "escaped"]

T = TypeVar("T")

_LINE_BYTES_MAX: Final = 200
_MESSAGES_BYTES_MAX: Final = 64 * KIB
# Each handover between the thread and the event loop costs a wake-up, so several frames are handed over at once.
_BUFFERED_FRAMES: Final = 8


class _ScriptEndedError(Exception):
    """The tunnel has ended. Its closing frame says why."""


class Messages:
    """The last part of what a script has written to standard error."""

    def __init__(self) -> None:
        self._tail = b""

    def add(self, data: bytes) -> None:
        """Keep more output."""
        self._tail = (self._tail + data)[-_MESSAGES_BYTES_MAX:]

    def lines(self) -> list[str]:
        """Return the lines, which may have control characters."""
        return self._tail.decode(errors="replace").splitlines()


class Dialogue:
    """The standard input and output of a script. `tarfile` can write to it."""

    def __init__(self, tunnel: ClientTunnel) -> None:
        self._tunnel = tunnel
        self._loop = asyncio.get_running_loop()
        self._unsent = bytearray()
        self._unread = b""
        self._written = 0
        # `relay` fills `_arrived` in the event loop, and `_receive` empties it in the blocking thread.
        self._arrived: list[memoryview] = []
        self._arrival = threading.Condition()  # guards `_arrived`, and wakes the thread
        self._has_space = asyncio.Event()  # wakes `relay`, which pauses while `_arrived` is full
        self._has_ended = False

    def write(self, data: bytes) -> int:
        """Send bytes, at the latest before the next read."""
        self._written += len(data)
        if len(data) >= _BUFFERED_FRAMES * DATA_BYTES_MAX:  # the buffer would only cost a copy
            self.flush()
            self._run_in_loop(self._send(memoryview(data), last=False))
            return len(data)
        self._unsent += data
        if len(self._unsent) >= _BUFFERED_FRAMES * DATA_BYTES_MAX:
            self.flush()
        return len(data)

    def tell(self) -> int:
        """Return the number of bytes written."""
        return self._written

    def request(self, *words: object) -> None:
        """Send a line."""
        self.write(" ".join(map(str, words)).encode() + b"\n")

    def flush(self, *, last: bool = False) -> None:
        """Send all that was written. After the `last` bytes, the script reads the end of its input."""
        if self._unsent or last:
            data, self._unsent = memoryview(self._unsent), bytearray()
            self._run_in_loop(self._send(data, last=last))

    def read(self) -> bytes:
        """Return the next bytes of the output, at least one."""
        data, self._unread = self._unread, b""
        self.flush()
        return data or self._receive()

    def unread(self, data: bytes) -> None:
        """Put back the end of what `read` returned."""
        self._unread = data

    def answer(self, pattern: str) -> tuple[str, ...]:
        """Read a line that matches `pattern`, and return its groups."""
        data = self.read()
        while b"\n" not in data and len(data) <= _LINE_BYTES_MAX:
            data += self.read()
        line, _, self._unread = data.partition(b"\n")
        match = re.fullmatch(pattern, line[:_LINE_BYTES_MAX].decode(errors="replace"), re.ASCII)
        if match is None:
            raise CopyFailed(f"the node answered {line[:40]!r}: `cp` needs GNU coreutils or BusyBox there")
        return match.groups()

    async def relay(self, on_errors: Callable[[bytes], None]) -> Closed:
        """Queue the script's output for `read`, and pass its errors to `on_errors`. Return the closing frame."""
        try:
            while not isinstance(frame := await self._tunnel.receive(), Closed):
                # Channel 0 is standard output. Any other channel is standard error.
                if isinstance(frame, Data) and frame.channel:
                    on_errors(bytes(frame.data))
                elif isinstance(frame, Data) and frame.data:
                    with self._arrival:
                        self._arrived.append(frame.data)
                        is_full = len(self._arrived) >= _BUFFERED_FRAMES
                        self._arrival.notify()
                    if is_full:
                        self._has_space.clear()
                        await self._has_space.wait()
            return frame
        finally:
            with self._arrival:
                self._has_ended = True
                self._arrival.notify()

    def _run_in_loop(self, step: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(step, self._loop).result()

    async def _send(self, data: memoryview, *, last: bool) -> None:
        if data and self._has_ended:
            raise _ScriptEndedError
        await self._tunnel.send(data)
        if last:
            self._tunnel.end_input()

    def _receive(self) -> bytes:
        with self._arrival:
            self._arrival.wait_for(lambda: self._arrived or self._has_ended)
            arrived, self._arrived = self._arrived, []
        if not arrived:
            raise _ScriptEndedError
        if len(arrived) >= _BUFFERED_FRAMES:  # `_arrived` was full, so `relay` has paused
            self._loop.call_soon_threadsafe(self._has_space.set)
        return b"".join(arrived)


def escaped(name: str) -> str:
    """Return a file's name as one word, which `printf %b` turns back into the name."""
    # Write every byte except letters, digits and `_./-` as an octal escape.
    return re.sub(rb"[^\w./-]", lambda match: b"\\0%03o" % ord(match[0]), os.fsencode(name)).decode()


def converse(
    api: ApiClient, node: str, request: ExecRequest, work: Callable[[Dialogue], T], on_errors: Callable[[bytes], None]
) -> T:
    """Run a script on the node and `work` here, and return the result of `work`.

    Raises:
        CopyFailed: the script exited with a non-zero code, or before `work` was done.
        Refused, Unavailable: the tunnel was refused or lost.
        OSError: `work` failed, which ends the script.
    """

    async def run() -> T:
        tunnel = await open_tunnel(api, node, request)
        if isinstance(tunnel, Closed):
            raise_for_close(tunnel, node=node)
            raise _ScriptEndedError  # it was closed without an error, but before `work` could begin
        dialogue = Dialogue(tunnel)
        thread = BlockingThread()
        relay = asyncio.create_task(dialogue.relay(on_errors))
        worker = asyncio.create_task(thread.call(lambda: work(dialogue)))
        try:
            await asyncio.wait({relay, worker}, return_when=asyncio.FIRST_COMPLETED)
            # `work` finished first. If it failed, raise now instead of waiting for the script.
            if not relay.done():
                worker.result()
            closed = await relay
        finally:
            relay.cancel()
            tunnel.close()
            thread.close()
            await asyncio.gather(relay, worker, return_exceptions=True)
        raise_for_close(closed, node=node)
        return worker.result()

    try:
        return asyncio.run(run())
    except _ScriptEndedError:
        raise CopyFailed(f"the copy ended early on {node}: copy again") from None
