"""Neutron's networks: one shared network for every plan, and the customer's private networks.

Servers of every plan (flavor) get their main IP addresses in the shared network. A private network has a fixed `name`
in our native API, and a `title`, which is the name that Neutron's clients see. `filtered` is our term for port
security. A restore means that of the database from a backup, after which recent records may be missing.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from collections.abc import Callable, Container, Mapping
from typing import Any, ClassVar, Final

from fastapi import APIRouter, Request, Response

from bettercompute.models.networks import PrivateNetworkShape, SubnetShape
from bettercompute.openstack import external_network, pins, refusals, security_groups, tags
from bettercompute.openstack.bodies import RequestBody, Resource
from bettercompute.openstack.cloud import Caller, Cloud, Json, derived_id
from bettercompute.openstack.listing import Listing
from bettercompute.text.uuids import is_uuid

__all__: list[str] = []

router = APIRouter(prefix="/network/v2.0/networks")

SHARED: Final = "public"
"""The name of the one network that represents all of the provider's networks.

With separate names, Terraform would replace a server that the provider moves between them.
"""
SHARED_ID: Final = derived_id("network", SHARED)
SHARED_SUBNETS: Final = {4: derived_id("subnet", SHARED), 6: derived_id("subnet", SHARED, "6")}
"""By IP version."""
PATH: Final = "private-networks"
_SUBNET_WAITS_S: Final = (0.1, 0.4, 1, 1.5, 2)
_PORT_SECURITY: Final = "openstack/port-security"
"""The label that holds the default port security of new ports, if a client has changed it since the creation."""
# Our name for a network that was created without one. A restore may lose the label that marks such a
# network, but the name survives.
_UNNAMED: Final = re.compile("unnamed-[0-9a-f]{8}")


class _Fields(Resource):
    fixed: ClassVar[dict[str, tuple[Any, ...]]] = {"admin_state_up": (True,)}

    name: str | None = None
    description: str | None = None
    port_security_enabled: bool | None = None
    mtu: int | None = None


class _Body(RequestBody):
    network: _Fields


async def list_private_networks(cloud: Cloud) -> list[PrivateNetworkShape]:
    """Return the customer's networks, or refuse while a restored database lacks one."""
    return await cloud.api.every(PrivateNetworkShape, PATH, complete="true")


async def find(
    cloud: Cloud, key: str, ids_of: Callable[[PrivateNetworkShape], Container[str]]
) -> PrivateNetworkShape | None:
    """Return the private network for which `ids_of` includes `key`, or None if there certainly is none.

    `ids_of` returns the ids to search by: the network's own, or those of its subnets.
    """
    if not is_uuid(key):
        return None
    # After a database restore, `complete=true` fails while any network is missing. Try without it first, so that the
    # other networks can still be found.
    for complete in ("false", "true"):
        for network in await cloud.api.every(PrivateNetworkShape, PATH, complete=complete):
            if key in ids_of(network):
                return network
    return None


async def require_network_from_body(cloud: Cloud, key: str) -> PrivateNetworkShape:
    """Return a private network that a request body refers to. A missing one gives 400, not 404."""
    if (network := await _find_own_network(cloud, key)) is None:
        raise refusals.unknown_reference("network", key)
    return network


async def require_network_with_subnet(cloud: Cloud, key: str) -> PrivateNetworkShape:
    """Return a network for a server or a port, which need its subnet."""
    waits_s = iter(_SUBNET_WAITS_S)
    while not (network := await require_network_from_body(cloud, key)).range:
        if (wait_s := next(waits_s, None)) is None:
            raise refusals.invalid(f"the network {name_of(network) or key} has no subnet: create one first")
        # If a server names only the network, Terraform creates the server and the subnet concurrently. Real Nova is
        # slow enough for the subnet to come first, so wait for it.
        await asyncio.sleep(wait_s)
    return network


async def check_none_lost_in_restore(cloud: Cloud, key: str) -> None:
    """Refuse an unknown id of a router or a port while a restored database may have forgotten it."""
    if is_uuid(key):
        if cloud.me.hosts_unreported:
            raise refusals.host_unreported()
        await list_private_networks(cloud)  # called only because it refuses while a network is missing


async def relabel(
    cloud: Cloud, network: PrivateNetworkShape, labels: Mapping[str, str | None], *, title: str | None = None
) -> PrivateNetworkShape:
    """Store fields that only Neutron has in a network's labels."""
    change = pins.build_label_request(labels, title=title)
    return await cloud.api.call(PrivateNetworkShape, "PATCH", f"{PATH}/{network.name}/labels", change)


def name_of(network: PrivateNetworkShape) -> str:
    """Return the name that clients see, which is empty for an unnamed network.

    A private network that was named `public` outside this API gets a suffix, or clients would find two of that name.
    """
    if pins.UNNAMED in network.labels or (not network.title and _UNNAMED.fullmatch(network.name)):
        return ""
    name = network.title or network.name
    return f"{name}-{network.network_id[-4:]}" if name == SHARED else name


def has_port_security(network: PrivateNetworkShape) -> bool:
    """Return whether a network's new ports have port security, unless they say otherwise."""
    changed_to = network.labels.get(_PORT_SECURITY)
    return changed_to == "true" if changed_to in {"true", "false"} else network.filtered


def subnets_of(network: PrivateNetworkShape) -> dict[str, SubnetShape]:
    """Return a network's subnets by their ids."""
    return {subnet_id(network.network_id, subnet.range): subnet for subnet in network.subnets}


def subnet_id(network_id: str, cidr: str) -> str:
    """Return the id of a subnet.

    It is derived from values that the hosts also keep for each server in the subnet, so it survives a restore.
    """
    return derived_id("subnet", network_id, cidr)


@router.get("")
async def list_networks(cloud: Caller, listing: Listing, request: Request) -> Response:
    """List the shared network, the external one and the customer's own."""
    own = [_view(cloud, network) for network in await list_private_networks(cloud)]
    # Clients fail if two networks have the same name. A customer may have had a network named `external` before we
    # added ours, so ours is then hidden.
    is_hidden = any(network["name"] == external_network.NAME for network in own)
    external = [] if is_hidden else [await external_network.view(cloud)]
    # Ansible is built on openstacksdk. Its default `auto_ip` reads the unfiltered list, and if it finds an external
    # network, it buys a floating IP for each public server. So only a customer with a router sees that flag there.
    may_be_auto_ip = cloud.is_sdk and not request.query_params
    if external and may_be_auto_ip and not await external_network.has_router(cloud):
        del external[0]["router:external"]
    return listing.answer("networks", [_shared_view(cloud), *external, *own])


@router.post("", status_code=201)
async def create_network(body: _Body, cloud: Caller) -> Json:
    """Add a private network without a range. It is billed from now on."""
    sent = body.network
    filtered = sent.port_security_enabled
    sent.check(cloud)
    payload = {
        # The native API derives an empty `name` from the title.
        "name": "" if sent.name else f"unnamed-{secrets.token_hex(4)}",
        "title": _validated_name(sent.name or ""),
        "filtered": await security_groups.has_default_port_security(cloud) if filtered is None else filtered,
        "labels": pins.drop_empty_labels(
            {pins.DESCRIPTION: sent.description, pins.UNNAMED: "" if sent.name else "true"}
        ),
    }
    network = await cloud.api.call(PrivateNetworkShape, "POST", PATH, payload)
    if sent.mtu and sent.mtu != network.mtu:  # it depends on the hosts, so it is known only once the network exists
        await cloud.api.send("DELETE", f"{PATH}/{network.name}")
        raise _mtu_error(network)
    return {"network": _view(cloud, network)}


@router.get("/{key}")
async def show_network(key: str, cloud: Caller, listing: Listing) -> Json:
    """Show a network."""
    if key == external_network.ID:
        return {"network": listing.narrowed(await external_network.view(cloud))}
    view = _shared_view(cloud) if key == SHARED_ID else _view(cloud, await _require_network(cloud, key))
    return {"network": listing.narrowed(view)}


@router.put("/{key}")
async def change_network(key: str, body: _Body, cloud: Caller) -> Json:
    """Change the name, the description, or the port security of later ports."""
    sent = body.network
    network = await _require_network(cloud, key)
    sent.check(cloud, _view(cloud, network))
    if sent.mtu and sent.mtu != network.mtu:
        raise _mtu_error(network)
    labels = {pins.DESCRIPTION: sent.description}
    title = None
    if sent.name is not None:
        _check_may_be_named(network, sent.name)
        title = _validated_name(sent.name)
        labels[pins.UNNAMED] = "" if sent.name else "true"
    if (is_on := sent.port_security_enabled) is not None:
        # The label is needed only if it differs from the network's own setting. An empty value removes it.
        labels[_PORT_SECURITY] = "" if is_on == network.filtered else str(is_on).lower()
    return {"network": _view(cloud, await relabel(cloud, network, labels, title=title))}


@router.delete("/{key}", status_code=204)
async def delete_network(key: str, cloud: Caller) -> None:
    """Remove a network that has no server, with its subnet."""
    await cloud.api.send("DELETE", f"{PATH}/{(await _require_network(cloud, key)).name}")


async def _labels(cloud: Cloud, key: str) -> Mapping[str, str]:
    return (await _require_network(cloud, key)).labels


async def _set_labels(cloud: Cloud, key: str, labels: Mapping[str, str]) -> None:
    await relabel(cloud, await _require_network(cloud, key), labels)


tags.add_routes(router, "/{key}", _labels, _set_labels)


async def _find_own_network(cloud: Cloud, key: str) -> PrivateNetworkShape | None:
    """Return the customer's private network with this id, if any, and refuse the shared and the external network."""
    if key == SHARED_ID:
        raise refusals.Refusal(403, f"the network {SHARED} is shared: create one of your own")
    if key == external_network.ID:
        problem = f"the network {external_network.NAME} is only for floating IPs and routers"
        raise refusals.Refusal(403, f"{problem}: use {SHARED}, or create one of your own")
    return await find(cloud, key, lambda network: [network.network_id])


async def _require_network(cloud: Cloud, key: str) -> PrivateNetworkShape:
    if (network := await _find_own_network(cloud, key)) is None:
        raise refusals.not_found("network", key)
    return network


def _validated_name(name: str) -> str:
    if name == SHARED:
        raise refusals.invalid(f"the shared network has the name {SHARED}: give another")
    return name


def _check_may_be_named(network: PrivateNetworkShape, name: str) -> None:
    """Refuse to name an unnamed network with servers: Terraform would not find the new name among their networks."""
    if name and not name_of(network) and network.addresses_used:
        raise refusals.conflict("this network has servers, and Terraform would replace them: leave it without a name")


def _mtu_error(network: PrivateNetworkShape) -> refusals.Refusal:
    return refusals.unsupported("a chosen MTU", f"leave it out, or give {network.mtu}")


def _shared_view(cloud: Cloud) -> Json:
    return {
        **cloud.owner_fields,
        "id": SHARED_ID,
        "name": SHARED,
        "description": "",
        "status": "ACTIVE",
        "admin_state_up": True,
        "shared": True,
        "router:external": False,  # or Ansible would order a floating address
        "port_security_enabled": True,
        "mtu": 1_500,
        "subnets": list(SHARED_SUBNETS.values()),
        "tags": [],
    }


def _view(cloud: Cloud, network: PrivateNetworkShape) -> Json:
    return _shared_view(cloud) | {
        "id": network.network_id,
        "name": name_of(network),
        "description": network.labels.get(pins.DESCRIPTION, ""),
        "shared": False,
        "port_security_enabled": has_port_security(network),
        "tags": tags.from_labels(network.labels),
        "mtu": network.mtu,
        "subnets": list(subnets_of(network)),
    }
