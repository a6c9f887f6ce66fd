"""Which instances a shop bills, and what it has sold with them. See docs/customers/shop.md.

A shop invoices its own prices, and does not learn of a change that a customer makes here.

A *client* is a customer who buys each instance in a shop. A *cloud account* also belongs to a shop, but pays by usage.
*Extras* are what an order has besides its plan, such as IP addresses or disk space. An instance is *left over* if a
migration or a recovery has left it behind, and `left_by` is then the id of the original.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from bettercompute.billing.charges import day_at
from bettercompute.billing.meters import Kind, meters_of
from bettercompute.billing.quotas import Holding
from bettercompute.errors import Refused
from bettercompute.protocol.messages import INSTANCE_STATE_DELETED, InstanceSpec
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.store import controller_runs, covers, instances
from bettercompute.store import shop_orders as stored
from bettercompute.store.customers import Customer
from bettercompute.store.database import Queries
from bettercompute.vms.changes import Settings
from bettercompute.vms.images import licences
from bettercompute.vms.network import floating

__all__: list[str] = []

BY_QUOTA: Final = (Kind.SNAPSHOT, Kind.PORT)
"""What a customer may add to an instance that a shop bills. The quotas for these are 0 until staff grant them."""
_WORDS: Final[dict[str, str]] = {Kind.INSTANCE: "plan", Kind.BACKUP_PLAN: "automatic backups", Kind.VOLUME: "volumes"}


async def billed_among(queries: Queries, entries: Sequence[InstanceSpec]) -> set[str]:
    """Return the ids of the instances that a shop bills.

    If a spec does not set `shop.billed`, the instance counts as billed if it has an order reference and belongs to a
    shop's client. That applies to imported and transferred instances, and to those created by 0.4.0.
    """
    unmarked = [spec for spec in entries if spec.reference and spec.owner and not spec.shop.HasField("billed")]
    clients = await _clients_among(queries, {spec.owner for spec in unmarked})
    found = {spec.instance_id for spec in unmarked if spec.owner in clients}
    return found | {spec.instance_id for spec in entries if spec.shop.billed}


async def _clients_among(queries: Queries, owners: set[str]) -> set[str]:
    """Return the owners who buy each instance in a shop. A cloud account pays by usage for whatever it holds."""
    prefixes = await stored.list_customer_name_prefixes(queries) if owners else ()
    of_shops = {owner for owner in owners if owner.startswith(prefixes)}
    return of_shops.difference(await covers.get_cloud_account_references(queries, of_shops))


async def is_billed(queries: Queries, entry: InstanceSpec) -> bool:
    """Return whether a shop bills an instance. For a left-over instance, the original decides."""
    if not (entry.left_over and entry.left_by):
        return bool(await billed_among(queries, [entry]))
    origin = await instances.get(queries, entry.left_by)
    if origin is None or origin.entry.owner != entry.owner:  # its order is gone, so only the account can tell
        return bool(entry.owner and await _clients_among(queries, {entry.owner}))
    return bool(await billed_among(queries, [origin.entry]))


async def exclude_shop_sold_gpus(queries: Queries, entry: InstanceSpec, more: Holding, *, is_shop: bool) -> Holding:
    """Return the quota usage `more` without the GPUs of a plan that a shop has sold.

    These GPUs are paid for, and a new client's quota allows none.
    """
    if more.gpus > 0 and entry.plan and (is_shop or await billed_among(queries, [entry])):
        return more._replace(gpus=0)
    return more


async def with_traffic_reset_today(queries: Queries, asked: Settings) -> Settings:
    """Return a shop's order with today as the day of its traffic reset, since a shop's month begins with the order."""
    if asked.traffic_reset_day is not None or asked.shop_billed is False:
        return asked
    return replace(asked, traffic_reset_day=day_at(await controller_runs.now_ms(queries)).day)


def describe_billable_change(before: InstanceSpec, after: InstanceSpec) -> str:
    """Return what a change does that a shop would have to invoice, as in "cannot ...". Empty: nothing."""
    if before.left_over:
        return "" if after.left_over else "run beside the instance that has replaced it"
    if after.state == INSTANCE_STATE_DELETED and before.state != INSTANCE_STATE_DELETED:
        return "be deleted"
    # `of_backup` returns all licences that the instance uses, on either disk during a rebuild.
    if unsold := sorted(set(licences.of_backup(after)).difference(licences.installable(before))):
        return f"get the licence {unsold[0]}"
    changed_meters = meters_of(before, gpu_model="").symmetric_difference(meters_of(after, gpu_model=""))
    changed_kinds = {meter.kind for meter in changed_meters} - {*BY_QUOTA, Kind.LICENCE}
    kind = next((kind for kind in Kind if kind in changed_kinds), None)  # of several, always name the same one
    return "" if kind is None else f"change its {_WORDS.get(kind, kind)}"


def extras_of(entry: InstanceSpec) -> dict[str, int]:
    """Return the amount of each extra, by the name of its field in the request."""
    return {
        "extra_addresses": len(floating.list_ordered_addresses(entry)),
        "extra_disk_bytes": entry.shop.extra_disk_bytes,
        "extra_traffic_bytes": entry.shop.extra_traffic_bytes,
        "included_snapshots": entry.shop.included_snapshots,
        "included_backups": entry.shop.included_backups,
    }


def provider_extras_of(entry: InstanceSpec) -> dict[str, int]:
    """Return how much of each extra the provider has added."""
    return {name: min(getattr(entry.shop.provider_extras, name), total) for name, total in extras_of(entry).items()}


def note_who_changed_extras(entry: InstanceSpec, *, before: Mapping[str, int], is_provider: bool) -> None:
    """Track how much of each extra the shop has sold, and how much the provider has added beyond that.

    The sold amount is remembered when staff remove an extra. If they add it back, as when they swap an IP address, it
    counts as sold again, and still ends when the customer cancels that option in the shop.

    Example: the shop sells 2 IP addresses (sold 2, provider 0). Staff remove one (still 2 and 0), and then add two
    (2 and 1).
    """
    terms = entry.shop
    for name, total in extras_of(entry).items():
        if total == before[name]:
            continue
        former_from_provider = min(getattr(terms.provider_extras, name), before[name])
        if is_provider:  # staff do not change what was sold
            sold = max(getattr(terms.sold_extras, name), before[name] - former_from_provider)
        else:  # the shop has sold all that the provider has not added
            sold = max(total - former_from_provider, 0)
        for amounts, amount in ((terms.sold_extras, sold), (terms.provider_extras, max(total - sold, 0))):
            if amount != getattr(amounts, name):  # even assigning 0 would make the protobuf message present
                setattr(amounts, name, amount)


def note_who_suspended(entry: InstanceSpec, *, suspended: bool | None, is_provider: bool) -> None:
    """Record whether the provider has suspended an order's instance, so that its shop can tell that from its own."""
    if suspended is False and entry.shop.provider_suspended:
        entry.shop.provider_suspended = False
    elif suspended and is_provider and entry.reference:
        entry.shop.provider_suspended = True


def sell_licences(entry: InstanceSpec, names: Sequence[str]) -> None:
    """Replace the licences that a shop bills. One that the instance still uses is an extra from now on."""
    if set(licences.list_sold(entry)) != set(names):
        licences.record_sold(entry, names)


def check_licences_ended(entry: InstanceSpec, *, formerly_sold: Sequence[str]) -> None:
    """Refuse an instance that uses a licence which its order has ended. Licences added by staff do not count."""
    in_use = set(licences.of_backup(entry))
    no_longer_sold = set(formerly_sold).difference(licences.list_sold(entry))
    if used := sorted(in_use & no_longer_sold):
        problem = f"instance {entry.name} still uses the licence {used[0]}, which the ordered image lacks"
        fix = "first reinstall it with a system that needs no such licence"
        raise conflict(Code.IN_USE, problem, fix, customer_fix=fix)


async def check_may_buy_storage(queries: Queries, customer: Customer | None, entry: InstanceSpec | None) -> None:
    """Refuse more volume space if a shop bills the instance, or if the customer can order only in a shop."""
    if entry is not None and await is_billed(queries, entry):
        raise refusal(f"instance {entry.name}", "change its volumes")
    # `customer.plans` are the plans that it may order here. A shop's customers are known by their name prefix.
    if customer is not None and not customer.plans:
        shop_prefixes = await stored.list_customer_name_prefixes(queries)
        if customer.name.startswith(shop_prefixes):
            raise refusal("your account", "get more storage")


def refusal(subject: str, change: str) -> Refused:
    """Return the refusal of a customer's change."""
    problem = f"{subject} is billed by the shop, so it cannot {change} here"
    return refuse(Reason.ACCESS_DENIED, problem, code=Code.SHOP_ONLY, fix="do that in the shop, or contact support")
