"""Give each host a range of public ports, and forward ports of that range to its instances behind NAT.

A *wish* is a request to publish one guest port: the protocol, the guest's port, and the public `port`, where 0 means
any free one. An `entry` is an instance's spec. See docs/vms/ports.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from bettercompute.capacity import placement
from bettercompute.capacity.placement import Demand
from bettercompute.errors import Refused
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.limits import MAX_PUBLISHED_PORTS
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, Reason, conflict, refuse
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.store import address_uses, networks
from bettercompute.store.database import Queries, Transaction
from bettercompute.vms.network import addresses, floating, published_ports
from bettercompute.vms.network.published_ports import PortRange, Wish

__all__ = ["follow", "not_behind_nat", "publish", "set_range", "steer", "unpublish"]


async def set_range(
    context: ServiceContext, transaction: Transaction, node_id: str, within: PortRange | None, *, asked_by: str
) -> None:
    """Let a host give out these ports from now on, or none. Its instances keep what they have."""
    if await room.lock_host(transaction, node_id, mark=False) is None:
        fix = f"first run `better-compute capacity enable {node_id}`"
        raise conflict(Code.HOST_UNSUITABLE, f"node {node_id} was never enabled for instances", fix)
    if within is not None:
        await networks.lock_all(transaction)
        host_address = addresses.parse_range(within.address)
        for network in await networks.page(transaction):
            if any(ip_range.overlaps(host_address) for ip_range in network.ranges):
                problem = f"{within.address} is for instances, because the network {network.name} has it"
                raise conflict(Code.ADDRESS_TAKEN, problem, "give the host's own address")
    if overlapping_host := await address_uses.set_port_range(transaction, node_id, within):
        problem = f"{overlapping_host} gives out some of {within} already"
        raise conflict(Code.ADDRESS_TAKEN, problem, "choose another address or range")
    details = {"range": "" if within is None else str(within)}
    await context.record(
        transaction, actor=asked_by, action="capacity.ports", target=f"node/{node_id}", details=details
    )


async def steer(queries: Queries, needed: Demand, *, count: int) -> Demand:
    """Restrict a demand to the hosts that have `count` free public ports."""
    ranges = await address_uses.port_ranges(queries, None if needed.node_id is None else [needed.node_id])
    hosts = frozenset(
        node_id for node_id, (within, used) in ranges.items() if within.last - within.first + 1 - used >= count
    )
    required = (*needed.capabilities, capabilities.INSTANCE_PORTS)
    # Each item of `only` is a pair: why other hosts are excluded, and the hosts that are allowed.
    return replace(needed, capabilities=required, only=(*needed.only, (placement.NO_PORTS, hosts)))


async def publish(queries: Queries, entry: messages.InstanceSpec, texts: Sequence[str], *, node_id: str) -> None:
    """Add a public port to a spec for each `tcp/22` or `tcp/22=20022`, under its host's lock.

    A guest port that is already published keeps its public port, unless the request names another.
    """
    wishes = list(map(published_ports.parse_wish, texts))
    if not entry.networks[0].nat or all(lease.version == 6 for lease in floating.first_leases(entry)):
        raise not_behind_nat(entry.name)
    if (host_ports := await _HostPorts.read(queries, entry, node_id)) is None:
        problem = f"the host of instance {entry.name} has no public ports"
        fix = f"`better-compute capacity ports {node_id} --address ADDRESS --range 20000-29999` gives it some"
        raise conflict(Code.HOST_UNSUITABLE, problem, fix, customer_fix=ASK_PROVIDER)
    # Explicit public ports come first, so that no automatic choice takes one of them.
    for wish in sorted(wishes, key=lambda item: not item.port):
        if (before := _find_published(entry, wish)) is not None:
            if wish.port in (0, before.port):
                continue
            entry.ports.remove(before)
        if wish.port:
            host_ports.check_free(wish)
        was_given = host_ports.give(wish)
        if not was_given:
            fix = f"unpublish one, or widen the range with `better-compute capacity ports {node_id}`"
            sold_out = f"too few public ports are left for instance {entry.name}: unpublish one, or contact support"
            problem = f"too few ports of {host_ports.within} are free"
            raise refuse(Reason.NO_ROOM, problem, code=Code.NO_FREE_ADDRESS, fix=fix, for_customer=sold_out)
    if len(entry.ports) > MAX_PUBLISHED_PORTS:
        problem = f"an instance can have {MAX_PUBLISHED_PORTS} public ports"
        raise conflict(Code.LIMIT_REACHED, problem, "unpublish some first")


def unpublish(entry: messages.InstanceSpec, texts: Sequence[str]) -> None:
    """Remove these guest ports from a spec. Unpublished ones are ignored, so that a request can be repeated."""
    for wish in map(published_ports.parse_wish, texts):
        if (port := _find_published(entry, wish)) is not None:
            entry.ports.remove(port)
            continue
        # The caller may have named the public port by mistake.
        for published in entry.ports:
            if published.protocol == wish.protocol and published.port == wish.guest_port:
                fix = f"name the guest's, which is {published.protocol}/{published.guest_port}"
                raise refuse(Reason.BAD_REQUEST, f"{wish} is a public port of instance {entry.name}: {fix}")


async def follow(queries: Queries, entry: messages.InstanceSpec, *, node_id: str) -> None:
    """Give a spec ports of its new, locked host, with the same numbers where those are free.

    If the range is full, a port is dropped. Refusing would not help, because the guest has already been migrated.
    """
    wishes = [Wish(port.protocol, port.guest_port, port.port) for port in entry.ports]
    entry.ClearField("ports")
    if wishes and (host_ports := await _HostPorts.read(queries, entry, node_id)) is not None:
        # Ports that can keep their numbers come first, so that no automatic choice takes one of them.
        for wish in sorted(wishes, key=lambda item: not host_ports.is_free(item)):
            host_ports.give(wish if host_ports.is_free(wish) else wish._replace(port=0))


def not_behind_nat(name: str) -> Refused:
    """Return the refusal of a port for an instance that needs none."""
    fix = "it is reached at its own address, on the ports that its firewall allows"
    return conflict(Code.NETWORK_MISMATCH, f"instance {name} has no IPv4 address behind NAT", fix)


class _HostPorts:
    """A host's port range, as one instance sees it. A port number belongs to one instance for both TCP and UDP."""

    def __init__(
        self, entry: messages.InstanceSpec, within: PortRange, taken: set[int], freed_at_ms: dict[int, int]
    ) -> None:
        self.within = within
        self._spec = entry
        self._taken_by_others = taken
        self._freed_at_ms = freed_at_ms

    @classmethod
    async def read(cls, queries: Queries, entry: messages.InstanceSpec, node_id: str) -> _HostPorts | None:
        """Return the host's ports with those that other instances use, or None if the host has no port range."""
        ranges = await address_uses.port_ranges(queries, [node_id])
        if node_id not in ranges:
            return None
        within, _ = ranges[node_id]
        taken, freed_at_ms = await address_uses.ports(queries, within, instance_id=entry.instance_id)
        return cls(entry, within, taken, freed_at_ms)

    def is_free(self, wish: Wish) -> bool:
        """Return whether the public port is in the range, no other instance's, and unused here for this protocol."""
        is_in_spec = any((port.protocol, port.port) == (wish.protocol, wish.port) for port in self._spec.ports)
        is_in_range = self.within.first <= wish.port <= self.within.last
        return is_in_range and not is_in_spec and wish.port not in self._taken_by_others

    def check_free(self, wish: Wish) -> None:
        if not self.is_free(wish):
            address, first, last = self.within
            problem = "is in use" if first <= wish.port <= last else "is not given out"
            fix = f"choose another from {first} to {last}, or write only {wish} to get a free one"
            raise conflict(Code.ADDRESS_TAKEN, f"the port {wish.port} of {address} {problem}", fix)

    def give(self, wish: Wish) -> bool:
        """Add a port to the spec. False: none is free."""
        spec_ports = self._spec.ports
        # If the guest port is published for the other protocol, prefer the same public port: games and name servers
        # expect one number for TCP and UDP.
        preferred = (published.port for published in spec_ports if published.guest_port == wish.guest_port)
        port = wish.port or next((number for number in preferred if self.is_free(wish._replace(port=number))), None)
        taken = self._taken_by_others | {published.port for published in spec_ports}
        if not port:
            port = published_ports.choose(self.within, taken=taken, freed_at_ms=self._freed_at_ms)
        if port:
            spec_ports.add(protocol=wish.protocol, guest_port=wish.guest_port, address=self.within.address, port=port)
            spec_ports.sort(key=lambda published: (published.guest_port, published.protocol))
        return bool(port)


def _find_published(spec: messages.InstanceSpec, wish: Wish) -> messages.PublishedPort | None:
    return next(
        (port for port in spec.ports if port.protocol == wish.protocol and port.guest_port == wish.guest_port), None
    )
