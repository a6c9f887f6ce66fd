"""Set and remove the PTR names of public addresses, and make zone files of them. See docs/vms/reverse-dns.md.

A name is stored with the address's holder (an instance or a floating address) and that holder's owner, and is valid
only while both match. Code that reassigns or transfers an address therefore need not delete its names.

A *lease* is an IPv4 address or an IPv6 prefix. `held` is always an `AssignedPrefix`: a public lease with its holder and
owner. The guest's *own* address is the one address of a lease that the guest is configured with.

In lookups, `owner` limits the search to one customer's addresses. None searches everybody's.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv6Address, ip_address
from typing import Final

from bettercompute import telemetry
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import recovery
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances.editing import Asker
from bettercompute.store import controller_runs, instances, networks
from bettercompute.store import reverse_dns as stored
from bettercompute.store.database import Database, Queries, Transaction
from bettercompute.store.networks import Network
from bettercompute.store.reverse_dns import AssignedPrefix, StoredName
from bettercompute.vms import imports
from bettercompute.vms.network import addresses, floating, reverse_zones
from bettercompute.vms.network.addresses import Lease, Range
from bettercompute.vms.network.reverse_names import Address, default_name, parse_name
from bettercompute.vms.network.reverse_zones import Authority, Zone

__all__: list[str] = []

NAMES_MAX: Final = 32
"""In one IPv6 prefix."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """What reverse DNS says of one held address."""

    address: Address
    held: AssignedPrefix
    custom_name: str
    """Empty: nobody has set one."""

    @property
    def default_name(self) -> str:
        """Return its name if none is set. Of an IPv6 prefix, only the guest's own address has one."""
        if self.address != floating.address_in(self.held.prefix):
            return ""
        return default_name(self.held.pattern, number=int(self.address), version=self.address.version)


@dataclass(frozen=True, slots=True, kw_only=True)
class ZoneFile:
    """A zone as it is at one moment."""

    text: str
    serial: int
    records: int


async def find(queries: Queries, address: Address, *, owner: str | None) -> Record:
    """Return the record of an address that `owner` holds, or that anybody holds."""
    held = await _find_assigned(queries, address, owner=owner)
    names = await stored.names(queries, [held.prefix])
    return Record(address=address, held=held, custom_name=names[held.prefix].get(address, ""))


async def records_of(queries: Queries, prefixes: Sequence[Lease], *, owner: str | None) -> list[Record]:
    """Return in order the guest's own address in each of these leases, and every other address that has a name."""
    names = await stored.names(queries, prefixes)
    return [
        Record(address=address, held=held, custom_name=names[held.prefix].get(address, ""))
        for held in await stored.list_assigned_prefixes(queries, prefixes)
        if owner in (None, held.owner)
        for address in sorted({floating.address_in(held.prefix), *names[held.prefix]}, key=int)
    ]


async def set_name(asker: Asker, transaction: Transaction, address: Address, name: str, *, owner: str | None) -> Record:
    """Give an address a name, or refuse a text that is no host name."""
    held = await _find_assigned_for_change(asker, transaction, address, owner=owner)
    name = parse_name(name)
    await stored.mark_named(transaction, held.prefix)
    # `mark_named` locks the lease. If the address changed hands while this request waited for that lock, the request
    # must not overwrite the new holder's name.
    if await _find_assigned(transaction, address, owner=owner) != held:
        raise conflict(Code.CHANGED_MEANWHILE, f"{address} has just changed hands", "look again")
    if await stored.count_other_named_addresses(transaction, held, address) >= NAMES_MAX:
        problem = f"{held.prefix} has {NAMES_MAX} names, which is the limit"
        fix = "remove one with `better-compute reverse-dns remove ADDRESS`"
        raise conflict(Code.LIMIT_REACHED, problem, fix, customer_fix="remove one")
    if await stored.put(transaction, held, address, name):
        await _record(asker, transaction, held, address, name)
    return Record(address=address, held=held, custom_name=name)


async def copy_name_to_new_address(
    asker: Asker, transaction: Transaction, address: Address, name: str, *, holder_id: str
) -> None:
    """Give an instance's new address the PTR name of a former address.

    Do nothing if the new address has a holder other than `holder_id`, as can happen after a restore.
    """
    for held in await stored.list_assigned_prefixes(transaction, addresses.leases_around(str(address))):
        if held.holder_id == holder_id:
            await stored.mark_named(transaction, held.prefix)
            if await stored.put(transaction, held, address, name):
                await _record(asker, transaction, held, address, name)


async def remove_name(asker: Asker, transaction: Transaction, address: Address, *, owner: str | None) -> None:
    """Let an address have its default name, or none."""
    held = await _find_assigned_for_change(asker, transaction, address, owner=owner)
    if await stored.delete(transaction, address, holder_id=held.holder_id, owner=held.owner):
        await _record(asker, transaction, held, address, None)


async def delete_released_names(
    context: ServiceContext, transaction: Transaction, released: Sequence[StoredName]
) -> None:
    """Delete names whose addresses were released, and publish their events. No zone has them any more."""
    for stored_name in released:
        if await stored.delete(
            transaction, stored_name.address, holder_id=stored_name.holder_id, owner=stored_name.owner
        ):
            await _announce(context, transaction, stored_name.address, None, owner=stored_name.owner, by=None)


async def zones(queries: Queries) -> dict[Zone, list[str]]:
    """Return in order the zones that the public networks need, each with the names of its networks."""
    found: dict[Zone, list[str]] = {}
    for network in await networks.page(queries):
        for zone in {zone for ip_range in _public_ranges(network) for zone in reverse_zones.zones_of(ip_range)}:
            found.setdefault(zone, []).append(network.name)
    return dict(sorted(found.items(), key=lambda item: (item[0].block.version, item[0].block)))


async def zone_file(database: Database, zone: Zone, authority: Authority) -> ZoneFile:
    """Return a zone's file. Refuses while a restored database may mistake a former holder for the current one."""
    await recovery.check_addresses(database)
    serial = await controller_runs.now_ms(database) // 1000
    custom = await stored.names_in(database, zone.block)
    # The patterns for default names: as (range, pattern) pairs for IPv4, and by guest address for IPv6.
    ipv4_patterns, ipv6_patterns = [], {}
    if zone.block.version == 4:
        with_pattern = [network for network in await networks.page(database) if network.reverse_dns]
        ipv4_patterns = [
            (ip_range, network.reverse_dns)
            for network in with_pattern
            for ip_range in _public_ranges(network)
            if ip_range.version == 4
        ]
    else:
        ipv6_patterns = await stored.patterns_in(database, zone.block)

    def render() -> ZoneFile:
        names = _ipv6_default_names(zone, ipv6_patterns)
        for ip_range, pattern in ipv4_patterns:
            names |= reverse_zones.default_names_in_zone(zone, ip_range, pattern)
        names |= {int(ip_address(address)): name for address, name in custom.items()}
        text = reverse_zones.render(zone, authority, names, serial=serial)
        return ZoneFile(text=text, serial=serial, records=len(names))

    return await asyncio.to_thread(render)  # a /16 would hold up other requests


def _public_ranges(network: Network) -> list[Range]:
    return [ip_range for ip_range in network.ranges if not network.is_behind_nat(ip_range.version)]


def _ipv6_default_names(zone: Zone, patterns: Mapping[str, str]) -> dict[int, str]:
    """Return the default names of the guests' own addresses in a zone, by the address as an integer."""
    parsed = ((IPv6Address(address), pattern) for address, pattern in patterns.items())
    return {int(ip): default_name(pattern, number=int(ip), version=6) for ip, pattern in parsed if ip in zone.block}


async def _find_assigned(queries: Queries, address: Address, *, owner: str | None) -> AssignedPrefix:
    for held in await stored.list_assigned_prefixes(queries, addresses.leases_around(str(address))):
        if owner in (None, held.owner):
            return held
    whose = "of an instance, nor a floating one" if owner is None else "of yours"
    raise refuse(
        Reason.NOT_FOUND, f"{address} is no public address {whose}: `better-compute reverse-dns list` shows them"
    )


async def _find_assigned_for_change(
    caller: Asker, queries: Queries, address: Address, *, owner: str | None
) -> AssignedPrefix:
    """Like `_find_assigned`, but refuse a customer whose instance is suspended or still being imported."""
    held = await _find_assigned(queries, address, owner=owner)
    if not caller.is_customer or held.floating:
        return held
    if (instance := await instances.get(queries, held.holder_id)) is None:
        return held
    if instance.entry.suspended:
        raise refuse(Reason.ACCESS_DENIED, f"instance {held.holder_name} is suspended: contact support to learn why")
    imports.check_finished(instance.entry)
    return held


async def _record(
    caller: Asker, transaction: Transaction, held: AssignedPrefix, address: Address, name: str | None
) -> None:
    action = "reverse-dns.remove" if name is None else "reverse-dns.set"
    details = {"owner": held.owner, "holder": held.holder_name, "name": name}
    target = f"reverse-dns/{address}"
    await caller.context.record(transaction, actor=caller.name, action=action, target=target, details=details)
    if not held.floating:  # a second audit entry, because an instance's activity lists only its own
        details = {"instance_id": held.holder_id, "owner": held.owner, "address": str(address), "name": name}
        action, target = "instance.reverse-dns", f"instance/{held.holder_name}"
        await caller.context.record(transaction, actor=caller.name, action=action, target=target, details=details)
    await _announce(caller.context, transaction, address, name, owner=held.owner, by=caller.name)


async def _announce(
    context: ServiceContext, transaction: Transaction, address: Address, name: str | None, *, owner: str, by: str | None
) -> None:
    payload = {"address": str(address), "name": name, "owner": owner, "by": by}
    await context.announce(transaction, telemetry.EVENT_REVERSE_DNS_CHANGED, payload)
