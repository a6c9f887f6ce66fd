"""The `host` section: huge pages, written to the kernel and read back. Its other fields are in `daemon/units/`.

The kernel reserves only free, contiguous memory, so it often reserves fewer pages than requested. That is reported, and
each reconciliation tries again. See docs/fleet/desired-state.md, "Sections".

Each of those other fields is applied by a *unit*. `unit_problems` returns the problems of the units that were refused,
have failed or are pending. This section reports them together with its own failures.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

import structlog

from bettercompute.daemon.sections import SectionFailed, SectionPending, require_valid
from bettercompute.protocol import messages

WHOLE_HOST = Path("sys/kernel/mm/hugepages")
NUMA_NODES = Path("sys/devices/system/node")
_DENIED = frozenset({errno.EACCES, errno.EPERM, errno.EROFS})
_HUGE_PAGES_UNIT = "host.huge_pages"
_TOTAL_KIB = re.compile(r"MemTotal:\s+(\d+) kB")

log = structlog.get_logger("bcd.host")


class HostSection:
    """A `SpecSection` that writes the kernel's files below `root`: `/`, or the host's root as a container sees it."""

    def __init__(self, root: Path, *, unit_problems: Callable[[], Iterable[SectionFailed]] = tuple) -> None:
        self._unit_problems = unit_problems
        self._root = root

    def converge(self, spec: messages.NodeSpec) -> str:
        """Reserve the pages of each size. A failure of one does not affect the others.

        A size that is not in the section stays as it is; `count` 0 frees its pages. The result is the
        section's message for people, which is always empty here.
        """
        require_valid(spec, "host")
        problems = list(self._unit_problems())
        # If the node has refused the unit `host.huge_pages`, that problem is listed already, and nothing is reserved.
        are_pages_refused = any(problem.unit == _HUGE_PAGES_UNIT for problem in problems)
        page_failures = [] if are_pages_refused else self._reserve_all(spec.host.huge_pages)
        if page_failures:
            problems.insert(0, SectionFailed(page_failures[0].reason, _joined(page_failures), unit=_HUGE_PAGES_UNIT))
        # The section is only pending if all its problems are, and otherwise it has failed.
        if failures := [problem for problem in problems if not isinstance(problem, SectionPending)]:
            raise SectionFailed(failures[0].reason, _joined(failures), causes=problems)
        if problems:
            raise SectionPending(_joined(problems), causes=problems)
        return ""

    def _reserve_all(self, reservations: Sequence[messages.HugePageReservation]) -> list[SectionFailed]:
        def adds_pages(reservation: messages.HugePageReservation) -> bool:
            return reservation.count > _pages_in(self._count_file(reservation))

        failures = []
        # Pages are freed first (False sorts first), so that memory can move from one size to another.
        for reservation in sorted(reservations, key=adds_pages):
            try:
                self._reserve(reservation)
            except SectionFailed as failure:
                failures.append(failure)
        return failures

    def _check_free_memory(self, reservation: messages.HugePageReservation, *, added: int, subject: str) -> None:
        """Refuse pages that would leave the host or their NUMA node too little memory. The kernel would not refuse."""
        physical_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGESIZE")
        # Each pool is (its name in messages, its huge pages folder, its total memory).
        pools = [("the host", self._root / WHOLE_HOST, _total_bytes(self._root / "proc/meminfo") or physical_bytes)]
        numa_node = self._root / NUMA_NODES / f"node{reservation.numa_node}"
        if reservation.HasField("numa_node") and (node_bytes := _total_bytes(numa_node / "meminfo")):
            pools.append(("that NUMA node", numa_node / "hugepages", node_bytes))
        for owner, folder, total_bytes in pools:
            # Hosts of virtual machines turn nearly all memory into huge pages, so only a little is kept back:
            # 1 GiB, or a quarter of the memory if that is less, and at least 1%.
            headroom_bytes = max(total_bytes // 100, min(total_bytes // 4, 1 << 30))
            available_pages = max(0, total_bytes - headroom_bytes - _reserved_bytes(folder)) // reservation.size_bytes
            if added > available_pages:
                raise SectionFailed(
                    "too-many-pages",
                    f"{subject}: {reservation.count} would leave {owner} less than {headroom_bytes >> 20} MiB of its "
                    f"{total_bytes >> 20} MiB; ask for at most {reservation.count - added + available_pages}",
                )

    def _reserve(self, reservation: messages.HugePageReservation) -> None:
        file = self._count_file(reservation)
        subject = f"huge pages of {_format_size(reservation.size_bytes)}"
        if reservation.HasField("numa_node"):
            subject += f" on NUMA node {reservation.numa_node}"
        try:
            added = reservation.count - _read_count(file)
            if not added:
                return
            self._check_free_memory(reservation, added=added, subject=subject)
            file.write_text(f"{reservation.count}\n", encoding="ascii")
            reserved = _read_count(file)
        except OSError as error:
            raise self._explain_error(error, reservation, subject=subject) from None
        except ValueError:
            raise SectionFailed("read-failed", f"{subject}: {file} does not contain a number") from None
        if reserved != reservation.count:
            if reserved < reservation.count:
                why = "the kernel found no more contiguous memory: free some, or reboot"
            else:
                why = "the others are in use: stop the processes that use them"
            raise SectionFailed(
                "not-enough-memory", f"{subject}: asked for {reservation.count}, the host has {reserved}; {why}"
            )
        log.info("huge pages reserved", size_bytes=reservation.size_bytes, pages=reserved)

    def _count_file(self, reservation: messages.HugePageReservation) -> Path:
        folder = f"hugepages-{reservation.size_bytes // 1024}kB"
        if reservation.HasField("numa_node"):
            return self._root / NUMA_NODES / f"node{reservation.numa_node}" / "hugepages" / folder / "nr_hugepages"
        return self._root / WHOLE_HOST / folder / "nr_hugepages"

    def _explain_error(
        self, error: OSError, reservation: messages.HugePageReservation, *, subject: str
    ) -> SectionFailed:
        if error.errno in _DENIED:
            fix = "run bcd as root, or on a host that lets it write there"
            return SectionFailed("not-permitted", f"{subject}: bcd may not write {error.filename}; {fix}")
        if error.errno == errno.ENOENT:
            if (
                reservation.HasField("numa_node")
                and not (self._root / NUMA_NODES / f"node{reservation.numa_node}").is_dir()
            ):
                return SectionFailed("no-numa-node", f"{subject}: this host has no such NUMA node")
            return SectionFailed("no-such-size", f"{subject}: this host has {self._supported_sizes() or 'none at all'}")
        return SectionFailed("write-failed", f"{subject}: {error.filename}: {error.strerror}")

    def _supported_sizes(self) -> str:
        """Return the sizes that the kernel has, in words."""
        try:
            names = [folder.name for folder in (self._root / WHOLE_HOST).iterdir()]
        except OSError:
            return ""
        numbers = [name.removeprefix("hugepages-").removesuffix("kB") for name in names]
        return ", ".join(
            _format_size(kib * 1024) for kib in sorted(int(number) for number in numbers if number.isdecimal())
        )


def _joined(problems: Iterable[SectionFailed]) -> str:
    return "; ".join(problem.message for problem in problems)


def _total_bytes(meminfo: Path) -> int:
    try:
        found = _TOTAL_KIB.search(meminfo.read_text(encoding="ascii", errors="replace"))
    except OSError:
        return 0
    return int(found[1]) * 1024 if found else 0


def _reserved_bytes(folder: Path) -> int:
    """Return the memory in huge pages of all sizes."""
    total_bytes = 0
    for size_folder in folder.glob("hugepages-*kB"):
        page_kib = size_folder.name.removeprefix("hugepages-").removesuffix("kB")
        if page_kib.isdecimal():
            total_bytes += int(page_kib) * 1024 * _pages_in(size_folder / "nr_hugepages")
    return total_bytes


def _pages_in(file: Path) -> int:
    try:
        return _read_count(file)
    except OSError, ValueError:
        return 0


def _read_count(file: Path) -> int:
    with file.open(encoding="ascii") as opened:
        return int(opened.read(32))


def _format_size(size_bytes: int) -> str:
    for shift, unit in ((30, "GiB"), (20, "MiB")):
        if size_bytes >= 1 << shift:
            return f"{size_bytes >> shift} {unit}"
    return f"{size_bytes >> 10} KiB"
