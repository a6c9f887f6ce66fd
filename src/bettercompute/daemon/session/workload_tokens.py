"""Ask the control plane for the tokens of instances that run here.

The answer is encrypted to an ephemeral key, so the gateway in between learns nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.daemon.session.answers import Answers
from bettercompute.errors import Refused
from bettercompute.pki import certificates, jwe, signatures
from bettercompute.pki.tickets import write_point
from bettercompute.protocol import messages
from bettercompute.protocol.envelopes import workload_token_input
from bettercompute.world import World


@dataclass(frozen=True, slots=True)
class WorkloadToken:
    """A token and its expiry. The token is empty if `error` is set."""

    token: str = field(default="", repr=False)
    expires_at_ms: int = 0
    error: str = ""


class WorkloadTokenClient:
    """Fetches workload tokens over the session. A daemon has one."""

    def __init__(
        self,
        *,
        world: World,
        node_key: Callable[[], ec.EllipticCurvePrivateKey],
        server_time_ms: Callable[[], int],
        send: Callable[[messages.AgentFrame], None],
    ) -> None:
        self._world = world
        self._node_key = node_key
        self._server_time_ms = server_time_ms
        self._send = send
        self._answers = Answers[messages.WorkloadTokenResponse]()

    async def fetch(self, instance_id: str, audience: str) -> WorkloadToken:
        """Return a token of an instance. An empty audience is the control plane's default."""
        ephemeral_key = certificates.generate_key()
        request = messages.WorkloadTokenRequest(
            request_id=self._world.ids.uuid7(),
            instance_id=instance_id,
            audience=audience,
            epk=write_point(ephemeral_key.public_key()),
        )
        request.node_sig.CopyFrom(signatures.sign(self._node_key(), workload_token_input(request)))
        frame = messages.AgentFrame(workload_token_request=request)
        response = await self._answers.wait(request.request_id, ask=lambda: self._send(frame))
        if response is None or response.error:
            return WorkloadToken(error="unavailable" if response is None else response.error)
        try:
            claims = jwe.unseal(ephemeral_key, jwe.WORKLOAD_TOKEN, response.jwe, now_ms=self._server_time_ms())
        except Refused:
            return WorkloadToken(error="unavailable")
        if (claims.get("instance_id"), claims.get("request_id")) != (instance_id, request.request_id):
            return WorkloadToken(error="unavailable")
        return WorkloadToken(token=str(claims.get("token", "")), expires_at_ms=response.expires_at_ms)

    def deliver(self, response: messages.WorkloadTokenResponse) -> None:
        """Deliver an answer to its request. An unsolicited answer is ignored."""
        self._answers.deliver(response.request_id, response)
