"""Find what a self-service customer could hold without a quota and without a price. See docs/customers/accounts.md.

A price of 0 counts as a price, so a provider who gives something away can say so.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from bettercompute.billing.booking_limits import DEFAULTS, BookingLimits, effective_limits
from bettercompute.billing.plans import Plan
from bettercompute.billing.quotas import Quotas, word_for
from bettercompute.billing.tariff import ANY, GPU
from bettercompute.text.quantities import format_duration

__all__: list[str] = []

# The resources sold besides instances. Each row has the resource's name for messages, the quotas that can limit it
# (one is enough), and its key in the price list.
_EXTRAS: Final = (
    ("volumes", ("disk_bytes",), "volume_gib"),
    ("snapshots", ("snapshots",), "snapshot_gib"),
    ("backups", ("backups",), "backup_gib"),
    ("floating IPv4 addresses", ("floating", "addresses"), "address"),
    ("floating IPv6 prefixes", ("floating",), "ipv6_prefix"),
    ("private networks", ("networks",), "private_network"),
    ("public ports", ("ports",), "port"),
    ("GPUs", ("gpus",), GPU + ANY),
)
_INSTANCE_QUOTAS: Final = ("instances", "vcpus", "memory_bytes", "disk_bytes")


@dataclass(frozen=True, slots=True, kw_only=True)
class Terms:
    """What a customer may order."""

    customer: str
    plans: Sequence[str]
    quotas: Quotas
    """A quota of None is unlimited."""
    booking_limits: BookingLimits


@dataclass(frozen=True, slots=True)
class Loophole:
    """One thing that a customer can hold for free, and the commands that end that."""

    problem: str
    fix: str


def find(
    terms: Terms, *, on_sale: Sequence[Plan], prices: Mapping[str, int], shop_prefixes: tuple[str, ...] = ()
) -> list[Loophole]:
    """Return the loopholes in a customer's terms, given all plans that are on sale and the price list."""
    # A shop (an external billing system) has the customers whose names begin with its prefix. Such a customer without
    # plans cannot order disks itself, so treat its disk quota as 0.
    if not terms.plans and terms.customer.startswith(shop_prefixes):
        terms = replace(terms, quotas={**terms.quotas, "disk_bytes": 0})
    customer_plans = [plan for plan in on_sale if plan.name in terms.plans]
    found = [*_loopholes_in_extras(terms, prices), *_loopholes_in_plans(terms, customer_plans, prices)]
    if terms.quotas["gpus"] != 0:
        found += _loopholes_in_bookings(
            terms, has_plans=bool(customer_plans), sells_gpu_plans=any(plan.gpus for plan in on_sale)
        )
    return [Loophole(f"with self-service, {terms.customer} {loophole.problem}", loophole.fix) for loophole in found]


def _loopholes_in_extras(terms: Terms, prices: Mapping[str, int]) -> Iterator[Loophole]:
    for resource, quota_names, price_key in _EXTRAS:
        if price_key not in prices and all(terms.quotas[name] is None for name in quota_names):
            fix = f"run {_quota_command(terms, quota_names[0])} or {_price_command(price_key)}"
            yield Loophole(f"can hold {resource} without a quota or a price", fix)


def _loopholes_in_plans(terms: Terms, plans: Sequence[Plan], prices: Mapping[str, int]) -> Iterator[Loophole]:
    has_no_quota = all(terms.quotas[name] is None for name in _INSTANCE_QUOTAS)
    unpriced_plans = [plan.name for plan in plans if plan.hourly is None and plan.monthly is None]
    if unpriced_plans and has_no_quota:
        plan_name = unpriced_plans[0]
        fix = f"run {_quota_command(terms, 'instances')} or `better-compute plans set {plan_name} --monthly PRICE`"
        yield Loophole(f"can hold instances of the plan {plan_name} without a quota or a price", fix)
    plans_billing_overage = [
        plan.name for plan in plans if plan.traffic_bytes is not None and not plan.throttle_bits_per_second
    ]
    if plans_billing_overage and "traffic_tb" not in prices:
        plan_name = plans_billing_overage[0]
        fix = f"run {_price_command('traffic_tb')} or `better-compute plans set {plan_name} --throttle RATE`"
        yield Loophole(f"can send any traffic beyond the allowance of the plan {plan_name} for free", fix)
    # No quota counts automatic backups, and they outlive their instance.
    plans_with_backups = [plan.name for plan in plans if plan.backup_plan or plan.optional_backup_plan]
    if plans_with_backups and "backup_gib" not in prices:
        problem = f"can keep the automatic backups of the plan {plans_with_backups[0]} without a quota or a price"
        yield Loophole(problem, f"run {_price_command('backup_gib')}")


def _loopholes_in_bookings(terms: Terms, *, has_plans: bool, sells_gpu_plans: bool) -> Iterator[Loophole]:
    limits = effective_limits(terms.booking_limits)
    if has_plans and terms.quotas["disk_bytes"] is None:
        problem = "can hold any amount of disk in instances that wait for a booking, which cost nothing"
        yield Loophole(problem, f"run {_quota_command(terms, 'disk_bytes')}")
    # The remaining loopholes all need a booking that starts in the future.
    if limits["ahead_ms"] == 0:
        return
    if terms.quotas["gpus"] is None:
        yield Loophole("can book all GPUs ahead, and cancel for free", f"run {_quota_command(terms, 'gpus')}")
    for name, limit_ms in limits.items():
        if limit_ms is None:  # unlimited
            word = name.removesuffix("_ms")  # "ahead" or "length"
            fix = _customer_command(terms, f"--book-{word} DURATION")
            yield Loophole("can book GPUs for years to come, and cancel for free", f"run {fix}")
    # An instance keeps its GPUs indefinitely, so even a short future booking stops those GPUs from being sold with a
    # plan. A provider who has set `ahead_ms` explicitly has accepted that.
    if sells_gpu_plans and "ahead_ms" not in terms.booking_limits:
        ahead = format_duration(DEFAULTS["ahead_ms"] or 0)
        yield Loophole(
            f"can keep GPUs from your plans with GPUs for free, by booking a minute up to {ahead} ahead",
            f"run {_customer_command(terms, '--book-ahead 0')}, or accept it with `--book-ahead {ahead}`",
        )


def _customer_command(terms: Terms, option: str) -> str:
    return f"`better-compute customers set {shlex.quote(terms.customer)} {option}`"


def _quota_command(terms: Terms, name: str) -> str:
    return _customer_command(terms, f"--quota {word_for(name)}={'SIZE' if name.endswith('_bytes') else 'N'}")


def _price_command(key: str) -> str:
    option = "gpu" if key.startswith(GPU) else key.replace("_", "-")
    return f"`better-compute prices set --{option} PRICE`"
