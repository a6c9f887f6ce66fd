"""The CLI's client for the HTTP API. It turns problem documents into readable errors.

`profile` provides the address and the token. `connection` opens the connection. Every request other than GET is a
*write*, and goes through `ApiClient._write`, which retries it if the response is lost.
"""

from __future__ import annotations

import json
import os
import queue
import re
import threading
import time
import weakref
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bettercompute.api_access import connection, profile
from bettercompute.api_access.http_client import HttpError, HttpResponse, NotSentError
from bettercompute.api_access.patience import pauses, read_page
from bettercompute.api_access.requests import client_for, is_replayed, not_the_api
from bettercompute.api_access.requests import explain_answer as explain_answer  # noqa: PLC0414 - exported
from bettercompute.api_access.requests import path_of as path_of  # noqa: PLC0414 - exported
from bettercompute.cli.ca_file import chosen_ca_file
from bettercompute.errors import BetterComputeError, Refused, Unavailable
from bettercompute.protocol.statuses import Reason, Status
from bettercompute.system import environment

REQUEST_TIMEOUT_S = 30.0
PAGE_ROWS = 500
# Reconnecting a broken stream: the first delay, the longest delay, and when to give up.
RESUME_S_MIN = 0.25
RESUME_S_MAX = 5.0
RESUME_FOR_S = 300.0
# How long a write is repeated after its first failure. The API can restart in this time.
_RETRY_S = 120.0
# The API was too busy to begin the request.
_BUSY = frozenset({Reason.RATE_LIMITED, "overloaded"})
# Routes that are safe to retry with every release of the API: they accept an idempotency key, or are idempotent.
_ALWAYS_REPEATABLE = re.compile(r"/v1/(commands|rollouts(/machines|/[^/]+/pause)?|batches/[^/]+/(steps|stop))")
_MAY_HAVE_BEEN_APPLIED = "the change may have been made: check before you repeat the command"


class _Document(dict[str, Any]):
    """A JSON object in a response. A missing field raises `Refused`, because it means a wrong server or release."""

    def __missing__(self, name: str) -> Any:
        raise _missing_field(name)


@dataclass(frozen=True, slots=True)
class _Failure:
    """How one attempt at a write has failed."""

    error: BetterComputeError
    is_temporary: bool
    may_have_been_applied: bool
    """The API may have applied the change although the attempt failed."""


class ApiClient:
    """A synchronous client: a command line does one thing at a time."""

    def __init__(self, *, address: str, token: str, ca_file: Path | None = None) -> None:
        """Raises `Refused` for an invalid http(s) URL, a token unfit for a header, or an unusable CA file or proxy."""
        self.address = address.rstrip("/")
        self.http = client_for(address, token=token, ca_file=ca_file, timeout_s=REQUEST_TIMEOUT_S)
        self._has_token = bool(token)
        self._has_reached_api = False
        # Commands may exit without calling `close`, so also close on garbage collection.
        weakref.finalize(self, self.http.close)

    @classmethod
    def from_environment(cls, api: str | None) -> ApiClient:
        """Return a client for the address in `--api`, the environment or the profile file, in that order.

        Raises `Refused` if none of them names an address.
        """
        access = profile.find(environment(), api=api)
        return cls(address=access.address, token=access.token, ca_file=chosen_ca_file() or access.ca_file)

    def close(self) -> None:
        """Close the connections."""
        self.http.close()

    def get(self, path: str, **query: str | int | bool | list[str] | None) -> Any:
        """Return the JSON of `GET path`; query values that are None are left out."""
        params = {
            name: value.strip() if isinstance(value, str) else value
            for name, value in query.items()
            if value is not None
        }
        return self._request("GET", path, params=params)

    def post(
        self, path: str, body: Mapping[str, Any], *, idempotency_key: str | None = None, retry_s: float | None = None
    ) -> Any:
        """Return the JSON of `POST path`. `retry_s` limits the repeats for a caller that cannot wait for a restart."""
        headers = {"idempotency-key": idempotency_key} if idempotency_key else {}
        return self._request("POST", path, json=dict(body), headers=headers, retry_s=retry_s)

    def upload(self, path: str, file: bytes, content_type: str, **query: str) -> Any:
        """Return the JSON of `POST path` with a file as its body."""
        return self._request("POST", path, params=query, file=file, headers={"content-type": content_type})

    def put(self, path: str, body: Mapping[str, Any]) -> Any:
        """Return the JSON of `PUT path`, which replaces a resource."""
        return self._request("PUT", path, json=dict(body))

    def patch(self, path: str, body: Mapping[str, Any], **query: str) -> Any:
        """Return the JSON of `PATCH path`, which updates part of a resource."""
        return self._request("PATCH", path, json=dict(body), params=query)

    def delete(self, path: str, **query: str) -> Any:
        """Return the JSON of `DELETE path`, or None."""
        return self._request("DELETE", path, params=query)

    def pages(self, path: str, **query: str | int | bool | list[str] | None) -> Iterator[Any]:
        """Yield the items of every page of a listing, from its beginning or from `after` on."""
        after = query.pop("after", None)
        while True:
            page = self.get(path, **{**query, "after": after, "limit": PAGE_ROWS})
            if not isinstance(page, _Document):
                raise _missing_field("items")
            items, after = read_page(page)
            yield from items
            if after is None:
                return

    def pages_ahead(self, path: str, **query: str | int | bool | None) -> Iterator[list[Any]]:
        """Yield the items of a listing by page. The server makes the next page while the caller works on this one."""
        answers: queue.SimpleQueue[Any] = queue.SimpleQueue()

        def fetch_page(after: str | None) -> None:
            try:
                answers.put(self.get(path, **query, after=after))
            except Exception as error:  # noqa: BLE001 - raised below
                answers.put(error)

        fetch_page(after=None)
        while True:
            page = answers.get()
            if isinstance(page, Exception):
                raise page
            if not isinstance(page, _Document):
                raise _missing_field("items")
            if (after := page.get("next")) is not None:
                # A daemon thread, so that Ctrl-C and a closed pipe do not wait for the answer.
                threading.Thread(target=fetch_page, args=(after,), daemon=True).start()
            yield page["items"]
            if after is None:
                return

    def server_sent(self, path: str, **query: str | int | None) -> Iterator[tuple[str, Any]]:
        """Yield the name and data of server-sent events. After a disconnect, resume from the last event.

        Raises `Unavailable` if the first request fails, or the API is down for longer than a restart takes.
        """
        params = {name: value for name, value in query.items() if value is not None}
        headers = {"accept": "text/event-stream"}
        down_since_s: float | None = None
        retry_s = RESUME_S_MIN
        while True:
            try:
                for event in self._one_stream(path, params=params, headers=headers):
                    down_since_s, retry_s = None, RESUME_S_MIN
                    if event is not None:
                        yield event
            except Unavailable:
                now_s = time.monotonic()
                down_since_s = down_since_s or now_s
                # Without an event id, there is no position from which to resume.
                if "last-event-id" not in headers or now_s - down_since_s > RESUME_FOR_S:
                    raise
            time.sleep(retry_s)
            retry_s = min(2 * retry_s, RESUME_S_MAX)

    def _one_stream(
        self, path: str, *, params: Mapping[str, str | int], headers: dict[str, str]
    ) -> Iterator[tuple[str, Any] | None]:
        """Yield the events of one connection, None for a keep-alive, and keep `last-event-id` in `headers`."""
        try:
            with self.http.stream("GET", path, params=params, headers=headers) as answer:
                if not 200 <= answer.status < 300:
                    raise explain_answer(
                        HttpResponse(answer.status, answer.read(), answer.headers), address=self.address
                    )
                name = data = ""
                for raw_line in answer:
                    line = raw_line.decode(errors="replace").rstrip("\r\n")
                    field, _, value = line.partition(": ")
                    if field == "id":
                        headers["last-event-id"] = value
                    elif field == "event":
                        name = value
                    elif field == "data":
                        data = value
                    elif not line:
                        yield (name, json.loads(data)) if data else None
                        name = data = ""
        except HttpError as error:
            raise connection.explain_failure(error, address=self.address) from None

    def _request(self, method: str, path: str, **options: Any) -> Any:
        if method != "GET":
            return self._write(method, path, **options)
        try:
            return self._read_answer(self._send(method, path, **options))
        except HttpError as error:
            raise connection.explain_failure(error, address=self.address) from None

    def _write(self, method: str, path: str, *, retry_s: float | None = None, **options: Any) -> Any:
        """Send a change with an idempotency key, and repeat it with that key until the API accepts or refuses it.

        An attempt whose response is lost may have been applied. After such an attempt, a retry is sent only if this
        API honours the key, and any error or Ctrl-C comes with a warning to check the outcome.
        """
        options["headers"] = {"idempotency-key": os.urandom(16).hex(), **options.get("headers", {})}
        is_preview = path.endswith(("/preview", "-previews")) or options.get("json", {}).get("dry_run")
        # Idempotency keys belong to a token, so a sign-in, which has none, is never retried.
        # It needs no warning either, because it changes nothing that the user would have to check.
        is_change = self._has_token and not is_preview
        may_have_been_applied = False
        retry_pauses: Iterator[float] | None = None
        try:
            while True:
                try:
                    # A retry could apply the change twice if this API ignores the idempotency key.
                    if may_have_been_applied and not self._honours_key(path):
                        break
                except BetterComputeError as error:  # the check itself has failed, so this round sends nothing
                    failure = _Failure(error, is_temporary=isinstance(error, Unavailable), may_have_been_applied=False)
                else:
                    # Until the attempt returns, assume that it is applied, so that a Ctrl-C during it prints a warning.
                    earlier_may_have_been_applied = may_have_been_applied
                    may_have_been_applied = is_change
                    outcome = self._attempt(method, path, **options)
                    if not isinstance(outcome, _Failure):
                        return self._read_answer(outcome)
                    failure = outcome
                    this_may_have_been_applied = is_change and failure.may_have_been_applied
                    may_have_been_applied = earlier_may_have_been_applied or this_may_have_been_applied
                is_first_failure = retry_pauses is None
                if retry_pauses is None:
                    # Start the retry period only now, because a first attempt that timed out would have used it up.
                    retry_pauses = pauses(until_s=time.monotonic() + (_RETRY_S if retry_s is None else retry_s))
                if not (failure.is_temporary and self._has_token):
                    break
                pause_s = next(retry_pauses, None)
                if pause_s is None:  # the retry period is over
                    break
                if is_first_failure:
                    _note(f"{failure.error.message}; waiting for the API")
                time.sleep(pause_s)
        except KeyboardInterrupt:
            if may_have_been_applied:
                _note(f"interrupted; {_MAY_HAVE_BEEN_APPLIED}")
            raise
        raise _with_warning(failure.error) if may_have_been_applied else failure.error

    def _attempt(self, method: str, path: str, **options: Any) -> HttpResponse | _Failure:
        """Send a write once. Return the successful response, or how the attempt has failed."""
        try:
            answer = self._send(method, path, **options)
        except HttpError as cause:
            error = connection.explain_failure(cause, address=self.address)
            was_sent = not isinstance(cause, NotSentError)
            self._has_reached_api |= was_sent
            # Fail at once if this CLI command has never reached the API. Otherwise it may be half done, so retry.
            is_temporary = isinstance(error, Unavailable) and self._has_reached_api
            # A TLS error is not temporary, but it too can occur after the request has arrived.
            may_have_been_applied = was_sent and (is_temporary or self.address.startswith("https:"))
            return _Failure(error, is_temporary=is_temporary, may_have_been_applied=may_have_been_applied)
        if answer.is_success:
            return answer
        error = explain_answer(answer, address=self.address)
        is_from_api = answer.headers.get("content-type") == "application/problem+json"
        # The outcome is unknown if a proxy sent the 5xx, or if the API lost its database, possibly during the commit.
        is_outcome_unknown = answer.status_code >= 500 and (not is_from_api or error.reason == Reason.DATABASE)
        return _Failure(
            error,
            is_temporary=is_outcome_unknown or error.reason in _BUSY,
            may_have_been_applied=is_outcome_unknown or error.reason == "bug",
        )

    def _honours_key(self, path: str) -> bool:
        """Return whether the API honours idempotency keys on this path, so that a retry is safe.

        Before 0.3.0, many routes ignored the key. That release also added `self_service` to `/v1/me`, so the field
        serves as a version check.
        """
        try:
            return bool(_ALWAYS_REPEATABLE.fullmatch(path)) or "self_service" in self.get("/v1/me")
        except Refused as refusal:
            if refusal.status == Status.NOT_FOUND:  # the first release
                return False
            raise

    def _send(self, method: str, path: str, **options: Any) -> HttpResponse:
        try:
            answer = self.http.request(method, path, **options)
        except UnicodeEncodeError:
            raise _refuse("cannot send this request: an argument contains bytes that are not UTF-8") from None
        except ValueError as error:
            raise _refuse(f"cannot send this request: {error}") from None
        self._has_reached_api = True
        return answer

    def _read_answer(self, answer: HttpResponse) -> Any:
        if answer.is_success:
            if is_replayed(answer):
                _note("an earlier attempt has reached the API: this is its answer, and nothing was done twice")
            try:
                return json.loads(answer.content, object_hook=_Document) if answer.content else None
            except ValueError:
                raise not_the_api(answer, address=self.address) from None
        raise explain_answer(answer, address=self.address)


def _with_warning(error: BetterComputeError) -> BetterComputeError:
    """Add a warning that the change may have been applied.

    A retry may be refused just because the first attempt succeeded, as when a token revokes itself.
    """
    message = f"{error.message}; {_MAY_HAVE_BEEN_APPLIED}"
    if isinstance(error, Unavailable):
        return Unavailable(message, reason=error.reason)
    return Refused(message, status=error.status, reason=error.reason, code=error.code)


def _note(sentence: str) -> None:
    from bettercompute.cli import output  # it imports typer, which tunnels start without

    output.note(sentence)


def _refuse(sentence: str) -> Refused:
    return Refused(sentence, status=Status.INVALID_ARGUMENT, reason=Reason.INVALID_CONFIG)


def _missing_field(name: str) -> Refused:
    return _refuse(f"the response has no {name!a}: the address is wrong, or the API runs a different release")
