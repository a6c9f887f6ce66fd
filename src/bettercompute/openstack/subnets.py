"""Serve Neutron's subnets.

Each subnet is an address range of a private network. Fields that only Neutron has, such as the subnet's name, are
stored in that network's labels under a prefix for the subnet. Writing an empty value removes a label.

A `key` in a route is a subnet's id, and a *view* is a subnet in Neutron's JSON. With `first_reserved`, a range's first
IP address is assigned only on request, as to a router.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from ipaddress import IPv4Address, IPv4Network
from typing import Final, Literal, NamedTuple

from fastapi import APIRouter, Response

from bettercompute.models.networks import PrivateNetworkShape, SubnetShape
from bettercompute.openstack import external_network, networks, pins, refusals, tags
from bettercompute.openstack.bodies import RequestBody, Resource
from bettercompute.openstack.cloud import Caller, Cloud, Json
from bettercompute.openstack.listing import Listing, find_by_id_or_404
from bettercompute.openstack.refusals import Refusal

__all__: list[str] = []

router = APIRouter(prefix="/network/v2.0/subnets")

# Allocation pools, each as its first and last IP address.
_AddressRanges = list[tuple[IPv4Address, IPv4Address]]

_LEGACY_PREFIX: Final = "openstack/subnet-"
"""The prefix of the labels that release 0.4.0 gave to a network's only subnet."""


class Subnet(NamedTuple):
    """A subnet with its network."""

    network: PrivateNetworkShape
    shape: SubnetShape

    @property
    def id(self) -> str:
        """Return its id."""
        return networks.subnet_id(self.network.network_id, self.shape.range)

    @property
    def prefix(self) -> str:
        """Return the prefix of its keys in the network's labels."""
        has_legacy_labels = any(key.startswith(_LEGACY_PREFIX) for key in self.network.labels)
        is_first = self.shape.range == self.network.range
        return _LEGACY_PREFIX if has_legacy_labels and is_first else f"openstack/{self.shape.range}/"

    @property
    def labels(self) -> dict[str, str]:
        """Return its labels."""
        prefix = self.prefix
        return {key.removeprefix(prefix): text for key, text in self.network.labels.items() if key.startswith(prefix)}

    @property
    def gateway(self) -> str | None:
        """Return the address that is kept free for a router."""
        if self.shape.gateway is not None:
            return self.shape.gateway or None  # empty means that the subnet has no gateway
        # The native field was never set, so the labels from `_labels_for` decide, or else the default.
        first = str(IPv4Network(self.shape.range)[1]) if self.shape.first_reserved else None
        return None if "no-gateway" in self.labels else self.labels.get("gateway", first)


class _Pool(RequestBody):
    start: IPv4Address
    end: IPv4Address


class _Change(Resource):
    name: str | None = None
    description: str | None = None
    enable_dhcp: bool | None = None
    gateway_ip: IPv4Address | Literal[""] | None = None
    allocation_pools: list[_Pool] | None = None
    dns_nameservers: list[str] | None = None


class _Order(_Change):
    network_id: str
    cidr: str
    ip_version: int = 4


class _NewSubnet(RequestBody):
    subnet: _Order


class _SubnetChange(RequestBody):
    subnet: _Change


async def find(cloud: Cloud, key: str) -> Subnet | None:
    """Return a subnet of the customer's."""
    network = await networks.find(cloud, key, networks.subnets_of)
    return Subnet(network, networks.subnets_of(network)[key]) if network else None


@router.get("")
async def list_subnets(cloud: Caller, listing: Listing) -> Response:
    """List the provider's subnets and the customer's own."""
    own = [
        _view(cloud, Subnet(network, subnet))
        for network in await networks.list_private_networks(cloud)
        for subnet in network.subnets
    ]
    return listing.answer("subnets", [*await _provider_subnet_views(cloud), *own])


@router.post("", status_code=201)
async def create_subnet(body: _NewSubnet, cloud: Caller) -> Json:
    """Give a network a range."""
    order = body.subnet
    order.check(cloud)
    if order.ip_version != 4 or ":" in order.cidr:
        raise refusals.unsupported("IPv6 subnets")
    network = await networks.require_network_from_body(cloud, order.network_id)
    # One request adds the range with its settings, because a server may be waiting to join.
    planned_subnet = Subnet(network, SubnetShape(range=order.cidr))
    settings = _settings(order, _pools_for(order, planned_subnet))
    network = await _change(cloud, network, {"add_range": order.cidr, **settings})
    subnet = Subnet(network, network.subnets[-1])  # a new range comes last
    try:
        # Clear any labels that a deleted subnet with the same range has left behind.
        labels = dict.fromkeys(subnet.labels, "") | pins.drop_empty_labels(_labels_for(order))
        return {"subnet": _view(cloud, await _relabel(cloud, subnet, labels))}
    except Refusal:
        await _change(cloud, network, {"remove_range": subnet.shape.range})
        raise


@router.get("/{key}")
async def show_subnet(key: str, cloud: Caller, listing: Listing) -> Json:
    """Show a subnet."""
    subnet = await find(cloud, key)
    view = (
        _view(cloud, subnet) if subnet else find_by_id_or_404(await _provider_subnet_views(cloud), key, noun="subnet")
    )
    return {"subnet": listing.narrowed(view)}


@router.put("/{key}")
async def change_subnet(key: str, body: _SubnetChange, cloud: Caller) -> Json:
    """Change a subnet. Its servers keep their IP addresses, name servers and gateway."""
    subnet = await _get_subnet(cloud, key)
    body.subnet.check(cloud, _view(cloud, subnet))
    pools = _pools_for(body.subnet, subnet)
    # A token without self-service may change only labels. Clients may resend the other settings unchanged, so skip the
    # request in that case.
    settings = _settings(body.subnet, pools)
    has_same_gateway = settings["gateway"] in (None, subnet.gateway or "none")
    has_same_nameservers = body.subnet.dns_nameservers in (None, subnet.shape.nameservers)
    has_same_pools = pools in ([], _current_pools(subnet.shape))
    if not (has_same_pools and has_same_nameservers and has_same_gateway):
        await _change(cloud, subnet.network, {"subnet": subnet.shape.range, **settings})
    return {"subnet": _view(cloud, await _relabel(cloud, subnet, _labels_for(body.subnet)))}


@router.delete("/{key}", status_code=204)
async def delete_subnet(key: str, cloud: Caller) -> None:
    """Take a range from its network. While a server is in it, Terraform gets 409 and tries again."""
    subnet = await _get_subnet(cloud, key)
    await _change(cloud, subnet.network, {"remove_range": subnet.shape.range})
    with contextlib.suppress(Refusal):  # leftover labels are harmless: a new subnet with this range clears them
        await _relabel(cloud, subnet, dict.fromkeys(subnet.labels, ""))


async def _get_subnet(cloud: Cloud, key: str) -> Subnet:
    if (subnet := await find(cloud, key)) is None:
        raise refusals.not_found("subnet", key)
    return subnet


async def _relabel(cloud: Cloud, subnet: Subnet, labels: Mapping[str, str | None]) -> Subnet:
    network = await networks.relabel(cloud, subnet.network, {subnet.prefix + key: labels[key] for key in labels})
    return Subnet(network, networks.subnets_of(network).get(subnet.id, subnet.shape))


async def _change(cloud: Cloud, network: PrivateNetworkShape, payload: Json) -> PrivateNetworkShape:
    return await cloud.api.call(PrivateNetworkShape, "PATCH", f"{networks.PATH}/{network.name}", payload)


def _labels_for(sent: _Change) -> dict[str, str | None]:
    """Return the labels that a request changes. None leaves a label as it is, and an empty value removes it."""
    gateway = {"gateway": str(sent.gateway_ip or ""), "no-gateway": "" if sent.gateway_ip else "true"}
    return {
        "name": sent.name,
        "description": sent.description,
        "no-dhcp": {None: None, True: "", False: "true"}[sent.enable_dhcp],
        **(gateway if "gateway_ip" in sent.model_fields_set else {}),
    }


def _settings(sent: _Change, pools: _AddressRanges) -> Json:
    """Return the fields for our native API. None leaves a field unchanged, and the gateway "none" removes it."""
    texts = [f"{first}-{last}" for first, last in pools]
    gateway = str(sent.gateway_ip or "none") if "gateway_ip" in sent.model_fields_set else None
    return {"nameservers": sent.dns_nameservers, "allocation_pools": texts or None, "gateway": gateway}


def _pools_for(sent: _Change, subnet: Subnet) -> _AddressRanges:
    """Return the pools that follow from a request. Empty: the request leaves the pools unchanged."""
    pools = [(pool.start, pool.end) for pool in sent.allocation_pools or ()]
    if pools or sent.gateway_ip:
        try:
            gateway = sent.gateway_ip if "gateway_ip" in sent.model_fields_set else subnet.gateway
            pools = _pools_without_gateway(IPv4Address(gateway), pools, subnet.shape) if gateway else pools
        except ValueError, IndexError:
            raise refusals.invalid("the cidr or the gateway is not valid: write 10.0.0.0/24 and 10.0.0.1") from None
    return pools


def _pools_without_gateway(gateway: IPv4Address, chosen: _AddressRanges, subnet: SubnetShape) -> _AddressRanges:
    """Return the chosen pools, the stored ones, or else all other addresses. Refuse a pool with the gateway."""
    cidr = IPv4Network(subnet.range)
    if not cidr[0] < gateway < cidr[-1]:
        raise refusals.invalid(f"the gateway {gateway} is outside the subnet: give one from {cidr[1]} to {cidr[-2]}")
    if chosen:
        pools = chosen
    elif subnet.allocation_pools:
        pools = _current_pools(subnet)
    else:
        below, above = (cidr[1], gateway - 1), (gateway + 1, cidr[-2])
        pools = [(first, last) for first, last in (below, above) if first <= last]
    if any(first <= gateway <= last for first, last in pools):
        raise refusals.conflict(f"an allocation pool contains the gateway {gateway}: change one of them")
    return pools


def _current_pools(subnet: SubnetShape) -> _AddressRanges:
    """Return the stored allocation pools, or else one pool with all usable addresses."""
    cidr = IPv4Network(subnet.range)
    stored = (pool.split("-") for pool in subnet.allocation_pools)
    whole = (cidr[2 if subnet.first_reserved else 1], cidr[-2])
    return [(IPv4Address(first), IPv4Address(last)) for first, last in stored] or [whole]


async def _labels(cloud: Cloud, key: str) -> Mapping[str, str]:
    return (await _get_subnet(cloud, key)).labels


async def _set_labels(cloud: Cloud, key: str, labels: Mapping[str, str]) -> None:
    await _relabel(cloud, await _get_subnet(cloud, key), labels)


tags.add_routes(router, "/{key}", _labels, _set_labels)


async def _provider_subnet_views(cloud: Cloud) -> list[Json]:
    """Return the provider's subnets. Those of the shared network stand for all its IP pools."""
    any_address = {4: "0.0.0.0/0", 6: "::/0"}
    shared = [
        _base_view(cloud, key, networks.SHARED_ID, f"{networks.SHARED}-ipv{version}", any_address[version])
        for version, key in networks.SHARED_SUBNETS.items()
    ]
    pools = await external_network.pools(cloud)
    return shared + [_base_view(cloud, key, external_network.ID, pool.name, pool.prefix) for key, pool in pools.items()]


def _base_view(cloud: Cloud, key: str, network_id: str, name: str, cidr: str) -> Json:
    return {
        **cloud.owner_fields,
        "id": key,
        "network_id": network_id,
        "name": name,
        "description": "",
        "cidr": cidr,
        "ip_version": 6 if ":" in cidr else 4,
        "enable_dhcp": False,
        **{field: [] for field in ("allocation_pools", "dns_nameservers", "host_routes", "service_types", "tags")},
        **dict.fromkeys(("gateway_ip", "ipv6_address_mode", "ipv6_ra_mode", "subnetpool_id")),
    }


def _view(cloud: Cloud, subnet: Subnet) -> Json:
    labels = subnet.labels
    return _base_view(cloud, subnet.id, subnet.network.network_id, labels.get("name", ""), subnet.shape.range) | {
        "description": labels.get("description", ""),
        "enable_dhcp": "no-dhcp" not in labels,
        "gateway_ip": subnet.gateway,
        "allocation_pools": [{"start": str(first), "end": str(last)} for first, last in _current_pools(subnet.shape)],
        "dns_nameservers": subnet.shape.nameservers,
        "tags": tags.from_labels(labels),
    }
