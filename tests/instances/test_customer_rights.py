"""What a customer cannot do to its provider: take its names, outlast a session, or undo a suspension by a backup."""

from datetime import datetime

import pytest

from bettercompute.daemon.devices.files import pretended_gpus
from bettercompute.store import instances
from tests.instances.made_up_hosts import add_host, host_room, report
from tests.instances.shop import DAY_MS, HOUR_MS, YEAR, api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures
ORDER = {"plan": "small", "image": "demo"}


def ms(time):
    return round(datetime.fromisoformat(time).timestamp() * 1000)


async def test_only_the_provider_sets_a_reference(shop):
    refusal = await shop.refused("POST", "instances", ORDER | {"name": "mine", "reference": "order-1"}, who="acme")
    assert refusal == "access-denied: only support may give reference: leave that out"


async def test_a_customers_name_never_wins_against_the_instance_of_another(shop):
    async def found(text, **options):
        return (await shop.ask("GET", f"instances/{text}", **options))["instance_id"]

    sold, own = await shop.order("vps-1", owner="zeta"), await shop.order("vps-1", owner=None)
    squatter = (await shop.ask("POST", "instances", ORDER | {"name": "vps-1"}, who="acme"))["instance_id"]
    assert "write NAME.OWNER" in await shop.refused("POST", "instances/vps-1/stop")
    assert [await found(text) for text in ("vps-1.zeta", "VPS-1.acme", "vps-1.")] == [sold, squatter, own]
    assert await found("vps-1", who="acme") == await found("vps-1.acme", who="acme") == squatter
    assert (await shop.refused("GET", "instances/vps-1.zeta", who="acme")).startswith("not-found")

    # A shop that repeats its request must not reach the only instance of this name that is not being deleted.
    for text in ("vps-1.zeta", "vps-1."):
        await shop.ask("DELETE", f"instances/{text}")
    assert "matches several" in await shop.refused("DELETE", "instances/vps-1")

    for text in (sold[:-1], sold):
        await shop.ask("POST", "instances", ORDER | {"name": text}, who="acme")
    assert "matches several" in await shop.refused("GET", f"instances/{sold[:-1]}")
    assert await found(sold) == sold


@pytest.mark.parametrize("by_link", [True, False])
async def test_what_a_customers_session_makes_ends_with_it(shop, by_link):
    if by_link:
        link = await shop.ask("POST", "customers/acme/links", {"self_service": True})
        session = await shop.ask("POST", "sessions/link", {"code": link["path"].partition("=")[2]})
    else:
        session = await shop.ask("POST", "sessions", who="acme")
    shop.tokens["session"], ends_ms = session["token"], ms(session["expires_at"])
    await shop.turn_to(shop.now_ms + HOUR_MS)
    made = [
        await shop.add_token("for-ever", who="session"),
        await shop.add_token("a-day", who="session", ttl_ms=DAY_MS),
        await shop.add_token("grandchild", who="for-ever"),
        await shop.ask("POST", "sessions", who="for-ever"),
    ]
    assert all(ends_ms - HOUR_MS < ms(one["expires_at"]) <= ends_ms for one in made)
    assert (await shop.add_token("of-the-token", who="acme"))["expires_at"] is None


async def test_a_link_expires_with_the_session_that_makes_it(shop):
    session = await shop.ask("POST", "sessions")
    shop.tokens["session"], ends_ms = session["token"], ms(session["expires_at"])
    await shop.turn_to(ends_ms - 60_000)
    assert ms((await shop.ask("POST", "customers/acme/links", who="session"))["expires_at"]) <= ends_ms


async def test_a_token_has_a_limited_number_of_sessions_which_are_listed_in_pages(shop, monkeypatch):
    monkeypatch.setattr("bettercompute.services.api_sessions._SESSIONS_MAX", 3)
    ids = sorted([(await shop.ask("POST", "sessions", who="acme"))["session_id"] for _ in range(3)], reverse=True)
    assert "has 3 sessions, which is the limit" in await shop.refused("POST", "sessions", who="acme")
    pages = [await shop.ask("GET", "sessions", limit=2), await shop.ask("GET", "sessions", limit=2, after=ids[1])]
    assert [[one["session_id"] for one in page] for page in pages] == [ids[:2], ids[2:]]
    await shop.ask("POST", "sessions", who="zeta")
    await shop.ask("DELETE", f"sessions/{ids[0]}", who="acme")
    await shop.ask("POST", "sessions", who="acme")


async def back_up(shop, *, who, **fields):
    """Return the name of a new backup of `site`."""
    await shop.turn_to(shop.now_ms + 60_000)
    begun = await shop.ask("POST", "instances/site/backup", fields, who=who)
    await shop.work()
    return begun["image"]


async def backups_of(shop, instance_id):
    return {one["name"] for one in (await shop.ask("GET", "images", backup_of=instance_id))["items"]}


async def test_the_marks_of_an_instance_reach_its_backups(shop):
    await shop.allow(backups=5)
    site, other = await shop.order("site"), await shop.order("other")
    name = await back_up(shop, who="acme")
    await shop.ask("PATCH", "instances/site", {"protected": True})
    assert "which is protected" in await shop.refused("DELETE", f"images/{name}", who="acme")
    assert "backups stay" in await shop.refused("POST", "instances/site/backup", {"keep": 1}, who="acme")

    await shop.ask("PATCH", "instances/site", {"protected": False})
    await shop.ask("POST", "instances/site/backup", {"keep": 1}, who="acme")
    await shop.ask("PATCH", "instances/site", {"suspended": True})
    assert "is suspended" in await shop.refused("POST", "instances/site/backup/cancel", who="acme")
    await shop.obeys()
    await shop.work()
    assert len(await backups_of(shop, site)) == 2, "a `keep` from before the suspension removes nothing"
    clone = ORDER | {"name": "again", "image": name, "owner": "acme"}
    for request in (
        ("POST", "instances", clone),
        ("POST", f"instances/{other}/rebuild", {"image": name}),
        ("DELETE", f"images/{name}"),
    ):
        assert "of instance site, which is suspended" in await shop.refused(*request, who="acme")
    await shop.ask("POST", "instances", clone | {"name": "examined"})

    await shop.delete(await instances.get(shop.database, site))
    assert "which is suspended" in await shop.refused("POST", "instances", clone, who="acme")
    await shop.ask("DELETE", f"images/{name}", who="acme")


async def test_only_the_provider_cancels_and_removes_a_backup_that_it_makes(shop):
    await shop.allow(backups=2)
    site = await shop.order("site")
    await shop.ask("POST", "instances/site/backup", {"name": "evidence"})
    assert "support is backing up" in await shop.refused("POST", "instances/site/backup/cancel", who="acme")
    await shop.work()
    assert "support has made" in await shop.refused("DELETE", "images/evidence", who="acme")
    await shop.allow(backups=1)
    assert "over-quota" in await shop.refused("POST", "instances/site/backup", {"keep": 1}, who="acme")
    await shop.allow(backups=2)
    await back_up(shop, who="acme", keep=1)
    newest = await back_up(shop, who="acme", keep=1)
    assert await backups_of(shop, site) == {"evidence", newest}
    await shop.ask("DELETE", f"images/{newest}", who="acme")
    await shop.ask("DELETE", "images/evidence")


async def test_a_suspended_customer_revokes_a_token_and_cancels_a_booking(shop):
    await shop.allow(gpus=1)
    await add_host(shop.database, "g1")
    stated = host_room()
    stated.takes_assignments = True
    stated.devices.extend(pretended_gpus(1))
    await report(shop.database, "g1", stated)
    tomorrow = {"gpus": 1, "starts_at": f"{YEAR}-01-02T00:00:00Z", "duration_ms": HOUR_MS}
    booking = f"bookings/{(await shop.ask('POST', 'bookings', tomorrow, who='acme'))['booking_id']}"
    await shop.add_token("stolen", who="acme")
    await shop.ask("POST", "customers/acme/suspend", {"why": "abuse"})

    for request in (
        ("POST", "api-tokens", {"name": "another"}),
        ("POST", f"{booking}/extend", {"ends_at": f"{YEAR}-01-03T00:00:00Z"}),
    ):
        assert "your account is suspended" in await shop.refused(*request, who="acme")
    await shop.ask("DELETE", "api-tokens/stolen", who="acme")
    assert (await shop.refused("GET", "me", who="stolen")).startswith("unauthenticated")
    ended = await shop.ask("POST", f"{booking}/end", who="acme")
    assert ms(ended["ends_at"]) <= ms(tomorrow["starts_at"])
