"""Clear an address's contested flag when every earlier host has released the address. See docs/vms/bgp.md.

An address is *contested* if an instance got it while another host, a *rival*, may still announce it. The flag in the
instance's spec makes its host override the rival's announcement. `contests` sets the flag.
"""

from __future__ import annotations

from typing import Final

from bettercompute.protocol import messages
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import editing
from bettercompute.services.network import contests
from bettercompute.store import contests as stored
from bettercompute.store import instance_workflows, instances
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.vms import changes
from bettercompute.vms.states import State

__all__: list[str] = []

_ACTOR: Final = "the instances controller"
_WHY: Final = "the earlier hosts of an address have released it"


async def list_instances_to_clear(queries: Queries, *, page_size: int) -> list[str]:
    """Return the ids of the instances with an address that is no longer contested.

    Return none while a restored database may not know all hosts that have an address.
    """
    found = await stored.list_instances_now_conflict_free(queries, page_size=page_size)
    return [] if not found or await contests.are_holders_unknown(queries) else found


async def clear_contested_flags(context: ServiceContext, transaction: Transaction, instance_id: str) -> None:
    """Clear the contested flags that an instance no longer needs.

    Do nothing while a workflow runs, because the workflow may not expect a new spec.
    """

    async def edit(transaction: Transaction, spec: messages.InstanceSpec, locked: Instance) -> None:
        if locked.state in (State.DELETING, State.DELETED):
            return
        flagged = contests.list_contested_addresses(spec)
        rivals = await stored.list_conflicting_hosts(transaction, flagged, node_id=locked.node_id)
        still_contested = {rival.prefix for rival in rivals}
        if still_contested != flagged:
            contests.set_contested_flags(spec, still_contested)
            changes.rewire(spec, locked.state)  # keeps the power state
        # `may_end` also removes the records of all its other addresses.
        await stored.record_conflicts(transaction, spec.allocation_id, still_contested, may_end=True)

    instance = await instances.get(transaction, instance_id)
    if instance is not None and await instance_workflows.running(transaction, instance_id) is None:
        await editing.change(
            editing.make_system_caller(context, _ACTOR, why=_WHY), transaction, instance, edit, verb="set"
        )
