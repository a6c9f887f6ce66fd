"""Read the files of one inventory section, and record each failure as a gap in its `unreadable` field.

A *section* is one part of a host's inventory, such as `cpu`. A *gap* names a value that is missing, with the reason.

A missing file is reported if every machine should have it (`expected`). A file that only some machines have
(`optional`) is reported only if it exists and cannot be read.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator

from bettercompute.daemon import kernel_text
from bettercompute.daemon.inventory.host import (
    MALFORMED,
    MAX_FILE_BYTES,
    NOT_FOUND,
    PLACEHOLDER,
    TOO_LARGE,
    UNSUPPORTED,
    HostRoot,
    Reason,
    Unreadable,
)
from bettercompute.protocol import messages

# The limit per section. More gaps than this must have a common cause, and the first ones are enough to show it.
MAX_REPORTED_GAPS = 128
# A server with 2,048 CPUs and one with 4,096 PCI functions still fit.
MAX_FOLDER_ENTRIES = 16_384
# The largest uint32, and the largest sector count whose size in bytes fits a uint64.
MAX_SMALL_NUMBER = 0xFFFF_FFFF
MAX_COUNT = 1 << 54
_MAX_KILOBYTE_DIGITS = 15
# The most CPUs or NUMA nodes in a list like `0-3,8`: far above any machine, far below what a broken file could ask for.
MAX_LISTED_NUMBERS = 65_536

# Placeholders in firmware fields that the vendor left empty. Compared in lower case.
_PLACEHOLDERS = frozenset(
    {
        "0",
        "none",
        "n/a",
        "null",
        "unknown",
        "default string",
        "not specified",
        "not available",
        "not applicable",
        "no asset tag",
        "no dimm",
        "to be filled by o.e.m.",
        "to be filled by oem",
        "system serial number",
        "system manufacturer",
        "system product name",
        "o.e.m.",
        "0123456789",
        "123456789",
        "00000000",
        "00000000-0000-0000-0000-000000000000",
        "ffffffff-ffff-ffff-ffff-ffffffffffff",
        "03000200-0400-0500-0006-000700080009",  # one vendor's uuid on thousands of boards
    }
)


def is_placeholder(text: str) -> bool:
    """Return whether a firmware text is a placeholder, which must not identify a machine."""
    return text.lower() in _PLACEHOLDERS


class Findings:
    """Reads the files of one section. Records the reason for each gap under its path or the name of its source."""

    def __init__(self, root: HostRoot) -> None:
        self.root = root
        self._gaps: dict[str, str] = {}

    def gap(self, what: str, reason: Reason, detail: str = "") -> None:
        """Record a gap. Only its first reason is kept."""
        self._gaps.setdefault(what, f"{reason}: {detail}" if detail else reason)

    def state(self, error: Unreadable) -> None:
        """Record a failed read as a gap."""
        self._gaps.setdefault(f"/{error.path}", error.stated)

    def unreadable(self) -> list[messages.Unreadable]:
        """Return the gaps, sorted and limited. The last entry counts the omitted ones."""
        gaps = [messages.Unreadable(what=what, reason=reason) for what, reason in sorted(self._gaps.items())]
        left_out = len(gaps) - MAX_REPORTED_GAPS
        if left_out > 0:
            rest = messages.Unreadable(what="the rest", reason=f"{TOO_LARGE}: {left_out} more entries are left out")
            gaps = [*gaps[:MAX_REPORTED_GAPS], rest]
        return gaps

    def expected(self, path: str) -> str:
        """Return a file's text. If it cannot be read, record a gap and return an empty text."""
        return self._text(path, report_missing=True)

    def optional(self, path: str, *, limit_bytes: int = MAX_FILE_BYTES) -> str:
        """Return a file's text, or "". A file that is missing, or that this device does not support, is not a gap."""
        return self._text(path, report_missing=False, limit_bytes=limit_bytes)

    def firmware(self, path: str) -> str:
        """Return a firmware field. For a placeholder, record a gap and return an empty text."""
        text = self.optional(path)
        if is_placeholder(text):
            self.gap(f"/{path}", PLACEHOLDER, f"the vendor left {text!r}")
            return ""
        return text

    def number(self, path: str, *, radix: int = 10, largest: int = MAX_SMALL_NUMBER) -> int | None:
        """Return the integer in an optional file, from 0 to `largest`. The kernel's -1 ("none") becomes None."""
        text = self.optional(path)
        if not text:
            return None
        try:
            number = int(text, radix)
        except ValueError:
            self.gap(f"/{path}", MALFORMED, f"{text[:40]!r} is not a number")
            return None
        if number > largest:
            self.gap(f"/{path}", MALFORMED, f"{number} is more than {largest}")
            return None
        return number if number >= 0 else None

    def entries(self, path: str, *, expected: bool = True) -> list[str]:
        """Return the sorted names in a folder. If it cannot be read, record a gap and return none.

        Names that are not UTF-8, and names after the first `MAX_FOLDER_ENTRIES`, are left out and recorded as gaps.
        """
        try:
            names = self.root.entries(path)
        except Unreadable as error:
            if expected or error.reason != NOT_FOUND:
                self.state(error)
            return []
        if len(names) > MAX_FOLDER_ENTRIES:
            left_out = f"{len(names)} entries, of which the first {MAX_FOLDER_ENTRIES} are read"
            self.gap(f"/{path}", TOO_LARGE, left_out)
        return [name for name in names[:MAX_FOLDER_ENTRIES] if self._check_utf8(path, name)]

    def lines(self, path: str, *, expected: bool = False) -> Iterator[str]:
        """Yield the lines of a file that may be long. Failures are recorded as in `expected` and `optional`."""
        try:
            yield from self.root.lines(path)
        except Unreadable as error:
            self._record_failure(error, report_missing=expected)

    def byte_lines(self, path: str) -> Iterator[bytes]:
        """Yield the raw lines of a file that most machines have."""
        try:
            yield from self.root.byte_lines(path)
        except Unreadable as error:
            self._record_failure(error, report_missing=True)

    def _check_utf8(self, path: str, name: str) -> bool:
        """Return whether a name in the folder `path` is UTF-8, and record a gap if it is not."""
        shown = as_text(name)
        if shown != name:
            self.gap(f"/{path}/{shown}", MALFORMED, "its name is not UTF-8")
        return shown == name

    def _record_failure(self, error: Unreadable, *, report_missing: bool) -> None:
        if report_missing or error.reason not in (NOT_FOUND, UNSUPPORTED):
            self.state(error)

    def _text(self, path: str, *, report_missing: bool, limit_bytes: int = MAX_FILE_BYTES) -> str:
        try:
            return self.root.text(path, limit_bytes=limit_bytes)
        except Unreadable as error:
            self._record_failure(error, report_missing=report_missing)
            return ""


def as_text(name: str) -> str:
    """Return a file's name as text. Bytes that are not UTF-8 become U+FFFD."""
    return os.fsencode(name).decode(errors="replace")


def listed_numbers(text: str) -> list[int]:
    """Return the numbers of a kernel list such as `0-3,8`; raises ValueError for anything else."""
    numbers: list[int] = []
    for part in filter(None, text.split(",")):
        first, dash, last = part.partition("-")
        low, high = int(first), int(last if dash else first)
        if high < low or high - low + len(numbers) >= MAX_LISTED_NUMBERS:
            raise ValueError(f"{part!r} is not a range of processors or nodes")
        numbers.extend(range(low, high + 1))
    return numbers


def key_values(text: str | Iterable[str], *, separator: str) -> dict[str, str]:
    """Parse lines such as `MemTotal: 42 kB` or `DEVTYPE=disk`. If a key is repeated, its first value wins."""
    found: dict[str, str] = {}
    for line in kernel_text.lines(text) if isinstance(text, str) else text:
        key, middle, value = line.partition(separator)
        if middle:
            found.setdefault(key.strip(kernel_text.BLANKS), value.strip(kernel_text.BLANKS))
    return found


def kilobytes(text: str) -> int:
    """Return the bytes that `42 kB` of meminfo stands for; 0 for anything else."""
    number = text.removesuffix("kB").strip()
    return int(number) * 1024 if number.isdecimal() and len(number) <= _MAX_KILOBYTE_DIGITS else 0
