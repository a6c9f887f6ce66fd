"""Repeat gratuitous ARP and NDP announcements, because a router may miss one and keep its cache for hours.

An address is contested while its previous host may still announce it. New and contested addresses are always
announced. A routine announcement is skipped while another machine answers for the address: this host may be cut off
from the control plane, and not know that another host has taken the address.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

from bettercompute.daemon.instances.network import neighbours
from bettercompute.daemon.instances.network.cards import Address, Card
from bettercompute.daemon.instances.network.routing import Interface, Routing

__all__: list[str] = []

_TICK_S: Final = 1.0
# In ticks: between the first repeats of a new address, between those of a contested one, and between routine ones.
_FIRST_PAUSES: Final = (1, 2, 4, 8)
_CONTESTED_PAUSE: Final = 5
_ROUTINE_PAUSE: Final = 60
# The most announcements per tick. Every machine of the segment receives each announcement, so the routine ones for
# 1,000 addresses are spread over 200 s. Urgent ones are those for new or contested addresses.
_URGENT_MAX: Final = 50
_ROUTINE_MAX: Final = 5

_Proxy = tuple[Address, str]
"""An IP address, and the name of the uplink on which the host answers ARP or NDP for it."""


@dataclass(slots=True, kw_only=True)
class _Claim:
    """An address for which the host answers on one uplink."""

    address: Address
    interface: Interface
    is_contested: bool = False
    due_s: float = 0
    pauses: tuple[int, ...] = ()
    """The pauses before its remaining initial repeats."""

    @property
    def is_urgent(self) -> bool:
        return self.is_contested or bool(self.pauses)

    def schedule(self, pauses: tuple[int, ...]) -> None:
        self.pauses = pauses
        steady_pause = _CONTESTED_PAUSE if self.is_contested else _ROUTINE_PAUSE
        pause = pauses[0] if pauses else steady_pause
        self.due_s = time.monotonic() + pause * _TICK_S


class Announcements:
    """When each address is announced next. `claims.answer_for` has already sent the first announcement."""

    def __init__(self) -> None:
        self._claims: dict[_Proxy, _Claim] = {}
        self._routers: Collection[Address] = ()

    def begin(self, proxies: Iterable[_Proxy], routing: Routing) -> None:
        """Repeat the announcements of addresses that the host has just taken."""
        self._routers = routing.routers
        for address, name in proxies:
            self._claims[address, name] = _Claim(address=address, interface=routing.interfaces[name])
            self._claims[address, name].schedule(_FIRST_PAUSES)

    def end(self, proxies: Iterable[_Proxy]) -> None:
        """Stop announcing addresses."""
        for proxy in proxies:
            self._claims.pop(proxy, None)

    def follow(self, proxies: Collection[_Proxy], cards: Iterable[Card], routing: Routing) -> None:
        """Announce exactly these addresses, which include those that an earlier daemon has taken.

        `cards` are the guests' NICs, which say which addresses are contested.
        """
        self.end(self._claims.keys() - proxies)
        self._routers = routing.routers
        contested = {address for nic in cards for address in _contested_addresses(nic)}
        for address, name in proxies:
            claim = self._claims.setdefault(
                (address, name), _Claim(address=address, interface=routing.interfaces[name])
            )
            claim.interface = routing.interfaces[name]
            # Restart the quick repeats when a contest begins, and also when it ends: the last announcement that the
            # router received may be the old host's.
            if claim.is_contested != (address in contested):
                claim.is_contested = address in contested
                claim.schedule(_FIRST_PAUSES)

    async def run(self) -> None:
        """Send what is due, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                await asyncio.sleep(_TICK_S)
                now_s = time.monotonic()
                due = [claim for claim in self._claims.values() if claim.due_s <= now_s]
                due.sort(key=lambda claim: claim.due_s)
                routine = [claim for claim in due if not claim.is_urgent]
                urgent = [claim for claim in due if claim.is_urgent]
                for claim in routine[:_ROUTINE_MAX]:
                    tasks.create_task(self._announce_unless_in_use(claim))
                    claim.schedule(pauses=())
                for claim in urgent[:_URGENT_MAX]:
                    neighbours.announce(claim.address, claim.interface)
                    claim.schedule(claim.pauses[1:])

    async def _announce_unless_in_use(self, claim: _Claim) -> None:
        with contextlib.suppress(OSError):  # the uplink is down
            other_machine = await neighbours.holder_of(claim.address, claim.interface, routers=self._routers)
            # The address may have been released, or taken again, during the probe.
            if other_machine is None and self._claims.get((claim.address, claim.interface.name)) is claim:
                neighbours.announce(claim.address, claim.interface)


def _contested_addresses(nic: Card) -> list[Address]:
    return [address for address in nic.public_addresses if any(address in prefix for prefix in nic.contested)]
