"""`/v1/gateways`: list the gateways, and drain one.

A repeated request changes nothing, so it needs no idempotency key. A drain starts at the next lease renewal.

A gateway is a process that nodes connect to. It renews a lease in the database while it is live. A drain moves its
nodes' sessions to other gateways. Siblings are the gateway processes of one server, which drain together.
"""

from __future__ import annotations

from typing import Annotated, Any

from fastapi import APIRouter, Path
from pydantic import Field

from bettercompute.api import callers
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.schemas import rfc3339
from bettercompute.models.fields import Id
from bettercompute.models.model import Model, Time
from bettercompute.services import gateways
from bettercompute.store import leases
from bettercompute.store.leases import GatewayLease

_GatewayId = Annotated[Id, Path(description="The gateway's name, as `GET /v1/gateways` lists it.")]

router = APIRouter(prefix="/v1/gateways", tags=["gateways"])


class GatewayShape(Model):
    """A gateway, as of its last lease renewal."""

    gateway_id: str
    """The name that the gateway has in its configuration."""
    live: bool
    """Its lease has not run out."""
    draining: bool
    """It is sending its sessions to other gateways."""
    advertise_url: str
    """Where nodes reach it."""
    version: str
    """The release that it runs."""
    sessions: int
    """How many nodes it held at its last lease renewal."""
    sessions_max: int
    """The most sessions that it accepts."""
    tunnels: int
    """How many tunnels it carried at its last lease renewal."""
    drain_requested_at: Time | None
    """When an operator asked it to drain. Null: nobody has."""
    drain_requested_by: str | None
    """The name of the API token or user that asked it to drain. Null: nobody has."""
    started_at: Time | None
    """When its process took the lease."""
    renewed_at: Time | None
    """When it last renewed the lease."""
    retired_at: Time | None
    """When it stopped, or was given up for dead. Null: it is in service."""
    server: str = ""
    """The same for the processes of one `serve`, which share a port and drain together. Empty: it runs alone."""


class GatewayList(Model):
    """The gateways of the installation. They are few, so there are no pages."""

    items: list[GatewayShape]
    """All that are not retired."""


class GatewayDetail(GatewayShape):
    """A gateway and its connected nodes. The nodes are current; `sessions` may lag by one lease renewal.

    While it drains, the nodes, `tunnels` and `refuses` are those of all live gateways with its `server`.
    """

    nodes: int
    """How many nodes it holds now."""
    node_ids: list[str]
    """The ids of the connected nodes. The list may be truncated; `nodes` is the full count."""
    refuses: bool
    """The gateway is draining and refuses new sessions."""
    arrived: int = 0
    """How many of the nodes that it held when the drain began are connected to another gateway."""
    missing: int = 0
    """How many of those nodes are connected nowhere. Locked and revoked nodes are not counted."""
    missing_node_ids: list[str] = Field(default_factory=list)
    """The ids of the missing nodes. The list may be truncated."""
    old_daemon_node_ids: list[str] = Field(default_factory=list)
    """The missing nodes whose daemon is too old to learn the addresses of gateways. The list may be truncated."""
    live_processes: int = 0
    """How many live gateways this answer covers: this one, and while it drains the others with its `server`."""


@router.get("")
async def list_gateways(context: Context, _: callers.Viewer) -> GatewayList:
    """List the gateways that are not retired."""
    return GatewayList(items=[GatewayShape(**_fields(lease)) for lease in await leases.list_all(context.database)])


@router.get("/{gateway_id}")
async def get_gateway(gateway_id: _GatewayId, context: Context, _: callers.Viewer) -> GatewayDetail:
    """Return one gateway, even a retired one, with the nodes that it holds."""
    return await _detail(context, await gateways.find(context.database, gateway_id))


@router.post("/{gateway_id}/drain")
async def drain(gateway_id: _GatewayId, context: Context, caller: callers.Operator) -> GatewayDetail:
    """Ask a gateway to refuse new sessions and to send the ones it has elsewhere, spread over time."""
    return await _detail(context, await gateways.drain(context, gateway_id=gateway_id, requested_by=caller.name))


@router.delete("/{gateway_id}/drain")
async def undo_drain(gateway_id: _GatewayId, context: Context, caller: callers.Operator) -> GatewayDetail:
    """Let a gateway take sessions again; those that have left stay where they are."""
    return await _detail(context, await gateways.undo_drain(context, gateway_id=gateway_id, requested_by=caller.name))


async def _detail(context: ApiContext, lease: GatewayLease) -> GatewayDetail:
    siblings = await leases.siblings_of(context.database, lease) if lease.draining else []
    processes = [lease, *siblings]
    live = [process for process in processes if process.live]
    # The sessions of a dead process stay in the database for two minutes, and must not count. But if no process is
    # live, the server may only have lost its connection to the database, so then none is taken for dead.
    dead_names = [process.name for process in processes if not process.live] if live else []
    counted_names = [process.name for process in live or processes]
    connected = await leases.held(context.database, name=counted_names[0], siblings=counted_names[1:])
    moved = await leases.arrivals(
        context.database,
        name=lease.name,
        siblings=[sibling.name for sibling in siblings],
        dead=dead_names,
    )
    running = live or [lease]
    return GatewayDetail(
        **dict[str, Any](_fields(lease), tunnels=sum(process.tunnel_count for process in running)),
        nodes=connected.nodes,
        node_ids=list(connected.names),
        refuses=all(process.refuses for process in running),
        arrived=moved.arrived,
        missing=moved.missing,
        missing_node_ids=moved.names,
        old_daemon_node_ids=moved.old_daemons,
        live_processes=len(live),
    )


def _fields(lease: GatewayLease) -> dict[str, Any]:
    """Return the fields of a `GatewayShape`."""
    return {
        "gateway_id": lease.name,
        "server": lease.server,
        "live": lease.live,
        "draining": lease.draining,
        "advertise_url": lease.advertise_url,
        "version": lease.version,
        "sessions": lease.stream_count,
        "sessions_max": lease.stream_limit,
        "tunnels": lease.tunnel_count,
        "drain_requested_at": rfc3339(lease.drain_requested_at_ms),
        "drain_requested_by": lease.drain_requested_by,
        "started_at": rfc3339(lease.started_at_ms),
        "renewed_at": rfc3339(lease.renewed_at_ms),
        "retired_at": rfc3339(lease.retired_at_ms),
    }
