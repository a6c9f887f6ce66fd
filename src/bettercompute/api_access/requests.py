"""What every client of the API needs for a request: the connection, the path, and the error for a bad response."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import quote, urlencode

from bettercompute import __version__
from bettercompute.api_access import profile
from bettercompute.api_access.http_client import HttpClient, HttpResponse
from bettercompute.errors import BetterComputeError, Refused, Unavailable
from bettercompute.protocol.statuses import Reason, Status
from bettercompute.system import environment

__all__ = ["ADDRESS_CHARS_MAX", "client_for", "explain_answer", "not_the_api", "path_of"]

# How much of a redirect's URL is printed. It comes from an untrusted server.
ADDRESS_CHARS_MAX = 200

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


def client_for(address: str, *, token: str, ca_file: Path | None, timeout_s: float) -> HttpClient:
    """Return a client for the API. Raises `Refused` for an unusable URL, token, CA file or proxy."""
    if not (token.isascii() and token.isprintable()):
        raise _refuse("BETTER_COMPUTE_TOKEN contains invalid characters: copy it again")
    # This user agent tells the server that the client understands an instance's `confirmed` field.
    headers = {"user-agent": f"better-compute/{__version__}"} | ({"authorization": f"Bearer {token}"} if token else {})
    try:
        return HttpClient(address.rstrip("/"), headers=headers, timeout_s=timeout_s, ca_file=ca_file)
    except ValueError:
        example = f"http://{address.rstrip('/')}" if "://" not in address else "http://HOST:PORT"
        raise _refuse(
            f"the API's address {address!a} is not a URL: write {example}, or the same with https://"
        ) from None


def path_of(*parts: str) -> str:
    """Join `parts` into an API path. Each is escaped as one segment, so that an id cannot select another route.

    Surrounding whitespace is stripped. Raises `Refused` for a part that cannot be a segment.
    """
    parts = tuple(part.strip() for part in parts)
    for position, part in enumerate(parts):
        # Servers and proxies route by the decoded path, so escaping a slash is not enough. Only a customer's name may
        # contain a slash, because the routes under `/v1/customers/` read the rest of the path as the name.
        has_stray_slash = "/" in part and parts[:position] != ("customers",)
        has_dot_segment = bool({".", ".."} & set(part.split("/")))
        if not part or has_stray_slash or has_dot_segment or not part.isprintable():
            raise _refuse(f"{part!a} is not an id or a name: give one that has no slash, and more than dots")
    return "/v1/" + "/".join(quote(part, safe="") for part in parts)


def with_query(path: str, **query: str | None) -> str:
    """Return a path with its query. None is left out, but an empty value is sent."""
    given = {name: value for name, value in query.items() if value is not None}
    return f"{path}?{urlencode(given)}" if given else path


def is_replayed(answer: HttpResponse) -> bool:
    """Return whether this is the stored response to an earlier request with the same `Idempotency-Key`."""
    return answer.headers.get("idempotent-replayed") == "true"


def explain_answer(answer: HttpResponse, *, address: str, token_given: bool = False) -> BetterComputeError:
    """Return the error for an unsuccessful response.

    The error for a 401 explains where to get a token, unless `token_given` says that the calling program passed one.
    """
    try:
        document = answer.json()
        sentence, reason = str(document.get("detail") or document["title"]), str(document.get("reason", "api"))
    except ValueError, KeyError, AttributeError:
        return not_the_api(answer, address=address)
    if answer.status_code >= 500 or reason == Reason.RATE_LIMITED:
        return Unavailable(sentence, reason=reason)
    if answer.status_code == 401 and not token_given:
        sentence += (
            " (with a company account, run `better-compute login`; otherwise "
            f"set BETTER_COMPUTE_TOKEN, or `token` in {profile.file_path(environment())}; "
            "the administrator's is in the file operator-token in the server's state_dir)"
        )
    status = _HTTP_STATUS.get(answer.status_code, Status.UNKNOWN)
    code, fix = str(document.get("code") or ""), str(document.get("fix") or "")
    return Refused(sentence, status=status, reason=reason, code=code, fix=fix)


def not_the_api(answer: HttpResponse, *, address: str) -> BetterComputeError:
    """Return the error for a response that must have come from a proxy or another server."""
    if answer.status_code >= 500:
        # Our own HTTP server answers a request that its shutdown cuts off with a bare 500.
        cause = "it is stopping, or a proxy" if answer.status_code == 500 else "a proxy"
        return Unavailable(f"the API at {address} did not answer: {cause} returned HTTP {answer.status_code}")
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


def _refuse(sentence: str) -> Refused:
    return Refused(sentence, status=Status.INVALID_ARGUMENT, reason=Reason.INVALID_CONFIG)
