"""The console's redirects work behind a proxy that replaces the `Host` header."""

import httpx
import pytest
from starlette.applications import Starlette

from bettercompute.console.app import console_routes


@pytest.mark.parametrize(
    ("path", "location"), [("/", "/console/"), ("/console", "/console/"), ("/console?a=b%20c", "/console/?a=b%20c")]
)
async def test_a_redirect_names_no_host(path, location):
    transport = httpx.ASGITransport(Starlette(routes=console_routes()))
    async with httpx.AsyncClient(transport=transport, base_url="http://upstream.test") as client:
        assert (await client.get(path)).headers["location"] == location
