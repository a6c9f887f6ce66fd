"""`/openstack`: the mount point of the OpenStack-compatible API.

The package `openstack` serves each request by making nested calls to this application's native `/v1` API.
"""

from __future__ import annotations

import uuid
from http import HTTPStatus
from typing import Final

from starlette.datastructures import MutableHeaders
from starlette.routing import Mount, Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from bettercompute.api import problems
from bettercompute.api.bounds import NESTED
from bettercompute.models.problems import Problem
from bettercompute.openstack import refusals

__all__: list[str] = []

PREFIX: Final = "/openstack"


def is_openstack_request(scope: Scope) -> bool:
    """Return whether a request is for the OpenStack API."""
    return scope["type"] == "http" and f"{scope['path']}/".startswith(f"{PREFIX}/")


def routes(scope: Scope) -> list[Route]:
    """Return the routes that are served, without `PREFIX`."""
    if scope["app"].state.context.openstack_region is None:
        return []
    from bettercompute.openstack.app import ROUTES  # most installations never need it

    return list(ROUTES)


class OpenStackFormMiddleware:
    """Adds a request id to every response, and converts problem documents to OpenStack's error format."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass a request on without a trailing slash, so that the limits middleware recognizes its route."""
        if not is_openstack_request(scope):
            await self._app(scope, receive, send)
            return
        path = f"{PREFIX}/{scope['path'].removeprefix(PREFIX).strip('/')}"
        # The response's start is held back until its body arrives, because converting an error changes both.
        start: Message | None = None

        async def send_converted(message: Message) -> None:
            nonlocal start
            if message["type"] == "http.response.start":
                start = message
                return
            if start is not None:
                headers = MutableHeaders(scope=start)
                headers["x-openstack-request-id"] = f"req-{uuid.uuid4()}"
                if headers.get("content-type") == problems.MEDIA_TYPE:
                    answer = refusals.of_problem(Problem.model_validate_json(message["body"])).response(path)
                    headers.update(answer.headers)
                    start["status"], message["body"] = answer.status_code, answer.body
                await send(start)
                start = None
            await send(message)

        await self._app({**scope, "path": path}, receive, send_converted)


async def _serve(scope: Scope, receive: Receive, send: Send) -> None:
    app = scope["app"]
    region = app.state.context.openstack_region
    # `bounds` gives each authenticated request one of a limited number of concurrency slots. If this request has one,
    # `NESTED` tells `bounds` that its nested calls need none of their own.
    holds_slot = "principal" in scope.get("state", {})

    async def call_native_api(inner: Scope, inner_receive: Receive, inner_send: Send) -> None:
        await app({**inner, NESTED: holds_slot}, inner_receive, inner_send)

    if scope["type"] != "http":
        await send({"type": "websocket.close"})
    elif region is None:
        # Answer 501, not 404. If one process behind a load balancer had this API off, Terraform would take its 404
        # to mean that a server was deleted, and forget that server.
        detail = "the OpenStack API is switched off: an admin can set `openstack = true` under [api]"
        await problems.problem(HTTPStatus.NOT_IMPLEMENTED, detail, reason="http")(scope, receive, send)
    else:
        from bettercompute.openstack.app import serve  # most installations never need it

        await serve(scope, receive, send, native=call_native_api, region=region)


mount = Mount(PREFIX, _serve)
