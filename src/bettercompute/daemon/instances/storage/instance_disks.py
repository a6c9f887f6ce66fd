"""Manage one instance's disks in a Ceph pool: fetch their keys, fill them, and hot-plug volumes.

The *storage agent* creates each disk's RBD image and Ceph key, and the control plane then adds them to the instance's
spec (`entry`). To *fill* a new disk is to copy its OS image or backup into it. The guest may use the disk only after
the control plane has recorded it as filled. The root disk comes first in every list, and its volume id is empty.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Any, Final, Protocol

from bettercompute.daemon.instances.rules import Phase, Record, Situation
from bettercompute.daemon.instances.runtime import Disk, InstanceFailed, Plan, PoolImage, PoolPending, Seed
from bettercompute.daemon.instances.storage import pool_choice
from bettercompute.daemon.instances.storage.pool_ports import PoolReachability, Pools
from bettercompute.daemon.instances.surroundings import Surroundings
from bettercompute.pki.pool_keys import REFUSED_SUFFIX
from bettercompute.protocol import messages
from bettercompute.vms import imports
from bettercompute.vms.guest import kept_devices

__all__: list[str] = []

# Linux waits five seconds before it gives a PCIe device up.
_UNPLUG_POLLS: Final = 10
_UNPLUG_PAUSE_S: Final = 1.0
_REFETCH_TIMEOUT_S: Final = 5
# A running QEMU cannot be given a new key. So when a key is replaced, the host stores the old one until the next boot,
# under its reference plus this suffix.
_GUEST_KEY_SUFFIX: Final = ".of-guest"


class _Instance(Protocol):
    """What the disks need of their instance: its current state, and `store` to change fields of its record."""

    situation: Situation

    async def store(self, **values: Any) -> None: ...


class InstanceDisks:
    """Applies the recorded spec. Its methods raise `PoolPending` for what the control plane has yet to provide.

    `around` is what all instances of the host share: `ports` are its interfaces to libvirt, Ceph and the stored
    records, and `places` are the semaphores that limit how many operations run at once.
    """

    def __init__(self, owner: _Instance, around: Surroundings, *, secret: Callable[[str], Awaitable[bytes]]) -> None:
        self._instance = owner
        self._host = around
        self._secret = secret
        self._firmware_lock = asyncio.Lock()

    async def images(self) -> list[PoolImage]:
        """Return the root disk and the volumes, each with its key."""
        spec = self._record.entry
        disks = pool_choice.select_disks(spec).values()
        if not all(disk is not None and pool_choice.is_ready(spec, disk) for disk in disks):
            raise PoolPending("the storage agent has not made its disks and keys yet")
        return [await self._image(disk) for disk in filter(None, disks)]

    async def attached(self) -> tuple[Disk, ...]:
        """Return the guest's disks in the order of booting."""
        return self._pools.disks.attached(self._record.entry, await self.images())

    async def stored_keys(self) -> dict[str, bytes]:
        """Return the spec's Ceph keys that the host has stored, by their references."""
        refs = [disk.key_ref for disk in self._record.entry.pool.disks]
        if self._record.phase is not Phase.DOWN:
            refs += [ref + _GUEST_KEY_SUFFIX for ref in refs]
        return await self._stored_secrets(refs)

    async def refetch_keys(self) -> bool:
        """Fetch the keys again after Ceph has refused one. Return whether the control plane still hands them out.

        `REFUSED_SUFFIX` tells the control plane of the refusal, and it has the storage agent reread the keys from Ceph.
        So the first call still gets the old keys, and a later call gets the new ones.
        """
        stored = await self.stored_keys()
        changed: dict[str, bytes] = {}
        for ref in [disk.key_ref for disk in self._record.entry.pool.disks if disk.key_ref in stored]:
            try:
                async with asyncio.timeout(_REFETCH_TIMEOUT_S):
                    key = await self._secret(ref + REFUSED_SUFFIX)
            except InstanceFailed, TimeoutError:
                return False
            if key != stored[ref]:
                key_at_boot = stored.get(ref + _GUEST_KEY_SUFFIX, stored[ref])
                changed |= {ref: key, ref + _GUEST_KEY_SUFFIX: key_at_boot}
        if changed:
            await self._store_keys(changed)
            await self.report_outdated_keys()
        return True

    async def report_outdated_keys(self) -> None:
        """Report whether the running guest has a key that was replaced since its start."""
        stored, situation = await self.stored_keys(), self._instance.situation
        keys_at_boot = {ref: stored.get(ref + _GUEST_KEY_SUFFIX, key) for ref, key in stored.items()}
        has_old_key = keys_at_boot != stored
        if situation.has_old_key != has_old_key:
            situation.has_old_key = has_old_key
            self._host.report_soon()

    async def root_image_if_key_stored(self) -> PoolImage | None:
        """Return the root disk if the host has stored its key. It fetches nothing."""
        root = pool_choice.select_disks(self._record.entry)[""]
        if root is None or self._host_pool is None or not (keys := await self._stored_secrets([root.key_ref])):
            return None
        return _image_of(root, self._host_pool, keys[root.key_ref])

    async def fetch(self) -> None:
        """Get all that the next boot needs, while the guest may still run."""
        images = await self.images()
        if imports.has_imported_root_disk(self._record.entry) and self._unfilled(images[:1]):
            problem = "the host has no record that the imported disks are complete"
            raise InstanceFailed(
                "import-incomplete", f"{problem}: {imports.fix_for_unfinished_import(self._record.entry)}"
            )
        should_run = not self._record.rests
        if should_run:
            for image in images:
                await self._require_reachable(image)
        await self._pools.disks.fetch(self._record.entry, self._unfilled(images), self._secret)

    async def fill(self) -> None:
        """Give new images their content. `fetch` precedes it."""
        images = await self.images()
        self._require_not_open_elsewhere(images)
        for image in self._unfilled(images):
            await self._require_reachable(image)
            async with self._host.places.copying():
                await self._pools.disks.fill(self._record.entry, image)
            await self._record_filled([image])
        await self._record_filled(images)  # also those that start empty

    async def prepare(self, seed: Seed) -> tuple[Disk, ...]:
        """Make the files for the next boot, and return the disks. `fill` precedes it."""
        self._require_fill_confirmed()
        images = await self.images()
        if not self._record.rests:
            await self._regrow_rolled_back(images)
        async with self._firmware_lock:
            disks = await self._pools.disks.prepare(self._record.entry, images, seed)
        await self.save_firmware()
        await self.report_outdated_keys()
        return disks

    async def expect(self, seed: bytes) -> tuple[Disk, ...]:
        """Return the disks for a guest that arrives by a live migration."""
        self._require_fill_confirmed()
        images = await self.images()
        await self._require_reachable(images[0])
        return await self._pools.disks.expect(self._record.entry, images, seed)

    async def check_cluster_reachable(self) -> None:
        """Fail unless the cluster answers. A libvirt call would hang instead, and block one of its few threads."""
        if (root := await self.root_image_if_key_stored()) is not None:
            await self._require_reachable(root)

    async def save_firmware(self) -> None:
        """Store the firmware's state in the pool, unless another host may own the disks by now."""
        async with self._firmware_lock:
            record, is_fenced = self._record, self._instance.situation.fenced
            # In a migration, only the host that has the guest's IP addresses owns the disks.
            has_migrated_away = record.shares_disks
            owns_disks = record.has_addresses and not (record.deleted or has_migrated_away or is_fenced)
            if owns_disks and (root := await self.root_image_if_key_stored()) is not None:
                await self._pools.disks.save_firmware(self._record.entry, root)

    async def change_volumes(self) -> None:
        """Give the running guest the volumes, sizes and limits of the spec, and detach the others.

        The record's `volumes_ms` then says which version of the spec the guest's disks match.
        """
        spec, plugs = self._record.entry, self._pools.plugs
        plugged = await plugs.plugged(spec.allocation_id)
        # Detach first, because a new volume may get the PCIe port of a detached one.
        if leaving := set(plugged) - pool_choice.allowed_disk_ids(spec):
            await self._unplug(leaving)
        await self.record_closed_images()
        images = await self.images()
        if new := [image for image in images if image.disk_id not in plugged]:
            await self._prepare_hot_plug(spec, new)
        plan = Plan(entry=spec, disks=self._pools.disks.attached(spec, images), tap=None)
        await self._require_reachable((new or images)[0])
        await self._regrow_rolled_back(new)
        async with self._host.places.quick:
            for disk in plan.disks:
                if disk.image is not None:
                    await (plugs.plug(plan, disk) if disk.image in new else plugs.grow(spec.allocation_id, disk))
            await self._host.ports.runtime.limit(plan)
        await self._instance.store(volumes_ms=spec.changed_at_ms)

    async def unplugged(self, images: Sequence[PoolImage]) -> list[PoolImage]:
        """Return those of the images that the running guest does not have yet."""
        plugged = await self._pools.plugs.plugged(self._record.entry.allocation_id)
        return [image for image in images if image.disk_id not in plugged]

    async def record_closed_images(self) -> None:
        """Record that the guest can have no other disks open than the spec's. Call it after the others are closed."""
        if set(self._record.held_disks) != (listed := pool_choice.allowed_disk_ids(self._record.entry)):
            await self._instance.store(held_disks=tuple(sorted(listed)))

    @property
    def _record(self) -> Record:
        assert self._instance.situation.record is not None, "the first step makes it"
        return self._instance.situation.record

    @property
    def _pools(self) -> Pools:
        if self._host.ports.pools is None:
            raise InstanceFailed("no-runtime", "the host cannot open storage pools: run `capacity check` for it")
        return self._host.ports.pools

    @property
    def _host_pool(self) -> messages.HostPool | None:
        return self._instance.situation.host_pool

    async def _image(self, disk: messages.PoolDisk) -> PoolImage:
        if (pool := self._host_pool) is None:
            raise PoolPending("the host has not been given the instance's storage pool")
        if pool.fence:
            raise PoolPending("the host is fenced from the instance's storage pool")
        if (key := (await self._stored_secrets([disk.key_ref])).get(disk.key_ref)) is None:
            key = await self._secret(disk.key_ref)
            await self._store_keys({disk.key_ref: key})
        return _image_of(disk, pool, key)

    async def _store_keys(self, keys: dict[str, bytes]) -> None:
        """Store Ceph keys. `keep_secrets` removes every secret that it is not given, so the others are passed again."""
        spec = self._record.entry
        cloud_init_refs = (spec.user_data_ref, spec.password_ref, spec.vendor_data_ref, spec.kept_seed_ref)
        stored = await self._stored_secrets([*cloud_init_refs, spec.first_password_ref]) | await self.stored_keys()
        if not self._record.deleted:
            await self._host.ports.records.keep_secrets(spec.allocation_id, stored | keys)

    async def _stored_secrets(self, refs: Sequence[str]) -> dict[str, bytes]:
        """Return the secrets that the host has stored for these references."""
        records, allocation_id = self._host.ports.records, self._record.entry.allocation_id
        return {ref: value for ref in refs if ref and (value := await records.secret(allocation_id, ref)) is not None}

    def _unfilled(self, images: Sequence[PoolImage]) -> list[PoolImage]:
        """Return the images that need content, and that neither the spec nor this host's record lists as filled."""
        disk_ids = pool_choice.disks_not_confirmed_filled(self._record.entry).difference(self._record.filled_disks)
        return [image for image in images if image.disk_id in disk_ids]

    async def _record_filled(self, images: Sequence[PoolImage]) -> None:
        known = {*self._record.filled_disks, *(image.disk_id for image in images)}
        filled = tuple(sorted(disk.disk_id for disk in self._record.entry.pool.disks if disk.disk_id in known))
        if filled != self._record.filled_disks:
            await self._instance.store(filled_disks=filled)
            self._host.report_soon()

    def _require_fill_confirmed(self) -> None:
        if pool_choice.disks_not_confirmed_filled(self._record.entry):
            raise PoolPending("the control plane has not recorded yet that its disks are filled")

    def _require_not_open_elsewhere(self, images: Sequence[PoolImage]) -> None:
        if any(self._host.has_open(self._record.entry.allocation_id, image.disk_id) for image in images):
            raise InstanceFailed("disk-in-use", "another guest of the host still has one of its disks: stop that one")

    async def _require_reachable(self, image: PoolImage) -> None:
        reach = await self._pools.disks.reach(image)
        if reach is PoolReachability.KEY_REFUSED:
            await self.refetch_keys()
            fix = "the host fetches it again; if this lasts, see `pools show`"
            raise InstanceFailed("pool-refused", f"the storage pool refuses the key of a disk: {fix}")
        if reach is PoolReachability.REFUSED:
            raise InstanceFailed("pool-refused", "the storage pool refuses the host: see `pools fences`")
        if reach is PoolReachability.SILENT:
            fix = "check the cluster's health, and the host's address in `capacity pool`"
            raise InstanceFailed("pool-unreachable", f"the storage pool does not answer the host: {fix}")

    async def _prepare_hot_plug(self, spec: messages.InstanceSpec, new: Sequence[PoolImage]) -> None:
        """Fill the disks that the running guest is about to get, and fail unless it may have them now."""
        # Hot-plug works neither for a root disk nor for an imported VM that keeps its original virtual hardware.
        is_root_new = not new[0].volume_id
        if kept_devices.are_in_use(spec) or is_root_new:
            raise PoolPending("the guest gets this disk only when it boots: restart the instance")
        self._require_not_open_elsewhere(new)
        if unfilled := self._unfilled(new):
            await self._pools.disks.fetch(spec, unfilled, self._secret)
        await self.fill()
        self._require_fill_confirmed()

    async def _regrow_rolled_back(self, images: Sequence[PoolImage]) -> None:
        """Give the images the spec's sizes before a guest gets them.

        A rollback undoes a growth that its host has not heard of yet, and the storage agent does not repeat it. The
        spec with the new size may arrive after the revert has ended, or on another host, so every image is checked.
        """
        for image in images:
            await self._pools.disks.ensure_size(image)

    async def _unplug(self, disk_ids: Collection[str]) -> None:
        """Detach volumes, and fail unless the guest releases them in time."""
        spec, plugs = self._record.entry, self._pools.plugs
        if not kept_devices.are_in_use(spec):  # an imported VM's original virtual hardware has no hot-plug
            await self.check_cluster_reachable()
            for disk_id in sorted(disk_ids):
                await plugs.unplug(spec.allocation_id, disk_id)
            for _ in range(_UNPLUG_POLLS):
                if set(disk_ids).isdisjoint(await plugs.plugged(spec.allocation_id)):
                    return
                await asyncio.sleep(_UNPLUG_PAUSE_S)
        fix = "unmount it in the guest, or stop the instance"
        raise InstanceFailed(pool_choice.VOLUME_BUSY, f"the guest has not released a volume yet: {fix}")


def _image_of(disk: messages.PoolDisk, pool: messages.HostPool, key: bytes) -> PoolImage:
    return PoolImage(
        disk_id=disk.disk_id,
        volume_id=disk.volume_id,
        rebuilds=disk.rebuilds,
        port=disk.port,
        image_id=disk.image_id,
        size_bytes=disk.size_bytes,
        ceph_pool=pool.ceph_pool,
        monitors=tuple(pool.monitors),
        writeback=pool.writeback,
        shared_limits=pool.shared_limits,
        user=disk.user,
        key=key.strip(),
    )
