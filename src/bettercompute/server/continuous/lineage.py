"""Compare the database's lineage with what the target holds, and settle a fork.

The *target* is the folder or bucket that holds the backup. A *series* is the unbroken write-ahead log (WAL) that one
run of the server uploads, with its base backups. A *fork* arises when two copies of a database have both written
series.

The lineage is the database's record of which series it contains or has abandoned. A rival is a series in the target
with data that is neither contained nor abandoned.

`contains` and `abandons` map the names of series to WAL positions. A series' `origin` is the lineage with which it
began, and its `end` is the position up to which it is saved (0: it has no data).
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence

from bettercompute.server.continuous.catalog import Head, Origin, Series, time_text
from bettercompute.server.continuous.histories import History, may_share_installation
from bettercompute.server.continuous.reading import read_catalog
from bettercompute.server.continuous.target import Target
from bettercompute.store import backup_lineage, database_rollbacks, embedded_log
from bettercompute.store.backup_lineage import Lineage
from bettercompute.store.database import Database, DedicatedConnection
from bettercompute.system import system_world

__all__: list[str] = []


@contextlib.asynccontextmanager
async def connected(dsn: str) -> AsyncIterator[DedicatedConnection]:
    """Yield a connection to the database."""
    connection = await DedicatedConnection.open(dsn, application_name=embedded_log.APPLICATION)
    try:
        yield connection
    finally:
        await connection.close()


def build_next_series(lineage: Lineage, *, server: str) -> Series:
    """Return the series that this database would begin now. It has no chunks, and its name has only the server."""
    origin = Origin(installation=lineage.installation, contains=lineage.contains, abandons=lineage.abandons)
    return Series(name=f"{server}/", chunks=(), head=Head(), origin=origin)


def find_conflicting_series(own: Series, all_series: Sequence[Series]) -> list[Series]:
    """Return the other series with data that `own` neither contains nor has abandoned."""
    origin = own.origin or Origin()
    others = [series for series in all_series if series.name != own.name and series.end]
    return [
        series
        for series in others
        if not (may_share_installation(own, series) and origin.covers(series.name, series.end))
    ]


def describe_conflict(own: Series, rivals: Sequence[Series]) -> str:
    """Return the message of `doctor` about the rival series, or an empty string."""
    if foreign := next((series for series in rivals if not may_share_installation(own, series)), None):
        return f"another installation has its backup in this target, in the folder {foreign.server}"
    if not rivals:
        return ""
    newest = max((chunk for series in rivals for chunk in series.chunks), key=lambda chunk: chunk.at_ms)
    return (
        f"the target has changes that this database lacks, which {newest.series} saved until {time_text(newest.at_ms)}"
    )


async def put_database_on_hold_if_behind(dsn: str, known: Lineage, rivals: Sequence[Series]) -> None:
    """Put the database on hold, as after a restore, if the target has a later state of it.

    This happens after a rollback: a rival series has continued from the point where this database ends.
    """
    saved = [(name, position) for name, position in known.contains.items() if position]
    if not saved:
        return
    name, position = saved[-1]  # where this database ends
    if name in known.held:  # it was already put on hold at this series
        return
    if any(_continues_from(rival, name, position) for rival in rivals):
        dice = system_world().dice
        database = await Database.open(dsn, dice=dice, application_name=embedded_log.APPLICATION, pool_size=1)
        try:
            evidence = f"The continuous backup goes on after {position:016X} of {name}, where this database ends."
            await database_rollbacks.set_restore_holds(database, evidence)
        finally:
            await database.close()


def _continues_from(rival: Series, name: str, position: int) -> bool:
    """Return whether a rival is the series `name` itself, or began with that series' data up to `position`."""
    return rival.name == name or (rival.origin is not None and rival.origin.contains.get(name, -1) >= position)


async def backfill_after_upgrade(connection: DedicatedConnection, target: Target, own: Sequence[Series]) -> None:
    """After an upgrade from backup format 1 or 2, record whether the database continues this server's last series."""
    # `own` has this server's series. Only those of the old formats have no installation id.
    saved = [series for series in own if series.end and series.origin and not series.installation]
    if not saved:
        return
    last = max(saved, key=lambda series: series.name)  # those formats name a server's series in their order
    known = await backup_lineage.read(connection)
    if last.head is None or last.name in known.contains or last.name in known.abandons:
        return
    # Position 0 records that the series was checked, and that the database has none of it.
    ends = {last.name: 0}
    if await embedded_log.may_continue(connection, last.end, fingerprint=last.head.fingerprint):
        all_series = await read_catalog(target)
        # Only the catalog's version of the series has an origin that names its predecessors.
        tip = next((candidate for candidate in all_series if candidate.name == last.name), last)
        ends = dict(History.of(tip, all_series).ends)
    async with connection.transaction() as transaction:
        await backup_lineage.record_contained_positions(transaction, ends)


async def record_restore(
    dsn: str, history: History, series: Series, *, position: int, all_series: Sequence[Series]
) -> None:
    """Record that the database has `series` up to `position`, and abandon the installation's other data."""
    contains = {**(series.origin or Origin()).contains, series.name: position}
    # `tip` is the last series of the restored history. One of format 1 or 2, or with a damaged origin, has no
    # installation id. Then take the id from another series of the same server.
    of_same_server = [other for other in all_series if other.server == history.tip.server and other.installation]
    installation = history.tip.installation or (of_same_server[0].installation if of_same_server else "")
    not_contained = [
        other
        for other in all_series
        if may_share_installation(history.tip, other) and contains.get(other.name, -1) < other.end
    ]
    async with connected(dsn) as connection, connection.transaction() as transaction:
        await backup_lineage.record_contained_positions(transaction, contains)
        await backup_lineage.abandon(transaction, {other.name: other.end for other in not_contained})
        if installation:
            await backup_lineage.rename_installation(transaction, installation)


async def read_next_series(dsn: str, *, server: str) -> Series:
    """Return the series that the database at `dsn` would begin now."""
    async with connected(dsn) as connection:
        return build_next_series(await backup_lineage.read(connection), server=server)


async def mark_series_abandoned(dsn: str, rivals: Sequence[Series]) -> None:
    """Mark the rivals' data so far as abandoned. The server then begins a series whose origin records this."""
    async with connected(dsn) as connection, connection.transaction() as transaction:
        await backup_lineage.abandon(transaction, {series.name: series.end for series in rivals})
