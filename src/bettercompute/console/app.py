"""Serve the static files of the staff's web console and of the customers' portal.

Both call `/v1` like every other client, so nothing here knows the API.

The page needs no library and no build, so every installation has it, even without internet. It uses no cookie: browsers
drop secure cookies over plain HTTP, and a bearer token needs no defence against forged requests. Sign-in links work
only for a console on loopback. Otherwise an attacker's link could sign the user in with the attacker's token.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import re
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Final

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, RedirectResponse, Response
from starlette.routing import BaseRoute, Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import Scope

from bettercompute.console.assets import Assets, read_assets
from bettercompute.console.brand import SVG, Brand
from bettercompute.console.colors import style_sheet
from bettercompute.vms.images.image_catalog import catalog

WEB: Final = Path(__file__).parent / "web"
# The host's MIME table may lack JavaScript modules, and browsers require this type to run them.
TYPES: Final = {".js": "text/javascript; charset=utf-8", ".mjs": "text/javascript; charset=utf-8"}
_PORTAL_PAGE: Final = "portal/index.html"
_POLICY: Final = "content-security-policy"
HEADERS: Final = {
    # Untrusted text cannot run as a script, even if a view renders it as markup by mistake.
    _POLICY: (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; "
        "worker-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "referrer-policy": "no-referrer",
    "x-content-type-options": "nosniff",
    # Browsers revalidate every file, so that they never mix files from two releases.
    "cache-control": "no-cache",
}
# For the pages that show a VM's screen, including the portal's: noVNC draws cursors and JPEG tiles from `data:` URLs.
_SCREEN_HEADERS: Final = HEADERS | {_POLICY: HEADERS[_POLICY].replace("img-src 'self'", "img-src 'self' data:")}
# An SVG that is opened by its URL is a page of this origin. The sandbox keeps its scripts from running.
_IMAGE_HEADERS: Final = HEADERS | {
    _POLICY: "sandbox; default-src 'none'; style-src 'unsafe-inline'; img-src data:; font-src data:"
}


class _Files(StaticFiles):
    """The files of `WEB`. `file_of` maps a URL path below the mount point to a file's name."""

    def __init__(self, file_of: Callable[[str], str]) -> None:
        super().__init__(directory=WEB)
        self._file_of = file_of

    async def get_response(self, path: str, scope: Scope) -> Response:
        """Serve the file for a URL path, with the console's headers."""
        name = self._file_of(path)
        response = await super().get_response(name, scope)
        response.headers.update(_SCREEN_HEADERS if name == "screen.html" else HEADERS)
        if response.status_code == 200 and (media_type := TYPES.get(Path(name).suffix)):
            response.headers["content-type"] = media_type
        return response


class _PortalFiles(_Files):
    def __init__(self) -> None:
        super().__init__(_portal_file)
        self._page = (WEB / _PORTAL_PAGE).read_text(encoding="utf-8")
        self._assets: Assets | None = None
        self._reading = asyncio.Lock()

    async def get_response(self, path: str, scope: Scope) -> Response:
        """Serve the portal's page or one of its files.

        Browsers revalidate the page. It links to files under `static/VERSION/`, which they may cache for ever.
        """
        request = Request(scope)
        name = _portal_file(path)
        if request.method not in {"GET", "HEAD"}:
            raise HTTPException(405)
        async with self._reading:  # read the assets at the first visit, so that they do not delay the server's start
            if self._assets is None:
                self._assets = await asyncio.to_thread(read_assets, WEB)
            assets = self._assets
        versioned_folder = f"static/{assets.version}/"
        if name == _PORTAL_PAGE:
            page = self._page.replace("static/", versioned_folder).encode()
            return _body_or_304(request, page, "text/html", _SCREEN_HEADERS | _etag_header(page))
        if path.startswith(versioned_folder) and name in assets.compressed:
            return assets.response(name, accept_encoding=request.headers.get("accept-encoding", ""))
        # A tab that was opened before an upgrade asks for another version. It gets the current file, which
        # the browser must revalidate.
        return await super().get_response(path, scope)


def _console_file(path: str) -> str:
    """Map a URL path to a file. A view's path has no extension, and all but two views use `index.html`."""
    if path in {"terminal", "screen"}:
        return f"{path}.html"
    # The id of a node, and so the name of a machine, may have dots.
    is_file = bool(Path(path).suffix) and not path.startswith(("nodes/", "machines/"))
    return path if is_file else "index.html"


def _portal_file(path: str) -> str:
    """Map a URL path to a file. Below `static/` are the modules and style sheets, but not the staff's pages."""
    if not path.startswith("static/"):
        return _PORTAL_PAGE
    if path.endswith(".html"):
        raise HTTPException(404)
    # Strip `static/` and the version hash, if there is one.
    return re.sub("^static/([0-9a-f]{16}/)?", "", path)


def _image_catalog(_: object) -> Response:
    """Serve this release's built-in catalog of OS images. Like the console's files, it needs no token."""
    return JSONResponse([asdict(entry) for entry in catalog().values()], headers=HEADERS)


def _redirect_to_console(request: Request) -> Response:
    """Keep the query, but name no host, because a proxy may have replaced the `Host` header."""
    query = request.url.query
    return RedirectResponse(f"/console/?{query}" if query else "/console/")


def console_routes() -> list[BaseRoute]:
    """Return the routes of the console: its files below `/console/`, and redirects from `/` and `/console`."""
    return [
        Route("/", lambda _: RedirectResponse("/console/")),
        Route("/console", _redirect_to_console),
        Route("/console/image-catalog.json", _image_catalog),
        Mount("/console", _Files(_console_file), name="console"),
    ]


def portal_routes(brand: Brand) -> list[BaseRoute]:
    """Return the routes of the customers' portal. All are below `/portal`, so a proxy can publish it alone."""
    logo = brand.logo
    brand_fields = {
        "name": brand.name,
        "logo": "/portal/logo" if logo else None,
        "shop_url": brand.shop_url or None,
        "support_url": brand.support_url or None,
    }
    return [
        # The redirect names no host, because a proxy may have replaced the `Host` header.
        Route("/portal", lambda _: RedirectResponse("/portal/")),
        _static_route("/portal/brand.json", json.dumps(brand_fields), "application/json", HEADERS),
        _static_route("/portal/brand.css", style_sheet(brand.color), "text/css", HEADERS),
        _static_route("/portal/icon", brand.icon(), SVG, _IMAGE_HEADERS),
        *([_static_route("/portal/logo", logo.content, logo.media_type, _IMAGE_HEADERS)] if logo else []),
        Mount("/portal", _PortalFiles(), name="portal"),
    ]


def _static_route(path: str, content: str | bytes, media_type: str, headers: dict[str, str]) -> Route:
    """Serve content that changes only with a restart. A browser that has it is not sent it again."""
    body = content.encode() if isinstance(content, str) else content
    tagged = headers | _etag_header(body)

    async def answer(request: Request) -> Response:
        return _body_or_304(request, body, media_type, tagged)

    return Route(path, answer)


def _etag_header(body: bytes) -> dict[str, str]:
    return {"etag": f'"{hashlib.sha256(body).hexdigest()[:32]}"'}


def _body_or_304(request: Request, body: bytes, media_type: str, headers: dict[str, str]) -> Response:
    if headers["etag"] in request.headers.get("if-none-match", ""):
        return Response(status_code=304, headers=headers)
    return Response(body, media_type=media_type, headers=headers)
