"""Listing the trust state of nodes over HTTP."""


async def test_pages_continue_after_a_node_id(clients, two_nodes) -> None:
    first = (await clients["viewer"].get("/v1/pki/trust/nodes", params={"limit": 1})).json()
    second = await clients["viewer"].get("/v1/pki/trust/nodes", params={"after": first["next"]})
    assert second.status_code == 200, second.text
    assert [item["node_id"] for item in first["items"] + second.json()["items"]] == ["n1", "n2"]
