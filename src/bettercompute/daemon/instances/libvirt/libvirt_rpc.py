"""libvirt's wire protocol on this host's own socket, for passwords and for the single phases of a migration.

`virsh migrate` would need the other host's libvirt, and that means root there. The numbers and layouts are those of
libvirt's remote_protocol.x, which libvirt keeps compatible for its own older clients.

Values are encoded in XDR: big-endian, and padded to a multiple of 4 bytes. An optional value follows a 1 if it is
present. A cookie is the XML that one phase of a migration passes to the next.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Mapping
from enum import IntEnum
from typing import Final

from bettercompute.daemon.instances.runtime import InstanceFailed, RuntimeDown

__all__ = ["Connection", "Procedure", "Reply", "cookie", "parameters", "text", "uint"]

_SOCKETS: Final = ("/run/libvirt/virtqemud-sock", "/run/libvirt/libvirt-sock")
# Length, program, version, procedure, type, serial number and status.
_HEADER: Final = struct.Struct(">7I")
_PROGRAM: Final = 0x20008086
_VERSION: Final = 1
_CALL, _REPLY = 0, 1  # message types
# Two type codes of virTypedParameter, and the size in bytes of a value of each numeric type.
_ULLONG, _STRING = 4, 7
_VALUE_BYTES: Final = {1: 4, 2: 4, 3: 8, 4: 8, 5: 8, 6: 4}


class Procedure(IntEnum):
    """The calls that we make."""

    OPEN = 1
    LOOK_UP = 23
    RESUME = 28
    AUTH_LIST = 66
    JOB_STATS = 298
    BEGIN = 302
    PREPARE = 303
    PERFORM = 305
    FINISH = 306
    SET_USER_PASSWORD = 357


def uint(number: int) -> bytes:
    """Encode a number."""
    return number.to_bytes(4)


def text(value: str) -> bytes:
    """Encode a string."""
    data = value.encode()
    return uint(len(data)) + data + bytes(-len(data) % 4)


def cookie(xml: str) -> bytes:
    """Encode a cookie, which is NUL-terminated."""
    return text(xml + "\0")


def parameters(values: Mapping[str, str | int]) -> bytes:
    """Encode typed parameters."""
    return uint(len(values)) + b"".join(
        text(name) + (uint(_STRING) + text(value) if isinstance(value, str) else uint(_ULLONG) + value.to_bytes(8))
        for name, value in values.items()
    )


class Reply:
    """An answer, which is read from its start."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self._at = 0

    def number(self, size_bytes: int = 4) -> int:
        """Read a number."""
        return int.from_bytes(self._take(size_bytes))

    def text(self) -> str:
        """Read a string or a cookie."""
        return self._take(self.number()).rstrip(b"\0").decode(errors="replace")

    def numbers(self) -> dict[str, int]:
        """Read typed parameters, and return the numeric ones."""
        found = {}
        for _ in range(self.number()):
            name, kind = self.text(), self.number()
            if kind == _STRING:
                self.text()
            elif kind in _VALUE_BYTES:
                found[name] = self.number(_VALUE_BYTES[kind])
            else:
                break  # the size of its value is unknown, or the answer has ended
        return found

    def _take(self, size_bytes: int) -> bytes:
        start = self._at
        self._at += size_bytes + -size_bytes % 4  # with its padding
        return self.data[start : start + size_bytes]


class Connection:
    """One call at a time. libvirt ties the phases of a migration to the connection that began it."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def open(cls) -> Connection:
        """Connect to `qemu:///system`."""
        for path in _SOCKETS:
            try:
                opened = cls(*await asyncio.open_unix_connection(path))
            except OSError:
                continue
            try:
                # Where libvirt uses polkit, this call also authenticates root.
                await opened.call(Procedure.AUTH_LIST)
                await opened.call(Procedure.OPEN, uint(1), text("qemu:///system"), uint(0))  # optional URI, flags
            except BaseException:
                opened.close()
                raise
            return opened
        raise RuntimeDown("libvirt does not answer: start libvirtd or virtqemud on the host")

    async def call(self, procedure: Procedure, *arguments: bytes) -> Reply:
        """Return libvirt's answer, or raise its error, which has the reason `migration-failed` for any procedure."""
        body = b"".join(arguments)
        self._writer.write(_HEADER.pack(_HEADER.size + len(body), _PROGRAM, _VERSION, procedure, _CALL, 1, 0) + body)
        try:
            while True:
                length, _, _, _, kind, _, status = _HEADER.unpack(await self._reader.readexactly(_HEADER.size))
                reply = Reply(await self._reader.readexactly(length - _HEADER.size))
                if kind == _REPLY:  # events and keepalives are skipped
                    break
        except OSError, EOFError:
            raise RuntimeDown("libvirt has ended during the migration: see its journal on the host") from None
        if status:
            _code, _domain, has_message = reply.number(), reply.number(), reply.number()
            raise InstanceFailed(
                "migration-failed", " ".join(reply.text().split()) if has_message else "libvirt failed"
            )
        return reply

    async def domain(self, name: str) -> bytes:
        """Look up a domain, and return its encoded reference, which other calls take as an argument."""
        return (await self.call(Procedure.LOOK_UP, text(name))).data

    def close(self) -> None:
        """Close the connection, which makes libvirt destroy a guest that has not fully arrived."""
        self._writer.close()
