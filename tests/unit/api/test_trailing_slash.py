"""A path with a slash at its end is redirected, and the answer says why. A slash in a name is refused."""

import asyncio

import pytest

from bettercompute.cli.client import ApiClient
from bettercompute.errors import Refused


async def test_a_client_that_follows_redirects_gets_its_answer(clients, two_nodes):
    answer = await clients["viewer"].get("/v1/nodes/?limit=1", follow_redirects=True)
    assert [node["node_id"] for node in answer.json()["items"]] == ["n1"]
    assert (await clients["viewer"].get("/v1/nothing/")).status_code == 404


async def test_our_clients_name_the_slash(served):
    client = ApiClient(address=served.url, token="secret-operator")
    with pytest.raises(Refused, match="leave out the slash at its end"):
        await asyncio.to_thread(client.get, "/v1/nodes/")
    client.close()


async def test_an_escaped_slash_selects_no_other_route(clients, two_nodes):
    assert (await clients["admin"].post("/v1/nodes/n1/lock", json={"reason": "repair"})).is_success
    for slash in ("%2F", "%2f"):
        answer = await clients["admin"].delete(f"/v1/nodes/n1{slash}lock")
        assert (answer.status_code, "has a slash" in answer.text) == (404, True)
