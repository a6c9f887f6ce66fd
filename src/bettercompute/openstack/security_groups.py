"""Serve Neutron's security groups.

Each security group is a named firewall of our native API, and the group's name is the firewall's title. A server can
also have open ports that belong to no firewall. Clients see these ports as a read-only *pseudo group*, which has the
server's id. After a restore of the database, a group may be missing, or be `outdated`: it lacks its last change.

An *open port* is a TCP or UDP port. Otherwise a *port* is Neutron's term for a NIC, such as a reserved address.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from http import HTTPStatus
from typing import Annotated, Any, ClassVar, Final

from fastapi import APIRouter, Depends, Response
from pydantic import Field

from bettercompute.models.api_tokens import MeShape
from bettercompute.models.firewalls import AttachedFirewallShape, FirewallShape
from bettercompute.models.instances import InstanceShape
from bettercompute.models.reserved_addresses import ReservedAddressShape
from bettercompute.openstack import refusals, rule_views, tags
from bettercompute.openstack.bodies import RequestBody, Resource
from bettercompute.openstack.cloud import Caller, Cloud, Json
from bettercompute.openstack.listing import Listing
from bettercompute.openstack.refusals import Refusal
from bettercompute.openstack.rule_views import GroupNames
from bettercompute.protocol.limits import MAX_FIREWALLS
from bettercompute.text.quoting import shown

__all__: list[str] = []

router = APIRouter(prefix="/network/v2.0/security-groups")

_DEFAULT: Final = "default"
_NEW_DEFAULT: Final[Json] = {"name": _DEFAULT, "description": "Default security group"}
# As in Neutron, the members of `default` can reach each other. Configurations rely on that in private networks.
_SELF_RULE: Final = f"all@firewall:{_DEFAULT}"
_SELF_RULE_IPV4: Final = f"all@firewall4:{_DEFAULT}"
_HAD_SELF_RULE: Final = "openstack/had-self-rule"
"""A label which records that `default` was created with `_SELF_RULE`.

A customer who deletes that rule wants more filtering, so new networks must still get port security.
"""
_PSEUDO_GROUP_NAME: Final = "rules of this server"
_Named = FirewallShape | AttachedFirewallShape


class _Fields(Resource):
    fixed: ClassVar[dict[str, tuple[Any, ...]]] = {"stateful": (True,)}

    name: str | None = Field(default=None, min_length=1)
    description: str | None = None


class GroupBody(RequestBody):
    """A new group, or the changes of one."""

    security_group: _Fields


async def get(key: str, cloud: Caller) -> FirewallShape:
    """Return the group with this id."""
    group = await cloud.api.find(FirewallShape, "firewalls", key)
    if group is None:
        raise refusals.not_found("security group", key)
    return require_up_to_date(group)


_Group = Annotated[FirewallShape, Depends(get)]


@router.get("")
async def list_groups(cloud: Caller, listing: Listing) -> Response:
    """List groups, the oldest first."""
    return listing.answer("security_groups", await views(cloud))


@router.post("", status_code=201)
async def create_group(body: GroupBody, cloud: Caller) -> Json:
    """Add a group, which lets nothing in and everything out."""
    sent = body.security_group
    sent.check(cloud)
    _check_not_default(sent.name)
    # Create `default` first. Otherwise a group with a title such as `Default` would get the native name `default`.
    await _ensure_default_and_list(cloud)
    group = {"title": sent.name or "", "description": sent.description or ""}
    return {"security_group": _view(cloud, await cloud.api.call(FirewallShape, "POST", "firewalls", group), {})}


@router.get("/{key}")
async def show_group(key: str, cloud: Caller) -> Json:
    """Show a group with its rules. A server's id names what is open on it without any group."""
    if group := await cloud.api.find(FirewallShape, "firewalls", key):
        return {"security_group": _view(cloud, require_up_to_date(group), await find_remote_group_names(cloud, group))}
    server = await cloud.api.find(InstanceShape, "instances", key)
    if server is None or server.state == "deleted" or (pseudo_group := await build_pseudo_group(cloud, server)) is None:
        raise refusals.not_found("security group", key)
    return {"security_group": pseudo_group}


@router.put("/{key}")
async def update_group(body: GroupBody, cloud: Caller, group: _Group) -> Json:
    """Change the name or the description."""
    sent = body.security_group
    peers = await find_remote_group_names(cloud, group)
    sent.check(cloud, _view(cloud, group, peers))
    title = None if sent.name == name_of(group) else sent.name
    if title is not None:
        _check_not_default(title, group.name)
    group = await change(cloud, group, {"title": title, "description": sent.description})
    return {"security_group": _view(cloud, group, peers)}


@router.delete("/{key}", status_code=204)
async def delete_group(cloud: Caller, group: _Group) -> None:
    """Delete a group that no server has, with the rules of other groups that name it."""
    _check_not_default(group.name)
    reserved_addresses = await cloud.api.every(ReservedAddressShape, "reserved-addresses")
    # Remove the rules that refer to this group only if no server or port uses it. For a group in use, the DELETE below
    # is refused, and those rules must stay.
    if not group.member_count and not any(group.firewall_id in reserved.firewalls for reserved in reserved_addresses):
        for other in await cloud.api.every(FirewallShape, "firewalls"):
            referring_rules = [
                rule.rule for rule in (*other.rules, *other.outbound_rules) if rule.source_firewall == group.name
            ]
            if referring_rules and other.name != group.name:
                await change(cloud, other, {"remove_rules": referring_rules})
    await cloud.api.send("DELETE", f"firewalls/{group.firewall_id}")


async def _labels(cloud: Cloud, key: str) -> Mapping[str, str]:
    return (await get(key, cloud)).labels


async def _set_labels(cloud: Cloud, key: str, labels: Mapping[str, str]) -> None:
    await cloud.api.send(
        "PATCH", f"firewalls/{key}", {"labels": {name: value or None for name, value in labels.items()}}
    )


tags.add_routes(router, "/{key}", _labels, _set_labels)


def of_server(server: InstanceShape) -> list[Json]:
    """Return the groups that a server shows. Ports that are open without a group count as a further one."""
    names = [name_of(firewall) for firewall in server.firewalls]
    if _pseudo_group_rules(server):
        names.append(_PSEUDO_GROUP_NAME)
    return [{"name": name} for name in names]


async def build_pseudo_group(cloud: Cloud, server: InstanceShape) -> Json | None:
    """Return the pseudo group for ports that no group opens. It has the server's id. None: no such ports."""
    if not (texts := _pseudo_group_rules(server)):
        return None
    key = server.instance_id
    names = names_of(await list_all_groups(cloud))
    # Neutron blocks what no rule allows, so a server without a group needs a rule that shows its outbound traffic.
    texts = texts if server.firewalls else ["out:all", *texts]
    rules = [rule.view(cloud) for text in texts for rule in rule_views.split_by_ip_version(key, text, names)]
    named = {"id": key, "name": _PSEUDO_GROUP_NAME, "description": "They change in our portal or our own API."}
    return {**named, "security_group_rules": rules, "stateful": True, "tags": [], **cloud.owner_fields}


def port_security_fields(server: InstanceShape) -> Json:
    """Return the security fields of a port that is filtered by its server's rules."""
    if _is_unfiltered(server):
        return {"port_security_enabled": False, "security_groups": []}
    ids = [firewall.firewall_id for firewall in server.firewalls]
    if _pseudo_group_rules(server):
        ids.append(server.instance_id)  # the id of the pseudo group
    return {"port_security_enabled": True, "security_groups": ids}


def names_of(groups: Sequence[FirewallShape]) -> GroupNames:
    """Return the names by which our rules know these groups."""
    return {group.firewall_id: group.name for group in groups}


async def find_remote_group_names(
    cloud: Cloud, group: FirewallShape, *, adding_remote_rule: bool = False
) -> GroupNames:
    """Return the names of all groups by id, or nothing if no rule of `group` refers to a remote group.

    Most groups have no such rule, which saves a request, unless the caller is about to add one.
    """
    has_remote_group = any(rule.source_firewall for rule in (*group.rules, *group.outbound_rules))
    return names_of(await cloud.api.every(FirewallShape, "firewalls")) if has_remote_group or adding_remote_rule else {}


async def views(cloud: Cloud) -> list[Json]:
    """Return all groups as Neutron shows them."""
    groups = await list_all_groups(cloud)
    names = names_of(groups)
    return [_view(cloud, group, names) for group in groups]


def name_of(group: _Named) -> str:
    """Return what clients call a group."""
    return _DEFAULT if group.name == _DEFAULT else group.title or group.name


def require_up_to_date(group: FirewallShape) -> FirewallShape:
    """Return a group, unless a restored database has forgotten its last change."""
    if group.outdated:
        problem = f"support has to recover the security group {shown(name_of(group))} after an outage"
        raise refusals.unavailable(f"{problem}: try again later")
    return group


async def list_all_groups(cloud: Cloud) -> list[FirewallShape]:
    """Return all groups. Refuse while a restored database lacks a group or its last change."""
    return list(map(require_up_to_date, await _ensure_default_and_list(cloud)))


async def change(cloud: Cloud, group: FirewallShape, fields: Json) -> FirewallShape:
    """Return a group after a change."""
    return await cloud.api.call(FirewallShape, "PATCH", f"firewalls/{group.firewall_id}", fields)


async def resolve_group_ids(cloud: Cloud, names: Sequence[str]) -> list[str]:
    """Return the ids of the groups with these names or ids. Empty `names` selects the group `default`."""
    groups = await _ensure_default_and_list(cloud)
    ids = []
    for name in dict.fromkeys(names or [_DEFAULT]):
        if (key := _id_among(groups, name)) is None:
            await list_all_groups(cloud)  # refuses with 503 if a group is outdated: it may have had this name
            if name != _DEFAULT:
                raise refusals.unknown_reference("security group", name)
        # `key` is None only if `default` could not be created, as with a read-only token. The native API then
        # refuses the caller's next request for the same reason.
        ids.append(key or _DEFAULT)
    ids = list(dict.fromkeys(ids))  # a request may name one group twice, by its name and by its id
    check_count(ids)
    return ids


def check_count(ids: Collection[str]) -> None:
    """Refuse more groups than a server can have."""
    if len(ids) > MAX_FIREWALLS:
        problem = f"these are {len(ids)} security groups, and a server or a port can have {MAX_FIREWALLS}"
        raise refusals.invalid(f"{problem}: merge some of them")


async def has_default_port_security(cloud: Cloud) -> bool:
    """Return whether a network has port security unless its client chooses.

    In 0.4.0 no network had port security, and `default` had no rule for its own members. With such a group, port
    security would cut the servers off from each other.
    """
    # With `complete`, the native API refuses while a restored database lacks one of the customer's groups.
    default = await cloud.api.first(FirewallShape, "firewalls", lambda group: group.name == _DEFAULT, complete="true")
    expects_port_security = (
        default is None
        or _HAD_SELF_RULE in default.labels
        or any(rule.rule in {_SELF_RULE, _SELF_RULE_IPV4} for rule in default.rules)
    )
    return expects_port_security and not await _has_older_hosts(cloud)


async def add_to(cloud: Cloud, server: InstanceShape, name: str) -> None:
    """Give a server a further group, unless that would close a port."""
    if _is_unfiltered(server):
        raise refusals.conflict(
            f"all ports of server {server.name} are open, and its first security group would close the others: "
            "choose its firewalls in our portal or our own API, which show what closes"
        )
    added = await resolve_group_ids(cloud, [name])
    check_count({*added, *(firewall.firewall_id for firewall in server.firewalls)})
    await _regroup(cloud, server, {"add_firewalls": added})


async def remove_from(cloud: Cloud, server: InstanceShape, name: str) -> None:
    """Remove a group from a server, which closes all its ports if that was the last group."""
    if (key := _id_among(server.firewalls, name)) is None:
        # After renaming a group, Terraform removes the old name from each server, and goes on only after a 404.
        raise refusals.not_found("security group of this server", name)
    await _regroup(cloud, server, {"remove_firewalls": [key]})


async def _regroup(cloud: Cloud, server: InstanceShape, fields: Json) -> None:
    """Change the groups of a server, and of the ports that outlast it."""
    server = await cloud.api.call(InstanceShape, "PATCH", f"instances/{server.instance_id}", fields)
    groups = {"firewalls": [firewall.firewall_id for firewall in server.firewalls]}
    for nic in server.private_networks:
        if nic.filtered and await cloud.api.find(ReservedAddressShape, "reserved-addresses", nic.reservation_id):
            await cloud.api.send("PATCH", f"reserved-addresses/{nic.reservation_id}", groups)


async def _has_older_hosts(cloud: Cloud) -> bool:
    """Return whether some host cannot filter private networks, or apply rules that name a firewall."""
    # The cached `cloud.me` lacks this field, because filling it would make every request read all hosts.
    return bool(MeShape.model_validate_json(await cloud.api.send("GET", "me", check_hosts="true")).older_hosts)


def _is_unfiltered(server: InstanceShape) -> bool:
    return not server.firewalls and server.inbound is not None and server.inbound.open == ["all"]


def _pseudo_group_rules(server: InstanceShape) -> list[str]:
    """Return what is open on a server apart from its groups. Omit ICMP, which reaches closed servers too."""
    if server.inbound is None:
        return []
    if server.firewalls:
        # The host's public ports that are forwarded to the server, and that no rule covers.
        return server.inbound.published
    if not server.allow and any(nic.filtered for nic in server.private_networks):
        # It has neither groups nor rules of its own. NAT may close it to the internet, but not to its private networks.
        return ["all"]
    return [text for text in server.inbound.open if text != "icmp"]


async def _ensure_default_and_list(cloud: Cloud) -> list[FirewallShape]:
    """Return all groups, after creating `default` if it is missing and the caller may create it.

    Refuses while a restored database lacks one of the customer's groups.
    """
    # `complete` asks the native API for that refusal.
    groups = await cloud.api.every(FirewallShape, "firewalls", complete="true")
    if any(group.name == _DEFAULT for group in groups):
        return groups
    rules = [] if await _has_older_hosts(cloud) else [{"rule": _SELF_RULE}]
    try:
        group = await cloud.api.call(FirewallShape, "POST", "firewalls", _NEW_DEFAULT | {"rules": rules})
        if rules:
            await _set_labels(cloud, group.firewall_id, {_HAD_SELF_RULE: "true"})
    except Refusal as refusal:
        # Another request was faster, or the caller may only read.
        if refusal.status not in {HTTPStatus.CONFLICT, HTTPStatus.FORBIDDEN}:
            raise
    return await cloud.api.every(FirewallShape, "firewalls")


def _id_among(groups: Sequence[_Named], name: str) -> str | None:
    by_id = [group for group in groups if group.firewall_id == name]
    found = by_id or [group for group in groups if name_of(group) == name]
    if len(found) > 1:
        raise refusals.conflict(
            f"several security groups have the name {shown(name)}: give an id, or delete the others"
        )
    return found[0].firewall_id if found else None


def _check_not_default(*names: str | None) -> None:
    if _DEFAULT in names:
        raise refusals.conflict(
            f"there is always one security group {_DEFAULT}: it cannot be added, renamed or deleted"
        )


def _view(cloud: Cloud, group: FirewallShape, names: GroupNames) -> Json:
    rules = list(rule_views.views(cloud, group, names).values())
    for rule in rules:
        # Ansible reads rules from the group, and expects null for the full port range. Terraform is not affected: it
        # reads each rule by its id, and there gets the range as it was sent.
        if (rule["port_range_min"], rule["port_range_max"]) == (1, 65_535):
            rule.update(port_range_min=None, port_range_max=None)
    return {
        "id": group.firewall_id,
        "name": name_of(group),
        "description": group.description,
        "security_group_rules": rules,
        "stateful": True,
        "shared": False,
        "tags": tags.from_labels(group.labels),
        "created_at": f"{group.created_at[:19]}Z",
        **cloud.owner_fields,
    }
