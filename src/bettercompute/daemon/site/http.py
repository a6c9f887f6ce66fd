"""A small HTTP server for firmware and ramdisks: one GET for each connection, with files sent by `sendfile`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import socket
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import BinaryIO, Final

import h11
import structlog

from bettercompute.daemon.tasks import cancel_all

__all__ = ["Request", "Response", "error_response", "serve"]

log = structlog.get_logger("bcd.site")

# Each connection may hold a socket and a file, and a process has 1,024 descriptors unless it is given more.
_CONNECTIONS_MAX: Final = 384
# A machine needs one connection at a time, but simulated machines share an address, as do those behind a NAT.
_CONNECTIONS_PER_ADDRESS_MAX: Final = 128
_REQUEST_BYTES_MAX: Final = 8 * 1024
_REQUEST_TIMEOUT_S: Final = 10
# A ramdisk that exceeds these timeouts, because its disk is slow, resumes its download with a range request.
_STALL_TIMEOUT_S: Final = 120
_FILE_TIMEOUT_S: Final = 3600
_CHUNK_BYTES: Final = 1 << 20
_RANGE: Final = re.compile(rb"bytes=(\d{1,18})-")


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """A GET request."""

    path: str
    query: str
    peer: str
    """The client's IP address."""
    host: str
    """The IP address at which this client has reached the server."""
    port: int


@dataclass(frozen=True, slots=True)
class Response:
    """The answer to a request. A file that does not exist becomes 404."""

    body: bytes | Path = field(repr=False)
    status: HTTPStatus = HTTPStatus.OK


def error_response(status: HTTPStatus, sentence: str) -> Response:
    """Return an answer for a person who tries the address by hand."""
    return Response(f"{sentence}\n".encode(), status)


async def serve(listener: socket.socket, answer: Callable[[Request], Awaitable[Response]]) -> None:
    """Answer until cancelled. Then the listener and every connection are closed."""
    tasks: set[asyncio.Task[None]] = set()
    open_by_peer = Counter[str]()
    chunk_lock = asyncio.Lock()  # shared by all downloads: see `_send_file`

    async def serve_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer: str) -> None:
        try:
            await _handle_connection(reader, writer, answer, peer=peer, chunk_lock=chunk_lock)
        except (OSError, TimeoutError) as error:
            log.debug("a request was not finished", peer=peer, error=repr(error))
        except Exception:
            log.exception("a request failed", peer=peer)

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = (writer.get_extra_info("peername") or ("",))[0]
        if len(tasks) >= _CONNECTIONS_MAX or open_by_peer[peer] >= _CONNECTIONS_PER_ADDRESS_MAX:
            writer.transport.abort()
            return

        def release_connection(task: asyncio.Task[None]) -> None:
            nonlocal open_by_peer
            tasks.remove(task)
            open_by_peer -= Counter([peer])  # drops an address at 0
            writer.transport.abort()

        open_by_peer[peer] += 1
        task = asyncio.create_task(serve_connection(reader, writer, peer))
        tasks.add(task)
        task.add_done_callback(release_connection)

    server = await asyncio.start_server(accept, sock=listener, limit=_REQUEST_BYTES_MAX, backlog=_CONNECTIONS_MAX)
    try:
        await asyncio.Event().wait()
    finally:
        server.close()
        await cancel_all(*tasks)


async def _handle_connection(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    answer: Callable[[Request], Awaitable[Response]],
    *,
    peer: str,
    chunk_lock: asyncio.Lock,
) -> None:
    # So `drain` returns only when the kernel has everything, and the connection can be dropped without loss.
    writer.transport.set_write_buffer_limits(0)
    try:
        head = await _read_request_head(reader)
    except h11.RemoteProtocolError:
        return await _send(writer, error_response(HTTPStatus.BAD_REQUEST, "this is not an HTTP request"))
    if head is None:  # the client has disconnected without a request
        return None
    if head.method != b"GET":
        return await _send(writer, Response(b"", HTTPStatus.METHOD_NOT_ALLOWED), "allow: GET")
    path, _, query = head.target.decode("latin-1").partition("?")
    host, port = writer.get_extra_info("sockname")
    response = await answer(Request(path=path, query=query, peer=peer, host=host, port=port))
    if not isinstance(response.body, Path):
        return await _send(writer, response)
    with contextlib.suppress(FileNotFoundError), response.body.open("rb", buffering=0) as file:
        byte_range = _RANGE.fullmatch(dict(head.headers).get(b"range", b""))
        first_byte = int(byte_range[1]) if byte_range else None
        return await _send_file(writer, file, first_byte=first_byte, chunk_lock=chunk_lock)
    log.warning("a file is gone from the cache: cancel the workflow and begin again", file=str(response.body))
    return await _send(writer, error_response(HTTPStatus.NOT_FOUND, "the file is gone from the site agent's cache"))


async def _read_request_head(reader: asyncio.StreamReader) -> h11.Request | None:
    connection = h11.Connection(h11.SERVER, max_incomplete_event_size=_REQUEST_BYTES_MAX)
    async with asyncio.timeout(_REQUEST_TIMEOUT_S):
        while (event := connection.next_event()) is h11.NEED_DATA:
            connection.receive_data(await reader.read(_REQUEST_BYTES_MAX))
    return event if isinstance(event, h11.Request) else None


async def _send(writer: asyncio.StreamWriter, response: Response, *headers: str) -> None:
    assert isinstance(response.body, bytes), "files are sent by `_send_file`"
    writer.write(_head(response.status, len(response.body), *headers) + response.body)
    async with asyncio.timeout(_STALL_TIMEOUT_S):
        await writer.drain()


async def _send_file(
    writer: asyncio.StreamWriter, file: BinaryIO, *, first_byte: int | None, chunk_lock: asyncio.Lock
) -> None:
    size = os.fstat(file.fileno()).st_size
    if first_byte is None:
        head = _head(HTTPStatus.OK, size)
    elif first_byte < size:
        head = _head(
            HTTPStatus.PARTIAL_CONTENT, size - first_byte, f"content-range: bytes {first_byte}-{size - 1}/{size}"
        )
    else:
        await _send(writer, Response(b"", HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE), f"content-range: bytes */{size}")
        return
    # Take the socket over from asyncio's transport, so that this function can wait on it and call `os.sendfile`.
    with writer.get_extra_info("socket").dup() as connection:
        writer.transport.abort()  # the duplicated socket keeps the connection open
        offset = first_byte or 0
        async with asyncio.timeout(_FILE_TIMEOUT_S):
            await asyncio.get_running_loop().sock_sendall(connection, head)
            while offset < size:
                await _writable(connection)
                # All downloads together send one chunk per iteration of the event loop. Otherwise a request for a boot
                # script would wait until every running download had sent a chunk.
                async with chunk_lock:
                    with contextlib.suppress(BlockingIOError):
                        if not (sent := os.sendfile(connection.fileno(), file.fileno(), offset, _CHUNK_BYTES)):
                            return  # the file was truncated
                        offset += sent
                    await asyncio.sleep(0)


async def _writable(connection: socket.socket) -> None:
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    loop.add_writer(connection, ready.set)
    try:
        async with asyncio.timeout(_STALL_TIMEOUT_S):
            await ready.wait()
    finally:
        loop.remove_writer(connection)


def _head(status: HTTPStatus, body_bytes: int, *headers: str) -> bytes:
    lines = (
        f"HTTP/1.1 {status.value} {status.phrase}",
        # GRUB knows this header only in this spelling, and hangs without a length.
        f"Content-Length: {body_bytes}",
        "cache-control: no-store",
        "connection: close",
        *headers,
    )
    return "".join(f"{line}\r\n" for line in (*lines, "")).encode()
