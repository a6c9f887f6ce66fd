"""Public names of the transport: `serve`, `dial`, and the interface of `calls`."""

from bettercompute.transport.calls import (
    NO_METADATA,
    CallEnded,
    ClientCall,
    Connection,
    DialFailed,
    DialKind,
    DialTarget,
    EndKind,
    Handler,
    Peer,
    ServerCall,
    ServerCertificate,
    TlsIdentity,
)
from bettercompute.transport.client import CallRefused, dial, parse_gateway_url, prepare, raise_for_status
from bettercompute.transport.limits import DEFAULT_LIMITS, TransportLimits
from bettercompute.transport.server import (
    Server,
    by_path,
    refusal_trailers,
    refuse_unknown_method,
    run_handler,
    serve,
    tune_garbage_collector,
)
from bettercompute.transport.tls import ServerSecrets, reloading_context, server_context

__all__ = [
    "DEFAULT_LIMITS",
    "NO_METADATA",
    "CallEnded",
    "CallRefused",
    "ClientCall",
    "Connection",
    "DialFailed",
    "DialKind",
    "DialTarget",
    "EndKind",
    "Handler",
    "Peer",
    "Server",
    "ServerCall",
    "ServerCertificate",
    "ServerSecrets",
    "TlsIdentity",
    "TransportLimits",
    "by_path",
    "dial",
    "parse_gateway_url",
    "prepare",
    "raise_for_status",
    "refusal_trailers",
    "refuse_unknown_method",
    "reloading_context",
    "run_handler",
    "serve",
    "server_context",
    "tune_garbage_collector",
]
