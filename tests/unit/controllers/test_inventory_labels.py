"""Nodes get the labels of their inventory, whoever has stored it, and lose those that are not true any more."""

from bettercompute.controllers.inventory_labels import InventoryLabelsController
from bettercompute.protocol import messages
from bettercompute.store import inventory, nodes
from bettercompute.store.inventory import NewSection
from bettercompute.store.nodes import JoinedNode


async def store(database, section, message):
    new = NewSection(
        node_id="n1", section=section, sha256=b"x" * 32, body=message.SerializeToString(), collected_at_ms=None
    )
    await inventory.store_sections(database, [new])


async def labels(database):
    controller = InventoryLabelsController(database)
    while await controller.reconcile():
        pass
    return (await nodes.get(database, node_id="n1")).system_labels


async def test_labels_follow_the_inventory(database):
    async with database.transaction() as transaction:
        node = JoinedNode(node_id="n1", site="default", role="node", tenant_controlled=False, attestor="test")
        await nodes.insert_joined(transaction, node)
    await store(database, "cpu", messages.CpuInventory(online=8))
    await store(database, "gpus", messages.GpusInventory(gpus=[messages.Gpu(name="H100")]))
    await store(database, "disks", messages.DisksInventory())
    assert await labels(database) == {"bc.dev/cpus": "8", "bc.dev/gpu": "h100", "bc.dev/gpus": "1"}
    await store(database, "gpus", messages.GpusInventory())
    await store(database, "cpu", messages.CpuInventory(online=16))
    assert await labels(database) == {"bc.dev/cpus": "16"}
    assert await inventory.unlabelled(database, page_size=10) == []


async def test_a_section_that_never_arrives_holds_back_no_other_label(database):
    async with database.transaction() as transaction:
        node = JoinedNode(node_id="n1", site="default", role="node", tenant_controlled=False, attestor="test")
        await nodes.insert_joined(transaction, node)
    await inventory.record_hashes(database, {"n1": {"cpu": b"x" * 32, "gpus": b"y" * 32}})
    await store(database, "cpu", messages.CpuInventory(online=8))
    assert await inventory.disagreeing(database, node_id="n1") == ("gpus",)
    assert await labels(database) == {"bc.dev/cpus": "8"}
