"""Translate the block devices of a new server. See docs/internals/openstack-design.md, "Booting from a volume".

A device becomes one of three things in our native API: the instance's root disk (`boot_disk_bytes`), a further disk
that is deleted with the instance (`volumes`), or a standalone volume in a storage pool (`attach`). Only a plan with
`takes_volumes` has such a pool. A plan is what OpenStack calls a flavor.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, ClassVar, Final, Literal

from pydantic import Field

from bettercompute.models.billing import PlanShape
from bettercompute.models.images import ImageShape
from bettercompute.models.instances import InstanceShape
from bettercompute.openstack import images, pins, refusals, volumes
from bettercompute.openstack.bodies import RequestBody
from bettercompute.openstack.cloud import GIB, Cloud, Json

__all__: list[str] = []

_FIRST_DEVICE: Final = ("vda", "/dev/vda")


class Device(RequestBody):
    """An item of `block_device_mapping_v2`."""

    # `RequestBody` refuses any other value of these request fields.
    fixed: ClassVar[dict[str, tuple[Any, ...]]] = {
        "device_type": ("", "disk"),
        "disk_bus": ("", "virtio"),
        "volume_type": ("", volumes.TYPE),
    }

    source_type: Literal["image", "volume", "blank", "snapshot"]
    destination_type: Literal["local", "volume"] | None = None
    uuid: str | None = None
    volume_size: int | None = Field(default=None, ge=0)
    boot_index: int | None = None
    delete_on_termination: bool | None = None
    device_name: str | None = None

    @property
    def size_bytes(self) -> int:
        """Return 0 if it names no size."""
        return (self.volume_size or 0) * GIB


async def resolve_image_and_disks(
    cloud: Cloud, devices: Sequence[Device], plan: PlanShape, *, image_id: str | None
) -> tuple[ImageShape | None, Json]:
    """Return the image that a create request names, and the disk fields for the request to our native API."""
    root = _find_root_device(devices)
    # The request may name its image directly, in the root device, or in both if they agree. Only a server that boots
    # from an existing volume needs none.
    root_image_id = root.uuid if root and root.source_type == "image" else None
    image_ids = {image_id, root_image_id} - {None, ""}
    boots_existing_volume = root is not None and root.source_type == "volume"
    if len(image_ids) > 1 or not (image_ids or boots_existing_volume):
        raise refusals.invalid("a server needs one image: give its id")
    image = await images.resolve_image(cloud, str(image_ids.pop())) if image_ids else None
    fields: Json = {"image": image.name if image else "", "volumes": [], "attach": []}
    for device in devices:
        _check_device(device, is_root=device is root)
        delete_with_server = bool(device.delete_on_termination)
        if device.source_type == "image" and device.destination_type != "volume":
            # An ordinary root disk is at least as large as the flavor says.
            fields["boot_disk_bytes"] = max(device.size_bytes, plan.disk_bytes)
        elif device.source_type == "image" and delete_with_server:
            # A boot volume that is deleted with its server becomes an ordinary root disk, which needs no pool.
            fields["boot_disk_bytes"] = device.size_bytes
        elif plan.takes_volumes:
            fields["attach"].append(
                await _attach_item(cloud, device) | {"boot": device is root, "delete_with_instance": delete_with_server}
            )
        elif device.source_type == "blank" and delete_with_server:
            # Without a pool, a new volume is a further local disk, which cannot outlive its server.
            fields["volumes"].append(device.size_bytes)
        else:
            fix = "choose a flavor with shared storage, or order new volumes with delete_on_termination"
            raise refusals.invalid(f"the flavor {plan.name} has local disks, which end with their server: {fix}")
    if image is not None and not boots_existing_volume:
        # The root disk is an ordinary disk, a new boot volume, or the plan's if no device describes it.
        disk_bytes = fields.get("boot_disk_bytes", root.size_bytes if root else plan.disk_bytes)
        plan_with_ordered_disk = plan.model_copy(update={"disk_bytes": disk_bytes})
        images.check_fits(image, plan_with_ordered_disk)
    return image, fields


def volume_backed_labels(devices: Sequence[Device]) -> dict[str, str]:
    """Return the label which records that the client treats the root disk of this server as a volume."""
    root = _find_root_device(devices)
    if root and root.source_type == "image" and root.destination_type == "volume" and root.delete_on_termination:
        return {pins.VOLUME_BACKED: "true"}
    return {}


def is_volume_backed(server: InstanceShape) -> bool:
    """Return whether a server boots from a volume, as its client sees it."""
    return server.boot_volume is not None or pins.VOLUME_BACKED in server.labels


def _find_root_device(devices: Sequence[Device]) -> Device | None:
    """Return the root device. Terraform's default boot index is 0, so a blank device with it is only a data disk."""
    roots = [
        device
        for device in devices
        if device.source_type == "image" or (device.source_type, device.boot_index) == ("volume", 0)
    ]
    # An image with a `boot_index` other than 0 is meant for a further disk.
    if len(roots) > 1 or any(root.boot_index for root in roots):
        fix = "give the other devices the boot_index -1, and no image"
        raise refusals.unsupported("a second boot device, or an image on a further disk", fix)
    return next(iter(roots), None)


def _check_device(device: Device, *, is_root: bool) -> None:
    if device.source_type == "snapshot":
        raise refusals.unsupported("snapshots of volumes", "make an image of the server, and boot from that")
    if device.source_type == "blank" and device.destination_type != "volume":
        raise refusals.unsupported("ephemeral and swap disks", "give the destination_type volume")
    if device.device_name and not (is_root and device.device_name in _FIRST_DEVICE):
        raise refusals.unsupported("choosing a device", "leave it out, and find the volume in /dev/disk/by-id")
    if device.source_type != "volume" and device.destination_type == "volume" and not device.volume_size:
        raise refusals.invalid("a new volume needs a size: give volume_size")


async def _attach_item(cloud: Cloud, device: Device) -> Json:
    """Return the item of `attach` for a device: the size of a new volume, or the id of an existing one."""
    if device.source_type != "volume":
        return {"size_bytes": device.size_bytes}
    # Refuse while a restored database may lack some of the customer's volumes.
    await volumes.check_scanned(cloud)
    if (volume := await volumes.find(cloud, device.uuid or "")) is None:
        raise refusals.unknown_reference("volume", device.uuid or "")
    # OpenStack's sizes are whole GiB and ours are not, so a smaller difference is only rounding.
    if device.size_bytes - volume.size_bytes >= GIB:
        raise refusals.invalid(f"volume {volume.volume_id} is smaller than its volume_size: extend it first")
    return {"volume": volume.volume_id}
