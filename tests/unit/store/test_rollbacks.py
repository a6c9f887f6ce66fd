"""What witnesses prove about a database that was rolled back or has failed over, and what they cannot."""

import asyncio
import contextlib
import os
import random
import shutil
import signal
import subprocess

import pytest

from bettercompute.controllers.lost_commit_detector import LostCommitDetector
from bettercompute.errors import Unavailable
from bettercompute.store import audit, database_rollbacks, history_stamps, lost_tail, lost_time, migrations, recovery
from bettercompute.store.database import Database
from bettercompute.store.history_stamps import Verdict
from bettercompute.store.recovery import Topic
from bettercompute.system import system_world
from bettercompute.testing import postgres
from tests.instances.made_up_hosts import add_host
from tests.instances.shop_restores import fail_over
from tests.polling import poll_async
from tests.unit.store.own_server import running

WORLD = system_world()


async def stamp_of(database, *, made_by="p", lost=False):
    def make(transaction):
        return history_stamps.make(
            transaction, made_by=made_by, nonce=WORLD.ids.random_bytes(history_stamps.NONCE_BYTES)
        )

    return await (database.rolling_back if lost else database.retrying)(make)


async def show(database, stamp):
    await database.retrying(
        lambda transaction: database_rollbacks.detect_from_stamp(transaction, stamp, witness="The node h1")
    )


async def confirm(database):
    await database.retrying(lambda transaction: recovery.confirm(transaction, Topic.CHANGES))


async def test_evidence_sets_the_holds_once(database):
    assert await database_rollbacks.set_restore_holds(database, "The backup has later changes.")
    assert await recovery.doubts(database) == [Topic.CHANGES]
    assert not await database_rollbacks.set_restore_holds(database, "Another witness agrees.")
    await confirm(database)
    assert not await database_rollbacks.set_restore_holds(database, "The backup has later changes.")
    assert await recovery.doubts(database) == []
    assert await database_rollbacks.set_restore_holds(database, "It has happened again.")


async def test_no_stamp_of_a_lost_history_sets_the_holds_a_second_time(database):
    await stamp_of(database)
    first, *hoarded = [await stamp_of(database, lost=True) for _ in range(3)]
    await show(database, first)
    assert await recovery.doubts(database) == [Topic.CHANGES]
    await confirm(database)
    for stamp in (first, *hoarded):
        await show(database, stamp)
    assert await recovery.doubts(database) == []
    await show(database, await stamp_of(database, lost=True))
    assert await recovery.doubts(database) == [Topic.CHANGES], "a second rollback"


async def test_a_restore_explains_the_stamps_that_it_has_lost(database):
    lost = await stamp_of(database, lost=True)
    await recovery.mark(database)
    assert await history_stamps.compare_with_database(database, lost) is Verdict.NO_LOSS


async def test_a_rollback_is_noticed_after_its_numbers_were_used_again_and_dates_from_the_snapshot(database):
    kept = await stamp_of(database)
    await database.query("UPDATE stamps SET made_at = made_at - interval '1 day'")
    lost = await stamp_of(database, lost=True)
    await database.query("SELECT setval('stamp_numbers', $1)", kept.number)
    assert (await stamp_of(database)).number == lost.number
    await database.query("UPDATE stamps SET made_at = made_at + interval '1 second' WHERE number = $1", lost.number)
    await show(database, lost)
    assert (await lost_time.get(database)).since_ms == kept.made_ms - 86_400_000


@pytest.mark.parametrize("first", ["rollback", "failover"])
@pytest.mark.parametrize("second", ["restore", "restore to the end"])
async def test_an_unconfirmed_span_stays_included_after_the_next_restore(database, first, second):
    async def lose(how):
        if how in {"rollback", "restore"}:
            await database.retrying(recovery.mark)
        else:
            await fail_over(database, span_s=0)

    await lose(first)
    await database.query("UPDATE ledger_state SET lost_since = lost_since - interval '1 minute'")
    await database.query("UPDATE lost_tail SET since = since - interval '1 minute'")
    before = await lost_time.get(database)
    await lose(second)
    named = await (
        lost_tail.get_unconfirmed_period if (first, second) == ("failover", "restore to the end") else lost_time.get
    )(database)
    assert named.since_ms <= before.since_ms
    await confirm(database)
    await database.retrying(lost_tail.confirm)
    await lose(second)
    assert (await lost_time.get(database)).since_ms > before.since_ms


async def test_a_node_cannot_make_up_a_stamp(database):
    genuine, dice = await stamp_of(database), random.Random(7)
    for position in range(len(genuine.data)):
        altered = bytearray(genuine.data)
        altered[position] ^= 1 << dice.randrange(8)
        assert (
            await history_stamps.compare_with_database(database, history_stamps.parse(bytes(altered)))
            is Verdict.NO_LOSS
        )
    assert [size for size in range(300) if history_stamps.parse(dice.randbytes(size))] == [len(genuine.data)]


async def test_the_old_stamp_of_a_cloned_or_long_offline_node_proves_nothing(database):
    await add_host(database, "h1")
    old = await stamp_of(database)
    await database.query("SELECT setval('stamp_numbers', 1000000)")
    await stamp_of(database)
    assert len(await database.query("SELECT FROM stamps")) == 1
    assert await history_stamps.compare_with_database(database, old) is Verdict.NO_LOSS
    assert not await database.retrying(
        lambda transaction: history_stamps.queue_unknown_for_review(transaction, {"h1": old.data})
    )


async def test_a_missing_stamp_delays_only_its_own_node_and_only_until_the_verdict(database):
    async def waiting():
        return await database.retrying(lambda transaction: history_stamps.queue_unknown_for_review(transaction, shown))

    kept = await stamp_of(database)
    shown = {"h1": kept.data, "h2": kept.data[:-1] + bytes([kept.data[-1] ^ 1]), "h3": b""}
    for node_id in shown:
        await add_host(database, node_id)
    assert await waiting() == await waiting() == {"h2"}
    await history_stamps.mark_reviewed(database, "h2", shown["h2"])
    assert await waiting() == set()


class Process:
    """An API process, whose stamps the test makes."""

    def __init__(self, dsn):
        self.dsn, self.witness = dsn, LostCommitDetector(WORLD)

    async def __aenter__(self):
        self.database = await Database.open(
            self.dsn, dice=WORLD.dice, application_name="process", on_connect=self.witness.check
        )
        await self.witness.start(self.database)
        self.witness._task.cancel()
        return self

    async def __aexit__(self, *_):
        await self.database.close()

    async def change(self):
        entry = audit.NewEntry(id=WORLD.ids.uuid7(), actor="a", action="token.revoke", target="t", outcome="done")
        await self.database.retrying(lambda transaction: audit.record(transaction, entry))

    async def reconnect(self):
        """Check a new connection, as the pool does after a failover."""
        connection = await self.database.dedicated(application_name="process")
        await self.witness.check(connection)
        await connection.close()

    async def first_doubts(self):
        async def answer():
            with contextlib.suppress(Unavailable):
                return [await recovery.doubts(self.database)]

        return (await poll_async(answer))[0]


async def begin_timeline(database):
    await database.query(
        "INSERT INTO stores (name, kind, url, login, region, recovery_key, conditional)"
        " VALUES ('s3', 's3', 'https://s3.invalid/b', 'l', 'r', 'k', true) ON CONFLICT DO NOTHING"
    )
    await database.query("UPDATE database_identity SET timeline = 'earlier'")


async def needs_nobody(database):
    """Let the hosts report. Return whether the holds on backups have ended then."""
    await database.retrying(lost_tail.resume_sales)
    await database.retrying(lost_tail.end_holds_if_lossless)
    is_unconfirmed = await lost_tail.is_unconfirmed(database)
    assert is_unconfirmed == bool(await database.query("SELECT FROM stores WHERE scan_due"))
    return not is_unconfirmed


async def test_a_failover_needs_nobody_once_every_process_has_found_its_commits(dsn, database):
    async with Process(dsn) as one, Process(dsn) as other, Process(dsn) as stopped:
        await asyncio.gather(one.change(), other.change(), stopped.witness.stop())
        for _ in range(2):
            await begin_timeline(database)
            await one.reconnect()
            assert not await needs_nobody(database), "the other may have died with its last change"
        await other.reconnect()
        assert await needs_nobody(database)


@pytest.mark.parametrize("lost", ["change", "stamp", "stamp of a node", "earlier tail", "backup's tail", "witnesses"])
async def test_the_holds_of_a_failover_stay_if_a_loss_is_shown_or_possible(dsn, database, lost):
    async with Process(dsn) as process:
        await process.change()
        of_node = await stamp_of(database, lost=True)
        await begin_timeline(database)
        if lost in {"change", "earlier tail"}:
            await database.query("DELETE FROM audit_log")
        if lost == "stamp":
            await process.witness.reconcile()  # on a connection that is still open
            await database.query("DELETE FROM stamps WHERE number > $1", of_node.number)
        if lost == "witnesses":
            await process.witness.stop()
        if lost == "backup's tail":
            connection = await database.dedicated(application_name="restore")
            await lost_tail.detect_and_set_holds(connection, recovered=True)
            await connection.close()
        await process.reconnect()
        if lost == "stamp of a node":
            await show(database, of_node)
        if lost == "earlier tail":
            await process.witness.reconcile()
            await begin_timeline(database)
            await process.reconnect()
        assert not await needs_nobody(database)
        assert not await database_rollbacks.list_unconfirmed_evidence(database)


async def test_a_lossless_failover_leaves_a_scan_due_that_a_restore_has_asked_for(dsn, database):
    async with Process(dsn) as process:
        await begin_timeline(database)
        await database.query("UPDATE stores SET scan_due = true")
        await process.reconnect()
        await database.retrying(lost_tail.resume_sales)
        assert await database.retrying(lost_tail.end_holds_if_lossless)
        assert await database.query("SELECT FROM stores WHERE scan_due")


async def test_a_long_outage_holds_no_open_work_unless_a_node_shows_that_somebody_was_serving(dsn, database):
    async with Process(dsn) as process:
        await database.query("UPDATE database_identity SET written_at = written_at - interval '1 hour'")
        of_node = await stamp_of(database, lost=True)
        await begin_timeline(database)
        await process.reconnect()
        assert await lost_tail.is_brief(database)
        await show(database, of_node)
        assert not await lost_tail.is_brief(database)


async def test_a_running_process_tells_a_crash_and_a_promotion_of_postgresql_from_a_rollback(tmp_path):
    with postgres.scratch(tmp_path) as folder, running(folder / "db") as server:
        cluster = server.data_dir / "cluster"
        await migrations.migrate(server.dsn)
        async with Process(server.dsn) as process:
            await process.database.query("ALTER SYSTEM SET synchronous_commit = off")
            await process.database.query("ALTER SYSTEM SET wal_writer_delay = '10s'")
            server.stop()
            server.start()
            await process.first_doubts()
            await process.witness.reconcile()
            [backend] = await process.database.query("SELECT pg_backend_pid()")
            os.kill(backend[0], signal.SIGKILL)  # the postmaster then discards its memory, and recovers
            assert await process.first_doubts() == []

            await process.change()
            server.stop()
            (cluster / "standby.signal").touch()
            server.start()
            postgres.promote(server)
            assert await process.first_doubts() == [Topic.CHANGES]
            assert await needs_nobody(process.database)

            server.stop()
            subprocess.run(["cp", "-a", cluster, folder / "snapshot"], check=True)  # noqa: ASYNC221
            server.start()
            await process.first_doubts()
            await process.witness.reconcile()
            server.stop()
            shutil.rmtree(cluster)
            (folder / "snapshot").rename(cluster)
            server.start()
            assert await process.first_doubts() == [Topic.CHANGES]
            assert (
                "A process of the control plane"
                in (await database_rollbacks.list_unconfirmed_evidence(process.database))[0]
            )
