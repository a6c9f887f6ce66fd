"""An instance as Nova shows a server.

`pins` names the labels that record what a server was created with, so that Terraform keeps seeing the same values.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Annotated, Final, NamedTuple

from fastapi import Depends

from bettercompute.models.instances import InstanceShape
from bettercompute.openstack import flavors, image_views, images, pins, port_views, refusals, security_groups, tags
from bettercompute.openstack.cloud import Caller, Cloud, Json
from bettercompute.text.uuids import is_uuid

__all__: list[str] = []

# A resize counts as confirmed this long after it has finished, because Terraform fails on the status VERIFY_RESIZE.
_CONFIRMED_AFTER: Final = timedelta(minutes=2)
# A start or stop that comes later than this after a resize request is no longer shown as part of the resize.
_RESIZED_WITHIN: Final = timedelta(hours=1)
# Nova's codes for `power_state`.
_RUNNING: Final = 1
_SHUT_DOWN: Final = 4


class Status(NamedTuple):
    """Nova's `status`, `vm_state` and `task_state`."""

    name: str
    vm_state: str
    task: str | None = None


_BUILD: Final = Status("BUILD", "building", "spawning")
_REBUILD: Final = Status("REBUILD", "active", "rebuilding")
_ERROR: Final = Status("ERROR", "error")
MIGRATING: Final = Status("ACTIVE", "active", "migrating")
"""Shown as ACTIVE even while a cold migration has stopped the server. Otherwise Terraform would try to start it."""
# Terraform fails on reading any status but ACTIVE, SHUTOFF and ERROR. So a restart and a failover are
# shown as a stop and a start. While it waits for a deletion, it fails on ERROR too.
_BY_STATE: Final = {
    "importing": _BUILD,
    "starting": Status("SHUTOFF", "stopped", "powering-on"),
    "running": Status("ACTIVE", "active"),
    "stopping": Status("ACTIVE", "active", "powering-off"),
    "stopped": Status("SHUTOFF", "stopped"),
    "off": Status("SHUTOFF", "stopped"),
    "deleting": Status("SHUTOFF", "stopped", "deleting"),
}


async def get(key: str, cloud: Caller) -> InstanceShape:
    """Return the server with this id."""
    instance = await cloud.api.find(InstanceShape, "instances", key)
    # Until the hosts have reported after a restore, the database may lack the server or its last rebuild. Terraform
    # would then create or rebuild the server again.
    may_be_stale = instance.outdated if instance else (cloud.me.hosts_unreported and is_uuid(key))
    if may_be_stale:
        raise refusals.host_unreported()
    if instance is None or instance.state == "deleted":
        raise refusals.not_found("server", key)
    return instance


Server = Annotated[InstanceShape, Depends(get)]
"""The instance whose id is the path's `key`."""


def status_of(instance: InstanceShape) -> Status:
    """Return a server's status as Nova shows it."""
    status = _BY_STATE.get(instance.state, _ERROR)
    if status is _ERROR or instance.state == "deleting":
        return status
    if instance.rebuilding:  # the host has not confirmed the new disk yet
        return _REBUILD
    if _shows_resize(instance, is_finished=not status.task):
        # A disk grows while the server runs, with no task. Only the host's confirmation shows that it has finished.
        is_under_way = status.task or not instance.confirmed
        return Status("RESIZE", "active", "resize_finish") if is_under_way else Status("VERIFY_RESIZE", "resized")
    if instance.starting_after_rebuild:
        return _REBUILD
    # While Terraform waits for a new server, any status but BUILD and ACTIVE makes it order that server again.
    if instance.provisioning and instance.state == "starting":
        return _BUILD
    return _with_workflow_task(status, instance)


def _with_workflow_task(status: Status, instance: InstanceShape) -> Status:
    """Show a running backup or migration as a task."""
    workflow = instance.workflow
    if workflow is None or workflow.ended_at:
        return status
    if workflow.image:  # only a backup has an image
        return status._replace(
            task=status.task or ("image_uploading" if images.is_saving(workflow) else "image_backup")
        )
    runs_after_migration = workflow.leaves_running and instance.state != "off"
    return MIGRATING if runs_after_migration else status._replace(task="migrating")


def view(cloud: Cloud, instance: InstanceShape) -> Json:
    """Return a server."""
    status = status_of(instance)
    groups = security_groups.of_server(instance)
    server_tags = tags.from_labels(instance.labels)
    fault = {"code": 500, "message": instance.message or instance.reason or instance.state}
    return {
        **_basics(cloud, instance),
        "addresses": port_views.addresses_of(instance),
        "key_name": instance.labels.get(pins.KEY, next(iter(instance.ssh_key_names), "")) or None,
        "config_drive": "",
        **({"security_groups": groups} if groups else {}),
        **({"tags": server_tags} if server_tags else {}),  # version 2.1 lacks the field
        "OS-EXT-AZ:availability_zone": _zone_of(instance) or cloud.region,
        "OS-EXT-STS:vm_state": status.vm_state,
        "OS-EXT-STS:task_state": status.task,
        "OS-EXT-STS:power_state": _RUNNING if instance.state in {"running", "stopping"} else _SHUT_DOWN,
        "os-extended-volumes:volumes_attached": [
            {"id": volume.volume_id}
            for volume in (instance.boot_volume, *instance.volumes)
            if volume and volume.standalone
        ],
        **({"fault": {**fault, "created": _nova_time(instance.state_since)}} if status is _ERROR else {}),
    }


def brief_view(cloud: Cloud, instance: InstanceShape) -> Json:
    """Return the shorter view of a server that answers an update or a rebuild."""
    return {**_basics(cloud, instance), "addresses": port_views.brief_addresses_of(instance)}


def _basics(cloud: Cloud, instance: InstanceShape) -> Json:
    flavor_id = flavors.flavor_id(instance)
    image_name, _ = images.image_of(instance)
    image_id = image_views.image_id(image_name)
    return {
        "id": instance.instance_id,
        "name": instance.title or instance.name,
        "status": status_of(instance).name,
        "tenant_id": cloud.project_id,
        "user_id": cloud.project_id,
        "hostId": "",
        "flavor": {"id": flavor_id, "links": cloud.links(f"/compute/v2.1/flavors/{flavor_id}")},
        "image": {"id": image_id, "links": cloud.links(f"/compute/v2.1/images/{image_id}")},
        "metadata": pins.metadata_in(instance.labels),
        **{field: instance.labels.get(key, "") for field, key in pins.ACCESS.items()},
        "created": _nova_time(instance.created_at),
        "updated": _nova_time(max(instance.changed_at, instance.state_since)),
        "links": cloud.links(f"/compute/v2.1/servers/{instance.instance_id}"),
    }


def _zone_of(instance: InstanceShape) -> str | None:
    """Return the zone that a server was created with, through this API or the portal.

    None means that its order named no zone.
    """
    was_created_here = pins.KEY in instance.labels  # only this API sets that label
    return instance.labels.get(pins.ZONE, None if was_created_here else instance.ordered_site)


def _shows_resize(instance: InstanceShape, *, is_finished: bool) -> bool:
    """Return whether a recent resize is still running or waits for the client's confirmation."""
    try:
        resized_at = datetime.fromisoformat(instance.labels[pins.RESIZED_AT])
        now = datetime.now(UTC)
        # A resize with a restart ends at the last change of state. One without a restart does not change the state.
        ended_at = max(resized_at, datetime.fromisoformat(instance.state_since))
        return now - resized_at < _RESIZED_WITHIN and (not is_finished or now - ended_at < _CONFIRMED_AFTER)
    except KeyError, ValueError, TypeError:  # the customer can write anything into a label
        return False


def _nova_time(time: str) -> str:
    return f"{time[:19]}Z"  # without the fraction of a second
