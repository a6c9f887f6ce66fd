"""`client.capacity`: manage the hosts on which instances and GPU bookings are placed.

A node is a host once it is *enabled*. A *check* tests a host with real VMs. The caller drives it, and holds a lease
on it, so that an abandoned check expires.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from typing import Any

from bettercompute.client.area import Area, call, listing
from bettercompute.client.session import Transport, given, parse, path_of, target_of
from bettercompute.models.addresses import PortRangeShape
from bettercompute.models.capacity import (
    CapacityShape,
    ChangedGpus,
    ChangedHosts,
    CheckLeaseShape,
    CpuModels,
    PlacementPreview,
)
from bettercompute.models.instances import InstanceShape
from bettercompute.models.moves import DrainShape

__all__ = ["Capacity"]


class Capacity(Area[Transport]):
    """The hosts of instances and bookings."""

    @listing
    def list(self) -> AsyncGenerator[CapacityShape]:
        """List the nodes that are or were enabled."""
        return self._session.pages(CapacityShape, "/v1/capacity", limit=500)

    @call
    async def get(self, node_id: str) -> CapacityShape:
        """Return the total and free capacity of a node."""
        return await self._session.get(CapacityShape, path_of("capacity", node_id))

    @call
    async def preview(self, /, **fields: Any) -> PlacementPreview:
        """Say where an instance or a booking would go. `fields` are the fields of `PreviewRequest`."""
        return parse(PlacementPreview, await self._session.send("POST", "/v1/capacity/preview", fields, safe=True))

    @call
    async def enable(
        self, /, node_ids: Sequence[str] | None = None, *, idempotency_key: str | None = None, **fields: Any
    ) -> ChangedHosts:
        """Let nodes take instances and bookings. `fields` are other fields of `EnableRequest`."""
        body = given(node_ids=node_ids, **fields)
        return await self._session.once(ChangedHosts, "/v1/capacity/enable", body, key=idempotency_key)

    @call
    async def disable(
        self, node_ids: Sequence[str] | None = None, *, selector: str | None = None, idempotency_key: str | None = None
    ) -> ChangedHosts:
        """Sell nothing new on nodes. Active bookings still get their instances."""
        body = given(node_ids=node_ids, selector=selector)
        return await self._session.once(ChangedHosts, "/v1/capacity/disable", body, key=idempotency_key)

    @call
    async def cpu_model(
        self, /, model: str | None = None, *, idempotency_key: str | None = None, **fields: Any
    ) -> CpuModels:
        """Set the CPU model for the VMs of some hosts, or without `model` list the models.

        `fields` choose the hosts: `node_ids` or `selector`.
        """
        body = given(model=model, **fields)
        return await self._session.once(CpuModels, "/v1/capacity/cpu-model", body, key=idempotency_key)

    @call
    async def ports(self, node_id: str) -> PortRangeShape:
        """Return the range of ports that a host forwards to VMs behind NAT."""
        return await self._session.get(PortRangeShape, path_of("capacity", node_id, "ports"))

    @call
    async def set_ports(
        self, node_id: str, *, address: str, first: int, last: int, idempotency_key: str | None = None
    ) -> PortRangeShape:
        """Set the range of ports that a host forwards to VMs behind NAT from now on."""
        body = {"address": address, "range": f"{first}-{last}"}
        return await self._session.once(
            PortRangeShape, path_of("capacity", node_id, "ports"), body, key=idempotency_key
        )

    @call
    async def remove_ports(self, node_id: str) -> None:
        """Stop a host from allocating ports to VMs behind NAT."""
        await self._session.remove(path_of("capacity", node_id, "ports"))

    @call
    async def enable_gpus(
        self, node_id: str, gpus: Sequence[str], *, idempotency_key: str | None = None
    ) -> ChangedGpus:
        """Return GPUs to service, by their PCI addresses or UUIDs."""
        path = path_of("capacity", node_id, "gpus", "enable")
        return await self._session.once(ChangedGpus, path, {"gpus": gpus}, key=idempotency_key)

    @call
    async def disable_gpus(
        self, node_id: str, gpus: Sequence[str], *, why: str, idempotency_key: str | None = None
    ) -> ChangedGpus:
        """Take GPUs out of service."""
        path = path_of("capacity", node_id, "gpus", "disable")
        return await self._session.once(ChangedGpus, path, {"gpus": gpus, "why": why}, key=idempotency_key)

    @call
    async def drain(
        self, /, node_id: str, *, skip_store_check: bool = False, idempotency_key: str | None = None, **fields: Any
    ) -> DrainShape:
        """Disable a host, and migrate its instances away. `fields` are other fields of `DrainRequest`."""
        target = target_of("/v1/capacity/drain", {"skip_store_check": skip_store_check or None})
        return await self._session.once(DrainShape, target, given(node_id=node_id, **fields), key=idempotency_key)

    @call
    async def get_drain(self, node_id: str, *, forecast: bool | None = None) -> DrainShape:
        """Return how far the drain of a host has got. To poll, pass `forecast=False`: it skips the planning."""
        return await self._session.get(DrainShape, path_of("capacity", node_id, "drain"), forecast=forecast)

    @call
    async def begin_check(self, node_id: str, *, idempotency_key: str | None = None) -> CheckLeaseShape:
        """Begin a full check of a host. It ends by itself unless `update_check` renews its lease."""
        return await self._session.once(
            CheckLeaseShape, path_of("capacity", node_id, "checks"), {}, key=idempotency_key
        )

    @call
    async def update_check(self, /, node_id: str, check_id: str, **fields: Any) -> CheckLeaseShape:
        """Renew the lease of a check, or end it. `fields` are the fields of `CheckChange`."""
        path = path_of("capacity", node_id, "checks", check_id)
        return parse(CheckLeaseShape, await self._session.send("PATCH", path, fields, safe=True))

    @call
    async def create_check_instance(
        self, /, node_id: str, check_id: str, *, idempotency_key: str | None = None, **fields: Any
    ) -> InstanceShape:
        """Create the unbilled test VM of a check. `fields` are the fields of `CheckInstanceRequest`."""
        path = path_of("capacity", node_id, "checks", check_id, "instances")
        return await self._session.once(InstanceShape, path, fields, key=idempotency_key)

    @call
    async def declare_lost(self, node_id: str, *, why: str, idempotency_key: str | None = None) -> CapacityShape:
        """Declare a host destroyed, so that its instances and bookings can be recovered elsewhere."""
        path = path_of("capacity", node_id, "lost")
        return await self._session.once(CapacityShape, path, {"why": why}, key=idempotency_key)
