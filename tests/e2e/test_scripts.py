"""Scripts on a real `bcd`, asked for over the API: they hold up nothing else, and nothing of them is left."""

from __future__ import annotations

import base64
import signal
import uuid

import psutil

from bettercompute.protocol.limits import SCRIPT_CREDITS
from tests.e2e.conftest import READY_S, until
from tests.e2e.script_node import Node, node
from tests.node_programs import FORKSERVER

__all__ = ["node"]  # fixtures


def processes(mark: str) -> list[int]:
    """Return the processes with a variable of this value, or an argument that holds it."""
    return [
        process.pid
        for process in psutil.process_iter(["cmdline"])
        if any(mark in word for word in process.info["cmdline"] or ())
    ]


def sleeping(mark: str) -> tuple[str, ...]:
    """A script that waits for a background job, both found by the mark."""
    return ("bash", "-c", f"set -m; bash -c 'sleep 600; : {mark}' & wait; : {mark}")


def test_what_a_script_writes_comes_back(node: Node) -> None:
    ended = node.ended(node.script("sh", "-c", "echo out; echo err >/dev/stderr; exit 3"))
    assert (ended["state"], ended["reason"]) == ("failed", "exit-code")
    result = ended["result"]
    assert result["exit_code"] == 3
    assert [base64.b64decode(result[name]["data"]) for name in ("stdout", "stderr")] == [b"out\n", b"err\n"]


def test_a_killed_daemon_leaves_an_interrupted_script_and_no_process(node: Node) -> None:
    mark = uuid.uuid4().hex
    command_id = node.script(*sleeping(mark))
    until(lambda: len(processes(mark)) == 2, what="the script and its job")
    node.process.kill()
    node.process.wait(READY_S)
    node.start()
    ended = node.ended(command_id)
    assert (ended["state"], ended["reason"]) == ("failed", "interrupted")
    assert not processes(mark)


def test_a_script_that_ends_as_the_daemon_stops_keeps_its_result(node: Node) -> None:
    mark = uuid.uuid4().hex
    ending = node.script("bash", "-c", f"(exec -a {mark}-$((1 + 1)) sleep 600) & wait; sleep 0.1; echo done")
    lasting = node.script(*sleeping(f"{mark}-long"))
    [job] = until(lambda: processes(f"{mark}-2"), what="the job that holds the script")
    until(lambda: len(processes(f"{mark}-long")) == 2, what="the other script and its job")
    node.process.terminate()
    psutil.Process(job).kill()
    node.process.wait(READY_S)
    assert not processes(mark)
    node.start()
    assert base64.b64decode(node.ended(ending)["result"]["stdout"]["data"]) == b"done\n"
    assert node.ended(lasting)["reason"] == "interrupted"


def test_a_script_ends_at_its_timeout_if_no_daemon_starts_again(node: Node) -> None:
    mark = uuid.uuid4().hex

    def runs(timeout_ms: int) -> bool:
        command_id = node.ask("script.run", {"argv": sleeping(mark)}, timeout_ms=timeout_ms)
        until(lambda: processes(mark) or node.shown(command_id)["finished_at"], what="the script")
        return bool(processes(mark))

    assert runs(2_000) or runs(60_000)  # a busy machine may use up the short timeout
    node.process.kill()
    node.process.wait(READY_S)
    until(lambda: not processes(mark), what="the end of the script")


def test_a_silent_fork_server_is_replaced_and_no_script_is_lost(node: Node) -> None:
    running = node.script("sh", "-c", "trap 'exit 7' USR1; while :; do sleep 0.1; done")
    [server] = until(
        lambda: [child for child in psutil.Process(node.process.pid).children() if child.name() == FORKSERVER],
        what="the fork server",
    )
    [script] = until(lambda: [one for one in server.children() if one.children()], what="the script's loop")
    server.suspend()
    try:
        assert node.ended(node.script("true"))["state"] == "succeeded"
        until(lambda: not server.is_running(), what="the end of the silent server")
    finally:
        if server.is_running():
            server.kill()
    script.send_signal(signal.SIGUSR1)
    assert node.ended(running)["result"]["exit_code"] == 7
    until(lambda: "ForkServerReplaced" in node.stack.run("nodes", "show", node.node_id).stdout, what="the condition")


def test_scripts_that_hang_hold_up_nothing_else(node: Node) -> None:
    mark = uuid.uuid4().hex
    stuck = [node.script(*sleeping(mark)) for _ in range(SCRIPT_CREDITS)]
    until(lambda: len(processes(mark)) == 2 * SCRIPT_CREDITS, what="the scripts and their jobs")
    waiting = node.script("true")
    assert node.ended(node.ask("logs.collect", {"files": [node.app_log]}))["state"] == "succeeded"
    assert node.ended(node.ask("inventory.refresh", {"sections": ["cpu"]}))["state"] == "succeeded"  # as reboots go
    assert node.shown(waiting)["state"] == "pending"
    node.stack.client.post(f"/v1/commands/{stuck[0]}/cancel", {"reason": "it hangs"})
    assert node.ended(stuck[0])["state"] == "cancelled"
    assert node.ended(waiting)["state"] == "succeeded"
    assert len(processes(mark)) == 2 * (SCRIPT_CREDITS - 1)
    node.stop()
    assert not processes(mark)
