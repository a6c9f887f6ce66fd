"""The implementation of the interface `Cluster` for a simulated Ceph.

A *record* is a named text that the storage agent keeps in the pool. An empty text stands for a missing record. A
*grant* gives a Ceph user a key to one image from one IP address. A *probe* is a user with which a host tests the pool.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import hashlib
from collections.abc import AsyncIterator, Collection, Mapping
from typing import Final

from bettercompute.daemon import simulated_ceph
from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.simulated_ceph import CephState, SimulatedCeph, User
from bettercompute.daemon.storage.cluster import CephTimeout, Grant, Image, PoolDescription, StorageBackend
from bettercompute.protocol import messages, pool_probes
from bettercompute.protocol.simulated import SIMULATED_FSID

__all__: list[str] = []

_MONITOR: Final = "192.0.2.254"
_SIZE_BYTES: Final = 100 << 40


class SimulatedCluster:
    """One simulated pool. A call hangs while the cluster is stalled, and may take effect even if it times out."""

    def __init__(self, ceph: SimulatedCeph, ceph_pool: str) -> None:
        self._ceph = ceph
        self._pool = ceph_pool

    async def fsid(self) -> str:
        """Return the id of all simulated clusters."""
        async with self._call():
            return SIMULATED_FSID

    async def describe(self) -> PoolDescription:
        """Describe the cluster with its injected faults."""
        async with self._call() as state:
            used_bytes = sum(len(image.content) for image in state.images.values())
            return PoolDescription(
                monitors=(f"{_MONITOR}:3300",),
                ceph_version="20.2.9",
                osds=3,
                used_bytes=used_bytes,
                available_bytes=0 if state.full else _SIZE_BYTES - used_bytes,
                fullness="full" if state.full else "ok",
                own_addresses=frozenset({_MONITOR}),
                server_addresses=frozenset({_MONITOR, *state.osd_addresses}),
                degradation=state.degradation,
                up_osd_addresses=tuple(state.osd_addresses),
            )

    async def check(self) -> list[messages.HostCheck]:
        """Report the check of the keys as skipped."""
        async with self._call():
            why = "the cluster is simulated"
            return [messages.HostCheck(name="keys", outcome="skipped", reason="simulated", message=why)]

    async def read(self, names: Collection[str]) -> dict[str, str]:
        """Return records."""
        async with self._call() as state:
            return {name: self._records(state).get(name, "") for name in names}

    async def scan(self, prefix: str, *, after: str, limit: int) -> dict[str, str]:
        """Return a page of records."""
        async with self._call() as state:
            records = sorted(self._records(state).items())
            matching = [(name, text) for name, text in records if name.startswith(prefix) and name > after]
            return dict(matching[:limit])

    async def commit(self, changes: Mapping[str, str], *, expected: Mapping[str, str]) -> bool:
        """Compare and write records."""
        async with self._call() as state:
            records = self._records(state)
            if any(records.get(name, "") != text for name, text in expected.items()):
                return False
            state.records[self._pool] = {name: text for name, text in (records | dict(changes)).items() if text}
            return True

    async def create_image(self, name: str, *, size_bytes: int) -> Image:
        """Make an image unless it exists."""
        async with self._call(needs_space=True) as state:
            made = state.images.setdefault(name, simulated_ceph.Image(image_id=state.new_id(), size_bytes=size_bytes))
            return Image(pool=self._pool, name=name, id=made.image_id)

    async def grow_image(self, image: Image, *, size_bytes: int) -> None:
        """Grow an image."""
        async with self._call(needs_space=True) as state:
            found = _existing(state, image)
            found.size_bytes = max(found.size_bytes, size_bytes)

    async def find_dependents(self, images: Collection[Image]) -> dict[Image, str]:  # noqa: ARG002 - see below
        """Return nothing: the simulated cluster has no clones."""
        return {}

    async def remove_images(
        self,
        images: Mapping[Image, Collection[int]],
        *,
        sizes_bytes: Mapping[Image, int],  # noqa: ARG002 - its images have no objects
    ) -> None:
        """Remove images, even if a VM has one open. That case is noted in `state.conflicts`."""
        async with self._call() as state:
            for image in images:
                if any(client.image == image.name and not client.ended for client in state.clients.values()):
                    state.conflicts.append(f"{image.name} was removed while a guest had it open")
                state.images.pop(image.name, None)

    async def watchers(self, image: Image) -> frozenset[str]:
        """Return the watchers' IP addresses."""
        async with self._call() as state:
            return frozenset(state.watchers(image.name))

    async def newest_snapshot_number(self, image: Image) -> int:  # noqa: ARG002 - there are no data pools
        """Return a number that no snapshot exceeds."""
        async with self._call() as state:
            return state.ids  # the counter from which all ids and snapshot numbers come

    async def create_snapshot(self, image: Image, name: str) -> int:
        """Take a snapshot unless it exists."""
        async with self._call(needs_space=True) as state:
            found = _existing(state, image)
            found.snapshots.setdefault(name, found.content)
            return found.snapshot_numbers.setdefault(name, int(state.new_id(), 16))

    async def remove_snapshot(self, image: Image, number: int) -> None:
        """Remove a snapshot unless it is gone."""
        async with self._call() as state:
            if (found := state.images.get(image.name)) is not None:
                names = [name for name, snapshot_number in found.snapshot_numbers.items() if snapshot_number == number]
                for name in names:
                    del found.snapshots[name], found.snapshot_numbers[name]

    async def grant(self, grant: Grant) -> str:
        """Make a key unless the user has one. A user that was revoked and is made again gets a new key."""
        async with self._call() as state:
            key = base64.b64encode(hashlib.sha256(state.new_id().encode()).digest()[:28]).decode()
            image = grant.image
            user = User(key=key, address=grant.address, pool=image.pool, image=image.name, image_id=image.id)
            users = state.probes if grant.user.startswith(pool_probes.PREFIX) else state.users
            return users.setdefault(grant.user, user).key

    async def revoke(self, user: str) -> None:
        """Delete a key."""
        async with self._call() as state:
            state.users.pop(user, None)
            state.probes.pop(user, None)

    async def grants(self) -> list[Grant]:
        """Return all keys."""
        async with self._call() as state:
            return _grants(state.users)

    async def probes(self) -> list[Grant]:
        """Return the keys of this pool's probes."""
        async with self._call() as state:
            return [grant for grant in _grants(state.probes) if grant.image.pool == self._pool]

    async def probe_image(self, address: str) -> Image:
        """Return the image with which a host tests the pool. The simulation stores nothing for it."""
        image_id = hashlib.sha256(f"{self._pool}/{address}".encode()).hexdigest()[:12]
        return Image(pool=self._pool, name=pool_probes.image_name(address), id=image_id)

    async def services_at(self, address: str) -> list[str]:
        """Return the metadata servers and gateways at an IP address."""
        async with self._call() as state:
            return list(state.services.get(address, ()))

    async def block(self, address: str) -> None:
        """Blocklist an IP address."""
        async with self._call() as state:
            state.blocklist.setdefault(address, set()).add(self._pool)

    async def unblock(self, address: str) -> None:
        """Take an IP address off the blocklist, unless another pool keeps it there."""
        async with self._call() as state:
            if others := state.blocklist.pop(address, set()) - {self._pool}:
                state.blocklist[address] = others

    def _records(self, state: CephState) -> dict[str, str]:
        return state.records.get(self._pool, {})

    @contextlib.asynccontextmanager
    async def _call(self, *, needs_space: bool = False) -> AsyncIterator[CephState]:
        await self._wait_until_responsive(needs_space=needs_space)
        with self._ceph.now() as state:
            yield state
        # The reply can be late too, so a call may time out after it has taken effect.
        await self._wait_until_responsive(needs_space=False)

    async def _wait_until_responsive(self, *, needs_space: bool) -> None:
        if not await self._ceph.waits_for(lambda state: not (state.stalled or (needs_space and state.full))):
            raise CephTimeout("the simulated cluster has not answered: it is stalled or full")


def backend_of(ceph: SimulatedCeph) -> StorageBackend:
    """Return the backend with which an agent uses this simulated cluster and its clock."""
    return StorageBackend(open=functools.partial(SimulatedCluster, ceph), clock=ceph.clock)


def _grants(users: Mapping[str, User]) -> list[Grant]:
    return [
        Grant(user=name, image=Image(pool=user.pool, name=user.image, id=user.image_id), address=user.address)
        for name, user in users.items()
    ]


def _existing(state: CephState, image: Image) -> simulated_ceph.Image:
    if (found := state.images.get(image.name)) is None or found.image_id != image.id:
        raise HandlerFailed("ceph-failed", f"the simulated cluster has no image {image.name}")
    return found
