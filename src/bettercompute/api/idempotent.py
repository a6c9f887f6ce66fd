"""`Idempotency-Key` for a route whose work is one transaction: a repeated request gets the first answer."""

# Annotations are evaluated here, as in `auth`.
import hashlib
from collections.abc import Awaitable, Callable
from typing import Annotated, TypeVar

from fastapi import Depends, Header, Request
from pydantic import BaseModel, StringConstraints

from bettercompute.api.auth import authenticated
from bettercompute.api.context import Context
from bettercompute.api.fields import Id
from bettercompute.store import idempotency
from bettercompute.store.database import Transaction

__all__ = ["Once"]

_Shape = TypeVar("_Shape", bound=BaseModel)


class _Once:
    def __init__(
        self,
        request: Request,
        context: Context,
        idempotency_key: Annotated[Annotated[Id, StringConstraints(max_length=255)] | None, Header()] = None,
    ) -> None:
        self._request = request
        self._database = context.database
        self._key = idempotency_key

    async def __call__(self, shape: type[_Shape], work: Callable[[Transaction], Awaitable[_Shape]]) -> _Shape:
        """Run `work` in a transaction, unless the caller has sent this request with this key before.

        The answer is stored, so it must hold no secret. `work` may run again after a deadlock.
        """
        key, principal = self._key, authenticated(self._request).name
        if key is None:
            return await self._database.retrying(work)
        digest = hashlib.sha256(self._request.url.path.encode() + b"\0" + await self._request.body()).digest()

        async def claimed(transaction: Transaction) -> _Shape:
            stored = await idempotency.claim(transaction, principal=principal, key=key, request_sha256=digest)
            if stored is not None:
                return shape.model_validate(stored)
            answer = await work(transaction)
            await idempotency.complete(
                transaction, principal=principal, key=key, response=answer.model_dump(mode="json")
            )
            return answer

        return await self._database.retrying(claimed)


Once = Annotated[_Once, Depends(_Once)]
"""A route's parameter. Call it with the shape of the answer and the work."""
