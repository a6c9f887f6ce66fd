"""Compare two specs path by path, and format the differences as text or JSON."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from bettercompute.cli import output

_ABSENT: Final = object()


@dataclass(frozen=True, slots=True)
class SpecChange:
    """One value that differs; a side without a value is `_ABSENT`."""

    path: str
    before: object
    after: object

    def as_json(self) -> dict[str, object]:
        """Return the change as JSON: `before` or `after` is left out on the side that has no value."""
        sides = {"before": self.before, "after": self.after}
        return {"path": self.path, **{side: value for side, value in sides.items() if value is not _ABSENT}}


def differences(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[SpecChange]:
    """Return the differences, in the order of the paths; entries of lists are compared by index."""
    return list(_compare("", before, after))


def _compare(path: str, before: object, after: object) -> list[SpecChange]:
    if before == after and type(before) is type(after):  # in Python, 1 == True
        return []
    if isinstance(before, Mapping) and isinstance(after, Mapping):
        names = sorted({*before, *after})
        return _compare_pairs(
            [
                (f"{path}.{name}" if path else name, before.get(name, _ABSENT), after.get(name, _ABSENT))
                for name in names
            ]
        )
    if isinstance(before, list) and isinstance(after, list):
        indexes = range(max(len(before), len(after)))
        return _compare_pairs([(f"{path}[{index}]", _entry(before, index), _entry(after, index)) for index in indexes])
    return [SpecChange(path, before, after)]


def _compare_pairs(pairs: Sequence[tuple[str, object, object]]) -> list[SpecChange]:
    return [change for path, before, after in pairs for change in _compare(path, before, after)]


def _entry(items: list[Any], index: int) -> object:
    return items[index] if index < len(items) else _ABSENT


def print_differences(changes: Sequence[SpecChange], *, title: str) -> None:
    """Print the changes as a diff: `-` for an old value and `+` for a new one, in colour on a terminal."""
    output.console.print(title, style="bold", markup=False)
    if not changes:
        output.console.print("no difference", markup=False)
    for change in changes:
        for sign, value, style in (("-", change.before, "red"), ("+", change.after, "green")):
            if value is not _ABSENT:
                line = f"{sign} {change.path} = {json.dumps(value, ensure_ascii=False)}"
                output.console.print(output.printable(line), style=style, markup=False)
