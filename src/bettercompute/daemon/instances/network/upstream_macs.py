"""Give public IPv4 addresses their own MAC addresses on the uplink, for upstreams that require fixed pairs.

A *binding* is such a pair on one uplink. The host routes, filters and answers ARP as for any other address, and an
egress rule on the uplink replaces the MAC address last. A macvlan would need its own routes, routing rules, ARP and
IPv6 settings, and would send a wrong pair if any of them were missing or left at its default.

The uplink accepts frames for a MAC address only while its VM runs here. Otherwise a bridge would deliver them to
this host instead of to the source VM of an import.

An uplink's *filter* is its list of the unicast MAC addresses that it receives, which `bridge fdb` changes. A ruleset's
*mark* is its hash, which is loaded as a comment.
"""

from __future__ import annotations

import contextlib
import itertools
import json
from collections.abc import Collection, Iterator, Mapping
from ipaddress import ip_address, ip_network
from typing import Final

from bettercompute.daemon.instances.network import claims
from bettercompute.daemon.instances.network.cards import Address, Card
from bettercompute.daemon.instances.network.nft_syntax import HASH_PLACEHOLDER, anonymous_set, chain, named_set
from bettercompute.daemon.instances.network.nftables import TABLE, Ruleset, embed_script_hash
from bettercompute.daemon.instances.network.routing import Interface, Routing
from bettercompute.daemon.instances.programs import ProgramFailed, run_program

__all__: list[str] = []

_TABLE: Final = f"netdev {TABLE}_macs"
_NO_RULES: Final = Ruleset(script=f"table {_TABLE}\ndelete table {_TABLE}\n", mark="")
# Stands for the table that an earlier daemon has left. It equals no real ruleset, so that table gets replaced.
_UNKNOWN_RULES: Final = Ruleset(script="", mark="")
# No rule reads this set. It tells the next daemon which entries of the uplinks' filters are ours.
_BINDINGS_SET: Final = "bindings"

_Bindings = Mapping[tuple[Address, str], str]
"""The MAC address by IP address and uplink."""


class UpstreamMacs:
    """Keeps the rules loaded, and the MAC addresses in the uplinks' filters. The caller holds the network's lock."""

    def __init__(self) -> None:
        # None until `follow` has read an earlier daemon's bindings from the kernel.
        self._bindings: _Bindings | None = None
        self._ruleset = _NO_RULES
        self.indexes: dict[str, int] = {}
        """The index of each uplink that has the rules. A recreated one has another index, and may have lost them."""
        self.problem = ""
        """A sentence with the fix if an uplink refuses a MAC address."""

    async def follow(self, running: Collection[Card], routing: Routing) -> set[tuple[Address, str]]:
        """Bind the addresses of these NICs. Return the addresses whose MAC address has changed, with their uplinks."""
        if self._bindings is None:
            listing = await _list_table()
            self._bindings = _bindings_in(listing)
            self._ruleset = _UNKNOWN_RULES if listing else _NO_RULES
        before = self._bindings
        if self._ruleset == _NO_RULES and not any(nic.upstream_macs for nic in running):
            return set()
        wanted = _bindings_of(running, routing, before=before)
        rules = _rules_by_uplink(wanted, running, routing)
        # Deleting fails if the uplink is gone, and its filter entries with it.
        with contextlib.suppress(ProgramFailed):
            await _change_filters("delete", _filters(before) - _filters(wanted))
        if (ruleset := _ruleset(wanted, rules)) != self._ruleset:
            await run_program("nft", "-f", "-", stdin=ruleset.script.encode())
        self._bindings, self._ruleset = wanted, ruleset
        self.indexes = {name: routing.interfaces[name].index for name in rules}
        await self.load()
        changed_bindings = before.items() ^ wanted.items()
        return {address_and_uplink for address_and_uplink, _ in changed_bindings}

    async def load(self) -> None:
        """Restore the rules and the uplinks' filter entries if others have removed them."""
        self.problem = ""
        if not self.indexes:
            return
        marks_found = (await _list_table()).count(self._ruleset.mark)
        if marks_found != 2 * len(self.indexes):  # both chains of each uplink have the mark
            await run_program("nft", "-f", "-", stdin=self._ruleset.script.encode())
        try:
            await _change_filters("replace", _filters(self._bindings or {}))
        except ProgramFailed as failure:
            self.problem = (
                f"an uplink cannot receive the MAC address of a public address ({failure.message}): "
                "put the uplink into a bridge, and let the host route by that"
            )


def _bindings_of(running: Collection[Card], routing: Routing, *, before: _Bindings) -> _Bindings:
    """Return what is to be bound. An address stays bound for as long as the host could still send from it."""
    nics = {address: nic for nic in running for address in nic.public_addresses}
    proxy_arp_addresses = {address for address, _ in routing.proxies}
    candidates = {}  # None: the address uses the uplink's MAC address
    for (address, uplink), mac_address in before.items():
        if address in nics:  # it stays bound on this uplink, even if it belongs on another one by now
            candidates[address, uplink] = nics[address].upstream_mac(address)
        elif address in proxy_arp_addresses or ip_network(address) in routing.routes:
            # No running guest has the address, but the host still answers for it or routes it.
            candidates[address, uplink] = mac_address
    for address, nic in nics.items():
        candidates |= {
            (address, uplink): nic.upstream_mac(address) for uplink in claims.uplinks_of(address, nic, routing)
        }
    # Skip the uplink's own MAC address, which providers list for an IP address without a separate one. Unbinding would
    # later delete it from the filter, and a bridge must not lose its own address.
    own_macs = {
        uplink: interface.mac_address.hex(":")
        for uplink, interface in routing.interfaces.items()
        if interface.mac_address
    }
    return {
        (address, uplink): mac_address
        for (address, uplink), mac_address in candidates.items()
        if mac_address and uplink in own_macs and mac_address != own_macs[uplink]
    }


def _rules_by_uplink(bindings: _Bindings, running: Collection[Card], routing: Routing) -> dict[str, list[str]]:
    """Return the sets and chains of each uplink that needs any."""
    rules = {}
    ipv4_uplinks = routing.uplinks[4]
    for name in sorted({*ipv4_uplinks, *(name for _, name in bindings)}):
        bound = {address: mac_address for (address, uplink), mac_address in bindings.items() if uplink == name}
        # The addresses that belong on other uplinks. They must not leave by this one with its own MAC address.
        foreign = {
            address: mac_address
            for nic in running
            for address, mac_address in nic.upstream_macs
            if address in nic.public_addresses and name not in claims.uplinks_of(address, nic, routing)
        }
        if bound or foreign:
            rules[name] = list(_rules_of(routing.interfaces[name], bound=bound, foreign=foreign))
    return rules


def _rules_of(uplink: Interface, *, bound: Mapping[Address, str], foreign: Mapping[Address, str]) -> Iterator[str]:
    """Yield one uplink's rules. `bound` has its own IP and MAC addresses, and `foreign` those of other uplinks."""
    mac_of, pairs = f"mac_of_{uplink.index}", f"pairs_{uplink.index}"
    elements = [f"{address} : {mac_address}" for address, mac_address in bound.items()]
    yield from named_set(mac_of, "ipv4_addr : ether_addr", elements, word="map")
    leaving = [
        f"ether saddr set ip saddr map @{mac_of} accept {HASH_PLACEHOLDER}",
        f"arp saddr ether set arp saddr ip map @{mac_of} ether saddr set arp saddr ether",
    ]
    if foreign:
        # A frame that already has the right MAC address comes from a VLAN on this uplink, and may pass.
        addresses, mac_addresses = anonymous_set(map(str, foreign)), anonymous_set(sorted(set(foreign.values())))
        leaving.append(f"ip saddr {addresses} ether saddr != {mac_addresses} drop")
    yield from chain(f"leaving_{uplink.index}", leaving, hook=f'filter hook egress device "{uplink.name}" priority 0')
    elements = [f"{mac_address} . {address}" for address, mac_address in bound.items()]
    yield from named_set(pairs, "ether_addr . ipv4_addr", elements)
    # Accept frames for a bound pair as the host's own. The kernel still drops frames with a bound MAC address and any
    # other IP address.
    yield from chain(
        f"arriving_{uplink.index}",
        [
            f"ether daddr . ip daddr @{pairs} meta pkttype set host accept {HASH_PLACEHOLDER}",
            f"ether daddr . arp daddr ip @{pairs} meta pkttype set host",
        ],
        hook=f'filter hook ingress device "{uplink.name}" priority 0',
    )


def _ruleset(bindings: _Bindings, rules: Mapping[str, list[str]]) -> Ruleset:
    if not rules:
        return _NO_RULES
    rows = sorted(f'{address} . "{name}" . {mac_address}' for (address, name), mac_address in bindings.items())
    record = named_set(_BINDINGS_SET, "ipv4_addr . ifname . ether_addr", rows)
    return embed_script_hash(
        _NO_RULES.script + "\n".join([f"table {_TABLE} {{", *record, *itertools.chain(*rules.values()), "}", ""])
    )


async def _list_table() -> str:
    """Return the table as JSON, or an empty text if there is none."""
    try:
        return await run_program("nft", "--json", f"list table {_TABLE}")
    except ProgramFailed as failure:
        if failure.is_hosts_fault:
            raise
        return ""


def _bindings_in(listing: str) -> _Bindings:
    """Return the bindings that an earlier daemon has recorded in the table, given the result of `_list_table`."""
    sets = (item["set"] for item in json.loads(listing)["nftables"] if "set" in item) if listing else ()
    rows = (
        element["concat"] for nft_set in sets if nft_set["name"] == _BINDINGS_SET for element in nft_set.get("elem", ())
    )
    return {(ip_address(address), name): mac_address for address, name, mac_address in rows}


def _filters(bindings: _Bindings) -> set[tuple[str, str]]:
    """Return the filter entries that these bindings need, as (MAC address, uplink)."""
    return {(mac_address, name) for (_, name), mac_address in bindings.items()}


async def _change_filters(verb: str, filters: Collection[tuple[str, str]]) -> None:
    """Make uplinks receive MAC addresses (`replace`), or no longer (`delete`). Bonds and VLANs pass that down."""
    if batch := "".join(f"fdb {verb} {mac_address} dev {name} self permanent\n" for mac_address, name in filters):
        await run_program("bridge", "-force", "-batch", "-", stdin=batch.encode())
