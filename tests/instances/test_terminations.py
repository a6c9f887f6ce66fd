"""Terminating an account ends all that it holds, or is refused and changes nothing."""

from types import SimpleNamespace

import pytest

from bettercompute.services import termination
from bettercompute.services.backups import expiry
from bettercompute.services.doctor.customers import check_paid_changes
from bettercompute.services.migration import losses
from bettercompute.store import customers, images
from tests.instances.migrating_hosts import Hosts
from tests.instances.shop import GIB, HOUR_MS, api_context, at, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_gpus import gpus  # noqa: F401 - a fixture
from tests.instances.shop_restores import back_up, fail_over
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


async def test_a_termination_ends_a_booking_whose_host_is_lost(shop, account, gpus):
    node = await gpus.add("g1")
    booking = SimpleNamespace(**await shop.ask("POST", "bookings", {"gpus": 1, "duration_ms": HOUR_MS}, who="own"))
    await gpus.becomes(booking, "active")
    await gpus.connect(node, False)
    await gpus.ask(losses.declare, "g1", why="fire")
    assert await held(shop) == {"bookings"}
    assert "bookings (1)" in await shop.refused("DELETE", PATH)
    await shop.ask("POST", f"{PATH}/terminate", who="web")
    await shop.work()
    assert not (await shop.ask("GET", PATH))["terminating"]
    await gpus.connect(node, True)
    await gpus.until(lambda: not node.gpus.slices)
    await gpus.becomes(booking, "ended")


async def test_a_volume_of_an_offline_host_blocks_no_other(shop, account, pool, monkeypatch):
    monkeypatch.setattr(termination, "_THINGS_MAX", 1)
    await shop.order("db", plan="pooled", **OWNED, runs=False)
    for name in ("one", "other"):
        await shop.ask("POST", "volumes", {"name": name, "size_bytes": GIB, **OWNED})
    await work(shop)

    async def volume_ids():
        return sorted(volume["volume_id"] for volume in (await shop.ask("GET", "volumes", **OWNED))["items"])

    first_id, _ = await volume_ids()
    await shop.ask("POST", f"volumes/{first_id}/attach", {"instance": "db"})
    await work(shop)
    await shop.ask("POST", f"{PATH}/terminate", who="web")
    await shop.work()  # the host does not answer
    assert await volume_ids() == [first_id]


async def test_a_vm_that_is_protected_during_a_termination_blocks_no_other(shop, account, monkeypatch):
    for name in ("first", "second", "third"):
        await shop.order(name, **OWNED)
    kept, *_ = await customers.live_instances(shop.database, ACCOUNT)
    monkeypatch.setattr(termination, "_THINGS_MAX", 0)
    await shop.ask("POST", f"{PATH}/terminate", who="web")
    await shop.ask("PATCH", f"instances/{kept}", {"protected": True})
    monkeypatch.setattr(termination, "_THINGS_MAX", 1)
    for _ in range(2):
        await shop.work()
    assert await customers.live_instances(shop.database, ACCOUNT) == [kept]
    assert "is protected" in (await shop.ask("GET", PATH))["termination_message"]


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
        ("web:terminate admin:resume", False),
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


@pytest.fixture
async def backup(shop, account):
    """A backup that the customer has made of its VM app."""
    key = await shop.order("app", **OWNED)
    await shop.ask("POST", "instances/app/backup", who="own")
    await settle(shop)
    [image] = await images.backups(shop.database, key)
    return image


async def settle(shop):
    await shop.close_days()
    await shop.obeys()
    await shop.work()


async def is_kept(shop, backup):
    await settle(shop)
    return await images.get(shop.database, backup.name) is not None


@pytest.mark.parametrize(
    ("suspended", "deletion"),
    [
        ("account", ("POST", f"{PATH}/terminate")),
        ("account", ("DELETE", "instances/app")),
        ("vm", ("POST", f"{PATH}/terminate")),
    ],
)
async def test_a_reopened_account_restores_the_backups_of_a_vm_unless_that_had_its_own_suspension(
    shop, backup, suspended, deletion
):
    if suspended == "vm":
        await shop.ask("PATCH", "instances/app", {"suspended": True})
    order = "POST", "instances", {"name": "again", "plan": "small", "image": backup.name}
    for request in (("POST", f"{PATH}/suspend"), deletion):
        await shop.ask(*request)
        await settle(shop)
    assert "suspended" in await shop.refused(*order, who="own")
    await shop.ask("POST", f"{PATH}/resume")
    if suspended == "vm":
        assert "which is suspended" in await shop.refused(*order, who="own")
    else:
        await shop.ask(*order, who="own")


async def test_a_recoverys_old_copy_is_not_locked_by_the_past_suspension_of_its_account(shop, backup):
    await Hosts(shop).vanish("h1")
    await shop.ask("POST", "instances/app/repair", {"host_is_off": True})
    for request in (("POST", f"{PATH}/suspend"), ("DELETE", "instances/app"), ("POST", f"{PATH}/resume")):
        await shop.ask(*request)
        await shop.close_days()
    await shop.ask("DELETE", "instances/app-old", who="own")


@pytest.mark.parametrize("loss", ["restore", "failover"])
@pytest.mark.parametrize("is_reopened", [True, False])
async def test_no_backup_expires_while_the_database_may_have_lost_a_reopening(shop, backup, loss, is_reopened):
    await shop.ask("POST", f"{PATH}/terminate")
    await settle(shop)
    saved = await back_up(shop)
    await shop.turn_to(at(9))
    await (saved.restore() if loss == "restore" else fail_over(shop.database))
    assert await is_kept(shop, backup)
    if is_reopened:
        await shop.ask("POST", f"{PATH}/resume")
    for topic in ("hosts", "changes"):
        await shop.ask("POST", "recovery/confirm", {"topic": topic})
    assert await is_kept(shop, backup) == is_reopened


async def test_a_reopening_saves_the_backups_that_are_already_listed_for_removal(shop, backup):
    await shop.ask("POST", f"{PATH}/terminate")
    await settle(shop)
    await shop.turn_to(at(9))
    await shop.ask("POST", f"{PATH}/resume")
    async with shop.database.transaction() as transaction:
        await expiry.remove_expired(shop.context, transaction, instance_id=backup.backup_of)
    assert await is_kept(shop, backup)


async def test_a_vm_that_is_transferred_out_of_a_termination_takes_no_expiry_along(shop, backup, monkeypatch):
    monkeypatch.setattr(termination, "_THINGS_MAX", 0)  # the VM's turn has not come yet
    await shop.ask("POST", f"{PATH}/terminate")
    await shop.ask("POST", "instances/app/transfer", {"owner": "zeta", "with_backups": True, "over_quota": True})
    await shop.turn_to(at(9))
    await shop.ask("DELETE", "instances/app", who="zeta")
    assert await is_kept(shop, backup)


async def end_account(shop, days, who):
    await shop.ask("POST", f"{PATH}/terminate", {"keep_backups_days": days}, who=who)


async def end_service(shop, days, who):
    await shop.ask("DELETE", "instances/app", who=who, keep_backups_days=days)


@pytest.mark.parametrize("shops_request", [end_account, end_service])
@pytest.mark.parametrize("shop_is_first", [True, False])
async def test_backups_stay_as_long_as_staff_have_asked_whatever_the_shop_sends(
    shop, backup, shops_request, shop_is_first
):
    requests = [(shops_request, 7, "web"), (end_account, 12, "admin")]
    for request, days, who in requests if shop_is_first else reversed(requests):
        await request(shop, days, who)
    await settle(shop)
    await shop.turn_to(at(10))
    assert await is_kept(shop, backup)
    await shop.turn_to(at(15))
    assert not await is_kept(shop, backup)


async def test_the_spending_limit_does_not_keep_expired_backups_on_the_bill(shop, backup):
    await shop.ask("DELETE", "instances/app", who="web", keep_backups_days=7)
    await shop.ask("PATCH", PATH, {"spending_limit": "0", "suspend_at_limit": True})
    await shop.turn_to(at(9))
    assert not await is_kept(shop, backup)


@pytest.mark.parametrize(
    ("calls", "is_terminated"),
    [
        ("admin suspend", False),
        ("web suspend", False),
        ("admin terminate", True),
        ("web terminate", True),
        ("web terminate, admin suspend", True),
        ("admin terminate, web suspend", True),
        ("web terminate, admin resume", False),
        ("web terminate, admin resume, admin suspend", False),
        ("web suspend, admin terminate, admin resume", False),
    ],
)
async def test_staff_and_the_customer_can_tell_a_termination_from_a_suspension(shop, account, calls, is_terminated):
    for who, verb in map(str.split, calls.split(", ")):
        await shop.ask("POST", f"{PATH}/{verb}", {}, who=who)
    assert (await shop.ask("GET", PATH))["terminated"] is is_terminated
    assert (await shop.ask("GET", "me", who="own"))["terminated"] is is_terminated


@pytest.mark.long
async def test_no_order_of_calls_leaves_a_reopened_account_with_expiring_backups(shop, account):
    """It makes each call in each state that the calls can reach."""
    calls = [(who, verb) for who in ("web", "admin") for verb in ("terminate", "suspend", "resume")]
    calls += [("limit", "0.01"), ("limit", "1000")]
    await shop.order("app", **OWNED)
    await shop.turn_to(at(3))
    await shop.ask("DELETE", "instances/app")
    await shop.obeys()

    async def look():
        found = await customers.find(shop.database, ACCOUNT)
        is_open = found.state == "active" or found.is_suspended_by_limit
        expires = bool(await shop.database.query("SELECT FROM backup_expiries"))
        facts = found.state, found.state_by, found.shop_suspender, found.shop_terminated, found.is_at_limit
        return is_open, expires, found.is_suspended_by_limit, facts

    state, leads_to = await look(), {}
    while path := path_to_untried(state, calls, leads_to):
        for who, verb in path:
            if who == "limit":
                answer = await shop.send("PATCH", PATH, {"spending_limit": verb, "suspend_at_limit": True})
            else:
                answer = await shop.send("POST", f"{PATH}/{verb}", {}, who=who)
            assert answer.is_success or verb == "resume"
            before, state = state, await look()
            leads_to[before, (who, verb)] = state
            is_open, expires, *_ = state
            assert not (is_open and expires), (before, who, verb)
            if verb != "resume":
                assert expires == (before[1] or verb == "terminate"), (before, who, verb)
    assert any(is_by_limit for _, _, is_by_limit, _ in leads_to.values())
    assert len(leads_to) == len(calls) * len(set(leads_to.values()))


def path_to_untried(start, calls, leads_to):
    """Return the fewest calls that end with one which was not made yet in its state."""
    seen, paths = {start}, [(start, [])]
    for state, path in paths:
        for call in calls:
            if (after := leads_to.get((state, call))) is None:
                return [*path, call]
            if after not in seen:
                seen.add(after)
                paths.append((after, [*path, call]))
    return []


async def test_reopening_an_account_leaves_the_expiry_of_its_terminated_services(shop, account):
    await shop.ask("POST", "customers", {"name": "web-7"}, who="web")
    for name in ("earlier", "later", "paid"):
        await shop.order(name, owner="web-7", reference=name)
    await shop.ask("DELETE", "instances/earlier", who="web", keep_backups_days=7)
    await shop.ask("POST", "customers/web-7/terminate")
    await shop.ask("DELETE", "instances/later", who="web", keep_backups_days=7)
    for verb in ("suspend", "resume"):
        await shop.ask("POST", f"customers/web-7/{verb}")
    rows = await shop.database.query("SELECT name FROM backup_expiries JOIN instances USING (instance_id)")
    assert {row["name"] for row in rows} == {"earlier", "later"}


async def test_staff_keep_the_backups_of_an_account_that_a_module_of_0_5_0_has_terminated(shop, account):
    await shop.order("app", **OWNED)
    await shop.ask("POST", f"{PATH}/suspend", who="web")
    await shop.ask("DELETE", "instances/app", who="web", keep_backups_days=7)
    await shop.ask("POST", f"{PATH}/resume")
    assert await shop.database.query("SELECT FROM backup_expiries") == []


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


@pytest.mark.parametrize("decision", ["resume", "terminate", "confirm"])
async def test_a_termination_waits_while_a_failover_may_have_lost_its_undoing(shop, account, monkeypatch, decision):
    await shop.order("app", **OWNED)
    with monkeypatch.context() as patch:
        patch.setattr(termination, "_THINGS_MAX", 0)  # the VM's turn has not come yet
        await shop.ask("POST", f"{PATH}/terminate")
    await shop.turn_to(at(1, 5))
    await fail_over(shop.database)
    await shop.turn_to(at(1, 6))
    await shop.obeys()
    await shop.ask("POST", "recovery/confirm", {"topic": "hosts"})
    await shop.work()
    assert await customers.live_instances(shop.database, ACCOUNT)
    assert "it is held" in (await shop.ask("GET", PATH))["termination_message"]
    if decision == "confirm":
        await shop.ask("POST", "recovery/confirm", {"topic": "changes"})
    else:
        await shop.ask("POST", f"{PATH}/{decision}")
    await shop.work()
    assert bool(await customers.live_instances(shop.database, ACCOUNT)) == (decision == "resume")


@pytest.mark.parametrize(
    "calls",
    [
        "web:terminate admin:suspend",
        "admin:suspend web:terminate",
        "web:terminate admin:terminate admin:suspend",
        "web:delete admin:suspend",
        "web:delete admin:suspend web:suspend",
    ],
)
@pytest.mark.parametrize("is_reopened", [True, False])
async def test_backups_that_a_suspension_has_held_stay_a_week_after_its_end(shop, backup, calls, is_reopened):
    for who, verb in (call.split(":") for call in calls.split()):
        await (end_service(shop, 7, who) if verb == "delete" else shop.ask("POST", f"{PATH}/{verb}", who=who))
    await settle(shop)
    await shop.turn_to(at(10))
    held_until = (await shop.ask("GET", PATH)).get("backups_expire_at")
    answer = await shop.ask("POST", f"{PATH}/resume")
    assert await is_kept(shop, backup)
    assert (held_until, answer["backups_expire_at"][5:10]) == (None, "01-17")
    await shop.turn_to(at(16))
    assert await is_kept(shop, backup)
    if is_reopened:
        await shop.ask("POST", f"{PATH}/resume", who="web")
    await shop.turn_to(at(18))
    assert await is_kept(shop, backup) == is_reopened


async def test_the_end_of_a_suspension_does_not_shorten_the_time_that_backups_are_kept(shop, backup):
    await end_account(shop, 20, "web")
    await settle(shop)
    await shop.ask("POST", f"{PATH}/suspend")
    await shop.ask("POST", f"{PATH}/resume")
    await shop.turn_to(at(15))
    assert await is_kept(shop, backup)
