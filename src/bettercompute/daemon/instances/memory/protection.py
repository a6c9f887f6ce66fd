"""Keep an overcommitted host reachable while it swaps, and its guests alive if a host process exhausts the memory.

Nothing here outlasts a reboot, and nothing lowers a protection that the operator has set.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection
from dataclasses import replace
from typing import Final

from bettercompute.daemon.instances.memory.facts import CONTROL_GROUPS, MemoryFacts
from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.daemon.inventory.findings import MAX_COUNT, Findings, key_values
from bettercompute.daemon.inventory.host import HostRoot

__all__: list[str] = []

# With this score, the OOM killer chooses any ordinary process before a guest, and a guest before bcd and sshd.
_GUEST_OOM_SCORE: Final = -800
_MIB: Final = 1 << 20


async def protect(root: HostRoot, facts: MemoryFacts, *, keep_bytes: int) -> MemoryFacts:
    """Set the missing OOM scores and `MemoryMin` values, and return updated facts.

    `keep_bytes` is the RAM that is reserved for the host. The result does not count protected page cache as available.
    """
    await asyncio.to_thread(_lower_oom_scores, root, facts.guest_pids)
    # The kernel reclaims nothing from a slice that uses less than its `MemoryMin`. system.slice has the services, such
    # as bcd and libvirt, and user.slice has the logins.
    services_mib = min(keep_bytes // 2 // _MIB, 1024)
    logins_mib = services_mib // 4
    protected_cache_bytes = 0
    for name, wanted_min_bytes in (("system.slice", services_mib * _MIB), ("user.slice", logins_mib * _MIB)):
        current_min_bytes, slice_cached_bytes = await asyncio.to_thread(_protection_of, root, name)
        protected_cache_bytes += slice_cached_bytes
        if current_min_bytes is not None and current_min_bytes < wanted_min_bytes:
            try:
                # systemd would undo a write to the file at its next reload.
                await run_program("systemctl", "set-property", "--runtime", name, f"MemoryMin={wanted_min_bytes}")
            except ProgramFailed as failure:
                hazard = f"bcd cannot keep {name} in RAM ({failure.message}): see the host's journal"
                facts = replace(facts, hazards=(*facts.hazards, hazard))
    return replace(facts, available_bytes=max(facts.available_bytes - protected_cache_bytes, 0))


def _protection_of(root: HostRoot, name: str) -> tuple[int | None, int]:
    """Return a slice's `memory.min`, and the page cache that it protects, which MemAvailable still counts."""
    files = Findings(root)
    protected_bytes = files.number(f"{CONTROL_GROUPS}/{name}/memory.min", largest=MAX_COUNT)
    used = key_values(files.optional(f"{CONTROL_GROUPS}/{name}/memory.stat"), separator=" ")
    left_for_cache_bytes = max((protected_bytes or 0) - int(used.get("anon", 0)), 0)
    return protected_bytes, min(left_for_cache_bytes, int(used.get("file", 0)))


def _lower_oom_scores(root: HostRoot, pids: Collection[int]) -> None:
    for pid in pids:
        file = root.folder / f"proc/{pid}/oom_score_adj"
        with contextlib.suppress(OSError):  # the guest has ended
            if int(file.read_text()) > _GUEST_OOM_SCORE:
                file.write_text(str(_GUEST_OOM_SCORE))
