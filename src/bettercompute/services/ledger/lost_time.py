"""The rules for corrections within the time that a restore has lost. See docs/reference/after-a-restore.md.

*Lost time* is the time between a database backup and its restore. A *forgotten version* is a version of a plan that
instances have, but that the restored database lacks.
"""

from __future__ import annotations

from bettercompute.billing import charges
from bettercompute.models.times import rfc3339
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.store import lost_time
from bettercompute.store.database import Queries
from bettercompute.store.ledger import LedgerState
from bettercompute.store.lost_time import ForgottenVersion, LostTime

__all__ = []


async def check_time(queries: Queries, state: LedgerState, at_ms: int) -> None:
    """Refuse to backdate to a time outside the period that a restore has lost, or to a closed day.

    The caller holds the ledger's lock.
    """
    fix = "`better-compute ledger credit` corrects any amount"
    if (lost := await lost_time.get(queries)) is None:
        raise conflict(Code.WRONG_STATE, "the database was never restored, so nothing can be backdated", fix)
    # The ledger counts whole seconds, and so do people.
    earliest_ms = lost.since_ms // 1000 * 1000
    if not earliest_ms <= at_ms <= lost.until_ms:
        raise refuse(
            Reason.BAD_REQUEST, f"the restore has lost only the time {format_span(lost)}: give a time within it"
        )
    if (day := charges.day_at(at_ms)) < state.open_day:
        raise conflict(Code.WRONG_STATE, f"the ledger has closed {day}", f"give a time from {state.open_day} on; {fix}")


def format_span(lost: LostTime) -> str:
    """Return `between START and END`."""
    return f"between {rfc3339(lost.since_ms)} and {rfc3339(lost.until_ms)}"


def describe_unpriced_instances(forgotten: ForgottenVersion) -> str:
    """Say which instances have no price."""
    others = f" and {forgotten.instances - 1:,} more have" if forgotten.instances > 1 else " has"
    return (
        f"instance {forgotten.example}{others} no price, because the database has forgotten version "
        f"{forgotten.version} of plan {forgotten.plan}"
    )


def command_for(forgotten: ForgottenVersion) -> str:
    """Return the command that enters a version again, without the options for its terms."""
    return f"plans {'set' if forgotten.is_on_sale else 'add'} {forgotten.plan} --as-version {forgotten.version}"


def fix_for(forgotten: ForgottenVersion) -> str:
    """Say how a version gets its price back."""
    return f"run `better-compute {command_for(forgotten)}` with the prices and sizes that it had"
