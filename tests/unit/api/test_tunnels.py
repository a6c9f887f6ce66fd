"""Tunnels through the API over a socket: rights, bytes both ways, every end and its record."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import errno
import io
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from typer.testing import CliRunner
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import InvalidStatus

from bettercompute.api import bounds
from bettercompute.api.tunnels import MESSAGE_BYTES_MAX, PROTOCOL
from bettercompute.cli.application import app
from bettercompute.protocol import messages
from bettercompute.server.http import HttpServer, listen
from bettercompute.services import tunnels as services
from bettercompute.services.tunnels import TunnelService
from bettercompute.store import tunnels
from bettercompute.store.tunnels import NewTunnel
from tests.unit.api.conftest import warm_app
from tests.unit.api.tunnel_frames import WAIT_S, closed, data, frame
from tests.unit.api.tunnel_node import PlayedNode, hostile_key

NIL_ID = "00000000-0000-0000-0000-000000000000"
SHELL = {"op": "exec", "why": "disk full", "argv": ["bash", "-l"], "environment": {"TERM": "xterm", "LANG": "C"}}
TERMINAL = {**SHELL, "terminal": {"rows": 40, "columns": 120}}


class Site:
    """The API on a port, with one node that has a session."""

    def __init__(self, context: Any, node: PlayedNode, *, recordings: Path) -> None:
        self.node = node
        self.tunnels = TunnelService(context, relay=node, recordings=recordings)
        self.server = HttpServer(
            warm_app(dataclasses.replace(context, tunnels=self.tunnels)),
            listener=listen("127.0.0.1", 0, purpose="api"),
            websocket_bytes_max=MESSAGE_BYTES_MAX,
        )
        self.tunnels.start()

    def connect(self, *, token: str = "secret-admin", node_id: str = "n1", **options: Any) -> Any:
        url = f"{self.server.url.replace('http', 'ws')}/v1/nodes/{node_id}/tunnel"
        headers = {"authorization": f"Bearer {token}"} if token else {}
        return connect(
            url, **{"subprotocols": [PROTOCOL], "additional_headers": headers, "proxy": None, "max_queue": 1, **options}
        )

    @contextlib.asynccontextmanager
    async def open(self, request: Any = SHELL, **options: Any) -> AsyncIterator[ClientConnection]:
        """Open a tunnel into which bytes can go."""
        async with asyncio.timeout(WAIT_S), self.connect(**options) as client:
            await client.send(json.dumps(request))
            assert (await frame(client)).opened.tunnel_id
            yield client

    async def refused(self, **options: Any) -> tuple[int, dict[str, Any]]:
        """Return the answer to an upgrade that is refused."""
        async with asyncio.timeout(WAIT_S):
            with pytest.raises(InvalidStatus) as refused:
                await self.connect(**options)
        response = refused.value.response
        assert response.headers["content-type"] == "application/problem+json"
        return response.status_code, json.loads(response.body)


END = messages.TunnelFrame(input_end=messages.TunnelInputEnd()).SerializeToString()


@pytest.fixture
async def site(clients, context, two_nodes, database, tmp_path, monkeypatch):
    node = PlayedNode("n1")
    await node.connect(database)
    monkeypatch.setattr(services, "ensure_ticket_keys", node.signer)
    monkeypatch.setattr(services, "SUPERVISE_INTERVAL_S", 0.05)
    made = Site(context, node, recordings=tmp_path)
    yield made
    await made.tunnels.stop()
    await made.server.stop()
    node.stop()


async def ended(client: httpx.AsyncClient) -> dict[str, Any]:
    """Return the record of the newest tunnel when it has ended."""
    async with asyncio.timeout(WAIT_S):
        while True:
            items = (await client.get("/v1/tunnels")).json()["items"]
            if items and items[0]["state"] == "ended":
                return items[0]
            await asyncio.sleep(0.02)


async def test_bytes_go_both_ways_and_all_is_on_record(site, clients, context) -> None:
    async with site.open() as client:
        await client.send(data(b"hello"))
        assert (await frame(client)).data.data == b"hello"
        await client.send(b"")  # a sign of life
        await client.send(END)
        assert (await closed(client)) == messages.TunnelClosed(exit_code=3)
    found = await ended(clients["operator"])
    expected = {
        "node_id": "n1",
        "opened_by": "a-admin",
        "why": "disk full",
        "op": "exec",
        "root": False,
        "request": {"argv": ["bash", "-l"], "directory": "", "environment": ["LANG", "TERM"]},
        "exit_code": 3,
        "reason": "",
        "input_bytes": 5,
        "output_bytes": 5,
        "recording": "",
    }
    assert {name: found[name] for name in expected} == expected
    [entry] = await context.database.fetch(
        "audit.list_of_target",
        since_ms=None,
        until_ms=None,
        target="node/n1",
        actor=None,
        action=None,
        before="\uffff",
        page_size=10,
    )
    assert (entry["actor"], entry["action"], entry["why"]) == ("a-admin", "tunnel.open", "disk full")
    assert (await clients["operator"].get(f"/v1/tunnels/{found['tunnel_id'][:13]}")).json() == found
    assert (await clients["operator"].get("/v1/tunnels", params={"open": True})).json()["items"] == []


async def test_a_browser_names_its_token_as_a_subprotocol(site) -> None:
    async with site.open(token="", subprotocols=[PROTOCOL, "bc.token.secret-admin"]) as client:
        assert client.subprotocol == PROTOCOL


@pytest.mark.parametrize(
    ("options", "status", "reason"),
    [
        ({"token": ""}, 401, "unauthenticated"),
        ({"token": "wrong"}, 401, "unauthenticated"),
        ({"token": "secret-viewer"}, 403, "access-denied"),
        ({"node_id": "n9"}, 404, "not-found"),
        ({"node_id": "n1/x"}, 404, "http"),
        ({"subprotocols": None}, 400, "bad-request"),
    ],
)
async def test_what_is_refused_before_the_upgrade_is_a_problem_document(site, options, status, reason) -> None:
    code, problem = await site.refused(**options)
    assert (code, problem["reason"]) == (status, reason)


async def test_a_token_without_a_login_neither_enters_nor_looks(site, clients, database) -> None:
    async with database.transaction() as transaction:
        await transaction.script("UPDATE api_tokens SET login = 'none' WHERE name = 'a-operator'")
    code, problem = await site.refused(token="secret-operator")
    assert (code, problem["reason"]) == (403, "login-denied")
    assert "--login user" in problem["detail"]
    assert (await clients["operator"].get("/v1/tunnels")).status_code == 403


async def test_a_locked_node_is_closed_to_people_too(site, clients) -> None:
    await clients["operator"].post("/v1/nodes/n1/lock", json={"reason": "disk is being replaced"})
    code, problem = await site.refused()
    assert (code, problem["reason"]) == (409, "node-locked")
    assert "locked by a-operator: disk is being replaced" in problem["detail"]
    assert "nodes unlock n1" in problem["detail"]


async def test_a_request_without_an_upgrade_hears_of_the_proxy(site, clients) -> None:
    answer = await clients["operator"].get("/v1/nodes/n1/tunnel")
    assert (answer.status_code, answer.json()["reason"]) == (426, "upgrade-required")
    assert "the proxy must pass the headers Upgrade and Connection" in answer.json()["detail"]


async def test_more_tunnels_than_the_process_takes_are_refused(site, monkeypatch) -> None:
    monkeypatch.setattr(bounds, "WEBSOCKETS_MAX", 1)
    async with site.open():
        code, problem = await site.refused()
    assert (code, problem["reason"]) == (503, "too-many")


@pytest.mark.parametrize(
    ("request_text", "reason", "says"),
    [
        ('{"op": "exec", "root": true}', "login-denied", "not as root"),
        ('{"op": "dance"}', "bad-request", "must be exec, tcp or ssh"),
        ("{", "bad-request", "not JSON"),
        (b"{}", "bad-request", "the first message must be the request"),
        ('{"op": "ssh", "instance": "i-1"}', "no-tunnels", "runs no instances"),
        ('{"op": "exec", "user": "postgres"}', "no-tunnels", "does not support --user: upgrade it"),
        ('{"op": "exec", "user": "postgres", "root": true}', "bad-request", "a program has one user"),
        ('{"op": "exec", "user": "a b"}', "bad-request", "must be the name of an account"),
    ],
)
async def test_a_request_that_is_not_granted_is_closed_with_the_fix(site, request_text, reason, says) -> None:
    async with site.connect(token="secret-operator") as client:
        await client.send(request_text)
        found = await closed(client)
    assert (found.exit_code, found.reason) == (255, reason)
    assert says in found.message


async def test_a_ramdisk_takes_the_login_root(site, database) -> None:
    await database.query("UPDATE nodes SET role = 'ramdisk'")
    async with site.connect(token="secret-operator") as client:
        await client.send('{"op": "exec"}')
        assert (await closed(client)).reason == "login-denied"


@pytest.mark.parametrize(
    ("change", "reason"),
    [("SET state = 'disconnected'", "not-connected"), ("SET state = state", "no-tunnels")],
)
async def test_a_node_that_cannot_open_says_what_to_do(site, database, change, reason) -> None:
    async with database.transaction() as transaction:
        await transaction.script(
            f"UPDATE nodes {change} WHERE node_id = 'n1'; UPDATE node_sessions SET capabilities = '{{}}'"
        )
    async with site.connect() as client:
        await client.send(json.dumps(SHELL))
        found = await closed(client)
    assert found.reason == reason


async def test_a_websocket_node_and_an_older_daemon_are_refused_at_once(site, database) -> None:
    async def refusal(request):
        async with site.connect() as client:
            await client.send(json.dumps(request))
            found = await closed(client)
        assert found.reason == "no-tunnels"
        return found.message

    assert "`multiplex`" in await refusal({"op": "tcp", "host": "localhost", "port": 80, "multiplex": True})
    async with database.transaction() as transaction:
        await transaction.script("UPDATE node_sessions SET signed_only = true")
    assert "is connected by a WebSocket, which carries no tunnels" in await refusal(SHELL)


async def test_forwarded_ports_leave_the_last_slots_to_shells(site, monkeypatch) -> None:
    monkeypatch.setattr(services, "TUNNELS_PER_NODE_MAX", 2)
    monkeypatch.setattr(services, "SLOT_WAIT_S", 0.05)
    forwarded = {"op": "tcp", "host": "localhost", "port": 80}
    async with site.open(forwarded), site.connect() as second:
        await second.send(json.dumps(forwarded))
        assert "the last 1 only for shells" in (await closed(second)).message
        async with site.open() as shell:
            await shell.send(data(b"in"))
            assert (await frame(shell)).data.data == b"in"


@pytest.mark.parametrize(
    ("order", "reason", "says"),
    [
        ("end", "ended", "a-operator ended the tunnel"),
        ("lock", "node-locked", "locked by a-operator"),
        ("revoke", "revoked", "the identity of node n1 is revoked"),
        ("token", "access-revoked", "the token a-admin may no longer access node n1"),
    ],
)
async def test_an_order_ends_it_and_names_its_maker(site, clients, order, reason, says) -> None:
    async with site.open() as client:
        [found] = (await clients["operator"].get("/v1/tunnels", params={"open": True})).json()["items"]
        if order == "end":
            answer = await clients["operator"].delete(f"/v1/tunnels/{found['tunnel_id']}")
            assert answer.json()["end_asked_by"] == "a-operator"
        elif order == "token":
            await clients["admin"].delete("/v1/api-tokens/a-admin")
        else:
            await clients["operator" if order == "lock" else "admin"].post(f"/v1/nodes/n1/{order}", json={})
        last = await closed(client)
    assert (last.exit_code, last.reason) == (255, reason)
    assert says in last.message
    async with asyncio.timeout(WAIT_S):
        await site.node.tunnels[0].cut.wait()
    assert (await ended(clients["operator"]))["reason"] == reason


async def test_a_node_that_leaves_the_labels_of_a_token_closes_its_tunnels(site, clients, database) -> None:
    await clients["operator"].patch("/v1/nodes/n1/labels", json={"set": {"team": "a"}})
    async with database.transaction() as transaction:
        await transaction.script("UPDATE api_tokens SET label_scope = '{\"team\": \"a\"}' WHERE name = 'a-operator'")
    assert (await site.refused(token="secret-operator", node_id="n2"))[0] == 403
    async with site.open(token="secret-operator") as client:
        assert len((await clients["operator"].get("/v1/tunnels")).json()["items"]) == 1
        await client.send(data(b"still open"))
        assert (await frame(client)).data.data == b"still open"
        await clients["admin"].patch("/v1/nodes/n1/labels", json={"remove": ["team"]})
        assert (await closed(client)).reason == "access-revoked"
    assert (await clients["operator"].get("/v1/tunnels")).json()["items"] == []


@pytest.mark.parametrize("how", ["killed", "silent"])
async def test_a_client_that_is_gone_takes_its_program_along(site, clients, monkeypatch, how) -> None:
    if how == "silent":
        monkeypatch.setattr(services, "CLIENT_SILENCE_S", 0.2)
    async with site.open() as client:
        if how == "killed":
            client.transport.abort()
        await site.node.tunnels[0].cut.wait()
    assert (await ended(clients["operator"]))["reason"] == "client-gone"


async def test_a_client_is_not_silent_while_its_program_reads_nothing(site, monkeypatch) -> None:
    goes_on = asyncio.Event()

    async def busy(_: Any) -> messages.TunnelClosed:
        await goes_on.wait()
        return messages.TunnelClosed(exit_code=0)

    site.node.play = busy
    async with site.open() as client:
        [tunnel] = site.node.tunnels
        for _ in range(3):
            await client.send(data(b"x"))
        await tunnel.holds_up.wait()
        monkeypatch.setattr(services, "CLIENT_SILENCE_S", 0.05)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.5):
                await tunnel.cut.wait()
        goes_on.set()
        assert (await closed(client)).exit_code == 0


async def test_nothing_is_queued_for_a_reader_that_pauses(site) -> None:
    pieces = 800

    async def much(tunnel: Any) -> messages.TunnelClosed:
        for _ in range(pieces):
            await tunnel.write(b"x" * (64 << 10))
        return messages.TunnelClosed(exit_code=0)

    site.node.play = much
    async with site.open() as client:
        sent = -1
        while sent != site.node.tunnels[0].sent_pieces:  # until the node stands still
            sent = site.node.tunnels[0].sent_pieces
            await asyncio.sleep(0.3)
        assert sent < pieces / 2, "only the kernel's buffers are filled"
        read = 0
        while (found := await frame(client)).HasField("data"):
            read += len(found.data.data)
        assert (read, found.closed.exit_code) == (pieces * (64 << 10), 0)


@pytest.mark.parametrize(("offered", "limit"), [(0, 64 << 10), (100_000, 100_000), (1 << 30, 256 << 10)])
async def test_input_frames_are_as_large_as_the_node_offers(site, offered, limit) -> None:
    site.node.input_bytes_max = offered
    async with asyncio.timeout(WAIT_S), site.connect() as client:
        await client.send(json.dumps(SHELL))
        assert (await frame(client)).opened.input_bytes_max == limit
        await client.send(data(bytes(limit)))
        await client.send(b"")  # the played call passes frames on only when the API waits, as it does after a small one
        assert len((await frame(client)).data.data) == limit
        await client.send(data(bytes(limit + 1)))
        assert (await closed(client)).reason == "bad-frame"


async def test_a_gateway_cannot_answer_for_the_node(site) -> None:
    site.node.signs_by = hostile_key()
    async with site.connect() as client:
        await client.send(json.dumps(SHELL))
        assert (await closed(client)).reason == "bad-frame"


async def test_a_gateway_cannot_write_into_a_tunnel(site) -> None:
    async def forged(tunnel: Any) -> None:
        await tunnel.send_raw(data(b"typed by somebody else"))

    site.node.play = forged
    async with site.open() as client:
        last = await closed(client)
    assert (last.reason, last.exit_code) == ("bad-frame", 255)


async def test_a_tunnel_without_a_last_frame_has_failed(site) -> None:
    async def vanish(_: Any) -> None:
        return None

    site.node.play = vanish
    async with site.open() as client:
        last = await closed(client)
    assert (last.reason, last.exit_code) == ("lost", 255)


async def test_a_process_that_stops_says_so(site) -> None:
    async with site.open() as client:
        stopping = asyncio.create_task(site.tunnels.stop())
        assert (await closed(client)).reason == "stopping"
        await stopping


async def test_a_terminal_is_recorded_and_what_is_typed_is_not(site, clients, tmp_path) -> None:
    async def shell(tunnel: Any) -> messages.TunnelClosed:
        assert (await tunnel.read()).data.data == b"secret"
        assert (await tunnel.read()).resize.rows == 50
        await tunnel.write("grün".encode()[:3])  # half of a character
        await tunnel.write("grün".encode()[3:])
        return messages.TunnelClosed(exit_code=0)

    site.node.play = shell
    async with site.open(TERMINAL) as client:
        await client.send(data(b"secret"))
        resize = messages.TunnelResize(rows=50, columns=100)
        await client.send(messages.TunnelFrame(resize=resize).SerializeToString())
        await closed(client)
    found = await ended(clients["operator"])
    path = tmp_path / f"{found['tunnel_id']}.cast"
    assert (found["recording"], found["recording_problem"]) == (str(path), "")
    assert path.stat().st_mode & 0o777 == 0o600
    header, *events = [json.loads(line) for line in path.read_text().splitlines()]
    assert (header["version"], header["width"], header["height"]) == (2, 120, 40)
    assert [event[1] for event in events] == ["r", "o", "o"]
    assert "".join(event[2] for event in events if event[1] == "o") == "grün"
    assert events[0][2] == "100x50"


async def test_a_full_disk_ends_the_recording_and_not_the_terminal(site, clients, monkeypatch) -> None:
    class FullDisk(io.FileIO):
        def write(self, _: Any) -> int:
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(io, "FileIO", FullDisk)
    async with site.open(TERMINAL) as client:
        await client.send(data(b"still here"))
        assert (await frame(client)).data.data == b"still here"
        await client.send(END)
        assert (await closed(client)).exit_code == 3
    assert "No space left on device" in (await ended(clients["operator"]))["recording_problem"]


async def test_a_tunnel_of_a_killed_process_is_lost_after_a_minute(clients, database) -> None:
    new = NewTunnel(tunnel_id=NIL_ID, node_id="n1", opened_by="ops", why="", op="exec", root=False, request={})
    async with database.transaction() as transaction:
        await tunnels.insert(transaction, new)
        await transaction.script("UPDATE tunnels SET alive_at = compute_now() - interval '61 s'")
    found = await ended(clients["operator"])
    assert (found["reason"], found["exit_code"]) == ("lost", None)
    assert (await clients["operator"].get("/v1/tunnels", params={"open": True})).json()["items"] == []


async def test_the_command_line_lists_shows_and_ends_tunnels(site, clients) -> None:
    def run(*arguments: str) -> str:
        environment = {"BETTER_COMPUTE_API": site.server.url, "BETTER_COMPUTE_TOKEN": "secret-operator"}
        done = CliRunner().invoke(app, ["tunnels", *arguments], env=environment)
        assert done.exit_code == 0, done.output
        return done.output

    async with site.open({**SHELL, "root": True}) as client:
        header, line = (await asyncio.to_thread(run, "list", "--open", "--node", "N1")).splitlines()
        row = dict(zip(header.split("\t"), line.split("\t"), strict=True))
        assert (row["node"], row["by"], row["state"], row["root"]) == ("n1", "a-admin", "open", "yes")
        assert (row["what"], row["why"]) == ("bash -l", "disk full")
        answer = await asyncio.to_thread(run, "end", row["tunnel"][:13])
        # The tunnel may end before the API has read it for its response.
        assert f"{row['tunnel']}: ends within 5 s" in answer or f"{row['tunnel']}: has ended" in answer
        assert (await closed(client)).reason == "ended"
    await ended(clients["operator"])
    shown = await asyncio.to_thread(run, "show", row["tunnel"])
    assert "LANG TERM" in shown
    assert "a-operator ended the tunnel" in shown
    assert "has ended" in await asyncio.to_thread(run, "end", row["tunnel"])


async def test_ending_a_console_session_closes_its_tunnel(site, clients) -> None:
    session = (await clients["operator"].post("/v1/sessions")).json()
    async with site.open(token=session["token"]) as client:
        await clients["admin"].delete(f"/v1/sessions/{session['session_id']}")
        assert (await closed(client)).reason == "access-revoked"
