"""`client.clusters`: create and delete the VMs for a booking, which is a reservation of GPUs on several nodes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from bettercompute.client.api_error import ApiError
from bettercompute.client.area import Area, call
from bettercompute.client.session import Transport, given, path_of
from bettercompute.client.units import Duration, Size, in_base64, in_bytes, in_ms
from bettercompute.models.clusters import ClusterShape

__all__ = ["Clusters"]


class Clusters(Area[Transport]):
    """An instance on each node of a booking, on one private network. A booking has one cluster at most."""

    @call
    async def create(
        self,
        /,
        booking_id: str,
        *,
        name: str,
        image: str,
        memory: Size | None = None,
        disk: Size | None = None,
        ssh_keys: Sequence[str] | None = None,
        user_data: str | bytes | None = None,
        wait: Duration | None = None,
        idempotency_key: str | None = None,
        **fields: Any,
    ) -> ClusterShape:
        """Create all instances or none. `fields` are other fields of `ClusterRequest`.

        With `wait`, it returns when the cluster is `ready`, or at once if it is `waiting` for its booking. Otherwise
        the error's `reason` is `failed` or `timeout`. Calling this for a cluster that is already `ready` recreates its
        deleted instances; `wait` does not wait for the recreated instances.
        """
        wait_ms = in_ms(wait)
        path = _path(booking_id)
        body = given(name=name, image=image, ssh_keys=ssh_keys, user_data=in_base64(user_data), **fields)
        body |= given(memory_bytes=in_bytes(memory), disk_bytes=in_bytes(disk))
        cluster = await self._session.once(ClusterShape, path, body, key=idempotency_key)
        if wait_ms is None:
            return cluster
        path = _path(cluster.booking_id)
        cluster = await self._session.watch(
            cluster, path, while_=lambda latest: latest.state == "creating", within_ms=wait_ms
        )
        if cluster.state in {"ready", "waiting"}:
            return cluster
        problem = f"cluster {cluster.name} is {cluster.state}, not ready: {cluster.message or cluster.reason}"
        raise ApiError(problem.rstrip(": "), "timeout" if cluster.state == "creating" else cluster.state)

    @call
    async def get(self, booking_id: str) -> ClusterShape:
        """Return a booking's cluster with its instances."""
        return await self._session.get(ClusterShape, _path(booking_id))

    @call
    async def delete(self, booking_id: str) -> None:
        """Delete the instances and the network of a booking's cluster, if it has one."""
        await self._session.remove(_path(booking_id))


def _path(booking_id: str) -> str:
    return path_of("bookings", booking_id, "cluster")
