"""Reconcile the allocations of bookings with their node's signed report and with the clock.

An *allocation* is the database's record of a booking on one node, and an *assignment* is what the node's spec says
about it. To *adopt* an assignment is to copy the node's newer version into the database. A *plain hold* reserves GPUs
only in the database, because the node's daemon is too old to enforce assignments.

An allocation's `entry` is its assignment. The database and the node each keep a copy, and the copy with the later
`changed_at_ms` wins. A scheduled start or end gets the earliest possible timestamp, and a person's decision gets the
current time. So when a restored database repeats a scheduled change, it does not override a decision that it has lost.
See docs/gpus/bookings.md.

An allocation's `stage` is the database's own progress, and `state()` also takes the node's confirmation into account.
Its `devices` maps each device id to the parent GPU if the device is a MIG part, and `held` is the devices that no other
allocation can get. Its `risk` is the reason why the booking may not be delivered. `reported` is the
assignment's state in the node's last report, and `replaced_by` is set once the booking has moved to another node.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from bettercompute.capacity import gpus
from bettercompute.capacity.booking_states import (
    DEVICE_FAULT,
    DEVICE_MISSING,
    HOST_FORGOTTEN,
    HOST_LOST,
    HOST_UNFIT,
    NODE_AWAY,
    NOT_CLEAN,
    Allocation,
    State,
)
from bettercompute.capacity.calendar import YEARS_AHEAD_MAX, is_cluster_of
from bettercompute.capacity.deliveries import OTHER_MODEL, Outage
from bettercompute.capacity.room import SIZE_BYTES_MAX
from bettercompute.errors import Refused
from bettercompute.pki.attestation import AHEAD_MAX_MS
from bettercompute.protocol import gpu_faults, gpu_models, messages
from bettercompute.protocol.assignments import BINDINGS, KUBERNETES, OTHER_CLUSTER
from bettercompute.protocol.limits import MAX_DEVICES
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quoting import printable, shown
from bettercompute.text.uuids import is_uuid
from bettercompute.vms import entries

__all__ = [
    "RISK_AHEAD_MS",
    "Node",
    "Reading",
    "advance",
    "compose",
    "end",
    "forgotten",
    "found_again",
    "granted",
    "is_on_server",
    "lost",
    "read_report",
]

RISK_AHEAD_MS: Final = 86_400_000
"""A booking that starts later than this is not at risk because of its node's present state."""

# The most assignments on a node. Each device has one current assignment, and may have a second after a database
# restore. The last third is for assignments that the node refuses.
_ASSIGNMENTS_MAX: Final = 3 * MAX_DEVICES
_PLAIN_HOLD_TIMESTAMP: Final = 0  # the `changed_at_ms` that marks an assignment as a plain hold
_MILLIS_PER_VCPU: Final = 1_000
_DEVICE_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9:./-]{0,99}")
_NO_REPORTED_STATE: Final = messages.ASSIGNMENT_STATE_UNSPECIFIED
_ACTIVE: Final = messages.ASSIGNMENT_STATE_ACTIVE
_ENDING_STATES: Final = (messages.ASSIGNMENT_STATE_ENDING, messages.ASSIGNMENT_STATE_DELETED)
_MISSING_DEVICE_FAULTS: Final = (gpu_faults.GONE, gpu_faults.PART_MISSING)
_OLD_DAEMON: Final = "old-daemon"
_REFUSES: Final = "node-refuses"
_NOT_REPORTED: Final = "not-reported"
_NOT_HANDED_OVER: Final = "not-handed-over"
_CANCELLED: Final = "cancelled"
_NODE_PROBLEM_MESSAGES: Final = {
    NODE_AWAY: "node {} is offline",
    HOST_LOST: "node {} was declared lost",
    _NOT_REPORTED: "node {} has not yet reported what it holds",
    _OLD_DAEMON: "the daemon on {} is too old to carry this booking out: upgrade it",
    _REFUSES: "node {} takes no bookings: `better-compute capacity list` and `bcd doctor` say why",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """What is known of the node, and the database's time."""

    node_id: str
    now_ms: int
    statement: messages.AttestedReportBody | None
    """Its newest verified report."""
    session_id: str | None
    """None: it is not connected."""
    is_long_away: bool = False
    """It has been offline for longer than a restart takes."""
    passed_through: Collection[str] = ()
    """The GPUs of its instances."""
    away_since_ms: int = 0
    """When it went offline."""
    disabled: Mapping[str, messages.DeviceFault] = field(default_factory=dict)
    """The GPUs that somebody has taken out of service."""
    cleared_ms: Mapping[str, int] = field(default_factory=dict)
    """For each GPU, the beginning of the last fault that an admin has cleared."""
    refuses_vms_of: Collection[str] = ()
    """The ids of the allocations whose VM it would refuse, because it is disabled and unfit or about to reboot."""

    @property
    def is_old(self) -> bool:
        """Return whether its daemon enforces no assignment."""
        return self.statement is None or not self.statement.knows_assignments

    @property
    def room(self) -> messages.HostRoom | None:
        """Return its capacity. None: it carries out no assignments, and its statuses are ignored."""
        if self.statement is None or self.is_old or not self.statement.room.takes_assignments:
            return None
        return self.statement.room

    @property
    def devices(self) -> Sequence[messages.HostDevice]:
        """Return what it offers, with all faults."""
        return gpus.with_disabled(gpus.offered(self.room.devices), self.disabled) if self.room else ()

    def fault_of(
        self, one: Allocation, *, counts: Callable[[str, messages.DeviceFault], bool] = lambda *_: True
    ) -> tuple[str, messages.DeviceFault] | None:
        """Return the id and the fault of one of an allocation's faulty devices, preferring a lasting fault.

        `counts(device_id, fault)` selects the faults to consider.
        """
        reported_faults = {device.device_id: device.fault for device in self.room.devices} if self.room else {}
        faults = [
            (device_id, fault)
            for device_id, parent_id in sorted(one.devices.items())
            for fault in (reported_faults.get(device_id), self.disabled.get(parent_id or device_id))
            if fault is not None and fault.reason and counts(device_id, fault)
        ]
        lasting = [(device_id, fault) for device_id, fault in faults if fault.reason in gpu_faults.LASTING]
        return next(iter(lasting or faults), None)


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """The allocations after a node's report has been applied to them."""

    allocations: Sequence[Allocation]
    adopted: Collection[str] = ()
    """The ids of the allocations for which the node had a newer entry than the database."""
    refused: Sequence[str] = ()
    """Why some of the node's assignments were not adopted, a sentence for each."""
    complete: bool = True
    """The allocations account for every assignment on the node, so its free GPUs may be sold."""


def read_report(
    node: Node, allocations: Iterable[Allocation], *, foreign: Collection[str], owners: Mapping[str, str]
) -> Reading:
    """Compare the node's statuses with its allocations.

    Each status is compared with the database's copy of its assignment by `changed_at_ms`:

    - Newer, with the assignment's content (`spec`): the assignment is checked and adopted, or else refused.
    - Newer, without the content: the reading is incomplete, unless both sides agree that the assignment is over.
    - The same: the status is about the database's assignment, and is applied.
    - Older: the status is not applied, but its handover time and its outages still count.

    `foreign` has the allocation ids that belong to other nodes or to instances. `owners` maps booking ids to
    their customers.
    """
    known = {allocation.allocation_id: allocation for allocation in allocations}
    if node.statement is None or node.room is None:
        return Reading(allocations=list(known.values()))
    adopted, refused = set(), []
    complete = True
    owners = dict(owners)  # a copy, to which adopted bookings are added
    assignment_count = sum(allocation.stage in {State.ACTIVE, State.ENDING} for allocation in known.values())
    statuses = {status.allocation_id: status for status in node.statement.assignments}
    for allocation_id, status in statuses.items():
        allocation = known.get(allocation_id)
        is_deleted = status.state == messages.ASSIGNMENT_STATE_DELETED
        if status.HasField("spec") and status.spec.changed_at_ms > _changed_at_ms(allocation):
            try:
                if allocation_id in foreign:
                    raise _refuse("its allocation is on another node, or an instance's")
                _check_assignment(status, node, known=allocation, owners=owners)
                if allocation is None:
                    assignment_count += 1
                    if assignment_count > _ASSIGNMENTS_MAX:
                        raise _refuse("the node has more assignments than its spec can hold")
            except Refused as refusal:
                if not is_deleted:
                    refused.append(f"assignment {shown(allocation_id)}: {refusal.message}")
                continue
            allocation = _adopt(status.spec, node, known=allocation)
            owners[allocation.booking_id] = allocation.owner
            adopted.add(allocation_id)
        elif allocation is not None and _has_reappeared(allocation, status):
            # Send the node the deleted assignment again.
            allocation = _with_stage(allocation, State.ENDING)
        if allocation is not None:
            allocation = _with_delivery(allocation, status, node)
        if status.changed_at_ms > _changed_at_ms(allocation):
            # The node has a newer assignment, but sends its content only after it has received the database's version.
            is_over_on_both_sides = is_deleted and (allocation is None or allocation.stage is State.ENDED)
            complete = complete and is_over_on_both_sides
        elif allocation is not None and status.changed_at_ms == _changed_at_ms(allocation):
            allocation = _apply_status(allocation, status, now_ms=node.now_ms)
        if allocation is not None:
            known[allocation_id] = allocation
    return Reading(
        allocations=list(known.values()), adopted=adopted, refused=refused, complete=complete and not refused
    )


def _has_reappeared(allocation: Allocation, status: messages.AssignmentStatus) -> bool:
    """Return whether a node has an ended allocation again, as it does after a restore of its own disk."""
    is_deleted = status.state == messages.ASSIGNMENT_STATE_DELETED
    return allocation.stage is State.ENDED and status.HasField("spec") and not is_deleted


def advance(node: Node, reading: Reading) -> list[Allocation]:
    """End and start the allocations that are due, and record each one's reason for waiting and its risk."""
    after_clock = [_follow_clock(allocation, node) for allocation in reading.allocations]
    # After a restore, two allocations may claim one device. It goes to the one that has it on the node.
    claim_rank = {State.ACTIVE: 0, State.ENDING: 1}  # all other states come last
    after_clock.sort(
        key=lambda allocation: (
            claim_rank.get(allocation.state(node.now_ms), len(claim_rank)),
            allocation.starts_at_ms,
            allocation.allocation_id,
        )
    )
    holders: dict[str, Allocation] = {}
    result = []
    # First the allocations that have begun claim their devices, in that order.
    for allocation in after_clock:
        wanted = frozenset(allocation.devices) if allocation.stage is State.ACTIVE else allocation.held
        held = wanted.difference(holders, node.passed_through)
        result.append(replace(allocation, held=held))
        holders |= dict.fromkeys(held, allocation)
    # Then the allocations that are due begin, if their devices are still free.
    for position, allocation in enumerate(result):
        if allocation.stage is State.BOOKED and allocation.starts_at_ms <= node.now_ms:
            result[position] = _begin(allocation, node, holders, is_reading_complete=reading.complete)
            holders |= dict.fromkeys(result[position].held, result[position])
    result = [_track_other_models(_track_offline_time(allocation, node), node) for allocation in result]
    return [_with_reason_and_risk(allocation, node, holders) for allocation in result]


def compose(node: Node, allocations: Iterable[Allocation]) -> messages.DevicesSection:
    """Return the `devices` section of the node's spec. Leaving an assignment out does not end it."""
    specs = [
        allocation.entry
        for allocation in allocations
        if allocation.entry is not None
        and allocation.stage is not State.ENDED
        and not (allocation.is_plain_hold or node.is_old)
    ]
    reported_faults = (
        {(gpu.parent_id or gpu.device_id, gpu.fault.since_ms) for gpu in node.room.devices} if node.room else set()
    )
    # Tell the node about each fault that an admin has cleared and that the node still reports.
    cleared = sorted(reported_faults.intersection(node.cleared_ms.items()))
    return messages.DevicesSection(
        assignments=sorted(specs, key=lambda assignment: assignment.allocation_id),
        cleared=[messages.ClearedFault(device_id=key, since_ms=since_ms) for key, since_ms in cleared],
    )


def granted(node: Node, allocations: Iterable[Allocation]) -> dict[str, tuple[str, ...] | None]:
    """Return, by booking, the GPUs whose handover the node has confirmed. None: it is about to take them back."""
    statuses = node.statement.assignments if node.statement else ()
    active = {status.allocation_id for status in statuses if status.state == _ACTIVE}
    # Sort active allocations last, so that they win in the dict if a booking also has an ending one.
    granted_allocations = sorted(
        (allocation for allocation in allocations if allocation.allocation_id in active),
        key=lambda allocation: allocation.stage is State.ACTIVE,
    )
    return {
        allocation.booking_id: tuple(sorted(allocation.devices)) if allocation.stage is State.ACTIVE else None
        for allocation in granted_allocations
    }


def end(one: Allocation, *, now_ms: int) -> Allocation:
    """Return an allocation that somebody has ended before its time."""
    is_already_over = one.ends_at_ms <= now_ms and one.stage in {State.ENDING, State.ENDED}
    if one.replaced_by is not None or is_already_over:
        return one
    ends_at_ms = min(one.ends_at_ms, now_ms)
    one = replace(one, starts_at_ms=min(one.starts_at_ms, ends_at_ms), ends_at_ms=ends_at_ms)
    return _with_undelivered_reason(_delete(one, changed_at_ms=_decided_at_ms(one, now_ms)))


def lost(one: Allocation, *, away_since_ms: int = 0) -> Allocation:
    """Return an allocation whose node was declared lost. Its assignment stays, in case the machine returns."""
    if one.stage is State.ENDED:
        return one
    message = _NODE_PROBLEM_MESSAGES[HOST_LOST].format(one.node_id)
    one = _with_stage(_with_offline_outage(one, since_ms=away_since_ms) if away_since_ms else one, State.ENDED)
    return replace(one, risk=HOST_LOST, reason=HOST_LOST, message=message)


def forgotten(one: Allocation) -> Allocation:
    """Return an allocation whose node is removed, so that a new node of that name does not inherit it."""
    if one.risk != HOST_LOST:
        return one
    return replace(one, reason=HOST_FORGOTTEN, message=f"node {one.node_id} was declared lost, and then forgotten")


def is_on_server(one: Allocation, node: Node) -> bool:
    """Return whether an allocation belongs to the server that has its node's name now.

    Only a lost allocation may not, and then it stays lost until a repair. A reinstalled server has no record of it, but
    still has the booked model.
    """
    statuses = node.statement.assignments if node.statement else ()
    if one.risk != HOST_LOST or any(status.allocation_id == one.allocation_id for status in statuses):
        return True
    if one.reason == HOST_FORGOTTEN:
        return False
    # If the models cannot be compared, it keeps its GPUs. They could otherwise be sold again before it returns.
    if node.is_old or not one.model or _has_unnamed_gpus(one, node):
        return True
    has_model = gpu_models.current_name(one.model) in {device.model for device in node.devices}
    return has_model and not _has_other_model(one, node)


def _has_unnamed_gpus(allocation: Allocation, node: Node) -> bool:
    """Return whether a booked PCI address has a GPU whose model only its missing driver could name."""
    return any(
        not device.uuid and not gpu_models.is_known(device.model)
        for device in node.devices
        if device.device_id in allocation.devices
    )


def _has_other_model(allocation: Allocation, node: Node) -> bool:
    """Return whether the node has GPUs at the booked PCI addresses, but none of the booked model."""
    # Only the driver reports a UUID. Without the driver, the same GPU may have another name.
    models = {device.model for device in node.devices if device.uuid and device.device_id in allocation.devices}
    return bool(allocation.model and models) and gpu_models.current_name(allocation.model) not in models


def _lacks_booked_model(allocation: Allocation, node: Node) -> bool:
    """Return whether some booked GPU is of another model, or seems to be."""
    return _has_other_model(allocation, node) or bool(_swapped_gpus(allocation, node))


def _swapped_gpus(allocation: Allocation, node: Node) -> dict[str, str]:
    """Return the model of each booked device that is certainly not of the booked model."""
    booked = gpu_models.current_name(allocation.model)
    if not booked:
        return {}
    devices = [device for device in node.devices if device.device_id in allocation.devices]
    # A binding takes all GPUs of its node, which may have been of several models from the start.
    if allocation.binding and any(gpus.is_same_product(device.model, booked) for device in devices):
        return {}
    return {
        device.device_id: device.model
        for device in devices
        if _is_comparable(device, booked_model=booked) and not gpus.is_same_product(device.model, booked)
    }


def _is_comparable(device: messages.HostDevice, *, booked_model: str) -> bool:
    """Return whether both names are a driver's product names. Without its driver, a rare GPU has another name."""
    if not device.uuid and not gpu_models.is_known(device.model):
        return False
    return gpu_models.is_known(booked_model) or all(map(gpu_models.is_product_name, (booked_model, device.model)))


def found_again(one: Allocation) -> Allocation:
    """Undo `lost`, because the node has signed another report."""
    if one.risk != HOST_LOST:
        return one
    stage = State.BOOKED
    if one.entry is not None:
        stage = State.ENDING if one.entry.deleted else State.ACTIVE
    return replace(_with_stage(one, stage), risk="")


def _changed_at_ms(allocation: Allocation | None) -> int:
    return 0 if allocation is None or allocation.entry is None else allocation.entry.changed_at_ms


def _decided_at_ms(allocation: Allocation, now_ms: int) -> int:
    """Return the timestamp of a person's decision. It must beat a scheduled end, which gets `changed_at_ms` + 1."""
    return max(now_ms, _changed_at_ms(allocation) + 2)


def _assignment_of(allocation: Allocation, *, changed_at_ms: int, deleted: bool = False) -> messages.DeviceAssignment:
    limits = messages.ResourceLimits(
        cpu_millis=allocation.vcpus * _MILLIS_PER_VCPU, memory_bytes=allocation.memory_bytes
    )
    return messages.DeviceAssignment(
        allocation_id=allocation.allocation_id,
        device_ids=sorted(allocation.devices),
        binding=allocation.binding,
        limits=limits if allocation.vcpus or allocation.memory_bytes else None,
        deleted=deleted,
        changed_at_ms=changed_at_ms,
        booking_id=allocation.booking_id,
        owner=allocation.owner,
        starts_at_ms=allocation.starts_at_ms,
        ends_at_ms=allocation.ends_at_ms,
        # The node cleans only GPUs that a customer has had. Tell it so, because it has no record of the handover
        # after a plain hold or a reinstall.
        handed_over=(allocation.entry is not None and allocation.entry.handed_over)
        or (deleted and allocation.reported == _ACTIVE),
    )


def _with_stage(allocation: Allocation, stage: State) -> Allocation:
    held = frozenset(allocation.devices if stage in {State.ACTIVE, State.ENDING} else ())
    # Store the handover time, because it may be derived from `reported`, which is cleared here.
    handed_over_at_ms = allocation.delivery.handed_over_ms
    return replace(
        allocation,
        stage=stage,
        held=held,
        reported=_NO_REPORTED_STATE,
        reason="",
        message="",
        handed_over_at_ms=handed_over_at_ms,
    )


def _delete(allocation: Allocation, *, changed_at_ms: int) -> Allocation:
    """Mark the assignment deleted, even if it has not begun: the node may have it from a lost database."""
    assignment = _assignment_of(
        allocation, changed_at_ms=_PLAIN_HOLD_TIMESTAMP if allocation.is_plain_hold else changed_at_ms, deleted=True
    )
    if allocation.stage in {State.ENDING, State.ENDED}:
        return replace(allocation, entry=assignment)
    if allocation.stage is State.ACTIVE:
        return _with_stage(replace(allocation, entry=assignment), State.ENDING)
    return _with_stage(replace(allocation, entry=assignment), State.ENDED)


def _with_delivery(allocation: Allocation, status: messages.AssignmentStatus, node: Node) -> Allocation:
    """Apply the handover time and the outages of a status. A daemon of 0.2.0 reports only that it is active."""
    since_ms = allocation.delivery.handed_over_ms
    if since_ms is None and (status.handed_over_at_ms or status.state == _ACTIVE):
        since_ms = max(min(status.handed_over_at_ms or node.now_ms, node.now_ms), allocation.starts_at_ms)
    reported_outages = (Outage(outage.device_id, outage.from_ms, outage.until_ms) for outage in status.outages)
    outages = tuple(outage for outage in reported_outages if outage.device_id in allocation.devices)
    other_models = [outage for outage in allocation.outages if outage.is_other_model]
    reported_before = [outage for outage in allocation.outages if outage.device_id and not outage.is_other_model]
    # Keep the finished outages, in case the node has lost its records and reports none.
    finished_outages = tuple(outage for outage in reported_before if outage.until_ms)
    offline = [outage for outage in allocation.outages if not outage.device_id]
    if _has_current_report(node):
        offline = [kept for outage in offline if (kept := _after_return(outage, status, since_ms=since_ms or 0))]
    forgotten = _outages_before_downtime([outage for outage in reported_before if outage not in outages], offline)
    merged = dict.fromkeys((*forgotten, *(outages or finished_outages), *offline, *other_models))
    return replace(allocation, handed_over_at_ms=since_ms, outages=tuple(merged))


def _outages_before_downtime(unreported: Sequence[Outage], offline: Sequence[Outage]) -> list[Outage]:
    """Return the outages from before a node's downtime, which a reinstalled node does not know. Open ones end then."""
    down_since_ms = max((outage.from_ms for outage in offline), default=0)
    return [
        outage._replace(until_ms=outage.until_ms or down_since_ms)
        for outage in unreported
        if outage.from_ms < down_since_ms
    ]


def _after_return(offline: Outage, status: messages.AssignmentStatus, *, since_ms: int) -> Outage | None:
    """Return what remains of a node's time offline once it reports again. `since_ms` is the first handover.

    None: the node has kept its record, and reports its real downtime itself. A node that has lost its record, as at a
    reinstall, has delivered nothing until it hands the GPUs over again.
    """
    if offline.until_ms:
        return offline
    if not status.handed_over_at_ms:  # a daemon of 0.2.0 and an upgraded plain hold are active without that time
        return None if status.state == _ACTIVE else offline
    has_kept_record = status.handed_over_at_ms <= max(offline.from_ms, since_ms)
    return None if has_kept_record else offline._replace(until_ms=status.handed_over_at_ms)


def _track_offline_time(allocation: Allocation, node: Node) -> Allocation:
    """Count nothing as delivered while the node is offline. `_after_return` decides what it has really delivered."""
    if allocation.stage is State.ENDED or allocation.is_plain_hold:
        return allocation
    if node.is_long_away:
        return _with_offline_outage(allocation, since_ms=node.away_since_ms)
    if node.is_old and _has_current_report(node):  # a downgraded daemon will never report a status
        return replace(allocation, outages=tuple(outage for outage in allocation.outages if not _is_offline(outage)))
    return allocation


def _track_other_models(allocation: Allocation, node: Node) -> Allocation:
    """Count a GPU as not delivered while it is of another model. The node cannot, as it is not told the booked one."""
    if allocation.stage is not State.ACTIVE:
        return allocation
    swapped = _swapped_gpus(allocation, node).keys()
    ongoing = [outage for outage in allocation.outages if outage.is_other_model and not outage.until_ms]
    ended = [outage for outage in ongoing if outage.affected_id in _named_gpus(allocation, node) - swapped]
    outages = [outage._replace(until_ms=node.now_ms) if outage in ended else outage for outage in allocation.outages]
    new_ids = sorted(swapped - {outage.affected_id for outage in ongoing})
    outages += [Outage(OTHER_MODEL + device_id, node.now_ms) for device_id in new_ids]
    return replace(allocation, outages=tuple(outages))


def _named_gpus(allocation: Allocation, node: Node) -> set[str]:
    """Return the devices of which the node's list shows whether they are of the booked model."""
    booked = gpu_models.current_name(allocation.model)
    return {device.device_id for device in node.devices if _is_comparable(device, booked_model=booked)}


def _is_offline(outage: Outage) -> bool:
    """Return whether an outage stands for a time offline that the node has not accounted for yet."""
    return not outage.device_id and not outage.until_ms


def _with_offline_outage(allocation: Allocation, *, since_ms: int) -> Allocation:
    """Record the node's time offline as an outage with an empty device id, if the GPUs have been handed over."""
    if allocation.delivery.handed_over_ms is None or any(map(_is_offline, allocation.outages)):
        return allocation
    return replace(allocation, outages=(*allocation.outages, Outage("", since_ms)))


def _with_undelivered_reason(allocation: Allocation) -> Allocation:
    """Record the reason if an ended allocation was never delivered."""
    if allocation.stage is not State.ENDED or allocation.reason not in {"", _NOT_HANDED_OVER}:
        return allocation
    since_ms = allocation.delivery.handed_over_ms
    if since_ms is not None and since_ms < allocation.ends_at_ms:
        return replace(allocation, reason="", message="")
    if allocation.starts_at_ms == allocation.ends_at_ms:
        return replace(allocation, reason=_CANCELLED, message="it was ended before its start")
    cause = f" ({allocation.waited_for})" if allocation.waited_for else ""
    return replace(allocation, reason=_NOT_HANDED_OVER, message=f"it ended while it waited{cause}")


def _check_assignment(
    status: messages.AssignmentStatus, node: Node, *, known: Allocation | None, owners: Mapping[str, str]
) -> None:
    """Refuse an assignment that no request could have made, before it gets into the database and a signed spec."""
    assignment = status.spec
    if assignment.changed_at_ms > node.now_ms + AHEAD_MAX_MS:
        raise _refuse("its spec is more than 2 hours ahead of the database's clock")
    has_uuids = is_uuid(assignment.allocation_id) and is_uuid(assignment.booking_id)
    if assignment.allocation_id != status.allocation_id or not has_uuids:
        raise _refuse("its spec has other ids, or ids that are not UUIDs")
    has_valid_devices = bool(assignment.device_ids) and all(map(_DEVICE_ID.fullmatch, assignment.device_ids))
    if not has_valid_devices or assignment.binding not in BINDINGS:
        raise _refuse("its spec has no valid devices or binding")
    latest_ms = node.now_ms + AHEAD_MAX_MS + YEARS_AHEAD_MAX * 366 * 86_400_000
    has_valid_times = 0 < assignment.starts_at_ms <= assignment.ends_at_ms <= latest_ms
    if not has_valid_times or assignment.limits.memory_bytes > SIZE_BYTES_MAX:
        raise _refuse("its spec has no valid times or limits")
    entries.check_owner(assignment.owner)
    if owners.get(assignment.booking_id, assignment.owner) != assignment.owner:
        raise _refuse("its booking is another customer's")
    if known and (
        known.booking_id != assignment.booking_id or not _may_report_devices(known, set(assignment.device_ids))
    ):
        raise _refuse("its spec has another booking or other devices")


def _may_report_devices(known: Allocation, device_ids: set[str]) -> bool:
    """Return whether a node may report these devices for an allocation that the database knows.

    A restored database may have forgotten that a booking got other GPUs before it began. So other devices are accepted
    if the allocation holds none yet and their number is the same.
    """
    if known.held:
        return known.devices.keys() == device_ids
    return len(known.devices) == len(device_ids)


def _adopt(assignment: messages.DeviceAssignment, node: Node, *, known: Allocation | None) -> Allocation:
    parents = {device.device_id: device.parent_id for device in node.room.devices} if node.room else {}
    allocation = known or Allocation(
        allocation_id=assignment.allocation_id,
        booking_id=assignment.booking_id,
        node_id=node.node_id,
        owner=assignment.owner,
        binding=assignment.binding,
        vcpus=assignment.limits.cpu_millis // _MILLIS_PER_VCPU,
        memory_bytes=assignment.limits.memory_bytes,
        starts_at_ms=assignment.starts_at_ms,
        ends_at_ms=assignment.ends_at_ms,
    )
    if allocation.devices.keys() != set(assignment.device_ids):
        allocation = replace(
            allocation, devices={device_id: parents.get(device_id, "") for device_id in assignment.device_ids}
        )
    if allocation.replaced_by is not None:
        # The booking has moved to another node. This allocation is over, whatever the node's timestamps say.
        ended = _assignment_of(allocation, changed_at_ms=assignment.changed_at_ms + 1, deleted=True)
        return _with_stage(replace(allocation, entry=ended), State.ENDING)
    allocation = replace(
        allocation,
        starts_at_ms=assignment.starts_at_ms,
        ends_at_ms=assignment.ends_at_ms,
        entry=assignment,
        reported=_NO_REPORTED_STATE,
    )
    # Rebuild the entry from the allocation's own fields. `_assignment_of` takes `handed_over` from the node's copy.
    allocation = replace(
        allocation, entry=_assignment_of(allocation, changed_at_ms=assignment.changed_at_ms, deleted=assignment.deleted)
    )
    return _with_stage(allocation, State.ENDING if assignment.deleted else State.ACTIVE)


def _apply_status(allocation: Allocation, status: messages.AssignmentStatus, *, now_ms: int) -> Allocation:
    """Apply a status that refers to the allocation's current assignment."""
    if allocation.stage in {State.BOOKED, State.ENDED} or allocation.is_plain_hold:
        return allocation
    if allocation.stage is State.ACTIVE and status.state in _ENDING_STATES:
        # The node has ended the assignment, and a restored database has forgotten that. A node never undoes an end.
        return end(allocation, now_ms=now_ms)
    if status.state == messages.ASSIGNMENT_STATE_DELETED:
        return replace(_with_stage(allocation, State.ENDED), reported=status.state)
    # After an upgrade the node takes a moment to record GPUs that the customer has had all along.
    is_recording_after_upgrade = (
        allocation.reported == _ACTIVE and status.state == messages.ASSIGNMENT_STATE_WAITING and not status.reason
    )
    if is_recording_after_upgrade or status.state not in messages.AssignmentState.values():
        return allocation
    released = status.released_device_ids if status.state == messages.ASSIGNMENT_STATE_ENDING else ()
    return replace(
        allocation,
        held=allocation.held.difference(released),
        reported=status.state,
        reason=printable(status.reason),
        message=printable(status.message),
    )


def _follow_clock(allocation: Allocation, node: Node) -> Allocation:
    """End an allocation whose time is over, and update its assignment after a daemon upgrade or an extension."""
    if allocation.stage in {State.BOOKED, State.ACTIVE} and allocation.ends_at_ms <= node.now_ms:
        earliest_timestamp_ms = (_changed_at_ms(allocation) or allocation.starts_at_ms) + 1
        allocation = _delete(allocation, changed_at_ms=earliest_timestamp_ms)
    if allocation.entry is None or allocation.stage is State.ENDED:
        return allocation
    if allocation.is_plain_hold:
        if node.room is None:  # the node still carries out no assignments, so it will not confirm an end either
            return allocation if allocation.stage is State.ACTIVE else _with_stage(allocation, State.ENDED)
        return _with_real_assignment(allocation)  # the daemon has been upgraded meanwhile
    if allocation.stage is State.ACTIVE and allocation.entry.ends_at_ms != allocation.ends_at_ms:
        # An extension changes nothing that the node does, so its confirmation still holds.
        return replace(
            allocation, entry=_assignment_of(allocation, changed_at_ms=_decided_at_ms(allocation, node.now_ms))
        )
    return allocation


def _with_real_assignment(plain_hold: Allocation) -> Allocation:
    """Turn a plain hold into an assignment. The daemon leaves the customer's processes alone, and cleans up later."""
    if plain_hold.stage is State.ACTIVE:
        assignment = _assignment_of(plain_hold, changed_at_ms=plain_hold.starts_at_ms)
        return replace(plain_hold, entry=assignment, reported=_ACTIVE)
    ended = _assignment_of(plain_hold, changed_at_ms=plain_hold.starts_at_ms + 1, deleted=True)
    return replace(plain_hold, entry=ended)


def _begin(
    allocation: Allocation, node: Node, holders: Mapping[str, Allocation], *, is_reading_complete: bool
) -> Allocation:
    """Give an allocation its assignment, or record what it waits for.

    `holders` maps device ids to the allocations that hold them.
    """
    reason = _node_obstacle(allocation, node)
    knows_free_devices = is_reading_complete and _has_current_report(node)
    if not reason and not node.is_old and not knows_free_devices:
        reason = _NOT_REPORTED
    if reason:
        return replace(allocation, reason=reason, message=_NODE_PROBLEM_MESSAGES[reason].format(node.node_id))
    if found := node.fault_of(allocation):
        faulty_id, fault = found
        message = printable(f"GPU {faulty_id} of {node.node_id} is out of service: {fault.message}")
        return replace(allocation, reason=DEVICE_FAULT, message=message)
    if swapped := _swapped_gpus(allocation, node):
        device_id, model = min(swapped.items())
        message = printable(f"GPU {device_id} of {node.node_id} is now {model}, and {allocation.model} was booked")
        return replace(allocation, reason=DEVICE_MISSING, message=message)
    # A device is taken if somebody holds the device itself, the GPU that it is a MIG part of, or one of its parts.
    # `holders_of_parts` is keyed by the id of the parent GPU.
    holders_of_parts = {holder.devices[device_id]: holder for device_id, holder in holders.items()}
    for device_id, parent_id in sorted(allocation.devices.items()):
        if device_id in node.passed_through or parent_id in node.passed_through:
            return replace(allocation, reason="device-in-use", message=f"an instance has GPU {device_id}")
        if holder := holders.get(device_id) or holders.get(parent_id) or holders_of_parts.get(device_id):
            return _waiting_for(allocation, holder, device_id, node)
    # An old daemon gets only a plain hold, which counts as handed over at once.
    changed_at_ms = _PLAIN_HOLD_TIMESTAMP if node.is_old else allocation.starts_at_ms
    assignment = _assignment_of(allocation, changed_at_ms=changed_at_ms)
    assignment.handed_over = node.is_old
    return _with_stage(replace(allocation, entry=assignment), State.ACTIVE)


def _waiting_for(allocation: Allocation, holder: Allocation, device_id: str, node: Node) -> Allocation:
    if unclean_message := _unclean_message(allocation, node):
        return replace(allocation, reason=NOT_CLEAN, message=unclean_message)
    message = f"GPU {device_id} of {node.node_id} is still with booking {holder.booking_id}, which is {holder.stage}"
    return replace(allocation, reason="device-in-use", message=message)


def _has_current_report(node: Node) -> bool:
    """Return whether the node's newest report is from its current connection."""
    return node.statement is not None and node.statement.session_id == node.session_id


def _node_obstacle(allocation: Allocation, node: Node) -> str:
    """Return why the node cannot carry out a change of this allocation. A plain hold needs nothing of its node."""
    can_be_plain_hold = not (allocation.vcpus or allocation.memory_bytes or allocation.binding == KUBERNETES)
    if allocation.is_plain_hold or (node.is_old and can_be_plain_hold and allocation.entry is None):
        return ""
    if node.session_id is None:
        return NODE_AWAY
    if node.is_old:
        return _OLD_DAEMON
    return _REFUSES if node.room is None else ""


def _unclean_message(allocation: Allocation, node: Node) -> str:
    devices = node.room.devices if node.room else ()
    dirty = next((device for device in devices if device.not_clean and device.device_id in allocation.devices), None)
    return (
        "" if dirty is None else printable(f"GPU {dirty.device_id} of {node.node_id} is not clean: {dirty.not_clean}")
    )


def _with_reason_and_risk(allocation: Allocation, node: Node, holders: Mapping[str, Allocation]) -> Allocation:
    """Update an allocation's `reason`, `message` and `risk`."""
    if allocation.stage is State.ENDED:
        return _with_undelivered_reason(replace(allocation, risk=""))
    obstacle = _node_obstacle(allocation, node)
    # While a handover or a release is unconfirmed, show what keeps the node from doing it. Otherwise clear such a
    # reason. `_begin` sets the reason of an allocation that is still BOOKED.
    if allocation.stage is not State.BOOKED:
        awaits_node = allocation.state(node.now_ms) is not State.ACTIVE
        if awaits_node and obstacle:
            message = _NODE_PROBLEM_MESSAGES[obstacle].format(node.node_id)
            allocation = replace(allocation, reason=obstacle, message=message)
        elif allocation.reason in _NODE_PROBLEM_MESSAGES:
            allocation = replace(allocation, reason="", message="")
    if allocation.reason and allocation.state(node.now_ms) is State.WAITING:
        allocation = replace(allocation, waited_for=allocation.reason)
    return replace(allocation, risk=_risk(allocation, node, obstacle, holders))


def _risk(allocation: Allocation, node: Node, obstacle: str, holders: Mapping[str, Allocation]) -> str:
    """Return the reason why the booking may not be delivered on this node. Empty: there is none."""

    def endangers(device_id: str, fault: messages.DeviceFault) -> bool:
        if allocation.state(node.now_ms) is State.ACTIVE:
            return not fault.usable
        # Any fault prevents a handover. But a GPU that only needs a reset gets one when the previous booking ends,
        # unless the GPU is divided into MIG parts.
        is_reset_first = device_id in holders and device_id not in allocation.held and not allocation.devices[device_id]
        return not (fault.reason == gpu_faults.NEEDS_RESET and is_reset_first)

    if allocation.stage is State.ENDING:
        return ""
    device_and_fault = node.fault_of(allocation, counts=endangers)
    fault_risk, is_lasting = "", False
    if device_and_fault is not None:
        _, fault = device_and_fault
        fault_risk = DEVICE_MISSING if fault.reason in _MISSING_DEVICE_FAULTS else DEVICE_FAULT
        is_lasting = fault.reason in gpu_faults.LASTING
    if allocation.starts_at_ms > node.now_ms + RISK_AHEAD_MS:
        return fault_risk if is_lasting else ""
    if node.is_long_away or (node.session_id is None and allocation.risk == NODE_AWAY):
        return NODE_AWAY
    if obstacle:
        # A node that is only briefly offline may be restarting, so the risk stays as it was.
        return allocation.risk if obstacle == NODE_AWAY else obstacle
    if node.room is not None and not allocation.devices.keys() <= {device.device_id for device in node.room.devices}:
        return DEVICE_MISSING
    if fault_risk:
        return fault_risk
    if _lacks_booked_model(allocation, node):
        return DEVICE_MISSING
    return _risk_of_node_setup(allocation, node)


def _risk_of_node_setup(allocation: Allocation, node: Node) -> str:
    """Return why the customer may be unable to use GPUs that are present and healthy. Empty: there is no reason."""
    if allocation.binding == KUBERNETES and node.room is not None and not is_cluster_of(node.room, allocation.owner):
        return OTHER_CLUSTER
    if allocation.state(node.now_ms) is not State.ACTIVE and _unclean_message(allocation, node):
        return NOT_CLEAN
    return HOST_UNFIT if allocation.allocation_id in node.refuses_vms_of else ""


def _refuse(why: str) -> Refused:
    return refuse(Reason.CONFLICT, why)
