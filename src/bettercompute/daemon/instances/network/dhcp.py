"""Run dnsmasq to offer guests their assigned addresses by DHCP.

One shared process serves all guests, except those with only private NICs. Private addresses may repeat, so each such
guest has its own process. The processes outlive the daemon.

dnsmasq uses no file: it reads its configuration from a pipe, and the daemon recognizes it by a marker argument with
a hash of that configuration. So neither a full disk nor a confinement of dnsmasq blocks a lease.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import signal
import socket
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import IPv4Network, ip_network
from pathlib import Path
from typing import Final

from bettercompute.daemon.blocking import run_blocking
from bettercompute.daemon.instances.network.cards import DHCP_SERVER, TAP_PREFIX, Address, Card, PrimaryPrivateNic
from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.vms.network.private_cards import HOST_LINK

__all__ = ["configuration", "serve"]

# Guests learn of changed name servers within the hour, and keep their addresses for a week without dnsmasq.
_RENEW_S: Final = 3_600
_LEASE_S: Final = 7 * 86_400
# The marker argument: a dnsmasq rule that no request matches.
_MARK: Final = "--tag-if=set:bcd,tag:bcd-"
# How long to wait for a killed dnsmasq to exit.
_END_S: Final = 5
_PROCESSES: Final = Path("/proc")


# The DHCP options in this file: 1 netmask, 3 router, 6 name servers, 26 MTU, 28 broadcast address, 58 renewal time, 121
# static routes. A NIC has a `private_side` if its guest has only private NICs.
def configuration(cards: Sequence[Card], nameservers: Sequence[Address]) -> str:
    """Return dnsmasq's configuration. `nameservers` are for guests whose network names none."""
    lines = [*_common_lines(f"{TAP_PREFIX}*"), "dhcp-option=1,255.255.255.254", "dhcp-option=28,255.255.255.255"]
    # Skip the guests that have their own process, because the shared process would refuse their leases.
    lines += sorted(f"except-interface={card.tap}" for card in cards if card.private_side)
    cards = [card for card in cards if not card.private_side]
    # dnsmasq leases only addresses that lie in a range, so each guest's /8 becomes one. No tap has an address in such
    # a range, so `shared-network` ties it to the address that all taps have.
    for block in sorted({ip_network((card.address(4), 8), strict=False) for card in cards}):
        lines.append(f"dhcp-range={block.network_address},static,{block.netmask},{_LEASE_S}")
        lines.append(f"shared-network={DHCP_SERVER},{block.network_address}")
    for card in sorted(cards, key=lambda card: card.tap):
        address = card.address(4)
        # dnsmasq tags a request with its interface. Two guests may have the same MAC address.
        lines.append(f"dhcp-host={card.mac_address},tag:{card.tap},{address}")
        # An imported guest keeps the gateway and the netmask that it had on its former platform.
        old_gateway = card.old_gateway(4)
        if card.imported and old_gateway is not None and address in old_gateway.network:
            lines.append(f"dhcp-option=tag:{card.tap},1,{old_gateway.netmask}")
            lines.append(f"dhcp-option=tag:{card.tap},3,{old_gateway.ip}")
        else:
            # Windows and systems installed from an ISO file may refuse a /31.
            if card.needs_subnet:
                lines.append(f"dhcp-option=tag:{card.tap},1,{smallest_usable_subnet(address).netmask}")
            lines.append(f"dhcp-option=tag:{card.tap},3,{card.gateway}")
        lines.append(f"dhcp-option=tag:{card.tap},6{_servers(card, nameservers)}")
    return "\n".join([*lines, ""])


def _private_configuration(nic: Card, side: PrimaryPrivateNic, nameservers: Sequence[Address]) -> str:
    own_range, *other_ranges = side.ranges
    # `HOST_LINK` is the link-local range in which the guest reaches its host. The router 0.0.0.0 means on-link.
    routes = [f"{prefix},0.0.0.0" for prefix in (*other_ranges, HOST_LINK)]
    routes += [f"0.0.0.0/0,{side.gateway}"] if side.gateway else []
    lines = [
        *_common_lines(nic.tap),
        # Otherwise dnsmasq adds a neighbour entry, which fails later, because no ARP passes the veth.
        "dhcp-broadcast",
        # dnsmasq binds to the device's index. This line changes the hash, so that a recreated device gets a new
        # process.
        f"# {socket.if_nametoindex(nic.tap)}",
        f"dhcp-range={own_range.network_address},static,{own_range.netmask},{_LEASE_S}",
        f"shared-network={DHCP_SERVER},{own_range.network_address}",
        f"dhcp-host={side.mac_address},{side.address}",
        f"dhcp-option=3,{side.gateway}" if side.gateway else "dhcp-option=3",
        f"dhcp-option=6{_servers(nic, nameservers)}",
        f"dhcp-option=26,{side.mtu}",
        f"dhcp-option=121,{','.join(routes)}",
    ]
    return "\n".join([*lines, ""])


def _common_lines(interface: str) -> list[str]:
    lines = ["port=0", "bind-dynamic", f"interface={interface}", "except-interface=lo", "user=nobody"]
    lines += ["leasefile-ro", "dhcp-authoritative", "dhcp-ignore-clid", "dhcp-lease-max=65536", "no-ping", "quiet-dhcp"]
    return [*lines, f"dhcp-option=58,{_RENEW_S}"]


def _servers(nic: Card, host_servers: Sequence[Address]) -> str:
    """Return the guest's IPv4 name servers, each preceded by a comma."""
    return "".join(f",{server}" for server in nic.nameservers or host_servers if server.version == 4)


def _by_mark(texts: Iterable[str]) -> dict[str, bytes]:
    return {_MARK + hashlib.sha256(text.encode()).hexdigest()[:16]: text.encode() for text in texts}


def _private_configurations(nics: Sequence[Card], nameservers: Sequence[Address]) -> Iterator[str]:
    for nic in nics:
        with contextlib.suppress(OSError):  # a stopped guest has no device
            if nic.private_side:
                yield _private_configuration(nic, nic.private_side, nameservers)


def smallest_usable_subnet(address: Address) -> IPv4Network:
    """Return the smallest subnet in which neither an address nor the other one of its /31 is first or last.

    The tap answers ARP for all other addresses in it. The first and the last /31 of a /8 have no such subnet, and
    are returned as they are.
    """
    pair = IPv4Network((address, 31), strict=False)
    subnets = (pair.supernet(new_prefix=length) for length in range(29, 7, -1))
    return next((subnet for subnet in subnets if subnet[0] not in pair and subnet[-1] not in pair), pair)


async def serve(cards: Sequence[Card], nameservers: Sequence[Address]) -> None:
    """Let dnsmasq serve exactly these guests, and end it if there are none. Raises `InstanceFailed`."""
    needs_shared = any(not nic.private_side for nic in cards)
    shared = _by_mark([configuration(cards, nameservers)]) if needs_shared else {}
    # The configurations by their marker arguments, and the marker of each running process by its folder in /proc.
    to_start = shared | _by_mark(_private_configurations(cards, nameservers))
    running = await run_blocking(lambda: dict(_running()))
    # Of the sockets that share a port, the newest that matches gets a request. So the shared process must be the
    # oldest, and starting it means restarting all others after it.
    must_start_shared = any(mark not in running.values() for mark in shared)
    for process, mark in running.items():
        if not must_start_shared and mark in to_start:
            del to_start[mark]  # it already runs with this configuration
        else:
            await _end(process)
    try:
        for mark, text in to_start.items():
            await run_program("dnsmasq", "--conf-file=-", "--pid-file=", mark, stdin=text)
    except ProgramFailed as failure:
        fix = "it needs version 2.81, and any other DHCP server of the host must bind only its own interfaces"
        raise InstanceFailed("no-dhcp", f"the host cannot serve DHCP ({failure.message}): {fix}") from None


def _running() -> Iterator[tuple[Path, str]]:
    """Yield our servers in this network namespace, each with its mark."""
    own = (_PROCESSES / "thread-self/ns/net").readlink()
    for process in _PROCESSES.glob("[0-9]*"):
        if (mark := _mark_of(process)) is not None:
            with contextlib.suppress(OSError):
                if (process / "ns/net").readlink() == own:
                    yield process, mark


def _mark_of(process: Path) -> str | None:
    try:
        program, *arguments = (process / "cmdline").read_bytes().decode(errors="replace").rstrip("\0").split("\0")
    except OSError:
        return None
    return arguments[-1] if program == "dnsmasq" and arguments and arguments[-1].startswith(_MARK) else None


async def _end(process: Path) -> None:
    with contextlib.suppress(ProcessLookupError):
        # Another process may have got its PID since it was listed.
        if _mark_of(process) is not None:
            os.kill(int(process.name), signal.SIGKILL)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_END_S):
            while _mark_of(process) is not None:  # noqa: ASYNC110 - it is no child of ours
                await asyncio.sleep(0.02)
