"""Record which instance has which public IP address or port, in the transaction that changes the instance.

A *use* is the period in which an instance has an address or a port on one host. It begins when the spec gets the
address, and ends when the host confirms a spec without it. An *allocation* is an instance's stay on one host. A
`Learned` item is an instance's new spec (`entry`) with the state that its host has reported. A `Wanted` is a use
that the spec calls for.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_network
from typing import Final

from bettercompute import telemetry
from bettercompute.protocol import messages
from bettercompute.services.context import ServiceContext
from bettercompute.store import address_uses
from bettercompute.store.address_uses import Wanted
from bettercompute.store.database import Transaction
from bettercompute.store.instances import Instance
from bettercompute.vms import imports
from bettercompute.vms.network import blocks, published_ports
from bettercompute.vms.sections import Learned
from bettercompute.vms.states import MOVED_AWAY, State, state_of

__all__ = ["announce_moves", "follow"]

# The states in which the host has applied the spec's routes and rules. In any other, it may not have yet.
CONFIRMED_STATES: Final = (
    messages.INSTANCE_STATE_RUNNING,
    messages.INSTANCE_STATE_STOPPED,
    messages.INSTANCE_STATE_DELETED,
)


async def follow(transaction: Transaction, items: Sequence[Learned], *, wholes: Mapping[str, str]) -> None:
    """Record the start and end of the address uses of these stored instances.

    During a migration, the copy of an instance has an id of its own. `wholes` maps that id to the id of the migrated
    instance, under which the copy's uses are recorded.
    """
    wanted = [
        use
        for item in items
        if state_of(wanted=item.entry.state, reported=item.reported) is not State.DELETED
        for use in _uses_in_spec(item.entry, wholes.get(item.entry.instance_id, item.entry.instance_id))
    ]
    # `MOVED_AWAY` counts as a confirmation: a host routes nothing to a guest that has left it, and never reports that
    # allocation as running again.
    confirmed = (item for item in items if item.reported in CONFIRMED_STATES or item.reason == MOVED_AWAY)
    confirmed_ids = [item.entry.allocation_id for item in confirmed]
    await address_uses.follow(transaction, wanted, signed_ids=confirmed_ids)


async def announce_moves(
    context: ServiceContext, transaction: Transaction, item: Learned, *, node_id: str, before: Instance | None, by: str
) -> None:
    """Publish events for floating addresses that are new on this instance or host, and for ports after a migration.

    An *adopted* spec, which was taken from a host's report, publishes none. A webhook for these events may change a
    route, so a host must not be able to trigger them.
    """
    if item.adopted or imports.is_unfinished(item.entry):
        return
    spec = item.entry
    if before is not None:
        await _announce_moved_ports(context, transaction, spec, before=before.entry, node_id=node_id, by=by)
    # After a migration or an import, every floating address is new on this host.
    former_prefixes = []
    if before is not None and before.node_id == node_id and before.state is not State.IMPORTING:
        former_prefixes = [address.prefix for address in before.entry.floating_addresses]
    for floating_address in spec.floating_addresses:
        if floating_address.prefix not in former_prefixes:
            payload = {
                "name": floating_address.name,
                "prefix": floating_address.prefix,
                "network": floating_address.network,
                "owner": spec.owner,
            }
            payload |= {"instanceId": spec.instance_id, "instanceName": spec.name, "nodeId": node_id}
            await context.announce(transaction, telemetry.EVENT_ADDRESS_MOVED, payload, node_id=node_id)


async def _announce_moved_ports(
    context: ServiceContext,
    transaction: Transaction,
    spec: messages.InstanceSpec,
    *,
    before: messages.InstanceSpec,
    node_id: str,
    by: str,
) -> None:
    """Publish an event if an instance has a new allocation, and its ports have changed with it."""
    if before.allocation_id == spec.allocation_id or before.ports == spec.ports:
        return
    old = {"ports": [published_ports.text_of(port) for port in before.ports]}
    new = {"ports": [published_ports.text_of(port) for port in spec.ports]}
    subject = {"instanceId": spec.instance_id, "name": spec.name, "owner": spec.owner, "nodeId": node_id}
    changed = {"reference": spec.reference, "by": by, "why": "it has moved", "before": old, "after": new}
    await context.announce(transaction, telemetry.EVENT_INSTANCE_SETTINGS_CHANGED, subject | changed, node_id=node_id)


def _uses_in_spec(spec: messages.InstanceSpec, instance_id: str) -> Iterator[Wanted]:
    for prefix in blocks.public_leases(spec):
        yield Wanted(spec.allocation_id, instance_id, prefix)
    for port in spec.ports:
        yield Wanted(spec.allocation_id, instance_id, ip_network(port.address), port.protocol, port.port)
