"""The HTTP/2 paths of the AgentGateway service (docs/internals/protocol.md, "Transport")."""

from __future__ import annotations

SERVICE = "bettercompute.agent.v1.AgentGateway"

JOIN = f"/{SERVICE}/Join"
RENEW = f"/{SERVICE}/Renew"
SESSION = f"/{SERVICE}/Session"
TUNNEL = f"/{SERVICE}/Tunnel"
FETCH_RELEASE = f"/{SERVICE}/FetchRelease"

PATHS = (JOIN, RENEW, SESSION, TUNNEL, FETCH_RELEASE)
# These take one message and return one message. The others are streams.
UNARY_PATHS = frozenset({JOIN, RENEW})
# These require a verified client certificate. Join does not, because it issues a node's first one.
CERTIFICATE_PATHS = frozenset({RENEW, SESSION, TUNNEL, FETCH_RELEASE})
