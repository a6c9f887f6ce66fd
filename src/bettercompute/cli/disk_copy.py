"""Sync one disk of an instance that is being imported from its source disk, reconnecting if the tunnel is lost.

A *pass* compares the whole source disk with the host's copy, and sends the blocks that differ. Early passes run while
the source VM is still up, and the *last* pass after its shutdown. After a reconnect, the host resumes the pass.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from typing import Final

from bettercompute.cli.client import RESUME_FOR_S, RESUME_S_MAX, RESUME_S_MIN, ApiClient
from bettercompute.cli.disk_pass import CopyState as CopyState  # noqa: PLC0414 - callers get it from here
from bettercompute.cli.disk_pass import DiskPass
from bettercompute.cli.disk_sources import SourceDisk, open_source_disk, refuse_unreadable_source
from bettercompute.cli.tunnel_client import open_tunnel
from bettercompute.errors import Refused, Unavailable
from bettercompute.protocol.disk_frames import KEYED_PREFIX
from bettercompute.protocol.statuses import Reason, Status
from bettercompute.protocol.tunnel_frames import Closed
from bettercompute.protocol.tunnel_requests import ROOT_DISK, UEFI_VARIABLES, DiskRequest
from bettercompute.session.tunnels import TunnelReason
from bettercompute.transport.disks.blocks import open_blocks
from bettercompute.transport.disks.devices import Device, MemoryDevice

__all__: list[str] = []

# How long to retry while nothing has been sent yet. It is shorter than `RESUME_FOR_S`, so that one unreachable host
# does not delay the import of the remaining VMs.
_FIRST_CONTACT_S: Final = 60.0
_TRANSIENT_REASONS: Final = frozenset(
    {
        *(TunnelReason.LOST, TunnelReason.STOPPING, TunnelReason.CLIENT_GONE, TunnelReason.TOO_MANY),
        *(TunnelReason.NOT_CONNECTED, TunnelReason.OPEN_TIMEOUT, TunnelReason.ACCESS_PENDING),
        TunnelReason.NOT_RUNNING,  # the host has not learnt of the instance yet
        *(Reason.DATABASE, Reason.UNAVAILABLE, Reason.STARTING, Reason.DRAINING, Reason.OVERLOADED),
    }
)


async def copy_disk(
    api: ApiClient,
    instance_id: str,
    source: SourceDisk,
    *,
    volume_id: str = "",
    last: bool = False,
    why: str = "",
    progress: Callable[[CopyState], None] = lambda _: None,
) -> CopyState:
    """Run one pass over the volume `volume_id`, or over the root disk if `volume_id` is empty.

    `last` means that the source VM is off. The host starts the instance only after such a pass over each disk.

    Raises:
        Refused: the source cannot be read, or the host refuses. What was copied stays.
        Unavailable: the API or the host has been out of reach for minutes.
    """
    request = _request(instance_id, volume_id or ROOT_DISK, last=last, why=why)
    try:
        return await _copy(api, request, lambda: open_source_disk(source, in_use=not last), progress)
    except OSError as error:
        problem = error.strerror or str(error)
        if "Is another process using the image" in problem:
            raise refuse_unreadable_source(source, "another program is writing to it", "shut its VM down") from None
        raise refuse_unreadable_source(source, problem) from None


async def copy_uefi_variables(api: ApiClient, instance_id: str, variables: bytes, *, why: str = "") -> CopyState:
    """Give the instance these UEFI variables. It raises as `copy_disk` does."""
    request = _request(instance_id, UEFI_VARIABLES, last=True, why=why)
    return await _copy(api, request, lambda: contextlib.nullcontext(MemoryDevice(variables)), lambda _: None)


def _request(instance_id: str, disk: str, *, last: bool, why: str) -> DiskRequest:
    # `KEYED_PREFIX` tells the host that this client supports keyed block hashes (GMAC).
    return DiskRequest(
        instance=instance_id, disk=disk, pass_id=KEYED_PREFIX + secrets.token_hex(16), last=last, why=why
    )


async def _copy(
    api: ApiClient,
    request: DiskRequest,
    open_source: Callable[[], AbstractAsyncContextManager[Device]],
    progress: Callable[[CopyState], None],
) -> CopyState:
    state = CopyState()
    clock = asyncio.get_running_loop().time
    advanced_at = clock()  # when an attempt last made progress
    pause_s = RESUME_S_MIN

    def report_progress() -> None:
        progress(replace(state))  # a copy, because the pass goes on changing `state`

    while True:
        attempt: DiskPass | None = None
        try:
            async with open_blocks(open_source()) as source:
                state.size_bytes = source.size_bytes
                tunnel = await open_tunnel(api, request.instance, request, noun="instances")
                if isinstance(tunnel, Closed):
                    raise _error_of(tunnel)
                with contextlib.closing(tunnel):
                    attempt = DiskPass(tunnel, source, last=request.last, state=state, changed=report_progress)
                    closed = await attempt.run()
                    if closed.reason:  # empty if the host has stored the whole disk
                        raise _error_of(closed)
                return state
        except OSError:
            # qemu-nbd caches an image's tables, which grow stale while the guest writes, so that reads can fail.
            # Retry with a new qemu-nbd, but only if the guest may still be running and this attempt made progress.
            if request.last or attempt is None or not attempt.has_advanced:
                raise
            advanced_at, pause_s = clock(), RESUME_S_MIN
        except Unavailable as error:
            if attempt is not None and attempt.has_advanced:
                advanced_at, pause_s = clock(), RESUME_S_MIN
            if clock() - advanced_at >= (RESUME_FOR_S if state.sent_bytes else _FIRST_CONTACT_S):
                problem = f"{error.message}. The same command goes on from what the host has"
                raise Unavailable(problem, reason=error.reason) from None
            state.waiting = error.message
            report_progress()
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, RESUME_S_MAX)


def _error_of(closed: Closed) -> Refused | Unavailable:
    if closed.reason in _TRANSIENT_REASONS:
        return Unavailable(closed.message, reason=closed.reason)
    return Refused(closed.message, status=Status.FAILED_PRECONDITION, reason=closed.reason)
