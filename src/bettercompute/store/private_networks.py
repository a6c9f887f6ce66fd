"""Private networks, their members, and the hosts that carry them.

A member is an instance that a network has admitted. A claim is a NIC that a host has reported but that is not admitted.
A peer is a host that carries a network, and a host's link is its connection to the other hosts.
A network has news when its set of hosts has changed since the last `take_news`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from ipaddress import IPv4Network
from typing import Final, NamedTuple

from bettercompute.protocol import messages
from bettercompute.store import json_columns
from bettercompute.store.database import Queries, Row, Transaction
from bettercompute.vms.labels import TitleAndLabels
from bettercompute.vms.network.private_cards import MTU
from bettercompute.vms.network.subnets import Subnet

__all__ = [
    "Member",
    "PrivateNetwork",
    "admitted",
    "count_members",
    "delete",
    "has_news",
    "hosts",
    "insert",
    "join",
    "leave",
    "lock",
    "member_hosts",
    "members",
    "named",
    "page",
    "set_host",
    "take_news",
]

_NO_RANGE: Final = "0.0.0.0/31"
"""Stored for a network without a range, because release 0.3.0 cannot list a network whose range is NULL."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PrivateNetwork:
    """An Ethernet segment of one owner."""

    network_id: str
    owner: str
    name: str
    range: IPv4Network | None
    """None: it has none yet, and no instance can join it."""
    number: int
    """Its VXLAN network identifier."""
    mtu: int = MTU
    title: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    first_reserved: bool = False
    """The first IP address is allocated only on explicit request."""
    filtered: bool = False
    """By default, a VM's firewall rules also apply to its NIC in this network."""
    nameservers: Sequence[str] = ()
    allocation_pools: Sequence[str] = ()
    gateway: str | None = None
    """`nameservers`, `allocation_pools` and `gateway` are the first subnet's, like `range` and `first_reserved`."""
    further_subnets: Sequence[Subnet] = ()

    @property
    def subnets(self) -> list[Subnet]:
        """Return all subnets, the oldest first."""
        if self.range is None:
            return list(self.further_subnets)
        first = Subnet(self.range, self.first_reserved, self.nameservers, self.allocation_pools, self.gateway)
        return [first, *self.further_subnets]

    def with_subnets(self, subnets: Sequence[Subnet]) -> PrivateNetwork:
        """Return the network with other subnets."""
        if not subnets:
            return replace(
                self,
                range=None,
                first_reserved=False,
                nameservers=(),
                allocation_pools=(),
                gateway=None,
                further_subnets=(),
            )
        first_subnet_fields = asdict(subnets[0])  # the network has fields of the same names
        return replace(self, **first_subnet_fields, further_subnets=subnets[1:])


class Member(NamedTuple):
    """An instance in a network."""

    instance_id: str
    name: str
    address: str


class UnadmittedNic(NamedTuple):
    """A NIC that a host has reported, and that its network has not admitted."""

    network_id: str
    instance_id: str
    address: str
    is_range_known: bool
    """The network exists in the database, and has this NIC's IP range."""


async def insert(transaction: Transaction, network: PrivateNetwork, *, created_by: str) -> bool:
    """Store a network with its first range. False: its name or its number is taken. `set_range` stores subnets."""
    values = {name: getattr(network, name) for name in ("network_id", "owner", "name", "number", "mtu", "title")}
    values["labels"] = json_columns.encode(dict(network.labels))
    values["filtered"] = network.filtered
    values["range"] = str(network.range or _NO_RANGE)
    return bool(await transaction.fetch("private_networks.insert", **values, created_by=created_by))


async def named(queries: Queries, name: str, *, owner: str | None) -> list[PrivateNetwork]:
    """Return an owner's network with this name. Without an owner, return up to two matches, to detect ambiguity."""
    return list(map(_network, await queries.fetch("private_networks.named", name=name, owner=owner)))


async def page(queries: Queries, *, owner: str | None, after: str, page_size: int) -> list[PrivateNetwork]:
    """Return networks, the oldest first."""
    return list(
        map(_network, await queries.fetch("private_networks.page", owner=owner, after=after, page_size=page_size))
    )


async def smallest_link_mtu(queries: Queries) -> int | None:
    """Return the smallest MTU that an enabled host has reported for its link, or None."""
    [row] = await queries.fetch("private_networks.smallest_link_mtu")
    return None if row["mtu"] is None else int(row["mtu"])


async def nameservers_of(queries: Queries, node_id: str) -> list[str]:
    """Return the name servers that a host has reported."""
    rows = await queries.fetch("private_networks.host_room", node_id=node_id)
    return [server for row in rows for server in messages.HostRoom.FromString(row["room"]).nameservers]


async def lock(transaction: Transaction, network_ids: Sequence[str]) -> set[str]:
    """Lock networks and return the ids of those that exist. Take any host locks first."""
    return {
        row["network_id"] for row in await transaction.fetch("private_networks.lock", network_ids=list(network_ids))
    }


async def lock_network(transaction: Transaction, network_id: str) -> PrivateNetwork | None:
    """Lock a network and return it. Take any host locks first."""
    return next(map(_network, await transaction.fetch("private_networks.hold", network_id=network_id)), None)


async def set_range(transaction: Transaction, network: PrivateNetwork) -> None:
    """Store the subnets of a locked network."""
    # Store the gateways separately, because release 0.5.0 cannot read an additional subnet with a `gateway` key.
    gateway_by_range = {str(subnet.range): subnet.gateway for subnet in network.subnets if subnet.gateway is not None}
    further_without_gateways = [
        {key: value for key, value in asdict(further_subnet).items() if key != "gateway"}
        for further_subnet in network.further_subnets
    ]
    await transaction.execute(
        "private_networks.set_range",
        network_id=network.network_id,
        range=str(network.range or _NO_RANGE),
        first_reserved=network.first_reserved,
        nameservers=network.nameservers,
        allocation_pools=network.allocation_pools,
        further_subnets=json.dumps(further_without_gateways, default=str),
        gateways=json.dumps(gateway_by_range),
    )


async def set_labels(transaction: Transaction, network_id: str, labelled: TitleAndLabels) -> None:
    """Replace the title and the labels of a locked network."""
    labels = json_columns.encode(dict(labelled.labels))
    await transaction.execute("private_networks.set_labels", network_id=network_id, title=labelled.title, labels=labels)


async def delete(transaction: Transaction, network_id: str) -> None:
    """Remove a locked network that has no member."""
    await transaction.execute("private_networks.delete", network_id=network_id)


async def count_members(queries: Queries, network_ids: Sequence[str]) -> dict[str, int]:
    """Return the member count of each of these networks that has members."""
    rows = await queries.fetch("private_networks.count_members", network_ids=list(network_ids))
    return {row["network_id"]: row["members"] for row in rows}


async def members(queries: Queries, network_id: str) -> list[Member]:
    """Return a network's members, by address."""
    return [Member(**dict(row)) for row in await queries.fetch("private_networks.members", network_id=network_id)]


async def member_hosts(queries: Queries, network_id: str) -> set[str]:
    """Return the hosts that have a member of a network, or are getting one."""
    return {row["node_id"] for row in await queries.fetch("private_networks.member_hosts", network_id=network_id)}


async def join(transaction: Transaction, network_id: str, *, instance_id: str, address: str) -> None:
    """Admit an instance to a locked network."""
    await transaction.execute("private_networks.join", network_id=network_id, instance_id=instance_id, address=address)


async def leave(transaction: Transaction, instance_id: str, *, network_id: str | None = None) -> None:
    """Take an instance out of a network, or out of all. Its claims end too."""
    await transaction.execute("private_networks.leave", instance_id=instance_id, network_id=network_id)


async def record_unadmitted_nic(transaction: Transaction, instance_id: str, card: messages.PrivateCard) -> None:
    """Note a NIC that a host has reported, unless it is admitted."""
    await transaction.execute(
        "private_networks.claim", instance_id=instance_id, network_id=card.network_id, address=card.address
    )


async def list_unadmitted_nics(
    queries: Queries, *, network_id: str | None = None, owner: str | None = None
) -> list[UnadmittedNic]:
    """Return the claims on a network, those of an owner's instances, or all, by network."""
    rows = await queries.fetch("private_networks.claims", network_id=network_id, owner=owner)
    return [UnadmittedNic(**dict(row)) for row in rows]


async def admitted(queries: Queries, allocation_ids: Sequence[str]) -> list[messages.PrivateSegment]:
    """Return the networks to which some of a host's allocations are admitted, without their peers."""
    rows = await queries.fetch("private_networks.admitted", allocation_ids=list(allocation_ids))
    return [messages.PrivateSegment(**dict(row)) for row in rows]


async def set_host(transaction: Transaction, node_id: str, *, network_ids: Sequence[str], link: bytes = b"") -> None:
    """Make a host a peer in exactly these networks, and flag the networks whose hosts change as a result."""
    await transaction.execute("private_networks.set_host", node_id=node_id, network_ids=list(network_ids), link=link)


async def hosts(queries: Queries, network_ids: Sequence[str]) -> list[tuple[str, messages.PrivatePeer]]:
    """Return a pair of network id and peer for each host of each of these networks, ordered by host."""
    return [
        (
            row["network_id"],
            messages.PrivatePeer(node_id=row["node_id"], link=messages.HostLink.FromString(row["link"])),
        )
        for row in await queries.fetch("private_networks.hosts", network_ids=list(network_ids))
    ]


async def has_news(queries: Queries) -> bool:
    """Return whether the hosts of any network have changed."""
    return bool(await queries.fetch("private_networks.has_news"))


async def take_news(transaction: Transaction, *, page_size: int) -> list[str]:
    """Return networks whose hosts have changed, and clear their flags."""
    return [row["network_id"] for row in await transaction.fetch("private_networks.take_news", page_size=page_size)]


def _network(row: Row) -> PrivateNetwork:
    """Decode a row. The gateways of all subnets are in one column, by range: see `set_range`."""
    values = dict(row)
    values["range"] = None if row["range"] == _NO_RANGE else IPv4Network(row["range"])
    gateway_by_range = json.loads(values.pop("gateways"))
    further_subnets = []
    for stored in json.loads(row["further_subnets"]):
        decoded = stored | {"range": IPv4Network(stored["range"]), "gateway": gateway_by_range.get(stored["range"])}
        further_subnets.append(Subnet(**decoded))
    values["further_subnets"] = further_subnets
    values["labels"] = json_columns.decode(row["labels"])
    return PrivateNetwork(**values, gateway=gateway_by_range.get(row["range"]))
