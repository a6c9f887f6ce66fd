"""Find the IP addresses at which a VM answers. ARP and neighbour discovery need no open port and no guest agent.

`card` is the VM's NIC, and `routing` has the host's interfaces and routers.
"""

from __future__ import annotations

import asyncio

from bettercompute.daemon.instances.network import claims, neighbours
from bettercompute.daemon.instances.network.cards import Address, Card
from bettercompute.daemon.instances.network.routing import Routing

__all__: list[str] = []


async def probe_guest_addresses(card: Card, routing: Routing) -> set[Address]:
    """Probe on a guest's tap, where no other machine can answer."""
    tap = routing.interfaces.get(card.tap)
    if tap is None or not tap.carrier:
        return set()
    # With one-to-one NAT the guest does not know its floating address, so probe its own address instead.
    targets = (card.translation.get(address, address) for address in card.all_addresses)
    found = await asyncio.gather(*(neighbours.is_answered(address, tap) for address in targets))
    return {address for address, is_answered in zip(card.all_addresses, found, strict=True) if is_answered}


async def probe_import_source_addresses(card: Card, routing: Routing) -> set[Address]:
    """Probe on the uplink for the VM that is being imported, which still runs on its previous platform.

    Raises `InstanceFailed` if this host could not route that VM's addresses.
    """
    # Each public address, with the name of each uplink on which this host would answer ARP or NDP for the VM.
    addresses_and_uplinks = claims.proxies_of(card, routing)
    # A probe is (IP address, interface). The check also returns the probes that precede every start of this VM.
    probes_before_vm_start = claims.check_reachable(card, routing)
    probes_on_uplinks = [(address, routing.interfaces[name]) for address, name in addresses_and_uplinks]
    probes = list({*probes_before_vm_start, *probes_on_uplinks})
    answering_macs = await asyncio.gather(*(neighbours.holder_of(*probe, routers=routing.routers) for probe in probes))
    return {address for (address, _), mac in zip(probes, answering_macs, strict=True) if mac}
