"""Give libvirt the Ceph keys of RBD images, and attach, detach and grow the images of running guests."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final
from xml.etree.ElementTree import Element, fromstring, tostring

from bettercompute.daemon.instances.libvirt import pool_domain
from bettercompute.daemon.instances.libvirt.domain import NAME_PREFIX
from bettercompute.daemon.instances.libvirt.elements import add
from bettercompute.daemon.instances.libvirt.virsh import NOT_RUNNING, plain, virsh
from bettercompute.daemon.instances.programs import ProgramFailed
from bettercompute.daemon.instances.runtime import Disk, InstanceFailed, Plan, PoolImage
from bettercompute.daemon.instances.storage.ceph import Ceph, private_folder

__all__: list[str] = []

# Matches virsh's errors when libvirt has no secret driver. `virsh(..., unless=PATTERN)` ignores matching errors.
_NO_SECRETS: Final = "not supported by the connection driver|virtsecretd"


async def define_key_secret(allocation_id: str, image: PoolImage) -> None:
    """Define a secret that libvirt neither stores nor shows. It passes the key to QEMU encrypted."""
    uuid = pool_domain.secret_uuid(allocation_id, image)
    secret = Element("secret", ephemeral="yes", private="yes")
    add(secret, "uuid", uuid)
    add(add(secret, "usage", type="ceph"), "name", f"{NAME_PREFIX}{allocation_id}-{image.disk_id}")
    with private_folder() as folder:
        (folder / "secret.xml").write_bytes(tostring(secret))
        (folder / "key").write_bytes(image.key)
        try:
            await virsh("secret-define", str(folder / "secret.xml"))
        except ProgramFailed as failure:
            if not re.search(_NO_SECRETS, failure.problem):
                raise
            fix = "install libvirt-daemon-driver-secret, and start virtsecretd or restart libvirtd"
            raise InstanceFailed("start-failed", f"libvirt cannot take the key of a pooled disk: {fix}") from None
        await virsh("secret-set-value", uuid, "--file", str(folder / "key"))


async def remove_key_secrets(allocation_id: str) -> None:
    """Remove an allocation's secrets. libvirt needs one only while QEMU opens the image."""
    listing = await virsh("secret-list", "--ephemeral", unless=_NO_SECRETS)
    for uuid in re.findall(rf"(\S+) +ceph {NAME_PREFIX}{allocation_id}-", listing):
        await virsh("secret-undefine", uuid, unless="Secret not found")


async def targets_of(allocation_id: str) -> dict[str, str]:
    """Return libvirt's name of each image of a running guest, by disk id."""
    disks = (await _live_domain(allocation_id)).iterfind("devices/disk[@type='network']")
    return {
        alias.attrib["name"].removeprefix(pool_domain.ALIAS_PREFIX): target.attrib["dev"]
        for disk in disks
        for alias in disk.iterfind("alias")
        for target in disk.iterfind("target")
    }


class LibvirtDiskHotplug:
    """Implements `DiskHotplug` with virsh."""

    def __init__(self) -> None:
        self._guest_sizes: dict[str, int] = {}
        """The size that a guest already sees, by the disk's Ceph user. A needless resize would pause its I/O."""

    async def plugged(self, allocation_id: str) -> Collection[str]:
        """Return the images in the running guest's XML, which libvirt changes only after QEMU has."""
        # The output is not needed. The call waits for libvirt's lock on the guest, and so fails while an attachment
        # that has timed out is still under way.
        # Missing statistics are harmless: QEMU has released a volume, and libvirt has not noticed yet.
        await virsh("domblkstat", NAME_PREFIX + allocation_id, unless=f"{NOT_RUNNING}|cannot find statistics")
        return (await targets_of(allocation_id)).keys()

    async def plug(self, plan: Plan, disk: Disk) -> None:
        """Attach a volume at its PCIe port."""
        assert disk.image is not None
        allocation_id = plan.entry.allocation_id
        if (port := pool_domain.spare_port(await _live_domain(allocation_id), disk.image.port)) is None:
            raise InstanceFailed("attach-failed", "the guest has no port for the volume: restart the instance")
        element = pool_domain.add_image(Element("devices"), plan.entry, disk, is_hotplug=True)
        pool_domain.plug_into(element, port)
        await define_key_secret(allocation_id, disk.image)
        with private_folder() as folder:
            (folder / "disk.xml").write_bytes(tostring(element))
            try:
                await virsh("attach-device", NAME_PREFIX + allocation_id, str(folder / "disk.xml"), "--live")
            except ProgramFailed as failure:
                problem = f"the volume could not be attached ({plain(failure.problem)})"
                raise InstanceFailed("attach-failed", f"{problem}: restart the instance") from None
        await remove_key_secrets(allocation_id)
        self._guest_sizes[disk.image.user] = disk.image.size_bytes

    async def unplug(self, allocation_id: str, disk_id: str) -> None:
        """Ask the guest to release a volume. virsh reports success before the guest has agreed."""
        await virsh(
            *("detach-device-alias", NAME_PREFIX + allocation_id, pool_domain.ALIAS_PREFIX + disk_id, "--live"),
            unless=f"{NOT_RUNNING}|process of unplug|no device found|is busy",
        )

    async def grow(self, allocation_id: str, disk: Disk) -> None:
        """Tell the guest the size that the image has."""
        assert disk.image is not None
        if disk.read_only or self._guest_sizes.get(disk.image.user, 0) >= disk.image.size_bytes:
            return
        if target := (await targets_of(allocation_id)).get(disk.image.disk_id):
            # QEMU sets the size in Ceph too, and would truncate an image that is larger than the spec says.
            size_bytes = max(disk.image.size_bytes, await Ceph().size_of(disk.image))
            await virsh("blockresize", NAME_PREFIX + allocation_id, target, f"{size_bytes}B", unless=NOT_RUNNING)
            self._guest_sizes[disk.image.user] = size_bytes


async def _live_domain(allocation_id: str) -> Element:
    """Return a guest's XML, or an empty element if it has no process."""
    xml = await virsh("dumpxml", NAME_PREFIX + allocation_id, unless=NOT_RUNNING)
    domain = fromstring(xml or "<domain/>")  # noqa: S314 - libvirt has written it
    return domain if domain.get("id") else Element("domain")
