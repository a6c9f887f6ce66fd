"""Fold and expand ranges of node names, such as `web-[1-40,42]`, as pdsh, Slurm and ClusterShell do."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

# The fewest names that are folded. Two names are easier to read than a range.
FOLDED_MIN = 3
# The most names that one range expands to. A run accepts fewer nodes than this anyway.
RANGE_MAX = 100_000

# Splits a name into prefix, number and suffix, at the last number before the first dot. Numbers in the domain are
# ignored, because they are the same for all hosts.
_NUMBERED = re.compile(r"([^.]*?)(\d{1,18})([^\d.]*(?:\..*)?)", re.ASCII | re.DOTALL)
# Matches one name or pattern. A comma or a space ends it, except inside brackets.
_WORD = re.compile(r"(?:[^\s,\[]|\[[^\]]*\]?)+")
# Splits `web-[1-40,42].fra` into the prefix, the text in the brackets and the suffix.
_RANGES = re.compile(r"([^\[]*)\[([\d,\s-]+)\](.*)", re.ASCII | re.DOTALL)
# Matches `42` or `1-40`, and captures the first and the optional last number.
_RANGE = re.compile(r"\s*(\d{1,18})\s*(?:-\s*(\d{1,18})\s*)?", re.ASCII)


def fold(names: Iterable[str]) -> str:
    """Return the names in order, folding those that differ in one number into a range."""
    numbers_by_affixes: dict[tuple[str, str], list[str]] = {}
    for name in sorted(set(names)):
        match = _NUMBERED.fullmatch(name)
        prefix, number, suffix = match.groups() if match else (name, "", "")
        numbers_by_affixes.setdefault((prefix, suffix), []).append(number)
    words = []
    for (prefix, suffix), numbers in numbers_by_affixes.items():
        if "" in numbers:  # a name without a number, such as `web` beside `web1`
            numbers.remove("")
            words.append(prefix)
        if len(numbers) < FOLDED_MIN:
            words += [f"{prefix}{number}{suffix}" for number in numbers]
        else:
            words.append(f"{prefix}[{','.join(_ranges(numbers))}]{suffix}")
    return ", ".join(words)


def _ranges(numbers: list[str]) -> Iterator[str]:
    """Yield `1-3` and `7` for 1, 2, 3 and 7. Leading zeros count: 09 continues 08, but 9 does not."""
    runs: list[list[str]] = []
    for number in sorted(numbers, key=lambda number: (int(number), len(number))):
        if runs and number == _successor(runs[-1][-1]):
            runs[-1].append(number)
        else:
            runs.append([number])
    for run in runs:
        yield run[0] if len(run) == 1 else f"{run[0]}-{run[-1]}"


def _successor(number: str) -> str:
    return str(int(number) + 1).zfill(len(number))


def unfold(text: str) -> list[str]:
    """Split a text at commas or spaces into names, and expand ranges.

    Raises `ValueError` for an invalid range.
    """
    return [name for word in _WORD.findall(text) for name in _names(word)]


def _names(word: str) -> Iterator[str]:
    match = _RANGES.fullmatch(word)
    if match is None:
        yield word
        return
    prefix, ranges, suffix = match.groups()
    for part in ranges.split(","):
        problem = f"{word}: {part.strip() or 'nothing'} is not a range of nodes: write web-[1-40,42]"
        if (bounds := _RANGE.fullmatch(part)) is None:
            raise ValueError(problem)
        first, last = bounds[1], bounds[2] or bounds[1]
        if not 0 <= int(last) - int(first) < RANGE_MAX:
            raise ValueError(problem)
        for number in range(int(first), int(last) + 1):
            yield f"{prefix}{str(number).zfill(len(first))}{suffix}"
