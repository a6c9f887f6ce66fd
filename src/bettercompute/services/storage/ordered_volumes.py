"""Create and attach the volumes that are requested with a new instance. See docs/storage/volumes.md.

An *order* is the request to create an instance. Its `attach` lists volumes: an existing one by its name, or a new one
by its size. A *boot volume* serves as the root disk. The volumes are made and attached in the order's transaction, so
the first boot has them, and a refusal leaves none behind.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from bettercompute.protocol.messages import InstanceImage, InstanceSpec
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services.instances import rows
from bettercompute.services.instances.rights import Asker
from bettercompute.services.instances.sales import Order
from bettercompute.services.storage import disks, volumes
from bettercompute.store import images
from bettercompute.store import volumes as stored
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.images import Image
from bettercompute.store.instances import Instance
from bettercompute.store.volumes import BootedSystem, Volume
from bettercompute.vms.backups import backup_store
from bettercompute.vms.images import licences
from bettercompute.vms.labels import TitleAndLabels
from bettercompute.vms.storage.volumes import OrderedVolume

__all__: list[str] = []


async def check(asker: Asker, queries: Queries, order: Order, *, owner: str, pool: str) -> tuple[Order, Volume | None]:
    """Return the order with the size of its root disk, and the existing volume that it boots from."""
    if order.attach and asker.labels:
        raise refuse(Reason.ACCESS_DENIED, "a token that is limited to labels reaches no volumes", fix="use another")
    if order.attach and not pool:
        problem = "an instance with local disks takes no volumes that outlive it"
        raise refuse(Reason.BAD_REQUEST, problem, fix="give --pool", customer_fix="choose a plan with shared storage")
    if any(bool(ordered.volume) == bool(ordered.size_bytes) for ordered in order.attach):
        raise refuse(Reason.BAD_REQUEST, "each volume of an order needs either a name or a size", fix="give one")
    if not (boot_volumes := [ordered for ordered in order.attach if ordered.boot]):
        return order, None
    if len(boot_volumes) > 1 or order.boot_disk_bytes is not None:
        raise refuse(Reason.BAD_REQUEST, "an instance has one root disk", fix="give one boot volume, or its size")
    [boot] = boot_volumes
    existing = await volumes.find(queries, boot.volume, owner=owner) if boot.volume else None
    return replace(order, boot_disk_bytes=existing.size_bytes if existing else boot.size_bytes), existing


async def system_for(queries: Queries, volume: Volume, *, named: str) -> str | BootedSystem:
    """Return what says which firmware and devices a boot volume's system needs.

    That is the name of its own image, or else `named`, or else the record of its last boot.
    """
    booted = await stored.get_booted_system(queries, volume.disk_id)
    if booted is not None and backup_store.installed_image_name(booted.image) != volume.system_image:
        booted = None  # an older release has reinstalled the volume, and has recorded only the image's name
    image = await images.get(queries, volume.system_image)
    if image is not None and _describes(image, volume, booted):
        return volume.system_image
    # While the volume's image exists, a named one is ignored. It may be that image, with another system by now.
    if named and (booted is None or image is None):
        return named
    if booted is None:
        problem = f"volume {volume.name} was made from no image that exists"
        raise conflict(Code.IMAGE_UNUSABLE, problem, "name the image of its system too, or create a volume from one")
    return replace(booted, image=await _image_for_spec(queries, booted.image, owner=volume.owner))


def _describes(image: Image, volume: Volume, booted: BootedSystem | None) -> bool:
    """Return whether an order may use an image for a volume. Its name may have passed to another kind of system."""
    # A public image has no owner. A volume that was transferred may name a private image of its former owner.
    if image.is_iso or image.owner not in ("", volume.owner):
        return False
    return booted is None or (image.firmware, image.os) == (booted.image.firmware or "bios", booted.guest.platform.os)


async def _image_for_spec(queries: Queries, image: InstanceImage, *, owner: str) -> InstanceImage:
    """Return a volume's former image, or only its firmware if the spec would give access to somebody's data."""
    is_installer_name = not image.url
    is_backup_or_template = bool(image.authorization_ref)
    if is_installer_name or (not is_backup_or_template and await images.owner_of_build(queries, image) in ("", owner)):
        return image
    return InstanceImage(firmware=image.firmware or "bios")


async def add_disks_to_spec(
    asker: Asker,
    transaction: Transaction,
    entry: InstanceSpec,
    wanted: Sequence[OrderedVolume],
    boot_volume: Volume | None,
    *,
    pool: str,
    node_id: str,
) -> None:
    """Give a new spec its own disks, and its boot volume if it has ordered one."""
    if wanted:
        await stored.lock_pools(transaction)  # lock all pools before `disks` locks a single one
    if (boot := next((ordered for ordered in wanted if ordered.boot), None)) is None:
        await disks.add_empty_disks_to_spec(asker.context, transaction, entry, pool=pool, node_id=node_id)
        return
    volume = boot_volume or await _create(asker, transaction, entry, boot, pool=pool)
    root = await volumes.attach_as_root_disk(asker, transaction, volume, entry, pool=pool)
    root.delete_with_instance = boot.delete_with_instance
    await disks.add_empty_disks_to_spec(asker.context, transaction, entry, pool=pool, node_id=node_id, root=root)
    entry.pool.boot_volume_id = volume.volume_id
    entry.disk_beyond_plan_bytes = 0  # the boot volume is billed in full as a volume, so do not bill part of it twice
    entry.licences[:] = licences.merged(entry.licences, volume.licences)


async def attach(asker: Asker, transaction: Transaction, vm: Instance, wanted: Sequence[OrderedVolume]) -> Instance:
    """Attach the ordered volumes, except the boot volume, to the stored instance, and return the instance."""
    for ordered in (ordered for ordered in wanted if not ordered.boot):
        if ordered.volume:
            volume = await volumes.find(transaction, ordered.volume, owner=vm.entry.owner)
        else:
            volume = await _create(asker, transaction, vm.entry, ordered, pool=vm.entry.pool.name)
        if volumes.is_in_instance_spec(volume, vm):
            raise refuse(Reason.BAD_REQUEST, f"the order has volume {volume.name} twice", fix="name it once")
        await volumes.attach(asker, transaction, volume, vm, delete_with_instance=ordered.delete_with_instance)
        vm = await rows.hold(transaction, vm)  # reads it again, with the new volume in its spec
    return vm


async def _create(
    caller: Asker, transaction: Transaction, spec: InstanceSpec, wanted: OrderedVolume, *, pool: str
) -> Volume:
    return await volumes.create(
        caller,
        transaction,
        "",  # the name is derived from the title
        size_bytes=wanted.size_bytes,
        owner=spec.owner,
        pool=None if caller.is_customer else pool,
        plan=spec.plan if caller.is_customer else None,
        labelled=TitleAndLabels(title=f"{spec.name}-{'boot' if wanted.boot else 'data'}"),
        image=spec.image.name if wanted.boot and not spec.from_iso else "",
    )
