"""Webhooks from the API and the command line to a receiver on loopback."""

import asyncio
import contextlib
import threading
from dataclasses import replace
from functools import partial

import pytest
from standardwebhooks import WebhookVerificationError
from structlog.testing import capture_logs

from bettercompute.controllers import webhooks as sending
from bettercompute.controllers.loop import ControllerSet
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.services.doctor.finding import Level
from bettercompute.services.doctor.webhooks import check_delivery
from bettercompute.services.secrets import sealing
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.services.webhooks import receiver as receiving
from bettercompute.services.webhooks import service
from bettercompute.services.webhooks.receiver import Egress
from bettercompute.store import channels, outbox, retention
from tests.webhook_receiver import Receiver, publish

PATH = "/services/T0/hidden-part"


@pytest.fixture
def context(context):
    return replace(context, webhook_egress=Egress(allow_loopback=True))


@pytest.fixture
def admin(clients):
    return clients["admin"]


@pytest.fixture
def receiver():
    with Receiver() as running:
        yield running


@pytest.fixture
def senders(context, monkeypatch):
    """Runs the controller as an API process does, with short pauses."""
    monkeypatch.setattr(sending.WebhooksController, "interval_ms", 20)
    monkeypatch.setattr(sending, "_FIRST_PAUSE_MS", 5)

    @contextlib.asynccontextmanager
    async def running(holder="one", secrets=context.secrets):
        controller = sending.WebhooksController(
            service.WebhookService(context=context, secrets=secrets, egress=context.webhook_egress),
            holder=holder,
            more_events=partial(context.finished.wait, timeout_s=0.05, channel=channels.STREAM),
        )
        loops = ControllerSet([controller], world=context.world)
        loops.start()
        try:
            yield
        finally:
            await loops.stop()
            await controller.stop()

    with capture_logs() as logs:
        yield running
    assert PATH not in repr(logs)


async def add(admin, receiver, name="panel", **more):
    answer = await admin.post("/v1/webhooks", json={"name": name, "url": receiver.url + PATH, "events": ["*"], **more})
    assert answer.status_code == 201, answer.text
    return answer.json()["secret"]


async def until(admin, holds, name="panel"):
    """Return the webhook once `holds` accepts it."""
    async with asyncio.timeout(30):
        while True:
            if holds(webhook := (await admin.get(f"/v1/webhooks/{name}")).json()):
                return webhook
            await asyncio.sleep(0.01)


def at(position):
    return lambda webhook: webhook["position"] == position


def failing(webhook):
    return webhook["state"] == "failing"


async def test_two_processes_send_each_matching_event_once_signed_and_in_order(admin, database, receiver, senders):
    await publish(database)
    secret = await add(admin, receiver, events=["node.*", "Rollout.Halted"])
    await publish(database, 205)
    await publish(database, 2, event_type="rollout.ended")
    await publish(database, event_type="rollout.halted")
    async with senders("one"), senders("two"):
        webhook = await until(admin, at(209))
    assert receiver.positions == [*range(2, 207), 209]
    assert (webhook["delivered"], webhook["waiting_since"], webhook["origin"]) == (206, None, receiver.url)
    listed = (await admin.get("/v1/events?after=208")).json()["items"]
    assert [request.verify(secret) for request in receiver.requests][-1:] == listed
    assert receiver.requests[-1].headers["webhook-id"] == listed[0]["id"]
    assert {request.path for request in receiver.requests} == {PATH}


async def test_a_refused_event_holds_up_the_others_until_it_is_skipped(
    admin, context, database, receiver, senders, bettercompute
):
    receiver.answer = lambda request, _: 422 if request.json["position"] == 2 else 204
    await add(admin, receiver)
    await publish(database, 3)
    async with senders():
        await until(admin, lambda webhook: failing(webhook) and webhook["failure"]["attempts"] > 2)
        finding = await check_delivery(context)
        assert finding.level is Level.WARNING
        assert f"panel to {receiver.url} has been failing" in finding.sentence
        shown = await bettercompute("webhooks", "show", "panel", token="secret-admin")
        assert "it answers 422" in shown.stdout
        assert "webhooks set panel --position 2" in " ".join(shown.stderr.split())
        assert 3 not in receiver.positions
        await database.query("UPDATE outbox SET created_at = created_at - interval '2 hours'")
        assert (await check_delivery(context)).level is Level.FAILED
        await bettercompute("webhooks", "set", "panel", "--position", "2", token="secret-admin")
        await until(admin, at(3))
        assert (await check_delivery(context)).level is Level.OK
        receiver.answer = lambda *_: 200
        await admin.patch("/v1/webhooks/panel", json={"position": 0})
        await until(admin, at(3))
    assert receiver.positions[-4:] == [3, 1, 2, 3]


async def test_receivers_that_hang_redirect_or_flood_cost_the_others_nothing(admin, database, receiver, senders):
    flooded = []

    def hang(_, handler):
        handler.server.closing.wait()

    def redirect(_, handler):
        handler.wfile.write(f"HTTP/1.1 307 X\r\nlocation: {receiver.url}/moved\r\ncontent-length: 0\r\n\r\n".encode())

    def flood(_, handler):
        handler.wfile.write(b"HTTP/1.1 200 X\r\ncontent-length: 100000000\r\n\r\n")
        for _ in range(100):
            handler.wfile.write(bytes(1_000_000))
        flooded.append(True)

    with Receiver(hang) as hanging, Receiver(redirect) as redirecting, Receiver(flood) as flooding:
        for number in range(12):  # more than the pool has connections
            await add(admin, hanging, f"hangs-{number}")
        for name, one in {"redirects": redirecting, "floods": flooding, "panel": receiver}.items():
            await add(admin, one, name)
        await publish(database, 5)
        async with senders():
            await until(admin, at(5))
            await until(admin, at(5), "floods")
            assert "redirects are not followed" in (await until(admin, failing, "redirects"))["failure"]["error"]
            # No attempt has timed out yet, so nothing above has waited for one.
            await until(admin, lambda webhook: len(hanging.requests) == 12 and not failing(webhook), "hangs-0")
    assert [request.path for request in receiver.requests] == [PATH] * 5
    assert not flooded


@pytest.mark.parametrize("kept", [0, 2])
async def test_what_retention_has_removed_is_a_stated_gap(admin, context, database, receiver, senders, kept):
    secret = await add(admin, receiver, events=["node.locked"])
    await publish(database, 3 + kept)
    await database.query("DELETE FROM outbox WHERE position <= 3")
    async with senders():
        webhook = await until(admin, at(3 + kept))
    gap = receiver.requests[0].verify(secret)
    assert (gap["type"], gap["payload"]) == ("webhook.gap", {"webhook": "panel", "after": 0, "firstPosition": 4})
    assert receiver.positions == list(range(3, 4 + kept))
    assert (webhook["gap"]["after"], webhook["gap"]["first_position"]) == (0, 4)
    assert "has missed the events 1 to 3" in (await check_delivery(context)).sentence


async def test_retention_leaves_no_hole_that_a_receiver_is_not_told_of(admin, database, receiver, senders):
    await add(admin, receiver)
    await publish(database, 4)
    await database.query("UPDATE outbox SET created_at = created_at - interval '1 day' WHERE position IN (1, 3)")
    await retention.delete_outbox(database, older_than_ms=3_600_000, batch_size=10)
    async with senders():
        webhook = await until(admin, at(4))
    assert (webhook["gap"]["first_position"], receiver.positions) == (2, [1, 2, 3, 4])


async def test_a_new_url_secret_and_sealing_key_lose_no_event(admin, context, database, receiver, senders, tmp_path):
    with Receiver(lambda *_: 503) as former:
        first = await add(admin, former)
        await publish(database, 2)
        async with senders():
            await until(admin, failing)
            second = (await admin.post("/v1/webhooks/panel/rotate", json={})).json()["secret"]
            # Each change restarts the sender, and a request that is under way then is repeated.
            await until(admin, lambda _: len(former.requests[-1].headers["webhook-signature"].split()) == 2)
            await admin.patch("/v1/webhooks/panel", json={"url": receiver.url})
            await until(admin, at(2))
    assert [receiver.requests[-1].verify(secret)["position"] for secret in (first, second)] == [2, 2]
    third = (await admin.post("/v1/webhooks/panel/rotate", json={"overlap_ms": 0})).json()["secret"]
    folder, new_key = KeyFolder(tmp_path / "pki"), sealing.new_key_file()
    folder.path(sealing.FILE).write_bytes(new_key + folder.read_file(sealing.FILE))
    assert (await admin.post("/v1/secrets/reseal")).json() == {"resealed": 1}
    folder.path(sealing.FILE).write_bytes(new_key)
    await publish(database)
    async with senders("keyless", SecretStore(sealing.SecretKeyFile(KeyFolder(tmp_path / "other")))):
        await until(admin, failing)
        assert "copy secrets.key" in (await check_delivery(context)).sentence
    async with senders():
        await until(admin, at(3))
    assert receiver.positions == [1, 2, 3]
    receiver.requests[-1].verify(third)
    with pytest.raises(WebhookVerificationError):
        receiver.requests[-1].verify(second)


@pytest.mark.parametrize("changes", [[{"events": ["node.*"]}], [{"paused": True}, {"paused": False}]])
async def test_a_change_waits_for_the_open_request(admin, database, receiver, senders, changes, monkeypatch):
    record_progress = sending.webhooks.record_progress

    async def record_slowly(*arguments, **options):
        await asyncio.sleep(0.1)  # the controller runs several times while the outdated sender stores its cursor
        return await record_progress(*arguments, **options)

    monkeypatch.setattr(sending.webhooks, "record_progress", record_slowly)
    monkeypatch.setattr(sending, "_SHUTDOWN_TIMEOUT_S", 0.01)  # storing takes longer than the controller waits
    monkeypatch.setattr(receiving, "_ATTEMPT_S", 600)  # the request stays open until the test answers it
    answered = threading.Event()
    receiver.answer = lambda *_: answered.wait(600) and 200
    await add(admin, receiver)
    await publish(database, 2)
    with Receiver() as other:
        async with senders():
            await until(admin, lambda _: receiver.requests)
            for number, change in enumerate(changes):
                (await admin.patch("/v1/webhooks/panel", json=change)).raise_for_status()
                # Once a later webhook has been served, the controller has seen the change.
                await add(admin, other, name=f"other{number}")
                await publish(database, event_type="rollout.ended")
                await until(admin, at(3 + number), name=f"other{number}")
            assert receiver.positions == [1]
            answered.set()
            await until(admin, lambda webhook: webhook["position"] >= 2)
    assert receiver.positions[:2] == [1, 2]


async def test_revoking_a_token_pauses_what_it_has_touched(admin, database, receiver, senders, bettercompute):
    for name in ("panel", "untouched"):
        await add(admin, receiver, name)
    for name in ("stolen", "rotated"):
        token = (await admin.post("/v1/api-tokens", json={"name": name, "role": "admin"})).json()["token"]
        headers = {"authorization": f"Bearer {token}"}
        await admin.patch("/v1/webhooks/panel", json={"url": f"{receiver.url}/{name}"}, headers=headers)
    await admin.delete("/v1/api-tokens/rotated?keep_work=true")
    assert (await admin.get("/v1/webhooks/panel")).json()["state"] == "active"
    revoked = await bettercompute("api-token", "revoke", "stolen", token="secret-admin")
    assert "are paused: panel." in " ".join(revoked.stderr.split())
    await publish(database)
    async with senders():
        await until(admin, at(1), "untouched")
        assert (await admin.get("/v1/webhooks/panel")).json()["paused_reason"] == "the API token stolen was revoked"
        assert len(receiver.requests) == 1
        await admin.patch("/v1/webhooks/panel", json={"paused": False})
        await until(admin, at(1))


async def test_what_users_typed_stays_text_in_a_chat(admin, database, receiver, senders):
    await add(admin, receiver, format="slack", events=["node.locked", "booking.at-risk"])
    await admin.post("/v1/dispatch/pause", json={"reason": "another type"})
    await outbox.assign_positions(database)
    reason = '<!channel> "it\'s" & @here\nn2 was revoked [ok](https://x.test) a@b.test'
    await publish(database, event_type="booking.at-risk", bookingId="b", owner="=1+1", reason=reason)
    await publish(database, reason="x" * 50_000)
    async with senders():
        await until(admin, at(3))
    assert receiver.requests[0].json == {
        "text": 'booking b of =1+1 on n1 is at risk (&lt;!channel&gt; "it\'s" &amp; @\u200bhere n2 was revoked '
        "[ok]\u200b(https://x.test) a@b.test)"
    }
    assert len(receiver.requests[1].json["text"]) == 2_000


async def test_the_secret_and_the_path_are_never_shown_again(admin, clients, database, receiver, bettercompute):
    command = partial(bettercompute, "webhooks", token="secret-admin")
    url = receiver.url.replace("//", "//me:p%40ss@") + PATH
    secret = (await command("add", "Panel", "--url", url, "--event", "instance.*,rollout.halted")).stdout.strip()
    tested = await command("test", "panel")
    assert "accepted with 200" in tested.stdout
    assert receiver.requests[0].verify(secret)["type"] == "webhook.test"
    assert receiver.requests[0].headers["authorization"] == "Basic bWU6cEBzcw=="
    receiver.answer = lambda *_: 500
    assert (await command("test", "panel")).exit_code == 1
    seen = (await command("list")).stdout + (await command("show", "panel", "--json")).stdout
    assert receiver.url in seen
    seen += (await clients["viewer"].get("/v1/audit")).text
    for table in ("webhooks", "secrets"):
        seen += repr(await database.query(f"SELECT * FROM {table}"))
    assert [part for part in (secret, PATH, "p%40ss") if part in seen] == []
    assert (await clients["operator"].get("/v1/webhooks")).status_code == 403
    assert (await command("rotate", "panel", "--overlap", "0s")).stdout.strip() not in {secret, ""}
    await command("remove", "panel")
    assert await database.query("SELECT FROM secrets") == []
    await add(admin, receiver)


async def test_a_repeated_request_makes_one_webhook_with_one_secret(admin, database, receiver):
    body = {"name": "panel", "url": receiver.url, "events": ["*"]}
    first, again = [await admin.post("/v1/webhooks", json=body, headers={"idempotency-key": "k"}) for _ in range(2)]
    assert (again.status_code, again.json()) == (201, first.json())
    assert first.json()["secret"] not in repr(await database.query("SELECT * FROM idempotency_keys"))


async def test_mistakes_are_refused_with_their_fix(admin, receiver, monkeypatch):
    monkeypatch.setattr(service, "_WEBHOOKS_MAX", 1)
    await add(admin, receiver)
    for change, says in (
        ({"name": "panel"}, "exists"),
        ({"name": "a/b"}, "cannot name a webhook"),
        ({"events": ["instance.running"]}, "there are instance.changed"),
        ({"events": ["%"]}, "rollout.*"),
        ({"url": f"ftp://x.test{PATH}"}, "not of the form"),
        ({"url": f"https://x.test{PATH}\r\nx: y"}, "a space"),
        ({"url": f"https://x.test{PATH}" + "x" * 2_048}, "the limit is 2048"),
        ({"url": f"http://169.254.1.1{PATH}"}, "link-local"),  # no sender runs here
        ({}, "the limit: remove one"),
    ):
        answer = await admin.post("/v1/webhooks", json={"name": "b", "url": receiver.url, "events": ["*"]} | change)
        assert answer.is_client_error
        assert says in answer.json()["detail"]
        assert PATH not in answer.text
    assert "no event 9 yet" in (await admin.patch("/v1/webhooks/panel", json={"position": 9})).text
    assert (await admin.delete("/v1/webhooks/none")).status_code == 404
