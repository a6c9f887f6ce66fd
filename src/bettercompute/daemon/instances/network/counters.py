"""Count what each guest has sent and the host has passed on.

A tap's own counter includes packets that the host drops, so nftables counts again after the last firewall. If the
nftables table is lost, each new counter starts at its last reading, so that usage totals neither go back nor jump.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Final

from bettercompute.daemon.instances.network.cards import STAND_IN, TAP_PREFIX
from bettercompute.daemon.instances.network.ledger_rules import LIMITED, SENT
from bettercompute.daemon.instances.network.routing import run_ip
from bettercompute.daemon.instances.ports import Traffic
from bettercompute.daemon.instances.programs import ProgramFailed, run_program

__all__ = ["Counters", "tap_counters"]

# The interface alias that marks a tap whose traffic nftables counts. Earlier releases read the tap's own counter.
_COUNTED: Final = "counted"
# An interface's byte counter includes the Ethernet header, and that of nftables does not.
_ETHERNET_HEADER_BYTES: Final = 14


class Counters:
    """The counters of a host's taps."""

    def __init__(self) -> None:
        # Serializes readings with the creation of counters. Otherwise a stale reading could make the next one look
        # like that of a new counter.
        self._lock = asyncio.Lock()
        self._sent: dict[str, int] = {}
        """By tap, the last reading of its nftables counter, in bytes."""
        self.limited: set[str] = set()
        """The taps that were at their limit of connections shortly before the last reading."""

    async def read(self, taps: Collection[str]) -> dict[str, Traffic]:
        """Return the traffic by tap, without the taps that do not exist or whose nftables counter is missing."""
        async with self._lock:
            tap_traffic = {name: traffic for name, traffic in tap_counters().items() if name in taps}
            if tap_traffic:
                self._sent |= {element["val"]: _bytes_of(element["counter"]) for element in await _elements(SENT)}
                self.limited = {element["val"] for element in await _elements(LIMITED)}
            uncounted = await self._uncounted(tap_traffic)
            sent = uncounted | self._sent
        return {
            name: Traffic(sent_bytes=sent[name], received_bytes=traffic.received_bytes)
            for name, traffic in tap_traffic.items()
            if name in sent
        }

    async def load(self, script: str) -> None:
        """Load rules, and in the same transaction a counter for each tap that has none."""
        async with self._lock:
            # `STAND_IN` is the network probe's dummy guest.
            taps = [name for name in tap_counters() if name.startswith(TAP_PREFIX) and name != STAND_IN.tap]
            uncounted = await self._uncounted(taps)
            sent = uncounted | self._sent
            await _run_nft(script + "".join(_addition(name, sent.get(name, 0)) for name in taps))
            await run_ip(f"link set {name} alias {_COUNTED}" for name in uncounted)

    async def begin(self, tap: str) -> None:
        """Count for a new tap, from zero."""
        async with self._lock:
            await _run_nft(_deletion(tap) + _addition(tap, 0))
            self._sent[tap] = 0
            await run_ip([f"link set {tap} alias {_COUNTED}"])

    async def end(self, tap: str) -> None:
        """Remove the counter of a tap that is gone."""
        async with self._lock:
            self._sent.pop(tap, None)
            self.limited.discard(tap)
            with contextlib.suppress(ProgramFailed):
                await _run_nft(_deletion(tap))

    async def _uncounted(self, taps: Collection[str]) -> dict[str, int]:
        """Return the sent bytes, by the tap's own counter, for each of these taps that nftables has never counted."""
        if not (unknown := set(taps) - self._sent.keys()):
            return {}
        links = json.loads(await run_program("ip", "-json", "link"))
        unknown -= {link["ifname"] for link in links if link.get("ifalias") == _COUNTED}
        return {name: traffic.sent_bytes for name, traffic in tap_counters().items() if name in unknown}


def tap_counters() -> dict[str, Traffic]:
    """Return each interface's byte counters from the guest's view: what a tap has received counts as sent."""
    counters = {}
    # After two header lines, each line is `NAME:`, 8 numbers on received packets, and 8 on transmitted ones.
    for line in Path("/proc/thread-self/net/dev").read_bytes().split(b"\n")[2:-1]:
        name, _, rest = line.rpartition(b":")
        numbers = rest.split()
        counters[name.strip().decode(errors="replace")] = Traffic(
            sent_bytes=int(numbers[0]), received_bytes=int(numbers[8])
        )
    return counters


async def _elements(name: str) -> list[Any]:
    try:
        listed = json.loads(await run_program("nft", "--json", f"list set {name}"))["nftables"]
    except ProgramFailed:
        return []  # Somebody has flushed the rules, or they are not loaded yet.
    # nft lists an element that is just expiring as a bare name.
    elements = (element for item in listed for element in item.get("set", {}).get("elem", ()))
    return [element["elem"] for element in elements if isinstance(element, dict)]


def _bytes_of(counter: Mapping[str, int]) -> int:
    return counter["bytes"] + counter["packets"] * _ETHERNET_HEADER_BYTES


def _addition(tap: str, sent_bytes: int) -> str:
    """Return the command that makes a counter. One that exists stays as it is."""
    return f'add element {SENT} {{ "{tap}" counter packets 0 bytes {sent_bytes} }}\n'


def _deletion(tap: str) -> str:
    """Return the commands that delete a tap's elements. Each is added first, as nft cannot delete a missing one."""
    verbs = ("add", "delete")
    return "".join(f'{verb} element {name} {{ "{tap}" }}\n' for name in (SENT, LIMITED) for verb in verbs)


async def _run_nft(script: str) -> None:
    await run_program("nft", "-f", "-", stdin=script.encode())
