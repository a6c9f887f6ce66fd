"""Mark the addresses that an instance gets while another host may still announce them. See docs/vms/bgp.md.

Such an address is *contested*, and the other host, which has not confirmed its release, is a *rival*. To *mark* an
address is to list it in `contested_prefixes` of the instance's signed spec, so that the new host overrides the rival's
announcement. `contest_endings` removes the mark.

`entry` is an instance's spec, and `Learned` is a spec together with the state that its host has `reported` for it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from bettercompute.capacity.placement import missing_capability
from bettercompute.protocol import capabilities, messages
from bettercompute.services.network.uses import CONFIRMED_STATES
from bettercompute.store import capacity, contests, recovery
from bettercompute.store.database import Queries, Transaction
from bettercompute.vms.network import blocks, floating
from bettercompute.vms.network.addresses import Lease
from bettercompute.vms.sections import Learned

__all__: list[str] = []


def list_contested_addresses(entry: messages.InstanceSpec) -> set[Lease]:
    """Return the public addresses of an instance that are marked as contested."""
    marks = entry.contested_prefixes
    return {lease for lease in blocks.public_leases(entry) if str(lease) in marks} if marks else set()


def set_contested_flags(entry: messages.InstanceSpec, prefixes: Collection[Lease]) -> None:
    """Give exactly these addresses the mark."""
    entry.contested_prefixes[:] = sorted(map(str, prefixes))


async def are_holders_unknown(queries: Queries) -> bool:
    """Return whether a host may have addresses that a restored database has forgotten."""
    # `doubts` are the topics that nobody has confirmed since the last restore.
    is_restored = recovery.Topic.ADDRESSES in await recovery.doubts(queries)
    return is_restored and bool(await recovery.unaccounted_hosts(queries, at_most=1))


async def flag_new_contested_addresses(
    queries: Queries, entry: messages.InstanceSpec, *, node_id: str, had: messages.InstanceSpec | None = None
) -> None:
    """Mark the spec's new addresses that another host may still announce. `had` is the previous spec."""
    marks = list_contested_addresses(entry)
    former = () if had is None else blocks.public_leases(had)
    if gained := set(blocks.public_leases(entry)).difference(former):
        with_rival = {rival.prefix for rival in await contests.list_conflicting_hosts(queries, gained, node_id=node_id)}
        marks |= gained if await are_holders_unknown(queries) else with_rival
    set_contested_flags(entry, marks)


async def record_contested_flags(transaction: Transaction, items: Sequence[Learned]) -> None:
    """Record the marks of specs that have just been stored, so that the controller finds them."""
    for item in items:
        if prefixes := list_contested_addresses(item.entry):
            # `may_end=False` only adds: the allocation's other recorded conflicts stay.
            await contests.record_conflicts(transaction, item.entry.allocation_id, prefixes, may_end=False)


async def record_lost_host_releases(
    transaction: Transaction, node_id: str, statuses: Sequence[messages.InstanceStatus], learned: Sequence[Learned]
) -> None:
    """Record that a host which was declared lost, and has now reported, has released its IP addresses.

    It remains a rival for the allocations that it still has, and whose current specs it has not confirmed.
    """
    confirmed = {item.entry.allocation_id for item in learned if item.reported in CONFIRMED_STATES}
    living = {status.allocation_id for status in statuses if status.state != messages.INSTANCE_STATE_DELETED}
    await contests.mark_released(transaction, node_id, pending_ids=sorted(living - confirmed))


async def warnings(queries: Queries, prefixes: Collection[Lease], *, node_id: str) -> list[str]:
    """Return why a host that takes these addresses may not get all their traffic, a sentence for each cause."""
    found = await warnings_by_address(queries, dict.fromkeys(prefixes, node_id))
    return [warning for of_address in found.values() for warning in of_address]


async def warnings_by_address(queries: Queries, takers: Mapping[Lease, str]) -> dict[Lease, list[str]]:
    """Return the `warnings` of the addresses that have any. `takers` names the host that takes each."""
    rivals = [
        rival
        for rival in await contests.list_conflicting_hosts(queries, takers)
        if rival.node_id != takers[rival.prefix]
    ]
    if not rivals:
        return {}
    needed = capabilities.INSTANCE_CONTESTED_ADDRESSES
    node_ids = sorted(set(takers.values()))
    hosts = await capacity.hosts(queries, node_ids=node_ids, label_keys=[capabilities.LABEL_PREFIX + needed])
    too_old = {host.node_id for host in hosts if missing_capability(host, [needed])}
    found: dict[Lease, list[str]] = {}
    for rival in rivals:
        why, fix = "it had taken the address by force too", "shut down its BGP sessions or ports on the switch"
        if (taker := takers[rival.prefix]) in too_old:
            why, fix = f"the bcd of {taker} is too old to override that", f"{fix}, or upgrade {taker}"
        # `rival.contests`: the rival has overridden an earlier host itself, so its announcement is as strong as the new
        # one.
        if taker in too_old or rival.contests:
            problem = f"{rival.node_id} may still announce {floating.address_in(rival.prefix)}, and {why}"
            found.setdefault(rival.prefix, []).append(f"{problem}: turn {rival.node_id} off, or {fix}")
    return found
