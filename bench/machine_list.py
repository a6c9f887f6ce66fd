"""A supplier's list of 1,000 machines is added, added again and listed, by the command line.

Each row has a password, two labels and two variables. `better-compute dev` runs PostgreSQL and the control plane. The
times include the start of the command.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the file also runs by its path

from bench.measure import Figures, options, report

CLI = (sys.executable, "-m", "bettercompute.cli.better_compute")
HEADER = "name,mac,serial,bmc,bmc_user,bmc_password,label.run,label.rack,var.ip,var.vlan\n"


def row(run: int, number: int) -> str:
    """Return the line of one machine."""
    host = f"{run}.{number // 250}.{number % 250}"
    return (
        f"r{run}-{number},5254{run:02x}{number:06x},S{run}-{number},10.{host},root,word-{number},{run},{number // 40},"
        f"11.{host},100\n"
    )


def figures(environment: dict[str, str], *, run: int, machines: int) -> Figures:
    """Add a list of new machines."""

    def seconds(*arguments: str) -> float:
        began = time.perf_counter()
        subprocess.run([*CLI, "machines", *arguments, "--json"], env=environment, check=True, stdout=subprocess.DEVNULL)
        return time.perf_counter() - began

    with tempfile.NamedTemporaryFile("w", suffix=".csv") as file:
        file.write(HEADER + "".join(row(run, number) for number in range(machines)))
        file.flush()
        return {
            "add_s": seconds("add", "--file", file.name),
            "add_again_s": seconds("add", "--file", file.name),
            "list_s": seconds("list", "--selector", f"run={run}"),
        }


def main() -> None:
    """Print the row."""
    wanted = options(__doc__).parse_args()
    machines, repeats = (20, 1) if wanted.quick else (1_000, 3)
    with subprocess.Popen([*CLI, "dev", "--json", "--nodes", "0"], stdout=subprocess.PIPE, text=True) as stack:
        try:
            assert stack.stdout is not None
            ready = json.loads(stack.stdout.readline() or sys.exit("`better-compute dev` did not become ready"))
            access = {"BETTER_COMPUTE_API": ready["api"], "BETTER_COMPUTE_TOKEN": ready["operator_token"]}
            runs = [
                figures(os.environ | access, run=run, machines=machines) for run in range(wanted.repeats or repeats)
            ]
        finally:
            stack.terminate()
    report("machine_list", runs, machines=machines)


if __name__ == "__main__":
    main()
