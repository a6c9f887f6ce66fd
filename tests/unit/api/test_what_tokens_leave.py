"""What a revoked or expired token has begun ends, and the audit log says what it did."""

import asyncio

import pytest

from bettercompute.api.auth import Principal, Role
from bettercompute.api.events import follow
from bettercompute.api.refused_attempts import ENTRIES_PER_HOUR_MAX
from bettercompute.controllers.outbox import OutboxController
from bettercompute.controllers.rollouts import RolloutController
from bettercompute.store import tunnels

RUN = {"kind": "inventory.refresh", "nodes": ["n1", "n2"]}


@pytest.mark.parametrize("keep", [False, True])
async def test_revoking_a_token_cancels_its_unsent_commands_and_join_tokens(clients, two_nodes, bettercompute, keep):
    for role in ("operator", "admin"):
        await clients[role].post("/v1/commands", json={**RUN, "not_before_ms": 60_000})
        await clients[role].post("/v1/tokens", json={})
    done = await bettercompute("api-token", "revoke", "a-operator", *["--keep-work"] * keep, token="secret-admin")
    assert f"cancelled: {0 if keep else 2}; unused join tokens revoked: {0 if keep else 1}" in " ".join(
        done.output.split()
    )
    commands = (await clients["admin"].get("/v1/commands")).json()["items"]
    assert {(command["created_by"], command["state"]) for command in commands} == {
        ("a-admin", "pending"),
        ("a-operator", "pending" if keep else "cancelled"),
    }
    tokens = (await clients["admin"].get("/v1/tokens")).json()["items"]
    assert [token["created_by"] for token in tokens if token["state"] == "revoked"] == ["a-operator"] * (not keep)


async def test_a_rollout_outlives_its_session_and_pauses_when_its_token_expires(clients, context, connected_nodes):
    session = (await clients["operator"].post("/v1/sessions")).json()
    begun = await clients["nobody"].post(
        "/v1/rollouts", json=RUN, headers={"authorization": f"Bearer {session['token']}"}
    )
    for change, state in (
        ("DELETE FROM api_sessions", "running"),
        ("UPDATE api_tokens SET expires_at = now() WHERE name = 'a-operator'", "paused"),
    ):
        await context.database.query(change)
        await RolloutController(context).reconcile()
        assert (await clients["admin"].get(f"/v1/rollouts/{begun.json()['rollout_id']}")).json()["state"] == state


@pytest.mark.parametrize("end", ["DELETE FROM api_sessions", "UPDATE api_sessions SET expires_at = now()"])
async def test_a_tunnel_ends_with_its_console_session(clients, database, two_nodes, end):
    session_id = (await clients["operator"].post("/v1/sessions")).json()["session_id"]
    same = {"node_id": "n1", "opened_by": "a-operator", "why": "", "op": "exec", "root": False, "request": {}}
    await tunnels.insert(database, tunnels.NewTunnel(tunnel_id="console", session_id=session_id, **same))
    await tunnels.insert(database, tunnels.NewTunnel(tunnel_id="token", **same))
    counts = [tunnels.TunnelBytes(tunnel_id=name, input_bytes=0, output_bytes=0) for name in ("console", "token")]
    assert await tunnels.keep(database, counts) == []
    await database.query(end)
    assert [(one.tunnel_id, one.reason) for one in await tunnels.keep(database, counts)] == [
        ("console", "access-revoked")
    ]


async def test_an_event_stream_ends_with_its_token(clients, context, two_nodes):
    await clients["admin"].delete("/v1/api-tokens/a-viewer")
    await clients["admin"].post("/v1/nodes/n1/lock", json={})
    await OutboxController(context.database).reconcile()
    async with asyncio.timeout(30):
        frames = [frame async for frame in follow(context, after=0, caller=Principal("a-viewer", Role.VIEWER))]
    assert not any("event:" in frame for frame in frames)


async def audit(client, **query):
    return (await client.get("/v1/audit", params=query)).raise_for_status().json()["items"]


async def test_the_audit_log_of_a_node_has_its_scripts_and_spec_values(clients, four_nodes):
    operator = clients["operator"]
    payload = {"argv": ["echo", "hello"], "variables": [{"name": "KEY", "value": "hunter2"}]}
    (await operator.post("/v1/commands", json={**RUN, "kind": "script.run", "payload": payload})).raise_for_status()
    await operator.patch("/v1/nodes/n2/spec", json={"sections": {"daemon": {"log_level": "debug"}}})
    spec, run = await audit(operator, target="node/n2")
    assert spec["details"]["values"] == {"daemon.log_level": "debug"}
    assert run["details"]["payload"] == {"argv": ["echo", "hello"], "variables": [{"name": "KEY"}]}
    assert all(words in run["text"] for words in ("a-operator asked to run script.run", "echo hello", "on n1, n2"))
    assert await audit(operator, target="node/n3") == []
    assert "hello" not in str(await audit(clients["viewer"]))
    for query, count in (
        ({"since": "2999-01-01T00:00Z"}, 0),
        ({"until": "2001-01-01T00:00Z"}, 0),
        ({"until": "2999-01-01T00:00Z"}, 2),
    ):
        assert len(await audit(operator, **query)) == len(await audit(operator, target="node/n2", **query)) == count


async def test_the_audit_log_cuts_a_long_script_short(clients, two_nodes):
    request = {**RUN, "kind": "script.run", "payload": {"argv": ["echo", *["x" * 1_000] * 30]}}
    (await clients["operator"].post("/v1/commands", json=request)).raise_for_status()
    [run] = await audit(clients["operator"])
    assert len(str(run)) < 6_000
    assert "SHA-256" in run["details"]["payload"]["argv"]


async def test_refused_attempts_are_recorded_up_to_a_limit_for_each_caller(clients, two_nodes):
    for _ in range(ENTRIES_PER_HOUR_MAX + 2):
        await clients["viewer"].post("/v1/nodes/n1/lock", json={})
    await clients["operator"].post("/v1/nodes/n1/revoke", json={})
    last, *others = await audit(clients["admin"], target="node/n1")
    assert last["text"] == "a-operator tried POST /v1/nodes/n1/revoke, refused: access-denied"
    assert len(others) == ENTRIES_PER_HOUR_MAX
