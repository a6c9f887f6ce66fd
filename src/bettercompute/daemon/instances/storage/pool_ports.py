"""The interfaces that a host provides for pooled instances, whose disks are RBD images in a Ceph pool.

Every method may be repeated, and raises `InstanceFailed`. `entry` is an instance's spec. A *fence* locks a host out of
Ceph, so that its guests can be restarted elsewhere.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Protocol

from bettercompute.daemon.instances.runtime import Disk, Plan, PoolImage, Seed
from bettercompute.daemon.instances.storage.pool_snapshot_ports import PoolSnapshots
from bettercompute.protocol import messages

__all__: list[str] = []


class PoolReachability(Enum):
    """The result of a request to a cluster with one key."""

    ANSWERS = auto()
    REFUSED = auto()
    """The host is fenced."""
    KEY_REFUSED = auto()
    """The key was changed or deleted. A fence also deletes keys, but this result does not prove a fence."""
    SILENT = auto()
    """The cluster does not answer."""


class PoolDisks(Protocol):
    """All that touches Ceph, and the files that a pooled guest has on its host. `images` begin with the root disk."""

    async def reach(self, image: PoolImage) -> PoolReachability:
        """Test within seconds whether the cluster answers for the image, without opening it."""
        ...

    async def probe(self, image: PoolImage, address: str) -> str:
        """Write to the host's test image from the IP `address`. Return why that fails, or an empty text."""
        ...

    async def fetch(
        self, entry: messages.InstanceSpec, unfilled: Sequence[PoolImage], secret: Callable[[str], Awaitable[bytes]]
    ) -> None:
        """Download what `fill` copies into these images, and the rescue image."""
        ...

    async def fill(self, entry: messages.InstanceSpec, image: PoolImage) -> None:
        """Overwrite an image with its OS image or backup, durably. A root disk also gets its firmware's state."""
        ...

    async def ensure_size(self, image: PoolImage) -> None:
        """Grow an image that is smaller than the spec says. A larger one stays as it is."""
        ...

    async def prepare(self, entry: messages.InstanceSpec, images: Sequence[PoolImage], seed: Seed) -> tuple[Disk, ...]:
        """Make the files for the guest's next boot, and return its disks in the order of booting."""
        ...

    async def expect(self, entry: messages.InstanceSpec, images: Sequence[PoolImage], seed: bytes) -> tuple[Disk, ...]:
        """Do what `prepare` does, for an incoming live migration. `seed` is from `MovingDisks.seed_of`."""
        ...

    def attached(self, entry: messages.InstanceSpec, images: Sequence[PoolImage]) -> tuple[Disk, ...]:
        """Return what `prepare` returns, and touch nothing."""
        ...

    async def save_firmware(self, entry: messages.InstanceSpec, root: PoolImage) -> None:
        """Store the UEFI variables and the TPM's state in the pool, if they have changed on this host."""
        ...


class DiskHotplug(Protocol):
    """Changes the images of a running guest. The methods also raise `RuntimeDown`."""

    async def plugged(self, allocation_id: str) -> Collection[str]:
        """Return the `disk_id` of each image that the guest's process has open."""
        ...

    async def plug(self, plan: Plan, disk: Disk) -> None:
        """Give the guest a volume."""
        ...

    async def unplug(self, allocation_id: str, disk_id: str) -> None:
        """Ask the guest to give a volume up. It may do so later, or never."""
        ...

    async def grow(self, allocation_id: str, disk: Disk) -> None:
        """Tell the guest the size of an image, unless it knows that size or a greater one."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Pools:
    """The interfaces through which pooled instances use a host."""

    disks: PoolDisks
    plugs: DiskHotplug
    snapshots: PoolSnapshots | None = None
