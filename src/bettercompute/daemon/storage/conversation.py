"""Exchange lines with a child process over a socket, so that one process serves many requests."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from bettercompute.daemon.handlers import ProgramOutcome
from bettercompute.daemon.tasks import cancel_all

__all__: list[str] = []


@dataclass(frozen=True, slots=True)
class _Child:
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    running: asyncio.Task[ProgramOutcome]


class ChildProcessClient:
    """Starts a child for the first request, and again after it has exited. A child must exit when its input closes."""

    def __init__(self, run: Callable[[int], Awaitable[ProgramOutcome]], *, limit_bytes: int) -> None:
        """`run` runs the child to its end, with the file descriptor of the socket."""
        self._run = run
        self._limit_bytes = limit_bytes
        self._lock = asyncio.Lock()
        self._idle: _Child | None = None

    async def ask(self, line: bytes) -> ProgramOutcome:
        """Send a line. Return exit code 0 with the answer as `stdout`, or the child's own outcome if it exits first."""
        async with self._lock:
            # The child becomes idle again only after a complete answer. In every other case, `finally` stops it.
            child = self._idle or await self._start()
            self._idle = None
            try:
                child.writer.write(line + b"\n")
                with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
                    answer = await child.reader.readuntil(b"\n")
                    self._idle = child
                    return ProgramOutcome(0, answer, b"")
                return await child.running  # the socket closed before the answer, so the child has exited
            except asyncio.LimitOverrunError:
                return ProgramOutcome(0, b"", b"", truncated=True)
            finally:
                if self._idle is None:
                    child.writer.close()
                    await cancel_all(child.running)

    async def close(self) -> None:
        """Close the idle child's socket, and wait for the child to exit."""
        if (child := self._idle) is not None:
            self._idle = None
            child.writer.close()
            await asyncio.gather(child.running, return_exceptions=True)

    async def _start(self) -> _Child:
        ours, theirs = socket.socketpair()
        reader, writer = await asyncio.open_unix_connection(sock=ours, limit=self._limit_bytes)
        running = asyncio.ensure_future(self._run(theirs.fileno()))
        running.add_done_callback(lambda _: theirs.close())  # which ends the wait for an answer
        return _Child(reader, writer, running)
