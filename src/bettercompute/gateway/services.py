"""The services behind a gateway.

The gateway relays joins and renewals that it can neither read nor forge, and knows only this interface. Behind it is
JoinService itself if that runs in the same process, otherwise a client of it. See docs/internals/protocol.md,
"Transport".
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from bettercompute.protocol import messages


class GatewayServices(Protocol):
    """Each method raises `Refused` or `Unavailable`, which the gateway passes on."""

    async def join(self, request: messages.JoinRequest, *, source: str) -> messages.JoinResponse:
        """Give a node its identity. `source` is the address that it called from."""
        ...

    async def renew(self, request: messages.RenewRequest, *, peer_chain: Sequence[bytes]) -> messages.RenewResponse:
        """Give a node its next certificate. `peer_chain` (DER, leaf first) was verified by TLS."""
        ...

    async def trust_bundle(self) -> tuple[int, bytes] | None:
        """Return the newest published bundle as (version, serialized SignedTrustBundle); None if there is none."""
        ...
