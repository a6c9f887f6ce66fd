"""Authorize tunnel requests against the node's spec and the `[access]` table of bcd's configuration.

A *ticket* is the API's signed permission for one tunnel, and contains the request. An *op* is a kind of tunnel, such as
`ssh`. A *power* is an action to which the host's own configuration must consent.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from dataclasses import dataclass, field

from bettercompute.daemon.access import AccessSettings, check_op, check_power
from bettercompute.daemon.commands.programs import ProgramStarter
from bettercompute.daemon.tunnels.connections import allowed_addresses, connect_tcp, tunnel_ssh, tunnel_tcp
from bettercompute.daemon.tunnels.instances import HostedInstances, InstanceTunnels, connect_to_instance
from bettercompute.daemon.tunnels.programs import find_user, tunnel_exec
from bettercompute.daemon.tunnels.shared_connections import SharedConnections
from bettercompute.daemon.tunnels.stream import TunnelStream
from bettercompute.pki.tickets import Ticket
from bettercompute.protocol import messages, powers
from bettercompute.protocol.tunnel_requests import (
    ConsoleRequest,
    DiskRequest,
    ExecRequest,
    SshRequest,
    TcpRequest,
    TunnelRequest,
    instance_of,
)
from bettercompute.session.tunnels import TunnelReason, refuse_tunnel


@dataclass(frozen=True, slots=True, kw_only=True)
class HostRequests:
    """Runs the request in a ticket. The rules are read when a tunnel opens, and for each connection in it."""

    access: Callable[[], messages.AccessSection]
    settings: Callable[[], AccessSettings]
    approvers: Callable[[], bool]
    """Returns whether destructive commands need approvals on this node."""
    starter: ProgramStarter
    instances: Callable[[], HostedInstances | None] = lambda: None
    """Returns None on a node that hosts no instances."""
    _instance_tunnels: InstanceTunnels = field(default_factory=InstanceTunnels, init=False)
    _shared: SharedConnections = field(default_factory=SharedConnections, init=False)

    def owner_of(self, instance_id: str) -> str:
        """Return the customer who owns an instance, or an empty string if there is none."""
        hosted = self.instances()
        spec = None if hosted is None else hosted.entry_of(instance_id)
        return "" if spec is None else spec.owner

    async def __call__(self, stream: TunnelStream, ticket: Ticket) -> messages.TunnelClosed:
        """Run a ticket's request to its end. Raises a `refuse_tunnel` error that says who can allow it."""
        request, access, settings = ticket.request, self.access(), self.settings()
        self._authorize(request)
        if isinstance(request, TcpRequest) and request.multiplex:
            return await self._run_shared_tunnel(stream, request)
        # Consoles and disks always belong to an instance. TCP and SSH requests do if they name one.
        if isinstance(request, ConsoleRequest | DiskRequest) or (
            not isinstance(request, ExecRequest) and request.instance
        ):
            return await self._instance_tunnels.run(stream, request, self.instances())
        match request:
            case TcpRequest():
                return await tunnel_tcp(stream, request, settings=settings)
            case SshRequest():
                return await tunnel_ssh(stream, request, server=settings.ssh)
            case ExecRequest():
                return await tunnel_exec(
                    stream,
                    request,
                    user=await find_user(settings, request, approvers=self.approvers()),
                    allowed_environment=access.exec_environment,
                    starter=self.starter,
                    tunnel_id=ticket.tunnel_id,
                )

    def _authorize(self, request: TunnelRequest) -> None:
        access, settings = self.access(), self.settings()
        if isinstance(request, DiskRequest):
            # A disk tunnel reaches no program and no running guest, so the `ops` allowlists do not apply to it.
            check_power(settings, powers.INSTANCES_DISK)
            return
        # A console is allowed wherever SSH is.
        op = SshRequest.op if isinstance(request, ConsoleRequest) else request.op
        if op not in access.ops:
            allowed = ", ".join(access.ops) or "nothing"
            raise refuse_tunnel(
                TunnelReason.OP_OFF,
                f"the spec of this node allows {allowed}, not {op}: an operator can change `ops` of its "
                "`access` section with `better-compute specs set`",
            )
        check_op(settings, op)
        check_power(settings, _required_power(request))

    async def _run_shared_tunnel(self, stream: TunnelStream, request: TcpRequest) -> messages.TunnelClosed:
        """Run a tunnel that carries many TCP connections. Each connection is authorized again."""

        async def connect() -> socket.socket:
            self._authorize(request)
            if request.instance:
                return await connect_to_instance(request, self.instances())
            return await connect_tcp(request, settings=self.settings())

        if request.instance:
            return await self._shared.relay(stream, connect, owner=self.owner_of(request.instance))
        # Called only for its refusal, which then ends the whole tunnel and so shows in the tunnel's record.
        await allowed_addresses(request, settings=self.settings())
        # None selects the limits for connections to the node itself, instead of a customer's limits.
        return await self._shared.relay(stream, connect, owner=None)


def _required_power(request: ConsoleRequest | ExecRequest | SshRequest | TcpRequest) -> str:
    """Return the power to which the host must consent for a request."""
    if isinstance(request, ConsoleRequest):
        return request.op
    if instance_of(request):
        return f"instances.{request.op}"
    if isinstance(request, ExecRequest) and request.root:
        return "exec.root"
    return request.op
