"""Add, change, remove and recover named firewalls. See docs/vms/firewall.md.

A *member* is an instance to which a firewall is attached. Its spec has a *copy* of the rules, whose `changed_at_ms` is
the version. A firewall's `sources` are the firewalls that its rules name as allowed senders. An `Asker` is the caller
of a request. `firewall.copy` is the copy that members should have, and `member.entry` is a member's spec.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from bettercompute.errors import Refused
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import owners
from bettercompute.services.instances.editing import Asker
from bettercompute.services.migration import relocation
from bettercompute.services.network import firewall_members, firewall_sources, firewall_updates
from bettercompute.store import firewalls as stored
from bettercompute.store import recovery, reserved_addresses
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.firewall_sources import record_member_changes
from bettercompute.store.instances import Instance
from bettercompute.text.quoting import shown
from bettercompute.vms import entries, labels
from bettercompute.vms.network import firewalls, rules
from bettercompute.vms.network.firewalls import Change, Firewall
from bettercompute.vms.network.inbound import InboundChange

__all__: list[str] = []


class Changed(NamedTuple):
    """A firewall after a request, and the members whose open ports that changes."""

    firewall: Firewall
    changes: Sequence[InboundChange]


async def find(queries: Queries, text: str, *, owner: str | None) -> Firewall:
    """Return an owner's firewall with this name or id. Without an owner, the match must be unique."""
    found = await stored.named(queries, text.lower(), owner=owner)
    if len(found) > 1:
        raise conflict(Code.NAME_AMBIGUOUS, f"several owners have a firewall {found[0].name}", "add --owner")
    if found:
        return found[0]
    # Do not answer `not-found` for a firewall that a restore has lost: an API client would create a replacement,
    # although its instances still have the original.
    exists_for_any_owner = bool(await stored.named(queries, text.lower(), owner=None))
    if not exists_for_any_owner and await stored.members(queries, text, owner=owner):
        raise _forgotten_error(text)
    raise firewall_members.not_found_error(text, owner=owner)


async def check_complete(queries: Queries, *, owner: str | None) -> None:
    """Refuse while a restored database lacks a firewall that one of an owner's instances has."""
    if owner is None:
        raise refuse(Reason.BAD_REQUEST, "only one owner's list can be checked for completeness", fix="name the owner")
    if firewall_id := await stored.find_missing_firewall_id(queries, owner=owner):
        raise _forgotten_error(firewall_id)


async def add(asker: Asker, transaction: Transaction, wanted: Change, *, owner: str) -> Firewall:
    """Store a firewall as `wanted` describes it. Without a name, it gets one that is derived from its title."""
    owner = asker.owner or owner  # a caller that is bound to a customer cannot choose another
    entries.check_owner(owner)
    await owners.admit(transaction, owner)  # locks the customer, and refuses a suspended or removed one
    now_ms = await stored.lock(transaction, owner)
    wanted = replace(wanted, name=wanted.name or await _derive_name(asker, transaction, wanted.title, owner=owner))
    empty = Firewall(firewall_id=asker.context.world.ids.uuid7(), owner=owner, name="", created_at_ms=now_ms)
    firewall = firewalls.apply_change(empty, wanted, now_ms=now_ms)
    await _check_name_is_free(transaction, firewall)
    await firewall_sources.check_exist(transaction, firewall.sources - {firewall.name}, owner=owner)
    if await stored.count(transaction, owner) >= firewalls.PER_OWNER_MAX:
        problem = f"a customer can have {firewalls.PER_OWNER_MAX} firewalls"
        raise conflict(Code.LIMIT_REACHED, problem, "remove one first")
    await stored.put(transaction, firewall)
    await _record(asker, transaction, firewall, "add")
    return firewall


async def change(
    asker: Asker, transaction: Transaction, firewall: Firewall, asked: Change, *, dry_run: bool = False
) -> Changed:
    """Change a firewall, unless a member cannot take the new rules. A dry run locks no host, and writes nothing."""
    before, now_ms = await _lock_and_reread(asker, transaction, firewall)
    after = firewalls.apply_change(before, asked, now_ms=now_ms)
    await _check_name_is_free(transaction, after)
    members = await firewall_members.list_members(transaction, before.firewall_id, owner=before.owner)
    # A member has a newer version than the database, which must have been restored.
    if _newest_version_ms(members, before.firewall_id) > before.changed_at_ms:
        raise firewall_members.outdated_error(before)
    to_update = [member for member in members if firewalls.has_differing_copy(member.entry, after)]
    await _check_hosts_can_filter(transaction, after, to_update)
    await _check_sources(transaction, to_update, before=before, after=after)
    changes = await firewall_updates.check(transaction, after, to_update)
    affects_specs = bool(to_update) or after.copy != before.copy
    if affects_specs:
        await _check_hosts_have_reported(transaction)
    if not dry_run and (affects_specs or after != before):
        await stored.put(transaction, after)
        await firewall_updates.begin(asker, transaction, after, to_update)
        await _record(asker, transaction, after, "set", before=_audit_values(before), members=len(to_update))
    return Changed(after, changes)


async def remove(asker: Asker, transaction: Transaction, firewall: Firewall) -> None:
    """Remove a firewall that no instance has."""
    firewall, _ = await _lock_and_reread(asker, transaction, firewall)
    if members := await stored.members(transaction, firewall.firewall_id, owner=firewall.owner):
        more = f" and {len(members) - 1} more" if len(members) > 1 else ""
        problem = f"firewall {firewall.name} is attached to {members[0].name}{more}"
        fix = "give them other firewalls with `better-compute instances set NAME --firewall`, or delete them"
        raise conflict(Code.IN_USE, problem, fix, customer_fix="detach it first")
    if address := await reserved_addresses.with_firewall(transaction, firewall.firewall_id, owner=firewall.owner):
        problem = f"the private address {address} is reserved with firewall {firewall.name}"
        raise conflict(Code.IN_USE, problem, "first remove that reservation")
    await reserved_addresses.forget_firewall(transaction, firewall.firewall_id, owner=firewall.owner)
    await _check_hosts_have_reported(transaction)
    await firewall_sources.check_unreferenced(transaction, firewall)
    await stored.delete(transaction, firewall.firewall_id)
    await _record(asker, transaction, firewall, "remove")


async def recover(
    asker: Asker, transaction: Transaction, firewall_id: str, *, owner: str | None, name: str | None = None
) -> Changed:
    """After a database restore, store the newest version of a firewall under its id, and give it to all members.

    That version may come from a host, and root on a host can report any rules. So only the provider requests this.
    """
    if asker.is_customer:
        raise refuse(Reason.ACCESS_DENIED, "only support can recover a firewall", code=Code.PROVIDER_ONLY)
    owner = await _owner_of(transaction, firewall_id, asked=owner)
    now_ms = await firewall_members.lock_owner_and_firewalls(transaction, owner)
    known = next(iter(await stored.named(transaction, firewall_id, owner=None)), None)
    members = await firewall_members.list_members(transaction, firewall_id, owner=owner)
    if not members or (known is not None and known.owner != owner):
        raise firewall_members.not_found_error(firewall_id, owner=owner)
    await _check_hosts_have_reported(transaction)
    before = known or Firewall(firewall_id=firewall_id, owner=owner, name="", created_at_ms=now_ms)
    copies = (copy for member in members if (copy := firewalls.find_copy(member.entry, firewall_id)))
    newest = max([before.copy, *copies], key=lambda copy: copy.changed_at_ms)
    rules_without_descriptions = [(text, None) for text in newest.allow]
    wanted = Change(name=name or newest.name, title=newest.title, rules=rules_without_descriptions)
    # Take the outbound rules from the newest copy too, and keep the descriptions that the database knows.
    before = replace(before, outbound={text: before.outbound.get(text, "") for text in firewalls.outbound_of(newest)})
    # Never take the version from a host: it could report the highest possible one, which no later change could exceed.
    after = firewalls.with_next_version(firewalls.apply_change(before, wanted, now_ms=now_ms), now_ms=now_ms)
    await _check_name_is_free(transaction, after)
    changes = await firewall_updates.check(transaction, after, members)
    await stored.put(transaction, after)
    await firewall_updates.begin(asker, transaction, after, members)
    # One member is enough to update all hosts whose rules name this firewall as a source.
    await record_member_changes(transaction, [members[0].instance_id])
    await _record(asker, transaction, after, "recover", before=known and _audit_values(known), members=len(members))
    return Changed(after, changes)


async def _lock_and_reread(caller: Asker, transaction: Transaction, firewall: Firewall) -> tuple[Firewall, int]:
    """Lock a firewall's owner, and return the firewall as it is then and the time in milliseconds."""
    owner = caller.owner or firewall.owner
    customer = await owners.hold(transaction, owner)
    if caller.is_customer:
        owners.check_active(customer)
    now_ms = await stored.lock(transaction, owner)
    return await find(transaction, firewall.firewall_id, owner=owner), now_ms


async def _owner_of(queries: Queries, firewall_id: str, *, asked: str | None) -> str:
    """Return the one owner whose instances have this firewall. `asked` limits the search to one owner."""
    claimed = sorted({member.owner for member in await stored.members(queries, firewall_id, owner=asked)})
    if not claimed:
        problem = f"no instance has a firewall with the id {shown(firewall_id)}"
        raise refuse(Reason.NOT_FOUND, problem, fix="`better-compute recovery list` shows those to recover")
    if len(claimed) > 1:
        raise conflict(Code.NAME_AMBIGUOUS, f"instances of several owners have firewall {firewall_id}", "add --owner")
    return claimed[0]


async def _derive_name(caller: Asker, queries: Queries, title: str | None, *, owner: str) -> str:
    names = labels.generate_candidate_names(
        title or "", noun="firewall", random_bytes=caller.context.world.ids.random_bytes
    )
    while True:
        if firewalls.is_name(name := next(names)) and not await stored.named(queries, name, owner=owner):
            return name


async def _check_name_is_free(queries: Queries, firewall: Firewall) -> None:
    others = await stored.named(queries, firewall.name, owner=firewall.owner)
    if any(other.firewall_id != firewall.firewall_id for other in others):
        raise conflict(Code.NAME_TAKEN, f"there is a firewall {firewall.name} already", "choose another name")


async def _check_hosts_can_filter(queries: Queries, firewall: Firewall, members: Sequence[Instance]) -> None:
    copy = firewall.copy
    if rules.needs_rule_protocols_capability(
        messages.NetworkPolicy(ingress=rules.ingress(copy.allow), egress=rules.ingress(copy.allow_out))
    ):
        missing_requirement = "filters neither by protocol number nor by ICMP type"
        await _check_hosts_have_capability(queries, members, capabilities.INSTANCE_RULE_PROTOCOLS, missing_requirement)


async def _check_hosts_have_capability(
    queries: Queries, members: Sequence[Instance], capability: str, missing_requirement: str
) -> None:
    one_member_by_host = {member.node_id: member for member in members}
    for member in one_member_by_host.values():
        await relocation.check_claims(queries, member, capability, missing_requirement)


async def _check_sources(queries: Queries, members: Sequence[Instance], *, before: Firewall, after: Firewall) -> None:
    """Refuse to rename a firewall that a rule names, and a new source that is unknown or that a host cannot apply."""
    if after.name != before.name:
        if before.name in after.sources:
            raise conflict(Code.IN_USE, f"firewall {before.name} has a rule with its name", "remove that rule first")
        await firewall_sources.check_unreferenced(queries, before)
    if added := after.sources - before.sources:
        await firewall_sources.check_exist(queries, added - {after.name}, owner=after.owner)
        missing_requirement = "takes no rule that names a firewall"
        await _check_hosts_have_capability(
            queries, members, capabilities.INSTANCE_FIREWALL_SOURCES, missing_requirement
        )


async def _check_hosts_have_reported(queries: Queries) -> None:
    """Refuse while a host may have members or newer specs that a restored database has forgotten."""
    topic = recovery.Topic.CHANGES
    is_unconfirmed_since_restore = topic in await recovery.doubts(queries)
    if is_unconfirmed_since_restore and await recovery.unaccounted_hosts(queries, at_most=1, topic=topic):
        problem = "the database was restored, and some hosts have not reported the firewalls of their instances"
        fix = "wait for them, or let an admin see `better-compute recovery list`"
        raise conflict(Code.DATABASE_RESTORED, problem, fix)


def _forgotten_error(firewall_id: str) -> Refused:
    problem = f"the database was restored, and has forgotten firewall {firewall_id}"
    return conflict(Code.DATABASE_RESTORED, problem, "see `better-compute recovery list`")


def _newest_version_ms(members: Sequence[Instance], firewall_id: str) -> int:
    return max((firewalls.memberships(member.entry)[firewall_id] for member in members), default=0)


def _audit_values(firewall: Firewall) -> Mapping[str, Any]:
    """Return the settings of a firewall for the audit log."""
    values = {"name": firewall.name, "description": firewall.description, "rules": list(firewall.rules)}
    optional = {"title": firewall.title, "labels": dict(firewall.labels)}
    outbound = {"outbound_rules": list(firewall.outbound)} if firewall.copy.limits_outbound else {}
    return {**values, **{key: value for key, value in optional.items() if value}, **outbound}


async def _record(caller: Asker, queries: Queries, firewall: Firewall, verb: str, **details: Any) -> None:
    await caller.context.record(
        queries,
        actor=caller.name,
        action=f"firewall.{verb}",
        target=f"firewall/{firewall.name}",
        why=caller.why,
        details={"firewall_id": firewall.firewall_id, "owner": firewall.owner, **_audit_values(firewall), **details},
    )
