"""`/v1/networks`: the pools that instances get their addresses from. See docs/vms/networks.md."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Annotated, NamedTuple

from fastapi import APIRouter, Path, Query
from pydantic import Field

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import asker_of
from bettercompute.api.paging import PAGE_ROWS, Limit, Page, next_cursor
from bettercompute.models.fields import Body, Id, Text
from bettercompute.models.networks import NetworkShape
from bettercompute.models.nodes import Selector
from bettercompute.protocol.limits import MAX_NAMESERVERS
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import selector_keys
from bettercompute.services.network import networks, old_gateways
from bettercompute.store import networks as stored_networks
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.networks import Network
from bettercompute.text.quoting import shown
from bettercompute.vms.network import addresses
from bettercompute.vms.network.reverse_names import parse_pattern

__all__ = ["check_name", "router"]

# A DNS label in lower case.
_NAME = re.compile("[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?")
# JavaScript's numbers are exact up to here, and an IPv6 range may have more addresses.
_COUNT_MAX = 2**53 - 1

_Name = Annotated[Id, Path(description="The name that the network was added with.")]

router = APIRouter(prefix="/v1/networks", tags=["networks"])


class _AddressCounts(NamedTuple):
    total: int
    used: int
    blocked: int  # unused, but null-routed


class NetworkRequest(Body):
    """A new network. With ranges of both families, each instance gets an IPv4 address and an IPv6 prefix."""

    name: Text
    """Up to 63 lower-case letters, digits and inner hyphens."""
    ranges: Annotated[list[Text], Field(min_length=1, max_length=addresses.RANGES_MAX)]
    """Each is CIDR, FIRST-LAST or one IPv4 address."""
    nat: bool = False
    """The addresses are private: guests leave by their host's address."""
    selector: Selector = ""
    """The labels of the hosts that may use it, such as `site=fra`. Empty: all hosts."""
    nameservers: list[Text] = Field(default_factory=list, max_length=MAX_NAMESERVERS)
    """The addresses of the DNS servers that guests use. Empty: the host's upstream ones."""
    reverse_dns: Text = ""
    """The pattern of default PTR names, such as `ip-{dashed-ip}.example.net`. Empty: none."""
    public_ipv6: bool = False
    """With `nat`: only the IPv4 addresses are private, and each instance gets a public IPv6 prefix."""
    old_gateways: list[Text] = Field(default_factory=list, max_length=2)
    """The gateways that guests had on another platform, one of each IP version, such as `203.0.113.1/24`."""
    reserve: list[Text] = Field(default_factory=list, max_length=addresses.RESERVED_MAX)
    """Addresses to give out only by name. Each is CIDR, FIRST-LAST or one address."""


class NetworkChange(Body):
    """A change of a network, for the instances that are created after it."""

    add_ranges: list[Text] = Field(default_factory=list, max_length=addresses.RANGES_MAX)
    """Further ranges. Each is CIDR, FIRST-LAST or one IPv4 address."""
    nameservers: Annotated[list[Text], Field(max_length=MAX_NAMESERVERS)] | None = None
    """They replace the network's DNS servers. Empty: the host's upstream ones. Null: no change."""
    remove_ranges: list[Text] = Field(default_factory=list, max_length=addresses.RANGES_MAX)
    """Ranges of the network, or parts of its IPv4 ranges, of which no instance has an address."""
    reverse_dns: Text | None = None
    """The pattern of default PTR names, also for existing instances. Empty: none. Null: no change."""
    old_gateways: Annotated[list[Text], Field(max_length=2)] | None = None
    """They replace the gateways that guests had on another platform, also for existing instances. Null: no change."""
    reserve: list[Text] = Field(default_factory=list, max_length=addresses.RESERVED_MAX)
    """Further addresses to give out only by name. Each is CIDR, FIRST-LAST or one address."""
    unreserve: list[Text] = Field(default_factory=list, max_length=addresses.RESERVED_MAX)
    """Addresses to give out in turn again."""


@router.get("")
async def list_networks(
    context: Context,
    caller: callers.AnyViewerOrCustomer,
    after: Annotated[Id | None, Query(description="The previous page's `next`.")] = None,
    limit: Limit = PAGE_ROWS,
) -> Page[NetworkShape]:
    """List networks by name. A customer's token sees none."""
    if caller.owner is not None:
        return Page(items=[], next=None)
    page = await stored_networks.page(context.database, after=after or "", page_size=limit)
    return Page(items=await _shapes(context.database, page), next=next_cursor(page, limit, lambda last: last.name))


@router.post("", status_code=201)
async def add_network(request: NetworkRequest, context: Context, caller: callers.Admin, once: Once) -> NetworkShape:
    """Add a network. Its ranges may overlap no other range."""
    check_name(request.name)
    selector = request.selector.strip()
    if selector:
        await selector_keys.parse_for_nodes(context.database, selector)  # only refuses a bad selector
    network = Network(
        name=request.name,
        ranges=tuple(map(addresses.parse_range, request.ranges)),
        nat=request.nat,
        public_ipv6=request.public_ipv6,
        selector=selector,
        nameservers=_nameservers(request.nameservers),
        reverse_dns=parse_pattern(request.reverse_dns),
        old_gateways=addresses.parse_gateways(request.old_gateways),
        reserved=addresses.merge_ranges(map(addresses.parse_span, request.reserve)),
    )

    async def work(transaction: Transaction) -> NetworkShape:
        await networks.add(context, transaction, network, added_by=caller.name)
        [shape] = await _shapes(transaction, [network])
        return shape

    return await once(NetworkShape, work)


@router.get("/{name}")
async def get_network(name: _Name, context: Context, caller: callers.AnyViewer) -> NetworkShape:
    """Show a network, and how many of its addresses are in use."""
    [shape] = await _shapes(context.database, [await networks.find(context.database, name)])
    return shape


@router.patch("/{name}")
async def change_network(
    name: _Name,
    request: NetworkChange,
    context: Context,
    caller: callers.Admin,
    once: Once,
) -> NetworkShape:
    """Change a network. Its instances keep their addresses and name servers."""
    added = tuple(map(addresses.parse_range, request.add_ranges))
    removed = tuple(map(addresses.parse_range, request.remove_ranges))
    nameservers = None if request.nameservers is None else _nameservers(request.nameservers)

    async def work(transaction: Transaction) -> NetworkShape:
        network = await networks.change(
            context,
            transaction,
            name,
            further_ranges=added,
            removed_ranges=removed,
            nameservers=nameservers,
            changed_by=caller.name,
            reverse_dns=None if request.reverse_dns is None else parse_pattern(request.reverse_dns),
            old_gateways=None if request.old_gateways is None else addresses.parse_gateways(request.old_gateways),
            reserve=tuple(map(addresses.parse_span, request.reserve)),
            unreserve=tuple(map(addresses.parse_span, request.unreserve)),
        )
        [shape] = await _shapes(transaction, [network])
        return shape

    changed = await once(NetworkShape, work)
    if request.old_gateways is None:
        return changed
    # Old gateways also change for existing instances. The response lists those that could not be updated.
    not_updated = await old_gateways.apply_to_instances(asker_of(context, caller), name)
    return changed.model_copy(update={"not_updated": not_updated})


@router.delete("/{name}", status_code=204)
async def remove_network(name: _Name, context: Context, caller: callers.Admin) -> None:
    """Remove a network of which no instance has an address."""
    await networks.remove(context, name, removed_by=caller.name)


def check_name(name: str, *, what: str = "a network") -> None:
    """Refuse an invalid name of a network or an address."""
    if not _NAME.fullmatch(name):
        raise refuse(
            Reason.BAD_REQUEST,
            f"{shown(name)} is not a name for {what}: use up to 63 lower-case letters, digits and hyphens, "
            "beginning and ending with a letter or digit",
        )


def _nameservers(texts: Sequence[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(map(addresses.parse_nameserver, texts)))


async def _shapes(queries: Queries, page: Sequence[Network]) -> list[NetworkShape]:
    ranges = [ip_range for network in page for ip_range in network.ranges]
    used = dict(zip(ranges, await stored_networks.used(queries, ranges), strict=True))
    blocked = dict(zip(ranges, await stored_networks.count_blocked_leases(queries, ranges), strict=True))
    shapes = []
    for network in page:
        # A family is the ranges of one IP version. An instance needs an address of each, so show the smaller family.
        smallest = min(
            _AddressCounts(
                total=sum(ip_range.count for ip_range in family),
                used=sum(used[ip_range] for ip_range in family),
                blocked=sum(blocked[ip_range] for ip_range in family),
            )
            for family in network.families
        )
        shapes.append(
            NetworkShape(
                name=network.name,
                ranges=[str(ip_range) for ip_range in network.ranges],
                nat=network.nat,
                public_ipv6=network.public_ipv6,
                selector=network.selector,
                nameservers=list(network.nameservers),
                addresses_total=min(smallest.total, _COUNT_MAX),
                addresses_used=smallest.used,
                addresses_blocked=smallest.blocked,
                reverse_dns=network.reverse_dns,
                old_gateways=list(map(addresses.gateway_text, network.old_gateways)),
                reserved=list(map(str, network.reserved)),
                warnings=networks.warnings(network),
            )
        )
    return shapes
