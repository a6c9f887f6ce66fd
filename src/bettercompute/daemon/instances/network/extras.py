"""Decide which guests get their extras: floating addresses, published ports and DHCP.

The host withholds an extra if the host's owner has denied the permission (the *power*) for it, or if the port or
address is in use. The guest then runs without that extra, and its status gives the reason. The decision is made again
each time host.py reconciles the network.

The host normally probes a floating address by ARP or NDP, and takes it only if no other machine answers. An address
is *ordered* if the control plane has just assigned it to a guest here, and the host then takes it without a probe.
An address is *contested* while its previous host may still answer for it.

A `Card` is a guest's NIC. Its `translated` is the floating address that the host maps by one-to-one NAT to the guest's
own IPv4 address, and its `translation` is that mapping.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from ipaddress import IPv4Address, ip_network

from bettercompute.daemon.instances.network import claims
from bettercompute.daemon.instances.network.cards import Address, Card, Port, Prefix, Rule
from bettercompute.daemon.instances.network.routing import Routing
from bettercompute.daemon.instances.programs import run_program
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.protocol import powers
from bettercompute.vms.network.floating import address_in

__all__ = ["Grant"]


def newly_assigned_floating_ips(before: Mapping[str, Card] | None, cards: Mapping[str, Card]) -> set[Prefix]:
    """Return the newly assigned floating addresses, which the host takes even if another machine answers.

    `before` and `cards` are the previous and the current NICs, by tap. A known guest contributes the addresses that
    it has gained. A new guest contributes its contested ones, because after a recovery the old host's kernel may
    still answer for them.

    `before` is None after the daemon's start. Nothing is returned then, because the first specs may be out of date.
    """
    if before is None:
        return set()
    assigned: set[Prefix] = set()
    for tap, nic in cards.items():
        if tap in before:
            assigned.update(prefix for prefix in nic.floating if prefix not in before[tap].floating)
        else:
            assigned.update(prefix for prefix in nic.floating if prefix in nic.contested)
    return assigned


class Grant:
    """Decides once which extras each guest gets.

    `denial` returns why the host's owner refuses a power, or an empty text.
    """

    def __init__(self, routing: Routing, *, denial: Callable[[str], str], ordered: Collection[Prefix]) -> None:
        """`ordered` are the newly assigned floating addresses, which are taken without a probe."""
        self.troubles: dict[str, InstanceFailed] = {}
        """By tap: the first feature that a guest does not get, with the reason."""
        self._routing = routing
        self._routing_without_floating_routes = routing  # `decide` removes those routes
        self._denial = denial
        self._newly_assigned = ordered
        self._taken_ports: set[tuple[str, int]] = set()
        self._taken_prefixes: set[Prefix] = set()

    async def decide(self, asked: Mapping[str, Card]) -> dict[str, Card]:
        """Return the NICs with the features that they get. If two request the same thing, the first gets it."""
        if any(nic.ports for nic in asked.values()):
            self._taken_ports = await _listening_ports()
        # A floating address may pass between two guests of this host, so its route is not a conflict.
        floating_routes = self._routing.routes_beyond(nic.without_extras for nic in asked.values())
        self._routing_without_floating_routes = self._routing.without(floating_routes)
        granted = await asyncio.gather(*(self._grant(nic) for nic in asked.values() if nic.has_extras))
        nics = {**asked, **{nic.tap: nic for nic in granted}}
        translations = {public: own for nic in granted for public, own in nic.translation.items()}
        if not translations:
            return nics
        return {tap: _with_rules_for_local_senders(nic, translations) for tap, nic in nics.items()}

    async def _grant(self, nic: Card) -> Card:
        ports = self._reserve_ports(nic)
        wanted = self._reserve_floating_addresses(nic)
        are_free = await asyncio.gather(*(self._is_free(nic, prefix) for prefix in wanted))
        floating = tuple(prefix for prefix, is_free in zip(wanted, are_free, strict=True) if is_free)
        return replace(
            nic,
            floating=floating,
            translated=nic.translated if nic.translated in [address_in(prefix) for prefix in floating] else None,
            ports=ports,
            dhcp=nic.dhcp and self._check_power(nic, powers.INSTANCES_DHCP),
        )

    def _reserve_ports(self, nic: Card) -> tuple[Port, ...]:
        """Reserve the guest's published ports that are free, and return them at the host's addresses."""
        if not nic.ports or not self._check_power(nic, powers.INSTANCES_PORTS):
            return ()
        granted: list[Port] = []
        for port in nic.ports:
            if self._reserve_port(nic, port):
                granted += self._port_at_host_addresses(port)
        return tuple(granted)

    def _reserve_floating_addresses(self, nic: Card) -> tuple[Prefix, ...]:
        """Reserve and return the guest's floating addresses that no earlier guest has reserved."""
        # Only a guest that has its tap, or is migrating here (`is_elsewhere`), gets its floating addresses.
        is_present = nic.is_elsewhere or nic.tap in self._routing.interfaces
        if not (nic.floating and is_present and self._check_power(nic, powers.INSTANCES_ADDRESSES)):
            return ()
        reserved = tuple(prefix for prefix in nic.floating if prefix not in self._taken_prefixes)
        self._taken_prefixes.update(reserved)
        return reserved

    def _check_power(self, nic: Card, power: str) -> bool:
        """Return whether the host's owner allows a power, and record the reason if not."""
        if denial := self._denial(power):
            self.troubles.setdefault(nic.tap, InstanceFailed("not-allowed", denial))
        return not denial

    def _reserve_port(self, nic: Card, port: Port) -> bool:
        if (port.protocol, port.port) in self._taken_ports:
            problem = f"something else on the host has the port {port.protocol}/{port.port}"
            fix = f"end that, or unpublish {port.protocol}/{port.guest_port} and publish it again"
            self.troubles.setdefault(nic.tap, InstanceFailed("port-in-use", f"{problem}: {fix}"))
            return False
        self._taken_ports.add((port.protocol, port.port))
        return True

    def _port_at_host_addresses(self, port: Port) -> list[Port]:
        """Return the published port at each host address for which its packets arrive.

        If the host lacks the port's address, it is behind a NAT router, as in a cloud. Packets then arrive for the
        uplink's addresses.
        """
        interfaces = self._routing.interfaces
        if any(own.ip == port.address for interface in interfaces.values() for own in interface.addresses):
            return [port]
        uplink_addresses = {own.ip for name in self._routing.uplinks[4] for own in interfaces[name].addresses}
        return [
            replace(port, address=own)
            for own in sorted(address for address in uplink_addresses if isinstance(address, IPv4Address))
        ]

    async def _is_free(self, nic: Card, prefix: Prefix) -> bool:
        """Return whether the guest may take a floating address, and record the reason if not.

        An address that the host no longer routes or answers for, as after a boot or a lost carrier, is probed again,
        because another host may have taken it meanwhile.
        """
        routing = self._routing
        address = address_in(prefix)
        # `claims` checks only a NIC's own addresses, so make a NIC that has the floating address as its own. That
        # address has no gateway, and `imported=True` makes `claims` leave the other address of its /31 unchecked.
        single_address_nic = replace(
            nic.without_extras, addresses=(address,), prefixes=(prefix,), nat=False, imported=True
        )
        # `proxies` are the proxy ARP and NDP entries with which the host answers for its guests.
        is_answered = claims.proxies_of(single_address_nic, routing) <= routing.proxies
        is_already_ours = is_answered and routing.routes.get(ip_network(address)) == nic.tap
        try:
            if is_already_ours or nic.is_elsewhere or prefix in self._newly_assigned:
                claims.check_reachable(single_address_nic, self._routing_without_floating_routes)  # sends no probe
            else:
                await claims.check_addresses(single_address_nic, self._routing_without_floating_routes)
        except claims.AddressInUse as refusal:
            message = f"{refusal.problem}: the guest gets {address} within two minutes of its becoming free"
            self.troubles.setdefault(nic.tap, InstanceFailed(refusal.reason, message))
        except InstanceFailed as failure:
            self.troubles.setdefault(nic.tap, failure)
            # Without an uplink the address is in nobody's way. Withdrawing it for a short outage would end the guest's
            # connections, and let one-to-one NAT fall back to the host's address.
            return is_already_ours and failure.reason == "no-uplink"
        else:
            return True
        return False


def _with_rules_for_local_senders(nic: Card, translations: Mapping[Address, Address]) -> Card:
    """Extend the inbound rules that match a one-to-one NAT address to the guest address behind it.

    Packets between two guests of this host still have the sender's own address when the rules are applied.
    """

    def widened(rules: Iterable[Rule]) -> Iterator[Rule]:
        for rule in rules:
            yield rule
            own_addresses = [own for public, own in translations.items() if rule.names(public) and not rule.names(own)]
            if own_addresses:
                yield replace(rule, peers=tuple(map(ip_network, own_addresses)), members=())

    return replace(nic, ingress=tuple(widened(nic.ingress)))


async def _listening_ports() -> set[tuple[str, int]]:
    """Return the protocols and ports at which the host's own services can be reached from elsewhere."""
    found = set()
    for line in (await run_program("ss", "--no-header", "--listening", "--numeric", "--tcp", "--udp")).splitlines():
        protocol, _, _, _, local, *_ = line.split()
        address, _, port = local.rpartition(":")
        if port.isdigit() and not address.startswith(("127.", "[::1]")):
            found.add((protocol, int(port)))
    return found
