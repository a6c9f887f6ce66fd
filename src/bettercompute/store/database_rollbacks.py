"""Set the holds of a restore (see `recovery`) when a running control plane finds its database rolled back.

The evidence comes from a witness: a node or process that has seen a state which the database now lacks. A *stamp* is
its proof of that state (see `history_stamps`). A *hold* pauses work that the lost changes could affect, until an admin
has confirmed them.
"""

from __future__ import annotations

import structlog

from bettercompute.models.times import rfc3339
from bettercompute.store import history_stamps, lost_tail, recovery
from bettercompute.store.database import Database, Queries, Transaction
from bettercompute.store.history_stamps import Stamp, Verdict

__all__: list[str] = []

_log = structlog.get_logger("bettercompute.store.database_rollbacks")


async def set_restore_holds(database: Database, evidence: str) -> bool:
    """Set the holds, and store `evidence`, which is one sentence for `recovery list`.

    Return False if this evidence is already recorded, or if the holds are already set.
    """

    async def work(transaction: Transaction) -> bool:
        await transaction.execute("lost_tail.lock")
        added = await transaction.fetch_one("database_rollbacks.add", evidence=evidence)
        if added is None or added["is_held"]:  # the evidence is known, or the holds are set already
            return False
        await _hold_and_end_sessions(transaction, evidence, lost_ms=None)
        return True

    return await database.retrying(work)


async def detect_from_stamp(transaction: Transaction, stamp: Stamp, *, witness: str) -> None:
    """Act on a stamp that `witness`, such as "The node h1", has shown."""
    if await history_stamps.compare_with_database(transaction, stamp) is Verdict.NO_LOSS:
        return
    await transaction.execute("lost_tail.lock")
    # Compare again under the lock: another process may have acted on another stamp meanwhile.
    match await history_stamps.compare_with_database(transaction, stamp):
        case Verdict.ROLLED_BACK:
            evidence = f"{witness} has seen a state of {rfc3339(stamp.made_ms)} that the database lacks."
            await transaction.execute("database_rollbacks.add", evidence=evidence)
            # A new generation keeps other lost stamps from reporting the same rollback again.
            await transaction.execute("history_stamps.next_generation", above=stamp.generation)
            await _hold_and_end_sessions(transaction, evidence, lost_ms=stamp.made_ms)
        case Verdict.LOST_IN_TAIL:  # among the last commits before a known switch to a new timeline
            await lost_tail.record_missing_commit(transaction)


async def list_unconfirmed_evidence(queries: Queries) -> list[str]:
    """Return the evidence of the rollbacks whose changes nobody has confirmed."""
    return [row["evidence"] for row in await queries.fetch("database_rollbacks.open")]


async def confirm_changes_repeated(transaction: Transaction) -> bool:
    """Record that an admin has made the lost changes again. False: no rollback was open."""
    return bool(await transaction.fetch("database_rollbacks.close"))


async def _hold_and_end_sessions(transaction: Transaction, evidence: str, *, lost_ms: int | None) -> None:
    _log.error("the database was rolled back: see `better-compute recovery list`", evidence=evidence)
    await recovery.mark(transaction)  # sets the holds
    # Date the start of the loss: before the lost stamp (made at `lost_ms`), or else at the last downtime.
    await transaction.execute(
        "database_rollbacks.backdate", lost_ms=lost_ms, silent_ms=history_stamps.PROCESS_DOWN_AFTER_MS
    )
    await recovery.end_all_sessions(transaction)
