"""List the decisions that an operator must make after a database restore, and block unsafe sales until then.

A *topic* is an area in which the database may be out of date, such as addresses or bookings. It stays in *doubt* until
it is confirmed. A *hold* pauses sales or work meanwhile. The *lost time* is the period that a restore has lost, and the
*tail* is the period that a failover may have lost. A record is *adopted* when the database takes it from a host's
report. See docs/operate/recovery.md.

PostgreSQL begins a new *timeline* at a failover or a point-in-time recovery. The holds that this sets can end without
an operator. An *unaccounted* host has not reported its instances since the restore. Each `_about_*` function builds the
decisions of one kind.
"""

from __future__ import annotations

import shlex
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Final

from bettercompute.billing.meters import Kind
from bettercompute.models.times import rfc3339
from bettercompute.object_storage import Store
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import network_claims
from bettercompute.services.context import ServiceContext
from bettercompute.services.ledger import days
from bettercompute.services.ledger.lost_time import command_for, describe_unpriced_instances, format_span
from bettercompute.store import (
    conditions,
    customers,
    database_rollbacks,
    doctor,
    firewalls,
    instances,
    intervals,
    ledger,
    lost_tail,
    lost_time,
    machines,
    pools,
    recovery,
    stores,
    webhooks,
)
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.intervals import Adopted
from bettercompute.store.lost_time import Cost, ForgottenVersion, LostTime
from bettercompute.store.machines import MachineSummary
from bettercompute.store.recovery import DuplicateName, LostSuspension, Topic, WaitingWork
from bettercompute.text.quoting import shown
from bettercompute.vms.network.firewalls import find_copy

__all__ = ["LISTED_MAX", "Choice", "Decision", "check_addresses", "check_gpus", "confirm", "decisions", "resume"]

LISTED_MAX: Final = 1_000
ROLLBACK: Final = "rollback"
_HOSTS_NAMED_MAX: Final = 5
_SEE_LIST: Final = "`better-compute recovery list` shows what is left to decide"
# The command that cancels each kind of waiting work. `{0}` is its `cancel_id`.
_CANCEL: Final = {
    "command": "commands cancel {0}",
    "run": "commands cancel --batch {0}",
    "rollout": "rollouts cancel {0}",
    "backup": "instances backup {0} --cancel",
    "move": "instances move {0} --cancel",
    "drain": "capacity enable {0}",
}
_TOPIC_TEXTS: Final = {
    Topic.CHANGES: "Repeat the changes of that time: revocations first, then locks, pauses of dispatch, approvers, "
    "tokens, secrets, labels, specs, backup storage, customers, suspensions, plans, prices and credits. "
    "The ledger closes no day until you confirm.",
    Topic.ADDRESSES: "Instances made since the backup have public addresses that only their hosts know. Join and "
    "enable the hosts that were added since.",
    Topic.BOOKINGS: "Bookings made since the backup are gone unless they had begun. Make them again from your own "
    "records. Cancel or shorten again those that were cancelled or shortened since, or they are billed. Only admins "
    "can sell GPUs until then.",
    Topic.LEDGER: "The ledger lacks what was created and deleted in that time, all but the last change of each "
    "instance, new private networks, new floating addresses without an instance, credits, and changes of prices. "
    "The outage of an instance that was lost and not recovered, or migrated afterwards, is billed. "
    "Traffic of that time counts when its host reports it, and may be missing for an adopted instance. Repeat changes "
    "of prices with `better-compute prices set --since TIME`. Compare the ledger with your shop's records, and book "
    "each difference with `better-compute ledger credit`.",
}
# The kinds of entries that change bills. After `recovery confirm changes` days are closed, and then take only credits.
_BILLING_KINDS: Final = ("plan", "adopted", "cost")
# The billed resources whose removal no host would report. Each value is (noun, command that removes the resource).
_REMOVABLE: Final[dict[str, tuple[str, str]]] = {
    Kind.NETWORK: ("private network", "networks remove {name} --private --owner {owner}"),
    Kind.ADDRESS: ("floating address", "addresses remove {name} --owner {owner}"),
    Kind.PREFIX: ("floating prefix", "addresses remove {name} --owner {owner}"),
    Kind.BACKUP: ("backup", "images remove {name}"),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Choice:
    """One way to decide."""

    label: str
    command: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """Something that waits for a person."""

    kind: str
    id: str
    text: str
    choices: tuple[Choice, ...]


async def decisions(queries: Queries, *, at_most: int = LISTED_MAX, configured: Store | None = None) -> list[Decision]:
    """Return what is left to decide, in the order in which to do it. `configured` is the configuration's storage."""
    topics = await recovery.doubts(queries)
    lost_period = await lost_time.get(queries)
    holds = await lost_tail.get_active_holds(queries)
    failover_period = await lost_tail.get_unconfirmed_period(queries)
    unscanned = [pool.name for pool in await pools.list_all(queries) if pool.unscanned]
    found: list[Decision] = []
    if evidence := await database_rollbacks.list_unconfirmed_evidence(queries):
        found.append(_about_noticed_rollback(evidence))
    elif ahead := await recovery.list_hosts_ahead_of_database(queries, at_most=_HOSTS_NAMED_MAX + 1):
        found.append(_about_suspected_rollback(ahead))
    found += [_about_pool(name, is_automatic=name in holds.pools) for name in unscanned]
    if lost_period is not None:  # a host can return, and contradict the database, after everything was confirmed
        found += await _about_hosts(queries)
        found += map(_about_duplicate_name, await recovery.list_duplicate_names(queries, at_most=at_most))
        found += map(_about_suspension, await recovery.lost_suspensions(queries, at_most=at_most))
    if awaited := await lost_tail.awaited_hosts(queries, holds, at_most=_HOSTS_NAMED_MAX + 1):
        found.append(_about_awaited_hosts(awaited))
    # Topics that a new timeline holds are settled by the hosts' reports, so they need no decision.
    topics = [topic for topic in topics if topic not in holds.topics]
    if failover_period is not None and Topic.CHANGES not in topics:
        found.append(_about_failover(failover_period))
    found += [await _about_topic(queries, topic, lost_period) for topic in topics]
    found += [
        _about_webhook(webhook.name)
        for webhook in await webhooks.list_all(queries)
        if webhook.paused_reason == recovery.WEBHOOKS_PAUSED
    ]
    waiting = await recovery.waiting_work(queries, at_most=at_most)
    found += [_about_work(work, is_automatic=work.id in (*holds.moves, *holds.rollouts)) for work in waiting]
    found += map(_about_machine, await machines.unconfirmed(queries, limit=at_most))
    found += await _about_firewalls(queries, at_most=at_most)
    found += await _about_networks(queries)
    found += map(_about_plan_version, await lost_time.forgotten_versions(queries))
    found += [
        await _about_adopted(queries, adopted, lost_period)
        for adopted in await intervals.open_doubts(queries, page_size=at_most)
    ]
    if lost_period is not None and Topic.LEDGER in topics:
        found += [
            _about_cost(cost, lost_period) for cost in await lost_time.list_restored_costs(queries, at_most=at_most)
        ]
    kinds = {decision.kind for decision in found}
    return [
        replace(decision, text=" ".join([decision.text, *await _steps_before_confirming(queries, kinds, configured)]))
        if (decision.kind, decision.id) == ("topic", Topic.CHANGES)
        else decision
        for decision in found[:at_most]
    ]


async def resume(
    context: ServiceContext, transaction: Transaction, *, kind: str, work_id: str, asked_by: str
) -> list[str]:
    """Resume one held item of work, or with an empty id all of its kind. Return their ids."""
    assert kind != "rollout", "who resumes a rollout takes it over, which `rollouts.resume` checks"
    ids = [work.id for work in await recovery.waiting_work(transaction, kind=kind, work_id=work_id, at_most=None)]
    if work_id and not ids:
        raise refuse(Reason.NOT_FOUND, f"no {kind} {shown(work_id)} waits after a restore: {_SEE_LIST}")
    if ids:
        await recovery.release(transaction, ids)
        target, details = f"{kind}/{work_id or 'all'}", {"count": len(ids)}
        await context.record(transaction, actor=asked_by, action="recovery.resume", target=target, details=details)
    return ids


async def confirm(context: ServiceContext, transaction: Transaction, topic: Topic, *, asked_by: str) -> bool:
    """Confirm that a topic is up to date again. Return False if it needed no confirmation."""
    if topic is Topic.HOSTS:
        was_unconfirmed = await lost_tail.resume_sales(transaction)
    else:
        was_unconfirmed = await recovery.confirm(transaction, topic)
    if topic is Topic.CHANGES:
        was_unconfirmed |= await lost_tail.confirm(transaction)
        was_unconfirmed |= await recovery.clear_hosts_ahead_of_database(transaction)
        was_unconfirmed |= await database_rollbacks.confirm_changes_repeated(transaction)
    if was_unconfirmed:
        await context.record(transaction, actor=asked_by, action="recovery.confirm", target=f"recovery/{topic}")
    return was_unconfirmed


async def lift_timeline_restrictions(context: ServiceContext, transaction: Transaction, *, asked_by: str) -> None:
    """Lift the holds that a new PostgreSQL timeline has set, once the hosts have reported or nothing was lost."""
    holds = await lost_tail.get_active_holds(transaction)
    if migration_ids := await lost_tail.list_resumable_migrations(transaction, holds):
        await recovery.release(transaction, migration_ids)
    if not await lost_tail.awaited_hosts(transaction, holds, at_most=1):
        await confirm(context, transaction, Topic.HOSTS, asked_by=asked_by)
    if holds.may_be_lossless and await lost_tail.end_holds_if_lossless(transaction):
        target, why = f"recovery/{Topic.CHANGES}", "the failover has lost nothing"
        await context.record(transaction, actor=asked_by, action="recovery.confirm", target=target, why=why)


async def check_addresses(queries: Queries) -> None:
    """Refuse to lease a public address while an instance that the database has forgotten may have it."""
    if Topic.ADDRESSES in await recovery.doubts(queries) and await recovery.unaccounted_hosts(queries, at_most=1):
        raise refuse(
            Reason.NO_ROOM,
            "the database was restored, and some hosts have not reported which public addresses they use",
            code=Code.DATABASE_RESTORED,
            fix="wait for them, or let an admin see `better-compute recovery list`",
        )


async def check_new_instance(queries: Queries) -> None:
    """Refuse an order while a host may have a forgotten instance with its name or its private address."""
    if Topic.CHANGES in await recovery.doubts(queries) and await recovery.has_unreported_host(queries):
        raise refuse(
            Reason.NO_ROOM,
            "the database was restored, and some hosts have not reported their instances",
            code=Code.DATABASE_RESTORED,
            fix="wait for them, or let an admin see `better-compute recovery list`",
        )


async def check_imports(queries: Queries) -> None:
    """Refuse an import while the database may have forgotten a running VM that was imported from the same source."""
    if await recovery.doubts(queries) and await recovery.unaccounted_hosts(queries, at_most=1):
        problem = "the database was restored, and some hosts have not reported what they have imported"
        raise conflict(
            Code.DATABASE_RESTORED, problem, "wait for them, or let an admin see `better-compute recovery list`"
        )


async def check_orders(queries: Queries) -> None:
    """Refuse a shop's request while the database may lack an order, which the shop would resell or treat as ended."""
    topics = await recovery.doubts(queries)
    if Topic.CHANGES in topics or (topics and await recovery.unaccounted_hosts(queries, at_most=1)):
        problem = "the provider's database was restored, and may lack some orders"
        raise conflict(Code.DATABASE_RESTORED, problem, for_customer=f"{problem}: try again when that is confirmed")


async def may_lack_instances(queries: Queries) -> bool:
    """Return whether a customer's lists may lack what it has ordered, or have what it has deleted."""
    return not {Topic.CHANGES, Topic.ADDRESSES}.isdisjoint(await recovery.doubts(queries))


async def has_unreported_host(queries: Queries) -> bool:
    """Return whether a host may have instances that the database lacks.

    A confirmation does not clear this. The host must report, or be declared lost.
    """
    return await recovery.has_unreported_host(queries)


async def may_lack_volumes(queries: Queries) -> bool:
    """Return whether the database may have forgotten a volume.

    Every storage pool counts, because a customer's volume may be in a pool that its present plans do not use.
    """
    return any(pool.unscanned for pool in await pools.list_all(queries))


async def may_lack_backups(queries: Queries) -> bool:
    """Return whether a backup may be forgotten. Not all storage can be scanned, so an admin must also confirm."""
    return bool(await stores.due_for_scan(queries)) or await lost_tail.is_unconfirmed(queries)


async def check_gpus(queries: Queries, *, is_admin: bool) -> None:
    """Refuse to sell GPU time that a forgotten booking may hold. Admins are exempt, so that they can rebook it."""
    if not is_admin and Topic.BOOKINGS in await recovery.doubts(queries):
        problem = "the database was restored, and may have forgotten bookings of these GPUs"
        fix = "let an admin make them again, and run `better-compute recovery confirm bookings`"
        raise conflict(Code.DATABASE_RESTORED, problem, fix)


async def _about_topic(queries: Queries, topic: Topic, lost: LostTime | None) -> Decision:
    text = _TOPIC_TEXTS[topic]
    if topic is Topic.CHANGES:
        text = f"The database has lost the time {format_span(lost) if lost else 'since its backup'}. {text}"
    if topic is Topic.LEDGER and lost is not None:
        text = f"The database has lost the time {format_span(lost)}. {text}"
        if reclosed_days := days.find_days_due_in_lost_time(await ledger.state(queries), lost):
            first_day, last_day = reclosed_days
            text += f" The days from {first_day} to {last_day} are closed again, perhaps with other lines."
    if topic is Topic.ADDRESSES and (hosts := await recovery.unaccounted_hosts(queries, at_most=_HOSTS_NAMED_MAX + 1)):
        text += f" No public address is given out while the instances on {_abbreviated_list(hosts)} are unknown."
    return Decision(kind="topic", id=topic, text=text, choices=_choices({"when done": f"recovery confirm {topic}"}))


def _about_failover(tail: LostTime) -> Decision:
    text = (
        f"The database was recovered or has failed over, and may lack changes made {format_span(tail)}. "
        "Hosts report their instances by themselves, and a synchronous standby has lost nothing. "
        "Repeat any other change of that time: revocations first, then cancellations, customers, prices, credits, "
        "limits, bookings and rentals. Let panels read their lists again. Until you confirm, sales go on, but the "
        "ledger closes no day, and no spending limit or traffic allowance takes effect."
    )
    return Decision(
        kind="topic", id=Topic.CHANGES, text=text, choices=_choices({"when done": "recovery confirm changes"})
    )


async def _steps_before_confirming(queries: Queries, listed_kinds: set[str], configured: Store | None) -> list[str]:
    """Return a sentence for each step before `recovery confirm changes` that applies to this installation now."""
    steps = []
    if await recovery.has_unreported_host(queries):
        steps.append("First wait for the hosts, whose reports may add entries.")
    if kinds := [f"`{kind}`" for kind in _BILLING_KINDS if kind in listed_kinds]:
        steps.append(f"Settle the entries {', '.join(kinds)} below before you confirm.")
    storages = await stores.every(queries, configured=configured)
    if any(storage.is_signed for storage in storages):
        steps.append("Run `better-compute stores scan` for each backup storage.")
    if storages:
        steps.append("Publish the templates of that time again, because backup plans remove backups once you confirm.")
    if not all(storage.is_signed for storage in storages):
        steps.append(
            "Storage with a shared password cannot be scanned, so back its VMs up again, and warn customers that "
            "Terraform's `most_recent` may pick an older image."
        )
    return steps


def _about_noticed_rollback(evidence: list[str]) -> Decision:
    text = (
        f"The database was rolled back, as by a snapshot, and has set the holds of a restore. {' '.join(evidence)} "
        "If a newer state exists, such as a continuous backup, restore that instead. Otherwise settle this list."
    )
    choices = _choices({"when the changes are repeated": "recovery confirm changes"})
    return Decision(kind="topic", id=ROLLBACK, text=text, choices=choices)


def _about_suspected_rollback(hosts: list[str]) -> Decision:
    """Return the decision about a suspected rollback.

    The suspicion sets no hold by itself, because root on one host could forge the evidence.
    """
    text = (
        f"The database lacked changes of instances on {_abbreviated_list(hosts)}, and knows of no restore since. "
        "If it was rolled back, nothing is held: addresses may be sold twice, and open work is repeated."
    )
    commands = {
        "it was rolled back: stop the control plane, and run": "db mark-restored",
        "it was not: find out who controls these hosts": "recovery confirm changes",
    }
    return Decision(kind="topic", id=ROLLBACK, text=text, choices=_choices(commands))


def _about_awaited_hosts(hosts: list[str]) -> Decision:
    text = (
        f"The database may lack the last orders on {_abbreviated_list(hosts)}. New instances, public addresses, "
        "shops and OpenStack's API wait for their reports, and then go on by themselves."
    )
    commands = {
        "it is off for good": f"capacity lost {hosts[0]}",
        "sell now, and risk selling an address twice": "recovery confirm hosts",
    }
    return Decision(kind="topic", id=Topic.HOSTS, text=text, choices=_choices(commands))


async def _about_hosts(queries: Queries) -> list[Decision]:
    """Return the hosts whose reports contradict the database. Their conditions name the instances and the fixes."""
    return [
        Decision(
            kind="host",
            id=host.node_id,
            text=f"Its report does not fit the database: {condition.message}",
            choices=(),
        )
        for host in await doctor.conditions(queries, types=(instances.OUT_OF_STEP,))
        for condition in await conditions.of_node(queries, node_id=host.node_id)
        if condition.type == instances.OUT_OF_STEP
    ]


def _about_duplicate_name(shared: DuplicateName) -> Decision:
    text = (
        f"{len(shared.instance_ids)} instances of {shared.owner or 'no customer'} are named {shared.name}: "
        f"{', '.join(shared.instance_ids)}. A forgotten order may have been repeated. Ask which one is in use."
    )
    commands = {f"delete {key}": f"instances delete {key}" for key in shared.instance_ids}
    return Decision(kind="name", id=shared.instance_ids[0], text=text, choices=_choices(commands))


def _about_suspension(account: LostSuspension) -> Decision:
    others = f" and {account.instances - 1:,} more" if account.instances > 1 else ""
    if account.is_suspended:
        text = f"It is suspended, but hosts report {account.example}{others} as resumed. It may have been resumed"
    else:
        text = f"It is active, but hosts report {account.example}{others} as suspended. It may have been suspended"
    owner = shlex.quote(account.owner)
    commands = {"it is suspended": f"customers suspend {owner}", "it is active": f"customers resume {owner}"}
    return Decision(kind="customer", id=account.owner, text=f"{text} in the lost time.", choices=_choices(commands))


def _about_pool(name: str, *, is_automatic: bool) -> Decision:
    text = "Until its storage agents' records are adopted, no disk is made, attached or deleted, and no host is fenced."
    text += " That happens by itself when an agent is connected." if is_automatic else ""
    return Decision(kind="pool", id=name, text=text, choices=_choices({"adopt them": f"pools scan {name}"}))


def _about_webhook(name: str) -> Decision:
    text = "It is paused, and may have been removed since the backup."
    choices = _choices({"go on": f"webhooks resume {name}", "drop it": f"webhooks remove {name}"})
    return Decision(kind="webhook", id=name, text=text, choices=choices)


def _describe_work(work: WaitingWork) -> str:
    """Return the phrase that completes "NAME asked for"."""
    # `subjects` counts the nodes, machines or instances that are left, and `subject` is the first of them. `what` is
    # the kind of the work's commands, or the type of its workflows.
    if not work.subjects:
        what = f"{work.what}, with no node waiting"
    elif work.what == work.kind:
        what = f"a {work.kind} of {work.subject}"
    else:
        others = f" and {work.subjects - 1:,} more" if work.subjects > 1 else ""
        what = f"{work.what} on {work.subject}{others}"
    return f"{what} ({work.details})" if work.details else what


def _about_work(work: WaitingWork, *, is_automatic: bool) -> Decision:
    text = f"{work.asked_by} asked for {_describe_work(work)}."
    if work.kind == "move":
        text += " Its guest may be off meanwhile."
    if is_automatic:
        text += " It goes on by itself when the hosts have reported."
    go_on = f"rollouts resume {work.id}" if work.kind == "rollout" else f"recovery resume {work.kind} {work.id}"
    label = "go on"
    if work.kind == "rollout" and work.subjects:
        label += f" (if a node has already run it, first `rollouts exclude {work.id} NODE`)"
    choices = _choices({label: go_on, "drop it": _CANCEL[work.kind].format(work.cancel_id)})
    return Decision(kind=work.kind, id=work.id, text=text, choices=choices)


def _about_machine(machine: MachineSummary) -> Decision:
    was = f"rented to {machine.tenant}" if machine.tenant else f"{machine.state}, and had no customer"
    confirm = f"machines confirm {machine.name}"
    if machine.tenant:
        choices = _choices({"rented to another since": f"{confirm} --owner CUSTOMER", "otherwise": confirm})
    else:
        own = {"in your own use, or unsure": f"{confirm} --no-owner"}
        choices = _choices({"unchanged": confirm, "rented since": f"{confirm} --owner CUSTOMER"} | own)
    return Decision(kind="machine", id=machine.name, text=f"At the backup it was {was}.", choices=choices)


async def _about_firewalls(queries: Queries, *, at_most: int) -> list[Decision]:
    differing = await firewalls.list_version_mismatches(queries, at_most=at_most)
    members = {
        instance.instance_id: instance
        for instance in await instances.get_many(queries, [difference.instance_id for difference in differing])
    }
    found = []
    for firewall_id, instance_id, stored_version_ms in differing:
        member = members.get(instance_id)
        if member is None or (copy := find_copy(member.entry, firewall_id)) is None:
            continue  # it has just been detached
        spec = member.entry
        # Compare the database's version of the rules, if it has any, with the copy in the instance's spec.
        if stored_version_ms is None:
            fault = "is forgotten"
        elif stored_version_ms < copy.changed_at_ms:
            fault = "is outdated"
        else:
            fault = "has a member with older rules"
        outbound = f", and outbound {', '.join(copy.allow_out) or 'nothing'}" if copy.limits_outbound else ""
        text = (
            f"The firewall {copy.name} of {spec.owner or 'no customer'} {fault}. {member.node_id} reports for "
            f"{spec.name} that it allows {', '.join(copy.allow) or 'nothing'}{outbound}."
        )
        commands = {
            "give all members the newest rules": f"firewalls recover {firewall_id} --owner {shlex.quote(spec.owner)}",
            "let this instance keep its rules as its own": f"instances set {instance_id} --firewall none",
        }
        found.append(Decision(kind="firewall", id=firewall_id, text=text, choices=_choices(commands)))
    return found


async def _about_networks(queries: Queries) -> list[Decision]:
    """Return a decision for each private network in which hosts report NICs (`card`) that are not admitted."""

    def network_and_owner(claimant: network_claims.UnadmittedNic) -> tuple[str, str]:
        return claimant.card.network_id, claimant.instance.entry.owner

    waiting = sorted(await network_claims.list_unadmitted_nics(queries), key=network_and_owner)
    found = []
    for (network_id, owner), group in groupby(waiting, network_and_owner):
        members = list(group)
        named = (
            f"{instance.entry.name} with {nic.address} on {instance.node_id}"
            for instance, nic in members[:_HOSTS_NAMED_MAX]
        )
        more = f" and {len(members) - _HOSTS_NAMED_MAX} more" if len(members) > _HOSTS_NAMED_MAX else ""
        first, nic = members[0]
        text = (
            f"The private network {nic.name} of {owner or 'no customer'} is forgotten, or lacks members. "
            f"Hosts report {', '.join(named)}{more}."
        )
        commands = {
            "admit them all": f"networks recover {network_id} --owner {shlex.quote(owner)}",
            "take the first one out": f"instances set {first.instance_id} --leave {nic.name} --restart",
        }
        found.append(Decision(kind="network", id=network_id, text=text, choices=_choices(commands)))
    return found


def _about_plan_version(forgotten: ForgottenVersion) -> Decision:
    """Return the decision about a version of a plan that instances have, but that the restore has lost."""
    problem = describe_unpriced_instances(forgotten)
    base = "the version on sale" if forgotten.is_on_sale else "the defaults"
    text = f"{problem[0].upper()}{problem[1:]}. Add an option for each price and size that differed from {base}."
    choices = _choices({"enter it again": command_for(forgotten)})
    return Decision(kind="plan", id=f"{forgotten.plan}/{forgotten.version}", text=text, choices=choices)


async def _about_adopted(queries: Queries, adopted: Adopted, lost: LostTime | None) -> Decision:
    what = f"{adopted.kind} {adopted.name or adopted.resource_id} of {adopted.owner or 'no customer'}"
    text = f"The {what} is not billed from {rfc3339(adopted.since_ms)} on, because only {adopted.node_id} knew of it."
    if adopted.owner and await customers.find(queries, adopted.owner) is None:
        add = f"better-compute customers add {shlex.quote(adopted.owner)}"
        text += f" Its customer has no account: if it had one, first run `{add}`."
    accept = f"ledger accept {adopted.resource_id}"
    commands = {"it was ordered": accept}
    if lost is not None and adopted.kind != Kind.BOOKING and adopted.since_ms <= lost.until_ms:
        text += f" Its host reports only its last state, so other changes {format_span(lost)} are unknown."
        commands["it was ordered earlier"] = f"{accept} --since TIME"
    choices = _choices(commands | {"bill it only from now on": f"{accept} --waive"})
    return Decision(kind="adopted", id=adopted.resource_id, text=text, choices=choices)


def _about_cost(cost: Cost, lost: LostTime) -> Decision:
    noun, remove = _REMOVABLE[cost.kind]
    text = (
        f"The {noun} {cost.name} of {cost.owner or 'no customer'} is billed as in the backup, and may have been "
        f"removed {format_span(lost)}."
    )
    end = f"ledger end {cost.cost_id} --at TIME"
    if cost.is_held:  # the resource still exists in the database, so it must be removed first
        end = f"{remove.format(name=shlex.quote(cost.name), owner=shlex.quote(cost.owner))} && better-compute {end}"
    choices = _choices({"it was removed": end, "all that are left are right": "recovery confirm ledger"})
    return Decision(kind="cost", id=cost.cost_id, text=text, choices=choices)


def _choices(commands: dict[str, str]) -> tuple[Choice, ...]:
    return tuple(Choice(label=label, command=f"better-compute {command}") for label, command in commands.items())


def _abbreviated_list(hosts: list[str]) -> str:
    return ", ".join(hosts[:_HOSTS_NAMED_MAX]) + (" and more" if len(hosts) > _HOSTS_NAMED_MAX else "")
