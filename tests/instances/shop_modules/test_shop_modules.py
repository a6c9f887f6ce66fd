"""PHP runs the released archives of both modules against the real API, also when its answers are lost."""

import asyncio
import html
from decimal import Decimal

import pytest

from bettercompute.protocol import messages
from bettercompute.store import instances, recovery
from tests.instances.reporting_plane import status
from tests.instances.shop import YEAR, api_context, at, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_modules.simulated import PASSWORD, SERVICE, TRIES, both_shops, module, passwords, unpacked  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures


@pytest.mark.long
@both_shops
async def test_a_repeated_create_adds_the_account_that_a_restore_has_lost(module, shop):
    await module.do("create")
    await shop.database.query("DELETE FROM customers WHERE name = 'web-7'")
    assert "no customer" in await module.error("sign-in")
    await module.do("create")
    assert "/portal/" in await module.do("sign-in")
    assert len(await module.vms()) == 1


@pytest.mark.long
@both_shops
async def test_a_repeated_create_sends_the_password_that_a_restore_has_lost(module, shop, passwords):
    await module.do("create")
    [vm] = await module.vms()
    entry = (await instances.get(shop.database, vm["instance_id"])).entry
    await shop.signs(
        vm["node_id"], status(entry, messages.INSTANCE_STATE_FAILED, reason="secret-not-found"), at_ms=shop.now_ms
    )
    await module.do("create")
    assert passwords == [passwords[0]] * 2
    assert (await instances.get(shop.database, vm["instance_id"])).entry.password_ref != entry.password_ref


@both_shops
@pytest.mark.parametrize(
    "lost", [pytest.param(0, marks=pytest.mark.long), pytest.param(1, marks=pytest.mark.long), TRIES]
)
async def test_an_order_has_one_vm_through_its_life_whatever_answers_are_lost(module, shop, passwords, lost):
    async def twice(action, **service):
        """The second call is the shop's retry, or an impatient admin's."""
        module.answers_to_lose = lost
        first = await module.call(action, **service)
        assert module.answers_to_lose == 0
        assert "safe to repeat" in first["error"] if lost == TRIES else "error" not in first
        after_first = [one["instance_id"] for one in await module.vms()]
        result = await module.do(action, **service)
        assert [one["instance_id"] for one in await module.vms()] == after_first
        return result

    async def vm(*fields):
        [only] = await module.vms()
        return tuple(only[field] for field in fields)

    await twice("create")
    assert await vm("owner", "reference", "hostname", "state") == ("web-7", "vps-1042", "server.example.com", "running")
    assert set(passwords) == {module.saved[1042].get("first_password", PASSWORD)}
    [first_id] = await vm("instance_id")
    assert (await instances.get(shop.database, first_id)).entry.ssh_password
    await twice("suspend")
    assert await vm("state", "suspended") == ("stopped", True)
    await twice("unsuspend")
    assert await vm("state", "suspended") == ("running", False)
    await twice("resize", options={"plan": "large"})
    assert await vm("plan", "vcpus", "state") == ("large", 4, "running")
    if module.name == "whmcs":
        await twice("password", password=f"{PASSWORD}é")
        assert passwords[-1] == f"{PASSWORD}é"

    link = await twice("sign-in", portal_url="https://cloud.example.com/")
    assert link.startswith(f"https://cloud.example.com/portal/servers/{first_id}#link=")
    session = await shop.http.post("/v1/sessions/link", json={"code": link.partition("#link=")[2]})
    shop.tokens["session"] = session.json()["token"]
    me = await shop.ask("GET", "me", who="session")
    assert (me["owner"], me["self_service"], me["person"]) == ("web-7", True, SERVICE["person"][:100])
    assert (me["owner_title"], *await vm("title")) == (me["person"], "server.example.com")

    await twice("terminate")
    assert await module.vms() == []
    await twice("create", hostname="not_a <host>" if module.name == "whmcs" else "")
    [second_id] = await vm("instance_id")
    entry = (await instances.get(shop.database, second_id)).entry
    assert (second_id != first_id, entry.hostname) == (True, "")


@both_shops
async def test_simultaneous_creates_make_one_vm_and_doubtful_orders_are_left_alone(module, shop):
    await shop.ask("POST", "customers", {"name": "web-7", "quotas": {"backups": 3}})
    await asyncio.gather(*(module.do("create") for _ in range(3)))
    [vm] = await module.vms()

    await shop.ask("POST", "instances/vps-1042/stop")
    await module.do("unsuspend")
    assert [one["state"] for one in await module.vms()] == ["stopped"]
    for action in ("create", "terminate"):
        assert "transfer it to web-8" in await module.error(action, client=8)
    await shop.add_token("other", role="shop", customer_prefix="other-")
    assert "no customer" in await module.error("terminate", token=shop.tokens["other"])
    if module.name == "whmcs":
        await module.do("terminate", params={"addonId": 3})

    await recovery.mark(shop.database)
    for action in ("create", "terminate"):
        assert "was restored" in await module.error(action)
    assert "#link=" in await module.do("sign-in")
    await shop.ask("POST", "recovery/confirm", {"topic": "changes"})

    twin = await shop.order("twin", owner="web-7", reference="vps-1042")
    assert "several VMs" in await module.error("terminate")
    left_over = (await instances.get(shop.database, twin)).entry
    left_over.left_over = True
    await shop.database.query(
        "UPDATE instances SET entry = $1 WHERE instance_id = $2", left_over.SerializeToString(), twin
    )
    assert (await shop.ask("GET", f"instances/{vm['instance_id']}"))["state"] == "stopped"
    await module.do("terminate")
    assert [one["name"] for one in await module.vms()] == ["twin"]


@both_shops
async def test_a_mistake_is_named_without_a_secret(module, shop):
    await module.do("test", token=f" {shop.tokens['web']}\n")
    plans, images, sites = await module.do("choices")
    assert ("does not invoice its traffic overage" in plans["small"]) == (module.name == "paymenter")
    assert (list(plans), images, list(sites)) == (["large", "small"], {"demo": "demo"}, ["", "default"])
    assert "role shop" in await module.error("test", token="admin")
    assert "not known" in await module.error("test", token="bct1_hunter2")
    assert "has spaces" in await module.error("create", token="hunter2\r\nX-Header: 1")
    assert "https://" in await module.error("create", url="http://127.0.0.1.invalid:1")
    assert "has no VM" in await module.error("suspend")
    error = await module.error("create", image="<b>")
    assert "<b>" in html.unescape(error)
    assert ("<b>" in error) == (module.name != "whmcs"), "WHMCS shows errors as HTML"
    assert await module.vms() == []


@both_shops
async def test_options_choose_the_location_and_the_backups(module, shop):
    async def terms():
        [vm] = await module.vms()
        return vm["ordered_site"], vm["backup_plan"], vm["plan_version"]

    await shop.ask("POST", "backup-plans", {"name": "nightly"})
    await shop.ask("PATCH", "plans/small", {"optional_backup_plan": "nightly"})
    await module.do("create", options={"location": "default", "backups": "1"})
    await shop.ask("PATCH", "plans/small", {"monthly": "6"})
    await module.do("resize", options={"backups": "1"})
    assert await terms() == ("default", "nightly", 2)
    await module.do("resize", options={"backups": "0"})
    assert await terms() == ("default", None, 2)


@both_shops
async def test_usage_is_the_ledgers(module, shop):
    await shop.ask("PATCH", "prices", {"traffic_tb": "10"})
    await shop.turn_to(at(28))
    created = await module.call("create")
    [vm] = await module.vms()
    for day in (29, 31):
        await shop.turn_to(at(day, 12))
        await shop.sends(vm["instance_id"], 700 * 10**9)
        await shop.obeys()

    page = await module.do("page")
    assert page["IP addresses"] == ", ".join(vm["addresses"])
    assert page["Traffic"] == f"1,400.0 GB of 1,000.0 GB, resets on {YEAR}-02-28"
    if module.name == "paymenter":
        assert page["Extras this month"].startswith("4.00")
        return
    assert created["saved"] == {
        "VM": "vps-1042",
        "Username": "root",
        "Login": vm["login"]["text"],
        "Dedicated IP": vm["addresses"][0],
        "Assigned IPs": "\n".join(vm["addresses"][1:]),
    }
    assert (page["VM state"], "id=1042&amp;dosinglesignon=1" in page["0"]) == ("running", True)

    # WHMCS's last collection of January, and one in February. Together they have every line once, also the
    # overage, which was sent on the month's last day.
    months = []
    for now, now_ms in ((f"{YEAR}-01-31", at(31, 13)), (f"{YEAR}-02-03", at(3, 13, month=2))):
        await shop.turn_to(now_ms)
        await shop.obeys()
        await shop.close_days()
        usage = await module.do("usage", now=now)
        assert (usage["all"], usage["names"]) == ({"vps-1042": usage["one"]}, list(usage["one"]))
        months.append(usage["one"])
    lines = await shop.lines(owner="web-7")
    assert [month["overage_gb"] for month in months] == [0, 400]
    for name, counted in (("cost", lines), ("extras", [line for line in lines if line["kind"] != "instance"])):
        assert (
            sum(Decimal(str(month[name])) for month in months) == sum(Decimal(line["amount"]) for line in counted) > 0
        )
