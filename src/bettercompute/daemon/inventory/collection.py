"""Runs the collectors of all inventory sections, each in a thread of its own with a deadline.

A *section* is one part of a host's inventory, such as `cpu`, and its *collector* is the function that reads it.

If a collector raises an error or hangs, its section contains only the reason. If NVML hangs, the GPUs are listed from
the bus. A section that is too large is truncated.
A read that hangs in the kernel (a dying disk, a GPU that fell off the bus) cannot be ended. Its thread keeps running.
Until that thread ends, the section reports a timeout and no new thread is started.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType

from bettercompute.daemon.inventory import cpu, disks, gpus, memory, network, pci, software, system
from bettercompute.daemon.inventory.canonical import (
    FACTS,
    SECTION_CLASSES,
    SECTION_NAMES,
    CanonicalSection,
    bounded_section,
    canonical_section,
)
from bettercompute.daemon.inventory.facts import FactSettings, load_facts
from bettercompute.daemon.inventory.host import COLLECTOR_FAILED, TIMED_OUT, HostRoot, Reason
from bettercompute.protocol import messages

Collector = Callable[[HostRoot], messages.ProtoMessage]
# `facts` is not here: its programs are started by the daemon's executor, so that they are stopped even after a crash.
COLLECTORS: Mapping[str, Collector] = MappingProxyType(
    {
        "system": system.collect,
        "cpu": cpu.collect,
        "memory": memory.collect,
        "disks": disks.collect,
        "network": network.collect,
        "pci": pci.collect,
        "gpus": gpus.collect,
        "software": software.collect,
    }
)
GPUS = "gpus"
_FAILURE_CHARACTERS = 200


@dataclass(frozen=True, slots=True)
class Budget:
    """How long one collector may take.

    All collectors together must stay below the two-minute timeout of the command `inventory.refresh`.
    """

    collector_ms: int = 12_000
    gpu_start_ms: int = 10_000
    """Added for each of NVIDIA's GPUs, which NVML must start if they lack persistence mode."""


def collect_all(
    root: HostRoot, *, sections: Collection[str] | None = None, budget: Budget | None = None
) -> dict[str, CanonicalSection]:
    """Return the named sections (None: all but `facts`) in NodeInventory's order. Blocks: call it in a thread.

    Never raises for a problem on the host. A collector's failure is recorded in its section.
    """
    wanted = COLLECTORS.keys() if sections is None else sections
    budget = budget or Budget()
    return {name: _collect(root, name, budget) for name in SECTION_NAMES if name in wanted and name in COLLECTORS}


def collect_without_programs(
    root: HostRoot, *, facts: FactSettings, state_dir: Path, budget: Budget | None = None
) -> dict[str, CanonicalSection]:
    """Collect all sections without running the operator's fact programs: `facts` is their last stored result.

    Blocks: call it in a thread.
    """
    sections = collect_all(root, budget=budget)
    stored = load_facts(state_dir) if facts.facts_dir is not None else None
    return sections if stored is None else {**sections, FACTS: stored}


def gpus_from_bus(root: HostRoot) -> CanonicalSection:
    """Return the section `gpus` from the PCI bus alone, as a substitute until NVML answers."""
    return bounded_section(GPUS, gpus.without_nvml(root))


class _Collection(threading.Thread):
    """One run of one collector."""

    def __init__(self, root: HostRoot, name: str) -> None:
        super().__init__(name=f"inventory-{name}", daemon=True)
        self._root = root
        self._section = name
        self.collected: CanonicalSection | None = None

    def run(self) -> None:
        try:
            self.collected = bounded_section(self._section, COLLECTORS[self._section](self._root))
        except Exception as error:  # noqa: BLE001 - one failed collector must not stop the others
            self.collected = _failed_section(self._section, COLLECTOR_FAILED, f"{type(error).__name__}: {error}")


_hung_collections: dict[tuple[str, Path], _Collection] = {}


def _collect(root: HostRoot, name: str, budget: Budget) -> CanonicalSection:
    key = (name, root.folder)
    nvidia_gpu_count = root.count_nvidia_gpus() if name == GPUS else 0
    limit_ms = budget.collector_ms + nvidia_gpu_count * budget.gpu_start_ms

    def section_after_timeout() -> CanonicalSection:
        if nvidia_gpu_count:
            return gpus_from_bus(root)
        return _failed_section(name, TIMED_OUT, f"the collector has not finished after {limit_ms} ms")

    earlier = _hung_collections.get(key)
    if earlier is not None:
        if earlier.is_alive():
            return section_after_timeout()
        del _hung_collections[key]
    collection = _Collection(root, name)
    collection.start()
    collection.join(limit_ms / 1000)
    if collection.collected is None:
        _hung_collections[key] = collection
        return section_after_timeout()
    return collection.collected


def _failed_section(name: str, reason: Reason, detail: str) -> CanonicalSection:
    gap = messages.Unreadable(what=name, reason=f"{reason}: {detail}"[:_FAILURE_CHARACTERS])
    make_section: Callable[..., messages.ProtoMessage] = SECTION_CLASSES[name]
    return canonical_section(name, make_section(unreadable=[gap]))
