"""Read an image from its URL once, to find its hashes and its format. Nothing is written to disk."""

from __future__ import annotations

import hashlib
import http.client
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Final
from urllib.parse import urljoin, urlsplit

import bettercompute
from bettercompute.api_access.http_client import HttpClient, HttpError
from bettercompute.capacity.image_header import HEADER_BYTES, Header, read_header
from bettercompute.capacity.images import check_url, without_query
from bettercompute.cli import output
from bettercompute.errors import BetterComputeError, Refused, Unavailable
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quantities import format_size
from bettercompute.transport import https

__all__: list[str] = []

# As many as a host follows.
REDIRECTS_MAX: Final = 5
FILE_BYTES_MAX: Final = 1 << 40
_SILENCE_S_MAX: Final = 60.0
_PIECE_BYTES: Final = 1 << 18
_REDIRECTS: Final = (301, 302, 303, 307, 308)
_RAMDISK: Final = "ramdisk"
_WEB_PAGE: Final = re.compile(rb"(\xef\xbb\xbf)?\s*<(!doctype|!--|html|head|\?xml)", re.IGNORECASE)


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageFile:
    """What reading a file has shown. The hashes are in hex."""

    header: Header | None
    """None: it is the ramdisk's archive, which holds no disk."""
    sha256: str
    sha512: str | None


def read(url: str, *, stated_format: str, with_sha512: bool, name: str = "") -> ImageFile:
    """Raises `Refused` for a file that no host would take, as early as that shows, and `Unavailable`."""
    sha256, sha512 = hashlib.sha256(), hashlib.sha512() if with_sha512 else None
    with _opened(url) as response, _progress(response.length) as advance:
        announced, file_bytes = response.length, 0
        first = piece = response.read(HEADER_BYTES)
        if _WEB_PAGE.match(first):
            raise _refuse(
                "the URL leads to a web page, not to an image: use the link to the .qcow2 or .raw file itself"
            )
        is_ramdisk = _is_ramdisk(first, name=name, stated_format=stated_format)
        if len(first) == HEADER_BYTES and not is_ramdisk:
            read_header(first, file_bytes=announced or sys.maxsize, stated_format=stated_format)
        while piece:
            file_bytes += len(piece)
            if max(file_bytes, announced or 0) > FILE_BYTES_MAX:
                raise _refuse(f"the file is larger than {format_size(FILE_BYTES_MAX)}, the limit: check its URL")
            sha256.update(piece)
            if sha512 is not None:
                sha512.update(piece)
            advance(len(piece))
            piece = response.read(_PIECE_BYTES)
    if announced is not None and file_bytes < announced:
        raise Unavailable(f"the download broke off after {file_bytes:,} of {announced:,} bytes: try again")
    return ImageFile(
        header=None if is_ramdisk else read_header(first, file_bytes=file_bytes, stated_format=stated_format),
        sha256=sha256.hexdigest(),
        sha512=None if sha512 is None else sha512.hexdigest(),
    )


def _is_ramdisk(first_bytes: bytes, *, name: str, stated_format: str) -> bool:
    """Return whether this is the archive that machines boot. Under another name, an archive is a packed image."""
    is_tar = first_bytes.startswith(b"ustar", 257)
    if stated_format == _RAMDISK and not is_tar:
        raise _refuse("the file is no tar archive: serve what packaging/build-ramdisk has made, without compressing it")
    return is_tar and (stated_format or name) == _RAMDISK


@contextmanager
def _opened(url: str) -> Iterator[http.client.HTTPResponse]:
    """Yield the response at the end of the redirects. Proxies and CAs are those of the environment, as for curl."""
    headers = {"user-agent": f"better-compute/{bettercompute.__version__}"}
    for _ in range(1 + REDIRECTS_MAX):
        parts = urlsplit(url)
        server = HttpClient(f"{parts.scheme}://{parts.netloc}", headers=headers, timeout_s=_SILENCE_S_MAX)
        target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
        try:
            with closing(server), server.stream("GET", target) as response:
                if response.status == 200:
                    yield response
                    return
                location = response.headers.get("location")
                if response.status not in _REDIRECTS or not location:
                    raise _bad_status(url, response.status)
        except HttpError as error:
            if why := https.explain(error, cure="name its CA's file in SSL_CERT_FILE"):
                raise _refuse(f"{parts.netloc}: {why}") from None
            raise Unavailable(
                f"the image cannot be read from {parts.netloc}: {error}; if only hosts reach it, give both --sha256 "
                "and --format"
            ) from None
        url = _redirected(url, location)
    raise _refuse(f"the URL redirects more than {REDIRECTS_MAX} times, which hosts do not follow: give the final URL")


def _redirected(url: str, location: str) -> str:
    origin = urlsplit(url)
    try:
        target = urljoin(url, location)
        check_url(target)
    except (ValueError, Refused):
        raise _refuse(f"{origin.netloc} redirects to a URL that hosts do not follow: use another server") from None
    # Anybody on the path could choose the file whose hash we are about to trust.
    if (origin.scheme, urlsplit(target).scheme) == ("https", "http"):
        raise _refuse(f"{origin.netloc} redirects from https to http: use a mirror that serves the file by https")
    return target


def _bad_status(url: str, status: int) -> BetterComputeError:
    answer = f"{without_query(url)} answers with HTTP {status}"
    if status >= 500 or status == 429:
        return Unavailable(f"{answer}: try again later")
    return _refuse(f"{answer}: {'hosts need a URL without a login' if status in (401, 403) else 'check the URL'}")


@contextmanager
def _progress(total_bytes: int | None) -> Iterator[Callable[[int], None]]:
    if not sys.stderr.isatty():
        yield lambda _: None
        return
    from rich import progress

    columns = (progress.BarColumn(), progress.DownloadColumn(binary_units=True), progress.TimeRemainingColumn())
    with progress.Progress("reading the image", *columns, console=output.error_console.rich, transient=True) as bar:
        task = bar.add_task("", total=total_bytes)
        yield lambda count: bar.advance(task, count)


def _refuse(sentence: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, sentence)
