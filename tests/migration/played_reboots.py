"""What a host's reboot, an earlier command and Ceph's status leave in the database."""

from bettercompute.store import pool_health
from tests.instances import played_pool


async def report(shop, degradation="", *, age_s=0, servers=("192.0.2.1", "192.0.2.2"), osds=(0, 0)):
    async with shop.database.transaction() as transaction:
        await pool_health.put(
            transaction,
            played_pool.POOL,
            server_addresses=servers,
            degradation=degradation,
            asked_at_ms=shop.now_ms - 1000 * age_s,
            up_osd_addresses=["192.0.2.1"] * osds[0] + ["192.0.2.2"] * osds[1],
        )
    await shop.database.query("UPDATE pools SET problem = '', due_at = compute_now() + interval '5 minutes'")


async def reboot(shop, node_id, boot_id):
    await shop.database.query("UPDATE node_sessions SET last_seen = compute_now() WHERE node_id = $1", node_id)
    await shop.database.query(
        "UPDATE node_sessions SET boot_id = $2, session_epoch = session_epoch + 1 WHERE node_id = $1", node_id, boot_id
    )


async def has_run(shop, node_id, kind, *, minutes_ago):
    """Record another command that ran in the first boot of h1."""
    await shop.database.query(
        "INSERT INTO commands (id, node_id, kind, lane, seq, body, created_by, not_after, timeout_ms, state,"
        " sent_boot_id, finished_at)"
        " VALUES ('other', $1, $2, 1, 1000, '', 'anna', compute_now(), 1, 5, 'h1', compute_now() - ms($3))",
        node_id,
        kind,
        minutes_ago * 60_000,
    )
