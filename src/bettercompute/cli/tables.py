"""Format tables: fitted to the terminal for people, or complete and tab-separated for programs.

On a terminal, columns appear in order of importance. Columns that are empty or do not fit are left out, and cells never
wrap. Widths are in character positions on the terminal, of which a wide character takes two.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from rich.text import Text

# A long listing is laid out and printed in pages of this many rows.
PAGE_ROWS: Final = 500
GAP: Final = 2
# The minimum width to which a free-text column is truncated.
TEXT_CELLS_MIN: Final = 16

# Matches text that a spreadsheet would treat as a formula. Numbers and a lone dash do not match.
_FORMULA = re.compile(r"[=+\-@](?![\d.]*$).")
# The same for CSV. It needs no exception for numbers, because it is applied only to values of type str. Spreadsheets
# skip leading whitespace, and some also start a formula at the full-width forms of = + - @.
_FORMULA_IN_CSV = re.compile(r"[\t\r\n]|\s*[=+\-@\uff1d\uff0b\uff0d\uff20].", re.DOTALL)

_STATE_COLOURS: Final[Mapping[str, str]] = {
    **dict.fromkeys(("connected", "succeeded", "ok", "approved", "ready"), "green"),
    **dict.fromkeys(("disconnected", "overdue", "warning", "locked", "expired"), "yellow"),
    **dict.fromkeys(("unreachable", "failed", "rejected", "revoked", "quarantined", "refused", "error", "lost"), "red"),
}


def printable(text: str, *, keep: str = "\t") -> str:
    """Replace control characters, so that untrusted text is safe to print on a terminal.

    An escape sequence could hide the surrounding text, which matters most for approvers.
    """
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() or character in keep else "\ufffd" for character in text)


def one_line(text: str) -> str:
    """Return printable text without line breaks, so that it cannot fake a line of output."""
    return printable(" ".join(text.splitlines()), keep="")


def _plain(value: Any) -> str:
    return "" if value is None else str(value)


@dataclass(frozen=True, slots=True, kw_only=True)
class Column:
    """A column that is formatted differently on a terminal."""

    name: str
    show: Callable[[Any], str] = _plain
    """How a terminal shows a value, for example a timestamp as its age."""
    text: bool = False
    """The values are free text, which is truncated if it does not fit."""
    state: bool = False
    """The values are states, which are coloured on a terminal."""
    title: str = ""
    """Its heading on a terminal, if that is not its name. Programs read the name."""


@dataclass(frozen=True, slots=True)
class _Layout:
    """Which columns are shown, from left to right, and how wide each is."""

    widths: Mapping[int, int] = field(default_factory=dict)
    """The width of each shown column, by its index in the table."""

    def accommodates(self, other: _Layout) -> bool:
        """Return whether `other` has the same columns in the same order, and none of them is wider."""
        return list(self.widths) == list(other.widths) and all(
            width <= self.widths[index] for index, width in other.widths.items()
        )


class Table:
    """A table. Piped output has `columns` as given; a terminal shows those named in `order` first."""

    def __init__(self, columns: Sequence[str | Column], *, order: Sequence[str] = ()) -> None:
        self._columns = [Column(name=column) if isinstance(column, str) else column for column in columns]
        indexes = {column.name: index for index, column in enumerate(self._columns)}
        first = [indexes[name] for name in order]
        self._order = first + [index for index in indexes.values() if index not in first]

    def separated(self, rows: Iterable[Sequence[object]]) -> Iterator[str]:
        """Yield a header and each row with all columns, their cells separated by tabs."""
        yield "\t".join(column.name for column in self._columns)
        for row in rows:
            yield "\t".join(_escape_formulas(_printable_cells([_plain(value) for value in row])))

    def comma_separated(self, rows: Iterable[Sequence[object]]) -> Iterator[str]:
        """Yield a header and each row as records of RFC 4180, with their line ends."""
        for row in chain([[column.name for column in self._columns]], rows):
            record = io.StringIO()
            csv.writer(record).writerow(
                f"'{value}" if isinstance(value, str) and _FORMULA_IN_CSV.match(value) else value for value in row
            )
            yield record.getvalue()

    def fitted(self, rows: Iterable[Sequence[object]], *, room: int | None) -> Iterator[Text]:
        """Yield the lines of `painted` as `rich.text.Text` objects. `room` is the line width."""
        from rich.style import Style
        from rich.text import Text

        for page in self.painted(rows, room=room, paint=lambda text, style: Style.parse(style).render(text)):
            yield from map(Text.from_ansi, page.splitlines())

    def painted(
        self, rows: Iterable[Sequence[object]], *, room: int | None, paint: Callable[[str, str], str]
    ) -> Iterator[str]:
        """Yield a header and the rows, a page at a time, in a line width of `room`. If it is None, show all columns.

        `paint(text, style)` returns the text with the escape sequences of a rich style. Rows that need a different
        layout from earlier rows get a header of their own.
        """
        remaining = iter(rows)
        layout = _Layout()
        while page := list(islice(remaining, PAGE_ROWS)):
            # Work by column, not by row: most columns have few distinct values, which `_lines` pads and paints once.
            values_by_column = zip(*page, strict=True)
            cells_by_column = [
                _terminal_cells(column, values) for column, values in zip(self._columns, values_by_column, strict=True)
            ]
            needed = self._layout(cells_by_column, line_width=room)
            if not layout.accommodates(needed):
                layout = needed
                titles = [[(column.title or column.name).upper()] for column in self._columns]
                yield _lines(titles, layout, paint=lambda _, text: paint(text, "bold"))
            yield _lines(cells_by_column, layout, paint=partial(self._coloured, paint=paint))

    def _coloured(self, index: int, text: str, *, paint: Callable[[str, str], str]) -> str:
        colour = _STATE_COLOURS.get(text.partition(" ")[0]) if self._columns[index].state else None
        return paint(text, colour) if colour else text

    def _layout(self, cells_by_column: Sequence[Sequence[str]], *, line_width: int | None) -> _Layout:
        """Choose the columns that fit, in order of importance. The first is shown even if it is empty or too wide."""
        widths: dict[int, int] = {}
        used_width = 0
        for index in self._order:
            column = self._columns[index]
            texts = set(cells_by_column[index])
            is_first = not widths
            is_empty = texts == {"-"}
            if is_empty and not is_first and line_width is not None:
                continue
            gap = 0 if is_first else GAP
            width = max(map(_width, [column.title or column.name, *texts]))
            free_width = width if line_width is None else line_width - used_width - gap
            may_truncate = column.text and free_width >= TEXT_CELLS_MIN
            if may_truncate:
                width = min(width, free_width)
            if width <= free_width or is_first:
                widths[index] = width
                used_width += gap + width
        return _Layout(widths)


def _terminal_cells(column: Column, values: Iterable[object]) -> list[str]:
    """Return the values as a terminal shows them, with a dash for an empty cell."""
    texts = _printable_cells(list(map(column.show, values)))
    return [text or "-" for text in texts]


def _lines(cells_by_column: Sequence[Sequence[str]], layout: _Layout, *, paint: Callable[[int, str], str]) -> str:
    """Return the lines of the rows as one text. `paint` takes a column's index and a cell's text."""
    from rich.cells import set_cell_size

    columns = []
    last_index = list(layout.widths)[-1]
    for index, width in layout.widths.items():
        rendered_by_text = {}
        for text in set(cells_by_column[index]):
            padding = width - _width(text)
            truncated = text if padding >= 0 else set_cell_size(text, width - 1) + "…"
            ending = "\n" if index == last_index else " " * (max(0, padding) + GAP)
            rendered_by_text[text] = paint(index, truncated) + ending
        columns.append(map(rendered_by_text.__getitem__, cells_by_column[index]))
    rows = zip(*columns, strict=True)
    return "".join(chain.from_iterable(rows))


def _width(text: str) -> int:
    if text.isascii():
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def _printable_cells(texts: list[str]) -> list[str]:
    return texts if "".join(texts).isprintable() else [printable(text, keep="") for text in texts]


def _escape_formulas(texts: Iterable[str]) -> list[str]:
    """Prefix formula-like cells with an apostrophe, so that spreadsheets treat them as text."""
    return ["'" + text if text[:1] in "=+-@" and _FORMULA.match(text) else text for text in texts]
