"""Null routes for public addresses. See docs/vms/null-routes.md.

A block is the null route of one IP address. A detector is a DDoS detection system, whose token may only block addresses
and lift its own blocks. The holder of an address is the instance that has it.
"""

from __future__ import annotations

from dataclasses import replace
from ipaddress import IPv4Network
from typing import Annotated, Final

from fastapi import APIRouter, Path, Query

from bettercompute.api import callers
from bettercompute.api.auth import Principal, Role
from bettercompute.api.context import Context
from bettercompute.api.idempotent import Once
from bettercompute.api.instances import asker_of
from bettercompute.api.paging import PAGE_ROWS, Limit, Page, next_cursor
from bettercompute.models.address_blocks import AddressBlockShape, BlockRequest, UnblockRequest
from bettercompute.models.fields import Id
from bettercompute.models.times import rfc3339
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.network import address_blocks
from bettercompute.services.network.address_blocks import BlockStatus
from bettercompute.store import address_blocks as stored
from bettercompute.store.database import Queries, Transaction
from bettercompute.vms.network import floating
from bettercompute.vms.network.addresses import Lease

__all__: list[str] = []

router = APIRouter(prefix="/v1", tags=["networks"])


# The cursor of the first page: it sorts before every address.
_BEFORE_ALL: Final = IPv4Network("0.0.0.0/32")


@router.get("/address-blocks")
async def list_address_blocks(
    context: Context,
    _: callers.Viewer,
    after: Annotated[Id | None, Query(description="The previous page's `next`.")] = None,
    limit: Limit = PAGE_ROWS,
) -> Page[AddressBlockShape]:
    """List the blocked addresses, and those whose hosts have not confirmed that the block is lifted."""
    after_prefix = _BEFORE_ALL if after is None else floating.prefix_of(after)
    if after_prefix is None:
        raise refuse(Reason.BAD_REQUEST, "after: invalid cursor; pass the previous page's `next` unchanged")
    page = await stored.page(context.database, after=after_prefix, page_size=limit)
    items = list(map(_shape, await address_blocks.list_block_statuses(context.database, page)))
    return Page(items=items, next=next_cursor(page, limit, str))


@router.get("/address-blocks/{address}")
async def get_address_block(
    address: Annotated[Id, Path(description="A public address, without a prefix length.")],
    context: Context,
    caller: callers.ViewerOrDetector,
) -> AddressBlockShape:
    """Show whether an address is blocked, and whether its host has confirmed that."""
    return await _read_block(context.database, await address_blocks.find(context.database, address), caller)


@router.post("/address-blocks", status_code=202)
async def block_address(
    request: BlockRequest, context: Context, caller: callers.AdminOrDetector, once: Once
) -> AddressBlockShape:
    """Null-route an address on its host and by BGP. A repeated request changes nothing, and shortens no block."""
    requester = asker_of(context, caller, why=request.reason)

    async def work(transaction: Transaction) -> AddressBlockShape:
        prefix = await address_blocks.block(
            requester,
            transaction,
            request.address,
            duration_ms=request.duration_ms,
            is_detector=caller.role is Role.DETECTOR,
        )
        return await _read_block(transaction, prefix, caller)

    return await once(AddressBlockShape, work)


@router.post("/address-blocks/lift", status_code=202)
async def unblock_address(
    request: UnblockRequest, context: Context, caller: callers.AdminOrDetector, once: Once
) -> AddressBlockShape:
    """Lift an address's block. It is no error if it has none."""
    requester = asker_of(context, caller)
    only_own = request.only_own or caller.role is Role.DETECTOR

    async def work(transaction: Transaction) -> AddressBlockShape:
        prefix = await address_blocks.unblock(requester, transaction, request.address, only_own=only_own)
        return await _read_block(transaction, prefix, caller)

    return await once(AddressBlockShape, work)


async def _read_block(queries: Queries, prefix: Lease, caller: Principal) -> AddressBlockShape:
    [status] = await address_blocks.list_block_statuses(queries, [prefix])
    if caller.role is Role.DETECTOR:  # a stolen detector token must not reveal the owner or the abuse desk's notes
        block = status.block
        if block is not None and block.blocked_by != caller.name:
            block = replace(block, reason="blocked by the provider", blocked_by="another token or user")
        message = "an admin can see the details" if status.message else ""
        status = replace(status, block=block, message=message, holder=None, owner="")
    return _shape(status)


def _shape(status: BlockStatus) -> AddressBlockShape:
    block, holder = status.block, status.holder
    return AddressBlockShape(
        prefix=str(status.prefix),
        state=status.stage,
        message=status.message,
        reason="" if block is None else block.reason,
        blocked_by="" if block is None else block.blocked_by,
        since=None if block is None else rfc3339(block.since_ms),
        until=None if block is None else rfc3339(block.until_ms),
        owner=status.owner,
        instance_id=None if holder is None else holder.instance_id,
        instance_name=None if holder is None else holder.entry.name,
        node_id=None if holder is None else holder.node_id,
    )
