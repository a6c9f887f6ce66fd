"""Scripts over the API and from the command line: who may run them, who sees them, and what a user gets to read."""

from __future__ import annotations

import asyncio
import base64
import json

import pytest

from bettercompute.cli import script as cli_script
from bettercompute.protocol import messages
from bettercompute.store import api_tokens, commands
from bettercompute.store.api_tokens import Login

UNAME = {"kind": "script.run", "nodes": ["n1"], "payload": {"argv": ["uname", "-r"]}}
ROOT = UNAME | {"kind": "script.root"}


async def finish(database, node_id, stdout=b"", stderr=b"", *, exit_code=0) -> None:
    """The program of a node has ended."""
    result = messages.ScriptResult(
        exit_code=exit_code,
        stdout=messages.ScriptOutput(data=stdout),
        stderr=messages.ScriptOutput(data=stderr),
        user="bcd-run",
    )
    async with database.transaction() as transaction:
        rows = await transaction.query(
            "UPDATE commands SET state = $2, reason = $3, result = $4, finished_at = compute_now()"
            " WHERE node_id = $1 AND state < 5 RETURNING id",
            node_id,
            6 if exit_code else 5,
            "exit-code" if exit_code else "",
            result.SerializeToString(),
        )
        await commands.notify_finished(transaction, command_ids=[row["id"] for row in rows])


@pytest.fixture
async def token(context):
    """Makes a token and returns its text."""

    async def make(role: str, login: Login) -> str:
        text = f"secret-{role}-{login.name}"
        await api_tokens.create(
            context.database,
            token_id=text,
            name=f"{role}-{login.name}".lower(),
            sha256=api_tokens.sha256_of(text),
            role=role,
            login=login,
            created_by="test",
        )
        return text

    return make


def bearer(text: str) -> dict[str, str]:
    return {"authorization": f"Bearer {text}"}


@pytest.mark.parametrize(
    ("login", "may"),
    [(Login.NONE, set()), (Login.USER, {"script.run"}), (Login.ROOT, {"script.run", "script.root"})],
)
async def test_the_login_of_a_token_decides_what_it_may_run(clients, two_nodes, token, login, may) -> None:
    headers = bearer(await token("operator", login))
    for request in (UNAME, ROOT):
        for path in ("/v1/commands", "/v1/commands/preview"):
            answer = await clients["nobody"].post(path, json=request, headers=headers)
            if request["kind"] in may:
                assert answer.is_success, answer.text
                continue
            assert (answer.status_code, answer.json()["reason"]) == (403, "login-denied")
            needed = "root" if request is ROOT else "user"
            assert f"api-tokens create NAME --role operator --login {needed}" in answer.json()["detail"]


async def test_only_who_may_run_a_script_sees_its_text_and_output(clients, database, two_nodes, token) -> None:
    made = (
        await clients["admin"].post("/v1/commands", json=ROOT | {"payload": {"argv": ["cat", "/etc/shadow"]}})
    ).json()
    command_id, batch_id = made["commands"][0]["id"], made["batch_id"]
    await finish(database, "n1", b"root:x:1\n")
    await database.query("UPDATE commands SET attestation = 'verified'")
    await database.query(
        "INSERT INTO command_output (command_id, output_offset, node_id, data) VALUES ($1, 0, 'n1', 'root:x:1')",
        command_id,
    )
    readers = {
        "viewer": ("secret-viewer", False),
        "ordinary": (await token("operator", Login.USER), False),
        "root": ("secret-admin", True),
    }
    for name, (text, may) in readers.items():
        headers = bearer(text)

        async def read(path, headers=headers):
            return await clients["nobody"].get(path, headers=headers)

        for shown in (
            (await read(f"/v1/commands/{command_id}")).json(),
            (await read("/v1/commands")).json()["items"][0],
        ):
            assert (shown["state"], shown["created_by"], shown["kind"]) == ("succeeded", "a-admin", "script.root"), name
            assert shown["withheld"] is not may
            assert (shown["payload"], shown["result"]) == ({}, None) or may
        outputs = [
            await read(f"/v1/commands/{command_id}/output"),
            await read(f"/v1/batches/{batch_id}/output?command={command_id}:0"),
        ]
        assert [answer.status_code for answer in outputs] == [200 if may else 403] * 2
        assert all("cm9vdD" in answer.text for answer in outputs) is may
        whole = await read(f"/v1/commands/{command_id}/output/stdout")
        assert (whole.status_code, whole.content == b"root:x:1\n") == (200 if may else 403, may)
    await database.query("UPDATE commands SET attestation = 'forged'")
    forged = await clients["admin"].get(f"/v1/commands/{command_id}/output/stdout?partial=true")
    assert (forged.status_code, "a gateway may have made it" in forged.text) == (409, True)


async def test_a_result_over_a_websocket_is_unauthenticated_until_verified(clients, database, two_nodes, bettercompute):
    command_id = (await clients["operator"].post("/v1/commands", json=UNAME)).json()["commands"][0]["id"]
    await finish(database, "n1")
    for attestation in ("none", "expected", "verified"):
        await database.query("UPDATE commands SET unauthenticated = true, attestation = $1", attestation)
        shown = await bettercompute("commands", "show", command_id)
        assert ("without a verified signature" in shown.output) == (attestation != "verified"), shown.output


async def test_a_listing_cuts_long_texts_and_one_command_has_them_whole(clients, two_nodes) -> None:
    text = "#!/bin/sh\n" + "echo hello\n" * 10_000
    made = await clients["operator"].post("/v1/commands", json=UNAME | {"payload": {"script": text}})
    [listed] = (await clients["operator"].get("/v1/commands")).json()["items"]
    assert listed["payload"]["script"].endswith("... (110,010 characters)")
    one = (await clients["operator"].get(f"/v1/commands/{made.json()['commands'][0]['id']}")).json()
    assert one["payload"] == {"script": text}


async def test_pages_of_large_outputs_are_short_and_lose_nothing(clients, database, four_nodes, monkeypatch) -> None:
    monkeypatch.setattr(commands, "PAGE_BYTES_MAX", 100_000)
    made = await clients["operator"].post("/v1/commands", json=UNAME | {"nodes": ["n1", "n2", "n3", "n4"]})
    for number in range(1, 4):
        await finish(database, f"n{number}", b"x" * 60_000)
    for query in ("", f"&batch_id={made.json()['batch_id']}", "&selector=site=default"):
        pages, after = [], ""
        while after is not None:
            page = (await clients["operator"].get(f"/v1/commands?limit=4{query}{after and f'&after={after}'}")).json()
            pages.append([item["node_id"] for item in page["items"]])
            after = page["next"]
        assert sorted(node for page in pages for node in page) == ["n1", "n2", "n3", "n4"]
        assert max(map(len, pages)) < 4


@pytest.mark.parametrize(
    ("payload", "says"),
    [
        ({}, "there is nothing to run"),
        ({"argv": [""]}, "there is nothing to run"),
        ({"argv": ["ls"], "directory": "srv"}, "use an absolute path"),
        ({"argv": ["ls"], "variables": [{"name": "A B", "value": "1"}]}, "letters, digits and _"),
        ({"argv": ["ls"], "variables": [{"name": "A"}, {"name": "A"}]}, "given twice"),
        ({"program": ["ls"]}, "there is no field 'program'"),
    ],
)
async def test_a_script_that_cannot_run_is_refused_before_it_is_sent(clients, two_nodes, payload, says) -> None:
    answer = await clients["operator"].post("/v1/commands", json=UNAME | {"payload": payload})
    assert (answer.status_code, says in answer.json()["detail"]) == (400, True), answer.text


async def test_a_whole_run_is_cancelled_at_once(clients, database, two_nodes) -> None:
    made = (await clients["operator"].post("/v1/commands", json=UNAME | {"nodes": ["n1", "n2"]})).json()
    ids = {command["node_id"]: command["id"] for command in made["commands"]}
    await database.query("UPDATE commands SET state = 4 WHERE node_id = 'n1'")
    path = f"/v1/batches/{made['batch_id']}/cancel"
    unsent = (await clients["operator"].post(path, json={"only_unacked": True})).json()
    assert (unsent["cancelled"], unsent["requested"]) == ([ids["n2"]], [])
    rest = (await clients["operator"].post(path, json={"reason": "wrong"})).json()
    assert (rest["cancelled"], rest["requested"]) == ([], [ids["n1"]])
    assert (await clients["viewer"].post(path, json={})).status_code == 403
    unknown = await clients["operator"].post("/v1/batches/0190aaaa-0000-7000-8000-000000000000/cancel", json={})
    assert unknown.status_code == 404


# From the command line.


async def test_output_and_exit_code_of_one_node_are_the_programs_own(
    bettercompute, asked, database, four_nodes
) -> None:
    run = bettercompute("script", "n1", "--", "tar", "-c", "--", "/etc")
    assert await asked() == ["n1"]
    [row] = await database.query("SELECT payload::text AS payload FROM commands")
    assert json.loads(row["payload"]) == {"argv": ["tar", "-c", "--", "/etc"]}
    await finish(database, "n1", b"\x1b[31m\xff\0\r\n", b"tar: warning", exit_code=3)
    result = await asyncio.wait_for(run, 30)
    assert (result.exit_code, result.stdout_bytes) == (3, b"\x1b[31m\xff\0\r\n")
    assert result.stderr == "tar: warningn1: exit code 3\n"


async def test_equal_outputs_of_many_nodes_are_printed_once(bettercompute, asked, database, four_nodes) -> None:
    run = bettercompute("script", "--node", "n[1-4]", "--", "uname", "-r")
    assert await asked() == ["n1", "n2", "n3", "n4"]
    for number in (1, 2, 3):
        await finish(database, f"n{number}", b"6.1.0\n")
    await finish(database, "n4", b"", b"no uname\n", exit_code=127)
    result = await asyncio.wait_for(run, 30)
    assert (result.exit_code, result.stdout) == (1, "n[1-3]: 6.1.0\n")
    assert result.stderr.splitlines() == [
        "n4 (exit code 127, stderr): no uname",
        "3 of 4 succeeded",
        "n4: exit code 127",
    ]


async def test_what_was_cut_short_shows_what_it_had_written(bettercompute, asked, database, four_nodes) -> None:
    for nodes, shown in (("n1", "1 %\n"), ("n1,n2", "n1, n2 (timeout: too long): 1 %\n")):
        run = bettercompute("script", "--node", nodes, "--", "dd")
        await asked()
        await database.query(
            "INSERT INTO command_output (command_id, output_offset, node_id, data)"
            " SELECT id, 0, node_id, convert_to(E'1 %\\n', 'UTF8') FROM commands WHERE state < 5"
        )
        async with database.transaction() as transaction:
            ended = await transaction.query(
                "UPDATE commands SET state = 6, reason = 'timeout', message = 'too long', finished_at = compute_now()"
                " WHERE state < 5 RETURNING id"
            )
            await commands.notify_finished(transaction, command_ids=[row["id"] for row in ended])
        result = await asyncio.wait_for(run, 30)
        assert (result.stdout, "timeout: too long" in result.stderr) == (shown, True)


async def test_a_node_that_is_offline_is_left_out_and_runs_nothing_later(
    bettercompute, asked, clients, database, four_nodes, monkeypatch
) -> None:
    monkeypatch.setattr(cli_script, "BEGINS_WITHIN_S", 0.1)
    monkeypatch.setattr(cli_script, "NEWS_WAIT_MS", 100)
    run = bettercompute("script", "--node", "n1,n2", "--json", "--", "uname")
    await asked()
    await finish(database, "n1", "6.1.0 für alle\n".encode())
    result = await asyncio.wait_for(run, 30)
    first, second = (json.loads(line) for line in result.stdout.splitlines())
    assert (first["exit_code"], first["stdout"], first["stderr"]) == (0, "6.1.0 für alle\n", "")
    assert (second["state"], second["exit_code"], result.exit_code) == ("cancelled", None, 1)
    alone = await asyncio.wait_for(bettercompute("script", "n2", "--", "uname"), 30)
    assert (alone.exit_code, alone.stderr) == (255, "n2: did not begin: its node is not connected\n")
    nobody = await asyncio.wait_for(bettercompute("script", "--all", "--", "uname"), 30)
    assert nobody.exit_code == 3
    assert "n[1-4]: did not begin: its node is not connected" in nobody.stderr
    await clients["operator"].post("/v1/nodes/n4/lock", json={})
    locked = await asyncio.wait_for(bettercompute("script", "--all", "--", "uname"), 30)
    assert "n4: did not begin: its node is locked" in locked.stderr


async def test_ctrl_c_ends_the_programs_and_shows_what_there_is(
    bettercompute, asked, database, four_nodes, monkeypatch
) -> None:
    waits = []

    def interrupted(*arguments, **options):
        waits.append(arguments)
        if len(waits) == 1:
            raise KeyboardInterrupt
        return proceed(*arguments, **options)

    proceed = cli_script.proceed
    monkeypatch.setattr(cli_script, "proceed", interrupted)
    result = await asyncio.wait_for(bettercompute("script", "--node", "n1,n2", "--", "sleep", "99"), 30)
    assert result.exit_code == 130
    assert "n1, n2: cancelled: cancelled by a-operator before it was sent" in result.stderr
    assert await database.query("SELECT FROM commands WHERE state < 5") == []


CRLF = "#!/bin/sh\r\necho héllo\r\n"


@pytest.mark.parametrize(
    ("data", "sent", "says"),
    [
        (b"#!/bin/sh\nprintf 'a\r\n'\n", "#!/bin/sh\nprintf 'a\r\n'\n", ""),
        (CRLF.encode(), CRLF.replace("\r", ""), "with Unix instead of Windows line endings"),
        (CRLF.encode("utf-8-sig"), CRLF.replace("\r", ""), "as UTF-8 without a byte-order mark and with Unix"),
        (CRLF.encode("utf-16"), CRLF.replace("\r", ""), "as UTF-8 without a byte-order mark and with Unix"),
    ],
)
async def test_a_script_is_sent_as_linux_runs_it(
    bettercompute, clients, four_nodes, tmp_path, data, sent, says
) -> None:
    path = tmp_path / "fix.sh"
    path.write_bytes(data)
    (tmp_path / "motd").write_bytes(b"\0\xff")
    result = await bettercompute(
        *("script", "n1", "--detach", "--file", str(path), "--input", str(tmp_path / "motd"), "--env", "A=b=c"),
        *("--directory", "/srv", "--timeout", "5m", "--", "-x", "two words"),
    )
    assert result.exit_code == 0, result.output
    assert says in result.stderr
    [made] = (await clients["operator"].get("/v1/commands")).json()["items"]
    assert made["timeout_ms"] == 300_000
    assert made["payload"] == {
        "argv": ["-x", "two words"],
        "script": sent,
        "input": base64.b64encode(b"\0\xff").decode(),
        "directory": "/srv",
        "variables": [{"name": "A", "value": "b=c"}],
    }


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (("n1",), "there is no program: write it after --"),
        (("--all", "uptime"), "`better-compute script --all -- uptime`"),
        (("n1", "df", "-x"), "a program and its options go after --"),
        (("--", "uname"), "name the nodes"),
        (("n1", "--", "df -h | sort"), "or write -- sh -c 'df -h | sort'"),
        (("n1", "--env", "A", "--", "env"), "write NAME=VALUE"),
        (("n1", "--file", "/nowhere/fix.sh"), "there is no such file"),
        (("n1", "--file", "-", "--input", "-"), "standard input is either"),
        (("web-[9-1]", "--", "ls"), "is not a range of nodes"),
    ],
)
async def test_a_mistake_is_a_sentence_with_its_fix(bettercompute, four_nodes, arguments, says) -> None:
    result = await bettercompute("script", *arguments)
    assert (result.exit_code, says in result.stderr) == (2, True), result.output


async def test_a_command_shows_what_ran_and_what_it_wrote(bettercompute, database, four_nodes) -> None:
    made = await bettercompute("script", "n1", "--detach", "--json", "--", "sh", "-c", "echo a\necho b >&2")
    await finish(database, "n1", b"a\n", b"b\n")
    command_id = json.loads(made.stdout)["commands"][0]["id"]
    shown = await bettercompute("commands", "show", command_id)
    assert "program      | sh -c 'echo a\n             | echo b >&2'" in shown.stdout
    assert shown.stdout.endswith("\nOutput\na\n\nStandard error\nb\n")
    for_viewers = await bettercompute("commands", "show", command_id, token="secret-viewer")
    assert for_viewers.exit_code == 0
    assert "echo" not in for_viewers.output
    assert "only a token that may run this script can see it and its output" in for_viewers.stderr
