"""Cost grows with work, never with the fleet: no recurring statement reads a large table from end to end."""

from __future__ import annotations

import json
from typing import Any

import pytest

from bettercompute.store.database import DedicatedConnection
from bettercompute.store.statements import Statement, statements
from tests.tidy.small_tables import SMALL

pytestmark = pytest.mark.long

NODES = 100_000
COMMANDS = 1_000_000
# Read whole because somebody asks for the whole, with the reason. No reason excuses what a server runs by itself from
# reading history: test_recurring_statements.py measures that.
WHOLE = {
    "api_tokens.unsent_commands": "once, when an administrator revokes a token",
    "customers.set_region": "once, at the start of an API",
    "trust.bundle_at_last_join": "once, at a start with another trust domain",
    "recovery.mark_commands": "once, at a restore",
    "recovery.mark_doubts": "the same",
    "recovery.mark_hosts": "the same",
    "recovery.skip_unverified_reports": "the same",
    "lost_tail.offline_hosts": "the same",
    "lost_time.mark": "the same",
    "lost_tail.end_if_lossless": "only from a new timeline until it is confirmed",
    "lost_tail.reported_moves": "only from a new timeline until the hosts have reported",
    "lost_time.returned": "a list of all that the backup bills, only until an administrator confirms the ledger",
    "recovery.unaccounted_hosts": "only from a restore until an administrator confirms the addresses and changes",
    "instances.hosts_with_link": "only for a live migration that a restored database has forgotten",
    "instances.refused_reports": "only for a migration that was running at a restore, or until all hosts are in step",
    "instances.mentioning": "once for each pass of an import, to find the holder of a UUID or a MAC address",
    "instances.with_address": "only when somebody searches for an IP address, or the beginning of one",
    "instances.allocations": "the same, and only for a UUID that may follow from an allocation",
    "instance_views.in_use": "it stops at the first row",
    "capacity.roomiest": "a placement sorts the hosts, and reads only the first ones",
    "address_uses.port_ranges": "a placement with public ports weighs every host that has a range",
    "address_blocks.host_at": "once, where an administrator blocks an address that no instance has",
    "block_announcers.candidates": "only while an address is blocked",
    "sites.known": "an order that names a site, or a change of a plan, looks at the hosts' sites",
    "capacity.one_without": "only for a new network or an account's first group in OpenStack's API",
    "capacity.node_ids": "a preview or a refusal has a reason for every node",
    "instances.mark_out_of_step": "once, when an instance that hosts have contested is gone",
    "rollout_watch.down_together": "once, when drained hosts fail after their turn",
    "outages.list": "a month's report looks for offline hosts, and names the instance of each outage",
    "capacity_gpus.rooms": "doctor's check of all hosts, which a worker also runs once a minute",
    "doctor.hosts_away": "the same",
    "doctor.hosts_without_room": "the same",
    "doctor.hosts_of_instances": "the same",
    "doctor.hosts_of_reasons": "the same",
    "doctor.hosts_of_switches": "the same",
    "doctor.failed_workflows": "the same",
    "doctor.drains_stuck": "the same",
    "instances.with_marker": "the same",
    "doctor.instances_left_over": "the same",
    "doctor.bookings_rolled_back": "an operator's check of all clusters",
    "volumes.delete_stale_labels": "the scan after a restore",
    "doctor.processes": "PostgreSQL's own list of databases, which is short",
    "leases.connections_max": "the same, and its list of roles",
    "fleet_metrics.instances": "one worker counts them for the metrics",
    "fleet_metrics.machines": "the same",
    "machines.mark_unconfirmed": "at a restore, and for machines that are added just after it",
    "bmc_passwords.begin_searches": "the same",
    "machines.half_written": "an operator's check of all machines",
    "bmcs.addresses": "once for a list that changes the address of a BMC",
    "port_profiles.users": "once, where an administrator deletes a profile",
    "customers.spellings": "once, where an administrator adds a customer",
    "customers.self_service_terms": "an operator's check of all customers",
    "covers.uninvoiced": "an operator's check of all that is billed",
    "ledger.set_currency": "it stops at the first line with an amount",
    "customers.drop_plan": "once, where an administrator removes a plan",
    "image_copies.review": "once an hour for each build that only instances name",
    "stores.contents": "an operator's overview, counted over all backups",
    "backup_plans.counts": "an operator's overview, counted over all instances",
    "bookings.span": "once for a report of all that was ever delivered",
    "overview.counts": "the console's front page; the API keeps the answer for a multiple of its cost",
    "overview.hosts": "the same",
    "overview.sold": "the same",
    "overview.troubles": "the same",
    "label_keys.of_machines": "only for a selector that names a column",
    "machines.deployed_beside": "once for the machines that start together",
    "machines.claimants": "once for a plan",
    "machines.occupants": "once for a plan, and once for the machines that start together",
    "doctor.not_told": "an operator's check of all connected nodes",
    "doctor.presence": "an operator's overview, counted over all nodes",
    "identities.reliance": "it reads the machines only when a site agent joins",
    "identities.boots_machines": "once, when a site agent joins again; it stops at the site's first machine",
    "nodes.state_counts": "an operator's overview, counted over all nodes",
    "nodes.with_digits": "once, where an operator names a node that there is not",
    "tokens.revoke_tpms": "once, when an operator registers the TPM of a named node",
    "trust.holders": "an operator's overview, counted over all nodes",
    "trust.connected_behind": "once, where an operator asks for a step of a rotation",
    "trust.returning_behind": "the same",
    "trust.signed_under": "the same",
    "trust.issued_before": "the same",
    "doctor.behind": "an operator's doctor, which looks for a node that usually there is not",
    "doctor.other_set": "the same",
    "trust.highest_held": "once, where a trust bundle is published",
    "approvers.highest_epoch": "once, where an approver set is proposed",
}
# The moment of row number i: a month of history.
AT = "compute_now() - i % 43200 * interval '1 minute'"
FLEET = f"""
INSERT INTO nodes (node_id, site, role, attestor, state)
  SELECT 'n' || i, 'site' || i % 10, 'node', 'join-token', 'connected' FROM generate_series(1, {NODES}) i;
INSERT INTO node_sessions (node_id, gateway_id, session_id, session_epoch, last_seen, connected_at, journal_id)
  SELECT 'n' || i, 'g' || i % 20, 's' || i, 1, compute_now(), compute_now(), 'j' FROM generate_series(1, {NODES}) i;
INSERT INTO node_certs (serial, node_id, identity_generation, csr_sha256, chain, not_before, not_after)
  SELECT to_hex(i), 'n' || i, 1, sha256(i::text::bytea), 'c', compute_now(), compute_now() + interval '1 day'
  FROM generate_series(1, {NODES}) i;
INSERT INTO node_labels (node_id, source, key, value)
  SELECT 'n' || i, 'system', 'bc.dev/cap.nvml', '1' FROM generate_series(1, {NODES}) i;
INSERT INTO inventory_sections (node_id, section, sha256, body, labelled_at)
  SELECT 'n' || i, 'cpu', sha256('x'), 'x', compute_now() FROM generate_series(1, {NODES}) i;
INSERT INTO commands (id, node_id, kind, lane, body, created_by, not_after, timeout_ms, state, finished_at)
  SELECT 'c' || i, 'n' || i % {NODES}, 'inventory.refresh', 1, 'b', 'ops', compute_now() + interval '1 day', 1,
         CASE WHEN i % 100 = 0 THEN 1 ELSE 5 END, CASE WHEN i % 100 = 0 THEN NULL ELSE {AT} END
  FROM generate_series(1, {COMMANDS}) i;
INSERT INTO outbox (id, type, payload, position, created_at)
  SELECT 'e' || i, 'node.joined', '{{}}', i, {AT} FROM generate_series(1, {NODES}) i;
INSERT INTO node_events (node_id, journal_id, seq, event_id, type, occurred_at, received_at, payload)
  SELECT 'n' || i, 'j', 1, 'e' || i, 'started', {AT}, {AT}, '' FROM generate_series(1, {NODES}) i;
INSERT INTO node_event_gaps (node_id, journal_id, first_seq, last_seq)
  SELECT 'n' || i, 'j', 2, 3 FROM generate_series(1, {NODES}) i;
INSERT INTO node_conditions (node_id, type, source, status)
  SELECT 'n' || i, 'HostClockOff', 'daemon', CASE WHEN i % 100 = 0 THEN 'true' ELSE 'false' END
  FROM generate_series(1, {NODES}) i;
INSERT INTO node_status (node_id, report, judged_at)
  SELECT 'n' || i, 'x', compute_now() FROM generate_series(1, {NODES}) i;
INSERT INTO node_specs (node_id, generation, body, spec_sha256, changed, issued_by)
  SELECT 'n' || i, 1, 'x', sha256('x'), '{{}}', 'ops' FROM generate_series(1, {NODES}) i;
INSERT INTO inventory_hashes (node_id, section, sha256)
  SELECT 'n' || i, 'cpu', sha256('x') FROM generate_series(1, {NODES}) i;
INSERT INTO command_output (command_id, output_offset, node_id, data)
  SELECT 'c' || i, 0, 'n' || i, 'x' FROM generate_series(1, {NODES}) i;
INSERT INTO join_tokens (token_id, secret_sha256, site, role, expires_at, created_by)
  SELECT 't' || i, sha256(i::text::bytea), 'site', 'node', compute_now(), 'ops' FROM generate_series(1, {NODES}) i;
INSERT INTO join_token_uses (token_id, csr_sha256, node_id, source)
  SELECT 't' || i, sha256('x'), 'n' || i, '10.0.0.1' FROM generate_series(1, {NODES}) i;
INSERT INTO approval_batches (batch_id, kind, scope_root, scope_size, not_after, trust_domain, asked_by, state,
                              decided_at)
  SELECT 'b' || i, 'node.reboot', sha256('x'), 1, compute_now(), 'bc', 'ops', 'approved', compute_now()
  FROM generate_series(1, {NODES}) i;
INSERT INTO audit_log (id, actor, action, target, outcome, at)
  SELECT 'a' || i, 'ops', 'command.run', 'batch/b' || i, 'done', {AT} FROM generate_series(1, {NODES}) i;
INSERT INTO idempotency_keys (principal, key, request_sha256, response)
  SELECT 'ops', 'k' || i, sha256('x'), '{{}}' FROM generate_series(1, {NODES}) i;
INSERT INTO tunnels (tunnel_id, node_id, opened_by, why, op, root, request, ended_at)
  SELECT 't' || i, 'n' || i, 'ops', '', 'exec', false, '{{}}',
         CASE WHEN i % 100 = 0 THEN NULL ELSE compute_now() END FROM generate_series(1, {NODES}) i;
INSERT INTO rollouts (rollout_id, type, at_once, failures_max, not_after, created_by, ended_at)
  SELECT 'r' || i, 'command', 1, 0, compute_now(), 'ops', CASE WHEN i % 1000 = 0 THEN NULL ELSE {AT} END
  FROM generate_series(1, {NODES}) i;
INSERT INTO workflows (workflow_id, type, subject, rollout_id, state)
  SELECT 'w' || i, 'command', 'n' || i, 'r' || i % 1000 + 1, CASE WHEN i % 100 = 0 THEN 'running' ELSE 'waiting' END
  FROM generate_series(1, {NODES}) i;
INSERT INTO rollout_hosts_beside
  SELECT 'r' || i % 1000 + 1, 'n' || i, 'agent' || i, '[]' FROM generate_series(1, {NODES}) i;
INSERT INTO follower_overrides
  SELECT 'r' || i % 1000 + 1, 'n' || i, 'daemon', '', 'x' FROM generate_series(1, {NODES}) i;
INSERT INTO stamps (number, stamp, made_at, made_by, is_last)
  SELECT i, sha256(i::text::bytea), compute_now(), 'p', false FROM generate_series(1, {NODES}) i;
INSERT INTO replay_cache (purpose, jti, expires_at)
  SELECT 'renew-pop', 'r' || i, compute_now() FROM generate_series(1, {NODES}) i;
INSERT INTO capacity (node_id, enabled, vcpu_factor, keep_memory_bytes, keep_disk_bytes, marked, free_memory_hint,
                      link_mtu)
  SELECT 'n' || i, true, 4, 0, 0, i % 1000 = 0, i, 1500 FROM generate_series(1, {NODES}) i;
INSERT INTO host_checks (node_id, check_id, asked_by, expires_at)
  SELECT node_id, 'check-' || node_id, 'admin', compute_now() FROM capacity;
INSERT INTO bookings (booking_id, owner, starts_at, ends_at, gpus, state, created_by)
  SELECT 'b' || i, 'o' || i % 5000, compute_now() + ms(i * 60000::bigint), compute_now() + ms(i * 61000::bigint), 1,
         CASE WHEN i % 10 = 0 THEN 'booked' ELSE 'ended' END, 'ops' FROM generate_series(1, {NODES}) i;
INSERT INTO allocations (allocation_id, node_id, vcpus, memory_bytes, disk_bytes, booking_id, starts_at, ends_at, state,
                         ended_at)
  SELECT booking_id, 'n' || substr(booking_id, 2), 0, 0, 0, booking_id, starts_at, ends_at, state,
         CASE WHEN state = 'ended' THEN ends_at END FROM bookings;
INSERT INTO clusters (booking_id, name, owner, network_id, instance_ids, state)
  SELECT 'b' || i, 'c' || i, 'o' || i % 5000, 'p' || i, ARRAY['i' || i],
         CASE WHEN i % 1000 = 0 THEN 'creating' ELSE 'ready' END FROM generate_series(1, {NODES}) i;
INSERT INTO allocation_devices (allocation_id, node_id, device_id)
  SELECT allocation_id, node_id, 'gpu' FROM allocations;
INSERT INTO allocations (allocation_id, node_id, vcpus, memory_bytes, disk_bytes)
  SELECT 'a' || i, 'n' || i, 1, 1, 1 FROM generate_series(1, {NODES}) i;
INSERT INTO instances (instance_id, allocation_id, entry, name, owner, state, created_by)
  SELECT 'i' || i, 'a' || i, 'x', 'vm' || i, 'o' || i % 5000, 'running', 'ops' FROM generate_series(1, {NODES}) i;
INSERT INTO addresses (address, network, instance_id)
  SELECT '10.0.0.0'::inet + i, 'nat', 'i' || i FROM generate_series(1, {NODES}) i;
INSERT INTO private_networks (network_id, owner, name, range, number, created_by)
  SELECT 'p' || i, 'o' || i % 5000, 'net' || i, '10.0.0.0/24', i, 'ops' FROM generate_series(1, {NODES}) i;
INSERT INTO routers (router_id, owner, name, network_id, nat, title, labels)
  SELECT 'r' || network_id, owner, name, network_id, true, '', labels FROM private_networks;
INSERT INTO reserved_addresses (reservation_id, owner, network_id, address, firewalls, title, labels)
  SELECT 'a' || network_id, owner, network_id, '10.0.0.9', '{{}}', '', labels FROM private_networks;
INSERT INTO spread_groups (group_id, owner, name, title, soft)
  SELECT 'g' || i, 'o' || i % 5000, 'group' || i, '', false FROM generate_series(1, {NODES}) i;
INSERT INTO backup_expiries (instance_id, expires_at)
  SELECT 'i' || i, compute_now() + i * interval '1 minute' FROM generate_series(1, {NODES}) i;
INSERT INTO ssh_keys (key_id, owner, name, key_type, fingerprint, public_key)
  SELECT 'k' || i, 'o' || i % 5000, 'key' || i, 't', 'f', 'p' FROM generate_series(1, {NODES}) i;
INSERT INTO private_members SELECT 'p' || i, '10.0.0.1', 'i' || i FROM generate_series(1, {NODES}) i;
INSERT INTO firewalls (firewall_id, owner, name, description, rules, rule_descriptions, changed_at_ms)
  SELECT 'w' || i, 'o' || i % 5000, 'wall' || i, '', '{{}}', '{{}}', 1 FROM generate_series(1, {NODES}) i;
INSERT INTO firewall_members SELECT 'w' || i, 'i' || i, 'o' || i % 5000, 1 FROM generate_series(1, {NODES}) i;
INSERT INTO firewall_references SELECT 'i' || i, 'o' || i % 5000, 'wall' || i FROM generate_series(1, {NODES}) i;
INSERT INTO private_hosts SELECT 'p' || i, 'n' || i, 'x' FROM generate_series(1, {NODES}) i;
INSERT INTO floating_addresses (prefix, address_id, owner, name, network)
  SELECT ('11.0.0.0'::inet + i)::cidr, 'f' || i, 'o' || i % 5000, 'ip' || i, 'public'
    FROM generate_series(1, {NODES}) i;
INSERT INTO address_uses (prefix, port, allocation_id, instance_id, name, owner, node_id, until)
  SELECT ('11.0.0.0'::inet + i)::cidr, i % 2, 'a' || i, 'i' || i, 'vm', 'o' || i % 5000, 'n' || i,
         CASE WHEN i % 3 = 0 THEN now() END FROM generate_series(1, {NODES}) i;
INSERT INTO nat_uses (allocation_id, lease_ms, prefix, is_host_address, first_port, last_port, instance_id, name, owner,
                      node_id, since, until)
  SELECT allocation_id, 1, prefix, use_id % 100 > 0, 1024, 1535, instance_id, name, owner, node_id, since, until
    FROM address_uses;
INSERT INTO reverse_names SELECT host(prefix)::inet, prefix, address_id, owner, 'a.example' FROM floating_addresses;
INSERT INTO mac_addresses SELECT prefix, address_id, 'n1' FROM floating_addresses;
INSERT INTO port_ranges SELECT 'n' || i, '12.0.0.0'::inet + i, 20000, 29999 FROM generate_series(1, {NODES}) i;
INSERT INTO usage SELECT 'a' || i, current_date - i % 400, 'i' || i, 1, 1, 1, 1 FROM generate_series(1, {NODES}) i;
INSERT INTO instance_samples SELECT compute_now(), 1, 1, 1, 1, 1, 1, 0, instance_id FROM instances;
INSERT INTO outages SELECT instance_id, instance_id, owner, '', 'n1', 'failover', now(), now() FROM instances;
INSERT INTO transfers (instance_id, former_owner, day) SELECT instance_id, owner, current_date FROM instances;
INSERT INTO images (name, owner, url, sha256, format, firmware, created_by, backup_of)
  SELECT 'm' || i, 'o' || i % 5000, 'u', sha256('x'), 'raw', 'bios', 'ops', 'i' || i FROM generate_series(1, {NODES}) i;
INSERT INTO machines (name, site, mac_address, ramdisk_id, created_by)
  SELECT 'n' || i, 'site' || i % 10, to_hex(i), 'm-' || i, 'ops' FROM generate_series(1, {NODES}) i;
INSERT INTO erasures SELECT 'c' || i, 'n' || i, 'm-' || i, 'ops', compute_now(), compute_now(), 'x', 'x'
  FROM generate_series(1, {NODES}) i;
INSERT INTO bmc_password_numbers SELECT name, 8 FROM machines;
INSERT INTO bmc_password_searches SELECT name, 1, 16 FROM machines;
INSERT INTO tenant_disks SELECT 's' || i, '', 1, 'n' || i, 'acme' FROM generate_series(1, {NODES}) i;
INSERT INTO stores (name, kind, url, login, region, recovery_key, conditional)
  SELECT 's' || i, 's3', 'u', 'l', 'r', 'k', true FROM generate_series(0, 9) i;
INSERT INTO backup_plans (name, store, minute, zone, spread_ms, keep_daily, keep_weekly, keep_monthly, verify_every_ms,
                          bits_per_second)
  SELECT 'p' || i, 's0', 0, 'UTC', 0, 7, 0, 0, 0, 0 FROM generate_series(0, 49) i;
INSERT INTO planned_instances (instance_id, plan, due_at, try_at, workflow_id)
  SELECT 'i' || i, 'p' || i % 50, compute_now() + ms(i * 800), compute_now() + ms(i * 800),
         CASE WHEN i % 100 = 0 THEN 'v' || i END FROM generate_series(1, {NODES}) i;
INSERT INTO backups (backup_id, store, parent_id, image, node_id, workflow_id, command_id, asked, result, confirmed_at)
  SELECT 'b' || i, 's' || i % 10, CASE WHEN i % 30 <> 1 THEN 'b' || i - 1 END, CASE WHEN i % 10 <> 0 THEN 'm' || i END,
         'n' || i, 'v' || i, 'c' || i, 'x', CASE WHEN i % 1000 = 0 THEN '' ELSE 'x' END::bytea,
         CASE WHEN i % 1000 <> 0 THEN compute_now() END
  FROM generate_series(1, {NODES}) i;
INSERT INTO store_files (name, workflow_id, command_id, image)
  SELECT 'f' || i, 'v' || i, 'c' || i, 'm' || i FROM generate_series(1, {NODES}) i;
INSERT INTO workflows (workflow_id, type, subject, state, ended_at)
  SELECT 'v' || i, 'backup', 'instance/i' || i, 'succeeded', {AT} FROM generate_series(1, {NODES}) i;
INSERT INTO customers (name, state_by, plans, quotas, unsettled)
  SELECT 'o' || i, 'ops', '{{small}}', '{{}}', i % 10000 = 0 FROM generate_series(1, {NODES}) i;
INSERT INTO intervals (resource_id, owner, name, kind, item, plan_version, until, settled)
  SELECT instance_id, owner, name, 'instance', 'plan' || abs(hashtext(name)) % 20, 1 + abs(hashtext(owner)) % 3,
         CASE WHEN settled THEN compute_now() END, settled
  FROM instances, unnest('{{true,false}}'::boolean[]) settled;
INSERT INTO traffic
  SELECT interval_id, date_trunc('month', current_date - interval_id::integer % 400), since, owner, '{{1}}'
  FROM intervals;
INSERT INTO traffic_terms (instance_id, owner, day, first_month, reset_day, extra_bytes)
  SELECT instance_id, owner, current_date, current_date, 1, 0 FROM instances;
INSERT INTO traffic_resets SELECT instance_id, 'r', owner, current_date, 0, 0 FROM instances;
INSERT INTO traffic_notices SELECT month, owner, interval_id::text, 80 FROM traffic;
INSERT INTO ledger_lines (day, line_id, resource_id, owner, name, reference, month, kind, item, plan_version, vcpus,
                          memory_bytes, disk_bytes, per, quantity, amount, covered)
  SELECT day, uuid_send(gen_random_uuid()), instance_id, 'o' || abs(hashtext(instance_id)) % 5000, '', '', day,
         'instance', '', 0, 1, 1, 1, '', 1, 1, false FROM usage;
INSERT INTO past_covers (instance_id, owner, reference, licences, backups, until)
  SELECT instance_id, owner, name, '{{}}', 0, compute_now() FROM instances;
INSERT INTO unmarked_orders (subject, entry) SELECT 'instance/' || instance_id, entry FROM instances;
INSERT INTO ledger_totals SELECT date_trunc('month', day), resource_id, line_id, kind, 1, 1 FROM ledger_lines;
INSERT INTO ledger_doubts (resource_id, since, kind, owner, name, node_id, accepted_on)
  SELECT instance_id, compute_now(), 'instance', '', '', 'n1', day FROM usage;
INSERT INTO pools (name, ceph_pool, agents, size_bytes, seal_to, created_by)
  SELECT 'p' || i, 'p' || i, '{{}}', 1, '', 'ops' FROM generate_series(0, 99) i;
INSERT INTO pool_disks (disk_id, pool, size_bytes, owner, instance_id, volume_id, volume_name, serial, due_at)
  SELECT 'd' || i, 'p' || i % 100, 1, 'o' || i % 5000, 'i' || i, 'v' || i,
         CASE WHEN i % 10 = 0 THEN 'v' || i ELSE '' END, 1, CASE WHEN i % 100 = 0 THEN compute_now() END
  FROM generate_series(1, {NODES}) i;
INSERT INTO volume_labels SELECT volume_id, '', '{{}}' FROM pool_disks;
INSERT INTO pool_attachments (ceph_user, disk_id, allocation_id, node_id, address)
  SELECT 'u' || i, 'd' || i, 'a' || i, 'n' || i, '' FROM generate_series(1, {NODES}) i;
INSERT INTO pool_snapshots (disk_id, name, serial) SELECT disk_id, 's', 1 FROM pool_disks;
INSERT INTO pool_fences (pool, node_id, number, address, state)
  SELECT 'p' || i % 100, 'n' || i, i, '', CASE WHEN i % 10000 = 0 THEN 'fenced' ELSE 'lifted' END
  FROM generate_series(1, {NODES}) i;
"""


@pytest.fixture(scope="module")
def fleet_dsn(postgres_server):
    """A database with a large fleet, filled once."""
    address = postgres_server.create_database()
    yield address
    postgres_server.drop_database(address)


@pytest.fixture
async def fleet(fleet_dsn):
    connection = await DedicatedConnection.open(fleet_dsn, application_name="tests")
    [filled] = await connection.query("SELECT EXISTS (SELECT FROM nodes) AS filled")
    if not filled["filled"]:
        await connection.script(FLEET)
        await connection.script("ANALYZE")
    yield connection
    await connection.close()


@pytest.fixture
async def partial(fleet: DedicatedConnection) -> set[str]:
    """The indexes that hold only some of their table: reading all of one is what they are for."""
    rows = await fleet.query("SELECT indexrelid::regclass::text AS name FROM pg_index WHERE indpred IS NOT NULL")
    return {row["name"] for row in rows}


def whole_reads(plan: dict[str, Any], *, partial: set[str]) -> set[str]:
    """The large tables that a plan reads from end to end, or may, in the order of an index while it looks for a row."""
    found = {plan["Relation Name"]} if plan["Node Type"] == "Seq Scan" else set()
    if (
        plan["Node Type"] in {"Index Scan", "Index Only Scan"}
        and plan["Index Name"] not in partial
        and "Index Cond" not in plan
        and "Filter" in plan
    ):
        found = {plan["Relation Name"]}
    found -= SMALL.keys()
    return found.union(*(whole_reads(child, partial=partial) for child in plan.get("Plans", ())))


def rereads(plan: dict[str, Any]) -> bool:
    """Whether a plan reads a list of rows again for each row of another."""
    children = plan.get("Plans", ())
    inner = [child["Node Type"] for child in children if child["Parent Relationship"] == "Inner"]
    return ("Join Filter" in plan and inner in (["CTE Scan"], ["Function Scan"])) or any(map(rereads, children))


async def generic_plan(fleet: DedicatedConnection, statement: Statement) -> dict[str, Any]:
    """The plan for any values, which is what a prepared statement gets in the long run."""
    await fleet.script(f"SET plan_cache_mode = force_generic_plan; PREPARE explained AS {statement.sql}")
    values = ", ".join("NULL" for _ in statement.arguments)
    [row] = await fleet.query(f"EXPLAIN (FORMAT JSON) EXECUTE explained{f'({values})' if values else ''}")
    [explained] = json.loads(row["QUERY PLAN"])
    return explained["Plan"]


async def test_every_large_table_is_filled(fleet: DedicatedConnection) -> None:
    rows = await fleet.query(
        "SELECT c.relname AS name, c.reltuples AS rows FROM pg_class c"
        " WHERE c.relkind = 'r' AND c.relnamespace = 'public'::regnamespace"
    )
    assert {row["name"] for row in rows if row["rows"] < NODES} == SMALL.keys()


@pytest.mark.parametrize("statement", statements().values(), ids=lambda statement: statement.name)
async def test_no_large_table_is_read_whole(
    statement: Statement, fleet: DedicatedConnection, partial: set[str]
) -> None:
    if statement.sql.partition("*/")[2].strip().startswith(("LOCK", "ANALYZE", "SET TRANSACTION")):
        return
    plan = await generic_plan(fleet, statement)
    read = whole_reads(plan, partial=partial)
    assert (read != set()) == (statement.name in WHOLE), f"{read}\n{json.dumps(plan, indent=1)[:4000]}"


@pytest.mark.parametrize(
    "name",
    [
        "attestation.record_reports",
        "attestation.record_updates",
        "audit.assign",
        "delivery.dispatch",
        "delivery.store_command_facts",
        "inventory.mark_labelled",
        "outbox.assign",
        "specs.publish",
    ],
)
async def test_a_batch_is_not_compared_with_itself_row_by_row(name: str, fleet: DedicatedConnection) -> None:
    plan = await generic_plan(fleet, statements()[name])
    assert not rereads(plan), json.dumps(plan, indent=1)[:4000]
