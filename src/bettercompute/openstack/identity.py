"""Keystone's sign-in with the catalog, and the documents from which clients learn each service's version."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any, Final

from fastapi import APIRouter, Request
from starlette.responses import JSONResponse

from bettercompute.openstack import refusals
from bettercompute.openstack.bodies import RequestBody
from bettercompute.openstack.cloud import Cloud, Json, sign_in, url_of

__all__: list[str] = []

# These routes need no token.
router = APIRouter()

# Service type -> (name, path in the catalog). The names are OpenStack's usual ones, because Libcloud searches by name.
_SERVICES: Final = {
    "identity": ("keystone", "/identity/v3"),
    "compute": ("nova", "/compute/v2.1"),
    "image": ("glance", "/image"),
    "network": ("neutron", "/network"),
    # Newer clients know this as an alias of `block-storage`, and older ones know nothing else.
    "volumev3": ("cinderv3", "/volume/v3"),
    # For Terraform's resources of version 2, whose requests version 3 also takes.
    "volumev2": ("cinderv2", "/volume/v3"),
}
# For each sign-in method, the path of the field that holds our token.
_TOKEN_PATHS: Final = {"application_credential": ("secret",), "password": ("user", "password"), "token": ("id",)}
_DOMAIN: Final = {"id": "default", "name": "Default"}
# After this time a client signs in again, and gets the same token.
_LIFETIME: Final = timedelta(days=1)


class _Auth(RequestBody):
    identity: Json
    scope: Any = None
    """A token has one project, whatever a client calls it."""


class _SignIn(RequestBody):
    auth: _Auth


@router.post("/identity/v3/auth/tokens")
async def issue_token(body: _SignIn, request: Request) -> JSONResponse:
    """Hand the caller's own token back, so that revoking it acts at once."""
    method, token = _credential(body.auth.identity)
    cloud = await sign_in(request, token)
    now = datetime.now(UTC)
    roles = ["reader"] if cloud.me.role == "viewer" else ["reader", "member"]
    account = {"id": cloud.project_id, "name": cloud.me.owner, "domain": _DOMAIN}
    expires_at = datetime.fromisoformat(cloud.me.expires_at) if cloud.me.expires_at else now + _LIFETIME
    token_body = {
        "methods": [method],
        "user": account,
        "project": account,
        "roles": [{"id": role, "name": role} for role in roles],
        "catalog": [_catalog_entry(cloud, kind) for kind in _SERVICES],
        "issued_at": _keystone_time(now),
        "expires_at": _keystone_time(min(expires_at, now + _LIFETIME)),
    }
    return JSONResponse({"token": token_body}, 201, headers={"x-subject-token": token, "cache-control": "no-store"})


def _credential(identity: Json) -> tuple[str, str]:
    """Return the sign-in method and the token in it."""
    for method, path in _TOKEN_PATHS.items():
        value: Any = identity.get(method)
        for name in path:
            value = value.get(name) if isinstance(value, dict) else None
        if isinstance(value, str):
            return method, value.strip()
    raise refusals.unsupported("this way of signing in", "give your token as the secret of an application credential")


def _catalog_entry(cloud: Cloud, kind: str) -> Json:
    name, path = _SERVICES[kind]
    location = {"region": cloud.region, "region_id": cloud.region, "url": cloud.url + path}
    return {"id": kind, "type": kind, "name": name, "endpoints": [{"id": kind, "interface": "public", **location}]}


def _keystone_time(time: datetime) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S.000000Z")


def _add_version_routes(path: str, **fields: str) -> None:
    """Add the routes that describe a service's only version: at `path`, and as a list at the parent of `path`."""

    def described(request: Request) -> Json:
        return {"status": "CURRENT", **fields, "links": [{"rel": "self", "href": f"{url_of(request)}{path}/"}]}

    @router.get(path)
    async def show_version(request: Request) -> Json:
        return {"version": described(request)}

    @router.get(path.rpartition("/")[0])
    async def list_versions(request: Request) -> Json:
        versions = [described(request)]
        return {"versions": {"values": versions} if path.startswith("/identity") else versions}


_add_version_routes("/identity/v3", id="v3.14", status="stable")
_add_version_routes("/compute/v2.1", id="v2.1", min_version="2.1", version="2.1")
_add_version_routes("/image/v2", id="v2.0")
_add_version_routes("/network/v2.0", id="v2.0")
_add_version_routes("/volume/v3", id="v3.0", min_version="3.0", version="3.42")
