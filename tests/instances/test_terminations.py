"""Terminating an account ends all that it holds, or is refused and changes nothing."""

from types import SimpleNamespace

import pytest

from bettercompute.services import termination
from bettercompute.services.doctor.customers import check_paid_changes
from bettercompute.store import customers, images
from tests.instances.shop import GIB, HOUR_MS, api_context, at, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_gpus import gpus  # noqa: F401 - a fixture
from tests.openstack.pooled import let_agent_work, let_hosts_work, pool  # noqa: F401 - a fixture

# ruff: noqa: F811 - fixtures
ACCOUNT = "web-cloud-1"
PATH = f"customers/{ACCOUNT}"
OWNED = {"owner": ACCOUNT}


@pytest.fixture
async def account(shop):
    await shop.add_token("web", role="shop", customer_prefix="web-")
    quotas = dict.fromkeys(("gpus", "backups", "networks", "floating"))
    terms = {"name": ACCOUNT, "reference": "cloud-1", "plans": ["small"], "quotas": quotas}
    await shop.ask("POST", "customers", terms, who="web")
    await shop.add_token("own", owner=ACCOUNT, self_service=True)


@pytest.fixture
async def network(shop, account):
    """What Terraform makes."""
    await shop.ask("POST", "private-networks", {"name": "backend", "range": "10.0.0.0/24"}, who="own")
    await shop.ask("POST", "routers", {"name": "tf", "network": "backend"}, who="own")
    await shop.ask("POST", "reserved-addresses", {"network": "backend", "address": "10.0.0.9"}, who="own")


async def held(shop):
    owned = await customers.belongings(shop.database, ACCOUNT)
    for kind in ("routers", "reserved-addresses"):
        owned[kind] = len((await shop.ask("GET", kind, **OWNED))["items"])
    return {kind for kind, count in owned.items() if count}


async def work(shop):
    for _ in range(3):
        await let_agent_work(shop)
        await let_hosts_work(shop)
        await shop.work()


async def with_volume(shop):
    await shop.order("db", plan="pooled", **OWNED, runs=False)
    await work(shop)
    await shop.ask("POST", "volumes", {"name": "data", "size_bytes": GIB, "instance": "db", **OWNED})
    await work(shop)


async def test_a_termination_ends_everything_that_the_account_holds(shop, network, pool, gpus, monkeypatch):
    monkeypatch.setattr(termination, "_THINGS_MAX", 1)
    await gpus.add("g1")
    await shop.ask("POST", "networks", {"name": "public", "ranges": ["203.0.113.8/29"]})
    await shop.ask("POST", "addresses", {"name": "front", **OWNED})
    booking = await shop.ask("POST", "bookings", {"gpus": 1, "duration_ms": HOUR_MS}, who="own")
    file = {"url": "https://images.invalid/a", "sha256": "ab" * 32, "format": "raw"}
    await shop.ask("POST", "images", {"name": "own", **file, **OWNED})
    await shop.order("neighbour")
    await shop.order("app", **OWNED, join=["backend=10.0.0.9"])
    await shop.ask("PATCH", "instances/app", {"delete_protection": True}, who="own")
    await with_volume(shop)
    assert len(await held(shop)) == 8

    for _ in range(2):
        answer = await shop.ask("POST", f"{PATH}/terminate", who="web")
        assert (answer["state"], answer["terminating"], answer["termination_message"]) == ("suspended", True, "")
    assert "volumes (1)" in (await shop.ask("GET", PATH))["termination_message"]
    await gpus.becomes(SimpleNamespace(**booking), "ended")
    await work(shop)
    assert (await held(shop), (await shop.ask("GET", PATH))["terminating"]) == (set(), False)
    lasting = await shop.database.query("SELECT DISTINCT name FROM intervals WHERE until IS NULL")
    assert [row["name"] for row in lasting] == ["neighbour"]
    events = await shop.database.query("SELECT FROM outbox WHERE payload ->> 'action' = 'terminated'")
    assert len(events) == 1

    assert not (await shop.ask("POST", f"{PATH}/terminate", who="web"))["terminating"]
    await shop.ask("POST", f"{PATH}/resume", who="web")
    await shop.ask("POST", "instances", {"name": "again", "plan": "small", "image": "demo"}, who="own")


async def test_a_refused_termination_changes_nothing_now_or_later(shop, network):
    for name in ("first", "kept"):
        await shop.order(name, **OWNED)
    await shop.ask("PATCH", "instances/kept", {"protected": True})
    before = await shop.ask("GET", PATH), await held(shop)
    assert "kept is protected" in await shop.refused("POST", f"{PATH}/terminate", who="web")
    await shop.ask("PATCH", "instances/kept", {"protected": False})
    await shop.obeys()
    await shop.work()
    assert (await shop.ask("GET", PATH), await held(shop)) == before
    assert await shop.database.query("SELECT FROM backup_expiries") == []


@pytest.mark.parametrize("interruption", ["resume", "revocation"])
async def test_what_a_termination_has_left_outlives_a_payment_and_a_stolen_token(shop, account, pool, interruption):
    await with_volume(shop)
    await shop.ask("POST", f"{PATH}/terminate", who="web")
    if interruption == "resume":
        await shop.ask("POST", f"{PATH}/resume", who="web")
        await shop.ask("POST", f"{PATH}/suspend", who="web")
    else:
        await shop.ask("DELETE", "api-tokens/web")
    await work(shop)
    assert await held(shop) == {"volumes"}
    is_held = "it is held" in (await shop.ask("GET", PATH))["termination_message"]
    assert is_held == (ACCOUNT in (await shop.doctor(check_paid_changes)).cure) == (interruption == "revocation")
    await shop.ask("POST", f"{PATH}/terminate")
    assert await held(shop) == set()


@pytest.mark.parametrize(
    ("calls", "expire"),
    [
        ("web:terminate", True),
        ("admin:suspend admin:terminate", True),
        ("web:terminate web:resume", False),
        ("admin:terminate admin:resume", False),
        ("admin:suspend web:terminate", False),
        ("admin:terminate admin:suspend", False),
    ],
)
async def test_backups_expire_unless_the_account_returns_or_is_evidence(shop, account, calls, expire):
    key = await shop.order("app", **OWNED)
    await shop.ask("POST", "instances/app/backup", who="own")
    await shop.obeys()
    await shop.work()
    for who, verb in (call.split(":") for call in calls.split()):
        await shop.ask("POST", f"{PATH}/{verb}", who=who)
    await shop.obeys()
    for day, count in ((7, 1), (9, 0 if expire else 1)):
        await shop.turn_to(at(day))
        await shop.work()
        assert len(await images.backups(shop.database, key)) == count


async def test_a_shop_terminates_only_its_own_cloud_accounts(shop, account):
    await shop.ask("POST", "customers", {"name": "web-7"}, who="web")
    for name, who in (("web-7", "web"), ("acme", "web"), (ACCOUNT, "own")):
        assert (await shop.refused("POST", f"customers/{name}/terminate", who=who)).startswith("access-denied")


async def test_a_customer_deletes_a_network_with_its_router_but_not_with_a_member(shop, network, pool):
    await shop.order("app", **OWNED, join=["backend"])
    assert "has app" in await shop.refused("DELETE", "private-networks/backend", who="own", cascade=True)
    await shop.ask("DELETE", "instances/app", who="own")
    await shop.obeys()
    assert "has the router tf" in await shop.refused("DELETE", "private-networks/backend", who="own")
    assert await held(shop) == {"networks", "routers", "reserved-addresses"}
    await shop.ask("DELETE", "private-networks/backend", who="own", cascade=True)
    assert await held(shop) == set()
