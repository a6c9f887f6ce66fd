"""The gateway over HTTP/1.1, for nodes behind a proxy that terminates TLS.

Such a proxy does not forward the client certificate, so the node proves possession of it in a header, or in the request
to renew. Then the router serves the call like one over gRPC. A Session gets only signed commands and specs, because the
proxy could alter unsigned ones. See docs/internals/protocol.md, "WebSocket".
"""

from __future__ import annotations

import contextlib
import functools
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from http import HTTPStatus
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.gateway.downloads import Downloads, is_download
from bettercompute.gateway.places import Places
from bettercompute.gateway.router import CallRouter
from bettercompute.gateway.server_time import ServerTime
from bettercompute.pki import certificates, keyfiles, websocket_proofs
from bettercompute.pki.certificates import Use
from bettercompute.pki.identity import identity_of
from bettercompute.protocol import messages, service, websocket
from bettercompute.protocol.frames import decode_message
from bettercompute.protocol.limits import MAX_JOIN_BYTES
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import certificates as stored_certificates
from bettercompute.store import replay
from bettercompute.store.database import Database
from bettercompute.transport.calls import ServerCall
from bettercompute.transport.tls import ServerSecrets
from bettercompute.transport.websocket import CONNECTION_LOST, PostCall, Receive, Send, WebSocketCall, encode_headers
from bettercompute.world import Clock

# Each proof takes one statement, before the handshake rate applies.
PROOFS_AT_ONCE: Final = 4
PROOF_PURPOSE: Final = "websocket"
"""The namespace of the proofs' ids in the replay cache."""
RENEWALS_PER_HOUR_MAX: Final = 6
HOUR_MS: Final = 3_600_000
_HELP_TEXT: Final = (
    b"This is a gateway of better-compute. Nodes connect to it by WebSocket at /v1/session: write its address without "
    b"a path under [websocket] in bcd's configuration.\n"
)


class HttpEndpoint:
    """The ASGI application that authenticates nodes and passes their calls to the router."""

    def __init__(
        self,
        router: CallRouter,
        *,
        host: str,
        trust_domain: str,
        secrets: Callable[[], ServerSecrets],
        database: Database,
        server_time: ServerTime,
        clock: Clock,
        downloads: Downloads | None = None,
    ) -> None:
        """`host` is the name that nodes dial. `secrets` returns the gateway's certificate and key, and the node CAs."""
        self._router = router
        self._host = host
        self._trust_domain = trust_domain
        self._secrets = secrets
        self._database = database
        self._server_time = server_time
        self._clock = clock
        self._downloads = downloads
        self._renewals = RenewalLimit(clock)
        self._places = Places(PROOFS_AT_ONCE, what="proofs")

    async def __call__(self, scope: Mapping[str, Any], receive: Receive, send: Send) -> None:
        """Serve one request."""
        path = scope["path"]
        if scope["type"] == "websocket":
            lost = scope["state"][CONNECTION_LOST]
            call = WebSocketCall(scope, receive, send, lost=lost, clock=self._clock)
            await call.serve(functools.partial(self._router.handle, admit=lambda _: self._admit(call, path)))
        elif path in websocket.POST_PATHS and scope["method"] == "POST":
            await self._post(PostCall(scope, receive, send, path=websocket.POST_PATHS[path], clock=self._clock))
        elif self._downloads is not None and scope["method"] == "GET" and is_download(path):
            await self._downloads.get(path, scope["client"][0], send)
        else:
            is_stream_path = path in websocket.STREAM_PATHS
            status = HTTPStatus.UPGRADE_REQUIRED if is_stream_path else HTTPStatus.NOT_FOUND
            headers = {
                "content-type": "text/plain; charset=utf-8",
                **({"upgrade": "websocket"} if is_stream_path else {}),
            }
            await send({"type": "http.response.start", "status": status.value, "headers": encode_headers(headers)})
            await send({"type": "http.response.body", "body": _HELP_TEXT})

    async def _admit(self, call: WebSocketCall, path: str) -> None:
        """Let new sessions take turns. The other streams belong to nodes that are connected."""
        async with self._places if path == websocket.SESSION_PATH else contextlib.nullcontext():
            await self._authenticate(call, path)

    async def _authenticate(self, call: WebSocketCall, path: str) -> None:
        """Verify the node's proof, and add the gateway's own proof to the response headers."""
        if path not in websocket.STREAM_PATHS:
            raise refuse(Reason.NOT_FOUND, f"no WebSocket at {path[:100]!a}: connect to {websocket.SESSION_PATH}")
        if websocket.SUBPROTOCOL not in call.subprotocols:
            raise refuse(Reason.BAD_REQUEST, f"the subprotocol {websocket.SUBPROTOCOL} is missing")
        compact = call.metadata.get(websocket.NODE_PROOF_HEADER, "")
        if not compact:
            raise refuse(Reason.NO_CERTIFICATE, f"the header {websocket.NODE_PROOF_HEADER} is missing: join first")
        secrets = self._secrets()
        proven = websocket_proofs.verify_node_proof(
            compact,
            nonce=call.metadata.get(websocket.NONCE_HEADER, ""),
            host=self._host,
            roots=_parse_cas(secrets.client_ca_pem),
            trust_domain=self._trust_domain,
            now_ms=self._server_time.now_ms(),
        )
        claims = proven.claims
        first_use = await replay.consume(
            self._database,
            purpose=PROOF_PURPOSE,
            jti=f"{claims.node_id}/{claims.proof_id}",
            expires_at_ms=proven.expires_at_ms,
        )
        if not first_use:
            raise refuse(Reason.BAD_PROOF, "the proof was used before: make one for each connection")
        call.first_message_sha256 = claims.first_message_sha256
        call.peer = replace(
            call.peer,
            certificate_chain=proven.certificate.chain_der[:1],
            behind_tls_proxy=True,
            first_message_proven=bool(claims.first_message_sha256),
        )
        call.accept_headers = lambda: {
            websocket.GATEWAY_PROOF_HEADER: websocket_proofs.sign_gateway_proof(
                node_id=claims.node_id,
                nonce=claims.nonce,
                issued_at_s=self._server_time.now_ms() // 1000,
                key=_parse_key(secrets.private_key_pem),
                chain_der=certificates.chain_from_pem(secrets.certificate_chain_pem),
            )
        }

    async def _post(self, call: PostCall) -> None:
        if call.path != service.RENEW:
            await call.serve(self._router.handle)
            return
        node_id = ""

        async def admit(_: ServerCall) -> None:
            """Take the node's certificate from the request. The join service verifies its proof of possession."""
            nonlocal node_id
            request = decode_message(messages.RenewRequest, await call.body(), limit=MAX_JOIN_BYTES)
            leaf = certificates.verify_chain(
                list(request.certificate_chain),
                roots=_parse_cas(self._secrets().client_ca_pem),
                use=Use.CLIENT,
                now_ms=self._server_time.now_ms(),
            )
            node_id = identity_of(leaf).node_id
            self._renewals.check(node_id)
            issued = await stored_certificates.renewal_ages_ms(
                self._database, node_id=node_id, within_ms=HOUR_MS, page_size=RENEWALS_PER_HOUR_MAX
            )
            _check_renewals(node_id, ages_ms=issued)
            call.peer = replace(call.peer, certificate_chain=(request.certificate_chain[0],), behind_tls_proxy=True)

        await call.serve(functools.partial(self._router.handle, admit=admit))
        if call.succeeded:
            self._renewals.count(node_id)


class RenewalLimit:
    """Counts the certificates that each node got here within an hour. Refusals do not count.

    The database counts for all gateways, but a repeated request gets its certificate again and leaves no row there.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._renewed: deque[tuple[int, str]] = deque()

    def check(self, node_id: str) -> None:
        """Refuse a renewal if the node has reached its hourly limit."""
        now_ms = self._clock.monotonic_ms()
        while self._renewed and self._renewed[0][0] <= now_ms - HOUR_MS:
            self._renewed.popleft()
        _check_renewals(node_id, ages_ms=[now_ms - at_ms for at_ms, node in self._renewed if node == node_id])

    def count(self, node_id: str) -> None:
        """Count a certificate issued to the node."""
        self._renewed.append((self._clock.monotonic_ms(), node_id))


def _check_renewals(node_id: str, *, ages_ms: Sequence[int]) -> None:
    if len(ages_ms) >= RENEWALS_PER_HOUR_MAX:
        wait_ms = HOUR_MS - max(ages_ms)
        raise refuse(
            Reason.RATE_LIMITED,
            f"node {node_id} got {len(ages_ms)} certificates within an hour, which is the limit; retry in {wait_ms} ms",
            pushback_ms=wait_ms,
        )


@functools.lru_cache(maxsize=2)
def _parse_cas(pem: bytes) -> tuple[x509.Certificate, ...]:
    return tuple(x509.load_pem_x509_certificates(pem))


@functools.lru_cache(maxsize=1)
def _parse_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    return keyfiles.key_from_pem(pem, name="the gateway's key")
