"""The WebSockets `/v1/nodes/ID/tunnel` and `/v1/instances/ID/tunnel`, and the list of tunnels.

A *tunnel* carries a program's input and output, a TCP connection, a console or a disk between a client and a node.
A token's *login* is its right to run programs on nodes: none, as an ordinary user, or as root.
See docs/fleet/tunnels.md.
"""

from __future__ import annotations

import asyncio
import json
from http import HTTPStatus
from typing import Annotated, Any, Final

from fastapi import APIRouter, Depends, Query, Response, WebSocket
from fastapi.responses import JSONResponse
from starlette.websockets import WebSocketDisconnect

from bettercompute.api import callers, label_scopes
from bettercompute.api.auth import Principal
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.id_prefixes import FilteredNodeId, ScopedNodeId, TunnelId
from bettercompute.api.instances import VisibleInstance
from bettercompute.api.paging import PAGE_ROWS, AfterId, Limit, Page, next_cursor
from bettercompute.api.problems import problem
from bettercompute.errors import Refused, Unavailable
from bettercompute.models.model import Model, OneOf, Time
from bettercompute.models.times import rfc3339
from bettercompute.protocol import messages
from bettercompute.protocol.frames import ProtocolError
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.tunnel_requests import REQUEST_BYTES_MAX, ExecRequest, TunnelRequest, parse_request
from bettercompute.services.access import check_login
from bettercompute.services.instance_tunnels import check_entry
from bettercompute.services.tunnels import TunnelService, ask_to_end
from bettercompute.session.tunnels import DATA_BYTES_MAX, FAILED_EXIT_CODE, INPUT_BYTES_MAX, TunnelReason, refuse_tunnel
from bettercompute.store import tunnels
from bettercompute.store.tunnels import Tunnel

PROTOCOL: Final = "bc.tunnel.v1"
# A WebSocket message must be able to hold the largest data frame, or the request.
MESSAGE_BYTES_MAX: Final = INPUT_BYTES_MAX + DATA_BYTES_MAX
# How long a client has to send its request after the WebSocket opens.
REQUEST_S: Final = 30.0

router = APIRouter(prefix="/v1", tags=["tunnels"])


async def _caller_with_login(
    caller: callers.ScopedOperator,
) -> Principal:
    check_login(caller, root=False)
    return caller


async def _lister_with_login(
    caller: callers.FilteredOperator,
) -> Principal:
    """Check the login for a listing, which filters by the caller's labels itself, as its path names no node."""
    return await _caller_with_login(caller)


CallerWithLogin = Annotated[Principal, Depends(_caller_with_login)]
"""A caller that may run programs on nodes. Only such callers may see what others ran."""


class TunnelShape(Model):
    """A tunnel into a node or an instance, open or ended."""

    tunnel_id: str
    """A UUID. Newer tunnels have higher ones."""
    node_id: str
    """The node that it leads into, or the host of its instance."""
    state: Annotated[str, OneOf(("open", "ended"))]
    """Whether it still carries data."""
    opened_by: str
    """The token or user that opened it."""
    why: str
    """The reason that was given for the audit log. It may be empty."""
    op: str
    """The kind of tunnel: `exec`, `tcp`, `ssh`, `console` or `disk`."""
    root: bool
    """Whether its program runs as root."""
    request: dict[str, Any]
    """The remaining request fields. Environment variables appear by name only."""
    started_at: Time | None
    """When it was opened."""
    ended_at: Time | None
    """Null: it is open."""
    end_asked_by: str | None
    """The token or user that has asked to end it. Null: nobody has."""
    input_bytes: int
    """How much the client has sent."""
    output_bytes: int
    """How much the client was sent."""
    exit_code: int | None
    """Null: it is open, or ended without an exit code."""
    reason: str
    """Why it ended without an exit code."""
    message: str
    """A sentence about `reason`."""
    recording: str
    """The path of the terminal's recording on the host of the API."""
    recording_problem: str
    """Why the recording is missing or not whole. Empty: it has no problem."""
    instance_id: str | None = None
    """Null: it leads into the node."""
    owner: str | None = None
    """The customer of that instance."""


@router.websocket("/nodes/{node_id}/tunnel")
async def open_tunnel(websocket: WebSocket, node_id: ScopedNodeId, context: Context, caller: CallerWithLogin) -> None:
    """Open a tunnel. A refusal is a problem document before the WebSocket upgrade, and a `closed` frame after it."""
    service = _service(context)
    await service.check_node(node_id)
    # Without an instance id, the tunnel leads into the node itself.
    await _serve(websocket, service, node_id=node_id, instance_id="", caller=caller)


@router.websocket("/instances/{instance_id}/tunnel")
async def open_instance_tunnel(
    websocket: WebSocket, caller: callers.ScopedOperatorOrCustomer, instance: VisibleInstance, context: Context
) -> None:
    """Open a tunnel into an instance. Refusals are as for a node, but those that concern the host come as `closed`."""
    check_entry(instance.entry, caller)  # refuses a caller who may not enter an instance with this spec
    await _serve(
        websocket, _service(context), node_id=instance.node_id, instance_id=instance.instance_id, caller=caller
    )


async def _serve(
    websocket: WebSocket, service: TunnelService, *, node_id: str, instance_id: str, caller: Principal
) -> None:
    if PROTOCOL not in websocket.scope["subprotocols"]:
        raise refuse(Reason.BAD_REQUEST, f"this WebSocket speaks {PROTOCOL}: name it in sec-websocket-protocol")
    await websocket.accept(subprotocol=PROTOCOL)
    client = _Client(websocket)
    try:
        try:
            request = await client.read_request(instance_id)
        except Refused as error:  # after the upgrade, a refusal can only be sent as a frame
            closed = messages.TunnelClosed(exit_code=FAILED_EXIT_CODE, reason=str(error.reason), message=error.message)
            await client.send(messages.TunnelFrame(closed=closed).SerializeToString())
        else:
            await service.serve(node_id, request, caller=caller, client=client)
        await websocket.close()
    except Refused, WebSocketDisconnect, RuntimeError:
        # The client is gone. Starlette raises RuntimeError on a send after a disconnect.
        pass


@router.get("/nodes/{node_id}/tunnel", status_code=426, response_class=Response)
async def explain_tunnel(node_id: ScopedNodeId, _: CallerWithLogin) -> JSONResponse:
    """Open a tunnel into the node: a WebSocket with subprotocol `bc.tunnel.v1`. An ordinary GET is refused with 426."""
    return _upgrade_required(f"/v1/nodes/{node_id}/tunnel")


@router.get("/instances/{instance_id}/tunnel", status_code=426, response_class=Response)
async def explain_instance_tunnel(caller: callers.ScopedOperatorOrCustomer, instance: VisibleInstance) -> JSONResponse:
    """Open a tunnel into the instance: a WebSocket like a node's. An ordinary GET is refused with 426."""
    check_entry(instance.entry, caller)
    return _upgrade_required(f"/v1/instances/{instance.instance_id}/tunnel")


def _upgrade_required(path: str) -> JSONResponse:
    return problem(
        HTTPStatus.UPGRADE_REQUIRED,
        f"{path} is a WebSocket, and the request came without an upgrade: the proxy "
        "must pass the headers Upgrade and Connection, see docs/fleet/tunnels.md",
        reason="upgrade-required",
        headers={"upgrade": "websocket", "connection": "upgrade"},
    )


@router.get("/tunnels")
async def list_tunnels(
    context: Context,
    caller: Annotated[Principal, Depends(_lister_with_login)],
    node_id: FilteredNodeId = None,
    open_only: Annotated[bool, Query(alias="open", description="Only those that have not ended.")] = False,
    after: AfterId = None,
    limit: Limit = PAGE_ROWS,
) -> Page[TunnelShape]:
    """List tunnels, the newest first."""
    page = await tunnels.list_page(
        context.database, before=after or tunnels.NEWEST, page_size=limit, node_id=node_id, open_only=open_only
    )
    # None: the caller's token is not limited by labels, and sees the tunnels of all nodes.
    in_scope = await label_scopes.within(context.database, caller, {tunnel.node_id for tunnel in page})
    return Page(
        items=[_shape(tunnel) for tunnel in page if in_scope is None or tunnel.node_id in in_scope],
        next=next_cursor(page, limit, lambda last: last.tunnel_id),
    )


@router.get("/tunnels/{tunnel_id}")
async def get_tunnel(tunnel_id: TunnelId, context: Context, caller: CallerWithLogin) -> TunnelShape:
    """Return one tunnel."""
    return await _read(context, tunnel_id)


@router.delete("/tunnels/{tunnel_id}")
async def end_tunnel(tunnel_id: TunnelId, context: Context, caller: CallerWithLogin) -> TunnelShape:
    """End a tunnel within 5 s, with everything that runs in it. One that has ended stays as it is."""
    await ask_to_end(context, tunnel_id=tunnel_id, asked_by=caller.name)
    return await _read(context, tunnel_id)


class _Client:
    """Adapts the WebSocket to the protocol `services.tunnels.TunnelClient`."""

    def __init__(self, websocket: WebSocket) -> None:
        self._websocket = websocket

    async def read_request(self, instance_id: str) -> TunnelRequest:
        """Return the request, which is the first message. With `instance_id`, it leads into that instance."""
        try:
            async with asyncio.timeout(REQUEST_S):
                message = await self._next()
        except TimeoutError:
            raise refuse(Reason.BAD_REQUEST, f"no request came for {REQUEST_S:g} s: send it at once") from None
        text = message.get("text")
        if text is None or len(text.encode()) > REQUEST_BYTES_MAX:
            detail = f"the first message must be the request, a text message of at most {REQUEST_BYTES_MAX} bytes"
            raise refuse(Reason.BAD_REQUEST, f"{detail}: send long arguments on standard input")
        try:
            value = json.loads(text)
        except ValueError, RecursionError:
            raise refuse(Reason.BAD_REQUEST, 'the request is not JSON, as in {"op": "exec"}') from None
        if instance_id and isinstance(value, dict):  # `parse_request` refuses any other value
            if value.get("op") == ExecRequest.op:
                raise refuse(Reason.BAD_REQUEST, "no program can be run in an instance: use the op ssh, tcp or console")
            value.setdefault("instance", instance_id)
            if value["instance"] != instance_id:
                raise refuse(Reason.BAD_REQUEST, "the request names another instance than the path: leave it out")
        return parse_request(value)

    async def receive(self) -> bytes:
        """Return the next message."""
        data = (await self._next()).get("bytes")
        if data is None:
            raise ProtocolError("a text message after the request: every later message is a binary TunnelFrame")
        return bytes(data)

    async def send(self, message: bytes) -> None:
        """Send a frame. Waits if the client reads too slowly."""
        try:
            await self._websocket.send_bytes(message)
        except (WebSocketDisconnect, RuntimeError) as error:
            raise _client_gone() from error

    async def lost(self) -> None:
        """Wait until the server has lost the connection, which `server/websocket.py` signals."""
        await self._websocket.state.connection_lost.wait()

    async def _next(self) -> dict[str, Any]:
        try:
            message = await self._websocket.receive()
        except RuntimeError as error:  # a disconnect was received before
            raise _client_gone() from error
        if message["type"] == "websocket.disconnect":
            raise _client_gone()
        return dict(message)


def _client_gone() -> Refused:
    return refuse_tunnel(TunnelReason.CLIENT_GONE, "the client closed the connection, or lost it")


def _service(context: ApiContext) -> TunnelService:
    if context.tunnels is None:
        raise Unavailable("this api process cannot reach any gateway")
    return context.tunnels


async def _read(context: ApiContext, tunnel_id: str) -> TunnelShape:
    tunnel = await tunnels.get(context.database, tunnel_id=tunnel_id)
    if tunnel is None:
        raise refuse(Reason.NOT_FOUND, f"no tunnel {tunnel_id}: `tunnels list` shows those of the last 30 days")
    return _shape(tunnel)


def _shape(tunnel: Tunnel) -> TunnelShape:
    copied_fields = {name: getattr(tunnel, name) for name in TunnelShape.model_fields if hasattr(tunnel, name)}
    return TunnelShape(
        **copied_fields,
        state="open" if tunnel.ended_at_ms is None else "ended",
        started_at=rfc3339(tunnel.started_at_ms),
        ended_at=rfc3339(tunnel.ended_at_ms),
    )
