"""Tunnels into the instances of this host: to a port, the serial line, its log, the screen or a disk.

A request names only an instance. Its address and sockets come from the signed spec, so a ticket (the signed
permission for one tunnel) cannot lead anywhere else.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, Literal, NoReturn, Protocol

from bettercompute.daemon.instances.runtime import InstanceFailed, RuntimeDown
from bettercompute.daemon.tunnels.connections import relay
from bettercompute.daemon.tunnels.disks import ImportingInstances, tunnel_disk
from bettercompute.daemon.tunnels.stream import TunnelStream
from bettercompute.daemon.tunnels.tasks import run_with_background
from bettercompute.protocol import messages
from bettercompute.protocol.tunnel_requests import ConsoleRequest, DiskRequest, SshRequest, TcpRequest
from bettercompute.session.tunnels import DATA_BYTES_MAX, TunnelReason, refuse_tunnel

__all__ = ["HostedInstances", "InstanceTunnels", "connect_to_instance"]

_SSH_PORT: Final = 22


class HostedInstances(ImportingInstances, Protocol):
    """What tunnels need of the instances of a host. The methods raise `InstanceFailed`, `RuntimeDown` or `OSError`."""

    def entry_of(self, instance_id: str) -> messages.InstanceSpec | None:
        """Return the instance's spec from the signed node spec. Return None if the host has no such instance."""
        ...

    async def connect(self, entry: messages.InstanceSpec, port: int) -> socket.socket:
        """Return a non-blocking connection to a port of the guest."""
        ...

    async def open_console(self, allocation_id: str, name: Literal["serial", "vnc"]) -> socket.socket:
        """Return a non-blocking connection to a console."""
        ...

    async def read_log(self, allocation_id: str, last_bytes: int) -> bytes:
        """Return the end of what the guest has written to its serial line."""
        ...


class InstanceTunnels:
    """Runs the requests for instances."""

    def __init__(self) -> None:
        self._serial_consoles: dict[str, asyncio.Event] = {}
        """By allocation id. Setting the event ends the console."""

    async def run(
        self,
        stream: TunnelStream,
        request: ConsoleRequest | DiskRequest | SshRequest | TcpRequest,
        hosted: HostedInstances | None,
    ) -> messages.TunnelClosed:
        """Run a request to its end. Raises a `refuse_tunnel` error."""
        with _find_instance_and_map_errors(request.instance, hosted) as (spec, host):
            if isinstance(request, DiskRequest):
                return await tunnel_disk(stream, request, spec, host)
            return await self._run_console_or_port(stream, request, spec, host)

    async def _run_console_or_port(
        self,
        stream: TunnelStream,
        request: ConsoleRequest | SshRequest | TcpRequest,
        spec: messages.InstanceSpec,
        hosted: HostedInstances,
    ) -> messages.TunnelClosed:
        if isinstance(request, ConsoleRequest) and request.name == "log":  # a stopped instance has a log, too
            if data := await hosted.read_log(spec.allocation_id, DATA_BYTES_MAX):
                await stream.send(messages.TunnelFrame(data=messages.TunnelData(data=data[-DATA_BYTES_MAX:])))
            return messages.TunnelClosed()
        _check_running(spec)
        if not isinstance(request, ConsoleRequest):  # TCP or SSH
            port = request.port if isinstance(request, TcpRequest) else _SSH_PORT
            return await relay(stream, await hosted.connect(spec, port))
        if request.name == "vnc":
            return await relay(stream, await hosted.open_console(spec.allocation_id, "vnc"))
        return await self._serial(stream, spec.allocation_id, hosted)

    async def _serial(self, stream: TunnelStream, allocation_id: str, hosted: HostedInstances) -> messages.TunnelClosed:
        """Take the serial line over. QEMU serves one client, so a forgotten console would block all later ones."""
        if previous := self._serial_consoles.get(allocation_id):
            previous.set()
        replaced = self._serial_consoles[allocation_id] = asyncio.Event()

        async def console() -> messages.TunnelClosed:
            return await relay(stream, await hosted.open_console(allocation_id, "serial"), half_close=False)

        async def until_replaced() -> NoReturn:
            await replaced.wait()
            raise refuse_tunnel(TunnelReason.REPLACED, "another serial console has taken over: an instance has one")

        try:
            return await run_with_background(console(), until_replaced())
        finally:
            # A newer console may have put its own event there, which must stay.
            if self._serial_consoles.get(allocation_id) is replaced:
                del self._serial_consoles[allocation_id]


async def connect_to_instance(request: TcpRequest, hosted: HostedInstances | None) -> socket.socket:
    """Return a connection to a port of an instance. Raises a `refuse_tunnel` error."""
    with _find_instance_and_map_errors(request.instance, hosted) as (spec, host):
        _check_running(spec)
        return await host.connect(spec, request.port)


def _check_running(spec: messages.InstanceSpec) -> None:
    if spec.state != messages.INSTANCE_STATE_RUNNING:
        raise InstanceFailed("not-running", f"it is stopped: `better-compute instances start {spec.name}`")


@contextmanager
def _find_instance_and_map_errors(
    instance_id: str, hosted: HostedInstances | None
) -> Iterator[tuple[messages.InstanceSpec, HostedInstances]]:
    """Find an instance, and turn the errors of the block into `refuse_tunnel` errors."""
    instance = f"the instance {instance_id[:100]!a}"
    if hosted is None:
        raise refuse_tunnel(
            TunnelReason.NOT_ALLOWED,
            f"this node cannot reach {instance}: it does not have the capability tunnel.instance-dial",
        )
    spec = hosted.entry_of(instance_id)
    if spec is None or spec.state == messages.INSTANCE_STATE_DELETED:
        raise refuse_tunnel(
            TunnelReason.NOT_RUNNING, f"this node does not have {instance}: `better-compute instances show` it"
        )
    try:
        yield spec, hosted
    except InstanceFailed as error:
        reason = TunnelReason.NOT_RUNNING if error.reason == TunnelReason.NOT_RUNNING else TunnelReason.UNREACHABLE
        raise refuse_tunnel(reason, f"{spec.name}: {error.message}") from None
    except RuntimeDown as error:
        raise refuse_tunnel(TunnelReason.LOST, f"{spec.name}: its runtime does not answer: {error}") from None
    except ConnectionRefusedError:
        raise refuse_tunnel(
            TunnelReason.CONNECT_REFUSED, f"{spec.name}: connection refused: nothing listens there, or not yet"
        ) from None
    except OSError as error:  # includes TimeoutError
        raise refuse_tunnel(
            TunnelReason.UNREACHABLE,
            f"{spec.name}: {error.strerror or 'no answer'}: `better-compute instances console {spec.name} --log` "
            "shows whether it has booted",
        ) from None
