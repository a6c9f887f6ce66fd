"""The CPUs and the memory that a host can give to VMs and to bookings, which reserve GPUs with CPUs and memory."""

from __future__ import annotations

from bettercompute.capacity import x86_levels
from bettercompute.daemon.inventory import memory
from bettercompute.daemon.inventory.findings import Findings
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.protocol import messages

__all__ = ["host_room"]


def x86_level(root: HostRoot) -> int:
    """Return the x86-64 level of the CPUs. 0: cpuinfo has no flags. Blocks: call it in a thread."""
    lines = Findings(root).lines("proc/cpuinfo", expected=False)
    flags = next((line.partition(":")[2].split() for line in lines if line.startswith("flags")), [])
    return x86_levels.of_flags(flags) if flags else 0


def host_room(root: HostRoot) -> messages.HostRoom:
    """Return the host's CPUs, memory and huge pages. Blocks: call it in a thread."""
    ram = memory.collect(root)
    capacity = messages.HostRoom(memory_bytes=min(ram.total_bytes, ram.cgroup_limit_bytes or ram.total_bytes))
    online = Findings(root).optional("sys/devices/system/cpu/online")
    # A kernel without NUMA lists no nodes. Then the whole host counts as node 0.
    for node in ram.numa_nodes or [messages.NumaNode(cpus=online, huge_pages=ram.huge_pages)]:
        if node.cpus:
            capacity.processors.add(numa_node=node.number, cpus=node.cpus)
        for pages in filter(lambda pages: pages.reserved, node.huge_pages):
            capacity.huge_pages.add(size_bytes=pages.size_bytes, count=pages.reserved, numa_node=node.number)
    capacity.processors.sort(key=lambda processors: processors.numa_node)
    return capacity
