"""The `cpu` section: sockets, cores and threads as the kernel counts them, flags, caches and known vulnerabilities.

The current clock rates are left out, because they change by the millisecond. The highest rate is included.

`Findings` reads files and records each *gap*: something that could not be read, which the section lists as
`unreadable`. A missing file is a gap if it is `expected`, but not if it is `optional`.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from bettercompute.daemon.inventory.findings import Findings, key_values, listed_numbers
from bettercompute.daemon.inventory.host import MALFORMED, HostRoot
from bettercompute.daemon.kernel_text import fields
from bettercompute.protocol import messages

CPUS = "sys/devices/system/cpu"
_VIRTUALIZATION_FLAGS = ("vmx", "svm")
# ARM cores by implementer and part number (MIDR_EL1), as lscpu names them.
_ARM_CORES = {
    (0x41, 0xD03): "Cortex-A53",
    (0x41, 0xD05): "Cortex-A55",
    (0x41, 0xD07): "Cortex-A57",
    (0x41, 0xD08): "Cortex-A72",
    (0x41, 0xD0B): "Cortex-A76",
    (0x41, 0xD0C): "Neoverse-N1",
    (0x41, 0xD40): "Neoverse-V1",
    (0x41, 0xD41): "Cortex-A78",
    (0x41, 0xD42): "Cortex-A78AE",
    (0x41, 0xD49): "Neoverse-N2",
    (0x41, 0xD4F): "Neoverse-V2",
    (0x41, 0xD84): "Neoverse-V3",
    (0x41, 0xD8E): "Neoverse-N3",
    (0x43, 0x0AF): "ThunderX2-99xx",
    (0x48, 0xD01): "TaiShan-v110",
    (0xC0, 0xAC3): "Ampere-1",
    (0xC0, 0xAC4): "Ampere-1a",
}


def collect(root: HostRoot) -> messages.CpuInventory:
    """Return the CPUs."""
    findings = Findings(root)
    online = _read_cpu_list(findings, f"{CPUS}/online")
    locations = {number: _socket_and_core(findings, number) for number in online}
    cpus_by_socket: dict[int, list[int]] = {}
    for number, (socket, _core) in locations.items():
        cpus_by_socket.setdefault(socket, []).append(number)
    first_cpus = {members[0] for members in cpus_by_socket.values()}  # one CPU describes its whole socket
    cpuinfo = _parse_cpuinfo(findings.lines("proc/cpuinfo", expected=True), first_cpus)
    section = messages.CpuInventory(
        architecture=findings.optional("proc/sys/kernel/arch") or root.calls.architecture,
        online=len(online) or cpuinfo.count,
        possible=len(_read_cpu_list(findings, f"{CPUS}/possible")),
        isolated=findings.optional(f"{CPUS}/isolated"),
    )
    for socket, members in sorted(cpus_by_socket.items()):
        section.sockets.append(_socket(findings, socket, members, locations, cpuinfo))
    threads_by_core = Counter(locations.values())
    section.cores = len(threads_by_core)
    # On hybrid CPUs, only the fast cores may have two threads.
    section.threads_per_core = max(threads_by_core.values(), default=0)
    flags = cpuinfo.first.get("flags") or cpuinfo.first.get("Features", "")
    section.flags.extend(set(fields(flags)))
    section.virtualization = next((flag for flag in _VIRTUALIZATION_FLAGS if flag in section.flags), "")
    section.vulnerabilities.extend(
        messages.CpuVulnerability(name=name, status=findings.optional(f"{CPUS}/vulnerabilities/{name}"))
        for name in findings.entries(f"{CPUS}/vulnerabilities", expected=False)
    )
    section.caches.extend(_caches(findings, online[0] if online else 0))
    section.unreadable.extend(findings.unreadable())
    return section


@dataclass(slots=True)
class _CpuInfo:
    """Data from cpuinfo: the CPU count, and the fields of the first CPU and of the requested ones."""

    count: int = 0
    first: dict[str, str] = field(default_factory=dict)
    by_number: dict[int, dict[str, str]] = field(default_factory=dict)


def _parse_cpuinfo(lines: Iterable[str], wanted: Collection[int]) -> _CpuInfo:
    """Read cpuinfo paragraph by paragraph: with a thousand CPUs it has more than a megabyte."""
    cpuinfo = _CpuInfo()
    for has_text, paragraph in itertools.groupby(lines, key=bool):
        if not has_text:
            continue
        keys = key_values(paragraph, separator=":")
        number = keys.get("processor", "")
        if not number.isdecimal():
            continue  # ARM ends with the board's revision and model
        cpuinfo.count += 1
        cpuinfo.first = cpuinfo.first or keys
        if int(number) in wanted:
            cpuinfo.by_number[int(number)] = keys
    return cpuinfo


def _read_cpu_list(findings: Findings, path: str) -> list[int]:
    text = findings.expected(path)
    try:
        return listed_numbers(text)
    except ValueError as error:
        findings.gap(f"/{path}", MALFORMED, str(error))
        return []


def _socket_and_core(findings: Findings, number: int) -> tuple[int, str]:
    """Return a CPU's socket and core. A core is identified by the list of CPUs that share it.

    The kernel numbers cores per die on some machines and per cluster on others. A CPU without a topology, as in
    some virtual machines, counts as its own core in socket 0.
    """
    topology = f"{CPUS}/cpu{number}/topology"
    socket = findings.number(f"{topology}/physical_package_id") or 0
    siblings = findings.optional(f"{topology}/core_cpus_list") or findings.optional(f"{topology}/thread_siblings_list")
    if siblings:
        return socket, siblings
    core, die = findings.number(f"{topology}/core_id"), findings.number(f"{topology}/die_id")
    return socket, f"processor {number}" if core is None else f"die {die or 0} core {core}"


def _socket(
    findings: Findings,
    socket: int,
    members: list[int],
    locations: dict[int, tuple[int, str]],
    cpuinfo: _CpuInfo,
) -> messages.CpuSocket:
    """Describe the socket that has the CPUs `members`. In each `or`, x86's name of a field precedes ARM's."""
    # A container may see its CPUs under other numbers in cpuinfo than in sysfs.
    keys = cpuinfo.by_number.get(members[0]) or cpuinfo.first
    return messages.CpuSocket(
        number=socket,
        vendor=keys.get("vendor_id") or keys.get("CPU implementer", ""),
        model_name=keys.get("model name") or keys.get("Model") or _arm_name(keys),
        family=_parse_int(keys.get("cpu family") or keys.get("CPU architecture", "")),
        model=_parse_int(keys.get("model") or keys.get("CPU part", "")),
        stepping=_parse_int(keys.get("stepping") or keys.get("CPU revision", "")),
        microcode=keys.get("microcode", ""),
        cores=len({locations[number] for number in members}),
        threads=len(members),
        frequency_max_khz=findings.number(f"{CPUS}/cpu{members[0]}/cpufreq/cpuinfo_max_freq") or 0,
    )


def _arm_name(keys: Mapping[str, str]) -> str:
    """Return the name of an ARM core. The kernel reports only its implementer and part number."""
    return _ARM_CORES.get((_parse_int(keys.get("CPU implementer", "")), _parse_int(keys.get("CPU part", ""))), "")


def _parse_int(text: str) -> int:
    """Parse a decimal or hexadecimal number from cpuinfo. Return 0 if there is none."""
    try:
        return int(text, 0) & 0xFFFF_FFFF
    except ValueError:
        return 0


def _caches(findings: Findings, processor: int) -> Iterator[messages.CpuCache]:
    folder = f"{CPUS}/cpu{processor}/cache"
    for name in findings.entries(folder, expected=False):
        if not name.startswith("index"):
            continue
        yield messages.CpuCache(
            level=findings.number(f"{folder}/{name}/level") or 0,
            type=findings.optional(f"{folder}/{name}/type"),
            size_bytes=_parse_int(findings.optional(f"{folder}/{name}/size").removesuffix("K")) * 1024,
            shared_cpus=findings.optional(f"{folder}/{name}/shared_cpu_list"),
        )
