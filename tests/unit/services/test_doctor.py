"""The doctor: what each check makes of its facts, and that its questions find what they are to find."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace

import pytest

from bettercompute.errors import Refused, Unavailable
from bettercompute.pki.quorum import NO_APPROVERS, ApproverSet
from bettercompute.protocol import messages
from bettercompute.services.doctor import database as database_checks
from bettercompute.services.doctor import dates, fleet, gateways, host, service, trust
from bettercompute.services.doctor.finding import Check, DiskSpace, DoctorContext, Finding, Level, ok
from bettercompute.services.doctor.service import CHECKS, DoctorService
from bettercompute.store import doctor, migrations
from bettercompute.store.database import Database
from bettercompute.store.doctor import NAMED_MAX, AffectedNode, GatewayHealth
from bettercompute.store.migrations import Applied, Migration, MigrationPhase, SchemaStatus
from bettercompute.store.sessions import SessionKey
from bettercompute.system import system_world
from tests.contract.gateway import seed
from tests.contract.gateway.seed import LEASE

DAY_MS = 86_400_000
# Away for a week, and for a minute too long: an expired certificate brings a node back for 72 hours.
TROUBLES = """
UPDATE nodes SET state = 'unreachable' WHERE node_id IN ('gone', 'back', 'clone', 'revoked');
UPDATE node_certs SET not_before = '2001-01-01', not_after = compute_now() - interval '7 days' WHERE node_id = 'gone';
UPDATE node_certs SET not_after = compute_now() - interval '1 minute' WHERE node_id = 'back';
UPDATE node_certs SET issued_at = compute_now() - interval '21 hours', not_after = compute_now() + interval '3 hours'
  WHERE node_id = 'due';
UPDATE nodes SET quarantined_at = compute_now(), quarantine_reason = 'two' WHERE node_id = 'clone';
UPDATE nodes SET revoked_at = compute_now(), revoked_by = 'o', revoked_reason = '' WHERE node_id = 'revoked';
UPDATE node_certs SET revoked_at = compute_now(), revocation_reason = 'x' WHERE node_id IN ('clone', 'revoked');
INSERT INTO node_conditions (node_id, type, source, status, reason) VALUES
  ('fine', 'ClockUnconfirmed', 'daemon', 'true', 'ahead'), ('due', 'JournalFull', 'daemon', 'false', '');
INSERT INTO outbox (id, type, node_id, payload)
  SELECT 'e' || i, 'node.disconnected', 'fine', '{}' FROM generate_series(1, 5) i;
UPDATE node_sessions SET trust_version = 2, approver_set_epoch = 1, approver_set_sha256 = 'x' WHERE node_id = 'fine';
"""
WORLD = system_world()
OK, WARNING, FAILED = Level.OK, Level.WARNING, Level.FAILED

APPLIED = Applied(1, "main_job", MigrationPhase.EXPAND, "sum")
GATEWAY = GatewayHealth(
    name="gw-1",
    expired_for_ms=-10_000,
    draining=False,
    age_ms=60_000,
    clock_offset_ms=3,
    revocations_age_ms=4_000,
    serving_left_ms=80 * DAY_MS,
)
SET = ApproverSet(epoch=2, keys=(b"key",), threshold=1, tiers=())
NODES = [AffectedNode(node_id="n1"), AffectedNode(node_id="n2", about="why")]


def schema(**parts: tuple[object, ...]) -> SchemaStatus:
    return replace(SchemaStatus(applied=(APPLIED,), pending=(), changed=(), newer=()), **parts)  # type: ignore[arg-type] # as named


judge = database_checks.evaluate_migrations


def waiting(phase: MigrationPhase) -> tuple[Migration, ...]:
    return (Migration(2, "later", phase, ""),)


@pytest.mark.parametrize(
    ("finding", "level", "says"),
    [
        (judge(schema()), OK, "all 1 migrations"),
        (judge(schema(changed=(APPLIED,))), FAILED, "migration 0001 was changed"),
        (judge(schema(pending=waiting(MigrationPhase.EXPAND))), FAILED, "1 migrations are missing"),
        (judge(schema(pending=waiting(MigrationPhase.CONTRACT))), WARNING, "1 contract migrations"),
        (judge(schema(newer=(APPLIED,))), WARNING, "a newer release"),
        (database_checks.evaluate_clock(1_999), OK, "1999 ms ahead of"),
        (database_checks.evaluate_clock(-2_001), WARNING, "2001 ms behind"),
        (database_checks.evaluate_clock(-30_001), FAILED, "30001 ms behind"),
        (database_checks.evaluate_clock(0, ahead_ms=86_400_000), FAILED, "86400 s ahead of the control plane's hosts"),
        (database_checks.evaluate_notify_queue(0.0), OK, "0% full"),
        (database_checks.evaluate_notify_queue(0.3), WARNING, "30% full"),
        (database_checks.evaluate_notify_queue(0.8), FAILED, "80% full"),
        (database_checks.evaluate_outbox(0), OK, "without delay"),
        (database_checks.evaluate_outbox(31_000), WARNING, "waited 31 s"),
        (database_checks.evaluate_outbox(301_000), FAILED, "waited 301 s"),
        (database_checks.evaluate_controllers(None, holder=""), FAILED, "no worker has ever run"),
        (database_checks.evaluate_controllers(5_000, holder="w1"), OK, "w1 last checked the fleet 5 s ago"),
        (database_checks.evaluate_controllers(31_000, holder="w1"), WARNING, "31 s ago"),
        (database_checks.evaluate_controllers(121_000, holder="w1"), FAILED, "121 s ago"),
        (host.evaluate_disk(DiskSpace(path="/x", total_bytes=100 << 30, free_bytes=50 << 30)),
         OK, "50.0 GiB free, 50%"),
        (host.evaluate_disk(DiskSpace(path="/x", total_bytes=8 << 30, free_bytes=2 << 30)), OK, "25%"),
        (host.evaluate_disk(DiskSpace(path="/x", total_bytes=100 << 30, free_bytes=9 << 30)), WARNING, "9%"),
        (host.evaluate_disk(DiskSpace(path="/x", total_bytes=1 << 30, free_bytes=1 << 28)), FAILED, "0.2 GiB"),
        (gateways.evaluate_leases([GATEWAY]), OK, "1 holds a lease"),
        (gateways.evaluate_leases([]), FAILED, "no gateway holds a lease"),
        (gateways.evaluate_leases([replace(GATEWAY, draining=True)]), FAILED, "every gateway is draining"),
        (gateways.evaluate_leases([GATEWAY, replace(GATEWAY, name="gw-2", expired_for_ms=1)]), WARNING, "gw-2 let the"),
        (gateways.evaluate_clocks([GATEWAY, replace(GATEWAY, name="gw-2", clock_offset_ms=-5_001)]),
         WARNING, "of gw-2"),
        (gateways.evaluate_clocks([replace(GATEWAY, clock_offset_ms=60_001)]), FAILED, "60001 ms"),
        (gateways.evaluate_clocks([replace(GATEWAY, clock_offset_ms=None)]), OK, "no gateway has reported"),
        (gateways.evaluate_revocation_feed([GATEWAY]), OK, "4000 ms"),
        (gateways.evaluate_revocation_feed([replace(GATEWAY, revocations_age_ms=15_001)]), WARNING, "15001 ms"),
        (gateways.evaluate_revocation_feed([replace(GATEWAY, revocations_age_ms=60_001)]), FAILED, "60001 ms"),
        (gateways.evaluate_certificates([GATEWAY]), OK, "of gw-1 is valid for another 80 days"),
        (gateways.evaluate_certificates([replace(GATEWAY, serving_left_ms=10 * DAY_MS)]), WARNING, "10 days"),
        (gateways.evaluate_certificates([replace(GATEWAY, serving_left_ms=2 * DAY_MS)]), FAILED, "2 days"),
        (gateways.evaluate_certificates([replace(GATEWAY, serving_left_ms=None)]), OK, "no gateway has reported"),
        (dates.evaluate_lifetime("it", left_ms=0, life_ms=DAY_MS, cure="renew"), FAILED, "it has expired"),
        (dates.evaluate_lifetime("it", left_ms=3_600_000, life_ms=DAY_MS, cure="renew"), WARNING, "1 h"),
        (dates.evaluate_lifetime("it", left_ms=91 * DAY_MS, life_ms=3650 * DAY_MS, cure="renew"), OK, "91 days"),
        (dates.evaluate_lifetime("it", left_ms=89 * DAY_MS, life_ms=3650 * DAY_MS, cure="renew"), WARNING, "89 days"),
        (dates.evaluate_lifetime("it", left_ms=13 * DAY_MS, life_ms=3650 * DAY_MS, cure="renew"), FAILED, "13 days"),
        (trust.evaluate_authorities({}), OK, "no CA or signing certificate"),
        (trust.evaluate_authorities({"a": (300 * DAY_MS, 365 * DAY_MS), "b": (0, DAY_MS)}), FAILED, "b has expired"),
        (trust.evaluate_trust_version([], version=3, published_ms_ago=0), OK, "trust bundle 3"),
        (trust.evaluate_trust_version(NODES, version=3, published_ms_ago=599_999), OK, "2 nodes connected without"),
        (trust.evaluate_trust_version(NODES, version=3, published_ms_ago=600_000), WARNING, "10 min ago"),
        (trust.evaluate_quorum_lag([], approvers=NO_APPROVERS, version=3), OK, "the empty approver set"),
        (trust.evaluate_quorum_lag([(NODES[0], 2)], approvers=SET, version=3), WARNING, "approver set 2 yet"),
        (trust.evaluate_quorum_lag([(NODES[0], 2), (NODES[1], 3)], approvers=SET, version=3),
         FAILED, "1 node connected"),
        (fleet.evaluate_certificates([]), OK, "in time"),
        (fleet.evaluate_certificates(NODES), FAILED, "2 nodes connected with less than a sixth"),
        (fleet.evaluate_rejoin([]), OK, "by itself"),
        (fleet.evaluate_rejoin(NODES), WARNING, "all certificates expired"),
        (fleet.evaluate_quarantined([]), OK, "no identity"),
        (fleet.evaluate_quarantined(NODES), FAILED, "2 nodes in quarantine"),
        (fleet.evaluate_clocks([]), OK, "every node's clock agrees"),
        (fleet.evaluate_clocks(NODES), WARNING, "more than an hour"),
        (fleet.evaluate_unsettled([]), OK, "within 10 min"),
        (fleet.evaluate_unsettled(NODES), WARNING, "lost at least 5 sessions"),
        (fleet.evaluate_disks([]), OK, "has space"),
        (fleet.evaluate_disks(NODES), FAILED, "without space"),
        (fleet.evaluate_refusals([]), OK, "no node refuses"),
        (fleet.evaluate_refusals(NODES * NAMED_MAX), FAILED, f"more than {NAMED_MAX} nodes"),
    ],
)  # fmt: skip
def test_what_is_made_of_the_facts(finding: Finding, level: Level, says: str) -> None:
    assert (finding.level, says in finding.sentence) == (level, True), finding
    assert bool(finding.cure) == (level is not OK), "what is not green has a cure"
    assert len(finding.nodes) <= NAMED_MAX


def test_names_are_told_once() -> None:
    names = [check.name for check in CHECKS]
    assert len(set(names)) == len(names)
    assert {"pki.quorum-lag", "pki.trust-version"} <= set(names)


@pytest.fixture
def around(database: Database, dsn: str) -> DoctorContext:
    return DoctorContext(
        database=database,
        dsn=dsn,
        world=WORLD,
        authorities=dict,
        disk=lambda: DiskSpace(path="/x", total_bytes=100, free_bytes=50 << 30),
    )


async def levels(around: DoctorContext) -> Mapping[str, Level]:
    return {one.name: one.finding.level for one in await DoctorService(around).examine()}


async def test_an_installation_that_never_ran(around: DoctorContext) -> None:
    """Every question is answered, and what is missing is missing."""
    bad = {name: level for name, level in (await levels(around)).items() if level is not OK}
    assert bad == {"worker.controllers": FAILED, "gateways.leases": FAILED, "pki.trust-version": FAILED}


async def test_a_check_that_cannot_be_made_is_a_finding_and_hides_no_other(
    around: DoctorContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def hangs(_: DoctorContext) -> Finding:
        await asyncio.Event().wait()
        raise AssertionError

    async def away(_: DoctorContext) -> Finding:
        raise Unavailable("the database is away")

    async def broken(_: DoctorContext) -> Finding:
        raise ZeroDivisionError("ours")

    async def good(_: DoctorContext) -> Finding:
        return ok("good")

    monkeypatch.setattr(service, "CHECK_S", 0.01)
    checks = [Check(run.__name__, run) for run in (hangs, away, broken, good)]
    found = await DoctorService(around, checks=checks).examine()
    assert [(one.name, one.finding.level) for one in found] == [
        ("hangs", FAILED), ("away", FAILED), ("broken", FAILED), ("good", OK)
    ]  # fmt: skip
    assert "the database is away" in found[1].finding.sentence
    assert [one.name for one in await DoctorService(around, checks=checks).examine(["good"])] == ["good"]
    with pytest.raises(Refused, match="no check better; there are hangs, away"):
        await DoctorService(around, checks=checks).examine(["better"])
    grouped = DoctorService(around, checks=[Check(name, good) for name in ("host.a", "hosts.a", "host.b")])
    assert [one.name for one in await grouped.examine(["host", "host.a"])] == ["host.a", "host.b"]


async def test_nodes_are_found_by_what_is_wrong_with_them(database: Database, around: DoctorContext) -> None:
    await seed.add_lease(database)
    for number, node_id in enumerate(("gone", "back", "due", "fine", "clone", "revoked")):
        await seed.add_node(database, node_id, serial=f"a{number}")
    for node_id in ("due", "fine"):
        key = SessionKey(node_id=node_id, session_id="s", epoch=1)
        await seed.connect_node(database, key)
    async with database.transaction() as transaction:
        await transaction.script(TROUBLES)
    assert await doctor.locked_out(database, comes_back_ms=72 * 3_600_000) == [AffectedNode(node_id="gone")]
    [due] = await doctor.expiring(database, within_ms=fleet.EXPIRING_WITHIN_MS)
    assert due.node_id == "due"
    assert await doctor.quarantined(database) == [AffectedNode(node_id="clone", about="two")]
    assert await doctor.conditions(database, types=["ClockUnconfirmed", "JournalFull"]) == [
        AffectedNode(node_id="fine", about="ClockUnconfirmed (ahead)")
    ]
    assert await doctor.flapping(database, within_ms=600_000, ends_min=5, event_type="node.disconnected") == [
        AffectedNode(node_id="fine", about="5 sessions ended")
    ]
    assert await doctor.behind(database, version=2) == [AffectedNode(node_id="due")]
    assert await doctor.other_set(database, epoch=1, sha256=b"x") == [(AffectedNode(node_id="due"), 0)]
    assert await doctor.other_set(database, epoch=None, sha256=None) == [(AffectedNode(node_id="fine"), 2)]
    [gateway] = await doctor.gateways(database)
    assert (gateway.name, gateway.live, gateway.clock_offset_ms) == (LEASE.gateway_id, True, None)
    found = await levels(around)
    assert (found["nodes.rejoin"], found["nodes.unsettled"], found["gateways.leases"]) == (WARNING, WARNING, OK)


async def test_the_schema_is_compared_with_the_files(around: DoctorContext) -> None:
    finding = await database_checks.check_migrations(around)
    assert finding == ok(f"all {len(migrations.read())} migrations are applied")


async def test_a_node_with_two_conditions_counts_once(database: Database, around: DoctorContext) -> None:
    await seed.add_node(database, "n1", serial="a1")
    await database.query(
        "INSERT INTO node_conditions (node_id, type, source, status, reason) VALUES "
        "('n1', 'SpecRefused', 'daemon', 'true', 'bad-signature'), ('n1', 'TrustBundleRefused', 'daemon', 'true', '')"
    )
    finding = await fleet.check_refusals(around)
    assert finding.sentence.startswith("1 node refused")
    assert finding.nodes == (AffectedNode(node_id="n1", about="SpecRefused (bad-signature), TrustBundleRefused"),)


HOSTS = """
INSERT INTO capacity (node_id, enabled, vcpu_factor, keep_memory_bytes, keep_disk_bytes, room, reported_session_id)
  VALUES ('away', false, 4, 0, 0, '', 's'), ('empty', true, 4, 0, 0, '', 's'), ('mute', true, 4, 0, 0, '', 'earlier'),
         ('host', true, 4, 0, 0, '', 's');
UPDATE node_sessions SET connected_at = compute_now() - interval '2 minutes';
INSERT INTO allocations (allocation_id, node_id, vcpus, memory_bytes, disk_bytes)
  SELECT id, CASE id WHEN 'a' THEN 'away' WHEN 'd' THEN 'empty' ELSE 'host' END, 1, 1, 1
    FROM unnest('{a,b,c,d,e,f}'::text[]) id;
INSERT INTO instances (instance_id, allocation_id, entry, name, owner, created_by, state, state_since)
  SELECT id, id, '', id, '', '', state, compute_now() - age::interval FROM (VALUES ('a', 'deleting', '1 day'),
    ('b', 'failed', '0'), ('c', 'failed', '0'), ('d', 'lost', '0'), ('e', 'starting', '1 hour'), ('f', 'starting', '0'))
    AS given (id, state, age);
INSERT INTO node_conditions (node_id, type, source, status, reason) VALUES
  ('host', 'RuntimeDown', 'daemon', 'true', ''), ('away', 'InstancesOutOfStep', 'controller', 'true', ''),
  ('host', 'HostUnfit', 'daemon', 'true', 'no-kvm'), ('mute', 'HostDiskLow', 'daemon', 'true', ''),
  ('mute', 'ForwardingBlocked', 'daemon', 'true', ''), ('empty', 'CapacityShort', 'daemon', 'true', ''),
  ('host', 'ArrivalsFail', 'controller', 'true', '');
"""


async def found_by(around, *prefixes):
    """Return the nodes that each of these checks names. One that names none must have passed."""
    results = await DoctorService(around).examine([one.name for one in CHECKS if one.name.startswith(prefixes)])
    assert [one.finding.level is OK for one in results] == [not one.finding.nodes for one in results]
    named = {one.name: [f"{node.node_id} {node.about}" for node in one.finding.nodes] for one in results}
    return {name: nodes for name, nodes in named.items() if nodes}


async def test_hosts_are_found_by_what_is_wrong_with_them_or_their_instances(database, around):
    await seed.add_lease(database)
    for node_id in ("away", "empty", "mute", "host"):
        await seed.add_node(database, node_id)
    for node_id in ("mute", "host"):
        await seed.connect_node(database, SessionKey(node_id=node_id, session_id="s", epoch=1))
    async with database.transaction() as transaction:
        await transaction.script(HOSTS)
    assert await found_by(around, "hosts.", "instances.") == {
        "hosts.connected": ["away "],
        "hosts.reported": ["mute "],
        "hosts.runtime": ["host RuntimeDown"],
        "hosts.fit": ["host HostUnfit (no-kvm)"],
        "hosts.space": ["mute HostDiskLow"],
        "hosts.forwarding": ["mute ForwardingBlocked"],
        "hosts.room": ["empty CapacityShort"],
        "hosts.in-step": ["away InstancesOutOfStep"],
        "hosts.arrivals": ["host ArrivalsFail"],
        "instances.failed": ["host b and 1 more"],
        "instances.lost": ["empty d"],
        "instances.stuck": ["host e"],
    }


async def with_hosts(database, script, *, connected, away=()):
    await seed.add_lease(database)
    for node_id in (*connected, *away):
        await seed.add_node(database, node_id)
    for node_id in connected:
        await seed.connect_node(database, SessionKey(node_id=node_id, session_id="s", epoch=1))
    async with database.transaction() as transaction:
        await transaction.script(
            "UPDATE node_sessions SET connected_at = compute_now() - interval '1 hour';"
            "INSERT INTO capacity (node_id, enabled, vcpu_factor, keep_memory_bytes, keep_disk_bytes, room,"
            f" reported_session_id) SELECT node_id, true, 4, 0, 0, '', 's' FROM nodes; {script}"
        )


# Each booking has its own state since it began or ended. Of `both`, only the node `slow` is late.
BOOKINGS = f"""
CREATE TEMPORARY TABLE given ON COMMIT DROP AS
SELECT id, node_id, shown, state, reported, risk, compute_now() + starts::interval AS starts_at,
       compute_now() + ends::interval AS ends_at FROM (VALUES
  ('both', 'fine', 'waiting', 'active', {messages.ASSIGNMENT_STATE_ACTIVE}, '', '-1 hour', '1 day'),
  ('both', 'old', 'waiting', 'active', 0, '', '-1 hour', '1 day'),
  ('both', 'slow', 'waiting', 'active', 0, '', '-1 hour', '1 day'),
  ('new', 'fine', 'waiting', 'booked', 0, '', '-1 minute', '1 day'),
  ('over', 'fine', 'ending', 'ending', 0, '', '-1 day', '-1 minute'),
  ('dirty', 'dirty', 'ending', 'ending', 0, 'device-not-clean', '-1 day', '-1 hour'),
  ('next', 'dirty', 'waiting', 'booked', 0, '', '-1 hour', '1 day'),
  ('risky', 'away', 'waiting', 'active', 0, 'node-away', '-1 hour', '1 day'),
  ('repaired', 'away', 'booked', 'booked', 0, 'node-away', '1 day', '2 days'))
  AS given (id, node_id, shown, state, reported, risk, starts, ends);
INSERT INTO bookings (booking_id, owner, starts_at, ends_at, gpus, state, state_since, created_by)
  SELECT DISTINCT ON (id) id, '', starts_at, ends_at, 1, shown, starts_at, '' FROM given;
INSERT INTO allocations (allocation_id, booking_id, node_id, state, reported, risk, starts_at, ends_at, replaced_by,
                         vcpus, memory_bytes, disk_bytes)
  SELECT id || node_id, id, node_id, state, reported, risk, starts_at, ends_at, CASE id WHEN 'repaired' THEN 'x' END,
         0, 0, 0 FROM given;
UPDATE capacity SET room = NULL WHERE node_id = 'old';
INSERT INTO node_conditions (node_id, type, source, status) VALUES ('dirty', 'DeviceNotClean', 'daemon', 'true');
"""


async def test_bookings_are_found_that_their_nodes_do_not_keep(database, around):
    await with_hosts(database, BOOKINGS, connected=("fine", "old", "slow", "dirty"), away=["away"])
    assert await found_by(around, "gpus.", "bookings.") == {
        "gpus.clean": ["dirty DeviceNotClean"],
        "bookings.at-risk": ["away risky (node-away)"],
        "bookings.stuck": ["dirty dirty (ending) and 1 more", "slow both (waiting)"],
    }


# `db-old` is a user's own name, and `web-old` has the older allocation of `web`.
WORKFLOWS = """
CREATE TEMPORARY TABLE given ON COMMIT DROP AS SELECT * FROM (VALUES
  ('failed', 'host', 'running'), ('mended', 'host', 'running'), ('gone', 'host', 'deleted'),
  ('db-old', 'host', 'stopped'), ('web-old', 'host', 'stopped'), ('stays', 'stuck', 'running'),
  ('moving', 'busy', 'stopped'), ('next', 'between', 'running')) AS given (id, node_id, state);
INSERT INTO allocations (allocation_id, node_id, vcpus, memory_bytes, disk_bytes)
  SELECT id, node_id, 1, 1, 1 FROM given;
INSERT INTO instances (instance_id, allocation_id, entry, name, owner, created_by, state)
  SELECT id, id, '', id, '', '', state FROM given;
UPDATE allocations SET created_at = compute_now() - interval '1 day' WHERE allocation_id = 'web-old';
UPDATE capacity SET drain_since = compute_now() - interval '1 hour' WHERE node_id <> 'host';
INSERT INTO workflows (workflow_id, type, subject, state, reason, ended_at, data)
  SELECT number, type, 'instance/' || id, given.state, 'why', compute_now() - age::interval,
         jsonb_build_object('node_ids', jsonb_build_array(node_id)) FROM (VALUES
    ('1', 'backup', 'failed', 'failed', '9 days', ''), ('2', 'backup', 'failed', 'failed', '8 days', ''),
    ('3', 'backup', 'failed', 'cancelled', '7 days', ''), ('4', 'move', 'failed', 'failed', '2 days', 'host'),
    ('5', 'backup', 'mended', 'failed', '1 hour', ''), ('6', 'backup', 'mended', 'succeeded', '0', ''),
    ('7', 'backup', 'gone', 'failed', '0', ''), ('8', 'move', 'stays', 'failed', '30 minutes', 'stuck'),
    ('9', 'move', 'moving', 'running', NULL, 'busy'), ('a', 'move', 'mended', 'succeeded', '0', 'between'))
    AS given (number, type, id, state, age, node_id);
INSERT INTO store_files (name, workflow_id, command_id, error) VALUES ('a', '', '', 'status 405'), ('b', '', '', '');
"""


async def test_what_backups_moves_and_repairs_have_left_undone_is_found(database, around):
    await with_hosts(database, WORKFLOWS, connected=("host", "stuck", "busy", "between", "empty"))
    assert await found_by(around, "hosts.", "instances.") == {
        "hosts.drains": ["stuck stays"],
        "instances.backups": ["host failed (why)"],
        "instances.moves": ["stuck stays (why)"],
        "instances.left-over": ["host web-old"],
    }
    [store] = await DoctorService(around).examine(["store.deletions"])
    assert store.finding.level is WARNING
    assert store.finding.sentence.startswith("1 file ")
    assert store.finding.sentence.endswith(": status 405")
