"""The command line's writes against the real API, when an answer gets lost on its way."""

import asyncio
import contextlib
from collections import Counter

import pytest

from bettercompute.api_access.http_client import HttpClient, HttpError
from bettercompute.cli.client import ApiClient
from bettercompute.errors import Refused
from bettercompute.pki import certificates
from tests.e2e.releases import make_release

RELEASE = make_release("9.0.0", certificates.generate_key())
RUN = {"kind": "inventory.refresh", "nodes": ["n1"]}
WRITES = [
    lambda api: api.post("/v1/customers", {"name": "org/acme"}),
    lambda api: api.post("/v1/customers/org%2Facme/links", {}),
    lambda api: api.post("/v1/api-tokens", {"name": "ci"}),
    lambda api: api.post("/v1/commands", RUN),
    lambda api: api.post("/v1/rollouts", RUN),
    lambda api: api.post("/v1/nodes/n2/lock", {"reason": "repair"}),
    lambda api: api.put("/v1/locations/default", {"title": "Oslo"}),
    lambda api: api.patch("/v1/nodes/n1/labels", {"set": {"rack": "7"}}),
    lambda api: api.upload("/v1/releases", RELEASE.data, "application/gzip", signature=RELEASE.signature.hex()),
    lambda api: api.delete("/v1/releases/9.0.0"),
]


@pytest.fixture
def lost(monkeypatch):
    """Loses the first answer to each write, and keeps it by its key."""
    answers, request = {}, HttpClient.request

    def losing(self, method, path, **options):
        answer = request(self, method, path, **options)
        if method != "GET" and answers.setdefault(options["headers"]["idempotency-key"], answer) is answer:
            raise HttpError("timed out")
        return answer

    monkeypatch.setattr(HttpClient, "request", losing)
    return answers


async def test_each_kind_of_write_is_done_once(served, two_nodes, database, lost, capsys):
    async def audited():
        return Counter(row["action"] for row in await database.query("SELECT action FROM audit_log"))

    with contextlib.closing(ApiClient(address=served.url, token="secret-admin")) as api:
        for write in WRITES:
            before = await audited()
            answer = await asyncio.to_thread(write, api)
            *_, first = lost.values()
            assert answer == (first.json() if first.content else None)
            assert "nothing was done twice" in capsys.readouterr().err
            assert set((await audited() - before).values()) == {1}


async def test_a_token_that_has_revoked_itself_is_not_merely_refused(served, clients, lost):
    made = await clients["admin"].post("/v1/api-tokens", json={"name": "ci", "role": "admin"})
    with (
        contextlib.closing(ApiClient(address=served.url, token=made.json()["token"])) as api,
        pytest.raises(Refused, match="the change may have been made"),
    ):
        await asyncio.to_thread(api.delete, "/v1/api-tokens/ci")
