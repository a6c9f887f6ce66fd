"""Store customers and count their resources. Lock a customer's row before checking its quotas.

An *owner* is the customer name on a resource or token; it need not have a customer record. A *shop* is an external
billing system. A customer's *terms* are the plans that it may order, its quotas and its booking limits.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date
from enum import StrEnum
from typing import Any, Final

from bettercompute.billing.booking_limits import BookingLimits
from bettercompute.billing.loopholes import Terms
from bettercompute.billing.quotas import DEFAULTS, Holding, Quotas
from bettercompute.billing.spending import SUSPENDER
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.store import instance_workflows
from bettercompute.store.database import Queries, Row, Transaction

__all__ = [
    "Customer",
    "CustomerState",
    "belongings",
    "delete",
    "drop_plan",
    "find",
    "holding",
    "insert",
    "is_suspended",
    "lock",
    "not_off",
    "out_of_step",
    "page",
    "set_state",
    "set_terms",
    "settle",
    "spellings",
    "standing",
    "unsettled",
    "was_counted",
]

TERMINATOR: Final = "termination/"
"""The prefix of the actor's name when staff terminate an account. Unlike a suspension, this lets its backups expire."""


class CustomerState(StrEnum):
    """Whether a customer may act."""

    ACTIVE = "active"
    SUSPENDED = "suspended"
    REMOVED = "removed"


@dataclass(frozen=True, slots=True, kw_only=True)
class Customer:
    """The record of an owner."""

    name: str
    state: CustomerState
    state_since_ms: int
    state_by: str
    """Who has set the state. `SUSPENDER`: its spending limit."""
    why: str
    """The explanation that was given for the state."""
    unsettled: bool
    """Some of its instances may not have been suspended or resumed to match its state yet."""
    plans: Sequence[str]
    """The plans that it may order itself."""
    quotas: Quotas
    created_at_ms: int
    booking_limits: BookingLimits = field(default_factory=dict)
    """Only the limits that the provider has set."""
    title: str = ""
    reference: str = ""
    """A shop's name for the order, if it sells the account as a whole."""
    lists_region: bool = False
    """OpenStack's API lists its region as a zone, because it was added by release 0.4.0 or earlier."""
    kept_region: str = ""
    """Its region in OpenStack's API. Empty: the configured one."""
    spending_limit: int | None = None
    """The most that a month may cost, in millionths of the currency. None: no limit."""
    suspend_at_limit: bool = False
    spending_percent: int = 0
    """The highest threshold, in percent of `spending_limit`, that it has reached in `spending_month`, or 0."""
    spending_month: date | None = None
    shop_client: str = ""
    """The shop's id of the client who has this account."""
    shop_suspender: str = ""
    """The shop token that has suspended the customer. It is kept while a suspension by the provider overrides it."""
    shop_terminated: bool = False
    """Its shop has ended the service. That stays true if the provider resumes the account."""

    @property
    def is_suspended_by_limit(self) -> bool:
        """Return whether only its spending limit keeps it suspended."""
        return (self.state, self.state_by) == (CustomerState.SUSPENDED, SUSPENDER)

    @property
    def is_terminated(self) -> bool:
        """Return whether a termination, by the provider or by its shop, keeps it suspended."""
        is_by_shop = self.shop_terminated and bool(self.shop_suspender)
        return self.state is CustomerState.SUSPENDED and (is_by_shop or self.state_by.startswith(TERMINATOR))

    @property
    def is_at_limit(self) -> bool:
        """Return whether it has reached its spending limit."""
        return self.spending_percent >= 100

    @property
    def terms(self) -> Terms:
        """Return what it may order."""
        return Terms(customer=self.name, plans=self.plans, quotas=self.quotas, booking_limits=self.booking_limits)


async def insert(
    transaction: Transaction, name: str, *, plans: Sequence[str], quotas: Quotas, added_by: str, reference: str = ""
) -> bool:
    """Store a customer. False: the name is taken, ignoring case."""
    terms = {"plans": list(plans), "quotas": json.dumps(quotas)}
    return bool(await transaction.fetch("customers.insert", name=name, added_by=added_by, reference=reference, **terms))


async def terminating(queries: Queries, names: Sequence[str]) -> list[str]:
    """Return those of these customers whose termination workflow is running, and is not on hold (has no `reason`)."""
    subjects = {f"customer/{name}": name for name in names}
    found = await instance_workflows.latest_of(queries, list(subjects), workflow_type="termination")
    return [
        subjects[key]
        for key, workflow in found.items()
        if workflow.state is WorkflowState.RUNNING and not workflow.reason
    ]


async def expire_backups(transaction: Transaction, name: str, *, days: int) -> None:
    """Set an expiry on the backups of a customer's present and former instances. It applies once they are deleted."""
    await transaction.execute("customers.expire_backups", name=name, days=days)


async def find(queries: Queries, name: str) -> Customer | None:
    """Return the customer with this name, ignoring case, even if it was removed."""
    return next(map(_customer, await queries.fetch("customers.find", name=name)), None)


async def lock(transaction: Transaction, name: str) -> Customer | None:
    """Like `find`, and wait for the customer's other requests."""
    return next(map(_customer, await transaction.fetch("customers.lock", name=name)), None)


async def is_suspended(queries: Queries, owner: str) -> bool:
    """Return whether a customer with exactly this name exists and is suspended."""
    found = await find(queries, owner) if owner else None
    return found is not None and (found.name, found.state) == (owner, CustomerState.SUSPENDED)


async def page(
    queries: Queries, *, after: str, page_size: int, prefix: str = "", search: str = "", names: Sequence[str] = ()
) -> list[Customer]:
    """Return the next customers that are not removed, ordered by name.

    The name must begin with `prefix`, and the name or title must contain `search`. If `names` is given, the name must
    also be one of these.
    """
    rows = await queries.fetch(
        "customers.page", after=after, prefix=prefix, search=search, names=list(names), page_size=page_size
    )
    return list(map(_customer, rows))


async def set_terms(transaction: Transaction, name: str, *, plans: Sequence[str], quotas: Quotas) -> None:
    """Replace a customer's plans and quotas."""
    await transaction.execute("customers.set_terms", name=name, plans=list(plans), quotas=json.dumps(quotas))


async def set_title(transaction: Transaction, name: str, title: str) -> None:
    """Replace the name by which people know a customer."""
    await transaction.execute("customers.set_title", name=name, title=title)


async def set_shop_fields(transaction: Transaction, customer: Customer) -> None:
    """Store a customer's `shop_client`, `shop_suspender` and `shop_terminated`."""
    await transaction.execute(
        "customers.set_shop_facts",
        name=customer.name,
        client=customer.shop_client,
        suspender=customer.shop_suspender,
        terminated=customer.shop_terminated,
    )


async def set_booking_limits(transaction: Transaction, name: str, limits: BookingLimits) -> None:
    """Replace the limits of a customer's own bookings."""
    await transaction.execute("customers.set_booking_limits", name=name, limits=json.dumps(limits))


async def set_spending_limit(transaction: Transaction, customer: Customer) -> None:
    """Store a customer's spending limit, and whether that suspends it."""
    terms = {"spending_limit": customer.spending_limit, "suspend_at_limit": customer.suspend_at_limit}
    await transaction.execute("customers.set_spending_limit", name=customer.name, **terms)


async def set_spending(
    transaction: Transaction, name: str, *, percent: int, month: date, due_at_ms: int | None
) -> None:
    """Store how much of its limit a customer has reached, and when to check its spending again."""
    await transaction.execute("customers.set_spending", name=name, percent=percent, month=month, due_at_ms=due_at_ms)


async def spending_due(queries: Queries, *, page_size: int) -> list[str]:
    """Return the customers whose cost is due to be compared with their limit, the longest waiting first."""
    return [row["name"] for row in await queries.fetch("customers.spending_due", page_size=page_size)]


async def self_service_terms(queries: Queries) -> list[tuple[Terms, int]]:
    """Return the different terms of the customers who can order themselves, each with how many customers have them."""
    return [
        (Terms(customer=row["name"], plans=row["plans"], **_limits(row)), row["customers"])
        for row in await queries.fetch("customers.self_service_terms")
    ]


async def set_state(transaction: Transaction, name: str, state: CustomerState, *, changed_by: str, why: str) -> None:
    """Set a customer's state. Its instances must then be suspended or resumed to match."""
    await transaction.execute("customers.set_state", name=name, state=state, changed_by=changed_by, why=why)


async def was_counted(queries: Queries, name: str) -> bool:
    """Return whether an owner has a history: in the ledger, or as an instance or a booking."""
    [row] = await queries.fetch("customers.was_counted", name=name)
    return bool(row["was_counted"])


async def set_region(queries: Queries, region: str) -> None:
    """Store the OpenStack region of new customers.

    Existing customers keep their region, because a change would make Terraform replace their servers.
    """
    await queries.execute("customers.set_region", region=region)


async def delete(transaction: Transaction, name: str) -> None:
    """Delete a customer's row, which frees its name, and take that name from its former tokens."""
    await transaction.execute("customers.disown_tokens", name=name)
    await transaction.execute("customers.delete", name=name)


async def settle(transaction: Transaction, name: str) -> None:
    """Record that all instances of a customer match its state."""
    await transaction.execute("customers.settle", name=name)


async def unsettled(queries: Queries, *, page_size: int) -> list[str]:
    """Return the customers whose instances do not match their state yet."""
    return [row["name"] for row in await queries.fetch("customers.unsettled", page_size=page_size)]


async def out_of_step(queries: Queries, name: str, *, suspended: bool, page_size: int) -> dict[str, bool]:
    """Return the ids of instances that have yet to be suspended or resumed, each with whether it is being moved."""
    rows = await queries.fetch("customers.out_of_step", name=name, suspended=suspended, page_size=page_size)
    return {row["instance_id"]: row["is_moving"] for row in rows}


async def not_off(queries: Queries, name: str, *, page_size: int) -> list[str]:
    """Return the names of a customer's instances whose guests may be running."""
    return (await not_off_of_each(queries, [name], page_size=page_size))[name]


async def not_off_of_each(queries: Queries, names: Sequence[str], *, page_size: int) -> dict[str, list[str]]:
    """Return `not_off` of each customer."""
    found: dict[str, list[str]] = {name: [] for name in names}
    rows = await queries.fetch("customers.not_off", names=list(names), page_size=page_size) if names else []
    for row in rows:
        found[row["customer"]].append(row["name"])
    return found


async def holding(
    queries: Queries, name: str, *, with_bookings: bool = True, with_backups: bool = True, with_networking: bool = True
) -> Holding:
    """Return what counts against a customer's quotas. Each `with_` option costs one more query."""
    parts = {"with_bookings": with_bookings, "with_backups": with_backups, "with_networking": with_networking}
    return (await holding_of_each(queries, [name], **parts))[name]


async def holding_of_each(
    queries: Queries,
    names: Sequence[str],
    *,
    with_bookings: bool = True,
    with_backups: bool = True,
    with_networking: bool = True,
) -> dict[str, Holding]:
    """Return the `holding` of each customer."""
    rows = await queries.fetch("customers.held_by_instances", names=list(names))
    if with_bookings:
        rows += await queries.fetch("customers.booked_gpus", names=list(names))
    if with_backups:
        rows += await queries.fetch("customers.backups", names=list(names), with_running=True)
    if with_networking:
        rows += await queries.fetch("customers.networking", names=list(names))
    return {name: Holding(**sums) for name, sums in _sums_by_customer(rows).items()}


async def count_finished_backups(queries: Queries, name: str) -> int:
    """Return how many of the backups that count against a customer's quota are finished."""
    [row] = await queries.fetch("customers.backups", names=[name], with_running=False)
    return int(row["backups"] or 0)


async def belongings(queries: Queries, name: str) -> dict[str, int]:
    """Count a customer's instances, bookings, backups, images, machines, networks, addresses and volumes."""
    return (await belongings_of_each(queries, [name]))[name]


async def belongings_of_each(queries: Queries, names: Sequence[str]) -> dict[str, dict[str, int]]:
    """Return the `belongings` of each customer."""
    return _sums_by_customer(await queries.fetch("customers.belongings", names=list(names)))


async def live_instances(queries: Queries, name: str) -> list[str]:
    """Return the ids of a customer's instances that nobody has deleted."""
    return [row["instance_id"] for row in await queries.fetch("customers.live_instances", name=name)]


async def live_bookings(queries: Queries, name: str, *, page_size: int) -> list[str]:
    """Return the ids of a customer's bookings that have time left."""
    rows = await queries.fetch("customers.live_bookings", name=name, page_size=page_size)
    return [row["booking_id"] for row in rows]


async def spellings(queries: Queries, name: str) -> list[str]:
    """Return each spelling of this name, ignoring case, that owns a resource or a token."""
    return [row["owner"] for row in await queries.fetch("customers.spellings", name=name)]


async def standing(queries: Queries, name: str, *, token_id: str) -> tuple[bool, bool]:
    """Return whether a customer's token has self-service, and whether the customer is suspended."""
    row = await queries.fetch_one("customers.standing", name=name, token_id=token_id)
    return (False, False) if row is None else (row["self_service"], row["suspended"])


async def drop_plan(transaction: Transaction, plan: str) -> None:
    """Take a plan from all customers who may order it."""
    await transaction.execute("customers.drop_plan", plan=plan)


def _customer(row: Row) -> Customer:
    return Customer(**dict[str, Any](row, state=CustomerState(row["state"]), **_limits(row)))


def _limits(row: Row) -> dict[str, Mapping[str, int | None]]:
    return {"quotas": {**DEFAULTS, **json.loads(row["quotas"])}, "booking_limits": json.loads(row["booking_limits"])}


def _sums_by_customer(rows: Sequence[Row]) -> dict[str, dict[str, int]]:
    """Add up each customer's rows, column by column. The rows may come from statements with different columns."""
    found: dict[str, dict[str, int]] = {}
    for row in rows:
        counts = dict(row)
        sums = found.setdefault(counts.pop("customer"), {})
        sums |= {key: sums.get(key, 0) + int(count or 0) for key, count in counts.items()}
    return found
