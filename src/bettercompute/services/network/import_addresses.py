"""Bill or remove the floating IPs that an import has reserved.

An *import* copies a VM from another system into a new instance. Its floating IPs are billed from the moment it
finishes, and are removed if the instance is deleted before that.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from ipaddress import ip_network

from bettercompute.protocol import messages
from bettercompute.services.network import floating_adoption
from bettercompute.store import floating_addresses, intervals, networks
from bettercompute.store.database import Transaction
from bettercompute.store.instances import Instance
from bettercompute.store.intervals import Change
from bettercompute.vms import imports
from bettercompute.vms.sections import Learned
from bettercompute.vms.states import State

__all__: list[str] = []


async def bill_or_remove_after_import(
    transaction: Transaction, items: Sequence[Learned], *, node_id: str, before: Mapping[str, Instance]
) -> None:
    """Bill or remove the floating IPs of those instances whose import has just ended.

    `items` have the specs that are being stored, and `before` has the previous rows by instance id.
    """
    for item in items:
        spec, old = item.entry, before.get(item.entry.instance_id)
        if old is None or old.state is not State.IMPORTING:
            continue
        prefixes = [ip_network(reserved.prefix) for reserved in old.entry.floating_addresses]
        for address in (await floating_addresses.get(transaction, prefixes)).values():
            if address.owner != old.entry.owner:
                continue  # a restored database has given it to another customer
            is_finished = not imports.is_unfinished(spec)
            # `adopted`: the spec comes from the host's report, because a database restore has lost the import's finish.
            if is_finished and item.adopted:
                await floating_adoption.resume_billing(transaction, address, spec, node_id=node_id)
            elif is_finished:
                await intervals.change(transaction, begun=[Change(floating_adoption.interval_of(address))])
            elif spec.state == messages.INSTANCE_STATE_DELETED:
                # No host has routed it, so none has to release it first.
                await floating_addresses.delete(transaction, address.prefix)
                # A floating IP's lease is stored under the address's own id, in place of an instance id.
                await networks.release(transaction, instance_id=address.address_id)
