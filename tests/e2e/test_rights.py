"""Who may run a program as whom: every combination of token, host, spec and approvers, on a real node."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import itertools
import os
import subprocess

import pytest

from bettercompute.cli.client import ApiClient
from bettercompute.cli.tunnel_client import open_tunnel
from bettercompute.errors import Refused
from bettercompute.protocol.limits import SCRIPT_CREDITS
from bettercompute.protocol.tunnel_frames import Closed
from bettercompute.protocol.tunnel_requests import ExecRequest
from tests.e2e.conftest import BETTER_COMPUTE, WAIT_S, Stack, dev_stack, until
from tests.e2e.owned_node import OwnedNode

TOKENS = {
    "viewer": ("--role", "viewer"),
    "no-login": ("--role", "operator", "--login", "none"),
    "other-nodes": ("--role", "operator", "--login", "root", "--label", "team=b"),
    "operator": ("--role", "operator"),
    "admin": ("--role", "admin"),
}
HOSTS = {"default": "", "closed": "ops = []", "root-allowed": "root = true", "all-root": 'user = "root"\nroot = true'}
CURES = {"token": "administrator", "spec": "an operator can", "host": "Its owner can", "approvers": "approvers"}
WAITS = "waits for signatures"


def expected(*, token: str, host: str, spec_open: bool, approvers: bool, op: str, root: bool) -> str:
    """Return the user of the program, or the words of its refusal that name who can change it."""
    as_root = root or host == "all-root"
    rules = (
        (token not in ({"admin"} if root else {"admin", "operator"}), CURES["token"]),
        (op == "script" and root and approvers, WAITS),
        (op == "exec" and not spec_open, CURES["spec"]),
        (host == "closed" or (root and host == "default"), CURES["host"]),
        (as_root and approvers, CURES["approvers"]),
    )
    return next((words for applies, words in rules if applies), "ran as root" if as_root else "ran as a user")


def ran_as(uid: bytes) -> str:
    return "ran as a user" if int(uid) else "ran as root"


async def by_exec(api: ApiClient, node: OwnedNode, *, root: bool) -> str:
    tunnel = await open_tunnel(api, node.node_id, ExecRequest(argv=("id", "-u"), root=root))
    if isinstance(tunnel, Closed):
        return tunnel.message
    with contextlib.closing(tunnel):
        frame = await tunnel.receive()
        return frame.message if isinstance(frame, Closed) else ran_as(frame.data)


def by_script(api: ApiClient, node: OwnedNode, *, root: bool) -> str:
    kind = "script.root" if root else "script.run"
    made = api.post("/v1/commands", {"kind": kind, "nodes": [node.node_id], "payload": {"argv": ["id", "-u"]}})
    [command] = made["commands"]
    if made["batch_id"] in {one["batch_id"] for one in node.stack.client.get("/v1/approvals")}:
        api.post(f"/v1/commands/{command['id']}/cancel", {"reason": "not approved"})
        return WAITS
    ended = node.ended(command["id"])
    if ended["state"] != "succeeded":
        return ended["message"]
    return ran_as(base64.b64decode(ended["result"]["stdout"]["data"]))


def outcome(token: str, node: OwnedNode, *, op: str, root: bool) -> str:
    with contextlib.closing(ApiClient(address=node.stack.ready["api"], token=token)) as api:
        try:
            return asyncio.run(by_exec(api, node, root=root)) if op == "exec" else by_script(api, node, root=root)
        except Refused as refused:
            return refused.message


def appoint_approver(stack: Stack, key: str) -> None:
    stack.run("pki", "approvers", "keygen", "--out", key)
    stack.run("pki", "approvers", "propose", "--approver", f"oncall={key}.pub", "--threshold", "1", "--tier", "node")
    until(
        lambda: all(one["approver_set_epoch"] for one in stack.client.get("/v1/pki/trust/nodes")["items"]),
        what="the approvers on every node",
    )


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="only root becomes another user")
def test_the_whole_table(tmp_path) -> None:
    with dev_stack() as stack, contextlib.ExitStack() as running:
        tokens = {
            name: stack.run("api-token", "create", f"t-{name}", *how).stdout.strip() for name, how in TOKENS.items()
        }
        nodes = {
            host: running.enter_context(OwnedNode(stack, host, tmp_path / host, access=access))
            for host, access in HOSTS.items()
        }
        key, wrong = str(tmp_path / "approver"), {}
        for approvers in (False, True):
            if approvers:
                appoint_approver(stack, key)
            for host, spec_open in itertools.product(HOSTS, (True, False)):
                section = '{"ops": ["exec"]}' if spec_open else '{"ops": []}'
                stack.run("spec", "set", host, "--section", "access", section, "--wait", "60s")
                for token, op, root in itertools.product(TOKENS, ("exec", "script"), (False, True)):
                    found = outcome(tokens[token], nodes[host], op=op, root=root)
                    if (
                        expected(token=token, host=host, spec_open=spec_open, approvers=approvers, op=op, root=root)
                        not in found
                    ):
                        wrong[found] = (token, host, spec_open, approvers, op, root)
        assert not wrong, "\n".join(f"{case}: {found}" for found, case in wrong.items())

        node = nodes["root-allowed"]
        waiting = node.shown(node.ask("script.root", {"argv": ["true"]}))
        assert waiting["state"] == "pending"
        stack.run("approve", waiting["batch_id"], "--key", key, "--yes")
        assert node.ended(waiting["id"])["result"]["user"] == "root"


def test_a_new_node_with_a_parked_section_lets_an_operator_in_but_not_as_root(stack: Stack, tmp_path) -> None:
    token = stack.run("api-token", "create", "first-day", "--role", "operator").stdout.strip()
    with OwnedNode(stack, "first-day", tmp_path) as node:
        parked = {"devices": {"assignments": [{"allocation_id": "a1"}]}}
        stack.client.put("/v1/nodes/first-day/spec", {"spec": parked})
        for op in ("exec", "script"):
            assert outcome(token, node, op=op, root=False) == "ran as a user"
            assert CURES["token"] in outcome(token, node, op=op, root=True)
            assert CURES["host"] in outcome(stack.ready["operator_token"], node, op=op, root=True)
        assert stack.client.get("/v1/nodes/first-day/spec")["state"] == "parked"
        environment = {**stack.environment, "BETTER_COMPUTE_TOKEN": token}
        for words in (("exec", "-n", "first-day", "df", "-h", "/"), ("cp", "first-day:/etc/passwd", tmp_path)):
            subprocess.run([*BETTER_COMPUTE, *words], env=environment, timeout=WAIT_S, check=True)


def test_stuck_scripts_stop_a_reboot_only_without_force(stack: Stack, tmp_path) -> None:
    with OwnedNode(stack, "stuck", tmp_path) as node:
        stuck = [node.ask("script.run", {"argv": ["sleep", "600"]}) for _ in range(SCRIPT_CREDITS)]
        until(lambda: all(node.shown(one)["state"] == "running" for one in stuck), what="the scripts")
        refused = node.ended(node.ask("node.reboot", {}))
        assert refused["reason"] == "inhibited"
        assert any(one in refused["message"] for one in stuck)
        node.ask("node.reboot", {"force": True})
        until(node.rebooted.exists, what="the reboot")
