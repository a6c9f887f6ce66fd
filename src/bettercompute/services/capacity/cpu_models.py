"""Give the guests of mixed hosts one CPU model, so that they can migrate live. See docs/vms/moves.md."""

from __future__ import annotations

import difflib
from collections.abc import Sequence
from dataclasses import replace

from bettercompute.capacity import placement
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.store import audit, capacity, instances
from bettercompute.store.database import Queries, Transaction
from bettercompute.text.quoting import shown
from bettercompute.vms.guest.hardware import is_cpu_name

__all__ = ["choose", "offered"]


async def offered(queries: Queries, node_ids: Sequence[str]) -> dict[str, list[str]]:
    """Return the CPU models that each host has reported it can run. Nodes that are not hosts are left out."""
    found = {}
    for node_id in node_ids:
        # The empty `condition` asks for no problem of the host. `statement` is what the host has reported.
        if (host := await instances.host(queries, node_id, condition="")) is not None:
            found[node_id] = list(filter(is_cpu_name, host.statement.cpu_models if host.statement else ()))
    if not found:
        raise refuse(Reason.CONFLICT, "none of these nodes is a host: `better-compute capacity enable` makes them one")
    return found


async def choose(
    context: ServiceContext, transaction: Transaction, node_ids: Sequence[str], model: str, *, asked_by: str
) -> None:
    """Set the CPU model of these nodes' hosts, all or nothing. An empty model means each host's own CPU."""
    await capacity.lock(transaction, node_ids=node_ids)
    found = await offered(transaction, node_ids)
    if model:
        for node_id, models in found.items():
            model = _spelt_as_in(models, model, node_id=node_id)
            await _check_instances_boot(transaction, node_id, model)
    await capacity.set_cpu_model(transaction, node_ids=list(found), cpu_model=model)
    await room.mark(transaction, list(found))  # queue the hosts for the controller
    details = {f"node/{node_id}": {"model": model} for node_id in found}
    await audit.record_each(
        transaction, details, actor=asked_by, action="capacity.cpu-model", why="", draw_id=context.world.ids.uuid7
    )


async def _check_instances_boot(queries: Queries, node_id: str, model: str) -> None:
    """Refuse a model that is too old for the operating system of one of the host's instances."""
    [host] = await capacity.hosts(queries, node_ids=[node_id])
    # Judge the new model alone, without what the host has reported about its current CPU.
    host = replace(host, cpu_model=model, room=messages.HostRoom())
    for instance in await instances.of_host(queries, node_id, statuses=()):
        demand = placement.demand_of(instance.entry)
        is_deleted = instance.entry.state == messages.INSTANCE_STATE_DELETED
        if not is_deleted and (level := placement.insufficient_cpu_level(host, demand)):
            problem = f"instance {instance.entry.name} on {node_id} needs x86-64-v{demand.x86_level}"
            fix = "choose a newer model, or migrate the instance"
            raise conflict(Code.HOST_UNSUITABLE, f"{problem}, and {model} has v{level}", fix)


def _spelt_as_in(models: Sequence[str], model: str, *, node_id: str) -> str:
    """Return the host's own spelling of a model's name. Refuse a model that it cannot run."""
    by_lower = {name.lower(): name for name in models}
    if model.lower() in by_lower:
        return by_lower[model.lower()]
    if not models:
        raise refuse(Reason.CONFLICT, f"{node_id} has reported no CPU models: it needs libvirt and a newer bcd")
    near = [by_lower[name] for name in difflib.get_close_matches(model.lower(), by_lower)]
    hint = f" (similar: {', '.join(near)})" if near else ""
    fix = "without a model, `better-compute capacity cpu-model` lists those that all the hosts can"
    raise refuse(Reason.CONFLICT, f"{node_id} cannot run the CPU {shown(model)}{hint}: {fix}")
