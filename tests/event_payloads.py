"""Import the fixture into a file whose tests do real work: each event that they cause must be as it is documented."""

from __future__ import annotations

import json

import pytest

from bettercompute.models.event_payloads import PAYLOADS


async def payloads_of(database, event_type):
    """Return the payloads of the events of one type, the oldest first."""
    rows = await database.query("SELECT payload::text FROM outbox WHERE type = $1 ORDER BY id", event_type)
    return [json.loads(row["payload"]) for row in rows]


@pytest.fixture(autouse=True)
async def documented_events(database):
    yield
    # Some tests insert events of made-up types.
    for row in await database.query("SELECT type, payload::text FROM outbox WHERE type = ANY ($1)", [*PAYLOADS]):
        PAYLOADS[row["type"]].model_validate_json(row["payload"], strict=True, extra="forbid")
