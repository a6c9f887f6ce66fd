"""List, add and delete the rules of security groups.

Each change is one call to our native API that names only the rules to add or remove, not the group's whole list. One
stored rule may cover both IP versions. Neutron shows it as two rules, which are each other's *twins*.

A `Rule` is one of Neutron's rules. Its `key` is its id, and its `text` is the rule in our syntax, for one IP version.
Its `stored` is the text of the native rule that it comes from, which twins share.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from fastapi import APIRouter, Response

from bettercompute.models.firewalls import FirewallShape
from bettercompute.openstack import refusals, rule_views, security_groups
from bettercompute.openstack.bodies import RequestBody, Resource
from bettercompute.openstack.cloud import Caller, Cloud, Json
from bettercompute.openstack.listing import Listing
from bettercompute.openstack.refusals import Refusal
from bettercompute.openstack.rule_views import Rule, TrafficMatch
from bettercompute.protocol.statuses import Reason

__all__: list[str] = []

router = APIRouter(prefix="/network/v2.0/security-group-rules")


class NewRule(Resource, TrafficMatch):
    """A rule as a client sends it."""

    security_group_id: str
    direction: Literal["ingress", "egress"]
    description: str | None = None


class _NewRules(RequestBody):
    security_group_rule: NewRule | None = None
    security_group_rules: list[NewRule] = []  # noqa: RUF012 - pydantic copies it


@router.get("")
async def list_rules(cloud: Caller, listing: Listing) -> Response:
    """List the rules of all groups."""
    groups = await security_groups.list_all_groups(cloud)
    names = security_groups.names_of(groups)
    rules = (rule for group in groups for rule in rule_views.views(cloud, group, names).values())
    return listing.answer("security_group_rules", rules)


@router.post("", status_code=201)
async def create_rules(body: _NewRules, cloud: Caller) -> Json:
    """Add a rule, or several to one group: all or none."""
    created = await add(cloud, [*filter(None, [body.security_group_rule]), *body.security_group_rules])
    return {"security_group_rules": created} if body.security_group_rules else {"security_group_rule": created[0]}


@router.get("/{key}")
async def show_rule(key: str, cloud: Caller) -> Json:
    """Show a rule."""
    _, rules = await _find_group_with_rule(cloud, key)
    return {"security_group_rule": {rule.key: rule for rule in rules}[key].view(cloud)}


@router.delete("/{key}", status_code=204)
async def delete_rule(key: str, cloud: Caller) -> None:
    """Delete a rule."""
    try:
        await _delete(cloud, key)
    except Refusal as refusal:
        if refusal.code != Reason.NOT_FOUND:
            raise
        await _delete(cloud, key)  # another request has just deleted it, or its twin of the other IP version


async def add(cloud: Cloud, new_rules: Sequence[NewRule]) -> list[Json]:
    """Add rules to one group, and return them."""
    if len({rule.security_group_id for rule in new_rules}) != 1:
        raise refusals.invalid("a request adds rules to one security group: send at least one, and all for that group")
    group = await security_groups.get(new_rules[0].security_group_id, cloud)
    names = await security_groups.find_remote_group_names(
        cloud, group, adding_remote_rule=any(rule.remote_group_id for rule in new_rules)
    )
    existing = {rule.text for rule in rule_views.rules_of(group, names)}
    added = []
    for rule in new_rules:
        rule.check(cloud)
        if (text := rule.text(names, direction=rule.direction)) in existing:
            raise refusals.conflict(f"the security group has the rule {text} already")
        existing.add(text)
        traffic = TrafficMatch(**rule.model_dump(include=set(TrafficMatch.model_fields)))
        added.append(Rule(group.firewall_id, text, stored=text, traffic=traffic, description=rule.description or ""))
    await security_groups.change(cloud, group, {"add_rules": list(map(_native_rule, added)), "only_new": True})
    return [rule.view(cloud) for rule in added]


async def _delete(cloud: Cloud, key: str) -> None:
    group, rules = await _find_group_with_rule(cloud, key)
    removed = [rule.stored for rule in rules if rule.key == key]
    # Removing a stored rule also removes the twin, so add the twin back as a rule of its own.
    twins = [_native_rule(rule) for rule in rules if rule.stored in removed and rule.key != key]
    await security_groups.change(cloud, group, {"remove_rules": removed, "add_rules": twins})


async def _find_group_with_rule(cloud: Cloud, key: str) -> tuple[FirewallShape, list[Rule]]:
    groups = await cloud.api.every(FirewallShape, "firewalls")
    names = security_groups.names_of(groups)
    for group in groups:
        rules = list(rule_views.rules_of(group, names))
        if any(rule.key == key for rule in rules):
            return security_groups.require_up_to_date(group), rules
    # This call refuses with 503 if a restore of the database may have lost the rule.
    await security_groups.list_all_groups(cloud)
    raise refusals.not_found("security group rule", key)


def _native_rule(rule: Rule) -> Json:
    """Return a rule as our native API takes it."""
    # A client must read back its fields as it wrote them, so keep them in the native rule's free-text `annotation`.
    fields_as_sent = rule.traffic.model_dump_json(exclude_none=True)
    return {"rule": rule.text, "description": rule.description, "annotation": fields_as_sent}
