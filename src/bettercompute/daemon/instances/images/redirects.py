"""An HTTP GET that follows redirects, and checks each URL against the address rules in bcd's `[logs]` settings."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import TYPE_CHECKING, Final
from urllib.parse import urljoin, urlsplit

from bettercompute.daemon.handlers import _upload
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.vms.images.images import USER_AGENT

if TYPE_CHECKING:
    import httpx

__all__ = ["BadRedirect", "get"]

_REDIRECTS_MAX: Final = 5


class BadRedirect(Exception):
    """The redirects lead to no file."""


@contextlib.asynccontextmanager
async def get(
    url: str, headers: Sequence[tuple[str, str]], *, settings: LogsSettings, name: str
) -> AsyncIterator[tuple[_upload.Target, httpx.Response]]:
    """Yield the last server and its answer, whose body is not read yet. Raises `HandlerFailed` or `BadRedirect`."""
    first_url = url
    headers = [("accept-encoding", "identity"), ("user-agent", USER_AGENT), *headers]
    try:
        for _ in range(_REDIRECTS_MAX + 1):
            target = await _upload.resolve_target(url, headers, settings=settings, name=name, purpose="downloads")
            async with _upload.request(
                "GET", target, None, ca_file=settings.ca_file, cure=_upload.CURE, transfer="download from"
            ) as response:
                if not response.has_redirect_location:
                    yield target, response
                    return
                url = urljoin(url, response.headers["location"])
            # The scheme, host or port has changed.
            if urlsplit(url)[:2] != urlsplit(first_url)[:2]:
                # Drop the password even if a redirect leads back: another server must not choose what it is used for.
                headers = [header for header in headers if header[0] != "authorization"]
    except ValueError:
        raise BadRedirect("the server redirects to something that is not a URL") from None
    raise BadRedirect(f"the server redirects more than {_REDIRECTS_MAX} times")
