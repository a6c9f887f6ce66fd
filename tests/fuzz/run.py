"""Fuzz each target under atheris, one on each core: `make fuzz`, or `python -m tests.fuzz.run TARGET SECONDS`.

Each runs in a process of its own, since libFuzzer ends the process it runs in. What it finds is written to the corpus
folder as `crash-...` and makes the exit code 1; a fixed one becomes a test beside the code that was wrong.
"""

from __future__ import annotations

import os
import sys
from multiprocessing import get_context
from multiprocessing.connection import wait
from pathlib import Path

import atheris

# Instrumenting takes longer than a short run, so it is done once, and each target's process is forked from this one.
with atheris.instrument_imports(include=["bettercompute"]):
    from bettercompute.errors import Refused
    from tests.fuzz.targets import TARGETS

SECONDS = 60
CORPUS = Path(".fuzz")


def fuzz(name: str, seconds: int, *, is_alone: bool) -> None:
    """Fuzz a target in this process, which atheris ends. Among several, it writes to its log, so lines do not mix."""
    target = TARGETS[name]
    folder = CORPUS / name
    folder.mkdir(parents=True, exist_ok=True)
    if not is_alone:
        with log_of(name).open("wb") as log:
            os.dup2(log.fileno(), sys.stdout.fileno())
            os.dup2(log.fileno(), sys.stderr.fileno())
    for number, seed in enumerate(target.seeds()):
        (folder / f"seed-{number}").write_bytes(seed)

    def run(data: bytes) -> None:
        try:
            target.run(data)
        except Refused:
            return

    options = [f"-max_total_time={seconds}", f"-artifact_prefix={folder}/", "-max_len=65536", "-timeout=10"]
    atheris.Setup([sys.argv[0], *options, str(folder)], run)
    atheris.Fuzz()


def log_of(name: str) -> Path:
    return CORPUS / f"{name}.log"


def failing(names: list[str], seconds: int) -> list[str]:
    """Fuzz the targets, and return those that failed."""
    waiting, running, failed = list(names), {}, []
    is_alone = len(names) == 1
    while waiting or running:
        while waiting and len(running) < len(os.sched_getaffinity(0)):
            name = waiting.pop(0)
            process = get_context("fork").Process(None, fuzz, name, (name, seconds), {"is_alone": is_alone})
            process.start()
            running[process.sentinel] = process
        for process in map(running.pop, wait(running)):
            process.join()
            if process.exitcode:
                failed.append(process.name)
            if not is_alone:
                lines = log_of(process.name).read_text(errors="replace").splitlines()
                say(f"{process.name}: " + "\n".join(lines if process.exitcode else lines[-1:]))
    return failed


def say(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def main(arguments: list[str]) -> int:
    """Fuzz the named target, or all of them; return 1 if one of them failed."""
    names = list(TARGETS) if arguments[:1] in ([], ["all"]) else arguments[:1]
    if unknown := set(names) - TARGETS.keys():
        sys.stderr.write(f"no target {unknown.pop()!r}: {', '.join(TARGETS)}\n")
        return 2
    failed = failing(names, int(arguments[1]) if len(arguments) > 1 else SECONDS)
    say(f"failed: {', '.join(failed)}" if failed else f"{len(names)} targets, nothing found")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
