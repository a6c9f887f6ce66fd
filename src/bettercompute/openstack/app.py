"""The application below `/openstack`: what happens before and after every route.

It emulates OpenStack's APIs by translating each request into calls to our own, native API.
"""

from __future__ import annotations

import functools
from http import HTTPStatus
from typing import Final

import structlog
from fastapi import FastAPI, Request, Response
from fastapi.exceptions import RequestValidationError
from starlette.datastructures import MutableHeaders
from starlette.exceptions import HTTPException
from starlette.routing import Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from bettercompute.openstack import (
    bodies,
    flavors,
    floating_ips,
    identity,
    images,
    keypairs,
    metadata,
    networks,
    nics,
    ports,
    quotas,
    refusals,
    routers,
    security_group_rules,
    security_groups,
    security_groups_nova,
    server_actions,
    server_groups,
    servers,
    subnets,
    volume_attachments,
    volume_types,
    volumes,
    zones,
)
from bettercompute.openstack.cloud import sign_in
from bettercompute.openstack.refusals import Refusal
from bettercompute.text.quoting import shown

__all__: list[str] = []

# The modules whose routes need a token. Only the routes of `identity` work without one.
PARTS: Final = (
    flavors,
    images,
    keypairs,
    zones,
    quotas,
    servers,
    server_actions,
    metadata,
    networks,
    subnets,
    ports,
    floating_ips,
    nics,
    routers,
    security_groups,
    security_group_rules,
    security_groups_nova,
    volumes,
    volume_attachments,
    volume_types,
    server_groups,
)
ROUTES: Final = tuple(route for part in (identity, *PARTS) for route in part.router.routes if isinstance(route, Route))
_WITHOUT_TOKEN: Final = frozenset(
    (method, f"/openstack{route.path}")
    for route in ROUTES
    if route in identity.router.routes
    for method in route.methods or ()
)
# A microversion is a revision of a service's API, which a client requests in a header. These are the ones that we
# support, oldest first. Clients ask for 3.42 before they grow an attached volume.
_MICROVERSIONS: Final = {"compute": ("2.1",), "volume": tuple(f"3.{minor}" for minor in range(43))}
# Terraform requests these microversions without checking what the cloud supports. They only add tags, and fields that
# Terraform does not need.
_EXTRA_MICROVERSIONS: Final = {
    "/openstack/compute/v2.1/os-keypairs": ("2.10",),
    "/openstack/compute/v2.1/flavors": ("2.55",),
    "/openstack/compute/v2.1/os-server-groups": ("2.15",),
    "/openstack/compute/v2.1/servers": ("2.26", "2.52", "2.67"),
}

_log = structlog.get_logger(__name__)


async def serve(scope: Scope, receive: Receive, send: Send, *, native: ASGIApp, region: str) -> None:
    """Answer a request by calling `native`, our own API. The caller is authenticated before its body is read."""
    # `sign_in` reads this state. Routes get the signed-in customer from `request.state.cloud`, which is set below.
    scope = {**scope, "state": {"native": native, "region": region}}
    # Glance's clients send a JSON Patch content type, which FastAPI does not recognise as JSON.
    if (request_headers := MutableHeaders(scope=scope)).get("content-type", "").endswith("-json-patch"):
        request_headers["content-type"] = "application/json"
    request = Request(scope)
    service = scope["path"].removeprefix("/openstack/").partition("/")[0]

    async def send_with_microversion(message: Message) -> None:
        if message["type"] == "http.response.start":
            headers = MutableHeaders(scope=message)
            if service in _MICROVERSIONS:
                headers["openstack-api-version"] = f"{service} {_MICROVERSIONS[service][-1]}"
            if service == "compute":
                headers["x-openstack-nova-api-version"] = _MICROVERSIONS[service][-1]
        await send(message)

    try:
        if (request.method, scope["path"]) not in _WITHOUT_TOKEN:
            request.state.cloud = await sign_in(request, request.headers.get("x-auth-token", ""))
            _check_microversion(request, service)
    except Refusal as refusal:
        await refusal.response(scope["path"])(scope, receive, send_with_microversion)
    else:
        await _fastapi_app()(scope, receive, send_with_microversion)


def _check_microversion(request: Request, service: str) -> None:
    header = request.headers.get("openstack-api-version") or request.headers.get("x-openstack-nova-api-version", "")
    version = header.rpartition(" ")[2]  # the header is `compute 2.1`, or only `2.1`
    supported = _MICROVERSIONS.get(service)
    extra_versions = (
        extra
        for path_prefix, versions in _EXTRA_MICROVERSIONS.items()
        if request.scope["path"].startswith(path_prefix)
        for extra in versions
    )
    if supported and version not in {"", "latest", *supported, *extra_versions}:
        problem = f"this cloud has the {service} API up to version {supported[-1]}, and this needs {shown(version)}"
        fix = f"ask for {supported[-1]}, and leave out what needs more, such as multiattach"
        raise Refusal(HTTPStatus.NOT_ACCEPTABLE, f"{problem}: {fix}")


@functools.cache
def _fastapi_app() -> FastAPI:
    app = FastAPI(openapi_url=None, redirect_slashes=False)
    for part in (identity, *PARTS):
        app.include_router(part.router)
    for kind in (Refusal, RequestValidationError, HTTPException, Exception):
        app.add_exception_handler(kind, _answer_error)
    return app


async def _answer_error(request: Request, error: Exception) -> Response:
    path = request.scope["path"]
    match error:
        case Refusal():
            refusal = error
        case RequestValidationError():
            refusal = refusals.invalid(bodies.describe_validation_error(error.errors()[0]))
        case HTTPException(status_code=HTTPStatus.BAD_REQUEST):  # FastAPI wraps the JSON parser's errors
            refusal = refusals.invalid(bodies.NOT_JSON)
        case HTTPException(status_code=HTTPStatus.NOT_FOUND | HTTPStatus.METHOD_NOT_ALLOWED):
            # Clients probe for optional features by reading, and go on after a 404.
            status = HTTPStatus.NOT_FOUND if request.method == "GET" else HTTPStatus.BAD_REQUEST
            route = f"{request.method} {shown(path.removeprefix('/openstack'))}"
            refusal = Refusal(status, refusals.unsupported(route, "use our portal or our own API").message)
        case HTTPException():
            refusal = Refusal(error.status_code, error.detail)
        case _:
            _log.error("api request failed", path=path, error=repr(error), exc_info=error)
            refusal = Refusal(HTTPStatus.INTERNAL_SERVER_ERROR, "this request has failed: contact support to learn why")
    return refusal.response(path)
