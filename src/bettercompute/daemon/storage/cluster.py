"""The interface that a storage agent needs of Ceph. It holds no policy, and a call that fails may still take effect."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Protocol

from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.protocol import messages
from bettercompute.world import Clock

__all__: list[str] = []


class CephTimeout(HandlerFailed):
    """Ceph has not answered in time. Other failures of a `Cluster` are plain `HandlerFailed`."""

    def __init__(self, message: str) -> None:
        super().__init__("no-answer", message)


@dataclass(frozen=True, slots=True, kw_only=True)
class Image:
    """An RBD image."""

    pool: str
    """The pool's name in Ceph."""
    name: str
    id: str

    @property
    def agents_user(self) -> str:
        """The Ceph user with which storage agents open the image. They recreate the user if it is missing."""
        return f"bc-agent-{self.id}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Grant:
    """The Ceph user of a host, whose key opens one image from one IP address."""

    user: str
    image: Image
    address: str


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolDescription:
    """A pool and its cluster, as the monitors know them. Most fields are those of `StorageStatusResult`."""

    monitors: tuple[str, ...]
    ceph_version: str
    osds: int
    used_bytes: int
    available_bytes: int
    fullness: str
    own_addresses: frozenset[str]
    """The IP addresses from which the agent reaches Ceph."""
    server_addresses: frozenset[str]
    degradation: str
    up_osd_addresses: tuple[str, ...] = ()


class Cluster(Protocol):
    """One pool of a Ceph cluster. Every method can be repeated."""

    async def fsid(self) -> str:
        """Return the id of the cluster."""
        ...

    async def describe(self) -> PoolDescription:
        """Ask the monitors about the pool."""
        ...

    async def check(self) -> list[messages.HostCheck]:
        """Try what a host's key can and cannot do, on images that are made and removed for that."""
        ...

    # Records are named texts in the pool, in ASCII: Ceph's Python module compares other texts wrongly. An empty text
    # is the same as none. They hold the agents' shared state, and can be written in a full pool.

    async def read(self, names: Collection[str]) -> dict[str, str]:
        """Return a text for each name, all from one moment."""
        ...

    async def scan(self, prefix: str, *, after: str, limit: int) -> dict[str, str]:
        """Return the first records whose names begin with `prefix` and sort after the name `after`, in order."""
        ...

    async def commit(self, changes: Mapping[str, str], *, expected: Mapping[str, str]) -> bool:
        """Write all of `changes` in one step if the records in `expected` have those texts. Return whether it did."""
        ...

    # Images.

    async def create_image(self, name: str, *, size_bytes: int) -> Image:
        """Make an image. If one has that name already, return it without resizing it."""
        ...

    async def grow_image(self, image: Image, *, size_bytes: int) -> None:
        """Grow an image to at least `size_bytes`."""
        ...

    async def find_dependents(self, images: Collection[Image]) -> dict[Image, str]:
        """Return the images whose data another image may need, such as a clone, each with the reason and its fix."""
        ...

    async def remove_images(self, images: Mapping[Image, Collection[int]], *, sizes_bytes: Mapping[Image, int]) -> None:
        """Remove images, each with these snapshots and its objects, also in a full pool.

        Large images may take several calls. All but the last raise `HandlerFailed`.
        """
        ...

    async def watchers(self, image: Image) -> frozenset[str]:
        """Return the IP addresses that have an image open. A dead client stays for 30 s; a missing image has none."""
        ...

    # Snapshots. Their numbers rise through the whole pool. A host can forge the list in its image's header, so a
    # number is trusted only if it is above the newest one from before the snapshot, and no other image has it.

    async def newest_snapshot_number(self, image: Image) -> int:
        """Return the highest snapshot number assigned in the pool that holds the image's data."""
        ...

    async def create_snapshot(self, image: Image, name: str) -> int:
        """Take a snapshot unless the image has one of that name, and return its number."""
        ...

    async def remove_snapshot(self, image: Image, number: int) -> None:
        """Remove a snapshot, unless it is gone."""
        ...

    # Keys and fences.

    async def grant(self, grant: Grant) -> str:
        """Make a key that opens one image from one IP address, and return it. The same user gets the same key."""
        ...

    async def revoke(self, user: str) -> None:
        """Delete a key, unless it is gone. A client that has the image open goes on writing."""
        ...

    async def grants(self) -> list[Grant]:
        """Return the hosts' keys to disks, in all pools of the cluster."""
        ...

    async def probes(self) -> list[Grant]:
        """Return the keys of this pool's probes: the small images with which hosts test the pool."""
        ...

    async def probe_image(self, address: str) -> Image:
        """Return the image on which a host tries this pool, and make it if there is none."""
        ...

    async def services_at(self, address: str) -> list[str]:
        """Return the metadata servers and gateways that a fence of an IP address would stop. Dead ones stay a while."""
        ...

    async def block(self, address: str) -> None:
        """Make the whole cluster refuse an IP address, also on open connections."""
        ...

    async def unblock(self, address: str) -> None:
        """Undo this pool's `block`. The address stays refused while another pool blocks it."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageBackend:
    """What a simulation gives an agent in place of Ceph."""

    open: Callable[[str], Cluster]
    """Takes the pool's name in Ceph."""
    clock: Clock
