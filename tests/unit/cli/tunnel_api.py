"""An API that opens tunnels as the real one does, into programs, terminals and sockets of this machine."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import termios
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from http import HTTPStatus

from websockets.asyncio.server import ServerConnection, serve
from websockets.exceptions import ConnectionClosed
from websockets.http11 import Request, Response

from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.tunnel_requests import ExecRequest, TcpRequest, TerminalSize, parse_request
from bettercompute.session.tunnels import DATA_BYTES_MAX, TunnelState, after_client

TOKEN = "bct_test"
# The gate, a session leader, opens the terminal by its name, which makes it the controlling one.
GATE = 'exec <>"$0" >&0 2>&0; exec "$@"'


def closed(exit_code: int = 0, reason: str = "", message: str = "") -> messages.TunnelFrame:
    return messages.TunnelFrame(closed=messages.TunnelClosed(exit_code=exit_code, reason=reason, message=message))


def data(content: bytes, channel: int = 0) -> messages.TunnelFrame:
    return messages.TunnelFrame(data=messages.TunnelData(channel=channel, data=content))


@dataclass
class TunnelApi:
    """What clients asked for, and how they find the server."""

    port: int = 0
    requests: list[object] = field(default_factory=list)
    signs_of_life: int = 0
    refusal: messages.TunnelFrame | None = None
    """Answers every tunnel, if there is one."""
    cut_after: int | None = None
    """How many messages a tunnel sends before its connection is lost."""
    programs: list[subprocess.Popen[bytes]] = field(default_factory=list)
    connections: list[ServerConnection] = field(default_factory=list)

    loop: asyncio.AbstractEventLoop | None = None

    def cut_all(self) -> None:
        """Lose the connections of all clients."""
        assert self.loop is not None
        for connection in self.connections:
            self.loop.call_soon_threadsafe(connection.transport.abort)

    @property
    def environment(self) -> dict[str, str]:
        kept = {name: value for name, value in os.environ.items() if "proxy" not in name.lower()}
        address = {"BETTER_COMPUTE_API": f"http://127.0.0.1:{self.port}", "BETTER_COMPUTE_TOKEN": TOKEN}
        return {**kept, **address, "XDG_CONFIG_HOME": "/nonexistent"}

    async def serve(self, connection: ServerConnection) -> None:
        self.connections.append(connection)
        asked = await connection.recv()
        assert isinstance(asked, str), "the first message is text"
        try:
            request = parse_request(json.loads(asked))
        except Refused as refused:
            await connection.send(closed(reason=refused.reason, message=refused.message).SerializeToString())
            return
        if isinstance(request, TcpRequest) and request.multiplex:  # as the API refuses it for an older daemon
            await connection.send(closed(reason="no-tunnels").SerializeToString())
            return
        self.requests.append(request)
        if self.refusal is not None:
            await connection.send(self.refusal.SerializeToString())
            return
        tunnel = _Tunnel(self, connection)
        with suppress(ConnectionClosed):
            match request:
                case ExecRequest(terminal=None):
                    await tunnel.run(request)
                case ExecRequest(terminal=TerminalSize() as size):
                    await tunnel.run_in_terminal(request, size)
                case TcpRequest(host=host, port=port):
                    await tunnel.connect(host, port)

    def answer(self, connection: ServerConnection, request: Request) -> Response | None:
        if request.headers.get("Authorization") != f"Bearer {TOKEN}":
            return _problem(connection, HTTPStatus.UNAUTHORIZED, "this needs a token")
        if request.path == "/v1/nodes/proxied":
            return connection.respond(HTTPStatus.OK, '{"state": "connected", "session": {"capabilities": ["script"]}}')
        if request.path == "/v1/nodes/web-7":
            response = connection.respond(HTTPStatus.OK, '{"id": "web-7"}')
            del response.headers["Content-Type"]
            return response
        if request.path != "/v1/nodes/web-7/tunnel":
            return _problem(connection, HTTPStatus.NOT_FOUND, f"there is no node {request.path.split('/')[3]}")
        return None


def _problem(connection: ServerConnection, status: HTTPStatus, detail: str) -> Response:
    return connection.respond(status, json.dumps({"title": status.phrase, "detail": detail, "reason": "x"}))


class _Tunnel:
    def __init__(self, api: TunnelApi, connection: ServerConnection) -> None:
        self._api, self._connection = api, connection
        self._state = TunnelState.OPEN
        self._sent = 0

    async def send(self, frame: messages.TunnelFrame) -> None:
        if self._sent == self._api.cut_after:
            self._connection.transport.abort()
            raise asyncio.CancelledError
        self._sent += 1
        await self._connection.send(frame.SerializeToString())

    async def _opened(self) -> None:
        await self.send(messages.TunnelFrame(opened=messages.TunnelOpened(tunnel_id="t1")))

    async def _inputs(self, take: Callable[[messages.TunnelFrame], object]) -> None:
        """Hand each frame to `take`, which may be a coroutine function."""
        async for message in self._connection:
            assert isinstance(message, bytes)
            frame = messages.TunnelFrame.FromString(message)
            self._state = after_client(self._state, frame)
            if frame.WhichOneof("frame") is None:
                self._api.signs_of_life += 1
                continue
            taken = take(frame)
            if asyncio.iscoroutine(taken):
                await taken

    async def _until(self, inputs: asyncio.Task[None], work: asyncio.Task[None]) -> None:
        """Wait until all is sent; a client that goes ends the work."""
        await asyncio.wait({inputs, work}, return_when=asyncio.FIRST_COMPLETED)
        if not work.done():
            work.cancel()
        await asyncio.gather(work, return_exceptions=True)
        inputs.cancel()
        await asyncio.gather(inputs, return_exceptions=True)

    def _start(self, request: ExecRequest, argv: list[str], **options: object) -> subprocess.Popen[bytes]:
        environment = {"PATH": os.environ["PATH"], "HOME": "/", **request.environment}
        process = subprocess.Popen(
            argv,
            env=environment,
            cwd=request.directory or "/",
            start_new_session=True,
            **options,  # type: ignore[call-overload]
        )
        self._api.programs.append(process)
        return process

    async def run(self, request: ExecRequest) -> None:
        pipe = subprocess.PIPE
        try:
            process = self._start(request, list(request.argv) or ["sh"], stdin=pipe, stdout=pipe, stderr=pipe)
        except FileNotFoundError:
            await self._opened()
            await self.send(closed(reason="no-program"))
            return
        await self._opened()
        loop = asyncio.get_running_loop()

        def take(frame: messages.TunnelFrame) -> object:
            assert process.stdin is not None
            if frame.WhichOneof("frame") == "input_end":
                with suppress(OSError):
                    process.stdin.close()
                return None
            stream = process.stdin

            def write() -> None:
                with suppress(OSError, ValueError):
                    stream.write(frame.data.data)
                    stream.flush()

            return _awaited(loop, write)

        async def pump(descriptor: int, channel: int) -> None:
            while piece := await loop.run_in_executor(None, os.read, descriptor, DATA_BYTES_MAX):
                await self.send(data(piece, channel))

        async def work() -> None:
            assert process.stdout is not None
            assert process.stderr is not None
            await asyncio.gather(pump(process.stdout.fileno(), 0), pump(process.stderr.fileno(), 1))
            await self.send(closed(_shell_code(await loop.run_in_executor(None, process.wait))))

        try:
            await self._until(asyncio.create_task(self._inputs(take)), asyncio.create_task(work()))
        finally:
            _end(process)

    async def run_in_terminal(self, request: ExecRequest, size: TerminalSize) -> None:
        master, slave = os.openpty()
        termios.tcsetwinsize(slave, (size.rows, size.columns))
        process = self._start(request, ["/bin/sh", "-c", GATE, os.ttyname(slave), *(request.argv or ["sh", "-i"])])
        await self._opened()
        loop = asyncio.get_running_loop()

        def take(frame: messages.TunnelFrame) -> None:
            match frame.WhichOneof("frame"):
                case "data":
                    os.write(master, frame.data.data)
                case "resize":
                    termios.tcsetwinsize(master, (frame.resize.rows, frame.resize.columns))
                case _:
                    os.write(master, b"\x04")

        async def work() -> None:
            ended = loop.run_in_executor(None, process.wait)
            arrived = asyncio.Event()
            loop.add_reader(master, arrived.set)
            ended.add_done_callback(lambda _: arrived.set())
            os.set_blocking(master, False)
            while True:
                arrived.clear()
                try:
                    piece = os.read(master, DATA_BYTES_MAX)
                except BlockingIOError:
                    if ended.done():
                        break
                    await arrived.wait()
                    continue
                await self.send(data(piece))
            await self.send(closed(_shell_code(await ended)))

        try:
            await self._until(asyncio.create_task(self._inputs(take)), asyncio.create_task(work()))
        finally:
            loop.remove_reader(master)
            _end(process)
            os.close(master)
            os.close(slave)

    async def connect(self, host: str, port: int) -> None:
        try:
            reader, writer = await asyncio.open_connection(host, port)
        except OSError:
            await self._opened()
            await self.send(closed(reason="connect-refused"))
            return
        await self._opened()
        sent_all = asyncio.Event()

        async def take(frame: messages.TunnelFrame) -> None:
            if frame.WhichOneof("frame") == "input_end":
                writer.write_eof()
                sent_all.set()
                return
            writer.write(frame.data.data)
            await writer.drain()

        async def work() -> None:
            while piece := await reader.read(DATA_BYTES_MAX):
                await self.send(data(piece))
            await self.send(messages.TunnelFrame(input_end=messages.TunnelInputEnd()))
            await sent_all.wait()
            await self.send(closed())

        try:
            await self._until(asyncio.create_task(self._inputs(take)), asyncio.create_task(work()))
        finally:
            writer.close()


async def _awaited(loop: asyncio.AbstractEventLoop, function: Callable[[], None]) -> None:
    await loop.run_in_executor(None, function)


def _shell_code(code: int) -> int:
    return code if code >= 0 else 128 - code


def _end(process: subprocess.Popen[bytes]) -> None:
    for number in (signal.SIGHUP, signal.SIGKILL):
        with suppress(ProcessLookupError, subprocess.TimeoutExpired):
            os.killpg(process.pid, number)
            process.wait(5)
    for stream in (process.stdin, process.stdout, process.stderr):
        if stream is not None:
            with suppress(OSError):
                stream.close()


@contextmanager
def tunnel_api() -> Iterator[TunnelApi]:
    """Serve until the block ends."""
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        # Under nohup, programs would inherit the ignored signal. They do not inherit a handler, such as bcd has.
        signal.signal(signal.SIGHUP, lambda *_: None)
    api, ready, stop = TunnelApi(), threading.Event(), []

    async def live() -> None:
        stopped = asyncio.Event()
        api.loop = loop = asyncio.get_running_loop()
        stop.append(lambda: loop.call_soon_threadsafe(stopped.set))
        async with serve(
            api.serve,
            "127.0.0.1",
            0,
            process_request=api.answer,
            subprotocols=["bc.tunnel.v1"],  # type: ignore[list-item]
            compression=None,
            ping_interval=None,
            close_timeout=60,
        ) as server:
            api.port = next(iter(server.sockets)).getsockname()[1]
            ready.set()
            await stopped.wait()

    thread = threading.Thread(target=asyncio.run, args=(live(),))
    thread.start()
    with ExitStack() as held:
        held.callback(thread.join)
        assert ready.wait(30)
        held.callback(stop[0])
        yield api


PROGRAM = (sys.executable, "-m", "bettercompute.cli.better_compute")
