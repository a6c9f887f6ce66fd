"""The rules of assignments at the node, without I/O: records, statuses, and which devices exclude others.

An assignment (`entry`) is the spec's request to give devices to one allocation. Its `binding`, if any, hands over the
whole machine, for example to Kubernetes. A record is the node's stored state of the allocation.
An allocation is the set of GPUs of one booking (a rental of GPUs on the host) or of one VM. A booking's programs run in
its systemd slice. A part is a MIG device: one partition of a GPU.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from bettercompute.daemon.devices.ports import DeviceFailed, Modes
from bettercompute.daemon.instances.checks import is_id
from bettercompute.protocol import capabilities, gpu_models, limits, messages
from bettercompute.protocol.assignments import BINDINGS, KUBERNETES

__all__ = [
    "FAULT",
    "IN_USE",
    "NOT_CLEAN",
    "NO_DEVICE",
    "Outage",
    "Record",
    "check_entry",
    "decode",
    "encode",
    "is_obeyed",
    "offered",
    "outages_now",
    "overlap",
    "status_of",
    "to_forget",
]

NOT_CLEAN: Final = "device-not-clean"
IN_USE: Final = "device-in-use"
NO_DEVICE: Final = "no-device"
FAULT: Final = "device-fault"

# A PCI address, or the UUID of a MIG part.
_DEVICE_ID: Final = re.compile(r"[0-9a-f]{4,8}:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]|MIG-[A-Za-z0-9/-]{1,96}")
_REMEMBER_MS: Final = 90 * 86_400_000
_REMEMBERED_MAX: Final = 1_000


class Outage(NamedTuple):
    """A time in which a device was of no use to its customer."""

    device_id: str
    from_ms: int
    until_ms: int = 0
    """0: the outage has not ended."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """What the node keeps of an allocation."""

    entry: messages.DeviceAssignment
    guest: bool = False
    """An instance has the devices. It has no slice, and reports its state itself."""
    held: tuple[str, ...] = ()
    """The devices reserved for it. They are stored before the handover, and each is released when it is clean."""
    kubelet: bool = False
    """The kubelet has been given the devices."""
    active: bool = False
    """The handover of the devices is complete, and the allocation has not been stopped."""
    stopped: bool = False
    """Nothing runs in its slice, and nothing can start there."""
    gone_ms: int = 0
    """When its cleanup finished. 0: it has not."""
    modes: Mapping[str, Modes] = field(default_factory=dict)
    """The settings that its GPUs had before it got them."""
    files: tuple[str, ...] = ()
    """The device files that its slice may open. Empty: the slice may open all."""
    handed_over_ms: int = 0
    """When it became active. 0: not yet, or the customer had the devices before the node got the assignment."""
    outages: tuple[Outage, ...] = ()
    lent_to: str = ""
    """The allocation of the instance whose guest was last started with the booking's GPUs."""

    @property
    def guest_id(self) -> str:
        """The allocation whose guest may have the devices. Empty: none."""
        return self.entry.allocation_id if self.guest else self.lent_to


def is_obeyed(entry: messages.DeviceAssignment) -> bool:
    """Return whether an assignment has a timestamp from the control plane, and an id that is safe in file names."""
    return entry.changed_at_ms > 0 and is_id(entry.allocation_id)


def check_entry(entry: messages.DeviceAssignment, *, claims: Collection[str], in_cluster: bool) -> None:
    """Raise `DeviceFailed` unless the host's capabilities (`claims`) can enforce all that an assignment requires."""
    ids = entry.device_ids
    are_unique = len(ids) == len(set(ids))
    ids_are_valid = are_unique and 0 < len(ids) <= limits.MAX_DEVICES and all(map(_DEVICE_ID.fullmatch, ids))
    if not ids_are_valid or entry.binding not in BINDINGS:
        field = "binding" if ids_are_valid else "device_ids"
        fix = "upgrade bcd to the control plane's version"
        raise DeviceFailed(f"the node cannot use `{field}` of this assignment: {fix}", reason="bad-entry")
    needs = {
        capabilities.DEVICES_LIMITS: entry.limits.ByteSize() > 0,
        capabilities.BINDING_KUBERNETES: entry.binding == KUBERNETES,
    }
    if missing := [name for name, needed in needs.items() if needed and name not in claims]:
        fix = "run bcd as root on a host with systemd"
        raise DeviceFailed(f"the node cannot enforce {' and '.join(missing)}: {fix}", reason="unsupported")
    if entry.binding == KUBERNETES and not in_cluster:
        raise DeviceFailed("the node is in no Kubernetes cluster: set `host.k8s_join`", reason="no-cluster")


def overlap(one: messages.HostDevice, other: messages.HostDevice) -> bool:
    """Return whether two devices are the same, or a GPU and a part of it."""
    return one.device_id in {other.device_id, other.parent_id} or one.parent_id == other.device_id


def offered(
    seen: Iterable[messages.HostDevice],
    *,
    before: Mapping[str, messages.HostDevice],
    held: Collection[str],
    remembered: Collection[str] = (),
) -> dict[str, messages.HostDevice]:
    """Return the devices to list. A held device stays listed, and hides the MIG parts that its holder has made.

    `seen` is the new scan, and `before` the previous list. A device in `remembered` keeps its previous description
    while NVIDIA's driver does not see it.
    """
    scanned = {device.device_id: device for device in seen}
    with_driver = [device for device in scanned.values() if device.uuid]  # only NVIDIA's driver reports a UUID
    # These remembered devices are seen by the driver neither whole nor as MIG parts.
    unseen = {
        key for key in remembered if key in before and not any(overlap(before[key], device) for device in with_driver)
    }
    held_but_gone = {key for key in held if key in before and key not in scanned}
    carried_over = [before[key] for key in sorted(held_but_gone | unseen)]
    # A device that is carried over hides what overlaps it, such as the MIG parts into which its holder has divided it.
    listed = {
        key: device for key, device in scanned.items() if not any(overlap(device, other) for other in carried_over)
    }
    # A GPU that has left the driver, for example for a VM, is scanned with its PCI name and may lack its memory size.
    for key, device in listed.items():
        if not device.uuid and key in before and _keeps_description(before[key], device, is_held=key in held):
            listed[key] = messages.HostDevice.FromString(device.SerializeToString())  # a copy
            listed[key].model = before[key].model
            listed[key].memory_bytes = device.memory_bytes or before[key].memory_bytes
    listed |= {device.device_id: device for device in carried_over}
    return dict(sorted(listed.items())[: limits.MAX_DEVICES])


def _keeps_description(before: messages.HostDevice, now: messages.HostDevice, *, is_held: bool) -> bool:
    """Return whether a GPU that is without its driver keeps the name and the memory that it was listed with.

    Without the driver, the name comes from the PCI id. If it differs from the listed name, the card may have been
    replaced, so the old description is dropped. The exception is a held GPU of a model that `gpu_models` does not know:
    its two names always differ.
    """
    is_uncommon = not gpu_models.is_known(now.model) and not gpu_models.is_unidentified(before.model)
    return now.model == before.model or (is_held and is_uncommon)


def outages_now(outages: Iterable[Outage], faults_ms: Mapping[str, int], *, now_ms: int) -> tuple[Outage, ...]:
    """Return a booking's updated outages. `faults_ms` maps each faulty device to the start of its fault."""
    found: list[Outage] = []
    for outage in outages:
        ends_now = not outage.until_ms and outage.device_id not in faults_ms
        found.append(outage._replace(until_ms=max(now_ms, outage.from_ms + 1)) if ends_now else outage)
    still_down = {outage.device_id for outage in found if not outage.until_ms}
    found += [Outage(key, since_ms) for key, since_ms in faults_ms.items() if key not in still_down]
    found.sort()
    while len(found) > limits.MAX_OUTAGES:
        # Merge the two closest outages of one device. The gap between them becomes outage, in the customer's favour.
        pairs = ((earlier, later) for earlier, later in pairwise(found) if earlier.device_id == later.device_id)
        first, second = min(pairs, key=lambda pair: _gap_ms(*pair))
        found.remove(second)
        have_both_ended = first.until_ms and second.until_ms
        until_ms = max(first.until_ms, second.until_ms) if have_both_ended else 0
        found[found.index(first)] = first._replace(until_ms=until_ms)
    return tuple(found)


def _gap_ms(earlier: Outage, later: Outage) -> int:
    """Return the time between two outages. There is none if the earlier one has not ended."""
    return later.from_ms - earlier.until_ms if earlier.until_ms else 0


def status_of(
    record: Record, entry: messages.DeviceAssignment, failure: DeviceFailed | None
) -> messages.AssignmentStatus:
    """Return the status of the newest assignment. A device is reported as free only once its release is stored."""
    status = messages.AssignmentStatus(allocation_id=entry.allocation_id, changed_at_ms=entry.changed_at_ms)
    status.handed_over_at_ms = record.handed_over_ms
    status.outages.extend(messages.DeviceOutage(**outage._asdict()) for outage in record.outages)
    if not entry.deleted:
        status.state = messages.ASSIGNMENT_STATE_ACTIVE if record.active else messages.ASSIGNMENT_STATE_WAITING
    elif record.gone_ms:
        status.state = messages.ASSIGNMENT_STATE_DELETED
    else:
        status.state = messages.ASSIGNMENT_STATE_ENDING
        if record.stopped:
            status.released_device_ids.extend(sorted(set(entry.device_ids) - set(record.held))[: limits.MAX_DEVICES])
    if failure is not None:
        status.reason, status.message = failure.reason, failure.message[: limits.MAX_SENTENCE_CHARS]
    return status


def to_forget(records: Iterable[Record], *, now_ms: int) -> list[Record]:
    """Return the ended allocations to purge: those older than 90 days, or beyond the newest 1,000."""
    newest_first = sorted((record for record in records if record.gone_ms), key=lambda record: -record.gone_ms)
    return [
        record
        for place, record in enumerate(newest_first)
        if place >= _REMEMBERED_MAX or record.gone_ms < now_ms - _REMEMBER_MS
    ]


def encode(record: Record) -> bytes:
    """Return a record as it is stored. The assignment stays protobuf, which keeps fields unknown to this release."""
    values = {name: getattr(record, name) for name in Record.__dataclass_fields__}
    return json.dumps(values | {"entry": base64.b64encode(record.entry.SerializeToString()).decode()}).encode() + b"\n"


def decode(document: bytes) -> Record | None:
    """Return a stored record, or None if it is damaged."""
    try:
        values = json.loads(document)
        record = Record(
            entry=messages.DeviceAssignment.FromString(base64.b64decode(values["entry"], validate=True)),
            held=tuple(map(str, values["held"])),
            gone_ms=int(values["gone_ms"]),
            # A record from bcd 0.2.0 lacks the keys that are read with a default.
            modes={
                str(key): {str(name): int(value) for name, value in modes.items()}
                for key, modes in values.get("modes", {}).items()
            },
            files=tuple(map(str, values.get("files", ()))),
            handed_over_ms=int(values.get("handed_over_ms", 0)),
            outages=tuple(Outage(str(key), int(start), int(end)) for key, start, end in values.get("outages", ())),
            lent_to=str(values.get("lent_to", "")),
            **{name: bool(values[name]) for name in ("guest", "kubelet", "active", "stopped")},
        )
    except ValueError, TypeError, KeyError, AttributeError, OverflowError, DecodeError:
        return None
    return record if is_id(record.entry.allocation_id) else None
