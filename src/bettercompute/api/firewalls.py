"""`/v1/firewalls`: rules that instances share. See docs/vms/firewall.md.

A firewall's members are the instances that use it. A member is pending while it has an older version of the firewall. A
rule is stored as text, which begins with `out:` if the rule is outbound. Its description is for people, and its
annotation is data that a program has attached. A firewall is outdated if a database restore has left it older than a
member's copy.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Annotated, Final

from fastapi import APIRouter, Path, Query

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import asker_of, inbound_shape, narrowed, owner_for, owner_named, scope_of
from bettercompute.api.paging import PAGE_ROWS, AfterId, Limit, Page, next_cursor
from bettercompute.api.parameters import OwnerQuery, WhyQuery
from bettercompute.models.fields import Id
from bettercompute.models.firewalls import (
    ChangedFirewallShape,
    FirewallChangeRequest,
    FirewallMemberShape,
    FirewallPreviewRequest,
    FirewallRecoveryRequest,
    FirewallRequest,
    FirewallRuleRequest,
    FirewallRuleShape,
    FirewallShape,
    InboundChangeShape,
)
from bettercompute.models.times import rfc3339
from bettercompute.services.instances import lookup
from bettercompute.services.network import firewall_members, firewalls
from bettercompute.store import firewalls as stored
from bettercompute.store.database import Database, Queries, Transaction
from bettercompute.store.firewalls import Use
from bettercompute.vms.changes import Settings
from bettercompute.vms.network import inbound, rules
from bettercompute.vms.network.firewalls import OUT, Change, Firewall, Rules
from bettercompute.vms.network.inbound import InboundChange

__all__: list[str] = []

router = APIRouter(prefix="/v1", tags=["firewalls"])

_WAIT_POLLS: Final = 40
_POLL_S: Final = 0.25

_Name = Annotated[Id, Path(description="The firewall's name or id.")]


@router.get("/firewalls")
async def list_firewalls(
    context: Context,
    caller: callers.ViewerOrCustomer,
    owner: OwnerQuery = None,
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
    complete: Annotated[
        bool, Query(description="Refuse while a restored database lacks one that `owner` uses.")
    ] = False,
) -> Page[FirewallShape]:
    """List firewalls, the oldest first."""
    if (scope := narrowed(caller, owner)) is None:  # the caller may not see that owner
        return Page(items=[], next=None)
    if complete:
        await firewalls.check_complete(context.database, owner=scope.owner)
    page = await stored.page(context.database, owner=scope.owner, after=after or "", page_size=limit)
    uses = await stored.uses(context.database, page)
    items = [_shape(firewall, use) for firewall, use in zip(page, uses, strict=True)]
    return Page(items=items, next=next_cursor(page, limit, lambda last: last.firewall_id))


@router.post("/firewalls", status_code=201)
async def add_firewall(
    request: FirewallRequest, context: Context, caller: callers.OperatorOrSelfService, once: Once
) -> FirewallShape:
    """Add a firewall. An instance gets it by its field `firewalls`."""
    change = Change(
        name=request.name,
        title=request.title,
        description=request.description,
        rules=_rules(request.rules),
        annotations=_annotations(request.rules),
    )
    owner = owner_for(caller, request.owner or None)

    async def work(transaction: Transaction) -> FirewallShape:
        firewall = await firewalls.add(asker_of(context, caller), transaction, change, owner=owner)
        return _shape(firewall, Use())  # a new firewall has no members

    return await once(FirewallShape, work)


@router.get("/firewalls/{name}")
async def get_firewall(
    name: _Name, context: Context, caller: callers.ViewerOrCustomer, owner: OwnerQuery = None
) -> FirewallShape:
    """Show a firewall with its instances."""
    firewall = await firewalls.find(context.database, name, owner=owner_named(caller, owner))
    return await _with_members(context.database, firewall)


@router.patch("/firewalls/{name}")
async def update_firewall(
    name: _Name,
    request: FirewallChangeRequest,
    context: Context,
    caller: callers.OperatorOrSelfService,
    once: Once,
    owner: OwnerQuery = None,
    why: WhyQuery = "",
) -> ChangedFirewallShape:
    """Change a firewall on all its instances or on none. No guest restarts, and offline hosts follow later.

    The answer waits up to 10 seconds for many instances. After that, `pending_count` says how many are left.
    """
    requester = asker_of(context, caller, why=why)
    change = Change(
        name=request.name,
        title=request.title,
        description=request.description,
        rules=None if request.rules is None else _rules(request.rules),
        add_rules=_rules(request.add_rules),
        remove_rules=request.remove_rules,
        labels=request.labels,
        only_new=request.only_new,
        annotations=_annotations([*(request.rules or ()), *request.add_rules]),
    )

    async def work(transaction: Transaction) -> ChangedFirewallShape:
        firewall = await firewalls.find(transaction, name, owner=owner_named(caller, owner))
        changed = await firewalls.change(requester, transaction, firewall, change, dry_run=request.dry_run)
        return await _changed_shape(transaction, changed)

    shape = await once(ChangedFirewallShape, work)
    return shape if request.dry_run else await _wait_for_members(context.database, shape)


@router.delete("/firewalls/{name}", status_code=204)
async def remove_firewall(
    name: _Name, context: Context, caller: callers.OperatorOrSelfService, owner: OwnerQuery = None
) -> None:
    """Remove a firewall that no instance has."""
    firewall = await firewalls.find(context.database, name, owner=owner_named(caller, owner))
    async with context.database.transaction() as transaction:
        await firewalls.remove(asker_of(context, caller), transaction, firewall)


@router.post("/firewalls/{firewall_id}/recover")
async def recover_firewall(
    firewall_id: Annotated[Id, Path(description="As `GET /v1/recovery` lists it.")],
    context: Context,
    caller: callers.Operator,
    once: Once,
    request: FirewallRecoveryRequest | None = None,
    owner: OwnerQuery = None,
) -> ChangedFirewallShape:
    """After a database restore, add a firewall again with its id and its newest rules, which hosts have reported."""
    requester = asker_of(context, caller)
    name = None if request is None else request.name

    async def work(transaction: Transaction) -> ChangedFirewallShape:
        changed = await firewalls.recover(requester, transaction, firewall_id.lower(), owner=owner, name=name)
        return await _changed_shape(transaction, changed)

    return await _wait_for_members(context.database, await once(ChangedFirewallShape, work))


@router.post("/firewall-previews")
async def preview_firewalls(
    request: FirewallPreviewRequest, context: Context, caller: callers.FilteredViewerOrCustomer
) -> InboundChangeShape:
    """Show what is open on an instance now, and what would be with other rules or firewalls. It changes nothing."""
    instance = await lookup.find(context.database, request.instance, scope_of(caller))
    settings = Settings(**request.model_dump(exclude={"instance"}))
    return _change_shape(await firewall_members.preview(context.database, instance, settings))


async def _wait_for_members(database: Database, shape: ChangedFirewallShape) -> ChangedFirewallShape:
    """Wait for the members to get the change. A program that then reads a member expects the new rules."""
    # This stub only identifies the firewall. `stored.uses` reads its current version from the database.
    firewall = Firewall(firewall_id=shape.firewall_id, owner=shape.owner, name=shape.name)
    for _ in range(_WAIT_POLLS):
        if not shape.pending_count:
            break
        await asyncio.sleep(_POLL_S)
        [use] = await stored.uses(database, [firewall])
        shape.pending_count = use.pending
    return shape


def _rules(requests: Sequence[FirewallRuleRequest]) -> Rules:
    return [(request.rule, request.description) for request in requests]


def _annotations(requests: Sequence[FirewallRuleRequest]) -> dict[str, str]:
    return {request.rule: request.annotation for request in requests if request.annotation is not None}


def _shape(firewall: Firewall, use: Use) -> FirewallShape:
    return FirewallShape(
        firewall_id=firewall.firewall_id,
        name=firewall.name,
        title=firewall.title,
        owner=firewall.owner,
        description=firewall.description,
        rules=[_rule_shape(firewall, text) for text in firewall.rules],
        outbound_rules=[_rule_shape(firewall, text) for text in firewall.outbound],
        labels=dict(firewall.labels),
        inbound=inbound_shape(inbound.of_rules(list(firewall.rules))),
        member_count=use.members,
        pending_count=use.pending,
        outdated=use.is_outdated,
        created_at=rfc3339(firewall.created_at_ms),
    )


def _rule_shape(firewall: Firewall, text: str) -> FirewallRuleShape:
    rule = rules.parse_rule(text.removeprefix(OUT))
    # A rule gives its protocol as a name such as `tcp`, as an IP protocol number such as `47`, or not at all.
    protocol_number = int(rule.protocol) if rule.protocol.isdigit() else None
    return FirewallRuleShape(
        rule_id=firewall.rule_id(text),
        rule=text,
        description=firewall.all_rules[text],
        annotation=firewall.annotations.get(text, ""),
        protocol="ip" if protocol_number else (rule.protocol or "all"),
        protocol_number=protocol_number,
        icmp_type=rule.icmp_type if rule.HasField("icmp_type") else None,
        icmp_code=rule.icmp_code if rule.HasField("icmp_code") else None,
        port_min=rule.port_min or None,
        port_max=rule.port_max or rule.port_min or None,
        source=next(iter(rule.cidrs), None),
        source_firewall=rule.firewall or None,
        source_ip_version=rule.ip_version or None,
    )


async def _with_members(queries: Queries, firewall: Firewall) -> FirewallShape:
    [use] = await stored.uses(queries, [firewall])
    shape = _shape(firewall, use)
    members = await stored.members(queries, firewall.firewall_id, owner=firewall.owner)
    shape.members = [FirewallMemberShape(instance_id=member.instance_id, name=member.name) for member in members]
    return shape


async def _changed_shape(queries: Queries, changed: firewalls.Changed) -> ChangedFirewallShape:
    shape = await _with_members(queries, changed.firewall)
    return ChangedFirewallShape(**dict(shape), changes=list(map(_change_shape, changed.changes)))


def _change_shape(change: InboundChange) -> InboundChangeShape:
    return InboundChangeShape.model_validate(change, from_attributes=True)
