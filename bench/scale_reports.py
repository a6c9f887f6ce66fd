"""Nodes that are only rows report each spec that is published for them, so that a rollout over them can end."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Iterator

import asyncpg

from bettercompute.protocol import messages
from bettercompute.testing.fake_holdings import read_desired
from bettercompute.testing.profiles import CURRENT

EVERY_S = 0.2
_APPLY = """
UPDATE nodes SET observed_generation = spec_generation, applied_generation = spec_generation
 WHERE spec_updated_at >= $1 AND spec_generation > applied_generation
RETURNING node_id, spec_body, spec_updated_at
"""
_REPORT = """
INSERT INTO node_status (node_id, report) SELECT * FROM unnest($1::text[], $2::bytea[])
ON CONFLICT (node_id) DO UPDATE SET report = excluded.report, received_at = compute_now()
"""


@contextlib.contextmanager
def reporting(dsn: str) -> Iterator[None]:
    """Store the reports in a gateway's place until the block ends."""
    ended = threading.Event()
    thread = threading.Thread(target=lambda: asyncio.run(_report(dsn, ended)), daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


async def _report(dsn: str, ended: threading.Event) -> None:
    connection = await asyncpg.connect(dsn, server_settings={"enable_seqscan": "off"})
    try:
        since = await connection.fetchval("SELECT compute_now()")
        while not ended.is_set():
            nodes = await connection.fetch(_APPLY, since)
            since = max([since, *(node["spec_updated_at"] for node in nodes)])
            reports = [read_desired(messages.DesiredState(body=node["spec_body"]), CURRENT, before=0) for node in nodes]
            await connection.execute(
                _REPORT, [node["node_id"] for node in nodes], [report.SerializeToString() for _, report in reports]
            )
            await asyncio.sleep(EVERY_S)
    finally:
        await connection.close()
