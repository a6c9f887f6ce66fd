"""The PTR names of public addresses, and their zone files. See docs/vms/reverse-dns.md."""

from __future__ import annotations

from ipaddress import IPv4Interface, IPv6Interface, ip_interface, ip_network
from typing import Annotated, Final

from fastapi import APIRouter, Path, Query

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.api.instances import asker_of, narrowed
from bettercompute.api.paging import PAGE_ROWS, Limit, Page, next_cursor
from bettercompute.models.fields import Id, Text
from bettercompute.models.reverse_dns import (
    ReverseNameRequest,
    ReverseNameShape,
    ReverseZoneFileShape,
    ReverseZoneShape,
)
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.instances import lookup
from bettercompute.services.network import reverse_dns
from bettercompute.services.network.reverse_dns import Record
from bettercompute.store import reverse_dns as stored
from bettercompute.vms.network import floating, reverse_zones
from bettercompute.vms.network.reverse_names import parse_address

__all__: list[str] = []

router = APIRouter(prefix="/v1", tags=["networks"])

_Address = Annotated[Id, Path(description="A public IPv4 address, or any address within a public IPv6 prefix.")]
_After = Annotated[Id | None, Query(description="The previous page's `next`.")]

_NAMESERVERS_MAX: Final = 13
_BAD_CURSOR: Final = "after: invalid cursor; pass the previous page's `next` unchanged"


@router.get("/reverse-dns")
async def list_reverse_names(
    context: Context,
    caller: callers.ViewerOrCustomer,
    owner: Annotated[Text | None, Query(description="Only this customer's. Empty: those without an owner.")] = None,
    instance_id: Annotated[Id | None, Query(description="Only this instance's, by its id or name.")] = None,
    after: _After = None,
    limit: Limit = PAGE_ROWS,
) -> Page[ReverseNameShape]:
    """List the public addresses that are in use, with their names. Of IPv6: the guest's own, and those with a name."""
    database = context.database
    cursor = _parse_cursor(after)
    if (scope := narrowed(caller, owner)) is None:  # the caller may not see that owner
        return Page(items=[], next=None)
    if instance_id is None:
        # Fetch one extra prefix, because the first one may have no addresses left after the cursor.
        prefixes = await stored.prefixes(database, owner=scope.owner, first=cursor.network, page_size=limit + 1)
    else:
        spec = (await lookup.find(database, instance_id, scope)).entry
        # The prefixes of the instance's own addresses, and those of its floating addresses.
        leases = [*floating.first_leases(spec), *(ip_network(address.prefix) for address in spec.floating_addresses)]
        # A deleted instance's spec still lists its former addresses.
        prefixes = [] if spec.state == messages.INSTANCE_STATE_DELETED else leases
    records = await reverse_dns.records_of(database, prefixes, owner=scope.owner)
    cursor_key = (cursor.version, int(cursor.ip))  # IPv4 sorts before IPv6
    page = [record for record in records if (record.address.version, int(record.address)) > cursor_key][:limit]
    # `held` is the prefix that contains the address, with the instance or floating address that has it.
    next_after = next_cursor(page, limit, lambda last: f"{last.address}/{last.held.prefix.prefixlen}")
    return Page(items=list(map(_shape, page)), next=next_after)


@router.get("/reverse-dns/{address}")
async def get_reverse_name(address: _Address, context: Context, caller: callers.ViewerOrCustomer) -> ReverseNameShape:
    """Show the name of a public address."""
    return _shape(await reverse_dns.find(context.database, parse_address(address), owner=caller.owner))


@router.put("/reverse-dns/{address}")
async def set_reverse_name(
    address: _Address, request: ReverseNameRequest, context: Context, caller: callers.OperatorOrCustomer
) -> ReverseNameShape:
    """Give a public address a name, which lasts until the address is released. The name is not looked up."""
    requester, parsed = asker_of(context, caller), parse_address(address)
    record = await context.database.retrying(
        lambda transaction: reverse_dns.set_name(requester, transaction, parsed, request.name, owner=caller.owner)
    )
    return _shape(record)


@router.delete("/reverse-dns/{address}", status_code=204)
async def remove_reverse_name(address: _Address, context: Context, caller: callers.OperatorOrCustomer) -> None:
    """Let a public address have its network's default name, or none."""
    requester, parsed = asker_of(context, caller), parse_address(address)
    await context.database.retrying(
        lambda transaction: reverse_dns.remove_name(requester, transaction, parsed, owner=caller.owner)
    )


# Zones reveal no host and no customer, so these routes accept label-scoped tokens. A DNS server can therefore be given
# a token whose scope matches no node.
@router.get("/reverse-zones")
async def list_reverse_zones(
    context: Context, _: callers.AnyViewer, after: _After = None, limit: Limit = PAGE_ROWS
) -> Page[ReverseZoneShape]:
    """List the reverse zones that cover the public networks most closely."""
    cursor = _parse_cursor(after).network
    networks_by_zone = await reverse_dns.zones(context.database)
    page = [zone for zone in networks_by_zone if (zone.block.version, zone.block) > (cursor.version, cursor)][:limit]
    items = [ReverseZoneShape(zone=zone.name, prefix=str(zone.block), networks=networks_by_zone[zone]) for zone in page]
    return Page(items=items, next=next_cursor(items, limit, lambda last: last.prefix))


@router.get("/reverse-zone-file")
async def get_reverse_zone_file(
    context: Context,
    _: callers.AnyViewer,
    zone: Annotated[Text, Query(description="Any reverse zone as it is delegated, also by RFC 2317. At most a /16.")],
    nameserver: Annotated[
        list[Text],
        Query(min_length=1, max_length=_NAMESERVERS_MAX, description="The zone's DNS servers, the primary first."),
    ],
    contact: Annotated[Text, Query(description="A mail address. Empty: hostmaster in the primary's domain.")] = "",
) -> ReverseZoneFileShape:
    """Return a zone file. After a restore of the database it is refused until all hosts have reported."""
    parsed, authority = reverse_zones.parse_zone(zone), reverse_zones.parse_authority(nameserver, contact)
    file = await reverse_dns.zone_file(context.database, parsed, authority)
    return ReverseZoneFileShape(zone=parsed.name, serial=file.serial, records=file.records, text=file.text)


def _parse_cursor(after: str | None) -> IPv4Interface | IPv6Interface:
    """Return the last address of the previous page, with the length of its prefix."""
    # Drop an IPv6 zone id, such as `%eth0`.
    try:
        return ip_interface("0.0.0.0/32" if after is None else after.partition("%")[0])
    except ValueError:
        raise refuse(Reason.BAD_REQUEST, _BAD_CURSOR) from None


def _shape(record: Record) -> ReverseNameShape:
    return ReverseNameShape(
        address=str(record.address),
        name=record.custom_name or record.default_name or None,
        custom=bool(record.custom_name),
        default_name=record.default_name or None,
        prefix=str(record.held.prefix),
        owner=record.held.owner,
        holder=record.held.holder_name,
        floating=record.held.floating,
    )
