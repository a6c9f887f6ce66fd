"""The storage pool `fast` for tests that play the hosts. They play its agent too, which is never wrong."""

from bettercompute.protocol import messages
from bettercompute.services.storage import reconciler, scan
from bettercompute.store import pool_disks
from tests.instances.made_up_hosts import add_node

POOL, AGENT = "fast", "s1"
_AS_AGENT = """
    WITH keys AS (UPDATE pool_attachments SET sealed_key = 'sealed' WHERE NOT released AND sealed_key = ''),
         released AS (DELETE FROM pool_attachments WHERE released),
         removed AS (DELETE FROM pool_disks WHERE deleted_at < compute_now() - interval '1 day' AND deleted)
    UPDATE pool_disks d
       SET image_id = '10ab', made_bytes = size_bytes, signed_serial = serial,
           deleted_at = CASE WHEN deleted AND disk_id NOT IN (SELECT disk_id FROM pool_attachments WHERE NOT released)
                             THEN coalesce(deleted_at, compute_now()) END
     WHERE signed_serial <> serial"""


async def add(shop, hosts):
    await add_node(shop.database, AGENT, claimed=(), role="storage")
    await shop.database.query(
        "INSERT INTO pools (name, ceph_pool, agents, size_bytes, seal_to, fsid, fullness, created_by, server_addresses)"
        " VALUES ($1, 'guests', ARRAY[$2], 1e13, '', 'cluster', 'ok', 'test', '{192.0.2.254}')",
        POOL,
        AGENT,
    )
    for number, node_id in enumerate(hosts, 1):
        await shop.ask("POST", f"capacity/{node_id}/pools", {"pool": POOL, "address": f"192.0.2.{number}"})


async def let_agent_work(shop):
    """Sign every change of a disk, and remove the deleted ones after their day."""
    await shop.database.query(_AS_AGENT)


def disks_of(entry):
    """Return what a host says about the disks of a spec that it has carried out."""
    disk_ids = [] if entry.state == messages.INSTANCE_STATE_DELETED else [disk.disk_id for disk in entry.pool.disks]
    return messages.InstancePoolStatus(filled_disk_ids=disk_ids, held_disk_ids=disk_ids) if entry.pool.name else None


async def records(shop):
    """Return the agent's records, which outlast the database."""
    await let_agent_work(shop)
    disk_ids = [row[0] for row in await shop.database.query("SELECT disk_id FROM pool_disks")]
    page = messages.StorageStatusResult()
    for disk in await pool_disks.get_many(shop.database, disk_ids):
        record = reconciler.desired_disk_state(
            disk, await pool_disks.attachments(shop.database, disk_ids=[disk.disk_id])
        )
        record.image_id, record.deleted_at_ms = disk.image_id, disk.deleted_at_ms or 0
        page.disks.append(record)
    return page


async def adopt(shop, page):
    """Do what `pools scan` does with the records."""
    async with shop.database.transaction() as transaction:
        await scan.adopt_page(transaction, POOL, page, agent=AGENT)
