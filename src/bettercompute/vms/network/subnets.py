"""The subnets of a private network, which share one Ethernet segment. See docs/vms/routers.md.

A member is an instance in the network. A private-only member has no public NIC, so it needs a gateway in its subnet.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Interface, IPv4Network

from bettercompute.protocol.limits import MAX_SUBNETS
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.text.quoting import shown
from bettercompute.vms.network import addresses, private_cards

__all__: list[str] = []


@dataclass(frozen=True, slots=True)
class Subnet:
    """A range, and what its members get."""

    range: IPv4Network
    first_reserved: bool = True
    """The first IP address is not assigned automatically, because OpenStack's clients assume it is the gateway."""
    nameservers: Sequence[str] = ()
    allocation_pools: Sequence[str] = ()
    """Each as `FIRST-LAST`. They override `first_reserved`."""
    gateway: str | None = None
    """The gateway of private-only members. None: the first IP address if reserved, else the last. Empty: none."""

    def offered(self) -> Iterator[IPv4Address]:
        """Yield the addresses for members that ask for none."""
        # `range[0]` is the network address, and `range[-1]` the broadcast address.
        default_pool = f"{self.range[2 if self.first_reserved else 1]}-{self.range[-2]}"
        for pool in map(addresses.parse_span, self.allocation_pools or [default_pool]):
            in_pool = map(IPv4Address, range(int(pool.first), int(pool.last) + 1))
            yield from (address for address in in_pool if str(address) != self.gateway)

    def gateway_for(self, address: str, *, has_router: bool, reserved: Container[str] = ()) -> str:
        """Return the gateway for the member with this IP address. Empty: it has none.

        The member's host answers for the gateway, so any address of the subnet but the member's own works.
        Without a usable configured one, it is the first address if `first_reserved`, or else the highest one that is
        not in `reserved`.
        """
        own = IPv4Interface(address).ip
        if self.gateway and self.gateway != str(own):
            return self.gateway
        # The subnet is set to have no gateway, or this member is its gateway. With a router, it needs one anyway.
        if self.gateway is not None and not has_router:
            return ""
        from_the_end = (self.range[index] for index in range(-2, -self.range.num_addresses, -1))
        candidates = itertools.chain(
            [self.range[1]] if self.first_reserved else [],
            (candidate for candidate in from_the_end if str(candidate) not in reserved),
        )
        return str(next((candidate for candidate in candidates if candidate != own), ""))


def with_added_subnet(subnets: Sequence[Subnet], within: IPv4Network) -> list[Subnet]:
    """Return the subnets with a further one, or refuse it."""
    if other := next((subnet.range for subnet in subnets if subnet.range.overlaps(within)), None):
        raise refuse(Reason.BAD_REQUEST, f"{within} overlaps with another subnet, {other}: choose another range")
    if len(subnets) >= MAX_SUBNETS:
        raise conflict(Code.LIMIT_REACHED, f"a private network can have {MAX_SUBNETS} subnets", "remove one first")
    return [*subnets, Subnet(within)]


def get_by_cidr(subnets: Sequence[Subnet], cidr: str) -> Subnet:
    """Return the subnet with this range."""
    if (found := next((subnet for subnet in subnets if str(subnet.range) == cidr.strip()), None)) is None:
        known = ", ".join(str(subnet.range) for subnet in subnets) or "none"
        raise refuse(Reason.BAD_REQUEST, f"the private network has no subnet {shown(cidr)}: it has {known}")
    return found


def find_containing_address(subnets: Sequence[Subnet], address: str) -> Subnet | None:
    """Return the subnet that contains an address."""
    with contextlib.suppress(ValueError):
        return next((subnet for subnet in subnets if IPv4Interface(address).ip in subnet.range), None)
    return None


def choose_free_address(
    subnets: Sequence[Subnet], asked: str, *, taken: Container[str], avoided: Container[str], name: str
) -> tuple[Subnet, str]:
    """Return a free address with its subnet. `asked` is an address, a subnet's range, or empty for any.

    An address in `avoided` is not chosen automatically, but may be asked for. `name` is the network's, for errors.
    """
    if "/" in asked:  # a subnet's range asks for any address in that subnet
        subnets, asked = [get_by_cidr(subnets, asked)], ""
    # For an address outside all subnets, `choose_address` refuses it with the first subnet's range as the fix.
    within = (find_containing_address(subnets, asked) or subnets[0]).range
    offered = (address for subnet in subnets for address in subnet.offered() if str(address) not in avoided)
    address = private_cards.choose_address(within, asked, taken=taken, name=name, offered=offered)
    return find_containing_address(subnets, address) or subnets[0], address


def parse_gateway(text: str, within: IPv4Network) -> str | None:
    """Return what `Subnet.gateway` is for an address, `none` or `default`, or refuse the text."""
    if (word := text.strip().lower()) in ("", "none", "default"):
        return None if word == "default" else ""
    with contextlib.suppress(ValueError):
        if within[0] < IPv4Address(word) < within[-1]:
            return word
    fix = f"give one from {within[1]} to {within[-2]}, `none` or `default`"
    raise refuse(Reason.BAD_REQUEST, f"{shown(text)} is no gateway for {within}: {fix}")


def parse_pools(texts: Sequence[str], within: IPv4Network) -> list[str]:
    """Return allocation pools as `FIRST-LAST`, or refuse those that overlap or leave the range."""
    pools = list(map(addresses.parse_span, texts))
    for pool in pools:
        if pool.version != 4 or int(pool.first) <= int(within[0]) or int(pool.last) >= int(within[-1]):
            fix = f"keep it between {within[1]} and {within[-2]}"
            raise refuse(Reason.BAD_REQUEST, f"the allocation pool {pool} does not fit {within}: {fix}")
    addresses.check_apart(pools, {})
    return [f"{pool.first}-{pool.last}" for pool in pools]
