"""A refusal's code and fix reach programs through the API, the Python client and `--json`."""

import json

import pytest

from bettercompute.api_access.requests import explain_answer
from bettercompute.cli import output
from bettercompute.client import ApiError, AsyncClient
from bettercompute.text.fixes import fix_in
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures


async def test_the_code_and_the_fix_stand_beside_the_released_reason_and_text(shop, monkeypatch, capsys):  # noqa: F811
    await shop.order("web", protected=True)
    answer = await shop.send("DELETE", "instances/web")
    problem, fix = "instance web is protected", "first run `better-compute instances set web --no-protected`"
    parts = {"reason": "conflict", "code": "instance-protected", "problem": problem, "fix": fix}
    assert answer.json().items() >= (parts | {"detail": f"{problem}: {fix}"}).items()

    theirs = (await shop.send("DELETE", "instances/web", who="acme")).json()
    assert theirs.items() >= (parts | {"fix": "contact support to lift that"}).items()

    monkeypatch.setattr("sys.argv", ["better-compute", "instances", "delete", "web", "--json"])
    output.report(explain_answer(answer, address="http://api.test"))
    printed = capsys.readouterr()
    assert (printed.out, json.loads(printed.err.splitlines()[-1])) == ("", parts)

    async def send(*_):
        return answer

    async with AsyncClient("http://api.test", token="admin") as client:
        monkeypatch.setattr(client.instances._session.transport, "send", send)
        with pytest.raises(ApiError) as raised:
            await client.instances.delete("web")
    assert {name: getattr(raised.value, name) for name in parts} == parts


async def test_a_customer_reads_sentences_without_options_or_ids(shop):  # noqa: F811
    await shop.order("web")
    await shop.allow(backups=1)
    order = {"name": "other", "image": "demo", "plan": "small"}
    for path, body, sentence in (
        ("instances", order | {"name": "web"}, "you already have an instance named web: choose another name"),
        ("instances", order | {"volumes": [1]}, "the size cannot be 1 "),
        ("instances", order | {"ssh_password": True}, "logging in to SSH with a password needs one: give a password"),
        ("instances/web/rebuild", {"volumes": True}, "only a backup has volumes to restore: choose one"),
        ("instances/web/rebuild", {"erase_first": True}, "demo is no streamed backup: do not erase the disk first"),
        ("instances/web/backup", {"keep": 0}, "the number of backups to keep cannot be 0"),
    ):
        refusal = await shop.refused("POST", path, body, who="acme")
        assert sentence in refusal
        assert '"' not in refusal


async def test_a_refusal_at_a_limit_has_a_fix(shop):  # noqa: F811 - a fixture
    order = {"name": "web", "image": "demo", "plan": "small"}
    too_much = ({"name": "a" * 64}, {"hostname": "a." * 200}, {"volumes": [1 << 30] * 17}, {"title": "a" * 300})
    for who in ("admin", "acme"):
        answers = [await shop.send("POST", "instances", order | fields, who=who) for fields in too_much]
        answers.append(await shop.send("GET", "instances", who=who, limit=10**6))
        for refusal in (answer.json() for answer in answers):
            assert refusal["detail"] == f"{refusal['problem']}: {refusal['fix']}"


@pytest.mark.parametrize(
    ("message", "fix"),
    [
        ("'a: use b' is no name: use any of . : /", "use any of . : /"),
        ("acme's key: it is too long: shorten the key's comment", "shorten the key's comment"),
        ("there is no plan: `better-compute plans list` shows them", "`better-compute plans list` shows them"),
        ("the image cannot be read: connection refused", ""),
    ],
)
def test_neither_a_quoted_value_nor_a_cause_is_taken_for_the_fix(message, fix):
    assert fix_in(message) == fix


async def test_a_snapshot_of_a_deleted_instance_is_not_worth_another_try(shop):  # noqa: F811 - a fixture
    key = await shop.order("web")
    await shop.ask("DELETE", "instances/web")
    assert "was deleted" in await shop.refused("POST", f"instances/{key}/snapshots", {})
