"""The `host` section: huge pages, written to the kernel and read back. Its other fields are in `daemon/units/`.

The kernel reserves only free, contiguous memory, so it often reserves fewer pages than requested. That is reported, and
each reconciliation tries again. See docs/desired-state.md, "Sections".
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable
from pathlib import Path

import structlog

from bettercompute.daemon.sections import SectionFailed, SectionPending, require_valid
from bettercompute.protocol import messages

WHOLE_HOST = Path("sys/kernel/mm/hugepages")
NUMA_NODES = Path("sys/devices/system/node")
_DENIED = frozenset({errno.EACCES, errno.EPERM, errno.EROFS})

log = structlog.get_logger("bcd.host")


class HostSection:
    """Writes the kernel's files below `root`: `/`, or the host's root as a container sees it."""

    def __init__(self, root: Path, *, unit_problems: Callable[[], Iterable[SectionFailed]] = tuple) -> None:
        self._unit_problems = unit_problems
        self._root = root

    def converge(self, spec: messages.NodeSpec) -> str:
        """Reserve the pages of each size. A failure of one does not affect the others.

        A size that is not in the section stays as it is; `count` 0 frees its pages.
        """
        require_valid(spec, "host")
        failures: list[SectionFailed] = []
        for entry in spec.host.huge_pages:
            try:
                self._reserve(entry)
            except SectionFailed as failure:
                failures.append(failure)
        problems = list(self._unit_problems())
        failures += [problem for problem in problems if not isinstance(problem, SectionPending)]
        if failures:
            raise SectionFailed(failures[0].reason, "; ".join(failure.message for failure in failures))
        if problems:
            raise SectionPending("; ".join(problem.message for problem in problems))
        return ""

    def _reserve(self, entry: messages.HugePageReservation) -> None:
        file = self._file(entry)
        subject = f"huge pages of {_size(entry.size_bytes)}"
        if entry.HasField("numa_node"):
            subject += f" on NUMA node {entry.numa_node}"
        try:
            if _read(file) == entry.count:
                return
            file.write_text(f"{entry.count}\n", encoding="ascii")
            reserved = _read(file)
        except OSError as error:
            raise self._explain_error(error, entry, where=subject) from None
        except ValueError:
            raise SectionFailed("read-failed", f"{subject}: {file} does not contain a number") from None
        if reserved != entry.count:
            shortage = "the kernel found no more contiguous memory: free some, or reboot"
            why = shortage if reserved < entry.count else "the others are in use: stop the processes that use them"
            raise SectionFailed(
                "not-enough-memory", f"{subject}: asked for {entry.count}, the host has {reserved}; {why}"
            )
        log.info("huge pages reserved", size_bytes=entry.size_bytes, pages=reserved)

    def _file(self, entry: messages.HugePageReservation) -> Path:
        folder = f"hugepages-{entry.size_bytes // 1024}kB"
        if entry.HasField("numa_node"):
            return self._root / NUMA_NODES / f"node{entry.numa_node}" / "hugepages" / folder / "nr_hugepages"
        return self._root / WHOLE_HOST / folder / "nr_hugepages"

    def _explain_error(self, error: OSError, entry: messages.HugePageReservation, *, where: str) -> SectionFailed:
        if error.errno in _DENIED:
            cure = "run bcd as root, or on a host that lets it write there"
            return SectionFailed("not-permitted", f"{where}: bcd may not write {error.filename}; {cure}")
        if error.errno == errno.ENOENT:
            if entry.HasField("numa_node") and not (self._root / NUMA_NODES / f"node{entry.numa_node}").is_dir():
                return SectionFailed("no-numa-node", f"{where}: this host has no such NUMA node")
            return SectionFailed("no-such-size", f"{where}: this host has {self._sizes() or 'none at all'}")
        return SectionFailed("write-failed", f"{where}: {error.filename}: {error.strerror}")

    def _sizes(self) -> str:
        """Return the sizes that the kernel has, in words."""
        try:
            names = [folder.name for folder in (self._root / WHOLE_HOST).iterdir()]
        except OSError:
            return ""
        numbers = [name.removeprefix("hugepages-").removesuffix("kB") for name in names]
        return ", ".join(_size(kib * 1024) for kib in sorted(int(number) for number in numbers if number.isdecimal()))


def _read(file: Path) -> int:
    with file.open(encoding="ascii") as opened:
        return int(opened.read(32))


def _size(size_bytes: int) -> str:
    for shift, unit in ((30, "GiB"), (20, "MiB")):
        if size_bytes >= 1 << shift:
            return f"{size_bytes >> shift} {unit}"
    return f"{size_bytes >> 10} KiB"
