"""A daemon that follows the protocol's pages, and shares only the .proto files with us, works with a real stack."""

import ast
import json
import random
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from tests.e2e import foreign_daemon
from tests.e2e.conftest import BETTER_COMPUTE, WAIT_S, until
from tests.e2e.foreign_daemon import Daemon, Identity, Rejected, check_command, pb


def join(stack, *options, **hardware):
    token = json.loads(stack.run("token", "create", "--json", *options).stdout)["token"]
    return Identity(token, hostname=f"foreign-{uuid.uuid4().hex[:8]}", **hardware)


def execute(stack, identity, *argv, data=b""):
    command = [*BETTER_COMPUTE, "exec", identity.node_id, "--", *argv]
    return subprocess.run(command, input=data, env=stack.environment, capture_output=True, timeout=WAIT_S, check=False)


def test_it_imports_nothing_of_ours():
    nodes = list(ast.walk(ast.parse(Path(foreign_daemon.__file__).read_text())))
    modules = [node.module or "tests" for node in nodes if isinstance(node, ast.ImportFrom)]
    modules += [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    packages = {module.partition(".")[0] for module in modules}
    assert packages - sys.stdlib_module_names == {"cryptography", "google", "grpc", "grpc_tools", "joserfc"}


def test_it_joins_renews_and_runs_a_signed_command_with_a_secret(stack, tmp_path):
    identity = join(stack)
    first_certificate = identity.chain[0]
    identity.renew()
    assert (identity.challenges, identity.chain[0] != first_certificate) == (0, True)
    (tmp_path / "value").write_text("pässword")
    stack.run("secrets", "set", identity.node_id, "--file", str(tmp_path / "value"))
    with Daemon(identity) as daemon:
        secret = f"KEY=secret://{identity.node_id}"
        done = stack.run("script", identity.node_id, "--secret", secret, "--", "sh", "-c", 'echo "$KEY" | tr s z')
        assert done.stdout == "päzzword\n"
        (command,) = daemon.commands
        path = f"/v1/commands/{pb.CommandBody.FromString(command.body).command_id}"
        until(lambda: stack.client.get(path)["attestation"] != "expected", what="the check of the node's signature")
        assert stack.client.get(path)["attestation"] == "verified"

    check_command(identity, command)
    command.body = command.body.replace(b"tr s z", b"tr s y")
    with pytest.raises(Rejected, match="BAD_SIGNATURE"):
        check_command(identity, command)


def test_it_answers_the_challenge_for_a_provisioned_machine(stack):
    name = f"rack-{uuid.uuid4().hex[:8]}"
    identity = join(stack, "--attestor", "provisioned", "--node-id", name, "--machine-serial", name, serial=name)
    assert (identity.node_id, identity.challenges) == (name, 1)


def test_it_serves_a_tunnel(stack):
    identity, data = join(stack), random.Random(1).randbytes(300_000)
    with Daemon(identity):
        done = execute(stack, identity, "sh", "-c", "cat; echo over >&2; exit 3", data=data)
        assert (done.returncode, done.stderr, done.stdout == data) == (3, b"over\n", True)
        refused = execute(stack, identity)
        assert (refused.returncode, b"this daemon only runs programs" in refused.stderr) == (255, True)


def test_a_tunnel_without_a_key_is_refused_in_plain_words(stack):
    class Unsealed(Daemon):
        def first_frame(self, opening, _ticket, _key):
            return pb.TunnelFrame(opened={"tunnel_id": opening.tunnel_id})

    identity = join(stack)
    with Unsealed(identity):
        done = execute(stack, identity, "true")
    assert done.returncode == 255
    assert b"opened the tunnel without a signed key" in done.stderr
