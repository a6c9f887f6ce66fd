"""Nova's older routes for security groups. They are Neutron's in another form, without the outbound rules."""

from __future__ import annotations

from collections.abc import AsyncIterator
from http import HTTPStatus

from fastapi import APIRouter, Depends, Response
from pydantic import ConfigDict, Field

from bettercompute.openstack import refusals, rule_views, security_group_rules, security_groups
from bettercompute.openstack.bodies import RequestBody
from bettercompute.openstack.cloud import Caller, Cloud, Json
from bettercompute.openstack.listing import Listing, find_by_id_or_404
from bettercompute.openstack.security_group_rules import NewRule
from bettercompute.openstack.security_groups import GroupBody
from bettercompute.openstack.server_views import Server

__all__: list[str] = []


async def _conflicts_as_bad_requests() -> AsyncIterator[None]:
    """Nova answers 400 where Neutron answers 409."""
    try:
        yield
    except refusals.Refusal as refusal:
        if refusal.status == HTTPStatus.CONFLICT:
            refusal.status = HTTPStatus.BAD_REQUEST
        raise


router = APIRouter(prefix="/compute/v2.1", dependencies=[Depends(_conflicts_as_bad_requests)])


class _Rule(RequestBody):
    model_config = ConfigDict(coerce_numbers_to_str=True)

    parent_group_id: str
    ip_protocol: str | None = None
    from_port: int | None = Field(default=None, ge=-1, le=65_535)
    to_port: int | None = Field(default=None, ge=-1, le=65_535)
    cidr: str | None = None
    group_id: str | None = None


class _RuleBody(RequestBody):
    security_group_rule: _Rule


@router.get("/os-security-groups")
async def list_groups(cloud: Caller, listing: Listing) -> Response:
    """List groups, the oldest first."""
    return listing.answer("security_groups", await _views(cloud))


@router.post("/os-security-groups")
async def create_group(body: GroupBody, cloud: Caller) -> Json:
    """Add a group."""
    made = await security_groups.create_group(body, cloud)
    return {"security_group": _view(made["security_group"], {})}


@router.get("/os-security-groups/{key}")
async def show_group(key: str, cloud: Caller) -> Json:
    """Show a group."""
    return {"security_group": find_by_id_or_404(await _views(cloud), key, noun="security group")}


@router.put("/os-security-groups/{key}")
async def update_group(key: str, body: GroupBody, cloud: Caller) -> Json:
    """Change the name or the description."""
    await security_groups.update_group(body, cloud, await security_groups.get(key, cloud))
    return await show_group(key, cloud)


@router.delete("/os-security-groups/{key}")
async def delete_group(key: str, cloud: Caller) -> Response:
    """Delete a group that no server has."""
    await security_groups.delete_group(cloud, await security_groups.get(key, cloud))
    return Response(status_code=202)


@router.post("/os-security-group-rules")
async def create_rule(body: _RuleBody, cloud: Caller) -> Json:
    """Add an inbound rule."""
    sent = body.security_group_rule
    peers = [await security_groups.get(sent.group_id, cloud)] if sent.group_id else []
    rule = NewRule(
        security_group_id=sent.parent_group_id,
        direction="ingress",
        ethertype="IPv6" if ":" in (sent.cidr or "") else "IPv4",
        protocol=sent.ip_protocol,
        port_range_min=None if sent.from_port == -1 else sent.from_port,
        port_range_max=None if sent.to_port == -1 else sent.to_port,
        remote_ip_prefix=sent.cidr or None,
        remote_group_id=sent.group_id or None,
    )
    [made] = await security_group_rules.add(cloud, [rule])
    return {
        "security_group_rule": _rule_view(made, {peer.firewall_id: security_groups.name_of(peer) for peer in peers})
    }


@router.delete("/os-security-group-rules/{key}")
async def delete_rule(key: str, cloud: Caller) -> Response:
    """Delete a rule."""
    await security_group_rules.delete_rule(key, cloud)
    return Response(status_code=202)


@router.get("/servers/{key}/os-security-groups")
async def list_groups_of_server(cloud: Caller, server: Server) -> Json:
    """List a server's groups, also the one that stands for its other open ports."""
    # The pseudo group stands for the server's open ports that belong to no group. Hide it from Ansible, which uses the
    # OpenStack SDK: Ansible removes each listed group that its playbook lacks, and would fail on this one. Ansible
    # still sees it in the server's details.
    pseudo_group = None if cloud.is_sdk else await security_groups.build_pseudo_group(cloud, server)
    groups = {group["id"]: group for group in await _views(cloud)} if server.firewalls or pseudo_group else {}
    found = [groups[firewall.firewall_id] for firewall in server.firewalls if firewall.firewall_id in groups]
    if pseudo_group:
        found.append(_view(pseudo_group, {key: group["name"] for key, group in groups.items()}))
    return {"security_groups": found}


async def _views(cloud: Cloud) -> list[Json]:
    groups = await security_groups.views(cloud)
    names = {group["id"]: group["name"] for group in groups}
    return [_view(group, names) for group in groups]


def _view(group: Json, names: dict[str, str]) -> Json:
    rules = [_rule_view(rule, names) for rule in group["security_group_rules"] if rule["direction"] == "ingress"]
    return {name: group[name] for name in ("id", "name", "description", "tenant_id")} | {"rules": rules}


def _rule_view(rule: Json, names: dict[str, str]) -> Json:
    """Return Neutron's view of a rule in Nova's form. `names` has the names of the groups by id."""
    protocol = rule["protocol"]
    peer = rule["remote_group_id"]
    # Nova writes "any" as -1 in a rule with a protocol, and as the full port range for TCP and UDP.
    ports = [-1 if port is None and protocol else port for port in (rule["port_range_min"], rule["port_range_max"])]
    if ports == [-1, -1] and protocol.lower() in {"tcp", "udp"}:
        ports = [1, 65_535]
    ip_range = {} if peer else {"cidr": rule["remote_ip_prefix"] or rule_views.ANY_ADDRESS_CIDRS[rule["ethertype"]]}
    return {
        "id": rule["id"],
        "parent_group_id": rule["security_group_id"],
        "ip_protocol": protocol,
        "from_port": ports[0],
        "to_port": ports[1],
        "ip_range": ip_range,
        "group": {"name": names[peer], "tenant_id": rule["tenant_id"]} if peer else {},
    }
