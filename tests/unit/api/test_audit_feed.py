"""A SIEM gets each audit entry once: despite late commits, restarts, outages and a restored database."""

from __future__ import annotations

import csv
import io
import json

import pytest

from bettercompute.cli import audit_feed
from bettercompute.controllers.outbox import OutboxController
from bettercompute.errors import Unavailable
from bettercompute.store import audit


def entry_id(number):
    return f"00000000-0000-7000-8000-{number:012x}"


async def record(queries, number, **fields):
    defaults = {"actor": "ann", "action": "node.lock", "target": "node/n1", "outcome": "done"}
    await audit.record(queries, audit.NewEntry(id=entry_id(number), **defaults | fields))


async def publish(database):
    while await OutboxController(database).reconcile():
        pass


@pytest.fixture
async def log(clients, database):
    """The database, without the entries that making tokens has left."""
    await database.query("DELETE FROM audit_log")
    return database


@pytest.fixture
def api(clients):
    return clients["viewer"]


async def read(api, **query):
    """Return the numbers of all entries that follow, and the cursor."""
    numbers = []
    while True:
        page = (await api.get("/v1/audit/feed", params=query)).raise_for_status().json()
        numbers += [int(entry["id"][-12:], 16) for entry in page["items"]]
        if page["next"] is None:
            return numbers, page["resume_after"]
        query["after"] = page["next"]


async def test_an_entry_that_commits_late_is_not_passed_over(api, log):
    async with log.transaction() as slow:
        await record(slow, 1)
        await record(log, 2)
        await publish(log)
        numbers, cursor = await read(api)
        assert numbers == [2]
    assert await read(api, after=cursor) == ([], cursor), "it has no position yet"
    await publish(log)
    assert await read(api, after=cursor) == ([1], entry_id(1))
    assert await read(api, from_now=True) == ([], entry_id(1))


async def test_the_cursor_moves_past_what_a_filter_leaves_out(api, log, monkeypatch):
    monkeypatch.setattr(audit, "_SPAN_POSITIONS", 2)
    for number in range(1, 10):
        await record(log, number, target=f"node/n{number}", node_ids=["n2", "n3"] if number == 7 else [])
    await publish(log)
    assert await read(api, target=["node/n2", "node/n3"], limit=1) == ([2, 3, 7], entry_id(9))
    assert await read(api, actor="nobody") == ([], entry_id(9))


async def test_a_cursor_whose_entry_a_restore_lost_goes_on_with_what_is_new(api, log):
    await record(log, 1)
    await publish(log)
    assert await read(api, after=entry_id(5)) == ([], entry_id(5))
    await record(log, 6)
    await publish(log)
    assert await read(api, after=entry_id(5)) == ([6], entry_id(6))


async def test_a_cursor_file_carries_on_where_the_last_run_ended(bettercompute, log, tmp_path):
    async def printed(*options):
        result = await bettercompute("audit", "--json", *options)
        assert result.exit_code == 0, result.output
        return [json.loads(line)["id"] for line in result.stdout.splitlines()]

    cursor = ("--cursor-file", str(tmp_path / "cursor"))
    assert await printed(*cursor) == []
    for number in (1, 2):
        await record(log, number)
        await publish(log)
        assert await printed(*cursor) == [entry_id(number)]
    assert await printed(*cursor) == []
    assert await printed("--after", entry_id(1), "--node", "n1,n2") == [entry_id(2)]


async def test_mistakes_are_refused_before_anything_is_printed_or_overwritten(bettercompute, log, tmp_path):
    await record(log, 1)
    await publish(log)
    (tmp_path / "notes").write_text("mine")
    for options, sentence in {
        ("--cursor-file", str(tmp_path / "notes")): "is not a cursor file",
        ("--cursor-file", str(tmp_path / "no" / "cursor")): "cannot be written",
        ("--after", "7"): "not the id",
        ("--follow", "--until", "1h"): "leave --until",
        ("--csv", "--json"): "leave one out",
    }.items():
        result = await bettercompute("audit", *options)
        assert (result.exit_code != 0, result.stdout) == (True, "")
        assert sentence in " ".join(result.stderr.split())
    assert (tmp_path / "notes").read_text() == "mine"


def test_a_follower_waits_for_the_api_and_asks_from_where_it_was(monkeypatch):
    asked, away = [], Unavailable("the API did not answer")
    answers = [{"items": [], "next": None, "resume_after": "a"}, away, away, {"items": ["b"]}]

    class Api:
        def get(self, _, *, after, **query):
            asked.append((after, query.get("from_now")))
            if isinstance(answer := answers.pop(0), Exception):
                raise answer
            return answer

    monkeypatch.setattr(audit_feed, "_POLL_S", 0)
    assert next(audit_feed.entries(Api(), {}, after=None, cursor_file=None, follow=True)) == "b"
    assert asked == [(None, True), *[("a", None)] * 3]


async def test_csv_has_every_page_and_what_users_typed_stays_text(bettercompute, log, monkeypatch):
    monkeypatch.setattr("bettercompute.cli.client.PAGE_ROWS", 20)
    why = '=1+1 <!channel> "quoted",\nsecond line'
    for number in range(1, 61):
        await record(log, number, actor="=1+1", why=why, details={"ttl_ms": 5})
    rows = list(csv.DictReader(io.StringIO((await bettercompute("audit", "--csv")).stdout)))
    assert len(rows) == 60
    assert (rows[0]["actor"], rows[0]["why"], json.loads(rows[0]["details"])) == ("'=1+1", f"'{why}", {"ttl_ms": 5})
