"""Runs inside each version of a daemon, and kills it before chosen steps of an upgrade.

A step is a change below `releases/`, an fsync there, the start of a program from there, an exec, or the setting of the
timer. The file `steps` counts them through all lives; the file `fatal` has the numbers of those that kill.
"""

import os
import signal
import sys
from pathlib import Path

CHANGES = {"os.mkdir", "os.rename", "os.remove", "os.rmdir", "os.chmod", "shutil.rmtree", "os.fsync"}


def parent_of(process_id: int) -> int:
    return int(Path(f"/proc/{process_id}/stat").read_text().rpartition(")")[2].split()[1])


def arm(folder: Path) -> None:
    releases, steps = folder / "state/releases", folder / "steps"
    fsync, setitimer = os.fsync, signal.setitimer

    def step(name):
        with steps.open("a") as file:
            file.write(f"{name}\n")
        if str(steps.read_text().count("\n")) in (folder / "fatal").read_text().split():
            # `bcd check` is a child of the daemon's fork server.
            os.kill(parent_of(os.getppid()) if name == "check" else os.getpid(), signal.SIGKILL)

    def audited(event, given):
        changes = event in CHANGES or (event == "open" and given[2] & os.O_CREAT)
        if event == "os.exec" or (changes and str(given[0]).startswith(str(releases))):
            step(f"{event} {given[0]}")

    def counted_fsync(descriptor):
        audited("os.fsync", [Path(f"/proc/self/fd/{descriptor}").readlink()])
        fsync(descriptor)

    def counted_setitimer(*given):
        if steps.exists():
            step("timer")
        return setitimer(*given)

    if sys.argv[1] == "check":
        step("check")
        return
    sys.addaudithook(audited)
    os.fsync, signal.setitimer = counted_fsync, counted_setitimer
