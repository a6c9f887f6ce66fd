"""Send hosts the addresses of the firewalls that their instances' rules refer to. See docs/vms/firewall.md.

A rule can name a firewall as its source, which allows the IP addresses of that firewall's members. These addresses are
stored in the host's spec section, not in instances' specs. Attaching a firewall therefore writes one spec however many
members there are, cancels no live migration, and locks no other host. The controller then sends one new section to each
host that refers to the firewall.

A *member* is an instance to which the firewall is attached. A host's *section* is the part of its spec that lists all
its instances.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from typing import Final

from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services.capacity import room
from bettercompute.store import firewall_sources as stored
from bettercompute.store import firewalls as stored_firewalls
from bettercompute.store.database import Queries, Transaction
from bettercompute.vms.network import firewalls
from bettercompute.vms.network.addresses import lease_of
from bettercompute.vms.network.firewalls import Firewall

__all__: list[str] = []

HOST_BYTES_MAX: Final = 1 << 20
"""A quarter of a host's spec, and about 50,000 addresses."""
_CHANGES_PER_STEP: Final = 500
_FIRST_NIC: Final = ""
"""Stands for an instance's first NIC among the ids of its private networks."""


async def check_exist(queries: Queries, names: Collection[str], *, owner: str) -> None:
    """Refuse a name that none of an owner's firewalls has."""
    for name in sorted(names):
        if not any(firewall.name == name for firewall in await stored_firewalls.named(queries, name, owner=owner)):
            problem = f"a rule names the firewall {name}, but none has that name"
            raise refuse(Reason.NOT_FOUND, f"{problem}: correct it, or add that firewall first")


async def check_unreferenced(queries: Queries, firewall: Firewall) -> None:
    """Refuse to rename or remove a firewall while a rule of an instance or of another firewall refers to it."""
    name, owner = firewall.name, firewall.owner
    others = await stored_firewalls.page(queries, owner=owner, after="", page_size=firewalls.PER_OWNER_MAX)
    if other := next((candidate for candidate in others if candidate.name != name and name in candidate.sources), None):
        holder = f"firewall {other.name}"
    elif instance := await stored.find_referring_instance(queries, name, owner=owner):
        holder = f"instance {instance}"
    else:
        return
    raise conflict(Code.IN_USE, f"a rule of {holder} names the firewall {name}", "remove that rule first")


async def add_members_to_host_spec(section: messages.InstancesSection, queries: Queries) -> list[str]:
    """Add to a host's section the member addresses of the firewalls that its instances' rules name.

    Return a message for each firewall whose addresses do not fit.
    """
    owners = sorted({spec.owner for spec in section.instances if firewalls.source_firewall_names(spec)})
    sources_by_owner = {
        owner: await _build_sources(queries, [spec for spec in section.instances if spec.owner == owner], owner=owner)
        for owner in owners
    }
    sizes = {owner: sum(source.ByteSize() for source in sources) for owner, sources in sources_by_owner.items()}
    free_bytes, problems = HOST_BYTES_MAX, []
    # The customer who needs the most comes last, and so cannot crowd out the others.
    smallest_first = sorted(owners, key=sizes.__getitem__)
    for source in (source for owner in smallest_first for source in sources_by_owner[owner]):
        if source.ByteSize() <= free_bytes:
            free_bytes -= source.ByteSize()
            section.firewall_sources.append(source)
        else:
            problems.append(
                f"its spec has no space for the members of {source.owner}'s firewall {source.name}, so rules admit "
                "none of them: migrate some instances away"
            )
    return problems


async def schedule_host_spec_updates(transaction: Transaction) -> None:
    """Schedule a new spec for the hosts whose rules refer to firewalls with changed members."""
    if node_ids := await stored.consume_member_changes(transaction, page_size=_CHANGES_PER_STEP):
        await room.mark(transaction, node_ids)


async def _build_sources(
    queries: Queries, specs: Sequence[messages.InstanceSpec], *, owner: str
) -> list[messages.FirewallSource]:
    """Return the member addresses of the firewalls that one owner's instances on a host name in their rules."""
    # The allowed prefixes, by firewall name and then by private network id.
    allowed: dict[str, dict[str, set[str]]] = defaultdict(dict)
    for spec in specs:
        for name in firewalls.source_firewall_names(spec):
            for network_id in (_FIRST_NIC, *(nic.network_id for nic in spec.private_cards if nic.filtered)):
                allowed[name][network_id] = set()
    # Allow an address behind NAT only on its own host. On another host, the same address belongs to a different sender.
    local_addresses = {
        spec.instance_id: [str(lease_of(text)) for network in spec.networks for text in network.addresses]
        for spec in specs
    }
    for member in await stored.members(queries, allowed, owner=owner):
        for network_id, prefixes in allowed[member.firewall].items():
            prefixes.update(member.prefixes.get(network_id, ()))
        allowed[member.firewall][_FIRST_NIC].update(local_addresses.get(member.instance_id, ()))
    return [
        messages.FirewallSource(owner=owner, name=name, network_id=network_id, prefixes=sorted(prefixes))
        for name, networks in sorted(allowed.items())
        for network_id, prefixes in sorted(networks.items())
        if prefixes
    ]
