"""`/v1/install` and `/install.sh`: the script that installs a node. See docs/install/adding-a-machine.md.

`bcd` is the daemon that runs on each node. It accepts only upgrades that are signed with one of its release keys.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Annotated, Any, Final

from fastapi import APIRouter, Query, Request
from fastapi.responses import PlainTextResponse

from bettercompute.api import callers
from bettercompute.api.context import Context
from bettercompute.models.model import Model
from bettercompute.pki.keyfiles import public_key_from_pem
from bettercompute.protocol.addresses import is_gateway_url
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.websocket import SESSION_PATH
from bettercompute.services.install_script import compose
from bettercompute.text.quoting import shown

__all__ = ["AnonymousQueue", "router"]

# The most release keys that bcd's configuration accepts.
RELEASE_KEYS_MAX: Final = 4
# The most requests for `/install.sh` that may be in progress or waiting at once.
WAITING_CALLERS_MAX: Final = 128

router = APIRouter(tags=["tokens"])


class AnonymousQueue:
    """Lets callers without a token use one database connection, one after the other."""

    def __init__(self) -> None:
        self._queue_slots = asyncio.Semaphore(WAITING_CALLERS_MAX)
        self._running = asyncio.Lock()

    @contextlib.asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Wait for this caller's turn, or refuse it if too many wait."""
        if self._queue_slots.locked():
            raise refuse(
                Reason.RATE_LIMITED, f"{WAITING_CALLERS_MAX} callers wait for the script: try again", pushback_ms=1000
            )
        async with self._queue_slots, self._running:
            yield


class InstallShape(Model):
    """How to install `bcd` on a machine. It has no secret: both forms read the join token from standard input."""

    script: str
    """A POSIX shell script."""
    command: str
    """One line that fetches the script from a gateway, checks its hash and runs it."""
    versions: dict[str, str]
    """The version of `bcd` for each platform."""
    allow_root: bool
    """Whether operators may run programs as root on the machine."""
    release_keys: int
    """How many release keys the machine will pin."""


@router.get("/v1/install", operation_id="get_install_script")
async def installer(
    context: Context,
    _: callers.Operator,
    allow_root: Annotated[bool | None, Query(description="Let operators run programs as root.")] = None,
    release_key: Annotated[
        list[str] | None, Query(max_length=RELEASE_KEYS_MAX, description="A public release key in PEM.")
    ] = None,
    websocket_url: Annotated[str | None, Query(description="wss://HOST:PORT of a gateway.")] = None,
    proxy_ca_file: Annotated[str | None, Query(description="The path of the proxy's CA on the machine.")] = None,
) -> InstallShape:
    """Return the install script and the line that runs it. A choice that is left out is the one under `[install]`."""
    websocket_url = websocket_url and websocket_url.removesuffix(SESSION_PATH)
    # `is_gateway_url` checks https URLs, so replace the scheme `wss` for the check.
    if websocket_url and not (websocket_url.startswith("wss://") and is_gateway_url(f"https{websocket_url[3:]}")):
        raise refuse(Reason.BAD_REQUEST, f"{shown(websocket_url)} is not a WebSocket's URL: write wss://HOST:PORT")
    if proxy_ca_file and not (proxy_ca_file.startswith("/") and proxy_ca_file.isprintable()):
        raise refuse(Reason.BAD_REQUEST, f"{shown(proxy_ca_file)}: name the CA by its absolute path on the machine")
    release_keys = release_key and tuple(public_key_from_pem(pem.encode(), name="release_key") for pem in release_key)
    choices: dict[str, Any] = {
        "allow_root": allow_root,
        "release_keys": release_keys,
        "websocket_url": websocket_url,
        "proxy_ca_file": proxy_ca_file,
    }
    settings = replace(context.install, **{name: value for name, value in choices.items() if value is not None})
    found = await compose(context.database, settings, gateway_urls=context.join_endpoint.gateway_urls)
    return InstallShape(
        script=found.script,
        command=found.command,
        versions=found.versions,
        allow_root=settings.allow_root,
        release_keys=len(settings.release_keys),
    )


@router.get("/install.sh", response_class=PlainTextResponse)
async def install_script(request: Request, context: Context) -> PlainTextResponse:
    """Return the install script with the choices under `[install]`. It needs no token."""
    queue: AnonymousQueue = request.app.state.install_script
    async with queue.turn():
        found = await compose(context.database, context.install, gateway_urls=context.join_endpoint.gateway_urls)
    return PlainTextResponse(found.script, headers={"cache-control": "no-store"})
