"""The current inventory: its hashes go into a session's Hello message, and its sections are sent on request.

The first collection starts at once, and the first connection attempt waits for it for a short time. If collectors hang,
the daemon sends Hello without hashes, and later results follow with the next heartbeat.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from bettercompute.daemon.blocking import run_blocking
from bettercompute.daemon.inventory.canonical import CanonicalSection, changed_sections
from bettercompute.daemon.inventory.collection import COLLECTORS, GPUS, Budget, collect_all, gpus_from_bus
from bettercompute.daemon.inventory.facts import load_facts
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.errors import Unavailable
from bettercompute.protocol import messages

log = structlog.get_logger("bcd.inventory")

# The background collection gets a long timeout, because no command waits for it. Collectors can be slow just after a
# boot. If one timed out, a hardware inspection would record its hardware as missing.
_BACKGROUND_BUDGET: Final = Budget(collector_ms=60_000)


class InventoryCache:
    """The sections of the last collection. `on_change` is called with the names of those that changed."""

    def __init__(self, *, state_dir: Path, root: Callable[[], HostRoot] = HostRoot.live) -> None:
        self.sections: dict[str, CanonicalSection] = {}
        self.on_change: Callable[[tuple[str, ...]], None] = lambda _: None
        self._state_dir = state_dir
        self._root = root

    @property
    def hashes(self) -> dict[str, bytes]:
        """SHA-256 by section."""
        return {name: section.sha256 for name, section in self.sections.items()}

    async def collect(self) -> None:
        """Collect all sections. The `facts` section is only loaded from disk, where `inventory.refresh` stores it."""
        root = self._root()
        try:
            # NVML may take a minute to start the GPUs. The other sections do not wait for it.
            has_nvidia_gpus = bool(await run_blocking(root.count_nvidia_gpus))
            names = COLLECTORS.keys() - ({GPUS} if has_nvidia_gpus else set())
            collect = partial(collect_all, root, sections=names, budget=_BACKGROUND_BUDGET)
            found: dict[str, CanonicalSection] = await run_blocking(collect)
            if has_nvidia_gpus and GPUS not in self.sections:  # list them from the PCI bus until NVML has answered
                found[GPUS] = await run_blocking(partial(gpus_from_bus, root))
            if (facts := await asyncio.to_thread(load_facts, self._state_dir)) is not None:
                found[facts.name] = facts
            await self.hold(changed_sections(self.sections, found))
            if has_nvidia_gpus:
                found = await run_blocking(partial(collect_all, root, sections=[GPUS]))
                await self.hold(changed_sections(self.sections, found))
        except Unavailable as error:
            log.warning("the inventory could not be refreshed", why=error.message)
        _trim_heap()

    async def hold(self, changed: Mapping[str, CanonicalSection]) -> None:
        """Replace these sections, and call `on_change` with their names."""
        if changed:
            self.sections.update(changed)
            log.debug("inventory changed", sections=sorted(changed))
            self.on_change(tuple(changed))

    def frames(self, names: Iterable[str], *, now_ms: int) -> list[messages.AgentFrame]:
        """Return the named sections as frames, without those that have not been collected."""
        return [
            messages.AgentFrame(
                inventory=messages.InventorySection(
                    name=name,
                    body=self.sections[name].body,
                    sha256=self.sections[name].sha256,
                    collected_at_ms=now_ms,
                )
            )
            for name in names
            if name in self.sections
        ]


def _trim_heap() -> None:
    """Return freed memory to the kernel: parsing package databases alone takes a quarter of an idle bcd's memory."""
    with contextlib.suppress(AttributeError):  # C libraries other than glibc do this themselves
        ctypes.CDLL(None).malloc_trim(0)
