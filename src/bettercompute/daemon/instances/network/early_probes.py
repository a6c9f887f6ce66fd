"""Probe a VM's IP addresses while its disks are prepared, so that its start does not wait for a whole probe.

A probe asks by ARP or NDP whether another machine already uses an address. It repeats until the VM's start needs the
result, so the result is as fresh as if the probe had begun after the disks were ready. A `Card` is a VM's NIC.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from bettercompute.daemon.instances.network import claims
from bettercompute.daemon.instances.network.cards import Card
from bettercompute.daemon.instances.network.routing import Routing
from bettercompute.daemon.instances.runtime import InstanceFailed

__all__: list[str] = []

# Switches limit the ARP requests of a port, and disks may take hours. Beyond these limits, the start probes by itself.
_PROBES_MAX: Final = 2
_LIFETIME_S: Final = 30


class _Probe:
    def __init__(self, card: Card, read_routing: Callable[[], Awaitable[Routing]]) -> None:
        self.is_needed = False
        """The VM is starting, so the probe stops repeating."""
        self.inputs: object = None
        """The addresses, interfaces and routers that were probed. If they change, the result is void."""
        self.task = asyncio.create_task(self._run(card, read_routing), name="address probe")

    async def _run(self, nic: Card, read_routing: Callable[[], Awaitable[Routing]]) -> bool:
        """Return whether the addresses are free."""
        try:
            async with asyncio.timeout(_LIFETIME_S):
                routing = await read_routing()
                self.inputs = _probe_inputs(nic, routing)
                await claims.check_addresses(nic, routing, goes_on=lambda: not self.is_needed)
        except InstanceFailed, OSError:  # the start's own probe reports it
            return False
        return True


class EarlyProbes:
    """The probes that no start has needed yet."""

    def __init__(self, read_routing: Callable[[], Awaitable[Routing]]) -> None:
        self._read_routing = read_routing
        self._by_tap: dict[str, _Probe] = {}

    def begin(self, card: Card) -> None:
        """Begin to probe for a VM that will start soon."""
        self.cancel(card.tap)
        self._by_tap = {tap: probe for tap, probe in self._by_tap.items() if not probe.task.done()}
        if card.public_addresses and len(self._by_tap) < _PROBES_MAX:
            self._by_tap[card.tap] = _Probe(card, self._read_routing)

    async def confirm_addresses_free(self, card: Card, routing: Routing) -> bool:
        """Finish a VM's probe. Return whether it has just passed `claims.check_addresses` for this routing."""
        probe = self._by_tap.pop(card.tap, None)
        if probe is None or probe.task.done():  # a probe that has ended early has failed, or its result is stale
            return False
        probe.is_needed = True
        return await probe.task and probe.inputs == _probe_inputs(card, routing)

    def cancel(self, tap: str) -> None:
        """Stop the probe for a VM that will not start."""
        if probe := self._by_tap.pop(tap, None):
            probe.task.cancel()


def _probe_inputs(nic: Card, routing: Routing) -> object:
    """Return all that a probe's result depends on. Raises as `claims.check_reachable` does."""
    return claims.check_reachable(nic, routing), routing.routers
