"""A customer's machine inherits nothing from an old node, and no disk is written for a join that must fail."""

import pytest

from bettercompute.errors import Refused
from bettercompute.services.machines import confirmations
from bettercompute.store import machines, nodes
from tests.unit.controllers import rollout_bench
from tests.unit.controllers.tenant_rack import rack

__all__ = ["rack"]  # fixtures
MANAGED = {"tenant": "a", "with_bcd": True, "interrupt": True}


async def confirm(rack, **said):
    async with rack.database.transaction() as transaction:
        await confirmations.confirm(rack.context, transaction, ["m1"], asked_by="ben", secrets=rack.secrets, **said)


async def revoked(rack):
    return [row["node_id"] for row in await rack.database.query("SELECT node_id FROM nodes WHERE revoked_by <> ''")]


async def leave_offline_node(rack, node_id="m1"):
    await rack.connect(node_id, machine=rack.machines["m1"])
    await rack.disconnect(node_id)


@pytest.fixture
async def one_disk(rack):
    """A customer can get the machine without a wipe of its own."""
    rack.machines["m1"].disks.remove("large-1")
    await rack.assume_inspected()
    return rack


@pytest.mark.parametrize("node_id", ["m1", "installed-by-hand"])
async def test_a_confirmed_rental_revokes_our_node_on_the_machine(rack, node_id):
    await leave_offline_node(rack, node_id)
    await confirm(rack, tenant="a", dry_run=True)
    assert await revoked(rack) == []
    await confirm(rack, tenant="a")
    assert await revoked(rack) == [node_id]


@pytest.mark.parametrize(("tenant", "expected"), [("b", ["m1"]), ("a", []), ("", [])])
async def test_a_confirmation_revokes_a_customers_node_only_for_another_customer(rack, tenant, expected):
    await rack.do("deploy", "m1", **MANAGED)
    await machines.mark_unconfirmed(rack.database)
    await confirm(rack, tenant=tenant)
    assert await revoked(rack) == expected


async def test_a_confirmation_spares_our_own_machine_and_a_namesake_on_other_hardware(rack):
    await leave_offline_node(rack)
    await confirm(rack, own=True)
    await rack.database.query("UPDATE nodes SET hardware_claims = '{}' WHERE node_id = 'm1'")
    await confirm(rack, tenant="a")
    assert await revoked(rack) == []


async def test_a_deployment_forgets_the_node_of_the_machines_name_beside_a_connected_one(one_disk):
    rack = one_disk
    await leave_offline_node(rack)
    script_id = await rollout_bench.begin(rack.context, targets=rollout_bench.Targets(node_ids=["m1"]))
    await rack.connect("by-hand", machine=rack.machines["m1"])
    await rack.begin("deploy", "m1", **MANAGED)
    await rack.disconnect("by-hand")
    await rack.play()
    assert await rack.outcome() == ("deployed", "succeeded")
    assert (await nodes.get(rack.database, node_id="m1")).identity_generation == 1
    assert not await rack.database.query("SELECT FROM commands WHERE batch_id = $1", script_id)


async def attach_pooled_disk(rack):
    async with rack.database.transaction() as transaction:
        await transaction.query("ALTER TABLE pool_attachments DROP CONSTRAINT pool_attachments_disk_id_fkey")
        await transaction.query(
            "INSERT INTO pool_attachments (ceph_user, disk_id, allocation_id, node_id, address) "
            "VALUES ('u', 'd', 'a', 'm1', '')"
        )


async def test_a_managed_server_is_not_planned_while_its_old_node_cannot_be_forgotten(one_disk):
    await leave_offline_node(one_disk)
    await attach_pooled_disk(one_disk)
    with pytest.raises(Refused, match=r"cannot-join: m1: .*storage pool.*capacity lost m1"):
        await one_disk.begin("deploy", "m1", **MANAGED)
    await one_disk.database.query("UPDATE pool_attachments SET released = true")
    await one_disk.do("deploy", "m1", **MANAGED)
    assert await one_disk.outcome() == ("deployed", "succeeded")


@pytest.mark.parametrize("asked", [{"tenant": "a"}, {}])
async def test_a_pooled_disk_does_not_hinder_a_deployment_that_needs_no_forgetting(one_disk, asked):
    await leave_offline_node(one_disk)
    await attach_pooled_disk(one_disk)
    await one_disk.do("deploy", "m1", interrupt=True, **asked)
    assert await one_disk.outcome() == ("deployed", "succeeded")
