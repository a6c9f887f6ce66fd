"""Let an order's extra IP addresses follow their instance to another customer. See docs/customers/transfers.md.

An *extra* address is a floating address that a shop has sold together with the instance.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from ipaddress import ip_network

from bettercompute.services.network.floating_adoption import interval_of
from bettercompute.store import floating_addresses as stored
from bettercompute.store import intervals
from bettercompute.store.database import Transaction
from bettercompute.store.instances import Instance
from bettercompute.store.intervals import Change
from bettercompute.vms.network import floating
from bettercompute.vms.sections import Learned

__all__: list[str] = []


async def transfer_with_instances(
    transaction: Transaction, items: Sequence[Learned], *, before: Mapping[str, Instance]
) -> None:
    """Give the extra addresses of each instance whose owner has changed to the new owner.

    The change comes from a request, or from a host's report after a database restore. Each of `items` has an instance's
    new spec as `entry`. `before` has the instances as they were, by id.
    """
    for item in items:
        spec, old = item.entry, before.get(item.entry.instance_id)
        if old is None or old.entry.owner == spec.owner:
            continue
        # An `adopted` spec comes from the host, so the transfer happened earlier and billing is backdated. None: now.
        at_ms = spec.transferred_at_ms if item.adopted else None
        for extra in floating.list_ordered_addresses(spec):
            prefix = ip_network(extra.prefix)
            address = await stored.lock(transaction, prefix)
            if address is None or address.removing or (address.owner, address.name) != (old.entry.owner, extra.name):
                continue
            address_id = floating.id_of(prefix, owner=spec.owner, name=extra.name)
            await stored.transfer(transaction, prefix, owner=spec.owner, address_id=address_id)
            given = replace(address, owner=spec.owner, address_id=address_id)
            await intervals.change(
                transaction, ended=[Change(interval_of(address), at_ms)], begun=[Change(interval_of(given), at_ms)]
            )
