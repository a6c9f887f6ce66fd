"""The CLI's client for the HTTP API. It turns problem documents into readable errors.

`profile` provides the address and the token. `connection` opens the connection.
"""

from __future__ import annotations

import json
import time
import weakref
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import quote

from bettercompute.cli import connection, profile
from bettercompute.cli.ca_file import chosen_ca_file
from bettercompute.cli.http_client import HttpClient, HttpError, HttpResponse
from bettercompute.errors import BetterComputeError, Refused, Unavailable
from bettercompute.protocol.statuses import Reason, Status
from bettercompute.system import environment

REQUEST_TIMEOUT_S = 30.0
PAGE_ROWS = 500
# How much of a redirect's URL is printed. It comes from an untrusted server.
ADDRESS_CHARS_MAX = 200
# Reconnecting a broken stream: the first delay, the longest delay, and when to give up.
RESUME_S_MIN = 0.25
RESUME_S_MAX = 5.0
RESUME_FOR_S = 300.0

_HTTP_STATUS = {
    400: Status.INVALID_ARGUMENT,
    401: Status.UNAUTHENTICATED,
    403: Status.PERMISSION_DENIED,
    404: Status.NOT_FOUND,
    408: Status.UNAVAILABLE,
    409: Status.ALREADY_EXISTS,
    413: Status.INVALID_ARGUMENT,
    414: Status.INVALID_ARGUMENT,
    422: Status.INVALID_ARGUMENT,
    429: Status.RESOURCE_EXHAUSTED,
    431: Status.INVALID_ARGUMENT,
}


class _Document(dict[str, Any]):
    """A JSON object in a response. A missing field raises `Refused`, because it means a wrong server or release."""

    def __missing__(self, name: str) -> Any:
        raise _missing_field(name)


class ApiClient:
    """A synchronous client: a command line does one thing at a time."""

    def __init__(self, *, address: str, token: str, ca_file: Path | None = None) -> None:
        """Raises `Refused` for an invalid http(s) URL, a token unfit for a header, or an unusable CA file or proxy."""
        self.address = address.rstrip("/")
        if not (token.isascii() and token.isprintable()):
            raise _refuse("BETTER_COMPUTE_TOKEN contains invalid characters: copy it again")
        headers = {"authorization": f"Bearer {token}"} if token else {}
        try:
            self.http = HttpClient(self.address, headers=headers, timeout_s=REQUEST_TIMEOUT_S, ca_file=ca_file)
        except ValueError:
            example = f"http://{self.address}" if "://" not in self.address else "http://HOST:PORT"
            raise _refuse(
                f"the API's address {address!a} is not a URL: write {example}, or the same with https://"
            ) from None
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

    def post(self, path: str, body: Mapping[str, Any], *, idempotency_key: str | None = None) -> Any:
        """Return the JSON of `POST path`."""
        headers = {"idempotency-key": idempotency_key} if idempotency_key else {}
        return self._request("POST", path, json=dict(body), headers=headers)

    def upload(self, path: str, file: bytes, content_type: str, **query: str) -> Any:
        """Return the JSON of `POST path` with a file as its body."""
        return self._request("POST", path, params=query, file=file, headers={"content-type": content_type})

    def put(self, path: str, body: Mapping[str, Any]) -> Any:
        """Return the JSON of `PUT path`, which replaces a resource."""
        return self._request("PUT", path, json=dict(body))

    def patch(self, path: str, body: Mapping[str, Any]) -> Any:
        """Return the JSON of `PATCH path`, which updates part of a resource."""
        return self._request("PATCH", path, json=dict(body))

    def delete(self, path: str, **query: str) -> Any:
        """Return the JSON of `DELETE path`, or None."""
        return self._request("DELETE", path, params=query)

    def pages(self, path: str, **query: str | int | bool | None) -> Iterator[Any]:
        """Yield the items of every page of a listing, from its beginning or from `after` on."""
        after = query.pop("after", None)
        while True:
            page = self.get(path, **{**query, "after": after, "limit": PAGE_ROWS})
            if not isinstance(page, _Document):
                raise _missing_field("items")
            yield from page["items"]
            after = page.get("next")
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
        try:
            answer = self.http.request(method, path, **options)
        except UnicodeEncodeError:
            raise _refuse("cannot send this request: an argument contains bytes that are not UTF-8") from None
        except ValueError as error:
            raise _refuse(f"cannot send this request: {error}") from None
        except HttpError as error:
            raise connection.explain_failure(error, address=self.address) from None
        if answer.is_success:
            try:
                return json.loads(answer.content, object_hook=_Document) if answer.content else None
            except ValueError:
                raise _not_the_api(answer, address=self.address) from None
        raise explain_answer(answer, address=self.address)


def path_of(*parts: str) -> str:
    """Join `parts` into an API path. Each is escaped as one segment, so that an id cannot select another route.

    Surrounding whitespace is stripped. Raises `Refused` for a part that cannot be a segment.
    """
    parts = tuple(part.strip() for part in parts)
    for part in parts:
        if part in {"", ".", ".."} or not part.isprintable():
            raise _refuse(f"{part!a} is not an id")
    return "/v1/" + "/".join(quote(part, safe="") for part in parts)


def _refuse(sentence: str) -> Refused:
    return Refused(sentence, status=Status.INVALID_ARGUMENT, reason=Reason.INVALID_CONFIG)


def _missing_field(name: str) -> Refused:
    return _refuse(f"the response has no {name!a}: the address is wrong, or the API runs a different release")


def explain_answer(answer: HttpResponse, *, address: str) -> BetterComputeError:
    """Return the error for an unsuccessful response."""
    try:
        document = answer.json()
        sentence, reason = str(document.get("detail") or document["title"]), str(document.get("reason", "api"))
    except (ValueError, KeyError, AttributeError):
        return _not_the_api(answer, address=address)
    if answer.status_code >= 500 or reason == Reason.RATE_LIMITED:
        return Unavailable(sentence, reason=reason)
    if answer.status_code == 401:
        sentence += (
            " (with a company account, run `better-compute login`; otherwise "
            f"set BETTER_COMPUTE_TOKEN, or `token` in {profile.file_path(environment())}; "
            "the administrator's is in the file operator-token in the server's state_dir)"
        )
    return Refused(sentence, status=_HTTP_STATUS.get(answer.status_code, Status.UNKNOWN), reason=reason)


def _not_the_api(answer: HttpResponse, *, address: str) -> BetterComputeError:
    """Return the error for a response that must have come from a proxy or another server."""
    if answer.status_code >= 500:
        return Unavailable(f"the API at {address} did not answer: a proxy returned HTTP {answer.status_code}")
    if answer.status_code == 413:
        return _refuse(
            f"the request is too large for the proxy at {address} (HTTP 413): raise its limit for request bodies; "
            "for nginx, set `client_max_body_size 129m;`"
        )
    location = answer.headers.get("location")
    redirect = f" with a redirect to {location[:ADDRESS_CHARS_MAX]!a}" if location else ""
    return _refuse(
        f"the server at {address} is not the API: it returned HTTP {answer.status_code}{redirect}; check the "
        "address, and the proxy if one is set"
    )
