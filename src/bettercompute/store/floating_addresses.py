"""Store floating addresses: public IP addresses that belong to an owner instead of an instance.

A request to reassign an address is stored as a workflow. Only release 0.3.0 stores it in the columns `step`,
`target_id`, `forced` and `asked_by`. A *lease* is an address or prefix that was taken from a network's pool.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any

from bettercompute.store import instance_workflows, json_columns
from bettercompute.store.database import Queries, Row, Transaction
from bettercompute.store.instance_workflows import Workflow
from bettercompute.vms.network.addresses import Lease
from bettercompute.workflows.data import ReassignmentData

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
    """The step that a request has reached."""

    DONE = ""
    DROPPING = "dropping"
    """The spec of another instance still has the address."""
    WAITING = "waiting"
    """A host has not yet confirmed that it has released the address."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Floating:
    """A floating address, and its last request. Which instance has it is stored only in the instances' specs."""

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
    """The address is to be removed once its last host has released it."""
    asked_by: str = ""
    problem: str = ""
    """Why the last request was given up."""
    workflow_id: str = ""
    nat: bool = False
    """The instance's host translates it (NAT) to the guest's own address."""
    title: str = ""
    labels: Mapping[str, str] = field(default_factory=dict, hash=False)

    @property
    def subject(self) -> str:
        """Return the subject of its workflows. It includes the time, because an address added again has the same id."""
        return f"address/{self.address_id}/{self.created_at_ms}"

    def follows(self, workflow: Workflow) -> bool:
        """Return whether a workflow is this address's current request.

        It is not if release 0.3.0 has accepted a request since, which sets `asked_by`.
        """
        return workflow.subject == self.subject and not self.asked_by


async def insert(transaction: Transaction, address: Floating) -> bool:
    """Store an address whose lease is taken. False: its owner has another of that name."""
    values = _values(address, "address_id", "owner", "name", "network")
    return bool(await transaction.fetch("floating_addresses.insert", **values))


async def named(queries: Queries, name: str, *, owner: str | None) -> list[Floating]:
    """Return an owner's address with this name.

    With `owner=None`, search all owners and return up to two matches, which shows whether the name is ambiguous.
    """
    return list(map(_floating, await queries.fetch("floating_addresses.named", name=name, owner=owner)))


async def get(queries: Queries, prefixes: Sequence[Lease]) -> dict[Lease, Floating]:
    """Return the floating addresses among these prefixes."""
    rows = await queries.fetch("floating_addresses.get", prefixes=list(prefixes)) if prefixes else ()
    return {row["prefix"]: _floating(row) for row in rows}


async def fill_in_last_requests(queries: Queries, found: Sequence[Floating]) -> list[Floating]:
    """Return addresses with the fields of their last requests filled in from the workflows."""
    latest = await instance_workflows.latest_of(queries, [address.subject for address in found])
    described = list(found)
    for position, address in enumerate(found):
        if (workflow := latest.get(address.subject)) is not None and address.follows(workflow):
            filled = replace(address, workflow_id=workflow.workflow_id, problem=address.problem or workflow.message)
            if workflow.ended_at_ms is None:
                data = ReassignmentData.of(workflow.data)
                filled = replace(filled, step=Step(workflow.step), target_id=data.target_id, forced=data.forced)
            described[position] = filled
    return described


async def lock(transaction: Transaction, prefix: Lease) -> Floating | None:
    """Lock and return an address. Take this lock after its owner's lock, and before any host's lock."""
    return next(map(_floating, await transaction.fetch("floating_addresses.lock", prefix=prefix)), None)


async def page(queries: Queries, *, owner: str | None, after: Lease, page_size: int) -> list[Floating]:
    """Return the next addresses, ordered by IP address."""
    rows = await queries.fetch("floating_addresses.page", owner=owner, after=after, page_size=page_size)
    return list(map(_floating, rows))


async def update(transaction: Transaction, address: Floating) -> None:
    """Store the request and the settings of a locked address."""
    values = _values(address, "step", "target_id", "forced", "removing", "asked_by", "problem")
    await transaction.execute("floating_addresses.update", **values)


async def transfer(transaction: Transaction, prefix: Lease, *, owner: str, address_id: str) -> None:
    """Give a locked address to another owner, without its title and labels."""
    await transaction.execute("floating_addresses.transfer", prefix=prefix, owner=owner, address_id=address_id)


async def rename(transaction: Transaction, renamed: Floating, *, former_id: str) -> None:
    """Store the new name of a locked IPv4 address, and the id that follows from it."""
    fields = {"prefix": renamed.prefix, "name": renamed.name, "address_id": renamed.address_id}
    await transaction.execute("floating_addresses.rename", former_id=former_id, **fields)


async def delete(transaction: Transaction, prefix: Lease) -> None:
    """Remove a locked address."""
    await transaction.execute("floating_addresses.delete", prefix=prefix)


async def due(queries: Queries, *, page_size: int) -> list[Lease]:
    """Return the addresses in whose rows release 0.3.0 has stored a request."""
    return [row["prefix"] for row in await queries.fetch("floating_addresses.due", page_size=page_size)]


async def is_first_address_of(queries: Queries, prefix: Lease, *, owner: str) -> bool:
    """Return whether an instance of an owner has this address as its primary address."""
    return bool(await queries.fetch("floating_addresses.is_first_address_of", prefix=prefix, owner=owner))


async def count_owner_instances_by_host(queries: Queries, owner: str, *, version: int) -> dict[str, tuple[int, int]]:
    """Count an owner's instances by host, as (instances without a public address of this IP version, all)."""
    rows = await queries.fetch("floating_addresses.hosts_of_owner", owner=owner, version=version)
    return {row["node_id"]: (row["without_address"], row["instances"]) for row in rows}


def _values(address: Floating, *names: str) -> dict[str, Any]:
    """Return a statement's arguments: the fields in `names`, and those that both an insert and an update write."""
    values = {name: getattr(address, name) for name in ("prefix", "nat", "title", *names)}
    return values | {"labels": json_columns.encode(dict(address.labels))}


def _floating(row: Row) -> Floating:
    return Floating(**dict[str, Any](row, step=Step(row["step"]), labels=json_columns.decode(row["labels"])))
