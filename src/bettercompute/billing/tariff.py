"""Which price applies to what, and when. See docs/customers/plans.md.

A *meter* is one billable item of a resource. If it has a `plan_version`, its price comes from that version of the plan.
Otherwise it comes from the *price list* that is in force at the time. A meter's `item` names what is billed:
a plan, a GPU model, a licence, or the pool of a volume.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from types import MappingProxyType
from typing import Final, NamedTuple

from bettercompute.billing.meters import Kind, Meter
from bettercompute.billing.plans import Plan
from bettercompute.capacity import gpus
from bettercompute.protocol import gpu_models

__all__ = ["ANY", "GIB", "GPU", "ITEMS", "MACHINE", "UNPRICED", "Per", "PriceList", "Rate", "Tariff"]

GIB: Final = 1 << 30

ITEMS: Final = (
    "vcpu",
    "memory_gib",
    "disk_gib",
    "volume_gib",
    "snapshot_gib",
    "backup_gib",
    "address",
    "traffic_tb",
    "ipv6_prefix",
    "port",
    "private_network",
)
"""The keys of a price list, besides those that begin with `GPU`, `MACHINE`, `LICENCE` or `POOL_VOLUME`."""
GPU: Final = "gpu:"
MACHINE: Final = "machine:"
LICENCE: Final = "licence:"
POOL_VOLUME: Final = "volume_gib:"
ANY: Final = "*"
"""The model or plan that stands for all without a price of their own."""

_MONTHLY_PRICE_KEYS: Final[Mapping[str, str]] = {
    Kind.SNAPSHOT: "snapshot_gib",
    Kind.BACKUP: "backup_gib",
    Kind.ADDRESS: "address",
    Kind.PREFIX: "ipv6_prefix",
    Kind.PORT: "port",
    Kind.NETWORK: "private_network",
}


class Per(StrEnum):
    """The unit that a price applies to."""

    HOUR = "hour"
    MONTH = "month"
    TB = "TB"


class Rate(NamedTuple):
    """A price in millionths, and the most that it comes to in a month."""

    price: int | None
    per: str
    cap: int | None = None


UNPRICED: Final = Rate(None, "")


class PriceList(NamedTuple):
    """All prices outside plans, from a whole second on."""

    since_ms: int
    prices: Mapping[str, int]
    gpu_price_names: Mapping[str, str] = MappingProxyType({})
    """For a name under which GPUs are billed, the name of their price. Other names get a price by their words."""

    def gpu_price(self, model: str) -> int | None:
        """Return the hourly price of the GPU model that a meter has stored."""
        price = self.prices.get(GPU + self.gpu_price_names[model]) if model in self.gpu_price_names else None
        return gpu_price(model, self.prices) if price is None else price


NO_PRICES: Final = PriceList(0, {})


class Tariff:
    """Every version of the plans and of the price list."""

    def __init__(self, plans: Iterable[Plan], price_lists: Sequence[PriceList]) -> None:
        self._plans = {(plan.name, plan.version): plan for plan in plans}
        self._starts_ms = [price_list.since_ms for price_list in price_lists]
        # No prices apply before the first price list, so item N has the prices after N lists have started.
        self._lists = [NO_PRICES, *price_lists]

    def plan_of(self, meter: Meter) -> Plan | None:
        """Return the plan of an instance. None: it has none, or a restored database has forgotten it."""
        return self._plans.get((meter.item, meter.plan_version))

    def list_at(self, at_ms: int) -> PriceList:
        """Return the price list that is in force at a moment."""
        return self._lists[bisect_right(self._starts_ms, at_ms)]

    def prices_at(self, at_ms: int) -> Mapping[str, int]:
        """Return the prices that are in force at a moment."""
        return self.list_at(at_ms).prices

    def frozen(self, at_ms: int) -> Tariff:
        """Return a tariff in which the prices of one moment apply at all times."""
        return Tariff(self._plans.values(), [self.list_at(at_ms)._replace(since_ms=0)])

    def spans(self, meter: Meter, from_ms: int, until_ms: int) -> Iterator[tuple[int, int, Rate]]:
        """Split a period where the price list changes, and yield the start, the end and the rate of each part."""
        while from_ms < until_ms:
            next_list = bisect_right(self._starts_ms, from_ms)
            end_ms = min(until_ms, self._starts_ms[next_list]) if next_list < len(self._starts_ms) else until_ms
            yield from_ms, end_ms, self.rate(meter, at_ms=from_ms)
            from_ms = end_ms

    def rate(self, meter: Meter, *, at_ms: int) -> Rate:
        """Return the rate of a meter at a moment."""
        prices = self.prices_at(at_ms)
        if meter.kind == Kind.INSTANCE:
            return _rate_of_plan(self.plan_of(meter)) if meter.plan_version else _rate_by_size(meter, prices)
        if meter.kind == Kind.BACKUP_PLAN:
            plan = self.plan_of(meter)
            return _rate(None if plan is None else plan.backups_monthly, Per.MONTH)
        if meter.kind in (Kind.GPU, Kind.BOOKING):
            # GPUs that come with a plan are included in the plan's price.
            return UNPRICED if meter.plan_version else _rate(self.list_at(at_ms).gpu_price(meter.item), Per.HOUR)
        if meter.kind == Kind.MACHINE:
            plan_key = MACHINE + meter.item.casefold()
            plan_prices = (price for key, price in prices.items() if key.casefold() == plan_key)
            return _rate(next(plan_prices, prices.get(MACHINE + ANY)), Per.MONTH)
        if meter.kind == Kind.LICENCE:
            return _rate(prices.get(LICENCE + meter.item), Per.MONTH)
        if meter.kind == Kind.TRAFFIC:
            return _rate(prices.get("traffic_tb"), Per.TB)
        if meter.kind == Kind.VOLUME:
            return _rate(volume_price(meter.item, prices), Per.MONTH)
        return _rate(prices.get(_MONTHLY_PRICE_KEYS[meter.kind]), Per.MONTH)


def volume_price(pool: str, prices: Mapping[str, int]) -> int | None:
    """Return the monthly price of a GiB of volumes in a pool. An empty name stands for the hosts' own disks."""
    return prices.get(POOL_VOLUME + pool, prices.get("volume_gib"))


def _rate(price: int | None, per: Per) -> Rate:
    return UNPRICED if price is None else Rate(price, per)


def _rate_of_plan(plan: Plan | None) -> Rate:
    if plan is None:
        return UNPRICED
    return _rate(plan.monthly, Per.MONTH) if plan.hourly is None else Rate(plan.hourly, Per.HOUR, plan.monthly)


def _rate_by_size(meter: Meter, prices: Mapping[str, int]) -> Rate:
    # The sum is divided by GIB to turn bytes into GiB, so the vCPUs are multiplied by it first.
    sizes = {"vcpu": meter.vcpus * GIB, "memory_gib": meter.memory_bytes, "disk_gib": meter.disk_bytes}
    parts = [prices[key] * size for key, size in sizes.items() if key in prices]
    return Rate(sum(parts) // GIB, Per.MONTH) if parts else UNPRICED


def priced_models(prices: Mapping[str, int]) -> list[str]:
    """Return the names that have a GPU price of their own."""
    return [key.removeprefix(GPU) for key in prices if key.startswith(GPU) and key != GPU + ANY]


def gpu_model_name_for_meter(model: str, prices: Mapping[str, int]) -> str:
    """Return the model name to store in a new GPU meter: `model`, or an alias if that has a more specific price.

    An alias is another name of the same model, such as the name that an earlier release gave it. See `gpu_models`.
    """
    if gpu_models.current_name(model) != model:
        return model  # it was sold under this name by an earlier release
    priced_names = priced_models(prices)
    best_priced_name = gpus.closest_name(model, priced_names)  # considers all aliases of the model
    # `gpu_price` looks only at the stored name, so store an alias by which it finds that same price.
    for alias in gpu_models.names_of(model):
        if gpus.find_most_specific_name(alias, priced_names) == best_priced_name:
            return alias
    return best_priced_name or model


def gpu_model_name_for_booking(model: str, prices: Mapping[str, int], *, billed: Collection[str]) -> str:
    """Return the model name to store with a booking's GPU. A name that it is `billed` under stays, with its price."""
    billed_names = (name for name in gpu_models.names_of(model) if name in billed)
    return next(billed_names, None) or gpu_model_name_for_meter(model, prices)


def gpu_price(model: str, prices: Mapping[str, int]) -> int | None:
    """Return the hourly price that the words of a GPU model's name match.

    Aliases are not considered, so that a release with new aliases cannot change a running bill.
    """
    return prices.get(GPU + (gpus.find_most_specific_name(model, priced_models(prices)) or ANY))
