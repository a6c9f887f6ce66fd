"""Let an imported guest that has kept its old IPv6 subnet reach the other addresses in that subnet.

Such a guest solicits them on its link, which is only the tap. The kernel proxies ARP for every routed address, but
neighbour discovery only for addresses with a proxy entry. So the host adds an entry for each solicited address, and the
kernel answers the guest's next attempt a second later. The entries are on the tap alone, and outlive the daemon.

A `Card` is a guest's NIC. Its `is_neighbour` says whether an address may get a proxy entry on its tap.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import socket
import struct
from collections.abc import Iterable
from dataclasses import dataclass, field
from ipaddress import IPv6Address
from typing import Final

from bettercompute.daemon.instances.network.cards import Address, Card
from bettercompute.daemon.instances.network.neighbours import ETHERTYPE_IPV6, SOLICITATION, packet_socket
from bettercompute.daemon.instances.network.routing import Routing, proxy_command, run_ip, tap_proxy_command
from bettercompute.daemon.instances.programs import ProgramFailed

__all__: list[str] = []

# For each guest. The kernel searches the entries of all guests for every IPv6 packet that it forwards.
_ENTRIES_MAX: Final = 64
# The pause between two runs of `ip` for one guest, even if it floods its tap.
_PAUSE_S: Final = 0.5
# Where a neighbour solicitation has its target address, counted from the start of the IPv6 header.
_TARGET: Final = slice(48, 64)
_SO_ATTACH_FILTER: Final = 26
_LOAD_BYTE, _SKIP_UNLESS_EQUAL, _RETURN = 0x30, 0x15, 0x06
# Classic BPF, which passes a packet whose next header is ICMPv6 and whose type is a solicitation, up to its target.
# Each instruction is (opcode, jump if true, jump if false, operand).
_FILTER: Final = (
    (_LOAD_BYTE, 0, 0, 6),
    (_SKIP_UNLESS_EQUAL, 0, 3, socket.IPPROTO_ICMPV6),
    (_LOAD_BYTE, 0, 0, 40),
    (_SKIP_UNLESS_EQUAL, 0, 1, SOLICITATION),
    (_RETURN, 0, 0, _TARGET.stop),
    (_RETURN, 0, 0, 0),
)


@dataclass(slots=True)
class _Guest:
    card: Card
    entries: list[Address] = field(default_factory=list)
    """Its proxied addresses, the least recently solicited first."""


class NdpProxy:
    """Listens on the taps of the guests that need it."""

    def __init__(self) -> None:
        # By the tap's index, because a guest that restarts gets a new tap of the same name.
        self._guests: dict[int, _Guest] = {}
        self._changed = asyncio.Event()

    def follow(self, cards: Iterable[Card], routing: Routing) -> None:
        """Listen on the taps of the NICs that need an NDP proxy. Each of `cards` must have its tap."""
        before, self._guests = self._guests, {}
        for nic in (nic for nic in cards if nic.has_ndp_proxy):
            index = routing.interfaces[nic.tap].index
            guest = self._guests[index] = before.get(index) or _Guest(nic)
            present = set(filter(nic.is_neighbour, routing.tap_proxies.get(nic.tap, ())))
            guest.card = nic
            # Match the kernel's entries. Those that this process did not know count as the least recently solicited.
            guest.entries = [
                *present.difference(guest.entries),
                *(entry for entry in guest.entries if entry in present),
            ]
        self._changed.set()

    async def run(self) -> None:
        """Listen until cancelled."""
        listeners: dict[int, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as tasks:
            while True:
                self._changed.clear()
                obsolete = [index for index, task in listeners.items() if task.done() or index not in self._guests]
                for index in obsolete:
                    listeners.pop(index).cancel()
                for index in self._guests.keys() - listeners.keys():
                    listeners[index] = tasks.create_task(self._listen(self._guests[index]))
                await self._changed.wait()

    async def _listen(self, guest: _Guest) -> None:
        # The tap may go at any moment.
        with contextlib.suppress(OSError), packet_socket() as sock:
            program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in _FILTER))
            sock.setsockopt(
                socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", len(_FILTER), ctypes.addressof(program))
            )
            sock.bind((guest.card.tap, ETHERTYPE_IPV6))
            while True:
                packets = [await asyncio.get_running_loop().sock_recv(sock, _TARGET.stop)]
                with contextlib.suppress(BlockingIOError):
                    while len(packets) < _ENTRIES_MAX:
                        packets.append(sock.recv(_TARGET.stop))
                await _add(guest, [IPv6Address(packet[_TARGET]) for packet in packets if len(packet) == _TARGET.stop])
                await asyncio.sleep(_PAUSE_S)


async def _add(guest: _Guest, targets: Iterable[Address]) -> None:
    """Add proxy entries for these addresses, and evict the least recently solicited ones."""
    tap, previous = guest.card.tap, guest.entries
    solicited = dict.fromkeys(filter(guest.card.is_neighbour, targets))
    older = [address for address in previous if address not in solicited]
    guest.entries = [*older, *solicited][-_ENTRIES_MAX:]
    commands = [proxy_command("delete", address, tap) for address in previous if address not in guest.entries]
    commands += [tap_proxy_command(address, tap) for address in solicited if address not in previous]
    with contextlib.suppress(ProgramFailed):  # the next `follow` finds what is missing
        await run_ip(commands, "-force")
