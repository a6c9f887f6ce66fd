"""Set the holds of a restore while the control plane runs, because a witness has shown that it was rolled back."""

from __future__ import annotations

import structlog

from bettercompute.store import recovery
from bettercompute.store.database import Database, Transaction

__all__: list[str] = []

_log = structlog.get_logger("bettercompute.store.rollbacks")


async def hold(database: Database, evidence: str) -> bool:
    """Set the holds. `evidence` is one sentence for `recovery list`. False: it is known, or they are set already."""

    async def work(transaction: Transaction) -> bool:
        await transaction.execute("lost_tail.lock")
        added = await transaction.fetch_one("rollbacks.add", evidence=evidence)
        if added is None or added["is_held"]:
            return False
        await recovery.mark(transaction)
        await recovery.retire_leases(transaction)
        return True

    if is_new := await database.retrying(work):
        _log.error("the database was rolled back: see `better-compute recovery list`", evidence=evidence)
    return is_new
