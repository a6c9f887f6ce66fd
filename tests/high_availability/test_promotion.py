"""Patroni promotes a standby if, and only if, it has every commit. Only the databases run."""

import pytest

from tests.high_availability.layout import prepared, until

pytestmark = pytest.mark.long

# The standby gets about 1 MB of WAL a second, which is enough to stay synchronous. etcd is not slowed.
SLOW_REPLICATION = """
tc qdisc add dev eth0 root handle 1: htb
tc class add dev eth0 parent 1: classid 1:1 htb rate 8mbit
tc filter add dev eth0 parent 1: protocol ip u32 match ip sport 5432 0xffff flowid 1:1
"""
BULK_WRITE = "BEGIN; CREATE TABLE bulk AS SELECT repeat('x', 1000) FROM generate_series(1, 60000); ROLLBACK;"


@pytest.fixture
def layout(tmp_path):
    with prepared(tmp_path) as layout:
        layout.install_files()
        layout.start_databases()
        yield layout


def query(machine, sql):
    return machine.run("runuser -u postgres -- psql -At", stdin=sql, check=False).strip()


def log_of(machine):
    return (machine.disk / "patroni.log").read_text()


def wait_for_cycles(machine, message):
    """Wait until Patroni has logged this three more times, so that a whole cycle has begun and ended meanwhile."""
    before = log_of(machine).count(message)
    until(lambda: log_of(machine).count(message) >= before + 3, what=f"{machine.name} to log {message!r}")


def test_a_synchronous_standby_is_promoted_although_it_lags_behind_a_bulk_write(layout):
    primary, standby = layout.database_machines()
    query(primary, "CREATE TABLE orders AS SELECT 'paid'")
    primary.run(SLOW_REPLICATION)
    query(primary, BULK_WRITE)
    wait_for_cycles(primary, "the leader with the lock")  # each cycle stores the primary's position in etcd
    assert int(query(primary, "SELECT pg_current_wal_lsn() - flush_lsn FROM pg_stat_replication")) > 2**22

    primary.cut_power()

    until(lambda: query(standby, "SELECT pg_is_in_recovery()") == "f", what="the promotion")
    assert query(standby, "TABLE orders") == "paid"


def test_a_standby_that_has_missed_a_commit_is_not_promoted(layout):
    primary, standby = layout.database_machines()
    standby.cut_power()
    assert query(primary, "CREATE TABLE orders AS SELECT 'paid'") == "SELECT 1"
    primary.cut_power()

    layout.power_on(standby)

    wait_for_cycles(standby, "i am not the healthiest node")
    assert query(standby, "SELECT pg_is_in_recovery()") == "t"


def test_a_primary_that_wakes_from_a_freeze_does_not_undo_the_failover(layout):
    primary, standby = layout.database_machines()
    # A paused VM receives no packets either, so it wakes with an old view of etcd.
    primary.run("pkill -STOP --euid postgres,etcd; ip link set eth0 down")
    until(lambda: query(standby, "SELECT pg_is_in_recovery()") == "f", what="the promotion")
    assert query(standby, "CREATE TABLE orders AS SELECT 'paid'") == "SELECT 1"

    primary.run("ip link set eth0 up; pkill -CONT --euid postgres,etcd")

    until(lambda: "t" in (query(one, "SELECT pg_is_in_recovery()") for one in (primary, standby)), what="a demotion")
    assert query(standby, "SELECT pg_is_in_recovery()") == "f"
    assert layout.database_machines() == (standby, primary)
    assert query(standby, "TABLE orders") == "paid"
