"""The rules of tunnels into instances: who may open one, and what a customer is told when it closes.

See docs/vms/customers.md.

A *tunnel* is a byte stream through the API to an instance's console, screen or port, or to its disks during an import.
`entry` is the instance's spec. `owner_of(caller)` is the customer that a token belongs to, or None for a token of the
provider.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.tunnel_requests import DiskRequest, TunnelRequest
from bettercompute.services.access import Caller, check_login, owner_of
from bettercompute.session.tunnels import FAILED_EXIT_CODE, TUNNELS_PER_INSTANCE_MAX, TunnelReason, refuse_tunnel
from bettercompute.vms import imports

__all__ = ["check_entry", "closed_for_customer", "entry_refusal"]

_R = TunnelReason

# The messages of the API, of gateways and of bcd are for operators: they name nodes, addresses and people.
_FOR_CUSTOMERS: Final[Mapping[str, str]] = MappingProxyType(
    {
        _R.ACCESS_DENIED: "this token may not open tunnels into that instance",
        _R.ACCESS_REVOKED: "this token has expired or was revoked, or its session has ended",
        _R.SUSPENDED: "the instance is suspended: contact support",
        _R.DELETED: "the instance was deleted",
        _R.NOT_RUNNING: "the instance does not run: `better-compute instances show` says why",
        _R.REPLACED: "another serial console has taken over: an instance has one",
        _R.CONNECT_REFUSED: "connection refused: nothing listens on that port of the instance, or not yet",
        _R.UNREACHABLE: "the instance does not answer: `better-compute instances console --log` shows how it booted",
        _R.TOO_MANY: f"too many tunnels are open, or were opened in the last minute (an instance has "
        f"{TUNNELS_PER_INSTANCE_MAX} at once): close one, or wait",
        _R.OP_OFF: "this kind of tunnel is not allowed here",
        _R.NOT_ALLOWED: "this kind of tunnel is not allowed here",
        _R.ENDED: "support has ended the tunnel",
        _R.CLIENT_GONE: "the API has heard nothing from this client for a minute",
        _R.BAD_FRAME: "a frame of the tunnel was invalid: open it again",
        _R.LOST: "the connection to the instance was lost: open it again",
    }
)
_HOST_OFFLINE: Final = "the host of the instance cannot be reached: try again, and contact support if it lasts"


def check_entry(entry: messages.InstanceSpec | None, caller: Caller, request: TunnelRequest | None = None) -> None:
    """Refuse a caller who may not open a tunnel into this instance. `entry` is None for an unknown instance.

    A provider's token needs a login right, so a token with the login `none` can manage instances but never enter one.
    Only the tunnel `disk` needs no login. Without a `request`, the caller is refused only if it may open no kind of
    tunnel.
    """
    is_imported = entry is not None and imports.is_imported(entry)
    may_be_for_disk = is_imported if request is None else isinstance(request, DiskRequest)
    if owner_of(caller) is None and not may_be_for_disk:
        check_login(caller, root=False)
    if refusal := entry_refusal(entry, caller):
        raise refusal
    if isinstance(request, DiskRequest):
        if owner_of(caller) is not None:
            raise refuse_tunnel(_R.ACCESS_DENIED, "only the provider can import a virtual machine")
        # A finished import is not refused here, because only the host knows whether its disks are still writable. They
        # are if the request to finish arrived before the last copy pass.
        if not is_imported:
            raise refuse_tunnel(_R.NOT_IMPORTING, "the instance is not being imported, so no tunnel leads to its disks")
    elif request is not None and entry is not None and imports.is_unfinished(entry):
        fix = "first run `better-compute instances import` with --finish on its old host"
        raise refuse_tunnel(_R.NOT_RUNNING, f"the instance {entry.name} is being imported: {fix}")


def entry_refusal(entry: messages.InstanceSpec | None, caller: Caller) -> Refused | None:
    """Return why the instance, as it is now, refuses or ends the caller's tunnels."""
    owner = owner_of(caller)
    if owner is not None and (entry is None or not owner or entry.owner != owner):
        return refuse_tunnel(_R.ACCESS_DENIED, f"the instance does not belong to {owner}")
    if entry is not None and entry.state == messages.INSTANCE_STATE_DELETED:
        return refuse_tunnel(_R.DELETED, f"the instance {entry.name} was deleted")
    if entry is not None and entry.suspended and owner is not None:
        return refuse_tunnel(_R.SUSPENDED, f"the instance {entry.name} is suspended: contact support")
    return None


def closed_for_customer(closed: messages.TunnelClosed) -> messages.TunnelClosed:
    """Return the last frame of a tunnel without any details of the node. The tunnel's record has the rest."""
    if not closed.reason:
        return messages.TunnelClosed()
    reason = closed.reason if closed.reason in _FOR_CUSTOMERS else _R.NOT_CONNECTED
    return messages.TunnelClosed(
        exit_code=FAILED_EXIT_CODE, reason=reason, message=_FOR_CUSTOMERS.get(reason, _HOST_OFFLINE)
    )
