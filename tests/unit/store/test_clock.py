"""A database's clock that jumps, or that the control plane's hosts contradict, dates and ends nothing."""

from __future__ import annotations

import contextlib

import pytest

from bettercompute.controllers.retention import RetentionController
from bettercompute.delivery.commands import CommandState
from bettercompute.services.doctor.database import evaluate_clock
from bettercompute.services.doctor.finding import Level
from bettercompute.store import clock, doctor, leases
from bettercompute.store.database import Database
from bettercompute.system import system_world
from tests.contract.gateway import seed

DAY_MS = 86_400_000
HOST = system_world().clock


class AdjustedClock:
    """The host's clock, set wrong by `off_ms`."""

    def __init__(self, off_ms: int = 0) -> None:
        self.off_ms = off_ms
        self.passed_ms = 0

    def now_ms(self) -> int:
        return HOST.now_ms() + self.off_ms + self.passed_ms

    def monotonic_ms(self) -> int:
        return HOST.monotonic_ms() + self.passed_ms


@contextlib.asynccontextmanager
async def opened(dsn: str, host: AdjustedClock):
    database = await Database.open(dsn, dice=system_world().dice, application_name="tests", clock=host, pool_size=1)
    yield database
    await database.close()


async def off_ms(database: Database) -> int:
    """Return how far the time that statements go by is from the server's clock."""
    [row] = await database.query("SELECT to_ms(compute_now()) - to_ms(statement_timestamp()) AS off_ms")
    return row["off_ms"]


async def renewed(database: Database, *, ago_ms: int) -> None:
    """Leave a gateway's lease that was renewed some time ago."""
    lease = leases.NewLease(
        name="gw-1", token="t", advertise_url="https://gw", internal_url="", version="1", stream_limit=1
    )
    await leases.claim(database, lease)
    await database.query("UPDATE leases SET renewed_at = compute_now() - ms($1)", ago_ms)


async def test_a_server_a_day_ahead_of_its_hosts_is_not_followed(dsn, database):
    """To the server's clock a host that is right and a last renewal a moment ago both seem a day old."""
    await renewed(database, ago_ms=DAY_MS + 5_000)
    async with opened(dsn, AdjustedClock(-DAY_MS)) as told:
        assert abs(await off_ms(told) + DAY_MS) < 60_000
        server = await doctor.server(told)
        assert abs(server.clock_ahead_ms - DAY_MS) < 60_000
        finding = evaluate_clock(0, ahead_ms=server.clock_ahead_ms)
        assert finding.level is Level.FAILED
        assert "the database's clock is wrong" in finding.sentence


@pytest.mark.parametrize("wrong_ms", [-DAY_MS, 40 * DAY_MS])
async def test_a_host_with_a_wrong_clock_convinces_nobody(dsn, database, wrong_ms):
    async with opened(dsn, AdjustedClock(wrong_ms)) as told:
        assert await off_ms(told) == 0, "no gateway has ever renewed: the server's clock counts"
    await renewed(database, ago_ms=5_000)
    async with opened(dsn, AdjustedClock(wrong_ms)) as told:
        assert await off_ms(told) == 0


async def test_a_jump_between_two_readings_shows_as_seconds(dsn):
    """As if the server had been read an hour, or a day, before its clock jumped to the present."""
    async with opened(dsn, AdjustedClock()) as told:
        for read_ago_s, at_least_ms, at_most_ms in (
            (3600, -3_580_000 - 60_000, -3_580_000),
            (-3600, 3_540_000, 3_600_000),
        ):
            # On the pool's one connection, which does not read again so soon.
            await told.query(
                "SELECT set_config('better_compute.read_at_s', "
                "(extract(epoch FROM statement_timestamp()) - $1::int)::text, false)",
                read_ago_s,
            )
            assert at_least_ms <= await off_ms(told) <= at_most_ms


async def test_a_session_reads_the_clock_again_after_some_seconds(dsn, database):
    await renewed(database, ago_ms=DAY_MS + 5_000)
    host = AdjustedClock()
    async with opened(dsn, host) as told:
        assert await off_ms(told) == 0
        told._time = clock.SteadyTime(AdjustedClock(-DAY_MS))
        assert await off_ms(told) == 0, "it was read a moment ago"
        told._time._clock.passed_ms = clock.REPORT_EVERY_MS
        assert abs(await off_ms(told) + DAY_MS) < 60_000


def test_a_jump_of_the_host_s_own_clock_counts_once_it_lasts():
    host = AdjustedClock()
    time = clock.SteadyTime(host)
    host.off_ms = DAY_MS
    assert abs(time.now_ms() - HOST.now_ms()) < 60_000
    host.off_ms = 0
    assert abs(time.now_ms() - HOST.now_ms()) < 60_000
    host.off_ms = DAY_MS
    assert time.now_ms() < host.now_ms() - DAY_MS + 60_000
    host.passed_ms = clock.JUMP_DOUBTED_MS
    assert abs(time.now_ms() - host.now_ms()) < 60_000


def test_the_host_s_time_goes_on_as_its_clock_does():
    host = AdjustedClock()
    time = clock.SteadyTime(host)
    for step_ms in (-20_000, 20_000, 5_000):
        host.off_ms += step_ms
        assert abs(time.now_ms() - host.now_ms()) < 10_000


async def test_a_server_40_days_ahead_deletes_nothing_that_is_kept_for_30(dsn, database):
    await renewed(database, ago_ms=40 * DAY_MS + 5_000)
    async with opened(dsn, AdjustedClock(-40 * DAY_MS)) as guarded:
        await seed.add_node(guarded, "n1", serial=None)
        await seed.add_command(guarded, "n1", "c1", state=CommandState.SUCCEEDED)
        await guarded.query("UPDATE commands SET finished_at = compute_now()")
        await guarded.query("INSERT INTO outbox (id, type, payload, position) VALUES ('e1', 'x', '{}', 1)")
        rows = "SELECT id FROM commands UNION ALL SELECT id FROM outbox"
        await RetentionController(guarded).reconcile()
        assert len(await guarded.query(rows)) == 2
    # A connection that follows the server's clock takes the same rows for old.
    await RetentionController(database).reconcile()
    assert len(await database.query(rows)) < 2
