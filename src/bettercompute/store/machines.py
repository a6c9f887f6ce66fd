"""Physical machines: what the operator has said about each, and what its last inspection found."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from bettercompute.protocol import messages
from bettercompute.store import json_columns
from bettercompute.store.database import Queries, Row, Transaction

__all__ = ["Machine", "MachineState", "NewMachine", "get", "named", "set_hardware", "set_state"]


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
    """What the operator says about a machine."""

    name: str
    """Also the id of the node that is installed on it."""
    site: str
    mac_address: str
    ramdisk_id: str
    """The node that it is while it runs the ramdisk."""
    agent_id: str = ""
    """The site agent that boots it. Empty: the only one of its site."""
    serial: str = ""
    bmc: str = ""
    bmc_user: str = ""
    bmc_password_ref: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    variables: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine(NewMachine):
    """A row of `machines`."""

    state: MachineState
    image: str
    hardware: messages.NodeInventory | None
    """None: it was never inspected."""
    inspected_at_ms: int | None
    created_at_ms: int
    created_by: str


async def get(queries: Queries, *, name: str) -> Machine | None:
    """Return the machine with this name."""
    found = await named(queries, names=[name])
    return found[0] if found else None


async def named(queries: Queries, *, names: Sequence[str]) -> list[Machine]:
    """Return those of the named machines that exist, by name."""
    return [_machine(row) for row in await queries.fetch("machines.named", names=list(names))]


async def set_state(transaction: Transaction, *, name: str, state: MachineState, image: str = "") -> None:
    """Store a machine's state, and the name of its image if it is deployed."""
    await transaction.execute("machines.set_state", name=name, state=state.value, image=image)


async def set_hardware(transaction: Transaction, *, name: str, hardware: messages.NodeInventory) -> None:
    """Store what an inspection has found."""
    await transaction.execute("machines.set_hardware", name=name, hardware=hardware.SerializeToString())


def _machine(row: Row) -> Machine:
    decoded = {
        "labels": json_columns.decode(row["labels"]),
        "variables": json_columns.decode(row["variables"]),
        "state": MachineState(row["state"]),
        "hardware": None if row["hardware"] is None else messages.NodeInventory.FromString(row["hardware"]),
    }
    return Machine(**dict(row) | decoded)
