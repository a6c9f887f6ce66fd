"""The kill switch through the command line and the API."""

import asyncio
import json

from bettercompute.cli import pause_notice, script
from bettercompute.controllers.expiry import ExpiryController
from bettercompute.delivery.event_sentences import describe_event
from bettercompute.services.doctor.dispatch import check_paused as doctor
from bettercompute.services.doctor.finding import Level
from tests.event_payloads import documented_events as documented_events  # noqa: PLC0414 - a fixture

PAUSED = "dispatch is paused by a-operator ([red]bad script)"


async def pause(clients, **more):
    answer = await clients["operator"].post("/v1/dispatch/pause", json={"reason": "[red]bad script", **more})
    assert answer.is_success, answer.text


async def events(database):
    rows = await database.query("SELECT type, node_id, payload::text FROM outbox WHERE type LIKE 'disp%' ORDER BY id")
    return [describe_event({**row, "payload": json.loads(row["payload"])}) for row in map(dict, rows)]


async def test_everybody_learns_who_paused_and_why(clients, context, two_nodes, bettercompute, database):
    await pause(clients)
    run = await bettercompute("run", "inventory.refresh", "--node", "n1", "--detach")
    why = await bettercompute("commands", "why", run.stdout.split()[0])
    finding = await doctor(context)
    for said in (run.stderr, why.stdout, finding.sentence, (await bettercompute("dispatch", "show")).stdout):
        assert PAUSED in " ".join(said.split())
    assert finding.level is Level.WARNING
    await clients["admin"].post("/v1/dispatch/resume", json={})
    assert (await bettercompute("dispatch", "resume")).stdout == "dispatch is not paused\n"
    assert [entry["text"] for entry in (await clients["viewer"].get("/v1/audit")).json()["items"]][::2] == [
        "a-admin resumed the dispatch of all commands",
        "a-operator paused the dispatch of all commands ([red]bad script)",
    ]
    assert await events(database) == [
        "dispatch was paused by a-operator ([red]bad script)",
        "dispatch was resumed by a-admin",
    ]


async def test_resume_lifts_only_the_pause_that_it_names(clients, bettercompute):
    await pause(clients, kind="Node-Reboot")
    await pause(clients)
    lifted, again = await bettercompute("dispatch", "resume"), await bettercompute("dispatch", "resume")
    assert (lifted.exit_code, again.exit_code) == (0, 1)
    assert "dispatch resume --kind node.reboot" in " ".join(again.stdout.split())
    assert not (await clients["viewer"].get("/v1/dispatch?kind=script.run")).json()["pauses"]
    assert (await bettercompute("dispatch", "resume", "--kind", "node.reboot")).exit_code == 0


async def test_the_end_of_its_time_is_announced_once(clients, context, database):
    await pause(clients, ttl_ms=60_000, kind="disk.wipe")
    await database.query("UPDATE dispatch_pauses SET ends_at = compute_now()")
    assert not (await clients["viewer"].get("/v1/dispatch")).json()["pauses"]
    for _ in range(2):
        await ExpiryController(database, world=context.world).reconcile()
    assert (await events(database))[1:] == ["dispatch of disk.wipe was resumed (its time was over)"]


async def test_a_gateway_of_an_older_release_is_named(context, bettercompute, database):
    await database.query(
        "INSERT INTO leases (name, token, expires_at, advertise_url, internal_url, version, stream_limit) "
        "VALUES ('gw-old', 't', compute_now() + interval '1 h', '', '', '0.1.0', 1)"
    )
    paused = await bettercompute("dispatch", "pause", "--reason", "incident", "--ttl", "1h")
    assert (paused.exit_code, "is paused" in paused.stdout, "gw-old" in paused.stderr) == (1, True, True)
    assert (await doctor(context)).level is Level.FAILED


async def test_who_may_not_pause_and_what_is_no_pause(clients):
    for number, (labels, reads) in enumerate((({"team": "a"}, 200), ({"bc.dev/owner": "acme"}, 403))):
        request = {"name": f"t{number}", "role": "operator", "labels": labels}
        token = (await clients["admin"].post("/v1/api-tokens", json=request)).json()["token"]
        headers = {"authorization": f"Bearer {token}"}
        assert (await clients["nobody"].get("/v1/dispatch", headers=headers)).status_code == reads
        for verb, body in (("pause", {"reason": "x"}), ("resume", {})):
            assert (await clients["nobody"].post(f"/v1/dispatch/{verb}", json=body, headers=headers)).status_code == 403
            assert (await clients["viewer"].post(f"/v1/dispatch/{verb}", json=body)).status_code == 403
    for body in ({}, {"reason": " "}, {"reason": "x", "kind": ""}, {"reason": "x", "kind": "node.rebot"}):
        assert (await clients["operator"].post("/v1/dispatch/pause", json=body)).status_code in {400, 422}, body


async def test_a_script_waits_for_the_end_of_a_pause(clients, two_nodes, bettercompute, database, monkeypatch):
    monkeypatch.setattr(pause_notice, "_EVERY_S", 0)
    monkeypatch.setattr(script, "BEGINS_WITHIN_S", 0.001)
    monkeypatch.setattr(script, "NEWS_WAIT_MS", 10)
    await pause(clients)
    looks, check = asyncio.Queue(), pause_notice.PauseNotice.check
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(
        pause_notice.PauseNotice,
        "check",
        lambda self: loop.call_soon_threadsafe(looks.put_nowait, None) and check(self),
    )
    running = bettercompute("script", "--node", "n1", "--", "true")
    async with asyncio.timeout(30):
        for _ in range(3):
            await looks.get()
    assert [row["state"] for row in await database.query("SELECT state FROM commands")] == [1]
    await clients["admin"].post("/v1/dispatch/resume", json={})
    said = " ".join((await running).stderr.split())
    assert (said.count(PAUSED), said.count("dispatch is resumed")) == (1, 1)
