"""Record the source ports that hosts have given to instances behind NAT. See docs/vms/abuse.md.

A *NAT lease* is a block of source ports that an instance had for a period. It applies to the host's NAT address and to
the host's own IP addresses, and is stored once for each address. With this history, an abuse report can be traced to an
instance. The type `Lease` is something else: an IP address in the form of a network prefix.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address, ip_address, ip_network
from typing import Final

from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_NAT_HOST_ADDRESSES, MAX_NAT_LEASES
from bettercompute.store import nat_port_leases, networks
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.nat_port_leases import ReportedLease
from bettercompute.vms.network.addresses import Lease

__all__: list[str] = []

# The year 9999, after which a time cannot be printed.
_TIME_MS_MAX: Final = 253_402_300_799_000


async def record_reported_leases(
    transaction: Transaction,
    node_id: str,
    report: messages.AttestedReportBody | None,
    live: Sequence[messages.InstanceSpec],
) -> list[str]:
    """Record the NAT leases of a locked host, and return warnings about its NAT addresses.

    `live` has the specs of the host's instances. A lost host has no `report`.
    """
    if report is None:
        await nat_port_leases.sync_reported_leases(transaction, node_id, [])
        return []
    if not report.HasField("room"):  # a daemon that is still starting reports no free capacity, and no leases yet
        return []
    if not report.nat_leases and not any(network.nat for spec in live for network in spec.networks):
        return []
    reported = [record for lease in report.nat_leases[:MAX_NAT_LEASES] for record in _parse(lease)]
    await nat_port_leases.sync_reported_leases(transaction, node_id, reported)
    active = [record for record in reported if not record.until_ms]
    nat_addresses = list(dict.fromkeys(record.prefix for record in active if not record.is_host_address))
    return await _conflicts(transaction, node_id, nat_addresses) if nat_addresses else []


def _parse(lease: messages.NatLease) -> Iterator[ReportedLease]:
    """Yield one record for each IP address of a lease. Skip malformed values: root on a host can report anything."""
    has_ports = 0 < lease.first_port <= lease.last_port < 1 << 16
    has_times = 0 < lease.since_ms <= _TIME_MS_MAX and 0 <= lease.until_ms <= _TIME_MS_MAX
    if not (has_ports and has_times and (lease.allocation_id + lease.owner).isprintable()):
        return
    ports_and_times = (lease.first_port, lease.last_port, lease.since_ms, lease.until_ms)
    # The boolean in each record is `is_host_address`.
    with contextlib.suppress(ValueError):
        if lease.nat_address:
            yield ReportedLease(
                lease.allocation_id, lease.owner, ip_network(IPv4Address(lease.nat_address)), False, *ports_and_times
            )
        for text in lease.host_addresses[:MAX_NAT_HOST_ADDRESSES]:
            # `packed` drops an IPv6 zone such as `%eth0`, which Python accepts and PostgreSQL refuses.
            yield ReportedLease(
                lease.allocation_id, lease.owner, ip_network(ip_address(text).packed), True, *ports_and_times
            )


async def _conflicts(queries: Queries, node_id: str, prefixes: Sequence[Lease]) -> list[str]:
    """Return a warning for each NAT address that is also used elsewhere.

    These are only warnings, because the address is set in the host's own configuration.
    """
    for_sale = [
        f"its NAT address {prefix.network_address} is for sale in the network {network.name}: run "
        f"`better-compute networks set {network.name} --reserve {prefix.network_address}`"
        for network in await networks.page(queries)
        for prefix in prefixes
        if network.can_auto_allocate(prefix)
    ]
    return for_sale + [
        f"its NAT address {prefix.network_address} is also that of {other}: give each host its own `nat_addresses`"
        for prefix, other in (await nat_port_leases.find_address_conflicts(queries, prefixes, node_id=node_id)).items()
    ]
