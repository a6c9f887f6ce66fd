"""Every table of the database says what a recovery, an address change and a transfer do with its rows about a VM.

A new table fails the first test until it is in one of the four lists. `test_attachments.py` does the same for the
spec's fields, and plays migrations, which keep a VM's id, customer and own IP addresses. A host keeps everything
by allocation: a recovery leaves that to `NAME-old`, and a transfer does not touch it.
"""

import re
from typing import NamedTuple

import pytest

from bettercompute.protocol import capabilities
from bettercompute.store import instances, nodes
from bettercompute.vms.attachments import KINDS
from tests.instances.shop import CLAIMS, api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures

FOLLOWS = "follows"
UNNAMED = "ends, as the manual says: the request has no dry run"


class Table(NamedTuple):
    """A table whose answers are played. Any other answer than the two above is a text of the dry run's losses."""

    rows: str
    """Finds the rows of `t` that serve the instance `i` as it is now."""
    recovery: str
    address_change: str
    transfer: str


ITS_ID = "t.instance_id = i.instance_id"
ITS_LEASES = "(SELECT address FROM addresses WHERE instance_id = i.instance_id)"
PLAYED = {
    "allocations": Table("t.allocation_id = i.allocation_id AND t.state = 'active'", FOLLOWS, FOLLOWS, FOLLOWS),
    "addresses": Table(ITS_ID, FOLLOWS, FOLLOWS, FOLLOWS),
    "address_uses": Table(
        f"{ITS_ID} AND t.owner = i.owner AND t.until IS NULL AND t.prefix IN {ITS_LEASES}", FOLLOWS, FOLLOWS, FOLLOWS
    ),
    "address_blocks": Table(f"t.prefix IN {ITS_LEASES}", FOLLOWS, UNNAMED, FOLLOWS),
    "address_block_carriers": Table("t.allocation_id = i.allocation_id", FOLLOWS, FOLLOWS, FOLLOWS),
    "reverse_names": Table(
        f"t.holder_id = i.instance_id AND t.owner = i.owner AND t.prefix IN {ITS_LEASES}",
        FOLLOWS,
        UNNAMED,
        "the reverse DNS name mail.acme.example of 203.0.113.8",
    ),
    "images": Table("t.backup_of = i.instance_id AND t.owner = i.owner", FOLLOWS, FOLLOWS, "its backups (1)"),
    "backups": Table(
        "t.image IN (SELECT name FROM images WHERE backup_of = i.instance_id AND owner = i.owner)",
        FOLLOWS,
        FOLLOWS,
        "its backups (1)",
    ),
    "planned_instances": Table(ITS_ID, FOLLOWS, FOLLOWS, FOLLOWS),
    "firewall_members": Table(f"{ITS_ID} AND t.owner = i.owner", FOLLOWS, FOLLOWS, "the outbound rules"),
    "firewall_references": Table(f"{ITS_ID} AND t.owner = i.owner", FOLLOWS, FOLLOWS, "rule tcp/22@firewall:admins"),
    "secrets": Table("strpos(t.name, i.instance_id) > 0", FOLLOWS, FOLLOWS, "its user data"),
    "intervals": Table(
        "t.resource_id = i.instance_id AND t.owner = i.owner AND t.kind = 'instance' AND t.until IS NULL",
        FOLLOWS,
        FOLLOWS,
        FOLLOWS,
    ),
}
OF_A_KIND = {
    "pool": "pool_disks pool_attachments pool_snapshots",
    "volumes": "volume_labels",
    "GPUs": "allocation_devices bookings clusters",
    "private NICs": "private_networks private_members private_claims private_hosts reserved_addresses routers",
    "floating addresses": "floating_addresses",
    "MAC addresses": "mac_addresses",
    "firewalls": "firewalls",
    "saved keys": "ssh_keys",
    "spread group": "spread_groups",
}
"""These follow a kind of attachment, whose answers are played with it."""
NOT_PLAYED = {
    "instances": "The row keeps its id through all three, and has the spec.",
    "usage instance_samples audit_log transfers": "History by id, of which a new customer reads only its own part.",
    "traffic_terms traffic_resets": "Each row names the customer of its time, and the counter goes with the order.",
    "nat_uses traffic traffic_notices ledger_lines ledger_totals ledger_doubts": "History by the customer of the time.",
    "past_covers unmarked_orders": "The same. What an order covers now is in the spec.",
    "outages": "The same. A transfer ends an open one and begins the new customer's, and a recovery ends it.",
    "outbox node_events idempotency_keys": "History that nothing reads as the VM's present state.",
    "workflows store_files": "A running backup or migration refuses a recovery and a transfer. Ended ones are history.",
    "commands command_output tunnels": "They end with their host's session. A transfer ends the tunnels.",
    "node_specs node_status": "The host's spec and report are made again from the instances.",
    "host_checks": "It names only a test VM, which no customer has, and which is deleted when the check ends.",
    "backup_expiries": "A row acts only once its VM is deleted. A transfer out of a terminated account removes it.",
}
NOT_ABOUT_A_VM = """
    api_sessions api_tokens approval_batches approver_sets arrival_key backup_lineage backup_plans block_announcers
    bmc_commands bmc_password_numbers bmc_password_searches capacity controller_runs customers database_identity
    dispatch_pauses erasures firewall_news firewall_updates follower_overrides identity_allowance image_builds
    image_copies installation inventory_hashes inventory_sections join_token_uses join_tokens leases ledger_state
    lost_tail machines networks node_certs node_conditions node_event_gaps node_labels node_sessions nodes
    openstack_region outbox_publisher plans pool_fences pool_hosts pool_probes pools port_profiles port_ranges
    price_lists private_news release_pieces releases replay_cache restore_doubts rollbacks rollouts schema_migrations
    sign_in_links site_titles stamp_generation stamps stores tenant_disks trust_bundles trust_keys uptime users webhooks
    schema_migrations_lock rollout_hosts_beside
"""
NAMES_A_VM = re.compile(r"(instance|allocation|holder|resource)_ids?$|backup_of")


async def test_every_table_has_one_decision(shop):
    columns = await shop.database.query(
        "SELECT relname::text, attname::text FROM pg_class c JOIN pg_attribute ON attrelid = c.oid"
        " WHERE relnamespace = current_schema()::regnamespace AND relkind IN ('r', 'p') AND NOT relispartition"
    )
    decided = " ".join([*PLAYED, *OF_A_KIND.values(), *NOT_PLAYED, NOT_ABOUT_A_VM]).split()
    assert sorted(decided) == sorted({table for table, _ in columns})
    assert not {table for table, column in columns if NAMES_A_VM.search(column)}.intersection(NOT_ABOUT_A_VM.split())
    assert OF_A_KIND.keys() <= KINDS.keys()


async def order_with_everything(shop):
    claims = (capabilities.INSTANCE_NULL_ROUTES, capabilities.INSTANCE_FIREWALL_SOURCES)
    wanted = capabilities.labels((*CLAIMS, *claims, capabilities.INSTANCE_ADDRESS_CHANGE))
    async with shop.database.transaction() as transaction:
        for node_id in ("h1", "h2"):
            await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, wanted=wanted)
    await shop.ask("POST", "networks", {"name": "public", "ranges": ["203.0.113.8/29"]})
    await shop.ask("POST", "plans", {"name": "public", "network": "public"})
    await shop.ask("POST", "backup-plans", {"name": "nightly"})
    await shop.ask("POST", "firewalls", {"name": "admins", "owner": "acme"})
    rules = [{"rule": "tcp/22@firewall:admins"}, {"rule": "out:tcp/25"}]
    await shop.ask("POST", "firewalls", {"name": "mail", "owner": "acme", "rules": rules})
    key = await shop.order("web", plan="public", firewalls=["mail"], user_data="eA==", backup_plan="nightly")
    await shop.ask("PUT", "reverse-dns/203.0.113.8", {"name": "mail.acme.example"})
    await shop.ask("POST", "address-blocks", {"address": "203.0.113.8", "reason": "attack"})
    await shop.obeys()
    await shop.ask("POST", "instances/web/backup", {"over_quota": True})
    await shop.work()
    return key


async def tables_with_rows(shop, key):
    query = "SELECT FROM {} t, instances i WHERE i.instance_id = $1 AND {}"
    return {name for name, table in PLAYED.items() if await shop.database.query(query.format(name, table.rows), key)}


@pytest.mark.parametrize(
    ("event", "verb", "body"),
    [
        ("recovery", "repair", {}),
        ("address_change", "change-address", {"next_versions": [4], "restart": True}),
        ("transfer", "transfer", {"owner": "zeta"}),
    ],
)
async def test_each_row_follows_or_the_dry_run_names_its_loss(shop, event, verb, body):
    key = await order_with_everything(shop)
    if event == "recovery":
        await shop.database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = 'h1'")
    before, foreseen = await instances.get(shop.database, key), None
    if event != "address_change":
        foreseen = (await shop.ask("POST", f"instances/web/{verb}", body | {"dry_run": True}))["loses"]
    assert (await instances.get(shop.database, key)).entry == before.entry
    assert await tables_with_rows(shop, key) == PLAYED.keys()

    assert (await shop.ask("POST", f"instances/web/{verb}", body)).get("loses") == foreseen
    await shop.obeys("h2" if event == "recovery" else "h1")
    answers = {name: getattr(table, event) for name, table in PLAYED.items()}
    assert await tables_with_rows(shop, key) == {name for name, answer in answers.items() if answer == FOLLOWS}
    for text in set(answers.values()) - {FOLLOWS, UNNAMED}:
        assert any(text in loss for loss in foreseen), text
