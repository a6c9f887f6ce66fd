"""Decide which addresses need no connection tracking, and which conntrack entries must be deleted.

The kernel decides NAT at a connection's first packet, and the rules let an established connection pass. So a
connection that began while our rules were missing stays wrong until its entry is deleted. A *sweep* deletes such
entries: *misled* ones have the wrong NAT or are no longer tracked, and *refused* ones violate a guest's rules.

Deleting a refused entry is not enough, because the receiver's next reply would open a new connection in the other
direction. So its replies are blocked first.

A `Card` is a guest's NIC. An *outlet* is the source addresses and ports of a guest behind NAT. *Neighbours* are guests
that may reach each other's addresses behind NAT, and all others are *strangers*: see guest_isolation.py.

A NIC's `translated` is its floating address with one-to-one NAT. A flow's `translated_source` and `translated_target`
are its endpoints after any NAT. A flow is *admitted* if our rules have let it through and labelled it.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from bettercompute.daemon.blocking import run_blocking
from bettercompute.daemon.instances.network import ledger_rules, netlink
from bettercompute.daemon.instances.network.cards import Address, Card, Prefix, Rule
from bettercompute.daemon.instances.network.guest_isolation import PRIVATE, are_neighbours, source_address_for_rules
from bettercompute.daemon.instances.network.netlink import Flow, FlowEndpoint
from bettercompute.daemon.instances.network.routing import Routing
from bettercompute.daemon.instances.network.surroundings import SnatMapping, Surroundings
from bettercompute.daemon.instances.programs import run_program

__all__: list[str] = []

# When tracking begins for an address, conntrack picks up each open TCP connection at its next segment. The rules let
# such segments pass for this long.
_PICK_UP_S: Final = 3_600
_SSH: Final = ("tcp", 22)
# The most connections whose replies are blocked. Otherwise, after a flood, `nft` could use up the host's memory.
_BLOCKED_FLOWS_MAX: Final = 20_000


class Tracking:
    """The connection tracking of a host's guests."""

    def __init__(self) -> None:
        self.is_required = False
        """Every address must be tracked: `HostNetwork` has found another firewall that drops untracked packets."""
        self.is_sweep_due = True
        self._were_rules_missing = False
        # The next three pair each prefix with its tap, so that a floating address carries no state to its next
        # guest.
        self._untracked: set[tuple[str, Prefix]] = set()
        self._tracked: set[tuple[str, Prefix]] = set()
        self._picked_up_until: dict[tuple[str, Prefix], float] = {}  # see `_PICK_UP_S`
        self._translations: dict[Address, Address] = {}
        self._null_routed_taps: set[str] = set()
        self._outlets: Mapping[str, SnatMapping] = {}

    def plan(self, cards: Collection[Card], routing: Routing, around: Surroundings) -> Surroundings:
        """Return `around` with the untracked and the lately untracked addresses, and note whether a sweep is due."""
        untracked = set() if self.is_required else _untracked_prefixes(cards, routing)
        tracked = {(nic.tap, prefix) for nic in cards for prefix in nic.all_prefixes} - untracked
        # The conntrack entries of newly untracked addresses would go stale, and make their connections invalid when
        # the guest gets rules again.
        newly_untracked = untracked & self._tracked
        self.is_sweep_due |= bool(newly_untracked)
        translations = _translations(cards)
        self.is_sweep_due |= translations != self._translations
        # A guest with a null-routed address (`carries_block`) loses NAT, so its connections must be deleted.
        null_routed = {nic.tap for nic in cards if nic.nat and nic.carries_block}
        self.is_sweep_due |= bool(null_routed - self._null_routed_taps)
        self._translations = translations
        self._null_routed_taps = null_routed
        self._outlets = around.outlets
        self._picked_up_until = self._pick_up_deadlines(tracked, routing)
        self._untracked, self._tracked = untracked, tracked
        lately_untracked = _sorted_prefixes(self._picked_up_until)
        return replace(around, untracked=_sorted_prefixes(untracked), lately_untracked=lately_untracked)

    def _pick_up_deadlines(self, tracked: set[tuple[str, Prefix]], routing: Routing) -> dict[tuple[str, Prefix], float]:
        """Return until when each running guest's lately untracked prefixes have their open connections picked up."""
        now = time.monotonic()
        # `_untracked` is still that of the previous plan. Those of its prefixes that are tracked now start their time.
        until = self._picked_up_until | dict.fromkeys(self._untracked, now + _PICK_UP_S)
        running = {(tap, prefix) for tap, prefix in tracked if tap in routing.interfaces}
        return {key: end for key, end in until.items() if key in running and now < end}

    def note_missing_rules(self) -> None:
        """Make the next sweep delete also the connections that the guests' rules would have refused."""
        self.is_sweep_due = self._were_rules_missing = True

    async def delete_stale_flows(self, cards: Collection[Card], routing: Routing) -> None:
        """Delete the connections that contradict the rules, which must be loaded."""
        judge = _Judge(cards, routing, untracked={prefix for _, prefix in self._untracked}, outlets=self._outlets)
        if self._were_rules_missing:
            refused = await run_blocking(lambda: netlink.find_flows(judge.is_refused, at_most=_BLOCKED_FLOWS_MAX))
            if script := ledger_rules.block_replies_script(refused):
                await run_program("nft", "-f", "-", stdin=script.encode())
        await run_blocking(
            lambda: netlink.delete_flows(judge.is_stale if self._were_rules_missing else judge.is_misled)
        )
        self.is_sweep_due = self._were_rules_missing = False


def may_be_untracked(card: Card) -> bool:
    """Return whether no feature of a guest needs connection tracking for its public addresses."""
    # `connections` is the guest's own limit of tracked connections, or 0 if it has none.
    return bool(card.public_prefixes) and not (card.has_rules or card.connections or card.translated)


def _untracked_prefixes(nics: Collection[Card], routing: Routing) -> set[tuple[str, Prefix]]:
    # A guest that cannot start because its address is in use must not turn tracking off for the address's holder.
    nic_counts = Counter(prefix for nic in nics for prefix in nic.all_prefixes)
    host_addresses = _host_addresses_in(routing)
    return {
        (nic.tap, prefix)
        for nic in filter(may_be_untracked, nics)
        for prefix in nic.public_prefixes
        if nic_counts[prefix] == 1
        # The host's own firewall may translate these, which needs tracking.
        and not any(prefix.network_address in private for private in PRIVATE)
        and not any(address in prefix for address in host_addresses)
    }


def _translations(nics: Iterable[Card]) -> dict[Address, Address]:
    """Map each floating address with one-to-one NAT to its guest's own, unless it is still routed to another host."""
    return {public: own for nic in nics if not nic.is_elsewhere for public, own in nic.translation.items()}


def _host_addresses_in(routing: Routing) -> set[Address]:
    return {own.ip for interface in routing.interfaces.values() for own in interface.addresses}


def _sorted_prefixes(tap_prefixes: Iterable[tuple[str, Prefix]]) -> list[Prefix]:
    return sorted((prefix for _, prefix in tap_prefixes), key=str)


class _Judge:
    """Judges tracked connections by what the rules would have done with their first packet."""

    def __init__(
        self,
        cards: Collection[Card],
        routing: Routing,
        *,
        untracked: Collection[Prefix],
        outlets: Mapping[str, SnatMapping],
    ) -> None:
        self._outlets = outlets
        self._untracked = untracked
        self._host_addresses = _host_addresses_in(routing)
        self._published = {
            (port.protocol, FlowEndpoint(port.address, port.port)): nic for nic in cards for port in nic.ports
        }
        running = [nic for nic in cards if nic.tap in routing.interfaces]
        self._guests = {prefix: nic for nic in running for prefix in nic.all_prefixes}
        self._translations = _translations(running)
        self._floating = {prefix.network_address for nic in running for prefix in nic.floating}
        self._prefix_by_first_bits = {
            _first_bits(prefix.network_address, prefix.prefixlen): prefix for prefix in self._guests
        }
        self._versions_and_lengths = {(prefix.version, prefix.prefixlen) for prefix in self._guests}

    def is_stale(self, flow: Flow) -> bool:
        """Return whether a connection is misled or refused."""
        return self.is_misled(flow) or self.is_refused(flow)

    def is_refused(self, flow: Flow) -> bool:
        """Return whether a connection has got past rules that refuse it."""
        return not (flow.is_admitted or self._is_allowed(flow))

    def is_misled(self, flow: Flow) -> bool:
        """Return whether a connection has the wrong NAT, or is not tracked any more."""
        source, target = self._prefix_of(flow.source.address), self._prefix_of(flow.translated_target.address)
        if self._misses_published_port(flow) or self._is_mistranslated(flow):
            return True
        if self._involves_host(flow):
            return False
        return self._are_untracked(source, target) or self._has_wrong_source_nat(flow, source=source, target=target)

    def _misses_published_port(self, flow: Flow) -> bool:
        """Return whether a connection to a published port was not passed on to the guest."""
        is_dnat = flow.translated_target != flow.target
        return not is_dnat and (flow.protocol, flow.target) in self._published

    def _involves_host(self, flow: Flow) -> bool:
        """Return whether the host itself is one end of a connection."""
        return flow.source.address in self._host_addresses or flow.translated_target.address in self._host_addresses

    def _are_untracked(self, source: Prefix | None, target: Prefix | None) -> bool:
        """Return whether a guest is at one end or both, and no such end is tracked any more."""
        guest_prefixes = [prefix for prefix in (source, target) if prefix]
        return bool(guest_prefixes) and all(prefix in self._untracked for prefix in guest_prefixes)

    def _has_wrong_source_nat(self, flow: Flow, *, source: Prefix | None, target: Prefix | None) -> bool:
        """Return whether a guest behind NAT has opened a connection whose source the rules would map otherwise."""
        sender = self._guest_behind_nat(source)
        if sender is None:
            return False
        if flow.translated_source.address != flow.source.address:
            uses_shared_address = flow.translated_source.address != sender.translated
            return uses_shared_address and self._has_lost_its_port(flow, sender)
        # The source was not translated, which is right only towards a guest. That guest must be a neighbour, unless the
        # rules have admitted the connection: those of earlier releases admitted strangers without NAT.
        return target is None or not (flow.is_admitted or are_neighbours(sender, self._guests[target]))

    def _has_lost_its_port(self, flow: Flow, sender: Card) -> bool:
        """Return whether a connection must stop using its port on a shared NAT address."""
        # Move flows to the guest's floating address, except TCP, which would not survive that. A tunnel does
        # survive, and its keepalives would otherwise keep the old address for ever.
        should_use_floating = (
            sender.translated is not None and flow.source.address.version == 4 and flow.protocol != "tcp"
        )
        # The source port may since have been published for another guest.
        holder = self._published.get((flow.protocol, flow.translated_source), sender)
        return sender.carries_block or should_use_floating or holder is not sender

    def _is_mistranslated(self, flow: Flow) -> bool:
        """Return whether the connection's NAT for a floating address differs from the current rules."""
        public_and_own = [(flow.target.address, flow.translated_target.address)]
        if flow.translated_source.address != flow.source.address:
            public_and_own.append((flow.translated_source.address, flow.source.address))
        for public, own in public_and_own:
            # A floating address without one-to-one NAT is routed to its guest, so it must stay as it is.
            expected_own = self._translations.get(public, public)
            if public in self._floating and own != expected_own:
                return True
        return False

    def _is_allowed(self, flow: Flow) -> bool:
        """Return whether the rules allow a connection. Rules that also drop established ones need no check here."""
        address, port = flow.translated_target
        if self._involves_host(flow):
            return True
        source, target = self._prefix_of(flow.source.address), self._prefix_of(address)
        egress = self._guests[source].egress if source else ()
        if egress and not _rules_allow(egress, peer=flow.target.address, protocol=flow.protocol, port=port):
            return False
        return target is None or self._receiver_allows(flow, source=source, target=target)

    def _receiver_allows(self, flow: Flow, *, source: Prefix | None, target: Prefix) -> bool:
        """Return whether the guest at `target` accepts a connection. `source` is None unless a guest opened it."""
        receiver, port = self._guests[target], flow.translated_target.port
        is_dnat = flow.translated_target != flow.target
        is_floating = flow.target.address == receiver.translated
        is_public = is_floating or target in receiver.public_prefixes
        is_neighbour = source is not None and are_neighbours(self._guests[source], receiver)
        if receiver.ssh_host_only and (flow.protocol, port) == _SSH:
            return False
        # Strangers reach an address behind NAT only through a published port or a floating address.
        if not (is_public or is_dnat or is_neighbour):
            return False
        # A public address without inbound rules is open. ICMP to it is not judged here.
        if is_public and (not receiver.ingress or flow.protocol == "icmp"):
            return True
        peer, sender = flow.source.address, self._guest_behind_nat(source)
        if sender is not None and not is_neighbour:
            peer = source_address_for_rules(sender, peer.version, self._outlets.get(sender.tap))
        if _rules_allow(receiver.ingress, peer=peer, protocol=flow.protocol, port=port):
            return True
        # `open_ports` are the published ports that no inbound rule covers, which are open to everybody.
        is_to_published_port = is_dnat and not is_floating
        return is_to_published_port and any(
            (open_port.protocol, open_port.guest_port) == (flow.protocol, port) for open_port in receiver.open_ports
        )

    def _guest_behind_nat(self, prefix: Prefix | None) -> Card | None:
        """Return the guest that has this prefix behind NAT. None: the prefix is public, or no guest's."""
        if prefix is None:
            return None
        guest = self._guests[prefix]
        return None if prefix in guest.public_prefixes else guest

    def _prefix_of(self, address: Address) -> Prefix | None:
        """Return the running guest's prefix that contains an address. None: the address is no such guest's."""
        for version, length in self._versions_and_lengths:
            if version == address.version and (prefix := self._prefix_by_first_bits.get(_first_bits(address, length))):
                return prefix
        return None


def _first_bits(address: Address, length: int) -> tuple[int, int]:
    """Return a key for the prefix of an address. Making a network of it takes many times as long."""
    return length, int(address) >> (address.max_prefixlen - length)


def _rules_allow(rules: Sequence[Rule], *, peer: Address, protocol: str, port: int) -> bool:
    """Return the verdict of the first rule that matches. Without one, the connection is refused."""
    for rule in rules:
        if rule.icmp and rule.allow:
            continue  # `Flow` has no ICMP type. If the entry is deleted, the real rules judge its next packet.
        if rule.covers(protocol, port) and rule.names(peer):
            return rule.allow
    return False
