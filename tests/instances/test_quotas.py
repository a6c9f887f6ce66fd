"""Whatever a self-service customer can hold has a quota or a price, or its provider is warned."""

import asyncio
from datetime import UTC, datetime
from decimal import Decimal

import pytest

from bettercompute.billing import loopholes
from bettercompute.billing.plans import Plan
from bettercompute.billing.quotas import DEFAULTS
from bettercompute.protocol import capabilities, messages
from bettercompute.services.doctor.customers import check_limits
from bettercompute.services.doctor.finding import Level
from bettercompute.store import images, instances, nodes
from tests.instances.made_up_hosts import host_room
from tests.instances.shop import (  # noqa: F401 - fixtures
    CLAIMS,
    DAY_MS,
    GIB,
    HOUR_MS,
    api_context,
    at,
    context,
    folder,
    shop,
    store,
)
from tests.instances.shop_gpus import gpus  # noqa: F401 - a fixture

# ruff: noqa: F811 - fixtures


def in_days(shop, days):
    return datetime.fromtimestamp((shop.now_ms + days * DAY_MS) / 1000, UTC).isoformat()


def booking(shop, *, from_day, until_day):
    return {"gpus": 1, "starts_at": in_days(shop, from_day), "ends_at": in_days(shop, until_day), "owner": "acme"}


async def allow_ports(shop):
    async with shop.database.transaction() as transaction:
        wanted = capabilities.labels([*CLAIMS, capabilities.INSTANCE_PORTS])
        for node_id in ("h1", "h2"):
            await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, wanted=wanted)
    for number in (1, 2):
        await shop.ask("POST", f"capacity/h{number}/ports", {"address": f"192.0.2.{number}", "range": "20000-20009"})


async def test_a_customer_books_only_so_far_ahead_and_so_long_and_its_provider_any_time(shop, gpus):
    async def refused(*request):
        return await shop.refused("POST", *request, who="acme")

    def extension(made, *, until_day):
        return f"bookings/{made['booking_id']}/extend", {"ends_at": in_days(shop, until_day)}

    await gpus.add("g1")
    await shop.allow(gpus=8)
    account = await shop.ask("GET", "account", who="acme")
    assert account["booking_limits"] == {"ahead_ms": 31 * DAY_MS, "length_ms": 92 * DAY_MS}
    far = booking(shop, from_day=32, until_day=33)
    assert "over-quota: your bookings may start at most 31d ahead" in await refused("bookings", far)
    assert "at most 92d at a time" in await refused("bookings", booking(shop, from_day=0, until_day=93))
    longest = await shop.ask("POST", "bookings", booking(shop, from_day=31, until_day=123), who="acme")
    assert "at most 92d at a time" in await refused(*extension(longest, until_day=124))
    await shop.ask("POST", *extension(longest, until_day=400))
    await shop.ask("POST", *extension(longest, until_day=400), who="acme")  # it adds nothing
    sold = await shop.ask("POST", "bookings", far)
    assert "at most 31d ahead" in await refused(*extension(sold, until_day=34))

    await shop.ask("PATCH", "customers/acme", {"booking_limits": {"ahead_ms": 0}})
    await shop.ask("PATCH", "customers/acme", {"booking_limits": {"length_ms": 2 * DAY_MS}})
    assert "must start at once" in await refused("bookings", booking(shop, from_day=1, until_day=2))
    running = await shop.ask("POST", "bookings", {"gpus": 1, "duration_ms": 2 * DAY_MS}, who="acme")
    await shop.turn_to(at(2))
    await shop.ask("POST", *extension(running, until_day=2), who="acme")  # the day that has passed was billed
    assert "at most 2d at a time" in await refused(*extension(running, until_day=3))
    await shop.ask("PATCH", "customers/acme", {"booking_limits": {"ahead_ms": None}})
    await shop.ask("POST", "bookings", booking(shop, from_day=900, until_day=901), who="acme")
    assert len((await shop.ask("GET", "bookings", who="acme"))["items"]) == 4


async def test_booking_limits_are_checked_and_are_part_of_a_new_customers_terms(shop):
    for limits, says in (
        ({"ahead_ms": 30_000}, "such as 30d"),
        ({"length_ms": 0}, "gpus=0"),
        ({"days": 1}, "there are ahead_ms, length_ms"),
    ):
        assert says in await shop.refused("PATCH", "customers/acme", {"booking_limits": limits})
    new = {"name": "new", "booking_limits": {"ahead_ms": HOUR_MS}}
    for _ in range(2):
        assert (await shop.ask("POST", "customers", new))["booking_limits"]["ahead_ms"] == HOUR_MS
    assert "other plans or limits" in await shop.refused("POST", "customers", {"name": "new"})


async def test_requests_at_once_pass_no_quota_together(shop, gpus):
    await gpus.add("g1")
    await shop.order("web")
    await shop.allow(gpus=1, disk_bytes=20 * GIB)
    order = {"image": "demo", "plan": "small"}
    requests = [
        *[("POST", "bookings", {"gpus": 1, "duration_ms": HOUR_MS})] * 2,
        *[("POST", "instances", order | {"name": name}) for name in ("a", "b")],
        ("PATCH", "instances/web", {"add_volumes": [10 * GIB], "restart": True}),
    ]
    answers = await asyncio.gather(*(shop.send(*request, who="acme") for request in requests))
    assert [one.json()["reason"] for one in answers if not one.is_success] == ["over-quota"] * 3


async def test_a_customer_cannot_grow_the_remains_of_a_recovery(shop):
    await allow_ports(shop)
    await shop.allow(snapshots=5, ports=5)
    await shop.order("web", node_id="h2", volumes=[GIB])
    await shop.database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = 'h2'")
    await shop.ask("POST", "instances/web/repair", {})
    await shop.database.query("UPDATE nodes SET state = 'connected' WHERE node_id = 'h2'")
    await shop.obeys()
    [volume] = (await shop.ask("GET", "instances/web-old"))["volumes"]
    for request in (
        ("PATCH", "instances/web-old", {"add_volumes": [GIB]}),
        ("PATCH", "instances/web-old", {"grow_volumes": {volume["volume_id"]: 2 * GIB}}),
        ("PATCH", "instances/web-old", {"plan": "large"}),
        ("PATCH", "instances/web-old", {"publish": ["tcp/22"]}),
        ("POST", "instances/web-old/snapshots"),
    ):
        assert "cannot grow: first start it" in await shop.refused(*request, who="acme")
    shrunk = await shop.ask("PATCH", "instances/web-old", {"remove_volumes": [volume["volume_id"]]}, who="acme")
    assert shrunk["left_over"]
    await shop.ask("PATCH", "instances/web-old", {"add_volumes": [GIB]})  # the provider may give space away


async def test_a_snapshot_and_a_port_count_until_the_host_has_given_them_up(shop):
    await allow_ports(shop)
    await shop.allow(snapshots=1, ports=2, disk_bytes=20 * GIB)
    await shop.order("web", publish=["tcp/22"])
    await shop.order("db", node_id="h2")
    await shop.ask("POST", "instances/web/snapshots", {"name": "first"}, who="acme")  # although `disk` is used up
    await shop.obeys()
    await shop.ask("DELETE", "instances/web/snapshots/first", who="acme")
    await shop.ask("PATCH", "instances/web", {"unpublish": ["tcp/22"], "publish": ["tcp/23"]}, who="acme")
    snapshot = ("POST", "instances/db/snapshots")
    swap = ("PATCH", "instances/web", {"unpublish": ["tcp/23"], "publish": ["tcp/24"]})
    assert "quota snapshots" in await shop.refused(*snapshot, who="acme")
    assert "quota ports" in await shop.refused(*swap, who="acme")
    await shop.obeys()
    await shop.ask(*snapshot, who="acme")
    await shop.ask(*swap, who="acme")


async def test_the_provider_is_warned_until_volumes_have_a_quota_or_a_price(shop):
    await shop.ask("PATCH", "prices", {"traffic_tb": "1"})
    says = "with self-service, acme can hold volumes without a quota or a price"
    [warning] = (await shop.ask("GET", "customers/acme"))["warnings"]
    assert warning.startswith(f"{says}: run `better-compute customers set acme --quota disk=SIZE` or")
    assert (await shop.ask("GET", "account", who="acme"))["warnings"] == []
    assert (await shop.ask("POST", "customers", {"name": "no-token"}))["warnings"]
    finding = await shop.doctor(check_limits)
    assert (finding.level, finding.sentence, "1 more" in finding.cure) == (Level.WARNING, says, True)
    assert (await shop.ask("PATCH", "customers/acme", {"quotas": {"disk_bytes": GIB}}))["warnings"] == []
    assert "zeta" in (await shop.doctor(check_limits)).sentence
    await shop.ask("PATCH", "prices", {"volume_gib": "0"})
    assert (await shop.doctor(check_limits)).level is Level.OK


@pytest.mark.parametrize(
    ("quotas", "limits", "plan", "prices", "fixes"),
    [
        ({}, {}, {}, [], []),
        ({"snapshots": None, "backups": None}, {}, {}, [], ["--snapshot-gib", "--backup-gib"]),
        ({"networks": None, "ports": None}, {}, {}, ["port"], ["--private-network"]),
        ({"floating": None}, {}, {}, [], ["--address", "--ipv6-prefix"]),
        ({"floating": None, "addresses": 4}, {}, {}, ["ipv6_prefix"], []),
        ({"disk_bytes": None}, {}, {"monthly": None}, ["volume_gib"], ["plans set small"]),
        ({}, {}, {"traffic_bytes": GIB}, [], ["--traffic-tb"]),
        ({}, {}, {"traffic_bytes": GIB, "throttle_bits_per_second": 10**6}, [], []),
        ({}, {}, {"backup_plan": "nightly"}, [], ["--backup-gib"]),
        ({"gpus": None}, {}, {}, [], ["--gpu PRICE", "gpus=N"]),
        ({"gpus": None}, {"ahead_ms": 0, "length_ms": None}, {}, ["gpu:*"], []),
        ({"gpus": 2, "disk_bytes": None}, {}, {}, ["volume_gib"], ["disk=SIZE"]),
        ({"gpus": 2}, {"ahead_ms": None, "length_ms": None}, {}, [], ["--book-ahead", "--book-length"]),
        ({"gpus": 2}, {}, {"gpus": 4}, [], ["--book-ahead 0"]),
        ({"gpus": 2}, {"ahead_ms": 31 * DAY_MS}, {"gpus": 4}, [], []),
    ],
)
def test_each_loophole_names_the_command_that_closes_it(quotas, limits, plan, prices, fixes):
    quotas = {**DEFAULTS, "disk_bytes": GIB, **quotas}
    terms = loopholes.Terms(customer="acme", plans=["small"], quotas=quotas, booking_limits=limits)
    on_sale = [Plan(name="small", **{"monthly": 5, **plan})]
    found = loopholes.find(terms, on_sale=on_sale, prices=dict.fromkeys(prices, 0))
    assert [fix in one.fix for fix, one in zip(fixes, found, strict=True)] == [True] * len(fixes)


async def test_a_name_that_is_added_again_sees_nothing_of_the_former_customer(shop):
    await shop.add_token("laptop", who="zeta")
    await shop.ask("DELETE", "customers/zeta")
    await shop.ask("POST", "customers", {"name": "zeta"})
    await shop.add_token("new", owner="zeta", self_service=True)
    assert [one["name"] for one in await shop.ask("GET", "api-tokens", who="new")] == ["new"]
    assert "not-found" in await shop.refused("GET", "api-tokens/laptop", who="new")

    await shop.order("never-billed", runs=False)
    await shop.ask("DELETE", "instances/never-billed")
    await shop.obeys()
    await shop.ask("DELETE", "customers/acme")
    assert "was removed" in await shop.refused("POST", "customers", {"name": "acme"})


async def test_an_image_for_a_removed_customer_or_a_name_in_other_case_is_refused(shop):
    image = {"name": "own", "url": "https://i.invalid/own", "sha256": "0" * 64, "format": "raw"}
    assert "write acme" in await shop.refused("POST", "images", image | {"owner": "Acme"})
    await shop.ask("POST", "ledger/credits", {"owner": "zeta", "amount": "1", "why": "welcome"})
    await shop.ask("DELETE", "customers/zeta")
    assert "was removed" in await shop.refused("POST", "images", image | {"owner": "zeta"})
    await shop.ask("POST", "images", image | {"owner": "Team"})
    assert "write Team" in await shop.refused("POST", "customers", {"name": "team"})


async def test_a_customers_backup_replaces_an_older_one_although_its_instance_restarts(shop):
    await shop.allow(backups=1)
    key = await shop.order("web")
    await shop.ask("POST", "instances/web/backup", who="acme")
    await shop.work()
    [first] = await images.backups(shop.database, key)
    await shop.ask("POST", "instances", {"name": "clone", "image": first.name, "plan": "small"}, who="acme")
    await shop.ask("POST", "instances/web/backup", {"keep": 1}, who="acme")
    await shop.work()
    [second] = await images.backups(shop.database, key)
    assert second.name != first.name
    assert any(first.url.removeprefix("backup:") in name for name in shop.shelf.files), "the clone still needs it"

    await shop.allow(backups=0)
    assert "quota backups" in await shop.refused("POST", "instances/web/backup", {"keep": 1}, who="acme")
    await shop.ask("POST", "instances/web/backup", {"keep": 1})


async def test_an_instance_that_is_stopped_before_its_first_start_is_billed(shop):
    key = await shop.order("parked", runs=False)
    await shop.ask("POST", "instances/parked/stop", who="acme")
    entry = (await instances.get(shop.database, key)).entry
    ids = {name: getattr(entry, name) for name in ("instance_id", "allocation_id", "changed_at_ms", "state")}
    await shop.signs("h1", messages.InstanceStatus(**ids, made=False), at_ms=shop.now_ms, room=host_room())
    await shop.turn_to(at(1, 10))
    assert await shop.costs() == {("parked", "instance"): Decimal("0.08")}


async def test_a_backup_by_staff_counts_unless_it_is_made_over_quota(shop):
    await shop.order("web")
    for over_quota, quota in ((True, 0), (False, 1), (True, 1)):
        await shop.allow(backups=quota)
        await shop.ask("POST", "instances/web/backup", {"over_quota": over_quota})
        assert (await shop.ask("GET", "customers/acme"))["held"]["backups"] == quota
        await shop.work()
        assert (await shop.ask("GET", "customers/acme"))["held"]["backups"] == quota
        for who in ("admin", "acme"):
            assert "quota backups" in await shop.refused("POST", "instances/web/backup", who=who)
    transfer = ("POST", "instances/web/transfer", {"owner": "zeta", "with_backups": True})
    assert "quota backups of zeta" in await shop.refused(*transfer)
    await shop.allow("zeta", backups=1)
    assert len((await shop.ask(*transfer))["backups_given"]) == 3
    assert (await shop.ask("GET", "customers/zeta"))["held"]["backups"] == 1
