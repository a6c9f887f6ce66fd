"""Check by its hardware claims whether a joining machine is the expected one.

Claims prove nothing by themselves: they keep a credential from working on a machine that it was not made for, such as
one with a copied image or a swapped board. See docs/install/joining.md, "Other proofs than a token".
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from bettercompute.metal.claims import ADDRESSES, IDENTIFIERS
from bettercompute.metal.claims import difference as difference  # noqa: PLC0414 - attestors call it from here
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_NAME_CHARS
from bettercompute.protocol.statuses import Reason, refuse

# The most MAC addresses that are stored per node. A hypervisor may claim hundreds; the request size limit still
# applies.
MAC_ADDRESSES_KEPT = 256

FIELDS = (*IDENTIFIERS, ADDRESSES)


def claims_of(request: messages.JoinRequest) -> dict[str, Any]:
    """Return the claims of a request. Refuse values that cannot be stored with INVALID_ARGUMENT."""
    claims: dict[str, Any] = {"daemon_version": _storable_text("daemon_version", request.daemon_version)}
    for field in request.hardware.DESCRIPTOR.fields:
        if field.name != "mac_addresses":
            claims[field.name] = _storable_text(field.name, getattr(request.hardware, field.name))
    claims["mac_addresses"] = [_storable_text("mac_addresses", address) for address in request.hardware.mac_addresses]
    return {name: value for name, value in claims.items() if value}


def claims_to_store(claims: Mapping[str, Any]) -> dict[str, Any]:
    """Return the claims to store. A long list of MAC addresses is truncated, with a count of those omitted."""
    left_out = len(claims.get(ADDRESSES, ())) - MAC_ADDRESSES_KEPT
    if left_out <= 0:
        return dict(claims)
    return {**claims, ADDRESSES: claims[ADDRESSES][:MAC_ADDRESSES_KEPT], f"{ADDRESSES}_left_out": left_out}


def identifying_claims(claims: Mapping[str, Any]) -> dict[str, Any]:
    """Return only the claims that identify a machine."""
    return {name: claims[name] for name in FIELDS if claims.get(name)}


def _storable_text(name: str, text: str) -> str:
    if len(text) > MAX_NAME_CHARS or "\0" in text:
        raise refuse(
            Reason.BAD_REQUEST,
            f"{name} of the request has {len(text)} characters: send at most {MAX_NAME_CHARS}, and no NUL",
        )
    return text
