"""The site agent's own sockets on the boot network: the listener of HTTP, and a sniffer for DHCP requests."""

from __future__ import annotations

import array
import asyncio
import contextlib
import errno
import fcntl
import socket
import struct
from collections.abc import Callable
from typing import Final

from bettercompute.daemon.boot_settings import HTTP_PORT, BootSettings
from bettercompute.metal.dhcp import BootRequest, read_request

__all__ = ["hear_requests", "listen", "served_address"]

_SIOCGIFADDR: Final = 0x8915
_SO_ATTACH_FILTER: Final = 26
_DHCP_PORT: Final = 67
_UDP_HEADER_BYTES: Final = 8
_PACKET_BYTES_MAX: Final = 2_048
# Classic BPF, so that no other UDP traffic of the host reaches Python: opcode, two jumps and the operand.
_ONLY_DHCP: Final = (
    (0xB1, 0, 0, 0),  # X = the length of the IP header
    (0x48, 0, 0, 2),  # A = the destination port
    (0x15, 0, 1, _DHCP_PORT),  # skip the next instruction unless A is the DHCP port
    (0x06, 0, 0, _PACKET_BYTES_MAX),  # accept
    (0x06, 0, 0, 0),  # drop
)


def listen(settings: BootSettings) -> socket.socket:
    """Return the listener of HTTP. Raises OSError with a sentence."""
    host, _, port = (settings.listen or f"{_address_of(settings.interface)}:{HTTP_PORT}").rpartition(":")
    try:
        return socket.create_server((host, int(port)))
    except OSError as error:
        problem = (error.strerror or "").partition(" (")[0]  # without Python's "(while attempting to bind ...)"
        raise OSError(error.errno, f"cannot listen on {host}:{port}: {problem}; set `listen` under [boot]") from None


def served_address(settings: BootSettings, listener: socket.socket) -> tuple[str, int]:
    """Return the address and the port that DHCP names to machines."""
    host, port = listener.getsockname()
    return (_address_of(settings.interface) if host == "0.0.0.0" else host), port  # noqa: S104 - it is not bound here


async def hear_requests(interface: str, heard: Callable[[BootRequest], None]) -> None:
    """Pass on the boot requests that reach an interface, also through relays, until cancelled. It sends nothing.

    dnsmasq reports nothing about the machines that it ignores. A raw socket gets a copy of the packets for dnsmasq's
    port.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_UDP) as sniffer:
        program = array.array("B", b"".join(struct.pack("HBBI", *instruction) for instruction in _ONLY_DHCP))
        sniffer.setsockopt(
            socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", len(_ONLY_DHCP), program.buffer_info()[0])
        )
        sniffer.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())

        def take() -> None:
            with contextlib.suppress(OSError):
                packet = sniffer.recv(_PACKET_BYTES_MAX)
                # The low 4 bits of the first byte are the IP header's length, in 32-bit words.
                if request := read_request(packet[(packet[0] & 0x0F) * 4 + _UDP_HEADER_BYTES :]):
                    heard(request)

        loop = asyncio.get_running_loop()
        loop.add_reader(sniffer, take)
        try:
            await asyncio.Event().wait()
        finally:
            loop.remove_reader(sniffer)


def _address_of(interface: str) -> str:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            answer = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("40s", interface.encode()))
        except OSError as error:
            problem = "does not exist" if error.errno == errno.ENODEV else "has no IPv4 address"
            raise OSError(error.errno, f"the interface {interface} {problem}: check `interface` under [boot]") from None
    return socket.inet_ntoa(answer[20:24])  # `sin_addr` in `struct ifreq`
