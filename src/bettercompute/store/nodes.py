"""Nodes: their join records, roles and labels, and the views that operators read.

A *node* is a machine that runs the daemon `bcd`. It *joins* to get its identity, and an *attestor* is the method that
verifies the join. It then opens each session with a gateway by sending a *Hello*. *System labels* are set by the
control plane, and *operator labels* by people.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, cast

from bettercompute.delivery.selectors import Requirement, Source
from bettercompute.protocol.limits import MAX_LABELS
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import json_columns
from bettercompute.store.database import Queries, Row, Transaction
from bettercompute.store.label_matching import scope_arguments, selector_arguments

SYSTEM = Source.SYSTEM.value
OPERATOR = Source.OPERATOR.value


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinedNode:
    """A joining node, as JoinService has verified it. `role` is node, site, storage or ramdisk."""

    node_id: str
    site: str
    role: str
    tenant_controlled: bool
    """A tenant controls the machine, so it gets no secrets and no workload tokens."""
    attestor: str
    hardware_claims: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSession:
    """The public columns of a node_sessions row, which describe the node's current or last session."""

    gateway_id: str | None
    session_id: str | None
    session_epoch: int
    boot_id: str | None
    journal_id: str | None
    """Identifies the daemon's journal. A new id means that the old journal is lost."""
    daemon_version: str | None
    proto_max: int | None
    trust_version: int
    """The version of the trust bundle that the node has. 0: none."""
    capabilities: tuple[str, ...]
    acked_event_seq: int
    cert_serial: str | None
    peer_address: str | None
    upgrade_only: bool
    """The daemon is too old for this control plane, and gets no command but an upgrade."""
    signed_only: bool
    """The session passes through a proxy that terminates TLS, so only signed commands and specs are sent."""
    heartbeat_interval_ms: int
    connected_at_ms: int | None
    last_seen_ms: int | None
    disconnected_at_ms: int | None
    load: bytes | None
    """The serialized `NodeLoad` of the last heartbeat. None: this session has had no heartbeat."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """A node. `state` is joined, connected, disconnected or unreachable; `role` is node, site, storage or ramdisk."""

    node_id: str
    site: str
    role: str
    tenant_controlled: bool
    state: str
    state_reason: str
    state_changed_at_ms: int
    identity_generation: int
    """A re-join raises it, and certificates of an older generation are refused."""
    attestor: str
    hardware_claims: Mapping[str, Any]
    spec_generation: int
    """The version number of the node's spec, its desired configuration."""
    observed_generation: int
    """The highest `spec_generation` that the node has read."""
    applied_generation: int
    """The highest `spec_generation` that the node has fully applied."""
    locked_at_ms: int | None
    """The lock may have expired since. Check with `session.node_locks.in_force`."""
    locked_until_ms: int | None
    locked_by: str | None
    lock_reason: str | None
    revoked_at_ms: int | None
    revoked_by: str | None
    revoked_reason: str | None
    quarantined_at_ms: int | None
    quarantine_reason: str | None
    joined_at_ms: int
    system_labels: Mapping[str, str]
    operator_labels: Mapping[str, str]
    session: NodeSession


@dataclass(frozen=True, slots=True, kw_only=True)
class SelectedNode:
    """The fields of a node that are needed to run a command on it."""

    node_id: str
    role: str
    state: str


class FleetNode(NamedTuple):
    """The fields of a node that the fleet view shows."""

    node_id: str
    state: str
    since_ms: int
    site: str
    role: str
    address: str
    """The remote address of the current or last session."""
    flags: int
    """A bit mask. 1: locked, 2: revoked, 4: quarantined."""
    labels: str
    """A JSON object of all labels. System labels have a prefix, so no key is there twice."""
    conditions: str = ""
    """A JSON array of the types of the conditions that hold. Empty if none does."""
    host_reported_ms: int = 0
    """When the inventory with its host name and addresses last arrived. 0: never."""


async def lock_session(transaction: Transaction, *, node_id: str) -> bool:
    """Lock the node's session row in a separate statement, as Hello does. Return whether the row exists."""
    return await transaction.fetch_one("nodes.lock_session", node_id=node_id) is not None


async def insert_joined(transaction: Transaction, node: JoinedNode) -> int:
    """Record a join and return the identity generation: 1 for a new node, raised by one for a node that re-joins."""
    values = {
        "node_id": node.node_id,
        "site": node.site,
        "role": node.role,
        "tenant_controlled": node.tenant_controlled,
        "attestor": node.attestor,
        "hardware_claims": json_columns.encode(node.hardware_claims),
    }
    inserted = await transaction.fetch_one("nodes.insert", **values)  # None: the node exists, so this is a re-join
    if inserted is not None:
        await transaction.execute("nodes.insert_session", node_id=node.node_id)
        return int(inserted["identity_generation"])
    # Take the same lock as Hello, so that no certificate of the old generation opens a session meanwhile.
    await lock_session(transaction, node_id=node.node_id)
    [row] = await transaction.fetch("nodes.rejoin", **values)
    return int(row["identity_generation"])


async def get(queries: Queries, *, node_id: str) -> Node | None:
    """Return one node."""
    found = await get_many(queries, node_ids=[node_id])
    return found[0] if found else None


async def get_many(queries: Queries, *, node_ids: Sequence[str]) -> list[Node]:
    """Return those of the named nodes that exist, by node id."""
    return [_node(row) for row in await queries.fetch("nodes.get", node_ids=list(node_ids))]


async def existing(queries: Queries, *, node_ids: Sequence[str]) -> list[SelectedNode]:
    """Return role and state of those of the named nodes that exist, ordered by id."""
    return [_selected_node(row) for row in await queries.fetch("nodes.existing", node_ids=list(node_ids))]


async def with_digits(queries: Queries, digits: str) -> list[str]:
    """Return up to 300 node ids that equal `digits` once their other characters are removed, for "did you mean"."""
    return [str(row["node_id"]) for row in await queries.fetch("nodes.with_digits", digits=digits)]


async def choose(
    queries: Queries, requirements: Sequence[Requirement], *, after: str = "", page_size: int
) -> list[SelectedNode]:
    """Return the next nodes after the id `after` that meet every requirement, by node id.

    If a requirement asks for one exact label value, only the nodes with that label are scanned.
    """
    arguments: dict[str, Any] = {
        "after": after,
        "page_size": page_size,
        **selector_arguments(requirements),
    }
    label = _exact_label_arguments(requirements)
    if label is None:
        rows = await queries.fetch("nodes.choose", **arguments)
    else:
        rows = await queries.fetch("nodes.choose_labelled", **arguments, **label)
    return [_selected_node(row) for row in rows]


def _exact_label_arguments(requirements: Sequence[Requirement]) -> dict[str, str] | None:
    """Return the first requirement of the form `label=value` as a statement's arguments. None: there is none."""
    for requirement in requirements:
        requires_label = requirement.source is not Source.FIELD and not requirement.negated
        if requires_label and requirement.values is not None and len(requirement.values) == 1:
            return {
                "label_key": requirement.key,
                "label_value": requirement.values[0],
                "label_source": requirement.source.value,
            }
    return None


async def outside(queries: Queries, labels: Sequence[Requirement], *, node_ids: Sequence[str]) -> list[str]:
    """Return the ids of the given nodes that lack one of the labels, sorted. Each requirement has a single value."""
    rows = await queries.fetch(
        "nodes.outside",
        node_ids=sorted(set(node_ids)),
        **scope_arguments(labels),
    )
    return [row["node_id"] for row in rows]


async def list_page(
    queries: Queries, *, after: str = "", page_size: int, requirements: Sequence[Requirement] = ()
) -> list[Node]:
    """Return the full records of the next nodes after the id `after`. The last id is the next page's cursor."""
    chosen = await choose(queries, requirements, after=after, page_size=page_size)
    return await get_many(queries, node_ids=[node.node_id for node in chosen])


async def table_rows(queries: Queries, *, node_ids: Sequence[str]) -> list[Sequence[Any]]:
    """Return id, state, flags, site, role, daemon version, gateway, epoch and the age of the last sign of life."""
    return cast("list[Sequence[Any]]", await queries.fetch("nodes.table_rows", node_ids=list(node_ids)))


async def fleet(queries: Queries, *, after: str = "", page_size: int | None = None) -> list[FleetNode]:
    """Return the next nodes after the id `after`, by node id. Without `page_size`, return all of them."""
    rows = cast("list[Sequence[Any]]", await queries.fetch("nodes.fleet", after=after, page_size=page_size))
    return [FleetNode(*row) for row in rows]


async def state_counts(queries: Queries) -> Mapping[str, int]:
    """Return how many nodes are in each state."""
    return {row["state"]: row["nodes"] for row in await queries.fetch("nodes.state_counts")}


async def change_labels(
    transaction: Transaction, *, node_id: str, source: str, wanted: Mapping[str, str], removed: Sequence[str] = ()
) -> None:
    """Set and remove labels of one `source`: `SYSTEM` or `OPERATOR`.

    If both sources together then exceed the limit per node, it raises Refused, and the transaction must roll back.
    """
    if removed:
        await transaction.execute("nodes.remove_labels", node_id=node_id, source=source, keys=sorted(removed))
    if wanted:
        keys = sorted(wanted)
        await transaction.execute(
            "nodes.set_labels", node_id=node_id, source=source, keys=keys, values=[wanted[key] for key in keys]
        )
    [row] = await transaction.fetch("nodes.count_labels", node_id=node_id)
    if row["labels"] > MAX_LABELS:
        raise refuse(
            Reason.BAD_REQUEST,
            f"node {node_id} would have {row['labels']} labels, {MAX_LABELS} is the limit: remove some first",
        )


async def driver_methods(queries: Queries, *, node_id: str) -> dict[str, dict[str, bool]]:
    """Return for each method of each driver whether it is destructive, as of the node's last Hello."""
    rows = await queries.fetch("nodes.driver_methods", node_id=node_id)
    return json_columns.decode(rows[0]["driver_methods"]) if rows else {}


def _selected_node(row: Row) -> SelectedNode:
    return SelectedNode(node_id=row["node_id"], role=row["role"], state=row["state"])


_SESSION_COLUMNS = tuple(name for name in NodeSession.__dataclass_fields__ if name != "capabilities")
_JSON_COLUMNS = ("hardware_claims", "system_labels", "operator_labels")
_PLAIN_COLUMNS = tuple(name for name in Node.__dataclass_fields__ if name not in {*_JSON_COLUMNS, "session"})


def _node(row: Row) -> Node:
    session = NodeSession(**{name: row[name] for name in _SESSION_COLUMNS}, capabilities=tuple(row["capabilities"]))
    values: dict[str, Any] = {name: row[name] for name in _PLAIN_COLUMNS}
    values |= {name: json_columns.decode(row[name]) for name in _JSON_COLUMNS}
    return Node(**values, session=session)
