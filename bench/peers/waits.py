"""What an operator waits for: a command line from its start to its end, ours and the peers' in turns.

The first turn warms caches and connections and does not count. A command that fails ends the bench.
"""

from __future__ import annotations

import filecmp
import os
import resource
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.measure import Figures, TreeMeter, needs_more_turns, report, wait_for_turn
from bench.peers import tools
from bench.peers.sandbox import Missing, Sandbox, sandbox

__all__ = ["copy", "fleet", "one_node"]

UNAME = ("uname", "-r")


@dataclass(frozen=True, slots=True)
class Job:
    """A tool with its arguments, and how to tell from the output that it did the work."""

    tool: tools.Tool
    arguments: Sequence[object]
    done: Callable[[str], bool]


def copy(*, mib: int, repeats: int, download: bool = False) -> None:
    """Copy a file to a node or from it, against scp."""
    with sandbox() as box:
        scp = tools.openssh(box).client("scp")
        ours = tools.better_compute(box, nodes=1)
        source, target = box.folder / "file", box.folder / "to/file"
        with source.open("wb") as file:
            file.writelines(os.urandom(1 << 20) for _ in range(mib))
        target.parent.mkdir()
        target.parent.chmod(0o777)
        arrived = partial(_take_copy, source, target)
        places = (f"node-1:{source}", target) if download else (source, f"node-1:{target}")
        jobs = {
            "cp": Job(ours, ("cp", *places), arrived),
            "scp": Job(scp, ("-q", *places), arrived),
        }
        report("peers_download" if download else "peers_cp", _turns(box, jobs, ours=("cp",), repeats=repeats), mib=mib)


def one_node(*, repeats: int) -> None:
    """Run a program on one node, against an ssh that has to connect."""
    with sandbox() as box:
        ssh = tools.openssh(box).client("ssh")
        ours = tools.better_compute(box, nodes=1)
        jobs = {
            "exec": Job(ours, ("exec", "node-1", "--", *UNAME), _answers(1)),
            "script": Job(ours, ("script", "--node", "node-1", "--", *UNAME), _answers(1)),
            "ssh": Job(ssh, ("node-1", *UNAME), _answers(1)),
        }
        report("peers_one_node", _turns(box, jobs, ours=("exec", "script"), repeats=repeats))


def fleet(*, nodes: int, repeats: int, peers: Sequence[str]) -> None:
    """Run a program on all nodes, against those of Salt, ClusterShell and Ansible that are installed."""
    with sandbox() as box:
        ssh, line = tools.openssh(box), " ".join(UNAME)
        known = {
            "salt": (partial(tools.salt, box), ("cmd.run", line)),
            "clustershell": (partial(tools.clustershell, ssh), (line,)),
            "ansible": (partial(tools.ansible, box, ssh), ("--module-name", "command", "--args", line)),
        }
        wait_for_turn()  # two fleets that start at once overload a small machine
        # Ours prints equal answers once, and ends with 0 only if every node has succeeded.
        ours = tools.better_compute(box, nodes=nodes)
        jobs = {"script": Job(ours, ("script", "--all", "--yes", "--", *UNAME), _answers(1))}
        for name in peers:
            start, arguments = known[name]
            try:
                jobs[name] = Job(start(nodes=nodes), arguments, _answers(nodes))
            except Missing as missing:
                print(f"{name} is left out: {missing}", file=sys.stderr)
        report("peers_fleet", _turns(box, jobs, ours=("script",), repeats=repeats), nodes=nodes)


def _answers(count: int) -> Callable[[str], bool]:
    return lambda output: output.count(os.uname().release) >= count


def _take_copy(source: Path, target: Path, _output: str) -> bool:
    """Compare the copy and remove it, so that each tool writes a new file."""
    equal = filecmp.cmp(source, target, shallow=False)
    target.unlink()
    return equal


def _turns(box: Sandbox, jobs: Mapping[str, Job], *, ours: Sequence[str], repeats: int) -> list[Figures]:
    """Return the times of each turn, and those of `ours` divided by those of each peer."""
    turns: list[Figures] = []
    while needs_more_turns(turns[1:], repeats=repeats):
        took = {f"{name}_{what}": value for name, job in jobs.items() for what, value in _time(box, job).items()}
        peers = [name for name in jobs if name not in ours]
        turns.append(
            {f"{own}_to_{peer}": took[f"{own}_s"] / took[f"{peer}_s"] for own in ours for peer in peers} | took
        )
    return turns[1:]


def _time(box: Sandbox, job: Job) -> Figures:
    """Return seconds: by the clock, and of processor time in the command line and in its servers and agents."""
    wait_for_turn()
    meters = [TreeMeter(server.process.pid) for server in job.tool.servers]
    servers_s, client_s = sum(meter.cpu_s() for meter in meters), _children_cpu_s()
    began = time.perf_counter()
    ended = box.run(*job.tool.command, *job.arguments)
    took = {
        "s": time.perf_counter() - began,
        "client_cpu_s": _children_cpu_s() - client_s,
        "servers_cpu_s": sum(meter.cpu_s() for meter in meters) - servers_s,
    }
    if ended.returncode != 0 or not job.done(ended.stdout):
        output = (ended.stdout + ended.stderr)[-2_000:]
        raise SystemExit(f"`{' '.join(ended.args)}` did not do its work and ended with {ended.returncode}:\n{output}")
    return took


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
