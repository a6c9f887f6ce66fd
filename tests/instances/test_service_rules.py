"""The services enforce the rules of a request themselves, so that no API can skip one."""

from dataclasses import fields, replace

import pytest

from bettercompute.api import self_service
from bettercompute.delivery import selectors
from bettercompute.errors import Refused
from bettercompute.models.instances import SettingsRequest
from bettercompute.services.instances import creation, lifecycle, lookup, rights
from bettercompute.services.instances.creation import Placing
from bettercompute.services.instances.editing import Asker
from bettercompute.services.instances.sales import Order
from bettercompute.services.network import address_changes
from bettercompute.store import backup_plans
from bettercompute.vms.changes import Settings
from bettercompute.vms.guest.guest_options import OPTIONS, GuestOptions
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures
ORDER = {"name": "new", "image": "demo", "settings": Settings(), "placing": Placing(), "order": Order(plan="small")}


async def call(shop, function, asker, *arguments, **options):
    return await shop.database.retrying(lambda transaction: function(asker, transaction, *arguments, **options))


async def refusal(*arguments, **options):
    with pytest.raises(Refused) as raised:
        await call(*arguments, **options)
    return f"{raised.value.code}: {raised.value.problem}"


async def test_a_customer_orders_and_changes_only_what_it_may(shop):
    acme = Asker(context=shop.context, name="acme", owner="acme")
    for field, more in {
        "disk_iops": {"settings": Settings(disk_iops=0)},
        "node_id": {"placing": Placing(node_id="h1")},
        "reference": {"order": Order(plan="small", reference="7")},
        "addresses": {"chosen_addresses": ["192.0.2.7"]},
        "owner": {"owner": "zeta"},
    }.items():
        said = await refusal(shop, creation.create, acme, **ORDER | more)
        assert said == f"provider-only: only support may give {field}"
    assert "needs a plan" in await refusal(shop, creation.create, acme, **ORDER | {"order": Order()})
    with pytest.raises(Refused, match="may give over_quota"):
        replace(acme, over_quota=True)

    made = await call(shop, creation.create, acme, **ORDER)
    assert made.entry.owner == "acme"
    assert "give deny_out" in await refusal(shop, lifecycle.update, acme, made, Settings(deny_out=[]))
    assert "give backup_plan" in await refusal(shop, lifecycle.update, acme, made, Settings(), backup_plan="")
    assert "provider-only" in await refusal(shop, address_changes.change, acme, made, next_versions=[4])
    zeta = replace(acme, name="zeta", owner="zeta")
    assert (await refusal(shop, lifecycle.change, zeta, made, "delete")).startswith("not-found")


async def test_the_providers_orders_keep_to_scope_selector_restore_and_backup_plan(shop):
    staff = Asker(context=shop.context, name="staff")
    scoped = replace(staff, labels=selectors.parse("rack=9"))
    assert "no-free-capacity" in await refusal(shop, creation.create, scoped, **ORDER)
    on_h1 = ORDER | {"placing": Placing(node_id="h1")}
    assert "with rack=9 only, not for h1" in await refusal(shop, creation.create, scoped, **on_h1)
    by_column = ORDER | {"placing": Placing(selector=selectors.parse("tenant!=acme"))}
    assert "is a column" in await refusal(shop, creation.create, staff, **by_column)

    await shop.ask("POST", "backup-plans", {"name": "nightly"})
    made = await call(shop, creation.create, staff, **on_h1 | {"order": Order(backup_plan="nightly")})
    assert (await backup_plans.members(shop.database, [made.instance_id]))[made.instance_id].plan == "nightly"
    assert "not-found" in await refusal(shop, lifecycle.update, scoped, made, Settings(protected=True))
    await call(shop, lifecycle.update, staff, await lookup.find(shop.database, "new"), Settings(), backup_plan="none")
    assert not await backup_plans.members(shop.database, [made.instance_id])

    await shop.database.query("INSERT INTO restore_doubts (topic) VALUES ('bookings')")
    with_gpu = ORDER | {"name": "gpu", "order": Order(), "placing": Placing(gpus=1)}
    assert "may have forgotten bookings" in await refusal(shop, creation.create, staff, **with_gpu)
    assert "no-free-capacity" in await refusal(shop, creation.create, replace(staff, is_admin=True), **with_gpu)


def test_every_guest_option_has_its_rules():
    assert list(OPTIONS) == [field.name for field in fields(GuestOptions)]


@pytest.mark.parametrize("name", [field.name for field in fields(Settings)])
def test_the_service_and_the_api_allow_customers_the_same_settings(name):
    if name in self_service.FIELDS[SettingsRequest].split():
        rights.check_fields(Settings(**{name: 1}))
    else:
        with pytest.raises(Refused, match=name):
            rights.check_fields(Settings(**{name: 1}))
