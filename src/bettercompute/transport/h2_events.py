"""Events of an HTTP/2 connection, which `H2Core` returns in their order."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from bettercompute.transport.calls import EndKind


@dataclass(frozen=True, slots=True)
class CallOpened:
    """A client has opened a call. Server only."""

    stream_id: int
    path: str
    metadata: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class MessageReceived:
    """A complete message has arrived. `H2Core.consumed` returns its window space."""

    stream_id: int
    message: bytes


@dataclass(frozen=True, slots=True)
class PeerEnded:
    """The peer has ended its half. On the server, the request is complete; on the client, the whole call."""

    stream_id: int
    status: int | None = None
    message: str = ""
    trailers: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class CallLost:
    """The call was aborted by either end."""

    stream_id: int
    kind: EndKind
    text: str


@dataclass(frozen=True, slots=True)
class CallDone:
    """The call has ended normally, and its last frame is queued. Server only."""

    stream_id: int


@dataclass(frozen=True, slots=True)
class SettingsReceived:
    """The server's SETTINGS. They prove to a client that the server accepted its certificate."""


@dataclass(frozen=True, slots=True)
class PingAnswered:
    """The peer has answered a PING."""


@dataclass(frozen=True, slots=True)
class GoingAway:
    """The peer accepts no new calls. Open calls continue."""

    text: str


@dataclass(frozen=True, slots=True)
class ConnectionEnded:
    """The connection has ended. Reported once, after a `CallLost` for each call. A GOAWAY may still be queued."""

    kind: EndKind
    text: str


Event = (
    CallOpened
    | MessageReceived
    | PeerEnded
    | CallLost
    | CallDone
    | SettingsReceived
    | PingAnswered
    | GoingAway
    | ConnectionEnded
)
