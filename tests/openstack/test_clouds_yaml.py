"""The file clouds.yaml, and the tokens that outlast the session in which they were made."""

import asyncio
import dataclasses
import json
import re

from bettercompute.services.customers import tokens
from bettercompute.store import customers
from tests.e2e.conftest import WAIT_S
from tests.instances.shop import DAY_MS, HOUR_MS, YEAR, at


def configure(shop, **settings):
    shop.app.state.context = dataclasses.replace(shop.app.state.context, **settings)


def value_of(key, text):
    return json.loads(re.search(rf"^ *{key}: (.*)$", text, re.MULTILINE)[1])


async def sign_in(shop, name, *, by):
    shop.tokens[name] = (await shop.ask("POST", "sessions", who=by))["token"]


async def follow_link(shop, name, *, owner="acme", asked_by="admin"):
    link = await shop.ask("POST", f"customers/{owner}/links", {"self_service": True}, who=asked_by)
    session = await shop.http.post("/v1/sessions/link", json={"code": link["path"].partition("#link=")[2]})
    shop.tokens[name] = session.json()["token"]


async def working(shop, names):
    return [name for name in names.split() if (await shop.send("GET", "me", who=name)).is_success]


async def test_the_file_has_a_new_token_its_expiry_and_the_address_behind_a_proxy(cloud, shop):
    await shop.ask("POST", "customers", {"name": "no"})
    await shop.add_token("short", owner="no", self_service=True, ttl_ms=HOUR_MS)
    proxy = shop.headers("short") | {"host": "cloud.example.com", "x-forwarded-proto": "https", "idempotency-key": "k"}
    asked = {"name": "007", "address": "https://Cloud.example.com:443/", "ttl_ms": DAY_MS}
    made, again = [
        (await shop.http.post("/v1/account/clouds-yaml", json=asked, headers=proxy)).json() for _ in range(2)
    ]
    text = made["text"]
    assert again == made
    assert f'Its token "007" expires at {YEAR}-01-01T00:59:59Z.' in text
    assert '\n  "no":\n' in text
    assert value_of("auth_url", text) == "https://cloud.example.com/openstack/identity/v3"
    assert await cloud.ask("GET", "compute/servers", who=value_of("application_credential_secret", text))

    reader = await shop.ask("POST", "account/clouds-yaml", {"role": "viewer"}, who="acme")
    assert "is valid until it is revoked" in reader["text"]
    shop.tokens["reader"] = value_of("application_credential_secret", reader["text"])
    await shop.add_token("plain", owner="acme")
    for who, body, says in (
        ("reader", {}, "access-denied"),
        ("plain", {}, "access-denied"),
        ("admin", {}, "use a customer's token"),
        ("acme", {"role": "admin"}, "role"),
        ("acme", {"address": "https://api.test"}, "pass on Host and X-Forwarded-Proto"),
    ):
        assert says in await shop.refused("POST", "account/clouds-yaml", body, who=who)
    configure(shop, openstack_region=None)
    assert "switched off" in await shop.refused("POST", "account/clouds-yaml", who="acme")
    assert len(await shop.ask("GET", "api-tokens", who="acme")) == 3


async def test_a_customer_keeps_its_region_when_another_is_configured(cloud, shop):
    key = await cloud.create()
    for region in ("main", "eu", "europe"):
        await customers.set_region(shop.database, region)
        configure(shop, openstack_region=region)
        await shop.ask("POST", "customers", {"name": region})
        await shop.add_token(region, owner=region, self_service=True)
    for who, region in {"acme": "main", "eu": "eu", "europe": "europe"}.items():
        assert value_of("region_name", (await shop.ask("POST", "account/clouds-yaml", who=who))["text"]) == region
        auth = {"identity": {"token": {"id": shop.tokens[who]}}}
        token = (await shop.http.post("/openstack/identity/v3/auth/tokens", json={"auth": auth})).json()["token"]
        assert {service["endpoints"][0]["region"] for service in token["catalog"]} == {region}
    assert (await cloud.ask("GET", f"compute/servers/{key}"))["server"]["OS-EXT-AZ:availability_zone"] == "main"


async def test_a_token_outlasts_its_session_only_by_the_setting_and_never_the_sessions_token(shop):
    async def expiry(name, **fields):
        return (await shop.add_token(name, **fields))["expires_at"].removeprefix(f"{YEAR}-")[:11]

    await follow_link(shop, "link")
    assert await expiry("default", who="link") == "01-01T11:59"
    configure(shop, portal_token_days=30)
    assert await expiry("lasting", who="link", ttl_ms=99 * DAY_MS) == "01-31T00:00"
    await shop.add_token("week", owner="acme", self_service=True, ttl_ms=7 * DAY_MS)
    await sign_in(shop, "of-week", by="week")
    assert await expiry("bounded", who="of-week") == "01-07T23:59"
    assert (await shop.add_token("endless", who="acme"))["expires_at"] is None

    await shop.turn_to(at(20))
    assert await working(shop, "link default lasting bounded") == ["lasting"]
    await sign_in(shop, "of-lasting", by="lasting")
    assert await expiry("renewed", who="of-lasting") == "01-30T23:59"


async def test_a_lasting_token_and_its_descendants_end_with_what_the_session_came_from(shop):
    configure(shop, portal_token_days=90)
    await shop.ask("POST", "customers", {"name": "web-7"})
    await shop.add_token("web", role="shop", customer_prefix="web-")
    await sign_in(shop, "by-token", by="acme")
    await follow_link(shop, "by-link")
    await follow_link(shop, "by-shop", owner="web-7", asked_by="web")
    await follow_link(shop, "of-zeta", owner="zeta")
    await shop.add_token("independent", who="acme")
    for session, maker, ending in (
        ("by-token", "acme", "api-tokens/acme"),
        ("by-link", "link+operator+self-service:acme", "api-tokens/link+operator+self-service:acme"),
        ("by-shop", "link+operator+self-service:web-7", "api-tokens/web"),
        ("of-zeta", "link+operator+self-service:zeta", "customers/zeta"),
    ):
        assert (await shop.add_token("lasting", who=session))["ends_with"] == maker
        await shop.add_token("child", who="lasting")
        await shop.ask("DELETE", f"sessions/{(await shop.ask('GET', 'me', who=session))['session_id']}", who=session)
        assert await working(shop, "lasting child") == ["lasting", "child"]
        await shop.ask("DELETE", ending)
        assert await working(shop, "lasting child independent") == ["independent"], ending


async def test_a_revocation_finds_the_token_that_is_being_made(shop):
    waiting = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"
    async with shop.database.transaction() as transaction, asyncio.timeout(WAIT_S):
        asked = {"owner": "acme", "name": "late", "role": "operator", "created_by": "acme", "secret": b"1"}
        await tokens.create(shop.context, transaction, **asked, lifetime_ms=None, ends_at_ms=at(1, 12), lasting_days=9)
        revoking = asyncio.create_task(shop.ask("DELETE", "api-tokens/acme"))
        while not (revoking.done() or await shop.database.query(waiting)):
            pass
    await revoking
    assert (await shop.ask("GET", "api-tokens/late:acme"))["revoked_at"]


async def test_links_have_the_public_address(shop):
    configure(shop, public_url="https://cloud.example.com")
    link = await shop.ask("POST", "customers/acme/links")
    assert link["url"] == "https://cloud.example.com" + link["path"]
    assert (await shop.ask("GET", "me"))["public_url"] == "https://cloud.example.com"
