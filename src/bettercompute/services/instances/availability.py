"""Which plans are sold in which location, and which are sold out. See docs/customers/locations.md."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from bettercompute.billing.plans import Plan
from bettercompute.capacity import placement
from bettercompute.capacity.locations import SITE_KEY
from bettercompute.capacity.placement import Demand
from bettercompute.capacity.room import Host
from bettercompute.delivery.selectors import Requirement
from bettercompute.errors import Refused
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import creation
from bettercompute.services.network import networks
from bettercompute.services.storage import disks
from bettercompute.store import capacity, catalog, sites
from bettercompute.store.database import CachedReads, Database, Queries

__all__: list[str] = []

# The cache's lifetime is about 40 times as long as computing the offers takes. So polling customers use at most a
# fortieth of a CPU core.
_CACHE_MS_PER_100_HOSTS: Final = 200


@dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """What is sold in one site."""

    site: str
    title: str
    plans: list[str] = field(default_factory=list)
    sold_out: list[str] = field(default_factory=list)
    """Those of `plans` that no host there can take now."""
    hosts: int = 0


class OfferCache:
    """The offers of all plans, shared by all customers of one API process, because making them reads every host."""

    def __init__(self, context: ServiceContext) -> None:
        self._context = context
        self._lock = asyncio.Lock()
        self._cached_offers: list[Offer] = []
        self._stale_at_ms: int | None = None

    async def read(self) -> list[Offer]:
        """Return the offers, which in a large fleet may be some seconds old."""
        database, clock = self._context.database, self._context.world.clock
        async with self._lock:
            if self._stale_at_ms is None or clock.monotonic_ms() >= self._stale_at_ms:
                self._cached_offers = await offers(database, await catalog.plans(database))
                host_count = sum(offer.hosts for offer in self._cached_offers)
                lifetime_ms = host_count // 100 * _CACHE_MS_PER_100_HOSTS  # below 100 hosts, nothing is cached
                self._stale_at_ms = clock.monotonic_ms() + lifetime_ms
            return self._cached_offers


async def offers(database: Database, plans: Sequence[Plan], *, scope: Sequence[Requirement] = ()) -> list[Offer]:
    """Return an offer for each site, sorted by site, that says which of `plans` it sells.

    A site is listed if it has an enabled host whose labels match `scope`. Without a scope, so is any site with a title.
    """
    reads = CachedReads(database)  # many plans share a few networks and pools
    demands = await _demands_of_orderable_plans(reads, plans)
    network_names = {plan.network for plan, _ in demands}
    exhausted_networks = {name for name in network_names if await networks.why_exhausted(reads, name)}
    plans_with_full_pool = {plan.name for plan in plans if plan.pool and not await _has_space(reads, plan)}
    by_site = await _hosts_by_site(database, [demand for _, demand in demands], scope)
    titles = await sites.titles(database)
    listed_sites = sorted(by_site.keys() if scope else by_site.keys() | titles.keys())
    found = {
        site: Offer(site=site, title=titles.get(site, site), hosts=len(by_site.get(site, ()))) for site in listed_sites
    }
    for plan, demand in demands:
        await asyncio.sleep(0)  # let other tasks run: a sold-out plan is slow, because it is tried on every host
        is_sold_out_everywhere = plan.network in exhausted_networks or plan.name in plans_with_full_pool
        for site, hosts in by_site.items():
            if plan.sites and site not in plan.sites:
                continue
            eligible = [host for host in hosts if _is_eligible(host, demand)]
            if not eligible:
                continue
            found[site].plans.append(plan.name)
            if is_sold_out_everywhere or not placement.fits_on_any_host(eligible, demand):
                found[site].sold_out.append(plan.name)
    return list(found.values())


async def _demands_of_orderable_plans(queries: Queries, plans: Sequence[Plan]) -> list[tuple[Plan, Demand]]:
    """Return each plan with what it requires of a host. Skip plans that nobody can order, as with a removed network."""
    demands = []
    for plan in plans:
        with contextlib.suppress(Refused):
            demands.append((plan, await creation.demand_of_plan(queries, plan)))
    return demands


async def _has_space(queries: Queries, plan: Plan) -> bool:
    try:
        await disks.check_space(queries, plan.pool, plan.disk_bytes)
    except Refused:
        return False
    return True


async def _hosts_by_site(
    queries: Queries, demands: Sequence[Demand], scope: Sequence[Requirement]
) -> dict[str, list[Host]]:
    """Return the enabled hosts in `scope`, with only the labels and devices that these demands need."""
    label_keys = {
        SITE_KEY,
        *(requirement.key for requirement in scope),
        *(key for demand in demands for key in demand.label_keys),
    }
    node_ids, _ = await capacity.node_ids(queries)
    with_gpus = any(demand.gpus for demand in demands)
    hosts = await capacity.hosts(queries, node_ids=node_ids, label_keys=label_keys, with_gpus=with_gpus)
    if with_gpus:
        await room.add_sold_devices(queries, hosts)
    by_site = defaultdict(list)
    for host in hosts:
        if host.enabled and placement.meets(host, scope):
            by_site[host.labels[SITE_KEY]].append(host)
    return by_site


def _is_eligible(host: Host, demand: Demand) -> bool:
    """Return whether a host is meant for a plan, even if it is full or offline."""
    label_requirements = (*demand.selector, *demand.network)  # a network selects its hosts by their labels too
    return placement.meets(host, label_requirements) and bool(host.devices or not demand.gpus)
