"""A queue for connections before their TLS handshake. At most 64 handshakes run at once.

A connection waits here until its whole ClientHello has arrived. The kernel reports that (SO_RCVLOWAT), so a client that
sends nothing, or half of it, occupies a socket but no handshake slot. Such a connection is called silent. If the queue
is full, the oldest silent connection is dropped.
"""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from bettercompute.transport.limits import TLS_RECORD_BYTES_MAX, TLS_RECORD_HEADER_BYTES, TransportLimits

TLS_HANDSHAKE_RECORD = 0x16


@dataclass(slots=True)
class _Waiting:
    sock: socket.socket
    address: tuple[str, int]
    deadline: asyncio.TimerHandle
    needed_bytes: int = TLS_RECORD_HEADER_BYTES
    # The kernel was asked to report the socket only after `needed_bytes`.
    low_water_mark_set: bool = False


class HandshakeQueue:
    """Holds accepted sockets, and calls `start` for each when its ClientHello is complete and a slot is free."""

    def __init__(self, *, limits: TransportLimits, start: Callable[[socket.socket, tuple[str, int]], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._limits = limits
        self._start = start
        self._silent: dict[int, _Waiting] = {}
        self._ready: deque[_Waiting] = deque()
        self._in_handshake = 0
        self.dropped = 0

    @property
    def waiting(self) -> int:
        """Return the number of waiting connections."""
        return len(self._silent) + len(self._ready)

    @property
    def in_handshake(self) -> int:
        """Return the number of running handshakes."""
        return self._in_handshake

    def add(self, sock: socket.socket, address: tuple[str, int]) -> None:
        """Add a connection. If the queue is full, drop the oldest silent one, or this one if none is silent."""
        if self.waiting >= self._limits.waiting_max:
            if not self._silent:
                self.dropped += 1
                sock.close()
                return
            self._drop(next(iter(self._silent.values())))
        descriptor = sock.fileno()
        deadline = self._loop.call_later(self._limits.handshake_ms / 1000, self._on_deadline, descriptor)
        self._silent[descriptor] = _Waiting(sock, address, deadline)
        self._loop.add_reader(descriptor, self._on_readable, descriptor)

    def handshake_ended(self) -> None:
        """Release a handshake slot and start the next handshakes."""
        self._in_handshake -= 1
        while self._ready and self._in_handshake < self._limits.handshakes_max:
            self._begin(self._ready.popleft())

    def close(self) -> None:
        """Drop all connections."""
        for entry in [*self._silent.values(), *self._ready]:
            self._drop(entry)
        self._ready.clear()

    def _on_deadline(self, descriptor: int) -> None:
        if (entry := self._silent.get(descriptor)) is not None:
            self._drop(entry)
            return
        for entry in self._ready:
            if entry.sock.fileno() == descriptor:
                self._ready.remove(entry)
                self._drop(entry)
                return

    def _drop(self, entry: _Waiting) -> None:
        self.dropped += 1
        entry.deadline.cancel()
        if self._silent.pop(entry.sock.fileno(), None) is not None:
            self._loop.remove_reader(entry.sock.fileno())
        entry.sock.close()

    def _on_readable(self, descriptor: int) -> None:
        entry = self._silent[descriptor]
        expected_bytes = entry.needed_bytes
        try:
            data = entry.sock.recv(TLS_RECORD_BYTES_MAX, socket.MSG_PEEK)
        except BlockingIOError:
            return
        except OSError:
            self._drop(entry)
            return
        if not self._looks_like_tls(data):
            self._drop(entry)
            return
        if len(data) >= TLS_RECORD_HEADER_BYTES:
            entry.needed_bytes = TLS_RECORD_HEADER_BYTES + int.from_bytes(data[3:5], "big")
        if len(data) < entry.needed_bytes:
            self._wait_for_more(entry, received_bytes=len(data), expected_bytes=expected_bytes)
            return
        self._silent.pop(descriptor)
        self._loop.remove_reader(descriptor)
        if self._in_handshake < self._limits.handshakes_max and not self._ready:
            self._begin(entry)
        else:
            self._ready.append(entry)

    @staticmethod
    def _looks_like_tls(data: bytes) -> bool:
        if not data or data[0] != TLS_HANDSHAKE_RECORD:
            return False  # the client left, or does not speak TLS
        return (
            len(data) < TLS_RECORD_HEADER_BYTES
            or int.from_bytes(data[3:5], "big") <= TLS_RECORD_BYTES_MAX - TLS_RECORD_HEADER_BYTES
        )

    def _wait_for_more(self, entry: _Waiting, *, received_bytes: int, expected_bytes: int) -> None:
        if entry.low_water_mark_set and received_bytes < expected_bytes:
            # A socket becomes readable below its low-water mark only if the client has closed its side.
            self._drop(entry)
            return
        entry.low_water_mark_set = True
        entry.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, entry.needed_bytes)

    def _begin(self, entry: _Waiting) -> None:
        entry.deadline.cancel()
        self._in_handshake += 1
        entry.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
        self._start(entry.sock, entry.address)
