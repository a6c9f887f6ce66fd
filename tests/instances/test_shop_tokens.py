"""A shop's token sells to its own customers, and reaches nothing else, directly or through what it makes."""

import re

import pytest
from fastapi.routing import iter_route_contexts
from starlette.requests import HTTPConnection

from bettercompute.api import shop_access
from bettercompute.api.auth import Principal, Role
from bettercompute.api.gate import check_request
from bettercompute.api.self_service import body_of
from bettercompute.errors import Refused
from bettercompute.store import images, recovery
from tests.instances.shop import api_context, at, context, folder, shop, store  # noqa: F401 - fixtures
from tests.unit.api.public_routes import PUBLIC

# ruff: noqa: F811 - fixtures
ORDER = {"name": "vps-1", "owner": "web-7", "plan": "small", "image": "demo", "reference": "vps-1"}
# Written out again, so that a route is opened to shops only on purpose.
OPEN = {
    "GET": "me plans plans/x prices locations images customers customers/x instances instances/x ledger ledger/costs "
    "instances/x/order instances/x/traffic outages",
    "POST": "customers customers/x/suspend customers/x/resume customers/x/links instances instances/x/password "
    "customers/x/terminate instances/x/traffic/reset",
    "PATCH": "customers/x instances/x instances/x/order",
    "DELETE": "instances/x",
}


@pytest.fixture
async def selling(shop):
    await shop.add_token("web", role="shop", customer_prefix="web-")
    await shop.ask("POST", "customers", {"name": "web-7"}, who="web")
    return shop


async def sign_in(shop, name, **fields):
    link = await shop.ask("POST", "customers/web-7/links", fields, who="web")
    session = await shop.http.post("/v1/sessions/link", json={"code": link["path"].partition("#link=")[2]})
    shop.tokens[name] = session.json()["token"]


async def test_every_route_but_those_for_selling_is_refused(selling):
    opened, tunnels = set(), 0
    for route in iter_route_contexts(selling.app.routes):
        if not (route.path_format or "/v1/").startswith("/v1/") or route.path_format in PUBLIC:
            continue
        if not route.methods:  # a WebSocket, which this client cannot open
            caller = Principal(name="web", role=Role.SHOP, customer_prefix="web-")
            scope = {"type": "websocket", "route": route.original_route, "state": {"principal": caller}}
            with pytest.raises(Refused, match="manages only its customers"):
                await check_request(HTTPConnection(scope))
            tunnels += 1
        for method in route.methods or ():
            path = re.sub(r"\{\w+\}", "x", route.path_format).removeprefix("/v1/")
            answer = await selling.send(method, path, who="web")
            if answer.status_code != 403 or "manages only its customers" not in answer.text:
                opened.add((method, path))
    assert opened == {(method, path) for method, paths in OPEN.items() for path in paths.split()}
    assert len(opened) == len(shop_access.ROUTES)
    assert tunnels


async def test_staff_list_customers_by_their_names_and_a_shop_cannot(selling):
    found = await selling.ask("GET", "customers", name=["zeta", "web-7", "nobody"])
    assert [one["name"] for one in found["items"]] == ["web-7", "zeta"]
    assert "may not give name" in await selling.refused("GET", "customers", name=["zeta", "web-7"], who="web")
    assert [one["name"] for one in (await selling.ask("GET", "customers", who="web"))["items"]] == ["web-7"]


async def test_a_shop_sells_only_by_plan_and_learns_of_no_host(selling):
    for field in (
        {"node_id": "h1"},
        {"selector": "site=default"},
        {"vcpus": 8},
        {"gpus": 1},
        {"network": "internal"},
        {"addresses": ["203.0.113.9"]},
        {"booking_id": "0123abcd"},
        {"over_quota": True},
    ):
        refusal = await selling.refused("POST", "instances", ORDER | field, who="web")
        assert refusal == f"access-denied: a shop's token may not give {next(iter(field))}: leave that out"
    for plan in (None, "", " ", "none"):
        assert "have a plan" in await selling.refused("POST", "instances", ORDER | {"plan": plan}, who="web")

    made = await selling.ask("POST", "instances", ORDER | {"vcpus": 1, "allow": []}, who="web")
    assert (made["node_id"], made["created_by"], made["overrides"]) == ("", None, None)
    for change in ({"plan": ""}, {"plan": "none"}, {"protected": False}, {"deny_out": []}, {"cpu_percent": 0}):
        assert "a shop's token" in await selling.refused("PATCH", "instances/vps-1", change, who="web")
    assert "may not give node_id" in await selling.refused("GET", "instances", who="web", node_id="h1")
    await selling.ask("POST", "plans", {"name": "huge", "memory_bytes": 2 << 40, "selector": "site=default"})
    refusal = await selling.refused("POST", "instances", ORDER | {"name": "big", "plan": "huge"}, who="web")
    assert refusal.startswith("sold-out: this is sold out")
    assert (await selling.ask("GET", "plans/huge", who="web"))["selector"] == ""

    # A name in a grant that no route knows would be granted to whatever gets it later.
    routes = {
        (method, one.path_format): one
        for one in iter_route_contexts(selling.app.routes)
        for method in one.methods or ()
    }
    for key, grant in shop_access.ROUTES.items():
        assert set(grant.fields.split()) <= set(getattr(body_of(routes[key]), "model_fields", ())), key


async def test_other_customers_and_the_providers_own_instances_do_not_exist_for_a_shop(selling):
    await selling.add_token("all", role="shop", customer_prefix="")
    theirs = await selling.order("theirs", reference="vps-1")
    own = await selling.order("own", owner="", reference="vps-1")
    sold = await selling.order("vps-1", owner="web-7", reference="vps-1")
    backup = {"url": "https://store.test/a", "sha256": bytes(32), "format": "qcow2", "created_by": "a-admin"}
    async with selling.database.transaction() as transaction:
        await images.insert(transaction, images.NewImage(name="of-own", backup_of=own, **backup))
        await images.insert(transaction, images.NewImage(name="of-acme", backup_of=theirs, owner="acme", **backup))
    await selling.turn_to(at(2, 1))
    await selling.obeys()
    await selling.close_days()

    for who, hidden, owners in (("web", (theirs, own), {"web-7"}), ("all", (own,), {"web-7", "acme"})):
        for path, query in (("instances", {"reference": "vps-1"}), ("ledger", {})):
            assert {one["owner"] for one in (await selling.ask("GET", path, who=who, **query))["items"]} == owners
            assert (await selling.ask("GET", path, who=who, owner=""))["items"] == []
        for instance_id in hidden:
            for method, tail in (("GET", ""), ("PATCH", ""), ("DELETE", ""), ("POST", "/password")):
                refusal = await selling.refused(method, f"instances/{instance_id}{tail}", {}, who=who)
                assert refusal.startswith("not-found")
        for owner in (None, "", " "):
            assert "only for a customer" in await selling.refused(
                "POST", "instances", ORDER | {"owner": owner}, who=who
            )
        listed = (await selling.ask("GET", "images", who=who))["items"]
        assert [(one["name"], one["url"]) for one in listed] == [("demo", None)]
    for image in ("of-own", "of-acme"):
        refusal = await selling.refused("POST", "instances", ORDER | {"name": "copy", "image": image}, who="web")
        assert refusal.startswith("not-found")

    assert [one["name"] for one in (await selling.ask("GET", "customers", who="web"))["items"]] == ["web-7"]
    assert (await selling.ask("GET", "ledger", who="web", owner="acme"))["items"] == []
    for method, path, body, query in (
        ("POST", "customers", {"name": "acme"}, {}),
        ("GET", "customers/acme", None, {}),
        ("PATCH", "customers/acme", {"plans": []}, {}),
        ("POST", "customers/acme/links", None, {}),
        ("POST", "instances", ORDER | {"owner": "acme"}, {}),
        ("GET", "ledger/costs", None, {"owner": "acme"}),
    ):
        assert "is no customer of this shop" in await selling.refused(method, path, body, who="web", **query)
    assert (await selling.ask("DELETE", f"instances/{sold}", who="web"))["state"] == "deleting"


async def test_revoking_a_shops_token_ends_what_its_links_have_opened(selling):
    await selling.add_token("lasting", owner="web-7")
    await sign_in(selling, "session", self_service=True)
    await selling.add_token("child", who="session")
    await selling.add_token("grandchild", who="child")
    assert "access-denied" in await selling.refused("POST", "api-tokens", {"name": "x", "role": "shop"}, who="session")
    unused = await selling.ask("POST", "customers/web-7/links", who="web")

    await selling.ask("DELETE", "api-tokens/web")

    names = ("web", "session", "child", "grandchild", "lasting", "acme")
    assert [(await selling.send("GET", "me", who=name)).status_code for name in names] == [401] * 4 + [200] * 2
    code = unused["path"].partition("#link=")[2]
    assert (await selling.http.post("/v1/sessions/link", json={"code": code})).status_code == 401
    await selling.add_token("web", role="shop", customer_prefix="web-")
    await sign_in(selling, "session", self_service=True)
    await selling.ask("DELETE", "api-tokens/web", keep_work=True)
    assert (await selling.ask("GET", "me", who="session"))["owner"] == "web-7"


async def test_a_shop_waits_until_a_restore_is_confirmed_and_its_customers_still_sign_in(selling):
    await recovery.mark(selling.database)
    for method, path, body in (("GET", "instances", None), ("POST", "instances", ORDER), ("GET", "ledger", None)):
        assert "was restored, and may lack some orders" in await selling.refused(method, path, body, who="web")
    await sign_in(selling, "session")
    await selling.ask("POST", "recovery/confirm", {"topic": "changes"})
    assert (await selling.ask("GET", "instances", who="web"))["items"] == []

    for fields, problem in (
        ({"role": "shop"}, "--customer-prefix"),
        ({"role": "shop", "customer_prefix": "web"}, "ends with a hyphen"),
        ({"role": "shop", "customer_prefix": "web-", "login": "user"}, "reaches no node"),
        ({"role": "shop", "customer_prefix": "web-", "owner": "acme"}, "reaches no node"),
        ({"role": "admin", "customer_prefix": "web-"}, "only a shop's token"),
    ):
        assert problem in await selling.refused("POST", "api-tokens", {"name": "other", **fields})
