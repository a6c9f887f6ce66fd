"""When the control plane was up, so that its outages do not count against nodes.

Uptime is recorded, not outages. So a crash, and the time between a backup and its restore, are outages without anybody
marking them. The time before the first record counts as uptime.
"""

from __future__ import annotations

from typing import Final

from bettercompute.store.database import Queries

__all__: list[str] = []

RECORD_EVERY_MS: Final = 60_000
# Long enough that a restart begins no new period.
_RECORD_LASTS_MS: Final = 5 * RECORD_EVERY_MS


async def record(queries: Queries) -> None:
    """Record that this process is running and can renew nodes' certificates, provided that a gateway admits nodes."""
    await queries.execute("uptime.record", lasts_ms=_RECORD_LASTS_MS)


async def elapsed_ms_for_uptime(queries: Queries, uptime_ms: int) -> int:
    """Return how far back one must go from now to accumulate `uptime_ms` of uptime.

    The result is `uptime_ms` plus the outages in between. The periods are visited newest first.
    """
    ago_ms = 0
    missing_uptime_ms = uptime_ms
    for period in await queries.fetch("uptime.periods"):
        # Skip the outage after this period. Periods overlap or lie in the future if a clock was wrong, hence `max`.
        ago_ms = max(ago_ms, period["ended_ms_ago"])
        length_ms = max(0, period["began_ms_ago"] - ago_ms)
        if length_ms >= missing_uptime_ms:
            break
        ago_ms += length_ms
        missing_uptime_ms -= length_ms
    return ago_ms + missing_uptime_ms
