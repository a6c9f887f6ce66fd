"""Check by its hardware claims whether a joining machine is the expected one.

Claims prove nothing by themselves: they keep a credential from working on a machine that it was not made for, such as
one with a copied image or a swapped board. See docs/joining.md, "Other proofs than a token".
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_NAME_CHARS
from bettercompute.protocol.statuses import Reason, refuse

# The most MAC addresses that are stored per node. A hypervisor may claim hundreds; the request size limit still
# applies.
MAC_ADDRESSES_KEPT = 256

# Values that identify a machine. The machine id and the host name are not among them: reinstalling the OS changes them.
_IDENTIFIERS = ("dmi_uuid", "serial", "board_serial")
_ADDRESSES = "mac_addresses"
FIELDS = (*_IDENTIFIERS, _ADDRESSES)


def claims_of(request: messages.JoinRequest) -> dict[str, Any]:
    """Return the claims of a request. Refuse values that cannot be stored with INVALID_ARGUMENT."""
    claims: dict[str, Any] = {"daemon_version": _storable_text("daemon_version", request.daemon_version)}
    for field in request.hardware.DESCRIPTOR.fields:
        if field.name != "mac_addresses":
            claims[field.name] = _storable_text(field.name, getattr(request.hardware, field.name))
    claims["mac_addresses"] = [_storable_text("mac_addresses", address) for address in request.hardware.mac_addresses]
    return {name: value for name, value in claims.items() if value}


def claims_to_store(claims: Mapping[str, Any]) -> dict[str, Any]:
    """Return the claims to store. A long list of hardware addresses is truncated, with a count of those omitted."""
    left_out = len(claims.get(_ADDRESSES, ())) - MAC_ADDRESSES_KEPT
    if left_out <= 0:
        return dict(claims)
    return {**claims, _ADDRESSES: claims[_ADDRESSES][:MAC_ADDRESSES_KEPT], f"{_ADDRESSES}_left_out": left_out}


def identifying_claims(claims: Mapping[str, Any]) -> dict[str, Any]:
    """Return only the claims that identify a machine."""
    return {name: claims[name] for name in FIELDS if claims.get(name)}


def difference(expected: Mapping[str, Any], claimed: Mapping[str, Any]) -> str:
    """Describe how a machine differs from the expected one, or return "". A missing claim is a difference."""
    for name in _IDENTIFIERS:
        if name in expected and _normalize(expected[name]) != _normalize(claimed.get(name, "")):
            return (
                f"{name} {str(expected[name])[:80]!a} was expected, and it claims {str(claimed.get(name, ''))[:80]!a}"
            )
    if _ADDRESSES in expected and not _normalize_all(expected[_ADDRESSES]) & _normalize_all(
        claimed.get(_ADDRESSES, ())
    ):
        return f"none of its hardware addresses is one of {', '.join(sorted(_normalize_all(expected[_ADDRESSES]))[:4])}"
    return ""


def _normalize(text: object) -> str:
    return str(text).strip().lower()


def _normalize_all(texts: Sequence[object]) -> set[str]:
    return {_normalize(text) for text in texts}


def _storable_text(name: str, text: str) -> str:
    if len(text) > MAX_NAME_CHARS or "\0" in text:
        raise refuse(
            Reason.BAD_REQUEST,
            f"{name} of the request has {len(text)} characters: the limit is {MAX_NAME_CHARS}, and NUL is not allowed",
        )
    return text
