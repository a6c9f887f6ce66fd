"""Awaiting a run: what is told, what is read for it, and steps added to a batch."""

import asyncio
from collections.abc import Mapping
from typing import Any

import httpx
import pytest

from bettercompute.api import batches
from bettercompute.api.context import ApiContext
from bettercompute.store import commands

Clients = Mapping[str, httpx.AsyncClient]
RUN = {"kind": "inventory.refresh", "all": True}


async def end(context: ApiContext, command_id: str) -> None:
    async with context.database.transaction() as transaction:
        await commands.request_cancel(
            transaction,
            command_ids=[command_id],
            requested_by="test",
            draw_id=context.world.ids.uuid7,
            event_type="command.finished",
        )


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """How many rows each read for a waiter was of."""
    counted: list[int] = []

    def count(read: Any) -> Any:
        async def counting(*arguments: Any, **named: Any) -> Any:
            rows = await read(*arguments, **named)
            counted.append(len(rows))
            return rows

        return counting

    for name in ("states", "states_of_batch"):
        monkeypatch.setattr(commands, name, count(getattr(commands, name)))
    return counted


async def test_a_waiter_is_told_only_what_has_ended_since(clients: Clients, context: ApiContext, two_nodes) -> None:
    made = (await clients["operator"].post("/v1/commands", json=RUN)).json()
    path = f"/v1/batches/{made['batch_id']}"
    whole = (await clients["viewer"].get(path)).json()
    assert (whole["open"], [item["state"] for item in whole["items"]]) == (2, ["pending", "pending"])
    waiting = asyncio.create_task(
        clients["viewer"].get(path, params={"wait_ms": 20_000, "since": whole["cursor"], "size": 2})
    )
    await end(context, made["commands"][1]["id"])
    news = (await asyncio.wait_for(waiting, 10)).json()
    assert (news["open"], [(item["node_id"], item["state"]) for item in news["items"]]) == (1, [("n2", "cancelled")])
    again = (await clients["viewer"].get(path, params={"since": news["cursor"]})).json()
    assert (again["items"], again["cursor"]) == ([], news["cursor"])
    # As after a restart of the API: another process does not know the place, and tells the whole.
    elsewhere = (await clients["viewer"].get(path, params={"since": f"{'0' * 36}.1"})).json()
    assert [item["state"] for item in elsewhere["items"]] == ["pending", "cancelled"]
    assert (await clients["viewer"].get("/v1/batches/none")).status_code == 404


async def test_what_waiters_read_grows_with_what_ends(
    clients: Clients, context: ApiContext, two_nodes, reads: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "POLL_MS_MIN", 3_600_000)
    made = (await clients["operator"].post("/v1/commands", json=RUN)).json()
    others = (await clients["operator"].post("/v1/commands", json=RUN)).json()
    path = f"/v1/batches/{made['batch_id']}"
    cursor = (await clients["viewer"].get(path)).json()["cursor"]
    waiting = [
        asyncio.create_task(clients["viewer"].get(path, params={"wait_ms": 20_000, "since": cursor})) for _ in range(5)
    ]
    for command in others["commands"]:
        await end(context, command["id"])
    await end(context, made["commands"][0]["id"])
    for answer in await asyncio.wait_for(asyncio.gather(*waiting), 20):
        assert [item["node_id"] for item in answer.json()["items"]] == ["n1"]
    assert reads == [2, 1], "the batch once, then the one command that ended, for all five"


async def test_a_long_poll_gathers_results_until_its_timeout_or_the_last_one(
    clients: Clients, context: ApiContext, two_nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("_GATHER_MS_PER_COMMAND", "_GATHER_MS_MAX"):
        monkeypatch.setattr(batches, name, 3_600_000)
    made = (await clients["operator"].post("/v1/commands", json=RUN)).json()
    path = f"/v1/batches/{made['batch_id']}"
    cursor = (await clients["viewer"].get(path, params={"wait_ms": 30_000})).json()["cursor"]
    gathering = asyncio.create_task(clients["viewer"].get(path, params={"wait_ms": 30_000, "since": cursor}))
    await end(context, made["commands"][0]["id"])
    while not (await clients["viewer"].get(path, params={"wait_ms": 10, "since": cursor})).json()["items"]:
        pass
    assert not gathering.done()
    await end(context, made["commands"][1]["id"])
    assert len((await asyncio.wait_for(gathering, 20)).json()["items"]) == 2


async def test_a_large_batch_is_read_in_slices_and_answered_whole(
    clients: Clients, two_nodes, reads: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "_SLICE_ROWS", 1)
    monkeypatch.setattr(batches, "POLL_MS_MIN", 0)
    monkeypatch.setattr(batches, "POLL_ROWS_PER_MS", 1_000)
    made = (await clients["operator"].post("/v1/commands", json=RUN)).json()
    whole = (await clients["viewer"].get(f"/v1/batches/{made['batch_id']}")).json()
    assert (whole["open"], [item["node_id"] for item in whole["items"]]) == (2, ["n1", "n2"])
    assert reads == [1, 1, 0, 1, 1], "the pages of the batch, then the poll of its unfinished commands"


async def test_a_batch_too_large_for_one_answer_is_refused(clients: Clients, two_nodes, monkeypatch) -> None:
    monkeypatch.setattr(batches, "_COMMANDS_MAX", 1)
    made = (await clients["operator"].post("/v1/commands", json=RUN)).json()
    answer = await clients["viewer"].get(f"/v1/batches/{made['batch_id']}")
    assert answer.status_code == 400
    assert "more than 1 commands" in answer.text
    assert not clients["viewer"]._transport.app.state.batches._watches


async def test_a_run_proceeds_step_by_step_in_one_batch(clients: Clients, context: ApiContext, two_nodes) -> None:
    first = (await clients["operator"].post("/v1/commands", json={"kind": "inventory.refresh", "nodes": ["n1"]})).json()
    path = f"/v1/batches/{first['batch_id']}"
    cursor = (await clients["viewer"].get(path, params={"size": 1})).json()["cursor"]
    step = {"kind": "inventory.refresh", "nodes": ["n2"], "batch_id": first["batch_id"]}
    second = (await clients["operator"].post("/v1/commands", json=step)).json()
    assert second["batch_id"] == first["batch_id"]
    await end(context, second["commands"][0]["id"])
    news = (await clients["viewer"].get(path, params={"since": cursor, "size": 2, "wait_ms": 10_000})).json()
    assert (news["open"], [item["node_id"] for item in news["items"]]) == (1, ["n2"])
    foreign = await clients["admin"].post("/v1/commands", json=step)
    assert (foreign.status_code, "only its creator can add to it" in foreign.json()["detail"]) == (409, True)


async def test_a_preview_asks_nobody(clients: Clients, context: ApiContext, two_nodes) -> None:
    labelled = await clients["operator"].patch("/v1/nodes/n2/labels", json={"set": {"gpu": "h100"}})
    assert labelled.json() == {"node_id": "n2", "labels": [{"key": "gpu", "value": "h100", "source": "operator"}]}
    wanted = {"kind": "inventory.refresh", "selector": "gpu=h100"}
    answer = (await clients["operator"].post("/v1/commands/preview", json=wanted)).json()
    assert answer == {
        "kind": "inventory.refresh",
        "nodes": [{"node_id": "n2", "state": "joined"}],
        "approvals_required": 0,
        "destructive": False,
    }
    assert (await clients["viewer"].get("/v1/commands")).json()["items"] == []
    made = (await clients["operator"].post("/v1/commands", json=wanted)).json()
    assert [command["node_id"] for command in made["commands"]] == ["n2"]
    await clients["operator"].post("/v1/commands", json={"kind": "inventory.refresh", "nodes": ["n1"]})
    listed = (await clients["viewer"].get("/v1/commands", params={"selector": "gpu"})).json()["items"]
    assert [command["node_id"] for command in listed] == ["n2"]
    assert (await clients["viewer"].get("/v1/commands", params={"selector": "gpu", "node_id": "n1"})).status_code == 400


async def test_too_long_a_wait_is_refused_with_the_limit(clients: Clients) -> None:
    answer = await clients["viewer"].get("/v1/batches/unknown", params={"wait_ms": 60_000})
    assert answer.status_code == 400
    assert answer.json()["detail"] == "wait_ms is '60000': it must be at most 30000 (30s)"


async def must_not_wait(**_):
    raise AssertionError("the request waits for a notification that has already come")


def end_during_next_read(context, patch, read_name, command_id):
    """End a command after the database has answered a read, and before the reader goes on. Turn polling off."""
    patch.setattr(batches, "POLL_MS_MIN", 3_600_000)
    patch.setattr(context.finished, "wait", must_not_wait)
    read = getattr(commands, read_name)

    async def slow_read(*arguments, **named):
        patch.setattr(commands, read_name, read)
        rows = await read(*arguments, **named)
        notified = asyncio.Event()
        context.finished.on_finished(lambda ids: (ids is None or command_id in ids) and notified.set())
        await end(context, command_id)
        await notified.wait()
        return rows

    patch.setattr(commands, read_name, slow_read)


async def test_a_command_that_ends_during_a_poll_is_reported_at_once(clients, context, two_nodes, monkeypatch):
    made = (await clients["operator"].post("/v1/commands", json=RUN)).json()
    path = f"/v1/batches/{made['batch_id']}"
    cursor = (await clients["viewer"].get(path)).json()["cursor"]
    end_during_next_read(context, monkeypatch, "states", made["commands"][1]["id"])
    context.finished._wake_all()  # as after a reconnect: all states are read again

    news = await clients["viewer"].get(path, params={"wait_ms": 30_000, "since": cursor})

    assert [item["node_id"] for item in news.json()["items"]] == ["n2"]


async def test_a_new_step_that_ends_during_its_first_read_is_reported_at_once(clients, context, two_nodes, monkeypatch):
    step = {"kind": "inventory.refresh", "nodes": ["n1"]}
    batch_id = (await clients["operator"].post("/v1/commands", json=step)).json()["batch_id"]
    path = f"/v1/batches/{batch_id}"
    cursor = (await clients["viewer"].get(path)).json()["cursor"]
    added = await clients["operator"].post("/v1/commands", json=step | {"nodes": ["n2"], "batch_id": batch_id})
    end_during_next_read(context, monkeypatch, "states_of_batch", added.json()["commands"][0]["id"])

    news = await clients["viewer"].get(path, params={"wait_ms": 30_000, "since": cursor, "size": 2})

    assert [item["node_id"] for item in news.json()["items"]] == ["n2"]
