"""An in-process client for our native API, authenticated with one customer's token.

The OpenStack routes do their work by calling the native API under `/v1/` through this client. A `Refusal` is an error
that is returned to the OpenStack client.
"""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Any, Final, TypeVar

import httpx
from fastapi import Depends, Request
from pydantic import BaseModel
from starlette.types import ASGIApp

from bettercompute.models.api_tokens import MeShape
from bettercompute.models.pages import Page
from bettercompute.models.problems import Problem
from bettercompute.openstack import refusals
from bettercompute.openstack.refusals import Refusal
from bettercompute.protocol.statuses import Reason
from bettercompute.text.uuids import is_uuid

__all__: list[str] = []

Json = dict[str, Any]
_Shape = TypeVar("_Shape", bound=BaseModel)

GIB: Final = 1 << 30
"""What OpenStack calls a GB."""
_PAGE_ROWS: Final = 500
# Clients store the ids that are derived from it, so it must never change.
_NAMESPACE: Final = uuid.UUID("5f0c1c0e-7a57-4c0b-9d53-0b6f3f1e8a42")


def derived_id(*parts: str) -> str:
    """Return the UUID of something that has none of its own."""
    return str(uuid.uuid5(_NAMESPACE, "/".join(parts)))


class Api:
    """Makes calls to `/v1/`, which are checked like any external request and may raise `Refusal`.

    A path must contain no user input other than an id.
    """

    def __init__(self, app: ASGIApp, *, token: str) -> None:
        self._transport = httpx.ASGITransport(app, raise_app_exceptions=False)
        self._headers = {b"authorization": b"Bearer " + token.encode(errors="replace"), b"user-agent": b"openstack"}

    async def send(self, method: str, path: str, body: Json | None = None, **query: str | int) -> bytes:
        """Return the body of the answer."""
        url = f"http://localhost/v1/{path}"
        try:
            request = httpx.Request(method, url, params=query, json=body, headers=self._headers)
        except ValueError, RecursionError:
            raise refusals.invalid("the request has invalid Unicode, NaN or too deep nesting: correct it") from None
        response = await self._transport.handle_async_request(request)
        content = await response.aread()
        if not response.is_success:
            raise refusals.of_problem(Problem.model_validate_json(content))
        return content

    async def call(self, shape: type[_Shape], method: str, path: str, body: Json | None = None) -> _Shape:
        """Return the answer as a model."""
        return shape.model_validate_json(await self.send(method, path, body))

    async def find(
        self, shape: type[_Shape], collection: str, key: str, *, is_id: Callable[[str], object] = is_uuid
    ) -> _Shape | None:
        """Return the thing with this id. None: there is none, or `key` is no id."""
        try:
            # Send only a whole id, because the native API would also match a name or the beginning of an id.
            return await self.call(shape, "GET", f"{collection}/{key}") if is_id(key) else None
        except Refusal as refusal:
            if refusal.code == Reason.NOT_FOUND:
                return None
            raise

    async def pages(
        self, shape: type[_Shape], path: str, query: Mapping[str, str], *, first_rows: int | None = None
    ) -> AsyncIterator[list[_Shape]]:
        """Yield the pages of a list, and read only those that are needed."""
        page_shape = Page[shape]  # type: ignore[valid-type] # pydantic needs the class at run time
        rows = min(first_rows or _PAGE_ROWS, _PAGE_ROWS)
        while True:
            page = page_shape.model_validate_json(await self.send("GET", path, None, limit=rows, **query))
            yield page.items
            if page.next is None:
                return
            query, rows = {**query, "after": page.next}, _PAGE_ROWS

    async def each(self, shape: type[_Shape], path: str, **query: str) -> AsyncIterator[_Shape]:
        """Yield the items of a list."""
        async for page in self.pages(shape, path, query):
            for item in page:
                yield item

    async def first(
        self, shape: type[_Shape], path: str, fits: Callable[[_Shape], bool] = bool, **query: str
    ) -> _Shape | None:
        """Return the first item for which `fits` is true. By default, every item fits.

        The first page has only one item, so nothing more is read if that item fits.
        """
        async for page in self.pages(shape, path, query, first_rows=1):
            for item in filter(fits, page):
                return item
        return None

    async def every(self, shape: type[_Shape], path: str, **query: str) -> list[_Shape]:
        """Return a whole list."""
        return [item async for item in self.each(shape, path, **query)]


@dataclass(frozen=True, kw_only=True)
class Cloud:
    """The context of a request: the caller's account, API client and client type."""

    api: Api
    me: MeShape
    url: str
    """Where the caller has reached this API, ending with `/openstack`."""
    region: str
    """The name of the only region, and of the availability zone that stands for any location."""
    is_sdk: bool = False
    """The client is built on openstacksdk, as Ansible is."""
    is_terraform: bool = False
    """The client is Terraform's provider, also in OpenTofu."""

    @cached_property
    def project_id(self) -> str:
        """Return the id of the account, which is also that of its only user."""
        return derived_id("project", self.me.owner or "").replace("-", "")

    @property
    def owner_fields(self) -> Mapping[str, str]:
        """Return the fields by which Neutron names an owner."""
        return {"tenant_id": self.project_id, "project_id": self.project_id}

    def links(self, path: str) -> list[Json]:
        """Return the `links` of a resource."""
        return [{"rel": "self", "href": self.url + path}]


def url_of(request: Request) -> str:
    """Return the address of this API as the caller knows it."""
    # Behind a proxy that terminates TLS, this request is plain HTTP. The service catalog must still have `https` URLs,
    # or clients would send their token unencrypted.
    is_secure = request.headers.get("x-forwarded-proto", "").startswith("https")
    return f"{'https' if is_secure else request.url.scheme}://{request.url.netloc}/openstack"


async def sign_in(request: Request, token: str) -> Cloud:
    """Authenticate a customer's token, and return the context for its request."""
    if not token:
        raise Refusal(401, "a token is needed: give it as the secret of an application credential")
    api = Api(request.state.native, token=token)
    me = await api.call(MeShape, "GET", "me")
    if me.owner is None:
        raise Refusal(403, "this API serves only customers: use a token that was made for a customer")
    if me.incomplete:
        # The database was restored, and may lack some of the customer's servers. If a list left one out, or its id gave
        # a 404, Terraform would order that server again.
        raise refusals.unavailable("we are checking our records after an outage: try again later")
    agent = request.headers.get("user-agent", "").lower()
    return Cloud(
        api=api,
        me=me,
        url=url_of(request),
        # If the provider has renamed the region, existing customers keep the old name.
        region=me.kept_region or request.state.region,
        is_sdk="openstacksdk" in agent,
        is_terraform="terraform" in agent,
    )


async def _cloud(request: Request) -> Cloud:
    cloud: Cloud = request.state.cloud  # `app.serve` stores it there before any route runs
    return cloud


Caller = Annotated[Cloud, Depends(_cloud)]
