"""The tunnel `disk`, which leads to a disk of an instance that is being imported."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

from bettercompute.daemon.instances.failures import sentence_of
from bettercompute.daemon.instances.folders import disk_full
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.tunnels.stream import TunnelStream
from bettercompute.protocol import messages
from bettercompute.protocol.tunnel_requests import DiskRequest
from bettercompute.session.tunnels import TunnelReason, refuse_tunnel

if TYPE_CHECKING:
    from bettercompute.daemon.instances.importing.disk_pass import Line

__all__: list[str] = []

# Maps the reason of an import's failure to the tunnel's. The CLI reconnects after `LOST` and `NOT_RUNNING`, and gives
# up after any other reason.
_REASONS: Final = {
    "replaced": TunnelReason.REPLACED,
    "not-importing": TunnelReason.NOT_IMPORTING,
    "not-made": TunnelReason.NOT_RUNNING,
    "interrupted": TunnelReason.LOST,
}


class ImportingInstances(Protocol):
    """What this tunnel needs of the instances of a host."""

    async def write_disk(self, allocation_id: str, request: DiskRequest, line: Line) -> None:
        """Return when the disk has the client's content. Raises `InstanceFailed`, `OSError` or `Refused`."""
        ...


async def tunnel_disk(
    stream: TunnelStream, request: DiskRequest, spec: messages.InstanceSpec, hosted: ImportingInstances
) -> messages.TunnelClosed:
    """Run a request to its end. Raises a `refuse_tunnel` error."""
    try:
        await hosted.write_disk(spec.allocation_id, request, _StreamLine(stream))
    except ConnectionError:
        raise refuse_tunnel(TunnelReason.LOST, f"{spec.name}: something has ended the host's qemu-nbd") from None
    except (InstanceFailed, OSError) as error:
        reason, message = sentence_of(error)
        if reason == "no-disk":
            message = f"{disk_full().message}, and run the same command again. What was copied stays"
        raise refuse_tunnel(_REASONS.get(reason, TunnelReason.DISK_FAILED), f"{spec.name}: {message}") from None
    return messages.TunnelClosed()


class _StreamLine:
    """Adapts a tunnel to `Line`, the byte stream from which a disk import reads."""

    def __init__(self, stream: TunnelStream) -> None:
        self._stream = stream

    async def receive(self) -> bytes:
        frame = await self._stream.receive()
        if frame.HasField("input_end"):
            raise refuse_tunnel(TunnelReason.BAD_FRAME, "the input has ended before the disk's end")
        return frame.data.data

    async def send(self, data: bytes) -> None:
        await self._stream.send(messages.TunnelFrame(data=messages.TunnelData(data=data)))
