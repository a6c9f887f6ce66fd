"""`client.volumes`."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import Any

from bettercompute.client.api_error import ApiError
from bettercompute.client.area import Area, call, listing
from bettercompute.client.session import Transport, given, path_of, target_of
from bettercompute.client.units import Duration, Size, in_bytes, in_ms
from bettercompute.models.volumes import DeletedDiskShape, PoolVolumeShape

__all__ = ["Volumes"]

# The states in which no change is in progress.
_SETTLED_STATES = ("attached", "detached", "failed")


class Volumes(Area[Transport]):
    """Disks in a storage pool that belong to an owner, and outlive instances."""

    @call
    async def create(
        self,
        /,
        name: str,
        size: Size,
        *,
        wait: Duration | None = None,
        idempotency_key: str | None = None,
        **fields: Any,
    ) -> PoolVolumeShape:
        """Create a volume. `fields` are other fields of `VolumeRequest`."""
        body = given(name=name, size_bytes=in_bytes(size), **fields)
        return await self._send("/v1/volumes", body, wait, idempotency_key)

    @listing
    def list(self, *, owner: str | None = None) -> AsyncGenerator[PoolVolumeShape]:
        """List volumes."""
        return self._session.pages(PoolVolumeShape, "/v1/volumes", owner=owner)

    @call
    async def get(self, name: str, *, owner: str | None = None) -> PoolVolumeShape:
        """Return a volume, by its name or its id."""
        return await self._session.get(PoolVolumeShape, _target(name, owner))

    @call
    async def attach(
        self,
        name: str,
        instance: str,
        *,
        owner: str | None = None,
        wait: Duration | None = None,
        idempotency_key: str | None = None,
    ) -> PoolVolumeShape:
        """Attach a volume to an instance, which may be running."""
        return await self._send(_target(name, owner, "attach"), {"instance": instance}, wait, idempotency_key)

    @call
    async def detach(
        self, name: str, *, owner: str | None = None, wait: Duration | None = None, idempotency_key: str | None = None
    ) -> PoolVolumeShape:
        """Detach a volume from its instance. Unmount it in the guest first."""
        return await self._send(_target(name, owner, "detach"), {}, wait, idempotency_key)

    @call
    async def grow(
        self,
        name: str,
        size: Size,
        *,
        owner: str | None = None,
        over_quota: bool = False,
        wait: Duration | None = None,
        idempotency_key: str | None = None,
    ) -> PoolVolumeShape:
        """Give a volume a larger size, also while it is attached."""
        body = {"size_bytes": in_bytes(size), "over_quota": over_quota}
        return await self._send(_target(name, owner, "grow"), body, wait, idempotency_key)

    @call
    async def label(
        self,
        name: str,
        labels: Mapping[str, str] | None = None,
        *,
        title: str | None = None,
        remove: Sequence[str] | None = None,
        replace: bool = False,
        owner: str | None = None,
        idempotency_key: str | None = None,
    ) -> PoolVolumeShape:
        """Change the title, and set or remove labels. With `replace`, all other labels are removed."""
        body = given(title=title, set=labels, remove=remove, replace=replace)
        target = _target(name, owner, "labels")
        return await self._session.once(PoolVolumeShape, target, body, key=idempotency_key, method="PATCH")

    @call
    async def transfer(
        self,
        name: str,
        *,
        to: str,
        owner: str | None = None,
        over_quota: bool = False,
        idempotency_key: str | None = None,
    ) -> PoolVolumeShape:
        """Give a detached volume with its data to another customer. It needs an admin."""
        body = {"owner": to, "over_quota": over_quota}
        return await self._send(_target(name, owner, "transfer"), body, None, idempotency_key)

    @call
    async def delete(self, name: str, *, owner: str | None = None) -> None:
        """Delete a detached volume with its data, if there is one of this name."""
        await self._session.remove(_target(name, owner))

    @listing
    def deleted(self, *, owner: str | None = None) -> AsyncGenerator[DeletedDiskShape]:
        """List the deleted volumes and root disks that storage pools keep for a day."""
        return self._session.pages(DeletedDiskShape, "/v1/deleted-disks", owner=owner)

    @call
    async def undelete(
        self,
        disk_id: str,
        name: str,
        *,
        over_quota: bool = False,
        wait: Duration | None = None,
        idempotency_key: str | None = None,
    ) -> PoolVolumeShape:
        """Bring a deleted disk back as a volume of its last owner."""
        body = {"name": name, "over_quota": over_quota}
        return await self._send(path_of("deleted-disks", disk_id, "undelete"), body, wait, idempotency_key)

    async def _send(self, path: str, body: dict[str, Any], wait: Duration | None, key: str | None) -> PoolVolumeShape:
        """Request a change. With `wait`, poll until it has finished, and raise `ApiError` unless it took effect."""
        wait_ms = in_ms(wait)
        accepted = await self._session.once(PoolVolumeShape, path, body, key=key)
        if wait_ms is None:
            return accepted
        path = _target(accepted.volume_id, accepted.owner)
        volume = await self._session.watch(
            accepted, path, while_=lambda latest: latest.state not in _SETTLED_STATES, within_ms=wait_ms
        )
        if volume.state not in _SETTLED_STATES:
            problem = f"volume {volume.name} is still {volume.state}"
            raise ApiError(f"{problem}: {volume.message}" if volume.message else problem, "timeout")
        if volume.state == "failed":
            raise ApiError(f"volume {volume.name} has failed: {volume.message}", volume.state)
        expected_instance_id = None if accepted.state == "detaching" else accepted.instance_id
        if volume.instance_id != expected_instance_id:
            raise ApiError(f"volume {volume.name} is {volume.state}: a later request has changed it", volume.state)
        return volume


def _target(name: str, owner: str | None, *action: str) -> str:
    return target_of(path_of("volumes", name, *action), {"owner": owner})
