"""Connect a tunnel to file descriptors of this process: standard input and output, or pipes.

Reading and writing each run in a thread of their own, which may block. So a consumer of the output that pauses, such as
`less`, holds up neither keystrokes nor keep-alives. O_NONBLOCK is not an option: it would apply to every other process
that has the same pipe or terminal.
"""

from __future__ import annotations

import asyncio
import errno
import os
import select
import threading
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from queue import SimpleQueue
from typing import Any, TypeVar

from bettercompute.cli.tunnel_client import ClientTunnel
from bettercompute.protocol.tunnel_frames import Closed, Data, InputEnd
from bettercompute.session.tunnels import INPUT_BYTES_MAX

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalStreams:
    """The descriptors at this end of a tunnel."""

    input: int | None = 0
    """None: the remote program reads EOF at once."""
    output: int = 1
    errors: int = 2
    edit_input: Callable[[bytes], bytes] | None = None
    """Transforms input before it is sent."""
    watch_output: Callable[[memoryview], None] | None = None
    """Is called with each chunk of output before it is written."""
    after_input: Callable[[], Awaitable[object]] | None = None
    """Is awaited after the local input has ended. The remote end gets EOF only when this returns."""


class BlockingThread:
    """Runs blocking functions one at a time in a daemon thread."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        # Each item is a function and the future for its result. None stops the thread.
        self._calls: SimpleQueue[tuple[Callable[[], Any], asyncio.Future[Any]] | None] = SimpleQueue()
        threading.Thread(target=self._work, daemon=True).start()

    async def call(self, function: Callable[[], T]) -> T:
        """Return what `function` returns, or raise what it raises."""
        future: asyncio.Future[T] = self._loop.create_future()
        self._calls.put((function, future))
        return await future

    def close(self) -> None:
        """End the thread after the calls that are already queued."""
        self._calls.put(None)

    def _work(self) -> None:
        while (call := self._calls.get()) is not None:
            function, future = call
            result: Any = None
            error: Exception | None = None
            try:
                result = function()
            except Exception as raised:  # noqa: BLE001 - raised where the result is awaited
                error = raised
            try:
                self._loop.call_soon_threadsafe(_settle, future, result, error)
            except RuntimeError:  # the loop has ended
                return


def _settle(future: asyncio.Future[Any], result: Any, error: Exception | None) -> None:
    if future.cancelled():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)


async def attach(tunnel: ClientTunnel, streams: LocalStreams) -> Closed:
    """Carry bytes both ways until the tunnel is closed, and return its closing frame.

    Raises:
        TunnelLost: the connection ended without a closing frame.
        OSError: the output cannot be written.
    """
    return await both_ways(_receive(tunnel, streams), _send(tunnel, streams))


async def both_ways(receive: Coroutine[Any, Any, Closed], send: Coroutine[Any, Any, None]) -> Closed:
    """Run both directions and return the result of `receive`. `send` may finish first. Errors of both propagate."""
    receiving, sending = asyncio.create_task(receive), asyncio.create_task(send)
    try:
        await asyncio.wait({receiving, sending}, return_when=asyncio.FIRST_COMPLETED)
        if not receiving.done():
            sending.result()  # raises if sending failed
        return await receiving
    finally:
        for task in (receiving, sending):
            task.cancel()
        await asyncio.gather(receiving, sending, return_exceptions=True)


async def _send(tunnel: ClientTunnel, streams: LocalStreams) -> None:
    descriptor = streams.input
    if descriptor is not None:
        reader = BlockingThread()
        try:
            while data := await reader.call(lambda: _read(descriptor)):
                edited = streams.edit_input(data) if streams.edit_input is not None else data
                if edited:
                    await tunnel.send(edited)
        finally:
            reader.close()
    if streams.after_input is not None:
        await streams.after_input()
    tunnel.end_input()


async def _receive(tunnel: ClientTunnel, streams: LocalStreams) -> Closed:
    writer = BlockingThread()
    try:
        while True:
            frame = await tunnel.receive()
            if isinstance(frame, Closed):
                return frame
            if isinstance(frame, Data):
                if streams.watch_output is not None:
                    streams.watch_output(frame.data)
                # Channel 0 is the remote program's stdout, and any other its stderr.
                descriptor = streams.errors if frame.channel else streams.output
                await writer.call(partial(write_all, descriptor, frame.data))
            elif isinstance(frame, InputEnd):
                # The remote end sends no more data. Pass the EOF on to whatever reads the output, but keep the
                # descriptor number in use.
                await writer.call(lambda: _redirect_to_devnull(streams.output))
    finally:
        writer.close()


def _read(descriptor: int) -> bytes:
    while True:
        try:
            return os.read(descriptor, INPUT_BYTES_MAX)
        except BlockingIOError:  # another process has set O_NONBLOCK
            select.select([descriptor], [], [])
        except OSError as error:
            if error.errno in {errno.EIO, errno.EBADF}:  # the terminal has gone, or this job is in the background
                return b""
            raise


def write_all(descriptor: int, data: bytes | memoryview) -> None:
    """Write everything, even if another process has set O_NONBLOCK."""
    rest = memoryview(data)
    while rest:
        try:
            rest = rest[os.write(descriptor, rest) :]
        except BlockingIOError:
            select.select([], [descriptor], [])
        except BrokenPipeError:
            raise
        except OSError as error:
            raise OSError(error.errno, f"the output cannot be written: {error.strerror}") from None


def _redirect_to_devnull(descriptor: int) -> None:
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, descriptor)
    os.close(devnull)
