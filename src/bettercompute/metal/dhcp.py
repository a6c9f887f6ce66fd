"""Read the DHCP request of a machine that boots from the network (RFC 2131, RFC 2132 and RFC 4578).

Anybody on the boot network can send any bytes, so other or malformed messages are ignored without an error.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from bettercompute.text.uuids import is_uuid

__all__ = ["PXE_CLASS", "BootRequest", "firmware_uuid", "read_request"]

PXE_CLASS: Final = "PXEClient"
"""The prefix of the vendor class (option 60) that PXE firmware and iPXE send."""

# The first three fields: op is BOOTREQUEST, htype is Ethernet, and hlen is 6.
_FROM_ETHERNET_CLIENT: Final = b"\x01\x01\x06"
_MAC_ADDRESS: Final = slice(28, 34)
_COOKIE: Final = b"\x63\x82\x53\x63"
_COOKIE_AT: Final = 236
_PAD, _VENDOR_CLASS, _ARCHITECTURE, _MACHINE_ID, _END = 0, 60, 93, 97, 255
_VENDOR_CLASS_CHARS_MAX: Final = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class BootRequest:
    """What a machine says about itself."""

    mac_address: str
    uuid: str
    """As Linux shows it. Empty: not sent."""
    architecture: int
    """0 is BIOS; 7 and 9 are UEFI on x86-64."""
    vendor_class: str


def read_request(message: bytes) -> BootRequest | None:
    """Return the request in the payload of a UDP datagram. None: it is something else, or malformed."""
    if not (message.startswith(_FROM_ETHERNET_CLIENT) and message.startswith(_COOKIE, _COOKIE_AT)):
        return None
    options = _options(message[_COOKIE_AT + len(_COOKIE) :])
    vendor_class = options.get(_VENDOR_CLASS, b"")
    if not vendor_class.startswith(PXE_CLASS.encode()):
        return None
    return BootRequest(
        mac_address=message[_MAC_ADDRESS].hex(":"),
        uuid=_uuid(options.get(_MACHINE_ID, b"")),
        architecture=int.from_bytes(options.get(_ARCHITECTURE, b"")[:2]),
        vendor_class=re.sub(rb"[^ -~]", b"?", vendor_class[:_VENDOR_CLASS_CHARS_MAX]).decode(),
    )


def firmware_uuid(text: str) -> str:
    """Return a UUID in lower case, or "" if it is none. SMBIOS writes all zeros or all ones for a missing one."""
    text = text.lower()
    is_placeholder = not text.strip("0-") or not text.strip("f-")
    return text if is_uuid(text) and not is_placeholder else ""


def _options(data: bytes) -> dict[int, bytes]:
    options: dict[int, bytes] = {}
    at = 0
    while at + 1 < len(data) and data[at] != _END:
        if data[at] == _PAD:
            at += 1
            continue
        end = at + 2 + data[at + 1]  # an option is its code, its length and its value
        if end <= len(data):
            options.setdefault(data[at], data[at + 2 : end])
        at = end
    return options


def _uuid(option: bytes) -> str:
    # Option 97 is a type byte, which is 0 for a UUID, followed by the 16 bytes.
    if len(option) != 17 or option[0] != 0:
        return ""
    # Firmware sends the bytes of SMBIOS, in which the first three fields are little-endian.
    fields = (option[4:0:-1], option[6:4:-1], option[8:6:-1], option[9:11], option[11:])
    return firmware_uuid("-".join(field.hex() for field in fields))
