"""Physical machines: the operator's settings for each, and the results of its last inspection.

A *site agent* is the node that boots a site's machines over the network into the *ramdisk*, a temporary system that
inspects, deploys or wipes them. A *check* is a hardware test. A *rotation* changes the password of a machine's BMC.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from enum import StrEnum
from typing import Any

from bettercompute.delivery.selectors import Requirement
from bettercompute.metal.checks import Check, failures
from bettercompute.protocol import messages
from bettercompute.store import bmc_passwords, json_columns
from bettercompute.store.database import Queries, Row, Transaction

__all__ = [
    "Agent",
    "Claimant",
    "Machine",
    "MachineState",
    "MachineSummary",
    "NewMachine",
    "Occupant",
    "OpenRollout",
    "agent_reports",
    "agents",
    "amend_hardware",
    "choose",
    "claimants",
    "confirm",
    "delete",
    "forget_hardware",
    "get",
    "half_written",
    "hosting",
    "lock",
    "mark_unconfirmed",
    "named",
    "occupants",
    "open_rollouts",
    "put",
    "rollout_with_image",
    "set_erased",
    "set_hardware",
    "set_port_at_boot",
    "set_state",
    "set_tenant",
    "summaries",
    "unconfirmed",
    "unconfirmed_in_rollout",
    "with_addresses",
    "without_agent",
]


class MachineState(StrEnum):
    """What is known of a machine's disks."""

    NEW = "new"
    INSPECTED = "inspected"
    DEPLOYED = "deployed"
    WIPED = "wiped"
    FAILED = "failed"
    """Writing began and did not finish."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NewMachine:
    """The settings that the operator gives a machine."""

    name: str
    """Also the id of the node that is installed on it."""
    site: str
    mac_address: str
    ramdisk_id: str
    """The machine's node id while it runs the ramdisk."""
    agent_id: str = ""
    """The site agent that boots it. Empty: its site had none, or several, when it was added."""
    serial: str = ""
    bmc: str = ""
    bmc_user: str = ""
    bmc_password_ref: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    variables: Mapping[str, str] = field(default_factory=dict)
    kernel_args: str = ""
    """`kernel_args`, `tagged_vlan` and `secure_boot` are the machine's `BootOptions`."""
    tagged_vlan: int = 0
    secure_boot: bool = False
    port_profile: str = ""
    """The name of the set of requests that move its switch port between networks. Empty: the port is never moved."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MachineSummary(NewMachine):
    """A row of `machines` without the hardware, which is large."""

    state: MachineState
    image: str
    inspected_at_ms: int | None
    created_at_ms: int
    created_by: str
    bmc_certificate_sha256: bytes = b""
    """Empty: none is pinned."""
    bmc_guid: str = ""
    bmc_next_password_ref: str = ""
    """The password that a rotation may have set. Empty: no rotation is in progress."""
    bmc_next_password_refused: bool = False
    power: str = ""
    """`on` or `off`, as its BMC said at `power_at_ms`. Empty: it was never asked."""
    power_at_ms: int | None = None
    tenant: str = ""
    """The customer whose data its disks may hold."""
    unconfirmed: bool = False
    """The database was restored, so `tenant` and `state` may be out of date. An admin has to confirm them."""
    bmc_candidate_ref: str = ""
    """A password to try, because a database restore may have lost the rotation that set it. Empty: there is none."""
    port_at_boot: bool = False
    """Its switch port may be in the boot network."""
    check_failed: bool = False
    """Its last check has failed and no admin has cleared that, so it gets no new customer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LastCheck:
    """What the last check of a machine has found. It only gains fields, because another release may read it."""

    rollout_id: str
    at_ms: int
    checks: tuple[Check, ...]
    burn_in_ms: int = 0
    cleared_by: str = ""

    @property
    def blocks(self) -> bool:
        """Whether it keeps the machine from customers."""
        return bool(failures(self.checks)) and not self.cleared_by


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine(MachineSummary):
    """A row of `machines`."""

    hardware: messages.NodeInventory | None
    """None: it was not inspected since it got its MAC address."""
    image_disks: Sequence[Mapping[str, Any]] = ()
    """The fields of each `DiskTarget` that its image was written to."""
    erased_disks: Sequence[Mapping[str, Any]] = ()
    """The same fields for each disk that was erased, with no chance for a system to write to it since."""
    last_check: LastCheck | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Agent:
    """A site agent that is not revoked."""

    node_id: str
    site: str
    connected: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Claimant:
    """A node that named a MAC address as its own when it joined."""

    mac_address: str
    node_id: str
    connected: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Occupant:
    """A node that runs on a machine, or may still be on its disks."""

    name: str
    """The machine's name."""
    node_id: str
    connected: bool
    deployed: bool
    """It is the system of a deployed machine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenRollout:
    """The rollout in which a machine's workflow waits or runs."""

    name: str
    rollout_id: str
    type: str
    state: str


async def get(queries: Queries, *, name: str) -> Machine | None:
    """Return the machine with this name."""
    found = await named(queries, names=[name])
    return found[0] if found else None


async def named(queries: Queries, *, names: Sequence[str]) -> list[Machine]:
    """Return those of the named machines that exist, by name."""
    return [_machine(row) for row in await queries.fetch("machines.named", names=list(names))]


async def set_state(
    transaction: Transaction,
    *,
    name: str,
    state: MachineState,
    image: str = "",
    image_disks: Sequence[Mapping[str, Any]] = (),
) -> None:
    """Store a machine's state, and the name and the disks of its image if it is deployed."""
    disks = json.dumps(list(image_disks))
    await transaction.execute("machines.set_state", name=name, state=state.value, image=image, image_disks=disks)


async def set_erased(transaction: Transaction, *, name: str, disks: Sequence[Mapping[str, Any]]) -> None:
    """Store a machine's `erased_disks`. Setting any state but `wiped` clears that list."""
    await transaction.execute("machines.set_erased", name=name, disks=json.dumps(list(disks)))


async def set_check(transaction: Transaction, *, name: str, check: LastCheck) -> None:
    """Store what a check has found, or who has cleared it."""
    await transaction.execute(
        "machines.set_check", name=name, last_check=json.dumps(asdict(check)), failed=check.blocks
    )


async def list_effective_checks(queries: Queries, *, name: str) -> tuple[Check, ...]:
    """Return the verdicts of a machine's last check, without the failures that an admin has cleared."""
    row = await queries.fetch_one("machines.last_check", name=name)
    if row is None:
        return ()
    last_check = _last_check(row["last_check"])
    cleared = failures(last_check.checks) if last_check.cleared_by else []
    return tuple(check for check in last_check.checks if check not in cleared)


async def set_tenant(transaction: Transaction, *, name: str, tenant: str) -> None:
    """Store whose data a machine's disks may hold. Empty: no customer's."""
    await transaction.execute("machines.set_tenant", name=name, tenant=tenant)


async def set_port_at_boot(transaction: Transaction, *, name: str, at_boot: bool) -> None:
    """Store whether a machine's switch port may be in the boot network."""
    await transaction.execute("machines.set_port_at_boot", name=name, at_boot=at_boot)


async def set_hardware(transaction: Transaction, *, name: str, hardware: messages.NodeInventory) -> None:
    """Store what an inspection has found."""
    await transaction.execute("machines.set_hardware", name=name, hardware=hardware.SerializeToString())


async def amend_hardware(transaction: Transaction, *, name: str, hardware: messages.NodeInventory) -> None:
    """Store what a workflow has changed of the inspected hardware. It does not count as an inspection."""
    await transaction.execute("machines.amend_hardware", name=name, hardware=hardware.SerializeToString())


async def lock(transaction: Transaction) -> None:
    """Take the lock under which machines are added, changed and removed, and their workflows are planned."""
    await transaction.execute("machines.lock")


async def summaries(queries: Queries, *, names: Sequence[str]) -> list[MachineSummary]:
    """Return those of the named machines that exist, by name."""
    return [MachineSummary(**_decoded(row)) for row in await queries.fetch("machines.listed", names=list(names))]


async def list_to_take_back(queries: Queries, *, tenant: str, page_size: int) -> list[str]:
    """Return the names of a tenant's machines, except those that are no longer billed and have a workflow under way."""
    return [row["name"] for row in await queries.fetch("machines.to_take_back", tenant=tenant, page_size=page_size)]


async def choose(
    queries: Queries,
    requirements: Sequence[Requirement],
    *,
    after: str = "",
    page_size: int,
    fields: Sequence[str] = (),
) -> list[str]:
    """Return the next names of machines that meet every requirement.

    The keys `site`, `state` and those in `fields` refer to the machine's own fields. Any other key is a label.
    """
    rows = await queries.fetch(
        "machines.choose",
        fields=["site", "state", *fields],
        after=after,
        page_size=page_size,
        keys=[item.key for item in requirements],
        value_sets=[None if item.values is None else json.dumps(item.values) for item in requirements],
        negations=[item.negated for item in requirements],
    )
    return [row["name"] for row in rows]


async def with_addresses(queries: Queries, *, mac_addresses: Sequence[str]) -> dict[str, str]:
    """Return, by MAC address, the names of the machines that boot from one of these."""
    rows = await queries.fetch("machines.with_addresses", mac_addresses=list(mac_addresses))
    return {row["mac_address"]: row["name"] for row in rows}


async def list_deployed_macs_at_site(queries: Queries, name: str) -> list[str]:
    """Return the MAC addresses of up to 1,000 deployed machines at this machine's site."""
    return [row["mac_address"] for row in await queries.fetch("machines.deployed_beside", name=name)]


async def put(transaction: Transaction, machines: Sequence[NewMachine], *, created_by: str) -> None:
    """Add machines, or replace their settings. Their states and hardware stay."""
    rows = [{name: getattr(machine, name) for name in NewMachine.__dataclass_fields__} for machine in machines]
    await transaction.execute("machines.put", rows=json.dumps(rows), created_by=created_by)


async def forget_hardware(transaction: Transaction, *, names: Sequence[str]) -> None:
    """Drop the inspections of these machines. They become `new`, unless they are deployed."""
    await transaction.execute("machines.forget_hardware", names=list(names))


async def delete(transaction: Transaction, *, name: str) -> bool:
    """Delete a machine, and return whether there was one."""
    return await transaction.fetch_one("machines.delete", name=name) is not None


async def open_rollouts(queries: Queries, *, names: Sequence[str]) -> dict[str, OpenRollout]:
    """Return, by name, the rollouts of those machines that have one."""
    rows = await queries.fetch("machines.open_rollouts", names=list(names))
    return {row["name"]: OpenRollout(**dict(row)) for row in rows}


async def rollout_with_image(queries: Queries, *, image: str) -> str | None:
    """Return the id of a rollout of machines that needs this image and has not ended."""
    row = await queries.fetch_one("machines.rollout_with_image", image=image)
    return None if row is None else str(row["rollout_id"])


async def agents(queries: Queries) -> list[Agent]:
    """Return all site agents, by id."""
    return [Agent(**dict(row)) for row in await queries.fetch("machines.agents")]


async def agent_reports(queries: Queries) -> dict[str, messages.StatusReport]:
    """Return the last report of each site agent, by id."""
    rows = await queries.fetch("machines.agent_reports")
    return {row["node_id"]: messages.StatusReport.FromString(row["report"]) for row in rows}


async def claimants(queries: Queries, *, mac_addresses: Sequence[str]) -> list[Claimant]:
    """Return the nodes that have one of these MAC addresses."""
    rows = await queries.fetch("machines.claimants", mac_addresses=list(mac_addresses))
    return [Claimant(**dict(row)) for row in rows]


async def occupants(queries: Queries, *, names: Sequence[str]) -> list[Occupant]:
    """Return the occupants of these machines, other than their ramdisks."""
    return [Occupant(**dict(row)) for row in await queries.fetch("machines.occupants", names=list(names))]


async def hosting(queries: Queries, *, node_ids: Sequence[str]) -> set[str]:
    """Return those of the nodes that have instances or bookings."""
    return {row["node_id"] for row in await queries.fetch("machines.hosting", node_ids=list(node_ids))}


async def without_agent(queries: Queries, *, limit: int) -> dict[str, str]:
    """Return the names and sites of the first machines whose site agent is missing or not connected."""
    return {row["name"]: row["site"] for row in await queries.fetch("machines.without_agent", page_size=limit)}


async def half_written(queries: Queries, *, limit: int) -> list[str]:
    """Return the names of the first failed machines that have no running workflow."""
    return [row["name"] for row in await queries.fetch("machines.half_written", page_size=limit)]


async def mark_unconfirmed(queries: Queries, *, names: Sequence[str] | None = None) -> None:
    """Note that these machines, or all, may have a tenant and a BMC password that the database has lost."""
    await queries.execute("machines.mark_unconfirmed", names=names)
    await bmc_passwords.begin_searches(queries, names=names)


async def confirm(transaction: Transaction, *, names: Sequence[str]) -> None:
    """Store that an admin has vouched for the states and tenants of these machines."""
    await transaction.execute("machines.confirm", names=list(names))


async def unconfirmed_in_rollout(queries: Queries, *, rollout_id: str) -> list[str]:
    """Return the names of the unconfirmed machines that a rollout could still work on."""
    return [row["name"] for row in await queries.fetch("machines.unconfirmed_in_rollout", rollout_id=rollout_id)]


async def unconfirmed(queries: Queries, *, limit: int) -> list[MachineSummary]:
    """Return the first machines that no admin has confirmed since a restore, by name."""
    rows = await queries.fetch("machines.unconfirmed", page_size=limit)
    return await summaries(queries, names=[row["name"] for row in rows])


def _machine(row: Row) -> Machine:
    hardware = None if row["hardware"] is None else messages.NodeInventory.FromString(row["hardware"])
    disks = {name: json.loads(row[name]) for name in ("image_disks", "erased_disks")}
    last_check = None if row["last_check"] is None else _last_check(row["last_check"])
    return Machine(**dict[str, Any](_decoded(row), hardware=hardware, last_check=last_check, **disks))


def _last_check(text: str) -> LastCheck:
    stored = json.loads(text)
    # Drop the fields that a newer release has added: in each check, which is a JSON array, and in the record.
    stored["checks"] = tuple(Check(*values[: len(Check._fields)]) for values in stored["checks"])
    known_names = [known.name for known in fields(LastCheck)]
    return LastCheck(**{name: stored[name] for name in known_names if name in stored})


def _decoded(row: Row) -> dict[str, Any]:
    return dict(row) | {
        "labels": json_columns.decode(row["labels"]),
        "variables": json_columns.decode(row["variables"]),
        "state": MachineState(row["state"]),
    }
