"""The gateway's client for a remote JoinService, over the internal HTTP.

Every call can be repeated: the same certificate request gets the same certificate, and reading the trust bundle changes
nothing. So lost connections are retried within one deadline. While the service is unreachable, nodes get UNAVAILABLE
without internal details, and the log has the reason. The sessions of joined nodes do not depend on this service.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeVar

import httpx
import structlog
from pydantic import ValidationError

from bettercompute.errors import Unavailable
from bettercompute.gateway.join_relay import RELAY_S
from bettercompute.protocol import messages
from bettercompute.protocol.frames import ProtocolError, decode_message, encode_message
from bettercompute.protocol.limits import MAX_JOIN_BYTES
from bettercompute.protocol.statuses import Reason
from bettercompute.server.internal_rpc import (
    ANSWER_BYTES_MAX,
    ANSWER_S,
    JOIN_PATH,
    MESSAGE_TYPE,
    NODE_HEADER,
    REFUSAL_TYPE,
    RENEW_PATH,
    SECRET_PATH,
    SOURCE_HEADER,
    TRUST_PATH,
    TRUST_VERSION_HEADER,
    WORKLOAD_TOKEN_PATH,
    Refusal,
    format_peer_chain,
)
from bettercompute.world import World

# The deadline of a call, including retries. It exceeds the service's own timeout, so that the service's own error
# arrives first.
DEADLINE_S = 16.0
# Shorter, because a gateway waits for the first trust bundle at its start, and later asks every minute.
TRUST_DEADLINE_S = 5.0
CONNECT_S = 2.0
ATTEMPTS_MAX = 3
RETRY_S = 0.3
# A gateway admits at most 50 joins per second. Calls beyond this pool size wait for a connection, within their
# deadline.
CONNECTIONS_MAX = 32
# How long an idle connection is kept. The service closes it after 5 s, so a call seldom hits a closing one.
IDLE_S = 3.0

assert ANSWER_S < DEADLINE_S < RELAY_S, "each caller waits longer than the process that it calls"

# Errors of a lost connection, after which a repeated call is safe. Timeouts of an open connection are not included,
# because a second call would not help a slow service.
_CONNECTION_ERRORS = (httpx.NetworkError, httpx.RemoteProtocolError, httpx.ConnectTimeout)
# X509_V_ERR_HOSTNAME_MISMATCH and X509_V_ERR_IP_ADDRESS_MISMATCH
_NAME_MISMATCH = frozenset({62, 64})

_log = structlog.get_logger("bettercompute.server.internal")

M = TypeVar("M", bound=messages.ProtoMessage)


@dataclass(frozen=True, slots=True)
class _Response:
    status: int
    headers: httpx.Headers
    body: bytes

    @property
    def media_type(self) -> str:
        return str(self.headers.get("content-type", "")).partition(";")[0].strip()


class RemoteServices:
    """A `GatewayServices` for a JoinService in another process."""

    def __init__(self, url: str, *, tls: Callable[[], ssl.SSLContext], world: World) -> None:
        """Does not connect yet. `url` is `https://HOST:PORT`. `tls` returns the context for each request."""
        self._url = url
        self._tls = tls
        self._world = world
        self._client: tuple[ssl.SSLContext, httpx.AsyncClient] | None = None
        """The current TLS context, and the client that was built with it."""
        self._previous_client: httpx.AsyncClient | None = None
        self._outage_reason = ""

    async def join(self, request: messages.JoinRequest, *, source: str) -> messages.JoinResponse:
        """Forward a join. `source` is the node's address."""
        return await self._relay(JOIN_PATH, request, {SOURCE_HEADER: source}, messages.JoinResponse)

    async def renew(self, request: messages.RenewRequest, *, peer_chain: Sequence[bytes]) -> messages.RenewResponse:
        """Forward a renewal. `peer_chain` is the verified chain of the node (DER, leaf first), or empty."""
        return await self._relay(RENEW_PATH, request, format_peer_chain(peer_chain), messages.RenewResponse)

    async def secret(self, request: messages.SecretRequest, node_id: str) -> messages.SecretResponse:
        """Forward a node's request for a secret."""
        return await self._relay(SECRET_PATH, request, {NODE_HEADER: node_id}, messages.SecretResponse)

    async def workload_token(
        self, request: messages.WorkloadTokenRequest, node_id: str
    ) -> messages.WorkloadTokenResponse:
        """Forward a node's request for a workload token."""
        return await self._relay(WORKLOAD_TOKEN_PATH, request, {NODE_HEADER: node_id}, messages.WorkloadTokenResponse)

    async def trust_bundle(self) -> tuple[int, bytes] | None:
        """Return version and bytes of the latest trust bundle. None: there is none yet."""
        answer = await self._request("GET", TRUST_PATH, headers={}, content=None, deadline_s=TRUST_DEADLINE_S)
        if answer is None:
            self._mark_reachable()
            return None
        version = answer.headers.get(TRUST_VERSION_HEADER, "")
        if not (version.isascii() and version.isdigit()):
            raise self._mark_unreachable(f"a trust bundle without a version ({version[:20]!a})")
        self._mark_reachable()
        return int(version), answer.body

    async def close(self) -> None:
        """Close every connection."""
        for client in (self._previous_client, self._client[1] if self._client is not None else None):
            if client is not None:
                await client.aclose()

    async def _relay(self, path: str, request: messages.ProtoMessage, headers: Mapping[str, str], cls: type[M]) -> M:
        content = encode_message(request, limit=MAX_JOIN_BYTES)
        headers = {"content-type": MESSAGE_TYPE, **headers}
        answer = await self._request("POST", path, headers=headers, content=content, deadline_s=DEADLINE_S)
        if answer is None:
            raise self._mark_unreachable("an empty answer")
        try:
            response = decode_message(cls, answer.body, limit=ANSWER_BYTES_MAX)
        except ProtocolError as error:
            raise self._mark_unreachable(error.message) from error
        self._mark_reachable()
        return response

    async def _request(
        self, method: str, path: str, *, headers: Mapping[str, str], content: bytes | None, deadline_s: float
    ) -> _Response | None:
        """Return the answer, or None for an empty one. Raises the service's refusal, or Unavailable."""
        try:
            async with asyncio.timeout(deadline_s):
                response = await self._request_with_retries(method, path, headers=headers, content=content)
        except TimeoutError as error:
            raise self._mark_unreachable(f"no answer within {deadline_s:g} s") from error
        except httpx.HTTPError as error:
            raise self._mark_unreachable(_explain(error)) from error
        refusal = _refusal(response)
        if refusal is not None:
            self._mark_reachable()
            raise refusal.as_error()
        if response.status == httpx.codes.OK and response.media_type == MESSAGE_TYPE:
            return response
        if response.status == httpx.codes.NO_CONTENT:
            return None
        text = response.body[:300].decode("utf-8", "replace")
        raise self._mark_unreachable(f"HTTP {response.status}, which is not an answer of the join service: {text!a}")

    async def _request_with_retries(
        self, method: str, path: str, *, headers: Mapping[str, str], content: bytes | None
    ) -> _Response:
        for attempt in range(1, ATTEMPTS_MAX):  # the last attempt follows the loop, so that its error is raised
            try:
                return await self._request_once(method, path, headers=headers, content=content)
            except _CONNECTION_ERRORS as error:
                if _certificate_error(error) is not None:
                    raise  # a retry would meet the same certificate
                await asyncio.sleep(self._world.dice.uniform(RETRY_S / 2, RETRY_S) * attempt)
        return await self._request_once(method, path, headers=headers, content=content)

    async def _request_once(
        self, method: str, path: str, *, headers: Mapping[str, str], content: bytes | None
    ) -> _Response:
        client = await self._current_client()
        async with client.stream(method, path, headers=headers, content=content) as response:
            body = bytearray()
            async for chunk in response.aiter_raw():
                body += chunk
                if len(body) > ANSWER_BYTES_MAX:
                    raise httpx.DecodingError(f"an answer of more than {ANSWER_BYTES_MAX} bytes")
            return _Response(response.status_code, response.headers, bytes(body))

    async def _current_client(self) -> httpx.AsyncClient:
        """Return the HTTP client with the current certificate."""
        context = self._tls()
        if self._client is not None and self._client[0] is context:
            return self._client[1]
        # Keep the previous client open for the calls in flight, and close the one before it.
        obsolete = self._previous_client
        self._previous_client = self._client[1] if self._client is not None else None
        client = httpx.AsyncClient(
            base_url=self._url,
            verify=context,
            # A proxy or a redirect must not come between a gateway and the service.
            trust_env=False,
            follow_redirects=False,
            headers={"accept-encoding": "identity", "user-agent": "better-compute gateway"},
            timeout=httpx.Timeout(DEADLINE_S, connect=CONNECT_S),
            limits=httpx.Limits(max_connections=CONNECTIONS_MAX, keepalive_expiry=IDLE_S),
        )
        self._client = context, client
        if obsolete is not None:
            await obsolete.aclose()
        return client

    def _mark_reachable(self) -> None:
        if self._outage_reason:
            _log.info("join service is back", url=self._url)
            self._outage_reason = ""

    def _mark_unreachable(self, why: str) -> Unavailable:
        """Log why the service is unreachable, once for each reason, and return the error for the node."""
        if self._outage_reason != why:
            self._outage_reason = why
            _log.error("join service cannot be reached", url=self._url, why=why)
        return Unavailable("this gateway cannot reach the join service now: try again", reason=Reason.UNAVAILABLE)


def _refusal(response: _Response) -> Refusal | None:
    if response.status == httpx.codes.OK or response.media_type != REFUSAL_TYPE:
        return None
    try:
        return Refusal.model_validate_json(response.body)
    except ValidationError:
        return None


def _explain(error: httpx.HTTPError) -> str:
    certificate = _certificate_error(error)
    if certificate is not None:
        if certificate.verify_code in _NAME_MISMATCH:
            return (
                f"its certificate is for another name ({certificate.verify_message}): issue it one with "
                "`better-compute pki issue-gateway --san NAME`, or connect to a name in its certificate"
            )
        return f"its certificate does not come from the serving CA, or is out of date ({certificate.verify_message})"
    if isinstance(error, httpx.RemoteProtocolError | httpx.ReadError | httpx.WriteError):
        return f"it closed the connection without an answer ({error}); if it refused our certificate, its log says why"
    if isinstance(error, httpx.ConnectError):
        return f"it accepts no connections ({error})"
    return f"{type(error).__name__}: {error}"


def _certificate_error(error: BaseException | None) -> ssl.SSLCertVerificationError | None:
    """Return the underlying error if this side rejected the service's certificate."""
    while error is not None:
        if isinstance(error, ssl.SSLCertVerificationError):
            return error
        error = error.__cause__ or error.__context__
    return None
