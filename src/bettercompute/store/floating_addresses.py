"""Public addresses that belong to an owner, and the request that each is following."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

from bettercompute.capacity.addresses import Lease
from bettercompute.store.database import Queries, Row, Transaction

__all__ = [
    "Floating",
    "Step",
    "delete",
    "due",
    "get",
    "insert",
    "is_first_address_of",
    "lock",
    "named",
    "page",
    "update",
]


class Step(StrEnum):
    """What is left of a request."""

    DONE = ""
    DROPPING = "dropping"
    """The entry of another instance still has the address."""
    WAITING = "waiting"
    """A host has not signed yet that it has let go."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Floating:
    """A floating address. Entries alone say which instance has it."""

    prefix: Lease
    address_id: str
    owner: str
    name: str
    network: str
    created_at_ms: int = 0
    step: Step = Step.DONE
    target_id: str = ""
    """The instance that is to get it. Empty: none."""
    forced: bool = False
    removing: bool = False
    asked_by: str = ""
    problem: str = ""
    """Why the last request was given up."""


async def insert(transaction: Transaction, address: Floating) -> bool:
    """Store an address whose lease is taken. False: its owner has another of that name."""
    values = {name: getattr(address, name) for name in ("prefix", "address_id", "owner", "name", "network")}
    return bool(await transaction.fetch("floating_addresses.insert", **values))


async def named(queries: Queries, name: str, *, owner: str | None) -> list[Floating]:
    """Return an owner's address of a name. Without an owner, return up to two of anybody."""
    return list(map(_floating, await queries.fetch("floating_addresses.named", name=name, owner=owner)))


async def get(queries: Queries, prefixes: Sequence[Lease]) -> dict[Lease, Floating]:
    """Return those of these that are floating addresses."""
    rows = await queries.fetch("floating_addresses.get", prefixes=list(prefixes)) if prefixes else ()
    return {row["prefix"]: _floating(row) for row in rows}


async def lock(transaction: Transaction, prefix: Lease) -> Floating | None:
    """Lock and return an address, after its owner and before any host."""
    return next(map(_floating, await transaction.fetch("floating_addresses.lock", prefix=prefix)), None)


async def page(queries: Queries, *, owner: str | None, after: Lease, page_size: int) -> list[Floating]:
    """Return the next addresses, in their own order."""
    rows = await queries.fetch("floating_addresses.page", owner=owner, after=after, page_size=page_size)
    return list(map(_floating, rows))


async def update(transaction: Transaction, address: Floating) -> None:
    """Store the request of a locked address."""
    names = ("prefix", "step", "target_id", "forced", "removing", "asked_by", "problem")
    await transaction.execute("floating_addresses.update", **{name: getattr(address, name) for name in names})


async def delete(transaction: Transaction, prefix: Lease) -> None:
    """Remove a locked address."""
    await transaction.execute("floating_addresses.delete", prefix=prefix)


async def due(queries: Queries, *, page_size: int) -> list[Lease]:
    """Return the addresses whose requests may be able to go on."""
    return [row["prefix"] for row in await queries.fetch("floating_addresses.due", page_size=page_size)]


async def is_first_address_of(queries: Queries, prefix: Lease, *, owner: str) -> bool:
    """Return whether an instance of an owner has this address as its own."""
    return bool(await queries.fetch("floating_addresses.is_first_address_of", prefix=prefix, owner=owner))


def _floating(row: Row) -> Floating:
    return Floating(**dict(row) | {"step": Step(row["step"])})
