"""Nodes, join tokens, health and problem documents over HTTP."""

import base64
from collections.abc import Mapping

import httpx
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from bettercompute.api.context import ApiContext
from bettercompute.pki import join_token
from bettercompute.protocol import messages
from bettercompute.store import audit, inventory

Clients = Mapping[str, httpx.AsyncClient]


def a_csr() -> str:
    key = ec.generate_private_key(ec.SECP256R1())
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, hashes.SHA256())
    return request.public_bytes(Encoding.PEM).decode()


async def test_nodes_are_listed_in_pages(clients: Clients, two_nodes) -> None:
    first = (await clients["viewer"].get("/v1/nodes", params={"limit": 1})).json()
    assert ([item["node_id"] for item in first["items"]], first["next"]) == (["n1"], "n1")
    node = first["items"][0]
    assert (node["state"], node["role"], node["session"]["epoch"]) == ("joined", "node", 0)
    last = (await clients["viewer"].get("/v1/nodes", params={"after": "n1"})).json()
    assert ([item["node_id"] for item in last["items"]], last["next"]) == (["n2"], None)
    assert (await clients["viewer"].get("/v1/nodes", params={"state": "connected"})).json()["items"] == []


@pytest.mark.parametrize(
    ("wanted", "found"),
    [
        ({"site": "default", "role": "node", "state": "joined"}, ["n1", "n2"]),
        ({"site": "another"}, []),
        ({"role": "ramdisk"}, []),
        ({"site": "default", "selector": "state!=joined"}, []),
    ],
    ids=str,
)
async def test_nodes_are_found_by_their_fields(clients: Clients, two_nodes, wanted, found) -> None:
    listed = (await clients["viewer"].get("/v1/nodes", params=wanted)).json()
    assert [item["node_id"] for item in listed["items"]] == found


@pytest.mark.parametrize("wanted", [{"site": "A B"}, {"role": "cook"}, {"state": "up"}], ids=str)
async def test_a_field_takes_only_values_that_nodes_may_have(clients: Clients, wanted) -> None:
    assert (await clients["viewer"].get("/v1/nodes", params=wanted)).status_code == 400


async def test_a_node_is_shown_with_inventory(clients: Clients, two_nodes) -> None:
    shown = (await clients["viewer"].get("/v1/nodes/n1")).json()
    assert (shown["inventory"], shown["conditions"]) == ({}, [])
    missing = await clients["viewer"].get("/v1/nodes/n7")
    assert (missing.status_code, missing.json()["reason"]) == (404, "not-found")


async def test_a_listing_says_which_machines_the_nodes_are(clients: Clients, context: ApiContext, two_nodes) -> None:
    interfaces = [
        messages.NetworkInterface(name="eth0", addresses=["10.0.0.1/24"]),
        messages.NetworkInterface(name="eth1", addresses=["192.0.2.7/24", "2001:db8::7/64"]),
    ]
    routes = [messages.DefaultRoute(family=4, interface="eth1")]
    told = {
        "system": messages.SystemInventory(hostname="\u6771\u4eac-1"),
        "network": messages.NetworkInventory(interfaces=interfaces, default_routes=routes),
        "software": messages.SoftwareInventory(
            os_name="Debian GNU/Linux 12 (bookworm)", os_id="debian", os_version="12"
        ),
    }
    bodies = {name: message.SerializeToString() for name, message in told.items()} | {"system": b"\xff"}
    for node_id, broken in (("n1", False), ("n2", True)):
        await inventory.store_sections(
            context.database,
            [
                inventory.NewSection(
                    node_id=node_id,
                    section=name,
                    sha256=bytes(32),
                    body=bodies[name] if broken else told[name].SerializeToString(),
                    collected_at_ms=None,
                )
                for name in told
            ],
        )
    first, second = (await clients["viewer"].get("/v1/nodes")).json()["items"]
    assert first["host"] == {
        "hostname": "\u6771\u4eac-1",
        "address": "192.0.2.7",
        "os_name": "Debian GNU/Linux 12 (bookworm)",
        "os_id": "debian",
        "os_version": "12",
        "kernel": "",
    }
    assert (second["host"]["hostname"], second["host"]["address"]) == ("", "192.0.2.7")
    assert (await clients["viewer"].get("/v1/nodes/n1")).json()["host"] == first["host"]
    assert (await clients["viewer"].get("/v1/nodes/n2")).json()["host"] == second["host"]
    assert (await clients["operator"].post("/v1/nodes/n1/lock", json={})).json()["host"] == first["host"]


async def test_labels_are_set_removed_and_selected_by(clients: Clients, context: ApiContext, two_nodes) -> None:
    path = "/v1/nodes/n1/labels"
    assert (await clients["viewer"].patch(path, json={"set": {"gpu": "h100"}})).status_code == 403
    await clients["operator"].patch(path, json={"set": {"gpu": "h100", "rack": "7"}})
    changed = (await clients["operator"].patch(path, json={"set": {"gpu": "h200"}, "remove": ["rack"]})).json()
    assert changed["labels"] == [{"key": "gpu", "value": "h200", "source": "operator"}]
    found = (await clients["viewer"].get("/v1/nodes", params={"selector": "gpu in (h100,h200),site!=x"})).json()
    assert [item["node_id"] for item in found["items"]] == ["n1"]
    [act] = await audit.list_page(context.database, page_size=1, action="node.label")
    assert (act.target, act.details) == ("node/n1", {"set": {"gpu": "h200"}, "removed": ["rack"]})
    for body, says in (
        ({"set": {"bc.dev/cap.nvml": "1"}}, "reserved for the control plane"),
        ({"set": {"a": "1"}, "remove": ["a"]}, "both set and removed"),
        ({"set": {f"k{number}": "" for number in range(256)}}, "would have 257 labels, 256 is the limit"),
    ):
        refused = await clients["operator"].patch(path, json=body)
        assert (refused.status_code, says in refused.json()["detail"]) == (400, True), refused.text
    assert (await clients["operator"].patch("/v1/nodes/n9/labels", json={})).status_code == 404


async def test_a_token_holds_all_that_a_node_needs(clients: Clients, context: ApiContext) -> None:
    made = (await clients["operator"].post("/v1/tokens", json={"node_id": "web-1", "ttl_ms": 60_000})).json()
    token = join_token.parse_token(made["token"])
    assert token.gateway_urls == context.join_endpoint.gateway_urls
    assert token.serving_ca_pins == context.join_endpoint.serving_ca_pins
    listed = (await clients["operator"].get("/v1/tokens")).json()["items"]
    assert [(item["token_id"], item["state"], item["node_id"]) for item in listed] == [
        (made["token_id"], "unused", "web-1")
    ]
    assert "token" not in listed[0]
    revoked = (await clients["operator"].delete(f"/v1/tokens/{made['token_id']}")).json()
    assert revoked["state"] == "revoked"
    acts = await audit.list_page(context.database, page_size=10)
    assert [(act.actor, act.action) for act in acts] == [("a-operator", "token.revoke"), ("a-operator", "token.create")]


async def test_a_token_for_many_machines(clients: Clients) -> None:
    body = {"uses": 10, "labels": {"rack": "7"}}
    made = (await clients["operator"].post("/v1/tokens", json=body)).json()
    [listed] = (await clients["operator"].get("/v1/tokens")).json()["items"]
    for shown in (made, listed):
        assert (shown["state"], shown["uses"], shown["uses_left"]) == ("unused", 10, 10)
        assert shown["labels"] == {"rack": "7"}
    plain = (await clients["operator"].post("/v1/tokens", json={})).json()
    assert (plain["uses"], plain["uses_left"], plain["labels"]) == (1, 1, {})


@pytest.mark.parametrize(
    ("request_json", "says"),
    [
        ({"role": "king"}, "kin"),
        ({"site": "U_ber"}, "u_ber"),
        ({"node_id": "Not A Name"}, "for example not-a-name"),
        ({"node_id": "n1", "uses": 2}, "is valid for one machine"),
        ({"labels": {"bc.dev/x": "1"}}, "reserved for the control plane"),
        ({"labels": {"rack": "a b"}}, "label rack"),
    ],
)
async def test_bad_tokens_are_refused(clients: Clients, request_json, says) -> None:
    answer = await clients["operator"].post("/v1/tokens", json=request_json)
    assert answer.status_code == 400
    assert says in answer.json()["detail"]


async def test_tokens_for_tpms_have_one_text(clients: Clients) -> None:
    async def make(**body: str) -> httpx.Response:
        return await clients["operator"].post("/v1/tokens", json={"attestor": "tpm", **body})

    digest = "AB" * 32
    first = (await make(node_id="n1", ek_sha256=digest)).json()
    second = (await make(node_id="n2", ek_sha256="sha256:" + ":".join(["cd"] * 32))).json()
    assert first["token"] == second["token"]
    assert join_token.parse_token(first["token"]).secret == bytes(32)
    again = await make(node_id="n1", ek_sha256=digest.lower())
    assert again.status_code == 201
    listed = (await clients["operator"].get("/v1/tokens")).json()["items"]
    assert [(item["node_id"], item["state"]) for item in listed] == [
        ("n1", "unused"),
        ("n2", "unused"),
        ("n1", "revoked"),
    ]
    await make(node_id="n2", ek_sha256="12" * 32)  # an operator corrects a digest
    listed = (await clients["operator"].get("/v1/tokens")).json()["items"]
    assert [item["state"] for item in listed] == ["unused", "unused", "revoked", "revoked"]
    for body, says in (
        ({"node_id": "n1"}, "`bcd tpm show` prints it"),
        ({"ek_sha256": digest}, "is for one node: set node_id"),
        ({"node_id": "n1", "ek_sha256": digest, "attestor": "join-token"}, "use attestor tpm, not join-token"),
    ):
        refused = await make(**body)
        assert (refused.status_code, says in refused.json()["detail"]) == (400, True), refused.text


async def test_tokens_for_accounts_of_clouds_have_one_text_and_may_live_long(clients: Clients) -> None:
    async def make(**body: object) -> httpx.Response:
        return await clients["operator"].post("/v1/tokens", json={"attestor": "cloud-iid", **body})

    year_ms = 365 * 86_400_000
    accounts = ("aws:123456789012", "gcp:example-project", "AWS:1234-5678-9012")
    assert len({(await make(account=account, ttl_ms=year_ms, uses=9)).json()["token"] for account in accounts}) == 1
    listed = (await clients["operator"].get("/v1/tokens")).json()["items"]
    assert [(item["account"], item["state"]) for item in listed] == [
        (accounts[0], "unused"),
        (accounts[1], "unused"),
        (accounts[0], "revoked"),
    ]
    for body, says in (
        ({}, "needs an account"),
        ({"account": accounts[0], "node_id": "n1"}, "leave out node_id"),
        ({"account": accounts[0], "machine": {"serial": "S1"}}, "checks no serial"),
        ({"account": accounts[0], "attestor": "join-token"}, "use attestor cloud-iid"),
        ({"account": accounts[0], "ttl_ms": 11 * year_ms}, "ttl_ms"),
        ({"attestor": "join-token", "ttl_ms": year_ms}, "ttl_ms"),
    ):
        refused = await make(**body)
        assert (refused.is_client_error, says in refused.json()["detail"]) == (True, True), refused.text


async def test_unknown_tokens(clients: Clients) -> None:
    assert (await clients["operator"].delete("/v1/tokens/none")).status_code == 404
    assert (await clients["viewer"].get("/v1/tokens")).status_code == 403


async def test_provisioning_takes_a_certificate_request(clients: Clients) -> None:
    answer = (await clients["admin"].post("/v1/nodes/n9/provision", json={"csr_pem": a_csr(), "role": "site"})).json()
    assert (answer["identity"]["role"], answer["identity"]["site"]) == ("site", "default")
    assert base64.b64decode(answer["trust_bundle_base64"]) == b"\x00bundle"
    bad = await clients["admin"].post("/v1/nodes/n9/provision", json={"csr_pem": "nonsense"})
    assert (bad.status_code, bad.json()["reason"]) == (400, "bad-csr")
    assert (await clients["operator"].post("/v1/nodes/n9/provision", json={"csr_pem": a_csr()})).status_code == 403


async def test_health_needs_no_token(clients: Clients) -> None:
    assert (await clients["nobody"].get("/healthz")).json() == {"status": "ok"}
    assert (await clients["nobody"].get("/readyz")).json() == {"status": "ready"}
    assert (await clients["nobody"].get("/metrics")).status_code == 200


async def test_unknown_paths_and_methods_are_problems(clients: Clients) -> None:
    for answer in (await clients["viewer"].get("/v1/nothing"), await clients["viewer"].put("/v1/nodes")):
        assert answer.headers["content-type"] == "application/problem+json"
        assert answer.json()["status"] == answer.status_code
    assert (await clients["viewer"].get("/openapi.json")).json()["info"]["title"] == "better-compute"
