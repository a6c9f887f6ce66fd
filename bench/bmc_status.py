"""One site agent reads the power state of 200 machines, whose Redfish BMCs take 300 ms for each answer.

`better-compute dev` runs PostgreSQL, the control plane and a real `bcd site`. The BMCs run in this process, on the same
cores. A command fails if its request for the password is refused. The memory is the most that the agent has ever held.
"""

from __future__ import annotations

import contextlib
import re
import sys
import tempfile
import time
import uuid
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench.measure import Figures, options, report
from bettercompute.testing.rack.bmc import BmcServer
from bettercompute.testing.rack.redfish import Redfish
from bettercompute.testing.rack.redfish_trees import Shape, tree_of
from tests.e2e.conftest import Stack, dev_stack, until
from tests.e2e.metal.rack import AGENT, status_of

MACHINES, QUICK_MACHINES = 200, 8
DELAY_S = 0.3
WAIT_S = 600.0


def _add_machines(stack: Stack, servers: contextlib.ExitStack, *, count: int) -> list[str]:
    rows, shapes = {}, list(Shape)
    for number in range(count):
        mac_address, serial, password = f"5254{number:08x}", f"BENCH{number:04}", f"password-{number}"
        tree = tree_of(shapes[number % len(shapes)], uuid=str(uuid.uuid4()), serial=serial, mac_address=mac_address)
        bmc = servers.enter_context(BmcServer(Redfish(tree, password=password)))
        bmc.delay_s = DELAY_S
        rows[f"m{number}"] = f"m{number},{mac_address},{serial},{bmc.url},admin,{password}\n"
    with tempfile.NamedTemporaryFile("w", suffix=".csv") as file:
        file.write("name,mac,serial,bmc,bmc_user,bmc_password\n" + "".join(rows.values()))
        file.flush()
        stack.run("machines", "add", "--file", file.name)
    return list(rows)


def _read_all(stack: Stack, names: list[str], *, agent_pid: int) -> Figures:
    def ended(command_id: str) -> str:
        state = stack.client.get(f"/v1/commands/{command_id}")["state"]
        return state if state in {"succeeded", "failed"} else ""

    began = time.perf_counter()
    asked = [stack.client.post(f"/v1/machines/{name}/power", {"action": "status"})["command_id"] for name in names]
    states = [until(lambda one=one: ended(one), what="a status", timeout_s=WAIT_S) for one in asked]
    took_s = time.perf_counter() - began
    [peak_kb] = re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{agent_pid}/status").read_text(encoding="utf-8"))
    return {"all_s": took_s, "failed": states.count("failed"), "rss_mb": int(peak_kb) / 1024}


def measure(machines: int, *, repeats: int = 1) -> None:
    """Measure the row."""
    with dev_stack("--machines", "1") as stack, contextlib.ExitStack() as servers:
        agent_pid = status_of(Path(stack.ready["state_dir"]) / "nodes" / AGENT / "config.toml")["pid"]
        names = _add_machines(stack, servers, count=machines)
        runs = [_read_all(stack, names, agent_pid=agent_pid) for _ in range(repeats)]
    report("bmc_status", runs, machines=machines)


def main() -> None:
    """Print the row."""
    wanted = options(__doc__).parse_args()
    machines, repeats = (QUICK_MACHINES, 1) if wanted.quick else (MACHINES, 3)
    measure(machines, repeats=wanted.repeats or repeats)


if __name__ == "__main__":
    main()
