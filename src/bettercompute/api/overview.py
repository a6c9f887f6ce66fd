"""`/v1/overview`: what is sold and what is free, for the front page of the console."""

from __future__ import annotations

import asyncio
from typing import Final

from fastapi import APIRouter, Request
from pydantic import Field

from bettercompute.api import callers
from bettercompute.api.context import ApiContext, Context
from bettercompute.models.model import Model
from bettercompute.services import termination
from bettercompute.store import fleet_metrics, overview
from bettercompute.store.database import Queries

__all__ = ["router"]

# An overview is cached for this multiple of the time that it took to compute. So however many consoles poll it, a
# process spends at most a twentieth of its time on it.
_AGE_PER_READ: Final = 20
# The most names in each list of `Troubles`.
_NAMED_MAX: Final = 100

router = APIRouter(prefix="/v1", tags=["capacity"])


class RoomSums(Model):
    """Capacity on all hosts together."""

    vcpus: int = 0
    """Virtual CPUs."""
    memory_bytes: int = 0
    """Memory."""
    disk_bytes: int = 0
    """Space for disks."""
    gpus: int = 0
    """GPUs and MIG parts."""


class Troubles(Model):
    """What needs a person. Each list has the first hundred names."""

    hosts_offline: list[str] = Field(default_factory=list)
    """The nodes that are offline, and have instances or active bookings."""
    hosts_failing_check: list[str] = Field(default_factory=list)
    """The hosts whose `last_check` has failed."""
    machines_failing_check: list[str] = Field(default_factory=list)
    """The machines that have failed their hardware check, unless that was cleared."""
    customers_at_limit: list[str] = Field(default_factory=list)
    """The customers who have reached their spending limit."""
    terminations_stuck: list[str] = Field(default_factory=list)
    """The customers whose termination is held or overdue."""


class Overview(Model):
    """The installation in a few numbers. In a large fleet they may be half a minute old."""

    nodes: int
    """All nodes."""
    nodes_away: int
    """Those that are disconnected or unreachable."""
    hosts: int
    """The nodes that are enabled and connected."""
    images: int
    """The images that instances can be made from, without backups."""
    instances: dict[str, int]
    """How many instances are in each state."""
    bookings_active: int
    """The bookings that have their GPUs."""
    bookings_ahead: int
    """The bookings that have not got them yet."""
    machines: int
    """All physical machines."""
    machines_rented: int
    """Those that have a customer."""
    machines_free: int
    """Those that are inspected or wiped, have none, and have not failed their check."""
    sold: RoomSums
    """What instances and bookings hold now."""
    free: RoomSums
    """What nobody holds now on `hosts`. Later bookings may count on it."""
    troubles: Troubles = Field(default_factory=Troubles)
    """What needs a person, besides failed instances, `/v1/order-changes` and the findings of `/v1/doctor`."""


async def _troubles(queries: Queries) -> Troubles:
    stuck = sorted(await termination.list_overdue_customers(queries))[:_NAMED_MAX]
    return Troubles(terminations_stuck=stuck, **await overview.list_needing_attention(queries, named_max=_NAMED_MAX))


class _OverviewCache:
    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._cached: Overview | None = None
        self._stale_at_ms = 0

    async def read(self, context: ApiContext) -> Overview:
        database, clock = context.database, context.world.clock
        async with self._lock:
            if self._cached is None or clock.monotonic_ms() >= self._stale_at_ms:
                began_ms = clock.monotonic_ms()
                (host_count, free), counts, instances, sold, troubles = await asyncio.gather(
                    overview.free(database),
                    overview.counts(database),
                    fleet_metrics.instances(database),
                    overview.sold(database),
                    _troubles(database),
                )
                self._cached = Overview(
                    hosts=host_count,
                    instances=instances,
                    sold=RoomSums(**sold),
                    free=RoomSums(**free),
                    troubles=troubles,
                    **counts,
                )
                self._stale_at_ms = began_ms + _AGE_PER_READ * (clock.monotonic_ms() - began_ms)
            return self._cached


@router.get("/overview")
async def get_overview(request: Request, context: Context, _: callers.Viewer) -> Overview:
    """Count what is sold and what is free: instances, GPUs and machines."""
    if not hasattr(request.app.state, "overview"):
        request.app.state.overview = _OverviewCache()
    cache: _OverviewCache = request.app.state.overview
    return await cache.read(context)
