"""Refuse a selector whose key is only a column heading in the CLI's lists, and neither a label nor a field.

A *selector*, such as `rack=7`, chooses nodes or machines by their labels, or by built-in *fields* such as `state`. Any
other key would be read as a label that nothing has, so that `tenant!=acme` would choose everything. Only what a caller
has just typed is checked: a stored selector, and a token's scope, must go on working when the last label is removed.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from bettercompute.delivery import selectors
from bettercompute.delivery.selectors import NODE_FIELDS, NODE_STATES, Requirement
from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import label_keys
from bettercompute.store.database import Queries
from bettercompute.text.quoting import shown

__all__ = ["check_for_nodes", "machine_fields", "parse_for_commands", "parse_for_nodes"]

# The columns that plans and previews show for both nodes and machines.
_SHARED_COLUMNS: Final = frozenset(
    {*NODE_FIELDS, "name", "node", "tenant", "owner", "instances", "bookings", "enabled", "unconfirmed", "note", "id"}
)
_NODE_COLUMNS: Final = _SHARED_COLUMNS.union(
    (
        "standing",
        "daemon",
        "gateway",
        "epoch",
        "seen",
        "host",
        "address",
        "system",
        "since",
        "hardware",
        "gpus",
        "model",
    )
)
_COMMAND_COLUMNS: Final = _NODE_COLUMNS | {"command", "kind", "reason", "age", "by", "batch", "message"}
_MACHINE_COLUMNS: Final = _SHARED_COLUMNS.union(
    (
        "machine",
        "mac",
        "hardware_address",
        "power",
        "image",
        "step",
        "boot_step",
        "reason",
        "labels",
        "disks",
        "serial",
        "agent",
        "bmc",
    )
)
# These keys are also common labels, and the lists of nodes do not show them as columns. They are checked only when
# negated, because only a negation would select too many nodes.
_COMMON_LABELS: Final = ("owner", "tenant", "id", "gpus", "model")
_MACHINE_FIELDS: Final = ("name", "tenant", "image")


async def parse_for_nodes(queries: Queries, text: str | None) -> tuple[Requirement, ...]:
    """Return the requirements of a caller's selector of nodes. Raises `Refused`."""
    requirements = () if text is None else selectors.parse(text)
    await check_for_nodes(queries, requirements)
    return requirements


async def parse_for_commands(queries: Queries, text: str | None) -> tuple[Requirement, ...]:
    """Like `parse_for_nodes`, for the list of commands, whose column `state` is not the node's."""
    requirements = () if text is None else selectors.parse(text)
    _check_states(requirements, hint=", or give the state of commands with --state")
    await check_for_nodes(queries, requirements, columns=_COMMAND_COLUMNS)
    return requirements


async def check_for_nodes(
    queries: Queries, requirements: Sequence[Requirement], *, columns: Collection[str] = _NODE_COLUMNS
) -> None:
    """Refuse the name of a column, unless it is a field or some node has such a label."""
    _check_states([item for item in requirements if item.negated])
    checked = [item for item in requirements if item.negated or item.key not in _COMMON_LABELS]
    keys = _column_keys(checked, columns)
    if not keys:
        return
    if absent := keys - await label_keys.of_nodes(queries, keys):
        raise _refusal(min(absent), noun="node", fields=NODE_FIELDS)


async def machine_fields(queries: Queries, requirements: Sequence[Requirement]) -> set[str]:
    """Return the keys that select by a machine's name, tenant or image, because no machine has a label of that name.

    Refuses the name of any other column, unless it is a field or some machine has such a label.
    """
    keys = _column_keys(requirements, _MACHINE_COLUMNS)
    if not keys:
        return set()
    absent = keys - await label_keys.of_machines(queries, keys)
    if unknown := absent.difference(_MACHINE_FIELDS):
        raise _refusal(min(unknown), noun="machine", fields=("site", "state", *_MACHINE_FIELDS))
    return absent


def _check_states(requirements: Sequence[Requirement], *, hint: str = "") -> None:
    states = {value for item in requirements if item.key == "state" for value in item.values or ()}
    if unknown := states - set(NODE_STATES):
        raise refuse(
            Reason.BAD_REQUEST,
            f"selector: no node has the state {shown(min(unknown))}: use one of {', '.join(NODE_STATES)}{hint}",
        )


def _column_keys(requirements: Sequence[Requirement], columns: Collection[str]) -> set[str]:
    """Return the keys that name a column and no field. Case is ignored, because lists show headings in capitals."""
    return {item.key for item in requirements if item.key.lower().replace("-", "_") in columns} - set(NODE_FIELDS)


def _refusal(key: str, *, noun: str, fields: Collection[str]) -> Refused:
    return refuse(
        Reason.BAD_REQUEST,
        f"selector: {shown(key)} is a column that selectors do not read, and no {noun} has such a label: select by "
        f"{', '.join(fields)} or a label",
    )
