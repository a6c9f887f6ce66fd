"""An NBD relay that passes a migrating disk to the new host's QEMU, without the writes that would change nothing.

The new host already has the disk's snapshots. The old host's QEMU (the client) then mirrors the whole disk, including
the clusters that the disk shares with a snapshot. Written again, those clusters would take their space twice. So the
relay reads each range from the new host's QEMU (the server), and writes only what differs. Because it compares the
data itself, it need not know which clusters are shared. The names of the constants follow NBD's proto.md.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final

from bettercompute.daemon.instances.disks.snapshot_stream import CLUSTER_BYTES
from bettercompute.daemon.instances.migration.ports import Streams

__all__: list[str] = []

_GREETING_BYTES: Final = 18
_OPTION: Final = struct.Struct(">8sII")
_OPTION_REPLY: Final = struct.Struct(">QIII")
_OPTION_REPLY_MAGIC: Final = 0x3E889045565A9
_OPT_GO: Final = 7
_REP_ACK: Final = 1
_REP_ERROR_BIT: Final = 1 << 31
_REP_ERR_UNSUP: Final = _REP_ERROR_BIT | 1
_OPTION_BYTES_MAX: Final = 8 << 10

_REQUEST: Final = struct.Struct(">IHHQQI")
_REPLY: Final = struct.Struct(">IIQ")
_REQUEST_MAGIC, _SIMPLE_REPLY_MAGIC = 0x25609513, 0x67446698
_CMD_READ, _CMD_WRITE, _CMD_DISC = 0, 1, 2
_PAYLOAD_BYTES_MAX: Final = 32 << 20


async def relay(client: Streams, server: Streams) -> None:
    """Serve one connection until it ends or breaks the protocol. It raises `OSError` and `EOFError`."""
    if not await _negotiate(client, server):
        return
    reader, writer = client
    while True:
        magic, flags, command, cookie, offset, length = _REQUEST.unpack(await reader.readexactly(_REQUEST.size))
        has_payload = command in (_CMD_READ, _CMD_WRITE)
        if magic != _REQUEST_MAGIC or command == _CMD_DISC or (has_payload and length > _PAYLOAD_BYTES_MAX):
            return
        if command == _CMD_WRITE:
            payload = await reader.readexactly(length)
            error = await _write_changes(server, flags, offset, payload)
            data = b""
        else:
            error, data = await _request(server, command, flags, offset, length)
        writer.write(_REPLY.pack(_SIMPLE_REPLY_MAGIC, error, cookie) + data)
        await writer.drain()


async def _negotiate(client: Streams, server: Streams) -> bool:
    """Return whether the client has opened an export. Other options are refused, so that no reply is structured."""
    (reader, writer), (from_server, to_server) = client, server
    writer.write(await from_server.readexactly(_GREETING_BYTES))
    to_server.write(await reader.readexactly(4))  # the client's flags
    while True:
        await writer.drain()
        head = await reader.readexactly(_OPTION.size)
        _, option, length = _OPTION.unpack(head)
        if length > _OPTION_BYTES_MAX:
            return False
        data = await reader.readexactly(length)
        if option == _OPT_GO:
            break
        writer.write(_OPTION_REPLY.pack(_OPTION_REPLY_MAGIC, option, _REP_ERR_UNSUP, 0))
    # Pass NBD_OPT_GO to the server, and its replies back, up to the final one.
    to_server.write(head + data)
    while True:
        head = await from_server.readexactly(_OPTION_REPLY.size)
        _, _, kind, length = _OPTION_REPLY.unpack(head)
        writer.write(head + await from_server.readexactly(length))
        if kind == _REP_ACK or kind & _REP_ERROR_BIT:
            return not kind & _REP_ERROR_BIT


async def _write_changes(server: Streams, flags: int, offset: int, data: bytes) -> int:
    """Write only the clusters that differ from the disk's content. Return NBD's error number, or 0."""
    error, present = await _request(server, _CMD_READ, 0, offset, len(data))
    if error:
        return error
    for start, end in _differences(data, present, offset=offset):
        error, _ = await _request(server, _CMD_WRITE, flags, offset + start, end - start, data[start:end])
        if error:
            break
    return error


def _differences(data: bytes, present: bytes, *, offset: int) -> Iterator[tuple[int, int]]:
    """Yield start and end in `data` of each run of clusters that differ."""
    run_start: int | None = None
    # If `data` begins inside a cluster, the first boundary is negative.
    for boundary in range(-(offset % CLUSTER_BYTES), len(data), CLUSTER_BYTES):
        start, end = max(boundary, 0), boundary + CLUSTER_BYTES
        if data[start:end] != present[start:end]:
            if run_start is None:
                run_start = start
        elif run_start is not None:
            yield run_start, start
            run_start = None
    if run_start is not None:
        yield run_start, len(data)


async def _request(
    server: Streams, command: int, flags: int, offset: int, length: int, data: bytes = b""
) -> tuple[int, bytes]:
    """Send one request to the server. Return its error number, and the data if it was a read."""
    reader, writer = server
    writer.write(_REQUEST.pack(_REQUEST_MAGIC, flags, command, 0, offset, length) + data)
    _, error, _ = _REPLY.unpack(await reader.readexactly(_REPLY.size))
    if command == _CMD_READ and not error:
        return error, await reader.readexactly(length)
    return error, b""
