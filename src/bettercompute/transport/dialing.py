"""The errors and limits of opening a connection. The command line needs only these, so they import fast."""

from __future__ import annotations

from enum import StrEnum

from bettercompute.errors import Unavailable
from bettercompute.protocol.limits import KIB

__all__ = ["NEXT_ADDRESS_S", "PROXY_REPLY_BYTES_MAX", "DialFailed", "DialKind"]

# Delay before the next address of a name is tried, as RFC 8305 recommends.
NEXT_ADDRESS_S = 0.25

# Limit for a proxy's answer to CONNECT, with its headers.
PROXY_REPLY_BYTES_MAX = 8 * KIB


class DialKind(StrEnum):
    """The step at which a dial failed."""

    BAD_TARGET = "bad-target"
    NAME_LOOKUP = "name-lookup"
    CONNECT = "connect"
    TIMEOUT = "timeout"
    PROXY = "proxy"
    PIN_MISMATCH = "pin-mismatch"
    SERVER_NAME = "server-name"
    SERVER_CERTIFICATE = "server-certificate"
    NO_CERTIFICATE = "no-certificate"
    UNKNOWN_CA = "unknown-ca"
    CERTIFICATE_EXPIRED = "certificate-expired"
    CERTIFICATE_REFUSED = "certificate-refused"
    TLS = "tls"
    NOT_HTTP2 = "not-http2"


class DialFailed(Unavailable):
    """A failed dial. The message names the server and says how to fix the problem."""

    def __init__(self, kind: DialKind, text: str) -> None:
        super().__init__(text, reason=kind.value)
        self.kind = kind
