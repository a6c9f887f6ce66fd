"""Bring a firewall's change to its members, without holding any host's lock for long.

The request validates all members without locking their hosts, and writes their specs itself only if they are few.
Otherwise the instances controller writes the members on a few hosts in each run, so other customers never wait for the
whole update. Neither a dispatch pause nor a token's revocation stops an accepted update, because the members would be
left with different rules.

A *member* is an instance to which the firewall is attached; its spec has a *copy* of one version of the rules.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Final

from bettercompute.errors import Refused
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, conflict, stale_read
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import guards
from bettercompute.services.instances.editing import Asker
from bettercompute.services.network import firewall_members
from bettercompute.services.network.firewall_members import Edit
from bettercompute.store import capacity, controller_runs, instances, query_plans
from bettercompute.store import firewalls as stored
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.vms import sections
from bettercompute.vms.network import firewalls, inbound
from bettercompute.vms.network.firewalls import Firewall
from bettercompute.vms.network.inbound import InboundChange

__all__: list[str] = []

MEMBERS_AT_ONCE: Final = 10
# More hosts per step share the fixed cost of a controller run, but delay other customers: starting an instance may wait
# for two runs.
HOSTS_PER_STEP: Final = 8
MEMBERS_PER_STEP: Final = 24
RETRY_MS: Final = 5_000
_CHECKED_AT_ONCE: Final = 25
# An accepted change that removes a rule may take this much of the space that a host's spec reserves for access.
_RESERVE_FOR_REMOVALS_BYTES: Final = guards.RESERVED_FOR_ACCESS_BYTES // 2


class _Planner:
    """Builds the next specs of members, and counts their growth against the size limit of each host's spec."""

    def __init__(
        self, firewall: Firewall, others: Sequence[Firewall], bytes_by_host: dict[str, int], *, now_ms: int
    ) -> None:
        self._firewall = firewall
        self._other_firewalls = others
        self._bytes_by_host = bytes_by_host
        self._now_ms = now_ms

    @classmethod
    async def read(cls, queries: Queries, firewall: Firewall, members: Sequence[Instance]) -> _Planner:
        # Read the members' other firewalls too. A pending update of one may remove rules, without which a member would
        # exceed the limit of rules.
        other_ids = {key for member in members for key in firewalls.memberships(member.entry)} - {firewall.firewall_id}
        others = await stored.get_many(queries, sorted(other_ids), owner=firewall.owner)
        bytes_by_host = await instances.weights_of_hosts(queries, sorted({member.node_id for member in members}))
        return cls(firewall, others, bytes_by_host, now_ms=await controller_runs.now_ms(queries))

    def edit(self, held: Instance, *, from_reserve_bytes: int = 0) -> Edit:
        """Return a member's next spec, or refuse if it cannot take it."""
        spec = firewall_members.build_updated_member_spec(
            held, self._firewall, self._other_firewalls, now_ms=self._now_ms
        )
        added = max(0, spec.ByteSize() - held.entry.ByteSize())
        bytes_max = sections.HOST_BYTES_MAX - guards.RESERVED_FOR_ACCESS_BYTES + from_reserve_bytes
        if added and self._bytes_by_host[held.node_id] + added > bytes_max:
            raise conflict(
                Code.LIMIT_REACHED,
                f"the spec of node {held.node_id}, which has instance {spec.name}, holds no more rules",
                "use fewer rules, or migrate some of its instances",
                for_customer=f"instance {spec.name} can get no more rules: use fewer, or {ASK_PROVIDER}",
            )
        self._bytes_by_host[held.node_id] += added
        return Edit(held, spec)

    def edit_accepted(self, held: Instance) -> Edit:
        """Return a member's next spec for a change that was accepted earlier. Only added rules wait for space.

        If the new version does not fit, the member loses the removed rules and keeps its old version, so it stays due.
        """
        copy = firewalls.find_copy(held.entry, self._firewall.firewall_id)
        if copy is None or not firewalls.has_removed_rule(copy, self._firewall):
            return self.edit(held)
        with contextlib.suppress(Refused):
            return self.edit(held, from_reserve_bytes=_RESERVE_FOR_REMOVALS_BYTES)
        # Even the reserve is too small for the added rules, so only close the removed ones.
        remaining = firewalls.without_removed_rules(copy, self._firewall)
        return Edit(held, firewall_members.build_updated_member_spec(held, remaining, (), now_ms=self._now_ms))


async def check(queries: Queries, firewall: Firewall, members: Sequence[Instance]) -> list[InboundChange]:
    """Refuse a version of a firewall that one of these members cannot take.

    Return the change of each member whose open ports it affects.
    """
    planner = await _Planner.read(queries, firewall, members)
    changes = []
    for count, member in enumerate(members, start=1):
        next_spec = planner.edit(member).entry  # refuses if the member cannot take the version
        change = inbound.change_of(member.entry, next_spec)
        if set(change.before.open) != set(change.after.open) or change.before.published != change.after.published:
            changes.append(change)
        if count % _CHECKED_AT_ONCE == 0:
            # Hundreds of members with many rules take seconds. This dummy query lets other requests run, and keeps
            # PostgreSQL from ending the transaction as idle.
            await controller_runs.now_ms(queries)
    return changes


async def begin(asker: Asker, transaction: Transaction, firewall: Firewall, members: Sequence[Instance]) -> None:
    """Give a version that was just stored to the members that lack it: at once, or through the controller."""
    at_once = members
    if len(members) > MEMBERS_AT_ONCE:
        # Leave the members with an older copy to the controller, which finds only those. Write the others now: their
        # copy can differ without being older, because after a database restore a host may have reported any version.
        at_once = [member for member in members if not firewalls.has_outdated_copy(member.entry, firewall)]
    if node_ids := sorted({member.node_id for member in at_once}):
        await capacity.lock(transaction, node_ids=node_ids)
        current = await instances.get_many(transaction, [member.instance_id for member in at_once])
        if moved := next((member for member in current if member.node_id not in node_ids), None):
            raise stale_read(f"instance {moved.entry.name} has just been migrated")
        planner = await _Planner.read(transaction, firewall, current)
        edits = [planner.edit(member) for member in current if firewalls.has_differing_copy(member.entry, firewall)]
        await firewall_members.write(asker, transaction, edits, firewall=firewall)
    if len(at_once) < len(members):
        await stored.begin_update(transaction, firewall, asked_by=asker.name, why=asker.why)


async def take_step(context: ServiceContext, transaction: Transaction, firewall_id: str) -> None:
    """Update a few members on a few hosts.

    It does not lock the customer, because the customer's own requests could then keep the controller waiting.
    """
    await query_plans.use_generic(transaction)
    host_by_due_member = await stored.due_members(transaction, firewall_id, at_most=MEMBERS_PER_STEP)
    node_ids = list(dict.fromkeys(host_by_due_member.values()))[:HOSTS_PER_STEP]
    await capacity.lock(transaction, node_ids=node_ids)
    if (update := await stored.update_of(transaction, firewall_id)) is None:
        return  # the update has ended meanwhile
    due = await instances.get_many(transaction, list(host_by_due_member))
    members = [member for member in due if member.node_id in node_ids]
    planner = await _Planner.read(transaction, update.firewall, members)
    edits = []
    for member in members:
        # After a database restore, a new spec would override changes that the member's host has yet to report.
        awaits_host_report = member.outdated
        if firewalls.has_outdated_copy(member.entry, update.firewall) and not awaits_host_report:
            with contextlib.suppress(Refused):  # a live migration has begun since the request, or the host is full
                edits.append(planner.edit_accepted(member))
    caller = Asker(context=context, name=update.asked_by, why=update.why)
    await firewall_members.write(caller, transaction, edits, firewall=update.firewall)
    if skipped := {member.instance_id for member in members} - {member.instance_id for member, _ in edits}:
        await stored.postpone_members(transaction, firewall_id, sorted(skipped), after_ms=RETRY_MS)
    if host_by_due_member:
        await stored.continue_update(transaction, firewall_id)
    else:  # the store keeps the update while postponed members still lack the version
        await stored.end_update(transaction, update.firewall)
