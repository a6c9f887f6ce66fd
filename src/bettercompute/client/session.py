"""The request layer of the Python client: idempotency keys, retries, pagination and polling.

Every group of calls, such as `client.instances`, sends its requests through a `Session`. All failures are raised as
`ApiError`. A *shape* is the Pydantic model of a response, and a *target* is a URL path with its query.
"""

from __future__ import annotations

import contextlib
import json
import threading
import time
import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from datetime import date
from typing import Any, Final, Generic, TypeVar
from urllib.parse import urlencode

from pydantic import BaseModel, ValidationError
from pydantic_core import to_json

from bettercompute.api_access import requests
from bettercompute.api_access.http_client import HttpResponse
from bettercompute.api_access.patience import LONG_POLL_PAUSE_S_MIN, pauses, read_page
from bettercompute.client.api_error import ApiError
from bettercompute.client.transports import Asyncio, Blocking
from bettercompute.errors import BetterComputeError, Refused, Unavailable
from bettercompute.protocol.statuses import OUTPUT_IN_TRANSIT

__all__ = ["Backoff", "Session", "Transport", "built", "given", "parse", "path_of", "target_of"]

Transport = TypeVar("Transport", bound=Blocking | Asyncio)

_Shape = TypeVar("_Shape", bound=BaseModel)

_TRANSIENT_STATUSES: Final = frozenset({408, 502, 503, 504})
_MODEL_BUILD_LOCK: Final = threading.Lock()


class Backoff:
    """Growing pauses, until a deadline."""

    def __init__(self, transport: Blocking | Asyncio, *, within_ms: int) -> None:
        self._transport = transport
        self._until_s = time.monotonic() + within_ms / 1000
        self._pauses = pauses(until_s=self._until_s)

    @property
    def left_ms(self) -> int:
        """How long it is until the time is up."""
        return max(0, int((self._until_s - time.monotonic()) * 1000))

    async def pause(self, *, at_least_s: int = 0, sleep: Callable[[float], Awaitable[None]] | None = None) -> bool:
        """Sleep for the next pause. False: no time is left for it."""
        if self._until_s - time.monotonic() <= at_least_s:
            return False
        if (pause_s := next(self._pauses, None)) is None:
            return False
        await (sleep or self._transport.sleep)(max(at_least_s, pause_s))
        return True


class Session(Generic[Transport]):
    """The requests of one client. All methods raise `ApiError`."""

    def __init__(self, transport: Transport, *, retry_ms: int, token_given: bool) -> None:
        self.transport: Transport = transport
        self.retry_ms = retry_ms
        self._token_given = token_given

    async def send(
        self,
        method: str,
        target: str,
        body: object = None,
        *,
        key: str | None = None,
        safe: bool = False,
        retry_ms: int = 0,
        byte_range: range | None = None,
    ) -> HttpResponse:
        """Return a successful response. The request is retried if it is `safe`, only reads, or has a `key`.

        `safe` means that sending it twice does no harm, and `key` is an idempotency key.
        Retries continue for `retry_ms` or the client's own limit, whichever is longer.
        """
        headers = {} if key is None else {"idempotency-key": str(key)}  # callers may pass a UUID object
        if byte_range:
            headers["range"] = f"bytes={byte_range.start}-{byte_range.stop - 1}"
        if body is not None:
            headers["content-type"] = "application/json"
        safe = safe or key is not None or method in {"GET", "HEAD"}
        backoff = None
        while True:
            retry_after_s = 0
            try:
                response = await self.transport.send(method, target, headers, None if body is None else to_json(body))
            except ValueError as error:
                raise ApiError(f"cannot send this request: {error}", "invalid-request") from None
            except BetterComputeError as error:
                failure = ApiError(error.message, error.reason)
                retryable = safe and isinstance(error, Unavailable)
            else:
                if response.is_success:
                    return response
                failure = self.refusal(response)
                if failure.reason == OUTPUT_IN_TRANSIT:  # a script's output is still on its way: retry at once
                    continue
                retry_after = response.headers.get("retry-after", "")
                retry_after_s = int(retry_after[:9]) if retry_after.isdecimal() else 0
                # A 429 with `retry-after` means that nothing was done, so even an unsafe request can be retried.
                if failure.status == 429:
                    retryable = retry_after.isdecimal()
                else:
                    retryable = safe and failure.status in _TRANSIENT_STATUSES
            backoff = backoff or Backoff(self.transport, within_ms=max(retry_ms, self.retry_ms))
            if not retryable:
                raise failure
            had_time_to_pause = await backoff.pause(at_least_s=retry_after_s)
            if not had_time_to_pause:
                raise failure

    async def get(self, shape: type[_Shape], path: str, **query: object) -> _Shape:
        """Fetch one resource."""
        return parse(shape, await self.send("GET", target_of(path, query)))

    async def once(
        self, shape: type[_Shape], path: str, body: object = None, *, key: str | None = None, method: str = "POST"
    ) -> _Shape:
        """Send a change with an `Idempotency-Key`, so that it takes effect only once even if it is retried."""
        response = await self.send(method, path, body, key=str(uuid.uuid4()) if key is None else key)
        return marked(parse(shape, response), replayed=requests.is_replayed(response))

    async def remove(self, path: str, **query: object) -> None:
        """Delete a resource. It is no error if it is gone: an attempt whose answer was lost may have deleted it."""
        try:
            await self.send("DELETE", target_of(path, query), safe=True)
        except ApiError as error:
            if error.reason != "not-found":
                raise

    async def items(self, path: str, query: Mapping[str, object]) -> AsyncGenerator[Any]:
        """Yield the items of all pages as JSON values. A page is fetched when its first item is needed."""
        while True:
            response = await self.send("GET", target_of(path, query))
            try:
                items, after = read_page(json.loads(response.content))
            except ValueError, KeyError, TypeError:
                raise _unexpected(response, "it is no list") from None
            for item in items:
                yield item
            if after is None:
                return
            query = {**query, "after": after}

    async def pages(self, shape: type[_Shape], path: str, **query: object) -> AsyncGenerator[_Shape]:
        """Yield the items of all pages."""
        async for item in self.items(path, query):
            try:
                yield built(shape).model_validate(item)
            except ValidationError as error:
                raise _unexpected(None, _first_fault(error)) from None

    async def watch(
        self,
        found: _Shape,
        path: str,
        *,
        while_: Callable[[_Shape], bool],
        within_ms: int,
        long_poll: Callable[[_Shape, int], Mapping[str, object]] | None = None,
    ) -> _Shape:
        """Poll a resource while a change is in progress, for at most `within_ms`, also across a restart of the API.

        `found` is the resource as last read, and polling continues while `while_` is true of it. For a route that
        supports long polling, `long_poll` builds the query from the last response and the milliseconds left.
        """
        backoff = Backoff(self.transport, within_ms=within_ms)
        sleep = self._sleep_until_operation_ends(getattr(found, "operation_id", None))
        while while_(found):
            if long_poll:  # the API does the waiting
                has_time = backoff.left_ms > 0
            else:
                has_time = await backoff.pause(sleep=sleep)
            if not has_time:
                break
            query = long_poll(found, backoff.left_ms) if long_poll else {}
            response = await self.send("GET", target_of(path, query), retry_ms=backoff.left_ms)
            found = marked(parse(type(found), response), replayed=getattr(found, "replayed", False))
        return found

    def _sleep_until_operation_ends(self, operation_id: str | None) -> Callable[[float], Awaitable[None]]:
        """Return a `sleep` that returns early when the operation finishes. With an older API it is a plain sleep."""
        # Imported late: a program loads only the models that it uses.
        from bettercompute.models.operations import OperationShape

        async def sleep(pause_s: float) -> None:
            """Spend the pause in a long poll of the operation. Once `operation_id` is None, only sleep."""
            nonlocal operation_id
            until_s = time.monotonic() + pause_s
            if operation_id and pause_s >= LONG_POLL_PAUSE_S_MIN:
                target = target_of(path_of("operations", operation_id), {"wait_ms": int(pause_s * 1000)})
                with contextlib.suppress(BetterComputeError):  # the caller's next read reports the error
                    response = await self.transport.send("GET", target, {}, None)
                    if response.is_success and parse(OperationShape, response).state != "running":
                        operation_id = None  # if the caller goes on waiting, further polls would return without a pause
                        return
                    if not response.is_success and response.status_code not in _TRANSIENT_STATUSES:
                        operation_id = None  # a lasting refusal, as from an older API without this route
            await self.transport.sleep(max(0, until_s - time.monotonic()))

        return sleep

    def refusal(self, response: HttpResponse) -> ApiError:
        """Return the error for a response that is no success."""
        error = requests.explain_answer(response, address=self.transport.address, token_given=self._token_given)
        return ApiError(error.message, error.reason, response.status_code, error.code, error.fix)


def built(shape: type[_Shape]) -> type[_Shape]:
    """Return a model that is ready for use. Pydantic would build it at its first use, but not safely among threads."""
    with _MODEL_BUILD_LOCK:
        shape.model_rebuild()
    return shape


def parse(shape: type[_Shape], response: HttpResponse) -> _Shape:
    """Return the body of a response. Fields that this release does not know are dropped."""
    try:
        return built(shape).model_validate_json(response.content)
    except ValidationError as error:
        raise _unexpected(response, _first_fault(error)) from None


def marked(answer: _Shape, *, replayed: bool) -> _Shape:
    """Return an answer that says whether the API replayed it for a reused idempotency key, see `Model.replayed`."""
    if replayed:
        vars(answer)["replayed"] = True  # a cached property, not a field: this sets its cached value
    return answer


def path_of(*parts: str) -> str:
    """Return the path of a route. Each part is one segment, so a name cannot select another route."""
    for part in parts:
        if not isinstance(part, str):
            raise ApiError(f"an id or a name must be text, not {type(part).__name__}", "invalid-request")
    try:
        return requests.path_of(*parts)
    except Refused as error:
        raise ApiError(error.message, "invalid-request") from None


def target_of(path: str, query: Mapping[str, object]) -> str:
    """Return a path with its query, in which None is left out."""
    # A list or a tuple repeats its parameter, once for each item.
    pairs = [
        (name, _query_value(item))
        for name, value in given(**query).items()
        for item in (value if isinstance(value, list | tuple) else [value])
    ]
    if not pairs:
        return path
    separator = "&" if "?" in path else "?"
    return f"{path}{separator}{urlencode(pairs, errors='replace')}"


def given(**fields: object) -> dict[str, object]:
    """Return the fields that are not None. The API applies its defaults to omitted fields."""
    return {name: value for name, value in fields.items() if value is not None}


def _query_value(value: object) -> object:
    if isinstance(value, bool):
        return str(value).lower()
    return value.isoformat() if isinstance(value, date) else value


def _first_fault(error: ValidationError) -> str:
    first = error.errors()[0]
    return f"{'.'.join(map(str, first['loc'])) or 'its body'}: {first['msg']}"


def _unexpected(response: HttpResponse | None, fault: str) -> ApiError:
    return ApiError(
        f"the answer is not understood ({fault}): the address is wrong, or the API runs an older release",
        "unexpected-answer",
        None if response is None else response.status_code,
    )
