"""An application serves from a context that has only what the first release asked for."""

import httpx

from bettercompute.api.app import create_app
from bettercompute.api.context import ApiContext

FIELDS = [
    "database",
    "world",
    "finished",
    "registry",
    "join_endpoint",
    "provisioner",
    "trust_domain",
    "site",
    "trust",
    "signing",
    "doctor",
]


async def test_it_is_ready_and_issues_no_workload_tokens(context):
    app = create_app(ApiContext(**{name: getattr(context, name) for name in FIELDS}))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1") as client:
        assert (await client.get("/readyz")).status_code == 200
        assert (await client.get("/.well-known/openid-configuration")).status_code == 404
