"""Finding the programs that a daemon has started."""

import contextlib

import psutil

FORKSERVER = "bcd-forkserver"


def started_by(process: psutil.Process) -> list[psutil.Process]:
    """Return the children of a process, with those of its fork server in the place of that server."""
    found = []
    for child in process.children():
        with contextlib.suppress(psutil.NoSuchProcess):
            found += child.children() if child.name() == FORKSERVER else [child]
    return found
