"""Gateway leases: one row per gateway id, guarded by a token. A retired id is never used again.

A *gateway* is a process that holds nodes' sessions. It renews its *lease* to show that it is alive, and an expired
lease is *retired* in the end. To *drain* a gateway is to hand its sessions over to other gateways. Its *siblings* are
the other gateway processes of the same `serve` command. A *stream* is a node's connection to a gateway.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from bettercompute.protocol.addresses import gateway_list
from bettercompute.protocol.capabilities import GATEWAY_LIST
from bettercompute.store import channels, history_stamps
from bettercompute.store.database import Queries, Row, Transaction

LEASE_LIFETIME_MS = 15_000
# How many of a gateway's connected nodes are listed by name.
HELD_NAMES_MAX = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class NewLease:
    """The values that a gateway registers at its start."""

    name: str
    """The gateway id, made at process start and never reused."""
    token: str
    advertise_url: str
    internal_url: str
    version: str
    stream_limit: int
    drain_requested_by: str | None = None
    """The operator that asked this process to drain under an earlier gateway id. A new id keeps the request."""
    server: str = ""
    """The id that the gateway processes of one `serve` share. Empty: the gateway runs alone."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HeldCertificates:
    """The gateway's serving certificate and the node CAs that it trusts. A CA is named by its public key's SHA-256."""

    serving_not_after_ms: int
    serving_ca_sha256: str | None
    """None if the chain does not contain the CA."""
    node_cas_sha256: tuple[str, ...]
    serving_names: tuple[str, ...] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Health:
    """The state that a gateway reports at each renewal, for `doctor` and for key rotations."""

    wall_ms: int
    """The gateway's own clock."""
    revocations_age_ms: int | None
    """Age of the gateway's revocation list. None until it has one."""
    certificates: HeldCertificates | None
    """None if the gateway does not know them."""
    tunnels: int = 0
    """Open tunnels."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RenewedLease:
    """The answer to a renewal."""

    drain_requested_by: str | None
    """The operator that asked the gateway to drain, or None."""
    timeline: str
    """PostgreSQL's timeline. Empty if the server does not report it."""
    stamp: bytes = b""
    """The newest stamp of the database's history (see `store.history_stamps`). It may be empty.

    The gateway passes it to its next renewal. If the database no longer has it, the database has lost commits.
    """
    lacks_stamp: bool = False
    """The database has lost the stamp that the gateway had."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayNodes:
    """The nodes whose session belongs to a gateway."""

    nodes: int
    names: tuple[str, ...]
    """The first `HELD_NAMES_MAX` of them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Arrivals:
    """The nodes that have left a gateway since it was asked to drain, and whether they have reconnected."""

    arrived: int
    """Connected to another gateway."""
    missing: int
    """Not connected again yet."""
    names: list[str]
    """The first `HELD_NAMES_MAX` of the missing nodes."""
    old_daemons: list[str]
    """The first `HELD_NAMES_MAX` of the missing nodes whose daemon does not learn the addresses of gateways."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayLease:
    """A gateway as other processes see it. `live` uses the database's clock."""

    name: str
    expires_at_ms: int
    advertise_url: str
    internal_url: str
    version: str
    stream_count: int
    stream_limit: int
    tunnel_count: int
    """At the last renewal."""
    draining: bool
    """An operator asked it to drain, or it reports that it drains."""
    refuses: bool
    """The gateway reports that it accepts no new session."""
    drain_requested_at_ms: int | None
    drain_requested_by: str | None
    started_at_ms: int
    renewed_at_ms: int
    retired_at_ms: int | None
    live: bool
    server: str = ""
    """The id that it shares with its siblings. Empty: it runs alone."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionHolder:
    """The gateway that holds a node's session."""

    gateway_id: str
    advertise_url: str
    internal_url: str
    server: str = ""


async def claim(queries: Queries, lease: NewLease) -> bool:
    """Insert the row, or extend it if an earlier claim committed but its reply was lost.

    False: the id is retired or has another token.
    """
    row = await queries.fetch_one(
        "leases.claim",
        name=lease.name,
        token=lease.token,
        lifetime_ms=LEASE_LIFETIME_MS,
        advertise_url=lease.advertise_url,
        internal_url=lease.internal_url,
        version=lease.version,
        stream_limit=lease.stream_limit,
        drain_requested_by=lease.drain_requested_by,
        server=lease.server,
    )
    return row is not None


async def renew(
    queries: Queries,
    *,
    name: str,
    token: str,
    stream_count: int,
    draining: bool = False,
    health: Health | None = None,
    stamp: bytes = b"",
) -> RenewedLease | None:
    """Extend the lease. None: the lease was retired, so the gateway must never use this id again.

    `stamp` is the gateway's last `RenewedLease.stamp`.
    """
    certificates = None if health is None else health.certificates
    held_stamp = history_stamps.parse(stamp)
    row = await queries.fetch_one(
        "leases.renew",
        name=name,
        token=token,
        lifetime_ms=LEASE_LIFETIME_MS,
        stream_count=stream_count,
        tunnel_count=0 if health is None else health.tunnels,
        draining=draining,
        wall_ms=None if health is None else health.wall_ms,
        revocations_age_ms=None if health is None else health.revocations_age_ms,
        serving_not_after_ms=None if certificates is None else certificates.serving_not_after_ms,
        serving_ca_sha256=None if certificates is None else certificates.serving_ca_sha256,
        node_cas_sha256=None if certificates is None else list(certificates.node_cas_sha256),
        serving_names=None if certificates is None else certificates.serving_names,
        stamp=stamp,
        stamp_number=None if held_stamp is None else held_stamp.number,
    )
    return None if row is None else RenewedLease(**row)


async def timeline(queries: Queries) -> str:
    """Return PostgreSQL's timeline. It changes when a standby is promoted."""
    [row] = await queries.fetch("leases.timeline")
    current: str = row["timeline"]
    return current


async def release(queries: Queries, *, name: str, token: str) -> bool:
    """End the lease at an orderly stop."""
    return await queries.fetch_one("leases.release", name=name, token=token) is not None


async def expire(queries: Queries, *, name: str) -> None:
    """End the lease of a process that is known to be dead, without waiting for its time."""
    await queries.fetch("leases.expire", name=name)


async def request_drain(queries: Queries, *, name: str, requested_by: str) -> bool:
    """Ask a gateway and its siblings to hand over their sessions. False: the name is unknown or retired."""
    rows = await queries.fetch("leases.request_drain", name=name, requested_by=requested_by, channel=channels.GATEWAYS)
    return bool(rows)


async def undo_drain(queries: Queries, *, name: str) -> bool:
    """Let a gateway and its siblings accept sessions again. False: the name is unknown or retired."""
    return bool(await queries.fetch("leases.undo_drain", name=name, channel=channels.GATEWAYS))


async def retire(transaction: Transaction, *, name: str, expired_for_ms: int) -> bool:
    """Retire a lease that expired more than `expired_for_ms` ago. False: it is too recent, or retired already."""
    return await transaction.fetch_one("leases.retire", name=name, expired_for_ms=expired_for_ms) is not None


async def retire_abandoned(queries: Queries, *, expired_for_ms: int) -> list[str]:
    """Retire the leases that expired more than `expired_for_ms` ago and hold no session. Return their names."""
    return [row["name"] for row in await queries.fetch("leases.retire_abandoned", expired_for_ms=expired_for_ms)]


async def list_all(queries: Queries, *, with_retired: bool = False) -> list[GatewayLease]:
    """Return all gateways, ordered by name."""
    rows = await queries.fetch("leases.list", with_retired=with_retired, name=None)
    return [_lease(row) for row in rows]


def live_urls(gateways: Iterable[GatewayLease]) -> tuple[str, ...]:
    """Return the addresses of the live gateways, to send to nodes.

    The list's length is limited. The oldest gateways come first, so that new ones cannot displace them.
    """
    return gateway_list(
        gateway.advertise_url for gateway in sorted(gateways, key=lambda lease: lease.started_at_ms) if gateway.live
    )


async def get(queries: Queries, *, name: str) -> GatewayLease | None:
    """Return one gateway, even a retired one."""
    row = await queries.fetch_one("leases.list", with_retired=True, name=name)
    return None if row is None else _lease(row)


async def siblings_of(queries: Queries, lease: GatewayLease) -> list[GatewayLease]:
    """Return the other processes of a gateway's server, except retired ones."""
    if not lease.server:
        return []
    return [other for other in await list_all(queries) if other.server == lease.server and other.name != lease.name]


async def connections_max(queries: Queries) -> int:
    """Return how many connections PostgreSQL allows this role in this database."""
    [row] = await queries.fetch("leases.connections_max")
    return int(row["allowed"])


def _lease(row: Row) -> GatewayLease:
    return GatewayLease(**{name: row[name] for name in GatewayLease.__dataclass_fields__})


async def session_holder(queries: Queries, *, node_id: str) -> SessionHolder | None:
    """Return the gateway that holds a node's session. None: no gateway with a valid lease does."""
    row = await queries.fetch_one("leases.session_holder", node_id=node_id)
    return None if row is None else SessionHolder(**{name: row[name] for name in SessionHolder.__dataclass_fields__})


async def held(queries: Queries, *, name: str, siblings: Sequence[str] = ()) -> GatewayNodes:
    """Return the nodes that are connected to a gateway, or to `siblings`."""
    row = await queries.fetch_one("leases.held", gateway_ids=[name, *siblings], names_max=HELD_NAMES_MAX)
    assert row is not None, "an aggregate returns one row"
    return GatewayNodes(nodes=row["nodes"], names=tuple(row["names"]))


async def arrivals(queries: Queries, *, name: str, siblings: Sequence[str] = (), dead: Sequence[str] = ()) -> Arrivals:
    """Return where the nodes of a draining gateway and of `siblings` have gone.

    A session on one of the gateways in `dead` does not count as a connection.
    """
    [row] = await queries.fetch(
        "leases.arrivals", gateway_ids=[name, *siblings], dead=list(dead), learns=GATEWAY_LIST, names_max=HELD_NAMES_MAX
    )
    return Arrivals(**{field: row[field] for field in Arrivals.__dataclass_fields__})


async def delete_retired(queries: Queries, *, retired_for_ms: int) -> int:
    """Delete rows that were retired long ago. Return their number."""
    return len(await queries.fetch("leases.delete_retired", retired_for_ms=retired_for_ms))
