"""A VM that a restored database learns of gets the backups that it was sold with, and no host orders any."""

import pytest

from bettercompute.protocol import messages
from bettercompute.services.doctor.backups import check_unplanned
from bettercompute.store import instances
from tests.instances.made_up_hosts import host_room
from tests.instances.shop import api_context, at, context, folder, shop, store  # noqa: F401 - fixtures
from tests.instances.shop_restores import back_up, fail_over

# ruff: noqa: F811 - fixtures
OPTION = {"optional_backup_plan": "nightly", "backups_monthly": "1"}


@pytest.fixture(autouse=True)
async def backup_plans(shop):
    for name in ("nightly", "weekly"):
        await shop.ask("POST", "backup-plans", {"name": name})
    await shop.ask("PATCH", "plans/small", OPTION)


async def followed(shop):
    return (await shop.ask("GET", "instances/web"))["backup_plan"]


async def confirm(shop, *topics):
    for topic in topics:
        await shop.ask("POST", "recovery/confirm", {"topic": topic})


async def finding(shop):
    return (await shop.doctor(check_unplanned)).sentence


async def fail_over_to(shop, backup):
    """Lose the same changes by a new timeline, and stop waiting for the hosts."""
    await backup.restore(reporting=())
    await shop.database.query("DELETE FROM restore_doubts")
    await fail_over(shop.database)
    await confirm(shop, "hosts")


@pytest.mark.parametrize("lost", ["order", "change"])
async def test_a_vm_follows_the_version_that_is_entered_again(shop, lost):
    await shop.ask("POST", "plans", {"name": "basic", "backup_plan": "weekly"})
    if lost == "change":
        await shop.order("web", plan="basic")
    backup = await back_up(shop)
    await shop.turn_to(at(1, 5))
    terms = {"backup_plan": "nightly", "name": "pro"}
    await shop.ask("POST", "plans", terms)
    await (shop.order("web", plan="pro") if lost == "order" else shop.ask("PATCH", "instances/web", {"plan": "pro"}))
    await backup.restore()
    await shop.ask("POST", "plans", terms | {"as_version": 1})
    assert await followed(shop) == "nightly"


async def test_a_vm_follows_the_backup_plan_that_is_added_again(shop):
    backup = await back_up(shop)
    await shop.turn_to(at(1, 5))
    await shop.ask("POST", "backup-plans", {"name": "own"})
    await shop.order("web", backup_plan="own")
    await backup.restore()
    await shop.ask("POST", "backup-plans", {"name": "own"})
    assert await followed(shop) == "own"


async def test_a_host_that_returns_before_the_changes_are_confirmed_brings_its_backup_plans(shop):
    backup = await back_up(shop)
    await shop.turn_to(at(1, 5))
    await shop.order("web", backups=True)
    await fail_over_to(shop, backup)
    await backup.report("h1", "h2")
    assert await followed(shop) == "nightly"


@pytest.mark.parametrize("decision", [{}, {"waive": True}, None])
@pytest.mark.parametrize("is_version_lost", [False, True])
async def test_the_vm_of_a_later_host_gets_its_backups_from_an_admin(shop, decision, is_version_lost):
    backup = await back_up(shop)
    await shop.turn_to(at(1, 5))
    if is_version_lost:
        version = (await shop.ask("PATCH", "plans/small", {"hourly": "0.01"}))["version"]
    key = await shop.order("web", backups=True)
    await backup.restore(reporting=())
    await confirm(shop, "changes")
    await backup.report("h1", "h2")
    if is_version_lost:
        await shop.ask("PATCH", "plans/small", {"hourly": "0.01", "as_version": version})
    assert await followed(shop) is None, "only its host says that they were ordered"
    if decision is None:
        assert "web (nightly)" in await finding(shop)
        await shop.ask("PATCH", "instances/web", {"from_plan": ["backup_plan"]})
    else:
        await shop.ask("POST", "ledger/accept", {"resource_ids": [key], **decision})
    vm = await shop.ask("GET", "instances/web")
    assert (vm["backup_plan"], vm["backups"]) == ("nightly", True)
    assert "web" not in await finding(shop)


async def test_backups_that_were_switched_on_begin_when_they_are_billed(shop):
    key = await shop.order("web")
    backup = await back_up(shop)
    await shop.turn_to(at(1, 5))
    await shop.ask("PATCH", "instances/web", {"backups": True})
    await backup.restore(reporting=())
    await confirm(shop, "changes")
    await backup.report("h1", "h2")
    assert await followed(shop) is None
    await shop.ask("POST", "ledger/accept", {"resource_ids": [key]})
    assert await followed(shop) == "nightly"


@pytest.mark.parametrize("has_reported", [False, True])
async def test_after_a_failover_only_a_hosts_first_report_transfers_a_vm_or_stops_its_backups(shop, has_reported):
    key = await shop.order("web", backups=True, node_id="h1")
    backup = await back_up(shop)
    await fail_over_to(shop, backup)
    await shop.turn_to(at(1, 5))
    if has_reported:
        await backup.report("h1")
    spec = (await instances.get(shop.database, key)).entry
    for name in ("backups", "owner"):
        spec.changed_at_ms += 1
        spec.backups = False
        if name == "owner" or not has_reported:
            spec.owner, spec.transferred_at_ms = "zeta", spec.transferred_at_ms or spec.changed_at_ms
        ids = {"instance_id": key, "allocation_id": spec.allocation_id, "changed_at_ms": spec.changed_at_ms}
        status = messages.InstanceStatus(**ids, state=spec.state, made=True, spec=spec)
        await shop.signs("h1", status, at_ms=shop.now_ms + 1, room=host_room(), knows_assignments=True)
    expected = ("acme", "nightly") if has_reported else ("zeta", None)
    assert ((await shop.ask("GET", "instances/web"))["owner"], await followed(shop)) == expected
