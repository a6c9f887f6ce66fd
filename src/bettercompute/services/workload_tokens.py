"""Identity tokens for the instances (workloads) that run on nodes: JWTs that any OIDC library verifies.

The key that signs them is kept in our own store of secrets, so all API processes have it. See
docs/fleet/workload-identity.md.

An instance is *managed* if the control plane has created it, as opposed to one that an operator has written into a
node's spec by hand.
"""

from __future__ import annotations

import json
import re
from collections import deque
from dataclasses import dataclass
from typing import Any, Final

import structlog

from bettercompute.errors import BetterComputeError, Refused
from bettercompute.pki import certificates, jwe, token_keys
from bettercompute.pki.jwt import ALGORITHM, make_key_set, sign_jwt
from bettercompute.pki.tickets import read_point
from bettercompute.protocol import messages
from bettercompute.protocol.envelopes import workload_token_input
from bettercompute.services.context import ServiceContext
from bettercompute.services.node_signatures import check_node_signature
from bettercompute.services.secrets.references import OWN_PREFIX
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.services.signed_specs import verified_spec
from bettercompute.store import controller_runs, nodes

log = structlog.get_logger("bettercompute.workload_tokens")

KEYS_SECRET: Final = f"{OWN_PREFIX}workload-token-keys"
LIFETIME_S: Final = 3_600
PER_MINUTE_MAX: Final = 60
"""The rate limit of each instance."""
INSTANCES_COUNTED_MAX: Final = 100_000
"""The rate limiter is reset when it tracks more instances than this."""
KEY_SET_PATH: Final = "/.well-known/jwks.json"
_UUID7: Final = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}")


@dataclass(frozen=True, slots=True, kw_only=True)
class IdentitySettings:
    """The issuer and the audiences of workload tokens. No tokens are issued unless both are set."""

    issuer: str = ""
    """The address of the API, as verifiers reach it."""
    audiences: tuple[str, ...] = ()
    """The first is the default."""


class _NoToken(Exception):
    """A refusal: the node gets the code `error`, and `why` is only logged."""

    def __init__(self, error: str, why: str) -> None:
        super().__init__(why)
        self.error = error


class WorkloadTokenIssuer:
    """Issues workload tokens and publishes their keys. Each API process has one issuer."""

    def __init__(self, context: ServiceContext, *, store: SecretStore, settings: IdentitySettings) -> None:
        self.settings = settings
        self._context = context
        self._store = store
        self._request_times: dict[str, deque[int]] = {}

    async def answer(self, request: messages.WorkloadTokenRequest, node_id: str) -> messages.WorkloadTokenResponse:
        """Return a token for an instance of this node, sealed to the request's key, or why there is none."""
        response = messages.WorkloadTokenResponse(request_id=request.request_id)
        try:
            now_ms = await controller_runs.now_ms(self._context.database)
            audience = self._audience(request.audience)
            instance = await self._entitled_instance(request, node_id=node_id, now_ms=now_ms)
            self._check_rate_limit(f"{node_id}/{request.instance_id}", now_ms=now_ms)
            token = await self._token(instance, node_id=node_id, audience=audience, now_s=now_ms // 1000)
            response.jwe = _seal(request, token, now_ms=now_ms)
            response.expires_at_ms = (now_ms // 1000 + LIFETIME_S) * 1000
        except _NoToken as refusal:
            log.warning("no workload token", node_id=node_id, instance_id=request.instance_id, why=str(refusal))
            response.error = refusal.error
        except BetterComputeError as error:
            log.warning("no workload token", node_id=node_id, instance_id=request.instance_id, why=error.message)
            response.error = "unavailable"
        return response

    def discovery(self) -> dict[str, Any]:
        """Return the OpenID configuration, by which verifiers find the keys."""
        return {
            "issuer": self.settings.issuer,
            "jwks_uri": self.settings.issuer.rstrip("/") + KEY_SET_PATH,
            "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": [ALGORITHM],
        }

    async def key_set(self) -> dict[str, Any]:
        """Return the public keys that verify tokens as a JWKS, including any key that does not sign yet."""
        now_ms = await controller_runs.now_ms(self._context.database)
        keys = await self._keys(now_s=now_ms // 1000)
        key_set: dict[str, Any] = json.loads(make_key_set(token_key.key.public_key() for token_key in keys))
        return key_set

    def _audience(self, requested: str) -> str:
        if not self.settings.issuer or not self.settings.audiences:
            raise _NoToken("disabled", "[identity] names no issuer or no audience")
        audience = requested or self.settings.audiences[0]
        if audience not in self.settings.audiences:
            raise _NoToken("audience", f"[identity] does not list the audience {audience[:100]!a}")
        return audience

    async def _entitled_instance(
        self, request: messages.WorkloadTokenRequest, *, node_id: str, now_ms: int
    ) -> messages.InstanceSpec:
        """Return the instance's spec. Refuses unless the newest signed spec of this node lists it as running."""
        database = self._context.database
        try:
            await check_node_signature(
                database, request.node_sig, workload_token_input(request), node_id=node_id, now_ms=now_ms
            )
        except Refused as refused:
            raise _NoToken("not-bound", refused.message) from refused
        try:
            spec = await verified_spec(database, node_id=node_id, now_ms=now_ms)
        except Refused as refused:
            raise _NoToken("not-bound", f"the node's spec: {refused.message}") from refused
        for instance in spec.instances.instances:
            if instance.instance_id == request.instance_id and instance.state == messages.INSTANCE_STATE_RUNNING:
                await self._check_subject(instance, node_id=node_id)
                return instance
        raise _NoToken("not-bound", "the node's spec does not list this instance as running")

    async def _check_subject(self, spec: messages.InstanceSpec, *, node_id: str) -> None:
        """Refuse a spec that would get the identity of a managed instance that it does not stand for.

        That is a copy which a former host still has, or a hand-written spec with the id of a managed instance.
        """
        from bettercompute.store import instances  # late, because a gateway process imports this module

        instance_id = spec.instance_id.strip().lower()  # a verifier may ignore case and spaces in the subject
        managed = await instances.get(self._context.database, instance_id)
        if _is_written_by_controller(spec):
            if managed is not None and managed.node_id != node_id:
                raise _NoToken("not-bound", f"the instance is on node {managed.node_id}")
        # The UUID check catches managed instances without a row: deleted long ago, or lost in a database restore.
        elif managed is not None or _UUID7.fullmatch(instance_id):
            raise _NoToken(
                "not-bound",
                "an entry that was written by hand may have neither the id of a managed instance nor a UUID of "
                "version 7: give it another id",
            )

    def _check_rate_limit(self, caller: str, *, now_ms: int) -> None:
        if len(self._request_times) > INSTANCES_COUNTED_MAX:
            self._request_times.clear()
        times = self._request_times.setdefault(caller, deque())
        while times and times[0] <= now_ms - 60_000:
            times.popleft()
        if len(times) >= PER_MINUTE_MAX:
            raise _NoToken("rate-limited", f"more than {PER_MINUTE_MAX} tokens a minute")
        times.append(now_ms)

    async def _token(self, spec: messages.InstanceSpec, *, node_id: str, audience: str, now_s: int) -> str:
        node = await nodes.get(self._context.database, node_id=node_id)
        claims = {
            "iss": self.settings.issuer,
            "sub": f"spiffe://{self._context.trust_domain}/instance/{spec.instance_id}",
            "aud": audience,
            "iat": now_s,
            "exp": now_s + LIFETIME_S,
            "jti": self._context.world.ids.uuid7(),
            "node": node_id,
            "site": "" if node is None else node.site,
        }
        if _is_written_by_controller(spec):
            claims |= {"name": spec.name, "owner": spec.owner}
        keys = await self._keys(now_s=now_s)
        return sign_jwt(claims, token_keys.signing_key(keys, now_s=now_s).key)

    async def _keys(self, *, now_s: int) -> tuple[token_keys.TokenKey, ...]:
        """Return the published keys. If there is none, or the newest is too old, create the next key first."""

        def renew(stored: bytes | None) -> bytes:
            current = () if stored is None else token_keys.read_keys(stored)
            keys = token_keys.renewed(current, now_s=now_s, make=certificates.generate_key)
            return stored if stored is not None and keys == current else token_keys.write_keys(keys)

        stored = await self._store.value(self._context.database, name=KEYS_SECRET)
        # The first `renew` only tests whether a write is needed. `update_internal` runs it again for the write.
        if stored is None or renew(stored) != stored:
            stored = await self._store.update_internal(self._context, name=KEYS_SECRET, change=renew)
        return token_keys.read_keys(stored)


def _is_written_by_controller(spec: messages.InstanceSpec) -> bool:
    return bool(spec.changed_at_ms)  # `specs.check_written_by_hand` refuses this field


def _seal(request: messages.WorkloadTokenRequest, token: str, *, now_ms: int) -> str:
    try:
        recipient = read_point(request.epk)
    except ValueError as error:
        raise _NoToken("not-bound", f"the request's one-use key: {error}") from error
    claims = {"instance_id": request.instance_id, "request_id": request.request_id, "token": token}
    return jwe.seal(recipient, jwe.WORKLOAD_TOKEN, claims, now_ms=now_ms, lifetime_ms=60_000)
