"""Add, remove and join spread groups. See docs/vms/spread-groups.md.

Host locks keep the members of a group on different hosts: a member is placed on a host only under that host's lock, and
the group's hosts are read again under the lock.

A *spread group* is a set of one customer's instances that should not share a host. In a *soft* group they may if
necessary.
"""

from __future__ import annotations

from dataclasses import replace

from bettercompute.capacity.placement import Demand
from bettercompute.protocol.messages import InstanceSpec, InstanceSpreadGroup
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, Reason, conflict, refuse
from bettercompute.services import owners
from bettercompute.services.instances.rights import Asker
from bettercompute.store import spread_groups as stored
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.spread_groups import SpreadGroup
from bettercompute.text.quoting import shown
from bettercompute.vms import entries, labels, spread
from bettercompute.vms.spread import GROUPS_MAX, MEMBERS_MAX, SpreadGroupPlacement

__all__: list[str] = []


async def add(
    asker: Asker, transaction: Transaction, *, owner: str, name: str = "", title: str = "", soft: bool = False
) -> SpreadGroup:
    """Add an empty group. An empty `name` is derived from the title, which need not be unique."""
    entries.check_owner(owner)
    title = labels.TitleAndLabels(title=title).title  # the constructor validates it
    ids = asker.context.world.ids
    if name and not spread.is_name(name):
        fix = "use one line of up to 64 characters without a slash, and not the word none"
        raise refuse(Reason.BAD_REQUEST, f"{shown(name)} cannot be the name of a spread group", fix=fix)
    await owners.admit(transaction, owner)  # locks the customer, and refuses one who may get nothing new
    await stored.lock_owner(transaction, owner)
    taken = [existing.name for existing in await stored.page(transaction, owner=owner, page_size=GROUPS_MAX)]
    if name in taken:
        raise conflict(Code.NAME_TAKEN, f"a spread group is already named {name}", "choose another name")
    if len(taken) >= GROUPS_MAX:
        raise conflict(Code.LIMIT_REACHED, f"{GROUPS_MAX} spread groups exist, which is the limit", "remove one first")
    derived = labels.generate_candidate_names(title, noun="group", random_bytes=ids.random_bytes)
    name = name or next(candidate for candidate in derived if spread.is_name(candidate) and candidate not in taken)
    group = SpreadGroup(group_id=ids.uuid7(), owner=owner, name=name, title=title, soft=soft)
    await stored.insert(transaction, group)
    await _record(asker, transaction, group, "spread-group.add")
    return group


async def remove(asker: Asker, transaction: Transaction, group: SpreadGroup) -> None:
    """Remove an empty group."""
    await lock_owner_and_groups(transaction, group.owner)
    if members := await stored.members(transaction, [group.group_id]):
        problem = f"spread group {group.name} still has {', '.join(member.name for member in members)}"
        fix = "first run `better-compute instances set NAME --spread-group none` for each"
        raise conflict(Code.IN_USE, problem, fix, customer_fix="first take them out of it")
    if await stored.delete(transaction, group.group_id):
        await _record(asker, transaction, group, "spread-group.remove")


async def find(queries: Queries, name: str, *, owner: str | None) -> SpreadGroup:
    """Return the group with this id, or the only one of this name."""
    found = await stored.named(queries, name, owner=owner)
    if not found:
        problem = f"{f'{owner} has' if owner else 'there is'} no spread group {shown(name)}"
        fix = "`better-compute spread-groups list` shows them"
        if owner == "":
            problem, fix = f"{problem} without an owner", "a customer's group takes only VMs with the same --owner"
        raise refuse(Reason.NOT_FOUND, problem, fix=fix, customer_fix="check its name, or add it first")
    is_id = found[0].group_id == name
    if len(found) > 1 and not is_id:
        fix = "add --owner, or give its id" if owner is None else "give its id"
        raise conflict(Code.NAME_AMBIGUOUS, f"several spread groups are named {shown(name)}", fix)
    return found[0]


async def lock_owner_and_groups(transaction: Transaction, owner: str) -> None:
    """Take the locks that `join` needs. Take them before any host's lock."""
    await owners.hold(transaction, owner)
    await stored.lock_owner(transaction, owner)


async def join(queries: Queries, entry: InstanceSpec, name: str, *, node_id: str = "") -> None:
    """Put a spec into a group of its owner, or with an empty name into none. `node_id` is its locked host, if any."""
    if not name:
        entry.ClearField("spread_group")
        return
    group = await find(queries, name, owner=entry.owner)
    if group.group_id == entry.spread_group.group_id:
        return
    if len(await stored.members(queries, [group.group_id])) >= MEMBERS_MAX:
        problem = f"spread group {group.name} has {MEMBERS_MAX} instances, which is the limit"
        raise conflict(Code.LIMIT_REACHED, problem, "use another group")
    if node_id and not group.soft and node_id in await stored.hosts(queries, group.group_id, without=entry.instance_id):
        problem = f"{entry.name} shares its host with a member of spread group {group.name}"
        fix = f"first run `better-compute instances move {entry.name}`"
        raise conflict(Code.WRONG_STATE, problem, fix, customer_fix=f"{ASK_PROVIDER} to migrate it")
    entry.spread_group.CopyFrom(
        InstanceSpreadGroup(group_id=group.group_id, name=group.name, title=group.title, soft=group.soft)
    )


async def avoid_group_hosts(queries: Queries, entry: InstanceSpec, needed: Demand, *, is_down: bool = False) -> Demand:
    """Narrow `needed` to the hosts without another group member. A VM that `is_down` may share one if it must."""
    if not (group_id := entry.spread_group.group_id):
        return needed
    group_hosts = await stored.hosts(queries, group_id, without=entry.instance_id)
    may_share_host = entry.spread_group.soft or is_down
    return replace(needed, spread=SpreadGroupPlacement(group_id, entry.instance_id, may_share_host, group_hosts))


async def adopt(transaction: Transaction, entry: InstanceSpec) -> None:
    """Bring back the group of a reported spec, if a restored database lacks it."""
    reported, owner = entry.spread_group, entry.owner
    if reported.group_id and len(await stored.page(transaction, owner=owner, page_size=GROUPS_MAX)) < GROUPS_MAX:
        group = SpreadGroup(
            group_id=reported.group_id, owner=owner, name=reported.name, title=reported.title, soft=reported.soft
        )
        await stored.insert(transaction, group)


async def _record(caller: Asker, queries: Queries, group: SpreadGroup, action: str) -> None:
    target, details = f"spread-group/{group.name}", {"owner": group.owner, "soft": group.soft}
    await caller.context.record(queries, actor=caller.name, action=action, target=target, details=details)
