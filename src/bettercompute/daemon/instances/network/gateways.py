"""The gateway of a guest that has only private NICs. See docs/internals/vm-design.md.

The guest still has an address behind NAT, and the host has a device for it, which is one end of a veth pair. The
nftables rules here forward the gateway's frames between the other end and the guest's private tap, and translate
between the guest's private address and its address behind NAT. So all other rules see an ordinary guest behind NAT,
whatever subnets the customers have chosen.

The rules are stateless, so a live migration has nothing to copy. Without them, the private network's bridge drops
what is sent to the gateway.

In the code, `nic.tap` is the host's end of the veth pair, `nic.peer` is the other end, and `side` is the guest's
private NIC. `side.gateway` is the gateway's address in the private network, and `nic.gateway` is the one behind NAT.
A *member* is a VM in the private network.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from ipaddress import IPv4Address
from typing import Final

from bettercompute.daemon.instances.network.cards import (
    DHCP_SERVER,
    GATEWAY_MAC_ADDRESS,
    Address,
    Card,
    PrimaryPrivateNic,
)
from bettercompute.daemon.instances.network.nft_syntax import (
    HASH_PLACEHOLDER,
    anonymous_set,
    chain,
    merge_prefixes,
    rules_for_addresses,
)
from bettercompute.daemon.instances.network.nftables import TABLE, Ruleset, embed_script_hash
from bettercompute.daemon.instances.network.routing import Interface
from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.vms.network.private_cards import MAC_PREFIX

__all__: list[str] = []

DELETE_TABLE_SCRIPT: Final = f"table netdev {TABLE}\ndelete table netdev {TABLE}\n"

# DHCP and the metadata service.
_HOST_SERVICES: Final = (DHCP_SERVER, IPv4Address("169.254.169.254"))
_ICMP_ERRORS: Final = "icmp type { destination-unreachable, time-exceeded, parameter-problem }"
# The offsets in bits of the addresses and the checksum in an IPv4 header, and of that header within an ICMP error.
_OFFSETS: Final = {"saddr": 96, "daddr": 128}
_CHECKSUM_AT, _QUOTED_HEADER_AT = 80, 64
_TO_HOST: Final = f"ether daddr set {GATEWAY_MAC_ADDRESS}"
# Sets the destination MAC address to that of a member: `MAC_PREFIX`, followed by the destination IP address.
_TO_MEMBER: Final = f"@ll,0,16 set 0x{MAC_PREFIX.replace(':', '')} @ll,16,32 set @nh,{_OFFSETS['daddr']},32"


class Gateways:
    """Keeps the rules loaded. Nothing is touched on a host that has had no such guest."""

    def __init__(self) -> None:
        self._ruleset: Ruleset | None = None

    async def follow(self, cards: Iterable[Card], interfaces: Mapping[str, Interface]) -> None:
        """Load the rules for the guests whose devices exist. nft refuses a chain on a missing device."""
        sides = {nic: side for nic in cards if (side := nic.private_side)}
        wired = {nic: side for nic, side in sides.items() if {side.tap, nic.tap, nic.peer} <= interfaces.keys()}
        if wired:
            self._ruleset = ruleset(wired, interfaces)
            await self.load()
        elif self._ruleset is not None:
            self._ruleset = None
            await run_program("nft", "-f", "-", stdin=DELETE_TABLE_SCRIPT.encode())

    async def load(self) -> None:
        """Load the rules, unless they are in place."""
        if self._ruleset is None:
            return
        with contextlib.suppress(ProgramFailed):
            # `mark` has the script's hash, which the script also puts into the chain `version`.
            if self._ruleset.mark in await run_program("nft", f"list chain netdev {TABLE} version"):
                return
        await run_program("nft", "-f", "-", stdin=self._ruleset.script.encode())


def ruleset(wired: Mapping[Card, PrimaryPrivateNic], interfaces: Mapping[str, Interface]) -> Ruleset:
    """Return the script that replaces the rules."""
    lines = list(chain("version", [f"return {HASH_PLACEHOLDER}"]))
    for nic, side in sorted(wired.items(), key=lambda pair: pair[0].tap):
        # The kernel knows a device by its index, so a recreated device needs the rules again. This line changes
        # the script's hash, which causes that reload.
        lines.append(f"  # {interfaces[side.tap].index} {interfaces[nic.peer].index}")
        lines += [*_from_guest(nic, side), *_to_guest(nic, side)]
    return embed_script_hash(DELETE_TABLE_SCRIPT + "\n".join([f"table netdev {TABLE} {{", *lines, "}", ""]))


def _from_guest(nic: Card, side: PrimaryPrivateNic) -> Iterator[str]:
    """Yield the chains that answer ARP, and pass the guest's frames for its gateway into the veth pair."""
    # If the NIC is not routed, the host leaves the gateway's address to a router that the customer runs.
    gateways = [side.gateway] if side.gateway and side.is_routed else []
    ranges = anonymous_set(merge_prefixes(side.ranges, 4))
    rules = [
        *(_answer_arp(address, tap=side.tap) for address in (*gateways, *_HOST_SERVICES)),
        *([f"ip daddr 255.255.255.255 udp dport 67 goto out_{nic.tap}"] if nic.dhcp else []),  # a DHCP broadcast
        # If another VM of the network has the gateway's address, the guest learns that VM's MAC address for the
        # gateway. Redirect such frames to the host if they leave the network.
        *(f"ether daddr {MAC_PREFIX}{gateway.packed.hex(':')} ip daddr != {ranges} {_TO_HOST}" for gateway in gateways),
        f"ether daddr != {GATEWAY_MAC_ADDRESS} accept",  # the private network's bridge handles all other frames
        "ether type != ip drop",
        # A ping to the gateway goes to the gateway behind NAT. `_to_guest` translates the reply back.
        *(
            f"ip daddr {gateway} icmp type echo-request ip daddr set {nic.gateway} goto out_{nic.tap}"
            for gateway in gateways
        ),
        # Send packets for the network's own ranges to the member VM. They come to the gateway if a member has its
        # address, or if the guest lacks a route to a newer subnet.
        f"ip daddr {ranges} {_TO_MEMBER} accept",
        # Packets for the guest's other private networks must not leak into the provider's network.
        *rules_for_addresses("daddr", side.further_ranges, "drop"),
        f"goto out_{nic.tap}",
    ]
    translation = _translation("saddr", side.address, nic.address(4))
    yield from chain(f"out_{nic.tap}", [*translation, f'fwd to "{nic.peer}"'])
    yield from chain(f"from_{nic.tap}", rules, hook=f'filter hook ingress device "{side.tap}" priority 0')


def _to_guest(nic: Card, side: PrimaryPrivateNic) -> Iterator[str]:
    """Yield the chains that pass frames from the veth pair to the guest's private tap."""
    ping_reply = f"ip saddr {nic.gateway} icmp type echo-reply ip saddr set {side.gateway} goto in_{nic.tap}"
    rules = [
        "ether type != ip drop",
        *([ping_reply] if side.gateway else []),
        # The provider's own network may use the same range, and must not pass for a member.
        f"ip saddr {anonymous_set(merge_prefixes(side.ranges, 4))} drop",
        f"goto in_{nic.tap}",
    ]
    translation = _translation("daddr", nic.address(4), side.address)
    yield from chain(f"in_{nic.tap}", [*translation, f'ether daddr set {side.mac_address} fwd to "{side.tap}"'])
    yield from chain(f"to_{nic.tap}", rules, hook=f'filter hook ingress device "{nic.peer}" priority 0')


def _answer_arp(address: IPv4Address, *, tap: str) -> str:
    """Return the rule that turns a request into its answer. A guest that probes or claims the address gets none."""
    return (
        f"arp operation request arp daddr ip {address} arp saddr ip != {{ 0.0.0.0, {address} }} "
        "arp operation set reply arp daddr ether set arp saddr ether arp daddr ip set arp saddr ip "
        f"arp saddr ether set {GATEWAY_MAC_ADDRESS} arp saddr ip set {address} "
        f'ether daddr set ether saddr ether saddr set {GATEWAY_MAC_ADDRESS} fwd to "{tap}"'
    )


def _translation(field: str, old: Address, new: Address) -> list[str]:
    """Return the rules that replace an address, also in the header that an ICMP error quotes.

    nft corrects a checksum only for a field that it knows by name, and it knows none of the quoted header. But both
    headers change by the same amount, so the first rule lets nft correct the quoted checksum in the outer header.
    The quoted header stays valid, and so does ICMP's checksum. The second rule then translates the outer address.
    """
    old_bits, new_bits = (f"{int(address):#x}" for address in (old, new))
    # The quoted packet went the other way, so it has the address in the opposite field.
    quoted_at = _QUOTED_HEADER_AT + _OFFSETS["daddr" if field == "saddr" else "saddr"]
    outer_address, quoted_address = f"@nh,{_OFFSETS[field]},32", f"@th,{quoted_at},32"
    outer_sum, quoted_sum = f"@nh,{_CHECKSUM_AT},16", f"@th,{_QUOTED_HEADER_AT + _CHECKSUM_AT},16"
    scratch = f"@th,{quoted_at},16"  # half of the quoted address, which the last step overwrites anyway
    steps = (
        # Save the outer checksum, and put the quoted one in its place.
        f"{scratch} set {outer_sum}",
        f"{outer_sum} set {quoted_sum}",
        # Change the address by name, so that nft corrects that checksum, and copy the result back.
        f"ip {field} set {new}",
        f"{quoted_sum} set {outer_sum}",
        # Restore the outer header, and write the new quoted address. Raw writes change no checksum.
        f"{outer_sum} set {scratch}",
        f"{outer_address} set {old_bits}",
        f"{quoted_address} set {new_bits}",
    )
    return [
        f"ip {field} {old} {_ICMP_ERRORS} {quoted_address} {old_bits} {' '.join(steps)}",
        f"ip {field} {old} ip {field} set {new}",
    ]
