"""One dnsmasq offers guests the addresses that they have anyway. It outlives the daemon.

It has no file: it reads its configuration from a pipe, and is known by a mark among its arguments. So a full disk
keeps no guest from its lease, and no confinement of dnsmasq stands in the way.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import signal
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Network, ip_network
from pathlib import Path
from typing import Final

from bettercompute.daemon.blocking import run_blocking
from bettercompute.daemon.instances.network.cards import DHCP_SERVER, TAP_PREFIX, Address, Card
from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.daemon.instances.runtime import InstanceFailed

__all__ = ["configuration", "serve"]

# Guests hear of other name servers within the hour, and keep their addresses for a week without dnsmasq.
_RENEW_S: Final = 3_600
_LEASE_S: Final = 7 * 86_400
# A rule that no request meets.
_MARK: Final = "--tag-if=set:bcd,tag:bcd-"
_END_S: Final = 5
_PROCESSES: Final = Path("/proc")


def configuration(cards: Sequence[Card], nameservers: Sequence[Address]) -> str:
    """Return dnsmasq's configuration. `nameservers` are for guests whose network names none."""
    lines = ["port=0", "bind-dynamic", f"interface={TAP_PREFIX}*", "except-interface=lo", "user=nobody"]
    lines += ["leasefile-ro", "dhcp-authoritative", "dhcp-ignore-clid", "dhcp-lease-max=65536", "no-ping", "quiet-dhcp"]
    lines += ["dhcp-option=1,255.255.255.254", "dhcp-option=28,255.255.255.255", f"dhcp-option=58,{_RENEW_S}"]
    # A range only has to contain the addresses, and `shared-network` ties it to the taps.
    for block in sorted({ip_network((card.address(4), 8), strict=False) for card in cards}):
        lines.append(f"dhcp-range={block.network_address},static,{block.netmask},{_LEASE_S}")
        lines.append(f"shared-network={DHCP_SERVER},{block.network_address}")
    for card in sorted(cards, key=lambda card: card.tap):
        address = card.address(4)
        servers = "".join(f",{one}" for one in card.nameservers or nameservers if one.version == 4)
        # dnsmasq tags a request with its interface. Two guests may have the same MAC address.
        lines.append(f"dhcp-host={card.mac_address},tag:{card.tap},{address}")
        old = card.old_gateway(4)
        if card.imported and old is not None and address in old.network:
            lines.append(f"dhcp-option=tag:{card.tap},1,{old.netmask}")
            lines.append(f"dhcp-option=tag:{card.tap},3,{old.ip}")
        else:
            if card.needs_subnet:
                lines.append(f"dhcp-option=tag:{card.tap},1,{ordinary_subnet(address).netmask}")
            lines.append(f"dhcp-option=tag:{card.tap},3,{card.gateway}")
        lines.append(f"dhcp-option=tag:{card.tap},6{servers}")
    return "\n".join([*lines, ""])


def ordinary_subnet(address: Address) -> IPv4Network:
    """Return the smallest subnet in which neither an address nor the other one of its /31 is first or last.

    The tap answers ARP for all other addresses in it. The two ends of a /8 have no such subnet, and keep their /31.
    """
    pair = IPv4Network((address, 31), strict=False)
    subnets = (pair.supernet(new_prefix=length) for length in range(29, 7, -1))
    return next((one for one in subnets if one[0] not in pair and one[-1] not in pair), pair)


async def serve(cards: Sequence[Card], nameservers: Sequence[Address]) -> None:
    """Let dnsmasq serve exactly these guests, and end it if there are none. Raises `InstanceFailed`."""
    text = configuration(cards, nameservers).encode()
    mark = _MARK + hashlib.sha256(text).hexdigest()[:16]
    running = await run_blocking(lambda: dict(_running()))
    if cards and list(running.values()) == [mark]:
        return
    for process in running:
        await _end(process)
    if not cards:
        return
    try:
        await run_program("dnsmasq", "--conf-file=-", "--pid-file=", mark, stdin=text)
    except ProgramFailed as failure:
        cure = "it needs version 2.81, and any other DHCP server of the host must bind only its own interfaces"
        raise InstanceFailed("no-dhcp", f"the host cannot serve DHCP ({failure.message}): {cure}") from None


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
        # Another process may have got its number since it was listed.
        if _mark_of(process) is not None:
            os.kill(int(process.name), signal.SIGKILL)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_END_S):
            while _mark_of(process) is not None:  # noqa: ASYNC110 - it is no child of ours
                await asyncio.sleep(0.02)
