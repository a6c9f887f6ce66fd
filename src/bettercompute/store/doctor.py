"""Queries of `doctor`, the command that checks the health of an installation.

A list of nodes has at most `NAMED_MAX` entries, plus one if there are more. A *trust bundle* is the versioned set of
keys that nodes trust, and the *approver set* lists the keys that may approve commands.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from bettercompute.protocol import messages
from bettercompute.protocol.capabilities import GATEWAY_LIST
from bettercompute.store.database import Queries, Row

NAMED_MAX = 100
# Bounds the queries on disconnected nodes and on recent events.
SCANNED_ROWS_MAX = 20_000


@dataclass(frozen=True, slots=True, kw_only=True)
class DatabaseHealth:
    """The state of the database server."""

    now_ms: int
    clock_ahead_ms: int
    """How far the server's clock runs ahead of `compute_now()`. 0 as long as that function trusts the clock."""
    notify_queue_share: float
    """Fill level of the notification queue, 0 to 1. A listener that does not read fills it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayHealth:
    """A gateway that is not retired. The values that it reports itself are None until it renews its lease."""

    name: str
    expired_for_ms: int
    """Negative while the lease is valid."""
    draining: bool
    age_ms: int
    clock_offset_ms: int | None
    """Its own clock minus the database's."""
    revocations_age_ms: int | None
    """The age of its revocation list."""
    serving_left_ms: int | None
    """How long its serving (TLS) certificate stays valid."""
    advertise_url: str = ""
    serving_names: Sequence[str] | None = None

    @property
    def live(self) -> bool:
        """Return whether the lease is valid."""
        return self.expired_for_ms < 0


@dataclass(frozen=True, slots=True, kw_only=True)
class AffectedNode:
    """A node and its finding."""

    node_id: str
    about: str = ""
    """Details for this node, if any."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Presence:
    """The nodes that should be connected: they have been before, and are neither locked nor revoked."""

    expected: int
    offline: int
    """How many are not connected."""
    unreachable: Sequence[AffectedNode]
    """The offline nodes whose state is `unreachable`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Process:
    """A role of a running process of the control plane."""

    role: str
    """`api`, `gateway` or `worker`."""
    name: str
    """A gateway's id, or a name that tells the process from the others of its role."""
    release: str | None
    """The version that it runs. None: an api or a worker of a release before 0.2.0."""
    address: str | None
    """What a gateway advertises, or where an api or a worker connects from. None: the database's own host."""


async def versions(queries: Queries) -> tuple[int, str]:
    """Return the number of the newest applied migration, and PostgreSQL's version."""
    [row] = await queries.fetch("doctor.versions")
    return row["schema"], row["postgresql"]


async def processes(queries: Queries) -> list[Process]:
    """Return the running processes, ordered by role and name. One with several roles has an entry for each."""
    rows = await queries.fetch("doctor.processes", named_max=NAMED_MAX)
    return [Process(**{name: row[name] for name in Process.__dataclass_fields__}) for row in rows]


async def server(queries: Queries) -> DatabaseHealth:
    """Return the server's clock offset and notification queue."""
    [row] = await queries.fetch("doctor.server")
    return DatabaseHealth(**{name: row[name] for name in DatabaseHealth.__dataclass_fields__})


async def gateways(queries: Queries) -> list[GatewayHealth]:
    """Return the gateways that are not retired, ordered by name."""
    rows = await queries.fetch("doctor.gateways")
    return [GatewayHealth(**{name: row[name] for name in GatewayHealth.__dataclass_fields__}) for row in rows]


async def oldest_unnumbered_ms(queries: Queries) -> int:
    """Return how long the oldest event has waited for its position in the stream, or 0."""
    row = await queries.fetch_one("doctor.oldest_unnumbered")
    return 0 if row is None else max(0, row["age_ms"])


async def conditions(queries: Queries, *, types: Sequence[str]) -> list[AffectedNode]:
    """Return the nodes that have any of these conditions, each node once."""
    # A node has up to one row per type, so this many rows hold enough different nodes.
    rows = await queries.fetch("doctor.conditions", types=list(types), named_max=(NAMED_MAX + 1) * len(types))
    by_node: dict[str, list[str]] = {}
    for row in rows:
        condition = f"{row['type']} ({row['reason']})" if row["reason"] else row["type"]
        by_node.setdefault(row["node_id"], []).append(condition)
    affected = [AffectedNode(node_id=node_id, about=", ".join(found)) for node_id, found in by_node.items()]
    return affected[: NAMED_MAX + 1]


async def expiring(queries: Queries, *, within_ms: int) -> list[AffectedNode]:
    """Return the connected nodes in the last sixth of their certificate's lifetime, the first to expire first.

    Only certificates that expire within `within_ms` count.
    """
    rows = await queries.fetch("doctor.expiring", within_ms=within_ms, named_max=NAMED_MAX + 1)
    return [AffectedNode(node_id=row["node_id"], about=f"{row['left_ms'] // 1000} s left") for row in rows]


async def locked_out(queries: Queries, *, comes_back_ms: int) -> list[AffectedNode]:
    """Return the disconnected nodes that can no longer rejoin by themselves.

    Their last certificate expired more than `comes_back_ms` ago, which is the grace period for rejoining.
    """
    rows = await queries.fetch(
        "doctor.locked_out", comes_back_ms=comes_back_ms, looked_at_max=SCANNED_ROWS_MAX, named_max=NAMED_MAX + 1
    )
    return [AffectedNode(node_id=row["node_id"]) for row in rows]


async def quarantined(queries: Queries) -> list[AffectedNode]:
    """Return the nodes in quarantine."""
    rows = await queries.fetch("doctor.quarantined", named_max=NAMED_MAX + 1)
    return [AffectedNode(node_id=row["node_id"], about=row["reason"]) for row in rows]


async def flapping(queries: Queries, *, within_ms: int, ends_min: int, event_type: str) -> list[AffectedNode]:
    """Return flapping nodes, with at least `ends_min` ended sessions within this time, the worst first."""
    rows = await queries.fetch(
        "doctor.unsettled",
        within_ms=within_ms,
        ends_min=ends_min,
        event_type=event_type,
        looked_at_max=SCANNED_ROWS_MAX,
        named_max=NAMED_MAX + 1,
    )
    return [AffectedNode(node_id=row["node_id"], about=f"{row['ends']} sessions ended") for row in rows]


async def behind(queries: Queries, *, version: int) -> list[AffectedNode]:
    """Return the connected nodes with an older trust bundle."""
    rows = await queries.fetch("doctor.behind", version=version, named_max=NAMED_MAX + 1)
    return [AffectedNode(node_id=row["node_id"]) for row in rows]


async def other_set(queries: Queries, *, epoch: int | None, sha256: bytes | None) -> list[tuple[AffectedNode, int]]:
    """Return the connected nodes whose approver set is not the given one, each with its trust bundle's version."""
    rows = await queries.fetch("doctor.other_set", epoch=epoch, sha256=sha256, named_max=NAMED_MAX + 1)
    return [(AffectedNode(node_id=row["node_id"]), row["trust_version"]) for row in rows]


async def presence(queries: Queries) -> Presence:
    """Return how many of the nodes that should be connected are not."""
    [row] = await queries.fetch("doctor.presence", named_max=NAMED_MAX + 1)
    unreachable = [AffectedNode(node_id=node_id) for node_id in row["unreachable"]]
    return Presence(expected=row["expected"], offline=row["offline"], unreachable=unreachable)


async def not_told(queries: Queries, *, urls: Sequence[str]) -> list[AffectedNode]:
    """Return the connected nodes that do not know all of these gateway addresses.

    Their daemons lack the capability `GATEWAY_LIST`, so they learn addresses only with a new certificate.
    """
    rows = await queries.fetch("doctor.not_told", urls=list(urls), learns=GATEWAY_LIST, named_max=NAMED_MAX + 1)
    return [AffectedNode(node_id=row["node_id"]) for row in rows]


async def hosts_away(queries: Queries, *, fenced: Sequence[str] = ()) -> list[AffectedNode]:
    """Return the offline nodes that still have instances that are not lost.

    `fenced` are the ids of fenced hosts. The old copies that a failover has left on them do not count either.
    """
    rows = await queries.fetch("doctor.hosts_away", fenced=list(fenced), named_max=NAMED_MAX + 1)
    return [AffectedNode(node_id=row["node_id"]) for row in rows]


async def hosts_without_room(queries: Queries, *, connected_ms: int) -> list[AffectedNode]:
    """Return the enabled nodes that have been connected for this long and have reported no capacity in this session."""
    rows = await queries.fetch("doctor.hosts_without_room", connected_ms=connected_ms, named_max=NAMED_MAX + 1)
    return [AffectedNode(node_id=row["node_id"]) for row in rows]


async def hosts_of_switches(queries: Queries, *, for_ms: int) -> list[AffectedNode]:
    """Return the nodes with imported VMs that have been down for this long during the switch-over of their import."""
    return _affected_nodes(await queries.fetch("doctor.hosts_of_switches", for_ms=for_ms, named_max=NAMED_MAX + 1))


async def hosts_of_instances(queries: Queries, *, states: Sequence[str], for_ms: int) -> list[AffectedNode]:
    """Return the nodes with instances that have been in one of these states for this long.

    On an offline node, only lost instances and imports count: `hosts_away` covers its other instances.
    """
    rows = await queries.fetch("doctor.hosts_of_instances", states=list(states), for_ms=for_ms, named_max=NAMED_MAX + 1)
    return _affected_nodes(rows)


async def hosts_of_reasons(queries: Queries, reasons: Sequence[str]) -> list[AffectedNode]:
    """Return the nodes with running instances that have one of these reasons."""
    rows = await queries.fetch("doctor.hosts_of_reasons", reasons=list(reasons), named_max=NAMED_MAX + 1)
    return _affected_nodes(rows)


async def bookings_at_risk(queries: Queries) -> list[AffectedNode]:
    """Return the nodes that may be unable to fulfil a current or future booking."""
    return _affected_nodes(await queries.fetch("doctor.bookings_at_risk", named_max=NAMED_MAX + 1))


async def nodes_with_competing_bookings(queries: Queries) -> list[str]:
    """Return the nodes with several current or future bookings, of which some reserve more than GPUs."""
    return [row["node_id"] for row in await queries.fetch("doctor.nodes_with_competing_bookings")]


async def bookings_rolled_back(queries: Queries) -> list[AffectedNode]:
    """Return the nodes of bookings that continue although the creation of their cluster has failed."""
    return _affected_nodes(await queries.fetch("doctor.bookings_rolled_back", named_max=NAMED_MAX + 1))


async def bookings_stuck(queries: Queries, *, for_ms: int) -> list[AffectedNode]:
    """Return the nodes connected for `for_ms` on which a booking is stuck, either waiting for the node or ending."""
    active = messages.ASSIGNMENT_STATE_ACTIVE
    rows = await queries.fetch("doctor.bookings_stuck", for_ms=for_ms, active=active, named_max=NAMED_MAX + 1)
    return _affected_nodes(rows)


async def failed_workflows(queries: Queries, *, workflow_type: str, within_ms: int) -> list[AffectedNode]:
    """Return the hosts of instances whose last backup or migration has failed within this time."""
    rows = await queries.fetch(
        "doctor.failed_workflows", type=workflow_type, within_ms=within_ms, named_max=NAMED_MAX + 1
    )
    return _affected_nodes(rows)


async def drains_stuck(queries: Queries, *, idle_ms: int) -> list[AffectedNode]:
    """Return the hosts that are being drained and have instances, none of which has moved for this long."""
    return _affected_nodes(await queries.fetch("doctor.drains_stuck", idle_ms=idle_ms, named_max=NAMED_MAX + 1))


async def instances_left_over(queries: Queries) -> list[AffectedNode]:
    """Return the hosts that are back online and still have old VMs of instances that were recovered elsewhere."""
    return _affected_nodes(await queries.fetch("doctor.instances_left_over", named_max=NAMED_MAX + 1))


def _affected_nodes(rows: Sequence[Row]) -> list[AffectedNode]:
    """Describe each node by its first affected instance or booking (`name`) and the number of others (`more`)."""
    return [
        AffectedNode(node_id=row["node_id"], about=row["name"] + (f" and {row['more']} more" if row["more"] else ""))
        for row in rows
    ]
