"""Add and remove private networks, admit instances, and give hosts their peers. See docs/vms/private-networks.md.

A private network is a customer's VXLAN between its instances. To *admit* an instance is to store it as a member. A
host's *peers* are the other hosts that have members of the same networks. A *wish* is a request to join: `NAME` or
`NAME=ADDRESS`, optionally followed by `+` and options for filtering. An `entry` is an instance's spec, and its
`private_cards` are its NICs in private networks.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from ipaddress import IPv4Network, ip_interface
from itertools import repeat
from typing import Final

from bettercompute.billing.meters import Interval, Kind, Meter
from bettercompute.billing.quotas import Holding
from bettercompute.capacity import placement
from bettercompute.capacity.placement import Demand
from bettercompute.errors import Refused
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.limits import MAX_PRIVATE_CARDS
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import owners
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.store import instances, intervals, networks, private_networks, reserved_addresses, routers
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.intervals import Change
from bettercompute.store.private_networks import PrivateNetwork
from bettercompute.text.quoting import shown
from bettercompute.vms import entries, labels
from bettercompute.vms.guest import kept_devices
from bettercompute.vms.labels import UNLABELLED, TitleAndLabels
from bettercompute.vms.network import addresses, private_cards, subnets
from bettercompute.vms.network.private_cards import Filtering
from bettercompute.vms.network.subnets import Subnet

__all__ = [
    "RUNTIME",
    "add",
    "check_hosts",
    "find",
    "join",
    "leave",
    "remove",
    "spread_news",
    "steer",
    "wished",
    "write_into",
]

RUNTIME: Final = "libvirt-kvm"
"""The only runtime that gives a guest additional NICs."""

_CHANGED_NETWORKS_PAGE: Final = 50
_VXLAN_NUMBER_MAX: Final = 2**24 - 1


async def add(
    context: ServiceContext,
    transaction: Transaction,
    name: str,
    *,
    owner: str,
    within: IPv4Network | None,
    added_by: str,
    over_quota: bool = False,
    mtu: int | None = None,
    is_billed: bool = True,
    labelled: TitleAndLabels = UNLABELLED,
    filtered: bool = False,
) -> PrivateNetwork:
    """Store a network, whose range may overlap any other. Without `mtu`, it gets one that fits every host.

    If `is_billed` is False, it is free until a call of `start_billing`. An empty `name` is derived from the title.
    """
    entries.check_owner(owner)
    customer = await owners.admit(transaction, owner)
    if not over_quota:
        await owners.check_quota(transaction, customer, Holding(networks=1))
    mtu = mtu or private_cards.default_mtu(await private_networks.smallest_link_mtu(transaction))
    ids = context.world.ids
    # The insert fails if the random VXLAN id is taken, so the loop tries again, also with an explicit name.
    candidate_names = (
        repeat(name)
        if name
        else labels.generate_candidate_names(labelled.title, noun="network", random_bytes=ids.random_bytes)
    )
    for candidate in candidate_names:
        private_namesakes = await private_networks.named(transaction, candidate, owner=owner)
        if private_namesakes or await networks.get(transaction, candidate):
            if name:
                break  # refuse the explicit name below
            continue  # with the next derived name
        network = PrivateNetwork(
            network_id=ids.uuid7(),
            owner=owner,
            name=candidate,
            range=within,
            number=draw_vxlan_number(context),
            mtu=mtu,
            filtered=filtered,
            title=labelled.title,
            labels=labelled.labels,
        )
        if await private_networks.insert(transaction, network, created_by=added_by):
            if is_billed:
                await start_billing(transaction, network)
            await record_audit_entry(context, transaction, network, actor=added_by, verb="add")
            return network
    raise conflict(Code.NAME_TAKEN, f"there is a network {name} already", "choose another name, or remove it first")


def draw_vxlan_number(context: ServiceContext) -> int:
    """Return a random VXLAN id. The caller must handle a collision with another network's."""
    return int.from_bytes(context.world.ids.random_bytes(4)) % _VXLAN_NUMBER_MAX + 1


async def set_range(
    context: ServiceContext,
    transaction: Transaction,
    network: PrivateNetwork,
    within: IPv4Network | None,
    *,
    set_by: str,
) -> PrivateNetwork:
    """Give a range to a network that has none, or with None remove all subnets of a network without members."""
    network = await lock_network(transaction, network)
    if within is not None and network.range is not None:
        problem = f"the private network {network.name} has the range {network.range} already"
        raise conflict(Code.WRONG_STATE, problem, "remove that first")
    await _check_empty(transaction, network)
    return await _set_subnets(context, transaction, network, [Subnet(within)] if within else [], set_by=set_by)


async def configure(
    context: ServiceContext,
    transaction: Transaction,
    network: PrivateNetwork,
    *,
    add_range: str | None = None,
    remove_range: str | None = None,
    subnet: str | None = None,
    nameservers: Sequence[str] | None = None,
    allocation_pools: Sequence[str] | None = None,
    gateway: str | None = None,
    set_by: str,
) -> PrivateNetwork:
    """Remove or add a subnet, and change the settings of one subnet for members that join later.

    The settings apply to `subnet`, or else to the added subnet, or else to the first.
    """
    network = await lock_network(transaction, network)
    after = network.subnets
    if remove_range is not None:
        removed = subnets.get_by_cidr(after, remove_range)
        after.remove(removed)
        # If that was the last subnet, the whole network must be unused.
        await _check_empty(transaction, network, removed.range if after else None)
    if add_range is not None:
        await check_no_lost_members(transaction, network)
        after = subnets.with_added_subnet(after, private_cards.parse_range(add_range))
    if nameservers or allocation_pools or gateway or after:  # settings without any subnet are refused below
        cidr = subnet or add_range or str(range_of(network.with_subnets(after)))
        old = subnets.get_by_cidr(after, cidr)
        new = old
        if nameservers is not None:
            new = replace(new, nameservers=list(dict.fromkeys(map(addresses.parse_nameserver, nameservers))))
        if allocation_pools is not None:
            new = replace(new, allocation_pools=subnets.parse_pools(allocation_pools, new.range))
        if gateway is not None:
            new = replace(new, gateway=subnets.parse_gateway(gateway, new.range))
        after[after.index(old)] = new
    return await _set_subnets(context, transaction, network, after, set_by=set_by)


async def _set_subnets(
    context: ServiceContext, transaction: Transaction, network: PrivateNetwork, after: list[Subnet], *, set_by: str
) -> PrivateNetwork:
    if after != network.subnets:
        network = network.with_subnets(after)
        await private_networks.set_range(transaction, network)
        settings = {
            name: [text for subnet in after for text in getattr(subnet, name)]
            for name in ("nameservers", "allocation_pools")
        }
        if gateways := [subnet.gateway or "none" for subnet in after if subnet.gateway is not None]:
            settings["gateways"] = gateways
        await record_audit_entry(context, transaction, network, actor=set_by, verb="set", **settings)
    return network


async def start_billing(transaction: Transaction, network: PrivateNetwork) -> None:
    """Bill a network from now on, unless it is billed already."""
    await intervals.change(transaction, begun=[Change(_interval(network))])


async def remove(
    context: ServiceContext, transaction: Transaction, network: PrivateNetwork, *, removed_by: str
) -> None:
    """Remove a network that has no member."""
    if not await private_networks.lock(transaction, [network.network_id]):
        return
    await _check_empty(transaction, network)
    await private_networks.delete(transaction, network.network_id)
    await intervals.change(transaction, ended=[Change(_interval(network))])
    await record_audit_entry(context, transaction, network, actor=removed_by, verb="remove")


def lost_in_restore_refusal(what: str) -> Refused:
    """Return the refusal for something that `network_recovery` must bring back first."""
    problem = f"the database was restored, and has forgotten {what}"
    fix = "`better-compute recovery list` shows how to recover it"
    return conflict(Code.DATABASE_RESTORED, problem, fix, customer_fix="contact support to recover it")


async def find(queries: Queries, name: str, *, owner: str | None) -> PrivateNetwork:
    """Return an owner's network, or without an owner the only one of this name."""
    found = await private_networks.named(queries, name, owner=owner)
    if len(found) > 1:
        raise conflict(Code.NAME_AMBIGUOUS, f"several owners have a private network {name}", "add --owner")
    if not found:
        whose = "there is"
        if owner is not None:
            whose = f"{shown(owner)} has" if owner else "instances without an owner have"
        fix = "`better-compute networks list --private` shows them, and `networks add --private` adds one"
        fix += "; a customer's needs --owner" if owner == "" else ""
        raise refuse(Reason.NOT_FOUND, f"{whose} no private network {shown(name)}: {fix}")
    return found[0]


async def wished(queries: Queries, wishes: Sequence[str], *, owner: str) -> list[tuple[PrivateNetwork, str]]:
    """Return the network and the address of each `NAME` or `NAME=ADDRESS`."""
    found = []
    for wish in wishes:
        without_options = wish.partition("+")[0]
        name, _, address = without_options.partition("=")
        found.append((await find(queries, name.strip().lower(), owner=owner), address.strip()))
    return found


async def steer(queries: Queries, needed: Demand, network_ids: Sequence[str]) -> Demand:
    """Restrict a demand so that no further host joins a network that has reached its host limit."""
    host_sets = [frozenset(await private_networks.member_hosts(queries, network_id)) for network_id in network_ids]
    # Each item of `only` is (reason for a rejection, the hosts that are allowed).
    full = [(placement.PRIVATE_NETWORK, hosts) for hosts in host_sets if len(hosts) >= private_cards.HOSTS_MAX]
    return replace(needed, only=(*needed.only, *full))


async def join(transaction: Transaction, entry: messages.InstanceSpec, wishes: Sequence[str], *, node_id: str) -> None:
    """Give a spec a NIC for each `NAME` or `NAME=ADDRESS`, under its host's lock.

    If the spec already has a NIC in the network, it is admitted again, because a restore may have lost the membership.
    """
    if entry.runtime != RUNTIME:
        raise conflict(Code.HOST_UNSUITABLE, f"the runtime {entry.runtime} has no private networks", f"use {RUNTIME}")
    wanted = await wished(transaction, wishes, owner=entry.owner)
    await private_networks.lock(transaction, [network.network_id for network, _ in wanted])
    former_filtering = {
        private_nic.name: Filtering(private_nic.filtered, tuple(private_nic.allowed_addresses))
        for private_nic in entry.private_cards
    }
    for wish, (network, address) in zip(wishes, wanted, strict=True):
        await _join(transaction, entry, await lock_network(transaction, network), address, node_id=node_id)
        [nic] = (private_nic for private_nic in entry.private_cards if private_nic.name == network.name)
        # Without options, a NIC that joins again keeps its filtering, and a new one gets the network's.
        default = former_filtering.get(nic.name, Filtering(network.filtered))
        filtering = private_cards.parse_filtering_options(wish) or default
        nic.filtered = filtering.filtered
        nic.allowed_addresses[:] = filtering.allowed_addresses
    await check_hosts(transaction, entry, node_id=node_id)


async def leave(transaction: Transaction, entry: messages.InstanceSpec, names: Sequence[str]) -> None:
    """Remove the NICs in these networks from a spec. A network without such a NIC is skipped, if it exists."""
    for name in map(str.lower, names):
        nic = next((private_nic for private_nic in entry.private_cards if private_nic.name == name), None)
        if nic is None:
            await find(transaction, name, owner=entry.owner)  # refuses an unknown name
            continue
        await private_networks.leave(transaction, entry.instance_id, network_id=nic.network_id)
        entry.private_cards.remove(nic)


async def check_hosts(transaction: Transaction, entry: messages.InstanceSpec, *, node_id: str) -> None:
    """Refuse a locked host that would be one too many for a network of the spec."""
    if not entry.private_cards:
        return
    await private_networks.lock(transaction, [nic.network_id for nic in entry.private_cards])
    for nic in entry.private_cards:
        others = await private_networks.member_hosts(transaction, nic.network_id) - {node_id}
        if len(others) >= private_cards.HOSTS_MAX:
            raise conflict(
                Code.LIMIT_REACHED,
                f"the private network {nic.name} spans {private_cards.HOSTS_MAX} hosts, which is the limit",
                f"with --node, choose one that has a member, such as {min(others)}",
                for_customer=f"the private network {nic.name} does not reach this instance: create one with --join",
            )


async def write_into(
    section: messages.InstancesSection, transaction: Transaction, node_id: str, *, link: messages.HostLink | None
) -> None:
    """Add the private networks of a locked host's instances, and their peers, to the host's spec `section`.

    `link` tells other hosts how to reach this host. Without it, this host gets no peers and is no other host's peer. A
    *segment* is one private network in the section.
    """
    members = [
        instance
        for instance in section.instances
        if instance.private_cards and instance.state != messages.INSTANCE_STATE_DELETED
    ]
    # Leave out instances with filtered NICs if the host cannot filter, as after a downgrade of bcd. It would otherwise
    # let all their traffic through.
    unfiltered = [spec for spec in members if not any(nic.filtered for nic in spec.private_cards)]
    needs_filter = len(unfiltered) < len(members)
    if needs_filter and not await room.claims(transaction, node_id, capabilities.INSTANCE_PRIVATE_FILTER):
        members = unfiltered
    section.segments.extend(await private_networks.admitted(transaction, [spec.allocation_id for spec in members]))
    segments = {} if link is None else {segment.network_id: segment for segment in section.segments}
    serialized_link = b"" if link is None else link.SerializeToString()
    await private_networks.set_host(transaction, node_id, network_ids=list(segments), link=serialized_link)
    for network_id, peer in await private_networks.hosts(transaction, list(segments)):
        if peer.node_id != node_id:
            # The rows are sorted by host, so a repeated peer is the last one. Segments refer to peers by index.
            if peer not in section.peers[-1:]:
                section.peers.append(peer)
            segments[network_id].peers.append(len(section.peers) - 1)


async def spread_news(transaction: Transaction) -> None:
    """Take one page of the networks whose set of hosts has changed, and queue their hosts for a new spec."""
    changed = await private_networks.take_news(transaction, page_size=_CHANGED_NETWORKS_PAGE)
    node_ids = {peer.node_id for _, peer in await private_networks.hosts(transaction, changed)}
    await room.mark(transaction, sorted(node_ids))


async def set_spec_nameservers(
    queries: Queries, entry: messages.InstanceSpec, *, had: Sequence[messages.PrivateCard] = ()
) -> None:
    """Give a spec the name servers of its first private subnet that has some.

    `had` lists its private NICs before a change. If only those had name servers, the spec returns to the name servers
    of its main network.
    """
    nic = entry.networks[0]
    if nameservers := await _first_nameservers(queries, entry.private_cards, owner=entry.owner):
        nic.nameservers[:] = nameservers
    elif await _first_nameservers(queries, had, owner=entry.owner) and (pool := await networks.get(queries, nic.name)):
        nic.nameservers[:] = pool.nameservers


async def set_spec_default_route(queries: Queries, entry: messages.InstanceSpec) -> None:
    """Give a default route to a guest that has only private NICs, and none yet. A NIC with a router comes first."""
    # `single_nic`: the guest has no NIC in its main network.
    if not entry.single_nic or any(nic.gateway for nic in entry.private_cards):
        return
    for nic in sorted(entry.private_cards, key=lambda candidate: not candidate.router_id):
        for network in await private_networks.named(queries, nic.name, owner=entry.owner):
            if subnet := subnets.find_containing_address(network.subnets, nic.address):
                reserved = await reserved_addresses.of_network(queries, network.network_id)
                nic.gateway = subnet.gateway_for(nic.address, has_router=bool(nic.router_id), reserved=reserved)
        if nic.gateway:
            return


async def _first_nameservers(queries: Queries, nics: Sequence[messages.PrivateCard], *, owner: str) -> Sequence[str]:
    for nic in nics:
        for network in await private_networks.named(queries, nic.name, owner=owner):
            if (subnet := subnets.find_containing_address(network.subnets, nic.address)) and subnet.nameservers:
                return subnet.nameservers
    return ()


def range_of(network: PrivateNetwork) -> IPv4Network:
    """Return a network's range, or refuse one that has none."""
    if network.range is None:
        problem = f"the private network {network.name} has no range"
        fix = f"run `better-compute networks set {network.name} --private --range CIDR`"
        raise conflict(Code.WRONG_STATE, problem, fix, customer_fix="give it one")
    return network.range


async def find_free_address(
    queries: Queries, network: PrivateNetwork, asked: str, *, reserved: Collection[str]
) -> tuple[Subnet, str]:
    """Return the subnet and an IP address that no member of a locked network has.

    `asked` is the requested address, or empty for any. A `reserved` address is returned only if it is requested.
    """
    range_of(network)  # refuses a network without a range
    taken = {member.address for member in await private_networks.members(queries, network.network_id)}
    # Hosts have reported these NICs, but they are not stored as members, as after a database restore.
    unadmitted_nics = await private_networks.list_unadmitted_nics(
        queries, network_id=network.network_id, owner=network.owner
    )
    avoided = {*reserved, *(nic.address for nic in unadmitted_nics)}
    return subnets.choose_free_address(network.subnets, asked, taken=taken, avoided=avoided, name=network.name)


async def lock_network(transaction: Transaction, network: PrivateNetwork) -> PrivateNetwork:
    """Lock a network, and return it as it is then."""
    if (locked := await private_networks.lock_network(transaction, network.network_id)) is None:
        raise refuse(Reason.NOT_FOUND, f"the private network {network.name} has just been removed: add it again")
    return locked


async def check_no_lost_members(queries: Queries, network: PrivateNetwork) -> None:
    """Refuse a network whose members a restored database has forgotten."""
    if await private_networks.list_unadmitted_nics(queries, network_id=network.network_id, owner=network.owner):
        raise lost_in_restore_refusal(f"members of the private network {network.name}")


async def _check_empty(queries: Queries, network: PrivateNetwork, within: IPv4Network | None = None) -> None:
    """Refuse a network, or one of its subnets, that is in use."""

    def is_within(address: str) -> bool:
        return within is None or ip_interface(address).ip in within

    all_members = await private_networks.members(queries, network.network_id)
    if members := [member for member in all_members if is_within(member.address)]:
        fix = f"run `better-compute instances set NAME --leave {network.name}`, or delete them"
        more = f" and {len(members) - 1} more" if len(members) > 1 else ""
        problem = f"the private network {network.name} has {members[0].name}{more}"
        raise conflict(Code.IN_USE, problem, fix, customer_fix="let them leave it, or delete them")
    await check_no_lost_members(queries, network)
    router = await routers.of_network(queries, network.network_id)
    if router and (within is None or str(within) in router.ranges):
        problem = f"the private network {network.name} has the router {router.name}"
        fix = f"first run `better-compute routers set {router.name} --network none`"
        raise conflict(Code.IN_USE, problem, fix, customer_fix="detach that first")
    if reserved := list(filter(is_within, await reserved_addresses.of_network(queries, network.network_id))):
        problem = f"the private network {network.name} has the reserved address {min(reserved)}"
        fix = f"first run `better-compute reserved-addresses remove {network.name}={min(reserved)}`"
        raise conflict(Code.IN_USE, problem, fix, customer_fix="remove that first")


async def _join(
    transaction: Transaction,
    spec: messages.InstanceSpec,
    network: PrivateNetwork,
    requested_address: str,
    *,
    node_id: str,
) -> None:
    """Admit an instance to a locked network. A NIC that it had there keeps its slot, and by default its address."""
    nics, name = spec.private_cards, network.name
    # Match by name: a network that a restored database has forgotten may have been added again under another id.
    former_nic = next((other_nic for other_nic in nics if other_nic.name == name), None)
    if former_nic is not None:
        await private_networks.leave(transaction, spec.instance_id, network_id=former_nic.network_id)
        requested_address = requested_address or former_nic.address.partition("/")[0]
        slot = former_nic.slot
        nics.remove(former_nic)
    else:
        slot = _lowest_free_slot(nics)
    for other_subnet in network.subnets:
        private_cards.check_apart(spec, other_subnet.range, name=name)
    reserved = await reserved_addresses.of_network(transaction, network.network_id)
    subnet, address = await find_free_address(transaction, network, requested_address, reserved=reserved)
    # Unless the subnet brings its own name servers, the guest keeps its present ones, so no subnet may contain them.
    if not subnet.nameservers and _is_new_in_subnet(former_nic, subnet):
        host_nameservers = await private_networks.nameservers_of(transaction, node_id)
        for other_subnet in network.subnets:
            private_cards.check_nameservers(spec, other_subnet.range, name=name, of_host=host_nameservers)
    await private_networks.join(transaction, network.network_id, instance_id=spec.instance_id, address=address)
    nic = nics.add(network_id=network.network_id, name=name, address=f"{address}/{subnet.range.prefixlen}", slot=slot)
    nic.other_ranges.extend(str(other_subnet.range) for other_subnet in network.subnets if other_subnet != subnet)
    if former_nic is not None and former_nic.address == nic.address:
        nic.gateway = former_nic.gateway
    nic.reservation_id = reserved.get(address, "")
    # `private_only`: the guest gets no outgoing NAT, except through a router or a floating address.
    if spec.private_only and (router := await routers.of_network(transaction, network.network_id)):
        nic.router_id = router.id_for(nic.address)
    if network.mtu != private_cards.MTU:  # the spec leaves the default MTU out
        nic.mtu = network.mtu
    # `kept_devices` lists the devices that a guest from other hardware was installed with.
    if (imported_nic := kept_devices.find_nic_for_network(spec.kept_devices, name)) is not None:
        nic.mac_address = imported_nic.mac_address
    elif former_nic is not None:
        nic.mac_address = former_nic.mac_address
    if nic.mac_address:
        await _check_mac_unused(transaction, nic, instance_id=spec.instance_id)
    nics.sort(key=lambda other_nic: other_nic.slot)


def _is_new_in_subnet(former_nic: messages.PrivateCard | None, subnet: Subnet) -> bool:
    return former_nic is None or ip_interface(former_nic.address).network != subnet.range


def _lowest_free_slot(nics: Sequence[messages.PrivateCard]) -> int:
    free = set(range(MAX_PRIVATE_CARDS)) - {nic.slot for nic in nics}
    if not free:
        problem = f"an instance can be in {MAX_PRIVATE_CARDS} private networks"
        raise conflict(Code.LIMIT_REACHED, problem, "leave one first")
    return min(free)


async def _check_mac_unused(queries: Queries, nic: messages.PrivateCard, *, instance_id: str) -> None:
    """Refuse a NIC's explicit MAC address that another member of the locked network has."""
    members = await private_networks.members(queries, nic.network_id)
    others = await instances.get_many(
        queries, [member.instance_id for member in members if member.instance_id != instance_id]
    )
    for other in (instance.entry for instance in others):
        if any(
            (private_nic.network_id, private_nic.mac_address) == (nic.network_id, nic.mac_address)
            for private_nic in other.private_cards
        ):
            problem = f"instance {other.name} has the MAC address {nic.mac_address} in the private network {nic.name}"
            raise conflict(Code.IN_USE, problem, "let that one leave it, or join another network")


def _interval(network: PrivateNetwork) -> Interval:
    """Return the network's billing interval. Its empty field is the reference to an order in an external shop."""
    return Interval(network.network_id, network.owner, network.name, "", Meter(Kind.NETWORK))


async def record_audit_entry(
    context: ServiceContext, queries: Queries, network: PrivateNetwork, *, actor: str, verb: str, **more: object
) -> None:
    """Write the audit entry of a change."""
    details = {
        "private": True,
        "network_id": network.network_id,
        "owner": network.owner,
        "ranges": [str(subnet.range) for subnet in network.subnets],
        "mtu": network.mtu,
        "filtered": network.filtered,
        **more,
    }
    target = f"network/{network.name}"
    await context.record(queries, actor=actor, action=f"network.{verb}", target=target, details=details)
