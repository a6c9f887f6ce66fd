"""Idempotency keys: a repeated request gets the first answer.

A request *claims* its key by inserting a row for it. If the row exists, the request is a repetition.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import json_columns
from bettercompute.store.database import Queries, Transaction


@dataclass(slots=True)
class _Claims:
    replayed: bool = False
    """The latest claim has found a stored answer."""


_claims: ContextVar[_Claims] = ContextVar("claims")


@contextmanager
def watching_claims() -> Iterator[_Claims]:
    """Yield an object whose `replayed` shows whether the last `claim` within the block found a stored answer."""
    token = _claims.set(claims := _Claims())
    try:
        yield claims
    finally:
        _claims.reset(token)


async def claim(
    transaction: Transaction,
    *,
    principal: str,
    key: str,
    request_sha256: bytes,
    former_sha256: bytes = b"",
    without_query_sha256: bytes = b"",
) -> Mapping[str, Any] | None:
    """Return the stored answer to this request. None: run the request, and call `complete` in the same transaction.

    A second request with the same key waits until the first commits. Refuses a key that was used for another request.
    `former_sha256` is the digest that release 0.3.0 stored for the same request, and `without_query_sha256` the one
    that 0.4.0 and 0.5.0 stored.
    """
    claimed = await transaction.fetch_one(
        "idempotency.claim", principal=principal, key=key, request_sha256=request_sha256
    )
    claims = _claims.get(_Claims())  # outside `watching_claims`, the default object is discarded
    claims.replayed = claimed is None
    if claimed is not None:
        return None
    stored = await transaction.fetch_one("idempotency.get", principal=principal, key=key)
    digests = (request_sha256, former_sha256, without_query_sha256)
    if stored is None or not any(hmac.compare_digest(stored["request_sha256"], digest) for digest in digests):
        raise refuse(
            Reason.CONFLICT, f"Idempotency-Key {key} was used for another request: use a new key for each request"
        )
    return json_columns.decode(stored["response"])


async def complete(transaction: Transaction, *, principal: str, key: str, response: Mapping[str, Any]) -> None:
    """Store the answer for later requests with this key."""
    await transaction.execute(
        "idempotency.complete", principal=principal, key=key, response=json_columns.encode(response)
    )


async def release(transaction: Transaction, *, principal: str, key: str) -> None:
    """Free a key for reuse, if its claim was committed separately and the request then did nothing."""
    await transaction.execute("idempotency.release", principal=principal, key=key)


async def delete_old(queries: Queries, *, older_than_ms: int, batch_size: int) -> int:
    """Delete the keys of old requests. Return their number."""
    return len(await queries.fetch("idempotency.delete_old", older_than_ms=older_than_ms, batch_size=batch_size))
