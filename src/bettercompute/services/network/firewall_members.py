"""Attach named firewalls to an instance, and update members' specs when one changes. See docs/vms/firewall.md.

Locks are taken in this order: the customer, its firewalls, and the hosts by id.

A *member* is an instance to which the firewall is attached. Its spec contains a copy of the firewall's rules.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import owners
from bettercompute.services.instances import editing, guards
from bettercompute.services.instances.editing import Asker
from bettercompute.store import firewalls as stored
from bettercompute.store import instance_workflows, instances
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.text.quoting import shown
from bettercompute.vms import changes, handover
from bettercompute.vms.changes import Settings
from bettercompute.vms.network import firewalls, inbound
from bettercompute.vms.network.firewalls import Firewall
from bettercompute.vms.network.inbound import InboundChange
from bettercompute.vms.states import State
from bettercompute.workflows.data import MoveData
from bettercompute.workflows.move import CANCELLED

__all__: list[str] = []


class Edit(NamedTuple):
    """A member, and the spec that it gets."""

    held: Instance
    """The member as it is stored now."""
    entry: messages.InstanceSpec


async def lock_owner_and_firewalls(transaction: Transaction, owner: str) -> int:
    """Lock an owner and its firewalls, before any host. Return the database's time in milliseconds."""
    await owners.hold(transaction, owner)
    return await stored.lock(transaction, owner)


def with_full_firewall_list(settings: Settings, entry: messages.InstanceSpec) -> Settings:
    """Return settings in which the firewalls to add and remove are resolved into the full list.

    The caller has locked the spec `entry`, so neither of two concurrent requests undoes the other's change.
    """
    if not settings.add_firewalls and not settings.remove_firewalls:
        return settings
    if settings.firewalls is not None or settings.allow is not None:
        problem = "firewalls cannot be added or removed by a request that replaces all firewalls or rules"
        raise refuse(Reason.BAD_REQUEST, problem, fix="choose one")
    names, allow = firewalls.plan_membership_change(
        entry, add=settings.add_firewalls or (), remove=settings.remove_firewalls or ()
    )
    return replace(settings, firewalls=names, allow=allow)


async def attach(
    queries: Queries,
    entry: messages.InstanceSpec,
    names: Sequence[str] | None,
    *,
    had: Sequence[messages.InstanceFirewall] = (),
) -> None:
    """Give a spec the firewalls with these names or ids, if any. Call `lock_owner_and_firewalls` first.

    `had` are the copies in the previous spec. Such a copy is kept if the database has lost that version.
    """
    copies = []
    for name in map(str.lower, names or ()):
        found = next(iter(await stored.named(queries, name, owner=entry.owner)), None)
        id_or_name = name if found is None else found.firewall_id
        previous_copy = next((copy for copy in had if id_or_name in (copy.firewall_id, copy.name)), None)
        # Keep a copy that is up to date, or whose firewall or version a restored database has lost.
        if previous_copy is not None and (found is None or previous_copy.changed_at_ms >= found.changed_at_ms):
            copies.append(previous_copy)
            continue
        if found is None:
            raise not_found_error(name, owner=entry.owner)
        [usage] = await stored.uses(queries, [found])
        if usage.is_outdated:
            raise outdated_error(found)
        if previous_copy is None and usage.members >= firewalls.MEMBERS_MAX:
            problem = f"firewall {found.name} has {firewalls.MEMBERS_MAX} instances, which is the limit"
            raise conflict(Code.LIMIT_REACHED, problem, "add another firewall with the same rules")
        copies.append(found.copy)
    if copies:
        firewalls.set_firewalls(entry, copies)


async def update_outdated_copies(queries: Queries, spec: messages.InstanceSpec) -> None:
    """Give a spec the changes of its firewalls that have yet to reach it.

    An instance that leaves its firewalls keeps their inbound rules, and no update would find it afterwards.
    """
    current = await stored.get_many(queries, list(firewalls.memberships(spec)), owner=spec.owner)
    if newer := [firewall for firewall in current if firewalls.has_outdated_copy(spec, firewall)]:
        firewalls.update_firewall_copies(spec, *newer)


async def update_rules_to_keep(queries: Queries, spec: messages.InstanceSpec, settings: Settings) -> None:
    """Call `update_outdated_copies` if these settings will make the firewalls' rules the instance's own."""
    detaches_all = settings.firewalls is not None and not settings.firewalls  # None leaves the firewalls as they are
    if detaches_all and settings.allow is None:
        await update_outdated_copies(queries, spec)


async def preview(queries: Queries, instance: Instance, settings: Settings) -> InboundChange:
    """Return what setting an instance's rules or firewalls would open and close, or refuse as that request would."""
    spec = messages.InstanceSpec.FromString(instance.entry.SerializeToString())
    settings = with_full_firewall_list(settings, spec)
    await update_rules_to_keep(queries, spec, settings)
    changes.apply(spec, instance.state, settings, volume_id=str)  # a preview needs no ids for new volumes
    await attach(queries, spec, settings.firewalls, had=instance.entry.firewalls)
    return inbound.change_of(instance.entry, spec)


async def list_members(queries: Queries, firewall_id: str, *, owner: str) -> list[Instance]:
    """Return the members of a firewall, by name."""
    listed = await stored.members(queries, firewall_id, owner=owner)
    found = await instances.get_many(queries, [member.instance_id for member in listed])
    members = (
        member for member in found if member.entry.owner == owner and firewall_id in firewalls.memberships(member.entry)
    )
    return sorted(members, key=lambda member: member.entry.name)


def build_updated_member_spec(
    held: Instance, firewall: Firewall, others: Sequence[Firewall], *, now_ms: int
) -> messages.InstanceSpec:
    """Return a member's spec with this version of `firewall`, or refuse.

    The spec also gets each firewall in `others` that is newer than the spec's copy of it.
    """
    # As after any change, a guest that has turned itself off counts as stopped.
    state = messages.INSTANCE_STATE_STOPPED if held.state is State.OFF else held.entry.state
    spec = handover.later(held.entry, now_ms=now_ms, state=state)
    newer_others = [other for other in others if firewalls.has_outdated_copy(spec, other)]
    firewalls.update_firewall_copies(spec, firewall, *newer_others)
    if spec.HasField("move"):  # a live migration is under way
        _check_may_abort_migration(held, firewall)
        spec.move.cancelled = True  # the new host has the old rules, so it must not get the guest
    return spec


async def write(asker: Asker, transaction: Transaction, edits: Sequence[Edit], *, firewall: Firewall) -> None:
    """Store the specs of locked members.

    Suspended and busy members are written too. Otherwise one such member would block the whole update, and so keep a
    port open on all other members.
    """
    # `CANNOT_WAIT` skips the checks for an unfinished import, a running workflow and the size of the spec.
    asker = editing.make_system_caller(asker.context, asker.name, why=asker.why, overrules=guards.CANNOT_WAIT)
    for held, spec in edits:
        cancels_migration = spec.move.cancelled and not held.entry.move.cancelled
        if cancels_migration and (workflow := await instance_workflows.running(transaction, held.instance_id)):
            message = f"{asker.name} has removed a rule of firewall {firewall.name}, which cancels a live migration"
            data = replace(MoveData.of(workflow.data), reason=CANCELLED, message=message)
            await instance_workflows.update(transaction, workflow.with_data(data))
    changes_by_id = await editing.write_many(asker, transaction, edits)
    for held, spec in edits:
        if changed := changes_by_id[held.instance_id]:
            details = {"firewall": firewall.name, **changed}
            await editing.record(asker, transaction, spec, node_id=held.node_id, verb="firewall", details=details)


def not_found_error(name: str, *, owner: str | None) -> Refused:
    """Return the refusal of a name or an id that no firewall of an owner has. None: of any owner."""
    whose = "there is"
    if owner is not None:
        whose = f"{shown(owner)} has" if owner else "instances without an owner have"
    return refuse(
        Reason.NOT_FOUND,
        f"{whose} no firewall {shown(name)}",
        fix="`better-compute firewalls list` shows them, and `firewalls add` adds one",
        for_customer=f"you have no firewall {shown(name)}: check its name",
    )


def outdated_error(firewall: Firewall) -> Refused:
    """Return the refusal to use a firewall whose rules are older than those of a member."""
    problem = f"the database was restored, and has forgotten a change of firewall {firewall.name}"
    return conflict(Code.DATABASE_RESTORED, problem, "see `better-compute recovery list`")


def _check_may_abort_migration(held: Instance, firewall: Firewall) -> None:
    """Refuse a firewall change during a live migration, unless it removes a rule.

    A host aborts a live migration for any newer spec, and only closing a port is urgent enough for that.
    """
    previous = firewalls.find_copy(held.entry, firewall.firewall_id)
    if previous is None:
        return
    if not firewalls.has_removed_rule(previous, firewall) and not held.entry.move.cancelled:
        problem = f"instance {held.entry.name} has firewall {firewall.name}, and is being migrated live"
        fix = f"wait, or run `better-compute instances move {held.entry.name} --cancel`"
        raise conflict(Code.INSTANCE_BUSY, problem, fix, customer_fix="try again in a few minutes")
