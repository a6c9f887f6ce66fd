"""What the command line prints and downloads for a run with more nodes than its table has rows."""

import asyncio
import json

import pytest

from bettercompute.api import commands as commands_api
from bettercompute.api import run_groups
from bettercompute.api.paging import command_state
from bettercompute.cli import batch_results, confirmation, results
from bettercompute.cli import run as cli_run
from bettercompute.cli.batch_results import BatchResults
from bettercompute.cli.client import ApiClient
from bettercompute.delivery import limits
from bettercompute.protocol import messages
from bettercompute.store import commands
from bettercompute.store.statements import statements

REFRESHED = messages.InventoryRefreshResult(sections=[{"name": "cpu"}]).SerializeToString()


@pytest.fixture
async def downloaded(database, monkeypatch):
    """Makes the nodes n01 to n40, for a table of three rows. Lists the nodes whose commands the API has sent."""
    await database.query(
        "WITH made AS (INSERT INTO nodes (node_id, site, role, attestor, state) SELECT 'n' || to_char(i, 'FM00'), "
        "'lab', 'node', 'join-token', 'connected' FROM generate_series(1, 40) i RETURNING node_id) "
        "INSERT INTO node_sessions (node_id, capabilities) SELECT node_id, '{script}' FROM made"
    )
    for module in (results, batch_results):
        monkeypatch.setattr(module, "ROWS_MAX", 3)
    node_ids, shape = [], commands_api.command_shape

    def counting(command, **options):
        node_ids.append(command.node_id)
        return shape(command, **options)

    monkeypatch.setattr(commands_api, "command_shape", counting)
    return node_ids


def wrote(data, code=0):
    return messages.ScriptResult(exit_code=code, stdout={"data": data}).SerializeToString()


async def end_all(database, result, *, own=None, failed=()):
    """End every command with `result`, or with its node's `own`."""
    async with database.transaction() as transaction:
        rows = await transaction.query(
            "UPDATE commands SET finished_at = compute_now(), state = 5 + (node_id = ANY ($4))::int,"
            " reason = CASE WHEN node_id = ANY ($4) THEN 'exit-code' ELSE '' END,"
            " result = coalesce(($3::bytea[])[array_position($2::text[], node_id)], $1) RETURNING id",
            *(result, list(own or {}), list((own or {}).values()), list(failed)),
        )
        await commands.notify_finished(transaction, command_ids=[row["id"] for row in rows])


async def test_a_run_downloads_the_rows_of_its_table_and_its_failures(bettercompute, asked, database, downloaded):
    run = bettercompute("run", "inventory.refresh", "--all")
    await asked()
    await end_all(database, REFRESHED, own={"n02": b"", "n30": b""}, failed=["n02", "n30"])
    result = await asyncio.wait_for(run, 20)
    assert result.exit_code == 1
    assert result.stdout.splitlines()[1:] == [
        *(f"{node_id}\t1 section read, nothing changed" for node_id in ("n01", "n03", "n04")),
        "38 of 40 succeeded",
        "n02, n30: failed (exit-code)",
    ]
    assert "and 35 more nodes: --json prints every result" in result.stderr
    assert set(downloaded) == {"n01", "n02", "n03", "n04", "n05", "n06", "n30"}


@pytest.mark.usefixtures("downloaded")
async def test_failures_are_printed_if_the_api_filters_by_only_one_state(bettercompute, asked, database, monkeypatch):
    get = ApiClient.get

    def as_in_the_first_release(client, path, **query):
        command_state(query.get("state") or "failed")
        return get(client, path, **query)

    monkeypatch.setattr(ApiClient, "get", as_in_the_first_release)
    run = bettercompute("run", "inventory.refresh", "--all")
    await asked()
    await end_all(database, REFRESHED, own={"n30": b""}, failed=["n30"])
    result = await asyncio.wait_for(run, 20)
    assert result.exit_code == 1
    assert result.stdout.splitlines()[-2:] == ["39 of 40 succeeded", "n30: failed (exit-code)"]


async def test_json_has_every_result(bettercompute, asked, database, downloaded):
    run = bettercompute("run", "inventory.refresh", "--all", "--json")
    await asked()
    await end_all(database, REFRESHED)
    assert (await asyncio.wait_for(run, 20)).stdout.count('"cpu"') == len(downloaded) == 40


@pytest.mark.usefixtures("leading")
@pytest.mark.parametrize("pace", [(), ("--max-concurrency", "100%", "--max-failures", "1")])
async def test_a_script_downloads_each_distinct_output_once(
    bettercompute, asked, database, downloaded, monkeypatch, pace
):
    monkeypatch.setattr(run_groups, "HASHED_BYTES_MAX", 200)
    run = bettercompute("script", "--all", *pace, "--", "uname", "-r")
    await asked()
    own = {"n07": wrote(b"6.1\n"), "n09": wrote(b"6.1\n"), "n40": wrote(b"6.8\n", code=3)}
    await end_all(database, wrote(b"6.8\n"), own=own, failed=["n40"])
    result = await asyncio.wait_for(run, 20)
    assert result.exit_code == 1
    assert result.stdout.splitlines() == ["n[01-06,08,10-39]: 6.8", "n07, n09: 6.1", "n40 (exit code 3): 6.8"]
    assert "39 of 40 succeeded" in result.stderr
    assert set(downloaded) == {"n01", "n07", "n40"}


async def test_outputs_that_all_differ_are_all_printed(bettercompute, asked, database, downloaded):
    run = bettercompute("script", "--all", "--", "hostname")
    await asked()
    names = [f"n{number:02}" for number in range(1, 41)]
    await end_all(database, b"", own={name: wrote(name.encode()) for name in names})
    assert (await asyncio.wait_for(run, 20)).stdout.splitlines() == [f"{name}: {name}" for name in names]
    assert downloaded == names


@pytest.mark.usefixtures("downloaded")
@pytest.mark.parametrize("read", [BatchResults.for_table, BatchResults.for_report])
async def test_a_command_that_succeeds_after_the_wait_is_not_lost(clients, served, database, read):
    request = {"kind": "script.run", "payload": {"argv": ["true"]}, "all": True}
    made = (await clients["operator"].post("/v1/commands", json=request)).json()
    await end_all(database, wrote(b"same"))
    nodes = {command["id"]: command["node_id"] for command in made["commands"]}
    client = ApiClient(address=served.url, token="secret-operator")
    batch = BatchResults(client=client, batch_id=made["batch_id"], node_by_command=nodes, succeeded=list(nodes)[:-1])
    found = await asyncio.to_thread(lambda: list(read(batch)))
    client.close()
    assert [(command["id"], command["state"]) for command in found] == [(key, "succeeded") for key in nodes]


@pytest.mark.usefixtures("downloaded")
async def test_more_nodes_than_a_run_takes_need_a_rollout_of_no_more_than_were_confirmed(
    bettercompute, database, monkeypatch
):
    for module in (cli_run, limits):
        monkeypatch.setattr(module, "BATCH_NODES_MAX", 30)
    monkeypatch.setattr(confirmation, "should_prompt", lambda **_: True)
    for options in ((), ("--dry-run",)):
        refused = await bettercompute("run", "node.reboot", "--all", *options)
        assert refused.exit_code == 2
        assert "more than 30 nodes" in refused.stderr
        assert "--max-concurrency" in refused.stderr
    await database.query("UPDATE nodes SET site = 'elsewhere' WHERE node_id = 'n40'")
    moving, loop = "UPDATE nodes SET site = 'lab'", asyncio.get_running_loop()
    monkeypatch.setattr(
        confirmation,
        "confirm_nodes",
        lambda *_: asyncio.run_coroutine_threadsafe(database.query(moving), loop).result(),
    )
    rollout = ("run", "node.reboot", "--selector", "site=lab", "--max-concurrency", "1", "--detach")
    assert "more than 39 nodes" in (await bettercompute(*rollout)).stderr
    assert (await bettercompute(*rollout)).exit_code == 0


async def test_a_page_or_a_poll_does_not_read_the_whole_of_a_batch_that_has_no_statistics(database, two_nodes):
    await database.query(
        "INSERT INTO commands (id, node_id, kind, lane, batch_id, body, created_by, not_after, timeout_ms, state,"
        " finished_at, attestation) SELECT 'c' || i, 'n1', 'script.run', 1, 'b', '', 'test', now(), 1, 5, now(),"
        " 'expected' FROM generate_series(1, 2000) i"
    )

    def rows_read(plan):
        return max([plan["Actual Rows"] * plan["Actual Loops"], *map(rows_read, plan.get("Plans", ()))])

    page = {"batch_id": "b", "after": "", "page_size": 50}
    for name, arguments in {
        "commands.list_of_batch": page | {"page_bytes": 1, "node_id": None, "kind": None, "states": None},
        "commands.output_of_batch": {"batch_id": "b", "command_ids": ["c1"], "from_offsets": [0], "page_size": 1},
        "run_groups.results": page,
        "attestation.due_updates": {"page_size": 50},
    }.items():
        statement = statements()[name]
        [[plans]] = await database.query(f"EXPLAIN (ANALYZE, FORMAT JSON) {statement.sql}", *statement.bind(arguments))
        assert rows_read(json.loads(plans)[0]["Plan"]) <= 51, name
