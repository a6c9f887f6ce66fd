"""The whole output of a script, from a real `bcd` through the API to the command line."""

from __future__ import annotations

import os
import random
import subprocess
import sys

import pytest

from bettercompute.errors import Refused
from bettercompute.protocol.limits import MAX_KEPT_OUTPUT_BYTES
from tests.e2e.conftest import until
from tests.e2e.script_node import node as node  # noqa: PLC0414 - a fixture


@pytest.fixture
def cli(stack, tmp_path):
    def run(*words):
        access = {"BETTER_COMPUTE_API": stack.ready["api"], "BETTER_COMPUTE_TOKEN": stack.ready["operator_token"]}
        return subprocess.run(
            [os.path.join(os.path.dirname(sys.executable), "better-compute"), *words],  # noqa: PTH118, PTH120
            env=os.environ | access | {"HOME": str(tmp_path)},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=300,
            check=False,
        )

    return run


def connected(node):
    until(lambda: node.stack.client.get(f"/v1/nodes/{node.node_id}")["state"] == "connected", what="a session")


def test_a_pipe_and_a_folder_get_every_byte_and_the_database_keeps_none(node, cli, tmp_path):
    data = random.Random(1).randbytes(500_000)
    piece = tmp_path / "piece"
    piece.write_bytes(data)
    connected(node)
    program = ("sh", "-c", "seq 500000; seq 20000 >&2; exit 3")
    numbers = b"".join(b"%d\n" % number for number in range(1, 500_001))
    done = cli("script", node.node_id, "--", *program)
    errors = numbers[: numbers.index(b"\n20001") + 1] + f"{node.node_id}: exit code 3\n".encode()
    assert (done.returncode, done.stdout == numbers, done.stderr == errors) == (3, True, True)

    done = cli("script", node.node_id, "--out", str(tmp_path / "out"), "--input", str(piece), "--", "cat")
    assert (done.returncode, done.stdout) == (0, b""), done.stderr
    assert {path.name: path.read_bytes() for path in (tmp_path / "out").iterdir()} == {
        f"{node.node_id}.stdout": data,
        f"{node.node_id}.stderr": b"",
    }
    assert node.stack.client.get("/v1/commands", node_id=node.node_id, kind="script.output")["items"] == []


def test_output_outlasts_the_daemon_and_a_changed_file_is_refused(node, cli, tmp_path):
    command = node.ended(node.script("head", "-c", "2000000", "/dev/zero"))
    node.stop()
    until(lambda: node.stack.client.get(f"/v1/nodes/{node.node_id}")["state"] != "connected", what="its leaving")
    folder = tmp_path / "out"
    away = cli("commands", "output", "--batch", command["batch_id"], "--out", str(folder))
    assert (away.returncode, b"not connected" in away.stderr) == (1, True), away.stderr
    assert not (folder / f"{node.node_id}.stdout").exists()

    stale = tmp_path / "state" / "output" / "old.stdout"
    stale.touch()
    os.utime(stale, (0, 0))
    node.start()
    until(lambda: not stale.exists(), what="the deletion of old output without a new script")
    connected(node)
    assert cli("commands", "output", "--batch", command["batch_id"], "--out", str(folder)).returncode == 0
    assert (folder / f"{node.node_id}.stdout").read_bytes() == bytes(2_000_000)
    assert not list(folder.glob("*.partial"))

    with (tmp_path / "state" / "output" / f"{command['id']}.stdout").open("r+b") as file:
        file.seek(1_000_000)
        file.write(b"x")
    changed = cli("commands", "output", command["id"])
    assert (changed.returncode, b"is not what the script wrote" in changed.stderr) == (1, True), changed.stderr
    assert changed.stdout == bytes(960 * 1024)


def test_a_cancelled_script_gives_all_that_it_wrote(node, cli):
    command_id = node.script("sh", "-c", 'printf %s "$(seq 50000)"; exec sleep 600')
    until(lambda: b"49999" in cli("commands", "show", command_id).stdout, what="its last output")
    node.stack.client.post(f"/v1/commands/{command_id}/cancel", {"reason": "it hangs"})
    assert node.ended(command_id)["state"] == "cancelled"
    done = cli("commands", "output", command_id)
    assert (done.returncode, done.stdout.split() == [b"%d" % number for number in range(1, 50_001)]) == (0, True)


@pytest.mark.long
def test_output_past_the_limit_is_one_sentence_and_a_failure(node, cli):
    connected(node)
    done = cli("script", node.node_id, "--", "head", "-c", "40M", "/dev/zero")
    assert (done.returncode, len(done.stdout)) == (255, MAX_KEPT_OUTPUT_BYTES)
    [sentence] = done.stderr.decode().splitlines()
    assert "only the first 32 MiB are kept" in sentence
    assert "better-compute cp" in sentence
    [command] = node.stack.client.get("/v1/commands", node_id=node.node_id, kind="script.run")["items"]
    with pytest.raises(Refused, match="first 32 MiB"):
        node.stack.client.get(f"/v1/commands/{command['id']}/output/stdout")


def test_a_range_gets_exactly_its_bytes(node):
    connected(node)
    numbers = b"".join(b"%d\n" % number for number in range(1, 200_001))
    path = f"/v1/commands/{node.ended(node.script('seq', '200000'))['id']}/output/stdout"
    for asked, status, wanted in (
        ("bytes=983000-983099", 206, numbers[983_000:983_100]),
        ("bytes=1200000-", 206, numbers[1_200_000:]),
        ("bytes=9-1", 200, numbers),
    ):
        with node.stack.client.http.stream("GET", path, headers={"range": asked}) as answer:
            assert (answer.status, answer.read() == wanted) == (status, True)
