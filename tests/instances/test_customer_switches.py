"""A customer switches its own delete protection, and the backups that its plan offers."""

from decimal import Decimal

from bettercompute.controllers.backup_plans import BackupPlansController
from bettercompute.store import backup_plans
from tests.instances.shop import api_context, at, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures


async def test_delete_protection_stops_only_the_customer_and_lifts_none_of_the_providers(shop):
    for name in ("web", "unpaid"):
        await shop.order(name, delete_protection=True)
    assert "has delete protection" in await shop.refused("DELETE", "instances/web", who="acme")
    await shop.ask("PATCH", "instances/web", {"protected": True})
    changed = await shop.ask("PATCH", "instances/web", {"delete_protection": False}, who="acme")
    assert (changed["delete_protection"], changed["protected"]) == (False, True)
    assert "is protected" in await shop.refused("DELETE", "instances/web", who="acme")
    await shop.ask("PATCH", "instances/web", {"protected": False})
    assert (await shop.ask("DELETE", "instances/web", who="acme"))["state"] == "deleting"
    await shop.add_token("shop", role="shop", customer_prefix="")
    assert (await shop.ask("DELETE", "instances/unpaid", who="shop"))["state"] == "deleting"


async def test_optional_backups_are_billed_exactly_while_the_instance_follows_them(shop):
    async def change(who="acme", **fields):
        changed = await shop.ask("PATCH", "instances/web", fields, who=who)
        await shop.obeys()
        return changed["backups"], changed["backup_plan"]

    for name in ("nightly", "own"):
        await shop.ask("POST", "backup-plans", {"name": name})
    await shop.order("web")
    assert "offers no backups" in await shop.refused("PATCH", "instances/web", {"backups": True}, who="acme")
    assert "does not offer" in await shop.refused("PATCH", "plans/small", {"backups_monthly": "31"})
    await shop.ask("PATCH", "plans/small", {"optional_backup_plan": "nightly", "backups_monthly": "31"})
    assert "offers the backup plan" in await shop.refused("DELETE", "backup-plans/nightly")

    assert await change(plan="small", backups=True) == (True, "nightly")
    await shop.turn_to(at(3))
    larger = {"plan": "large", "restart": True}
    assert "switch them off too" in await shop.refused("PATCH", "instances/web", larger, who="acme")
    assert await change(backups=False) == (False, None)
    await shop.turn_to(at(5))
    assert await change(backups=True) == (True, "nightly")
    await shop.turn_to(at(6))
    assert await change("admin", backup_plan="own") == (False, "own")
    assert "support has set" in await shop.refused("PATCH", "instances/web", {"backups": True}, who="acme")
    assert await change(backups=False) == (False, "own")
    await shop.turn_to(at(9))
    assert (await shop.costs())["web", "backup-plan"] == Decimal(3)


async def test_a_customer_who_switches_backups_off_is_told_and_then_loses_the_scheduled_ones(shop):
    async def night():
        await shop.turn_to((await backup_plans.members(shop.database, [web]))[web].due_at_ms)

    async def makers():
        return [one["created_by"] for one in (await shop.ask("GET", "images", backup_of=web))["items"]]

    await shop.ask("POST", "backup-plans", {"name": "nightly"})
    await shop.ask("PATCH", "plans/small", {"optional_backup_plan": "nightly", "backups_monthly": "31"})
    await shop.allow(backups=1)
    web, off = await shop.order("web", backups=True), {"backups": False, "delete_backups": True}
    await shop.ask("POST", "instances/web/backup", who="acme")
    await shop.work()
    single = await makers()
    await night()
    await BackupPlansController(shop.context).reconcile()
    assert "scheduled backup of instance web is running" in await shop.refused(
        "PATCH", "instances/web", off, who="acme"
    )
    await shop.work()
    assert await shop.refused("PATCH", "instances/web", {"backups": False}, who="acme") == (
        "conflict: leaving its backup plan deletes the scheduled backups of web (1 now): agree to delete them, or "
        "first remove them yourself"
    )
    assert "only when" in await shop.refused("PATCH", "instances/web", {"delete_backups": True}, who="acme")
    await shop.ask("PATCH", "instances/web", {"backups": False, "protected": True})
    await shop.ask("PATCH", "instances/web", {"backups": True}, who="acme")
    assert "which is protected" in await shop.refused("PATCH", "instances/web", off, who="acme")
    assert sorted(await makers()) == sorted([*single, "backup-plan/nightly"])

    await shop.ask("PATCH", "instances/web", {"protected": False})
    assert Decimal((await shop.ask("GET", "instances/web/quote", backups=False, who="acme"))["monthly_change"]) == -31
    assert (await shop.ask("PATCH", "instances/web", off, who="acme"))["backup_plan"] is None
    assert await makers() == single
    assert not await shop.database.query("SELECT FROM intervals WHERE kind = 'backup-plan' AND until IS NULL")
