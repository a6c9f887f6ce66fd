"""Checks of GPUs and their bookings. See docs/gpus/bookings.md.

A booking reserves GPUs for a period. At the handover, the node gives them to the customer. A GPU is clean once the last
customer's processes have ended and it has been reset.
"""

from __future__ import annotations

from typing import Final

from bettercompute.services.bookings import blocked_vms
from bettercompute.services.doctor.finding import DoctorContext, Finding, count_of, ok, warning
from bettercompute.services.instances import booked_hosts
from bettercompute.store import capacity, controller_runs, doctor

__all__ = ["check_at_risk", "check_clean", "check_health", "check_setup", "check_stuck"]

# Longer than ending a customer's processes and resetting the GPUs may take.
_HANDOVER_WITHIN_MS: Final = 10 * 60_000


async def check_clean(context: DoctorContext) -> Finding:
    """Whether the GPUs that nobody holds can be handed over."""
    nodes = await doctor.conditions(context.database, types=("DeviceNotClean",))
    if not nodes:
        return ok("every free GPU is clean")
    return warning(
        f"{count_of(nodes)} with GPUs that are not clean: no booking or instance gets them",
        cure="`nodes show` names the GPU and why; end the process that uses it, or reboot the node",
        nodes=nodes,
    )


async def check_health(context: DoctorContext) -> Finding:
    """Whether every GPU is healthy and in service."""
    nodes = await doctor.conditions(context.database, types=("DeviceFault", "DeviceDisabled"))
    if not nodes:
        return ok("no GPU has a fault")
    return warning(
        f"{count_of(nodes)} with GPUs that are out of service",
        cure="`capacity show NODE` names each GPU and its fault; fix it, and run `capacity enable NODE --gpu ADDRESS`",
        nodes=nodes,
    )


async def check_setup(context: DoctorContext) -> Finding:
    """Whether GPU nodes are prepared so that bookings can begin and end."""
    nodes = await doctor.conditions(context.database, types=("DeviceSetup",))
    if not nodes:
        return ok("nothing is known that would block a reset or a container")
    return warning(
        f"{count_of(nodes)} on which a reset of GPUs would be blocked, or the driver or its CDI file is unusable",
        cure="`nodes show` names the cause and its fix; `capacity check NODE` tries a handover",
        nodes=nodes,
    )


async def check_at_risk(context: DoctorContext) -> Finding:
    """Whether nodes can fulfil their bookings."""
    nodes = await doctor.bookings_at_risk(context.database)
    if not nodes:
        return ok("no booking is at risk")
    return warning(
        f"{count_of(nodes)} with bookings at risk",
        cure="`bookings show ID` says why; bring the node back in order, or move the booking with `bookings repair ID`",
        nodes=nodes,
    )


async def check_blocked_vms(context: DoctorContext) -> Finding:
    """Whether each booking's VM is on the booking's node, or would fit there beside the later bookings."""
    found = [finding for finding in (await _separated_vms(context), await _crowded_out_vms(context)) if finding]
    if not found:
        return ok("each VM is with its booking, and no booking is in the way of another's VM")
    return warning(
        "; ".join(finding.sentence for finding in found),
        cure=". For the other bookings: ".join(finding.cure for finding in found),
        nodes=[node for finding in found for node in finding.nodes],
    )


async def _separated_vms(context: DoctorContext) -> Finding | None:
    by_node: dict[str, list[str]] = {}
    for instance in await booked_hosts.list_separated_instances(context.database):
        by_node.setdefault(instance.node_id, []).append(f"{instance.entry.name} (booking {instance.entry.booking_id})")
    if not by_node:
        return None
    nodes = [doctor.AffectedNode(node_id=node_id, about=", ".join(vms)) for node_id, vms in sorted(by_node.items())]
    return warning(
        f"{count_of(nodes)} with VMs that get no GPUs, because their booking is on another node",
        cure="`instances move NAME` takes a VM to its booking, or `instances repair NAME` if its host is gone",
        nodes=nodes,
    )


async def _crowded_out_vms(context: DoctorContext) -> Finding | None:
    database = context.database
    now_ms = await controller_runs.now_ms(database)
    nodes: list[doctor.AffectedNode] = []
    for host in await capacity.hosts(database, node_ids=await doctor.nodes_with_competing_bookings(database)):
        if len(nodes) <= doctor.NAMED_MAX and (booking_id := await blocked_vms.find_one(database, host, now_ms=now_ms)):
            nodes.append(doctor.AffectedNode(node_id=host.node_id, about=booking_id))
    if not nodes:
        return None
    return warning(
        f"{count_of(nodes)} with bookings whose VM would be refused because of a later booking",
        cure="if it needs a VM, move it with `bookings repair ID --replace NODE`; containers are not affected",
        nodes=nodes,
    )


async def check_stuck(context: DoctorContext) -> Finding:
    """Whether connected nodes hand GPUs over on time."""
    nodes = await doctor.bookings_stuck(context.database, for_ms=_HANDOVER_WITHIN_MS)
    minutes = _HANDOVER_WITHIN_MS // 60_000
    if not nodes:
        return ok(f"no booking has been waiting or ending for {minutes} min")
    return warning(
        f"{count_of(nodes)} with bookings that have been waiting or ending for more than {minutes} min",
        cure="`bookings show ID` says what the node waits for; `bookings repair ID` gives a customer other GPUs",
        nodes=nodes,
    )


async def check_billed_after_rollback(context: DoctorContext) -> Finding:
    """Whether a booking is billed although its cluster was rolled back."""
    if not (nodes := await doctor.bookings_rolled_back(context.database)):
        return ok("no booking is left from a failed cluster")
    return warning(
        f"{count_of(nodes)} with bookings that are billed although their cluster has failed",
        cure="`bookings show-cluster ID` says why; create it again, or run `bookings end ID` and `ledger credit`",
        nodes=nodes,
    )
