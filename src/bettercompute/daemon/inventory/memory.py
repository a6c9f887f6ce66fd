"""The `memory` section: total, NUMA nodes, huge pages, swap, modules. Free memory is left out, as it varies.

`Findings` reads files and records *gaps*: what could not be read, and why. Its methods `state` and `gap` each add one.
"""

from __future__ import annotations

from collections import Counter

from bettercompute.daemon.inventory.findings import MAX_COUNT, Findings, is_placeholder, key_values, kilobytes
from bettercompute.daemon.inventory.host import MALFORMED, HostRoot, Unreadable
from bettercompute.daemon.inventory.smbios import BrokenTable, MemorySlot, memory_slots
from bettercompute.daemon.kernel_text import fields
from bettercompute.protocol import messages

NODES = "sys/devices/system/node"
HUGE_PAGES = "sys/kernel/mm/hugepages"
DMI_TABLE = "sys/firmware/dmi/tables/DMI"
BLOCK_SIZE = "sys/devices/system/memory/block_size_bytes"
EDAC = "sys/devices/system/edac/mc"
# cgroup v1 reports the largest multiple of the page size for "no limit".
_NO_LIMIT_BYTES = 1 << 62


def collect(root: HostRoot) -> messages.MemoryInventory:
    """Return the memory section. The SMBIOS table of DIMMs is reported as unreadable unless bcd is root."""
    findings = Findings(root)
    meminfo = key_values(findings.expected("proc/meminfo"), separator=":")
    section = messages.MemoryInventory(
        total_bytes=kilobytes(meminfo.get("MemTotal", "")),
        swap_total_bytes=kilobytes(meminfo.get("SwapTotal", "")),
        page_size_bytes=root.calls.page_size_bytes,
        transparent_huge_pages=_selected_option(findings.optional("sys/kernel/mm/transparent_hugepage/enabled")),
        cgroup_limit_bytes=_cgroup_limit_bytes(findings),
    )
    section.huge_pages.extend(_huge_pages(findings, HUGE_PAGES))
    block_bytes = findings.number(BLOCK_SIZE, radix=16, largest=MAX_COUNT)
    section.numa_nodes.extend(
        _numa_node(findings, int(name.removeprefix("node")), block_bytes)
        for name in findings.entries(NODES, expected=False)
        if name.startswith("node") and name.removeprefix("node").isdecimal()
    )
    section.ecc_controllers.extend(
        f"{name} {findings.optional(f'{EDAC}/{name}/mc_name')}".rstrip()
        for name in findings.entries(EDAC, expected=False)
        if name.startswith("mc")
    )
    section.modules.extend(_modules(findings))
    section.unreadable.extend(findings.unreadable())
    return section


def _selected_option(text: str) -> str:
    """Return the bracketed word of `always [madvise] never`."""
    return text.partition("[")[2].partition("]")[0]


def _cgroup_limit_bytes(findings: Findings) -> int:
    """Return the limit of the topmost visible cgroup. That is a container's limit; the host's root cgroup has none."""
    cgroup_v2, cgroup_v1 = "sys/fs/cgroup/memory.max", "sys/fs/cgroup/memory/memory.limit_in_bytes"
    text = findings.optional(cgroup_v2) or findings.optional(cgroup_v1)
    return int(text) if text.isdecimal() and int(text) < _NO_LIMIT_BYTES else 0


def _huge_pages(findings: Findings, folder: str) -> list[messages.HugePages]:
    found = []
    for name in findings.entries(folder, expected=False):
        size = name.removeprefix("hugepages-").removesuffix("kB")
        if size.isdecimal():
            reserved = findings.number(f"{folder}/{name}/nr_hugepages", largest=MAX_COUNT) or 0
            found.append(messages.HugePages(size_bytes=int(size) * 1024, reserved=reserved))
    return found


def _numa_node(findings: Findings, number: int, block_bytes: int | None) -> messages.NumaNode:
    folder = f"{NODES}/node{number}"
    node = messages.NumaNode(number=number, cpus=findings.optional(f"{folder}/cpulist"))
    # A distance is one byte in ACPI's locality table (SLIT), so it has at most three digits.
    distances = fields(findings.optional(f"{folder}/distance"))
    node.distances.extend(int(distance) for distance in distances if distance.isdecimal() and len(distance) <= 3)
    node.huge_pages.extend(_huge_pages(findings, f"{folder}/hugepages"))
    # Prefer counting the `memoryN` blocks: MemTotal keeps growing on a kernel that initializes memory late.
    blocks = sum(name.removeprefix("memory").isdecimal() for name in findings.entries(folder))
    if block_bytes and blocks > 0:
        node.memory_bytes = blocks * block_bytes
    else:
        meminfo = key_values(findings.optional(f"{folder}/meminfo"), separator=":")
        node.memory_bytes = kilobytes(meminfo.get(f"Node {number} MemTotal", ""))
    return node


def _modules(findings: Findings) -> list[messages.MemoryModule]:
    try:
        slots = memory_slots(findings.root.data(DMI_TABLE))
    except Unreadable as error:
        findings.state(error)
        return []
    except BrokenTable as error:
        findings.gap(f"/{DMI_TABLE}", MALFORMED, str(error))
        return []
    locator_counts = Counter(slot.locator for slot in slots)
    return [_module(slot, ambiguous=locator_counts[slot.locator] > 1) for slot in slots]


def _module(slot: MemorySlot, *, ambiguous: bool) -> messages.MemoryModule:
    """Return the module in a slot. If several slots share a name such as `DIMM 0`, the bank is added to it."""
    module = messages.MemoryModule(locator=f"{slot.bank} {slot.locator}" if ambiguous else slot.locator)
    if slot.size_bytes > 0:
        module.size_bytes = slot.size_bytes
        module.type = slot.kind
        module.speed_mts = slot.speed_mts
        module.manufacturer = _unless_placeholder(slot.manufacturer)
        module.part_number = _unless_placeholder(slot.part_number)
        module.serial = _unless_placeholder(slot.serial)
    return module


def _unless_placeholder(text: str) -> str:
    return "" if is_placeholder(text) else text
