"""`Idempotency-Key` for a route whose work is one transaction: a repeated request gets the first answer."""

# No `from __future__ import annotations`: FastAPI cannot resolve postponed annotations on callable objects.
import hashlib
import hmac
import json
from collections.abc import Awaitable, Callable
from typing import Annotated, Generic, TypeVar

from fastapi import Depends, Header, Request
from pydantic import BaseModel, StringConstraints

from bettercompute.api.auth import authenticated
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.self_service import body_of
from bettercompute.models.fields import Id
from bettercompute.models.secret_fields import holds_secret
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import idempotency
from bettercompute.store.database import Transaction

__all__ = ["Once", "OptionalOnce", "create_with_secret"]

_SALT_BYTES = 32

_Shape = TypeVar("_Shape", bound=BaseModel)


class _SaltedAnswer(BaseModel, Generic[_Shape]):
    """What is stored in place of an answer with a secret."""

    answer: _Shape
    salt: str
    secret_sha256: str


class _Once:
    """A FastAPI dependency that runs a route's work at most once for each idempotency key."""

    def __init__(
        self,
        request: Request,
        context: Context,
        idempotency_key: Annotated[Annotated[Id, StringConstraints(max_length=255)] | None, Header()] = None,
    ) -> None:
        self._request = request
        self._database = context.database
        self._ids = context.world.ids
        self._key = idempotency_key

    async def __call__(
        self, shape: type[_Shape], work: Callable[[Transaction], Awaitable[_Shape]], *, has_password: bool = False
    ) -> _Shape:
        """Run `work` in a transaction, unless the caller has sent this request with this key before.

        The answer is stored, so it must hold no secret. `work` may run again after a conflict. `has_password` is for
        a secret in the request that its model does not mark.
        """
        key = self._key
        caller_name = authenticated(self._request).name
        if key is None:
            return await self._database.retrying(work)
        scope, body = self._request.scope, await self._request.body()
        target = json.dumps([scope["method"], scope["path"], scope["query_string"].hex()])
        digest = hashlib.sha256(target.encode() + b"\0" + body).digest()
        # Releases up to 0.5.0 hashed only the path and the body. Their keys still count after an upgrade.
        digest_of_0_3_0 = digest_of_0_5_0 = hashlib.sha256(self._request.url.path.encode() + b"\0" + body).digest()
        # With a plain digest, a reader of the database could brute-force a secret in the body.
        # So mix in the caller's token, which the database does not store. Release 0.3.0 did not.
        if has_password or await self._has_secret():
            authorization = self._request.headers["authorization"].encode()
            digest = hmac.digest(digest, authorization, "sha256")
            digest_of_0_5_0 = hmac.digest(digest_of_0_3_0, authorization, "sha256")

        async def claim_and_work(transaction: Transaction) -> _Shape:
            stored = await idempotency.claim(
                transaction,
                principal=caller_name,
                key=key,
                request_sha256=digest,
                former_sha256=digest_of_0_3_0,
                without_query_sha256=digest_of_0_5_0,
            )
            if stored is not None:
                return shape.model_validate(stored)
            answer = await work(transaction)
            await idempotency.complete(
                transaction, principal=caller_name, key=key, response=answer.model_dump(mode="json")
            )
            return answer

        return await self._database.retrying(claim_and_work)

    async def _has_secret(self) -> bool:
        """Return whether the request fills a field that its model marks as secret."""
        model = body_of(self._request.scope["route"])
        body = await self._request.json() if model and await self._request.body() else None
        return isinstance(body, dict) and any(value and holds_secret(model, [name]) for name, value in body.items())

    async def with_secret(
        self, shape: type[_Shape], work: Callable[[Transaction, bytes], Awaitable[_Shape]], *, size_bytes: int
    ) -> tuple[_Shape, bytes]:
        """Give `work` a new secret of up to 32 bytes. Return the answer and the secret, which the answer must omit.

        A repeated request gets the same secret: if each attempt made a new one, a delayed first attempt could
        invalidate the secret that the retry has already delivered. The secret is derived from a stored salt and the
        caller's bearer token, which is not stored. So the database alone does not yield the secret, and nobody can
        derive it once the idempotency key has expired.
        """
        bearer = self._request.headers["authorization"].partition(" ")[2].strip().encode()

        def derive(salt: str) -> bytes:
            # Use the salt as the HMAC key, not the bearer token. HMAC replaces a long key by its SHA-256, and the
            # database stores the token's SHA-256.
            return hmac.digest(bytes.fromhex(salt), bearer, "sha256")[:size_bytes]

        salted_shape = _SaltedAnswer[shape]  # type: ignore[valid-type] # pydantic needs the class at run time

        async def salt_and_work(transaction: Transaction) -> _SaltedAnswer[_Shape]:
            salt = self._ids.random_bytes(_SALT_BYTES).hex()
            secret = derive(salt)
            answer = await work(transaction, secret)
            return salted_shape(answer=answer, salt=salt, secret_sha256=hashlib.sha256(secret).hexdigest())

        stored = await self(salted_shape, salt_and_work)
        secret = derive(stored.salt)
        if hashlib.sha256(secret).hexdigest() != stored.secret_sha256:
            raise refuse(
                Reason.CONFLICT,
                f"Idempotency-Key {self._key} was used in another session, and only that one gets the secret again: "
                "revoke the token that it has created, and use a new key",
            )
        return stored.answer, secret


Once = Annotated[_Once, Depends(_Once)]
"""A route's parameter. Call it with the shape of the answer and the work."""

OptionalOnce = Annotated[_Once | None, Depends(_Once)]
"""`Once` for a route that was released without this parameter, so that Python callers may still omit it."""


async def create_with_secret(
    context: ApiContext,
    once: _Once | None,
    shape: type[_Shape],
    work: Callable[[Transaction, bytes], Awaitable[_Shape]],
    *,
    size_bytes: int,
) -> tuple[_Shape, bytes]:
    """Call `once.with_secret`. If `once` is None, run `work` with a random secret instead."""
    if once is not None:
        return await once.with_secret(shape, work, size_bytes=size_bytes)
    secret = context.world.ids.random_bytes(size_bytes)
    return await context.database.retrying(lambda transaction: work(transaction, secret)), secret
