"""A shop's service counts its traffic by its own month. See docs/customers/traffic.md."""

from decimal import Decimal

import pytest

from bettercompute.models.event_payloads import PAYLOADS
from bettercompute.services.ledger import allowances
from bettercompute.store import traffic_periods
from bettercompute.store.errors import StatementFailed
from tests.instances.shop import api_context, at, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_restores import back_up

# ruff: noqa: F811 - fixtures
TB, MBIT, VM = 10**12, 10**6, "instances/vps-1"


@pytest.fixture(autouse=True)
async def _selling(shop):
    await shop.add_token("web", role="shop", customer_prefix="web-")
    for name in ("web-7", "web-8"):
        await shop.ask("POST", "customers", {"name": name}, who="web")
    await shop.add_token("client", owner="web-7", self_service=True)
    await shop.ask("PATCH", "prices", {"traffic_tb": "10"})
    for name, size, rate in (("two", 2, 0), ("four", 4, 0), ("slow", 2, 10 * MBIT)):
        terms = {"monthly": "5", "traffic_bytes": size * TB, "throttle_bits_per_second": rate}
        await shop.ask("POST", "plans", {"name": name, **terms})


async def sell(shop, moment_ms, plan="two", name="vps-1", **fields):
    await shop.turn_to(moment_ms)
    await shop.obeys()
    order = {"name": name, "reference": name, "owner": "web-7", "plan": plan, "image": "demo", **fields}
    made = await shop.ask("POST", "instances", order, who="web")
    await shop.obeys()
    return made["instance_id"]


async def sends(shop, key, terabytes, moment_ms):
    await shop.turn_to(moment_ms)
    await shop.sends(key, int(terabytes * TB))
    await shop.obeys()
    await shop.check_traffic()


async def change(shop, **fields):
    assert (await shop.ask("PATCH", f"{VM}/order", fields, who="web"))["state"] == "done"
    await shop.obeys()
    await shop.check_traffic()


async def standing(shop, name="vps-1"):
    found = await shop.ask("GET", f"instances/{name}/traffic", who="web")
    return found["sent_bytes"] / TB, found["allowance_bytes"] / TB, found["resets_on"][5:]


async def booked(shop, moment_ms):
    await shop.turn_to(moment_ms)
    await shop.close_days()
    lines = [one for one in await shop.lines() if one["kind"] == "traffic"]
    return [(one["day"][5:], one["owner"], one["item"], Decimal(one["amount"])) for one in lines]


async def is_throttled(shop, name="vps-1"):
    return (await shop.ask("GET", f"instances/{name}"))["throttle_bits_per_second"] > 0


async def events(shop):
    rows = await shop.database.query("SELECT payload::text FROM outbox WHERE type LIKE 'traffic.%' ORDER BY id")
    found = [PAYLOADS["traffic.threshold-reached"].model_validate_json(row["payload"]) for row in rows]
    return [(one.percent, one.resets_on[5:]) for one in found]


async def test_an_order_on_the_28th_has_all_its_traffic_until_the_next_28th(shop):
    key = await sell(shop, at(28, 15))
    assert await standing(shop) == (0, 2, "02-28")
    await sends(shop, key, 1.75, at(30, 12))
    assert await booked(shop, at(2, 2, month=2)) == []
    await sends(shop, key, 0.75, at(27, 23, month=2))
    assert await standing(shop) == (2.5, 2, "02-28")
    assert (await shop.costs("web-7"))["vps-1", "traffic"] == 5
    await sends(shop, key, 2, at(28, 1, month=2))
    assert await standing(shop) == (2, 2, "03-28")
    assert await booked(shop, at(2, 2, month=3)) == [("02-27", "web-7", "own-month", 5)]
    assert await events(shop) == [(80, "02-28"), (100, "02-28"), (80, "03-28"), (100, "03-28")]


async def test_a_throttle_outlasts_the_calendar_month_and_ends_with_more_traffic(shop):
    key = await sell(shop, at(28), "slow")
    await sends(shop, key, 3, at(30))
    await shop.turn_to(at(1, 2, month=2))
    await shop.check_traffic()
    assert await is_throttled(shop)
    await change(shop, extra_traffic_bytes=2 * TB)
    assert (await is_throttled(shop), await standing(shop)) == (False, (2, 4, "02-28"))
    await sends(shop, key, 2, at(9, month=2))
    assert await is_throttled(shop)
    await shop.turn_to(at(28, 0, 1, month=2))
    await shop.check_traffic()
    assert not await is_throttled(shop)
    assert await booked(shop, at(1, 2, month=3)) == []


@pytest.mark.parametrize("day", [11, 12])
@pytest.mark.parametrize(
    ("plan", "bought"),
    [("slow", {"extra_traffic_bytes": TB}), ("slow", {"plan": "three"}), ("two", {"plan": "three"})],
)
async def test_a_purchase_gives_all_its_traffic_however_much_was_sent_before(shop, plan, bought, day):
    await shop.ask("POST", "plans", {"name": "three", "traffic_bytes": 3 * TB, "throttle_bits_per_second": 10 * MBIT})
    key = await sell(shop, at(10), plan)
    await sends(shop, key, 5, at(11, 1))
    await shop.turn_to(at(day, 2))
    await change(shop, **bought)
    await sends(shop, key, 0, at(day, 3))
    await sends(shop, key, 0.75, at(day, 4))
    assert (await is_throttled(shop), await standing(shop)) == (False, (2.75, 3, "02-10"))
    await sends(shop, key, 0.25, at(day, 5))
    assert await is_throttled(shop)
    assert sum(amount for *_, amount in await booked(shop, at(13, 2))) == (30 if plan == "two" else 0)


async def test_no_change_of_plan_and_no_termination_bills_what_was_included(shop):
    key = await sell(shop, at(10))
    await sends(shop, key, 2.5, at(11, 1))
    await change(shop, plan="four")
    await sends(shop, key, 0, at(11, 2))
    await sends(shop, key, 2, at(12))
    await change(shop, plan="two")
    await sends(shop, key, 0.25, at(13))
    await change(shop, terminated=True)
    assert await booked(shop, at(1, 2, month=2)) == [
        ("01-11", "web-7", "own-month", 5),
        ("01-13", "web-7", "own-month", Decimal("2.5")),
    ]


@pytest.mark.parametrize(("month", "reset_day"), [(2, 28), (1, 0)])
async def test_another_reset_day_on_a_periods_first_day_leaves_its_allowance(shop, month, reset_day):
    key = await sell(shop, at(26))
    await sends(shop, key, 1.5, at(26, 10, month=month))
    before = await standing(shop)
    await change(shop, traffic_reset_day=reset_day)
    await change(shop, extra_traffic_bytes=1)
    await change(shop, extra_traffic_bytes=0)
    await shop.turn_to(at(27, month=month))
    assert await standing(shop) == before
    assert await booked(shop, at(1, 2, month=month + 1)) == []


async def test_a_reset_counts_once_and_leaves_the_overage_and_the_day(shop):
    key = await sell(shop, at(10))
    await sends(shop, key, 3, at(12, 1))
    assert (await shop.send("POST", f"{VM}/traffic/reset", {}, who="client")).status_code == 403
    for hour, sent in ((2, 0), (3, 0.875)):
        await shop.ask("POST", f"{VM}/traffic/reset", {"reference": "invoice-1"}, who="web")
        assert await standing(shop) == (sent, 2, "02-10")
        await sends(shop, key, 0.875, at(12, hour))
    assert [percent for percent, _ in await events(shop)] == [80, 100, 80]
    assert await booked(shop, at(13, 2)) == [("01-12", "web-7", "own-month", 10)]
    await change(shop, plan="large")
    assert "no traffic allowance" in await shop.refused("POST", f"{VM}/traffic/reset", {})


async def test_a_customer_has_both_kinds_and_neither_uses_the_others_allowance(shop):
    old = await shop.order("old", plan="slow", owner="web-7", reference="old")
    await sends(shop, old, 5, at(5))
    new = await sell(shop, at(10), "slow")
    assert not await is_throttled(shop)
    await sends(shop, new, 1, at(11))
    assert (await standing(shop, "old"), await standing(shop)) == ((5, 2, "02-01"), (1, 2, "02-10"))
    assert (await is_throttled(shop, "old"), await is_throttled(shop)) == (True, False)
    for _ in range(2):
        await shop.ask("POST", "instances/old/traffic/reset", {}, who="web")
    await shop.ask("PATCH", "instances/old/order", {"extra_traffic_bytes": TB}, who="web")
    await sends(shop, old, 2, at(12))
    assert (await is_throttled(shop, "old"), await standing(shop, "old")) == (False, (7, 8, "02-01"))
    assert await booked(shop, at(1, 2, month=2)) == []


async def test_an_existing_service_leaves_the_pool_when_that_is_settled(shop):
    key = await shop.order("vps-1", plan="two", owner="web-7", reference="vps-1")
    await sends(shop, key, 3, at(5))
    await change(shop, traffic_reset_day=15)
    assert await standing(shop) == (3, 2, "02-01")
    await sends(shop, key, 0.5, at(2, month=2))
    assert await standing(shop) == (0.5, 2 * TB * 14 // 31 / TB, "02-15")
    assert await booked(shop, at(1, 2, month=3)) == [("01-31", "web-7", "pool", 10)]


@pytest.mark.parametrize(("reference", "amounts"), [("vps-1", [("01-13", "web-8", "own-month", 10)]), ("", [])])
async def test_an_order_that_moves_to_another_client_keeps_its_counter(shop, reference, amounts):
    key = await sell(shop, at(10))
    await sends(shop, key, 2, at(11))
    await shop.ask("POST", f"{VM}/transfer", {"owner": "web-8", "reference": reference})
    await shop.obeys()
    await sends(shop, key, 1, at(13))
    assert await booked(shop, at(1, 2, month=2)) == amounts


async def test_a_shop_that_invoices_from_the_ledger_keeps_the_pool(shop):
    await sell(shop, at(10), shop_billed=False)
    assert (await shop.ask("GET", f"{VM}/traffic", who="client"))["shared"]


async def test_a_worker_of_0_5_0_neither_loses_overage_nor_bills_it_as_the_pools(shop, monkeypatch):
    async def nothing(*_):
        return {}

    key = await sell(shop, at(28))
    await sends(shop, key, 3, at(29, 1))
    with monkeypatch.context() as old:
        old.setattr(allowances, "overage", nothing)
        assert await booked(shop, at(30, 2)) == []
    await sends(shop, key, 1, at(30, 3))
    assert await booked(shop, at(31, 2)) == [("01-30", "web-7", "own-month", 20)]
    with monkeypatch.context() as old:
        old.setattr(traffic_periods, "get_terms_and_resets", nothing)
        old.setattr(traffic_periods, "allow_traffic_pool_billing", nothing)
        with pytest.raises(StatementFailed, match="finish the upgrade"):
            await booked(shop, at(1, 2, month=2))
    assert len(await booked(shop, at(1, 3, month=2))) == 1


async def test_extra_traffic_that_a_plan_of_0_3_0_cannot_deliver_is_not_taken_for_delivered(shop):
    await shop.database.query("UPDATE plans SET terms = terms - 'traffic_pooled' WHERE name = 'two'")
    await sell(shop, at(28))
    assert await standing(shop) == (0, 2, "02-01")
    assert (await shop.ask("PATCH", f"{VM}/order", {"extra_traffic_bytes": TB}, who="web"))["state"] == "blocked"


async def test_an_order_that_a_restore_has_forgotten_keeps_its_own_month(shop):
    await shop.turn_to(at(27))
    backup = await back_up(shop)
    key = await sell(shop, at(28))
    await shop.turn_to(at(30))
    await backup.restore()
    await shop.obeys()
    found = await shop.ask("GET", f"instances/{key}/traffic")
    assert (found["allowance_bytes"], found["resets_on"][5:], found["shared"]) == (2 * TB, "02-28", False)


async def test_a_recovery_keeps_the_counter(shop):
    await shop.ask("POST", "capacity/disable", {"node_ids": ["h2"]})
    key = await sell(shop, at(10))
    await shop.ask("POST", "capacity/enable", {"node_ids": ["h2"]})
    await sends(shop, key, 1.5, at(11))
    await shop.database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = 'h1'")
    await shop.ask("POST", "capacity/h1/lost", {"why": "burnt"})
    await shop.ask("POST", f"{VM}/repair", {"node_id": "h2"})
    await shop.obeys("h2")
    await shop.sends(key, TB)
    await shop.obeys("h2")
    assert await standing(shop) == (2.5, 2, "02-10")


async def transfer(shop, moment_ms, owner, reference, **settings):
    await shop.turn_to(moment_ms)
    await shop.ask("POST", f"{VM}/transfer", {"owner": owner, "reference": reference})
    if settings:
        await shop.ask("PATCH", VM, settings)
    await shop.obeys()
    await shop.check_traffic()


@pytest.mark.parametrize("plan", ["two", "slow"])
async def test_a_vm_that_is_sold_again_has_a_whole_allowance(shop, plan):
    key = await sell(shop, at(10), plan)
    await sends(shop, key, 2.5, at(12, 1))
    await transfer(shop, at(12, 2), "web-8", "vps-2", traffic_reset_day=12)
    assert (await is_throttled(shop), await standing(shop)) == (False, (0, 2, "02-12"))
    await sends(shop, key, 0, at(12, 3))
    await sends(shop, key, 1.5, at(13))
    assert (await is_throttled(shop), await standing(shop)) == (False, (1.5, 2, "02-12"))
    await booked(shop, at(1, 2, month=2))
    await sends(shop, key, 1.5, at(11, month=2))
    overage = [("01-12", "web-7", "own-month", 5), ("02-11", "web-8", "own-month", 10)]
    assert await booked(shop, at(1, 2, month=3)) == (overage if plan == "two" else [])


async def test_a_vm_that_is_sold_again_and_leaves_the_pool_later_has_its_own_periods(shop):
    key = await sell(shop, at(10))
    await sends(shop, key, 2, at(11))
    await transfer(shop, at(12), "web-8", "vps-2")
    await shop.turn_to(at(14))
    await change(shop, traffic_reset_day=15)
    await sends(shop, key, 0.5, at(2, month=2))
    assert await standing(shop) == (0.5, 2 * TB * 14 // 31 / TB, "02-15")


async def test_a_sale_that_a_restore_has_forgotten_has_a_whole_allowance(shop):
    key = await sell(shop, at(10))
    await sends(shop, key, 2, at(11))
    backup = await back_up(shop)
    await transfer(shop, at(12), "web-8", "vps-2", traffic_reset_day=12)
    await backup.restore()
    await shop.obeys()
    found = await shop.ask("GET", f"instances/{key}/traffic")
    assert (found["sent_bytes"], found["allowance_bytes"], found["resets_on"][5:]) == (0, 2 * TB, "02-12")


@pytest.mark.parametrize(
    ("reference", "settings", "expected"),
    [("vps-1", {"traffic_reset_day": 10}, (1.5, 2, "02-10")), ("vps-2", {}, (0.25, 2, "02-12"))],
)
async def test_a_former_customer_gets_its_own_counter_back_or_that_of_the_order(shop, reference, settings, expected):
    key = await sell(shop, at(10))
    await sends(shop, key, 1.5, at(11))
    await transfer(shop, at(12), "web-8", "vps-2", traffic_reset_day=12)
    await sends(shop, key, 0, at(12, 1))
    await sends(shop, key, 0.25, at(13))
    await transfer(shop, at(14), "web-7", reference, **settings)
    assert await standing(shop) == expected
    assert await booked(shop, at(1, 2, month=2)) == []


async def test_a_purchase_and_a_reset_on_the_day_of_a_sale_ignore_the_former_customers_traffic(shop):
    key = await sell(shop, at(10), "slow")
    await sends(shop, key, 2, at(12, 1))
    await shop.ask("POST", f"{VM}/traffic/reset", {})
    await transfer(shop, at(12, 2), "web-8", "vps-2", traffic_reset_day=12)
    await sends(shop, key, 0, at(12, 3))
    await sends(shop, key, 3, at(12, 4))
    await change(shop, extra_traffic_bytes=TB)
    await sends(shop, key, 0.5, at(12, 5))
    assert await standing(shop) == (2.5, 3, "02-12")
    await shop.ask("POST", f"{VM}/traffic/reset", {})
    await sends(shop, key, 0.25, at(12, 6))
    assert await standing(shop) == (0.25, 3, "02-12")
