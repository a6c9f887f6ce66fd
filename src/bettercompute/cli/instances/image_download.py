"""Fetch images and checksum files from web servers. Proxies and CAs are those of the environment, as for curl.

Trust in an image rests on its hash, and trust in the hash on HTTPS. So a checksum file is never fetched by plain HTTP,
but an image whose hash is known may be.
"""

from __future__ import annotations

import http.client
import string
from collections.abc import Iterator
from contextlib import closing, contextmanager
from enum import Enum, auto
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote, urljoin, urlsplit

from bettercompute.api_access.http_client import HttpClient, HttpError
from bettercompute.cli.instances.checksum_files import Checksum, find_checksum
from bettercompute.errors import BetterComputeError, Refused, Unavailable
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quantities import format_size
from bettercompute.transport import https
from bettercompute.vms.images.images import USER_AGENT, url_problem, without_query

__all__: list[str] = []

# Hosts have the same limit when they download an image.
REDIRECTS_MAX: Final = 5
IDLE_TIMEOUT_S: Final = 60.0
_CHECKSUMS_BYTES_MAX: Final = 4 << 20
_REDIRECTS: Final = (301, 302, 303, 307, 308)


class PlainHttp(Enum):
    """Where a download may use HTTP without TLS."""

    NEVER = auto()
    """Nowhere, except to a server on this computer."""
    AS_GIVEN = auto()
    """If the URL says so, but not after a redirect from HTTPS."""
    ANYWHERE = auto()
    """Also after a redirect from HTTPS. This is for a file whose hash is known."""


def is_url(location: str) -> bool:
    """Return whether a location is a URL, and not a path."""
    return "://" in location


def published_checksum(checksums: str, *, image: str) -> Checksum:
    """Return an image's hash from a checksum file. `checksums` and `image` are each a URL or a path."""
    if is_url(checksums):
        with open_url(checksums, plain_http=PlainHttp.NEVER) as response:
            data = response.read(_CHECKSUMS_BYTES_MAX + 1)
            # `length` counts the announced bytes that are still unread. A short read that leaves some was cut off.
            if response.length and len(data) <= _CHECKSUMS_BYTES_MAX:
                raise Unavailable(f"the download of {without_query(checksums)} broke off: try again")
    else:
        with Path(checksums).open("rb") as file:
            data = file.read(_CHECKSUMS_BYTES_MAX + 1)
    if len(data) > _CHECKSUMS_BYTES_MAX:
        limit = format_size(_CHECKSUMS_BYTES_MAX)
        raise _refuse(f"the checksum file is larger than {limit}, the limit: give a file such as SHA256SUMS")
    image_path = _path_in(image)
    file_name = image_path.rpartition("/")[2]
    checksums_folder = _path_in(checksums).rpartition("/")[0]
    return find_checksum(data, file_name, relative_path=image_path.removeprefix(f"{checksums_folder}/"))


def _path_in(location: str) -> str:
    return unquote(urlsplit(location).path) if is_url(location) else location


@contextmanager
def open_url(
    url: str, *, plain_http: PlainHttp, silence_s_max: float = IDLE_TIMEOUT_S, is_for_hosts: bool = False
) -> Iterator[http.client.HTTPResponse]:
    """Yield the response at the end of the redirects. Raises `Refused` or `Unavailable`.

    `is_for_hosts`: hosts will download the file themselves, so a redirect must meet their stricter rules.
    """
    for _ in range(1 + REDIRECTS_MAX):
        parts = urlsplit(url)
        # Only checksum files are fetched with `NEVER`.
        if plain_http is PlainHttp.NEVER and parts.scheme == "http" and not _is_this_computer(url):
            raise _refuse(
                f"{parts.netloc} would send the checksum file by plain http, where anybody on the path can change it: "
                "use https, or download the file and give its path to --checksums"
            )
        server, target = client_and_path_for_url(url, silence_s_max=silence_s_max)
        try:
            with closing(server), server.stream("GET", target) as response:
                if response.status == 200:
                    yield response
                    return
                location = response.headers.get("location")
                if response.status not in _REDIRECTS or not location:
                    raise _bad_status(url, response.status)
        except HttpError as error:
            raise build_download_error(error, url) from None
        url = _checked_redirect_target(url, location, plain_http, is_for_hosts=is_for_hosts)
    raise _refuse(f"the URL redirects more than {REDIRECTS_MAX} times, which hosts do not follow: give the final URL")


def client_and_path_for_url(url: str, *, silence_s_max: float = IDLE_TIMEOUT_S) -> tuple[HttpClient, str]:
    """Return a client for a URL's server, and the path with its query."""
    parts = urlsplit(url)
    server = HttpClient(f"{parts.scheme}://{parts.netloc}", headers={"user-agent": USER_AGENT}, timeout_s=silence_s_max)
    return server, (parts.path or "/") + (f"?{parts.query}" if parts.query else "")


def build_download_error(error: HttpError, url: str, *, server: str = "") -> BetterComputeError:
    """Return the error for a request that got no complete response. `server` is a prefix for the host's name."""
    server += urlsplit(url).netloc
    if tls_problem := https.explain(error, cure="name its CA's file in SSL_CERT_FILE"):
        return _refuse(f"{server}: {tls_problem}")
    return Unavailable(f"the connection to {server} failed: {error}")


def _is_this_computer(url: str) -> bool:
    from bettercompute.transport.proxy import is_this_machine  # it imports asyncio, which is slow

    return is_this_machine(urlsplit(url).hostname or "")


def _checked_redirect_target(url: str, location: str, plain_http: PlainHttp, *, is_for_hosts: bool) -> str:
    origin = urlsplit(url)
    try:
        target = urljoin(url, location)
        parts = urlsplit(target)
    except ValueError:
        raise _refuse(f"{origin.netloc} redirects to an unusable URL, which is malformed: use another server") from None
    if cause := _cause_against(f"{parts.scheme}://{parts.netloc}"):
        raise _refuse(f"{origin.netloc} redirects to an unusable URL, which {cause}: use another server")
    if is_for_hosts and (cause := _cause_against(target)):
        problem = f"{origin.netloc} redirects to a URL that hosts do not follow, because it {cause}"
        raise _refuse(f"{problem}: add the image with --copy, or use another server")
    # After a redirect to plain HTTP, an attacker on the network could replace the file, and we would trust its hash.
    if (origin.scheme, parts.scheme) == ("https", "http") and plain_http is not PlainHttp.ANYWHERE:
        raise _refuse(f"{origin.netloc} redirects from https to http: use a mirror that serves the file by https")
    # Encode what a request line cannot carry, as curl does. `http.client` has decoded the header as Latin-1.
    return quote(target, safe=string.punctuation, encoding="latin-1", errors="replace")


def _cause_against(url: str) -> str:
    """Return why hosts would refuse a URL, without the fix, which is meant for a URL that the user has written."""
    return url_problem(url).partition(": ")[0]


def _bad_status(url: str, status: int) -> BetterComputeError:
    answer = f"{without_query(url)} answers with HTTP {status}"
    if status >= 500 or status == 429:
        return Unavailable(f"{answer}: try again later")
    return _refuse(f"{answer}: {'use a URL without a login' if status in (401, 403) else 'check the URL'}")


def _refuse(sentence: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, sentence)
