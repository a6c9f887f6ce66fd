"""Derive a volume's state from its row, its attachments and its instance's spec.

An *attachment* gives a host a Ceph key to the volume, and its `plugged_bytes` is the size that the host has confirmed
as attached. A volume's `made_bytes` is the size that a storage agent has confirmed in Ceph.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import NamedTuple

from bettercompute.services.storage import disks
from bettercompute.services.storage.volumes import is_in_instance_spec
from bettercompute.store import instances, pool_disks
from bettercompute.store.database import Queries
from bettercompute.store.instances import Instance
from bettercompute.store.volumes import Volume
from bettercompute.vms.states import State
from bettercompute.vms.storage.volumes import VolumeState, disk_of

__all__: list[str] = []


class VolumeStatus(NamedTuple):
    """A volume's state, and the instance that has it or has not released it."""

    state: VolumeState
    instance: Instance | None = None
    message: str = ""


async def list_statuses(queries: Queries, volumes: Sequence[Volume], *, for_customer: bool) -> list[VolumeStatus]:
    """Return the state of each volume."""
    if not volumes:
        return []
    attachments = await pool_disks.attachments(queries, disk_ids=[volume.disk_id for volume in volumes])
    # Sorted, so that the largest size wins if a disk has several attachments.
    plugged_by_disk = {
        attachment.disk_id: attachment.plugged_bytes
        for attachment in sorted(disks.unreleased_attachments(attachments), key=attrgetter("plugged_bytes"))
    }
    found = await instances.get_many(queries, sorted({volume.instance_id for volume in volumes}))
    by_id = {instance.instance_id: instance for instance in found}
    return [
        _status_of(
            volume,
            by_id.get(volume.instance_id),
            plugged_bytes=plugged_by_disk.get(volume.disk_id),
            for_customer=for_customer,
        )
        for volume in volumes
    ]


def _status_of(
    volume: Volume, instance: Instance | None, *, plugged_bytes: int | None, for_customer: bool
) -> VolumeStatus:
    """Return one volume's state. `plugged_bytes` is None if the volume is attached to no host."""
    if volume.problem == disks.ALREADY_REMOVED_MESSAGE:  # it was undeleted too late, and its data is gone
        return VolumeStatus(VolumeState.FAILED, message=volume.problem)
    problem = "its storage does not answer" if volume.problem and for_customer else volume.problem
    offline_message = ""
    if instance is not None and instance.host_away_since_ms is not None:
        fix = f": bring {instance.node_id} back, or fence it with `better-compute capacity lost {instance.node_id}`"
        offline_message = f"the host of {instance.entry.name} is offline{'' if for_customer else fix}"
    if instance is not None and is_in_instance_spec(volume, instance):
        disk = disk_of(instance.entry, volume.volume_id)
        host_has_key = bool(disk.user)  # its Ceph user
        # The spec has the size that the agent has confirmed, and the row has the requested size.
        waits_for_agent = disk.size_bytes < volume.size_bytes
        waits_for_host = instance.state is State.STARTING and (plugged_bytes or 0) < volume.size_bytes
        if host_has_key and waits_for_agent:
            return VolumeStatus(VolumeState.GROWING, instance, problem)
        if waits_for_host or not host_has_key:
            is_attached_already = bool(plugged_bytes)
            state = VolumeState.GROWING if is_attached_already else VolumeState.ATTACHING
            return VolumeStatus(state, instance, problem or offline_message)
        failure = f"{instance.entry.name} is {instance.state}" if instance.state in {State.FAILED, State.LOST} else ""
        return VolumeStatus(VolumeState.ATTACHED, instance, failure)
    if plugged_bytes is not None:  # no spec lists the volume any more, but a host still has it
        in_use = "its guest must release it; if that does not happen, stop the VM"
        return VolumeStatus(VolumeState.DETACHING, instance, offline_message or in_use)
    # `is_returning`: the volume is being undeleted.
    if volume.is_returning or not volume.made_bytes:
        return VolumeStatus(VolumeState.CREATING, message=problem)
    if volume.made_bytes < volume.size_bytes:
        return VolumeStatus(VolumeState.GROWING, message=problem)
    return VolumeStatus(VolumeState.DETACHED)
