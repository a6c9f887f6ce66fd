"""Which processes have a device file open."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterator

from bettercompute.daemon.inventory.findings import Findings
from bettercompute.daemon.inventory.host import HostRoot, Unreadable

__all__ = ["open_files"]


def open_files(root: HostRoot, files: Collection[str]) -> Iterator[tuple[int, str]]:
    """Yield pid and file for each process with one of these files open, except bcd and its NVML child."""
    if not files:
        return
    for pid in map(int, filter(str.isdecimal, root.entries("proc"))):
        with contextlib.suppress(Unreadable):
            targets = {root.link_target(f"proc/{pid}/fd/{name}") for name in root.entries(f"proc/{pid}/fd")}
            if (found := targets.intersection(files)) and not _is_ours(root, pid):
                yield from ((pid, target) for target in sorted(found))


def _is_ours(root: HostRoot, pid: int) -> bool:
    findings = Findings(root)
    is_child = f"\nPPid:\t{os.getpid()}\n" in findings.optional(f"proc/{pid}/status")
    return pid == os.getpid() or (is_child and findings.optional(f"proc/{pid}/cmdline").endswith("nvml_child.py"))
