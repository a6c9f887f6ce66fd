"""A table fits a terminal by leaving columns out; programs get all of it."""

from __future__ import annotations

import io

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st
from rich.cells import cell_len
from rich.console import Console

from bettercompute.cli import tables
from bettercompute.cli.tables import Column, Table
from bettercompute.cli.terminal import Terminal

ID = "01a2a931-b996-7676-8be1-3792b9afacd3"
COLUMNS = ("id", "node", "kind", Column(name="reason", text=True), "age")
ROWS = [(ID, "node-1", "inventory.refresh", None, "26s"), (ID, "node-12", "node.reboot", "timeout", "2h")]


def lines(table: Table, rows, room: int | None) -> list[str]:
    return "".join(table.painted(rows, room=room, paint=lambda text, _: text)).splitlines()


@pytest.mark.parametrize("no_color", [False, True])
def test_a_page_has_the_escape_sequences_that_rich_would_write(no_color) -> None:
    table, rows = Table(("node", Column(name="state", state=True), "site")), [("東京", "failed", "a"), ("b", "new", "")]
    terminal = Terminal()
    terminal.rich = Console(file=io.StringIO(), force_terminal=True, color_system="standard", no_color=no_color)
    [header, page] = table.painted(rows, room=80, paint=terminal.paint)
    for text in table.fitted(rows, room=80):
        terminal.print(text)
    assert header + page == terminal.rich.file.getvalue()
    assert ("\x1b[31mfailed\x1b[0m" in page) != no_color


def test_what_does_not_fit_is_left_out_and_ids_stay_whole() -> None:
    table = Table(COLUMNS, order=("id", "node", "age"))
    assert lines(table, ROWS, 56) == [
        f"{'ID':<36}  NODE     AGE",
        f"{ID}  node-1   26s",
        f"{ID}  node-12  2h",
    ]
    assert [line.split()[0] for line in lines(table, ROWS, 20)] == ["ID", ID, ID]


def test_a_wide_table_has_every_column() -> None:
    assert lines(Table(COLUMNS), ROWS, None)[0].split() == ["ID", "NODE", "KIND", "REASON", "AGE"]


def test_a_column_in_which_nothing_stands_is_left_out_until_something_does(monkeypatch) -> None:
    monkeypatch.setattr(tables, "PAGE_ROWS", 1)
    table = Table(("node", "standing"))
    assert lines(table, [("n1", None), ("n2", "-"), ("n3", "locked"), ("n4", "locked")], 80) == [
        "NODE",
        "n1",
        "n2",
        "NODE  STANDING",
        "n3    locked",
        "n4    locked",
    ]


def test_a_text_is_cut_and_says_so() -> None:
    table = Table(("node", Column(name="reason", text=True)))
    assert lines(table, [("n1", "it was too hot in the room")], 26) == ["NODE  REASON", "n1    it was too hot in t…"]


def test_wide_characters_are_aligned() -> None:
    shown = lines(Table(("host", "state")), [("東京", "up"), ("box", "up")], 80)
    assert [cell_len(line.partition("up")[0]) for line in shown[1:]] == [6, 6]


def test_what_nodes_write_controls_neither_terminals_nor_spreadsheets() -> None:
    row = ("=HYPERLINK(1)", "\x1b[2J", "a\tb\n", "-", "-5", "@x")
    [_, line] = Table(tuple("abcdef")).separated([row])
    assert line.split("\t") == ["'=HYPERLINK(1)", "\ufffd[2J", "a\ufffdb\ufffd", "-", "-5", "'@x"]
    assert "\x1b" not in "".join(lines(Table(tuple("abcdef")), [row], 80))


@seed(1)
@given(
    rows=st.lists(st.tuples(st.text(max_size=30), st.text(max_size=30), st.text(max_size=30)), min_size=1, max_size=5),
    room=st.integers(min_value=1, max_value=90),
)
def test_no_line_is_longer_than_the_terminal_but_for_an_id(rows: list[tuple[str, str, str]], room: int) -> None:
    table = Table(("id", Column(name="about", text=True), "place"))
    first = max(cell_len(line) for line in lines(Table(("id",)), [row[:1] for row in rows], room))
    assert all(cell_len(line) <= max(room, first) for line in lines(table, rows, room))


@pytest.mark.parametrize("rows", [0, 1, 1_200])
def test_rows_are_taken_as_they_are_printed(rows: int) -> None:
    taken = []
    waiting = Table(("number",)).fitted(((taken.append(number), number)[1:] for number in range(rows)), room=80)
    next(waiting, None)
    assert len(taken) == min(rows, tables.PAGE_ROWS)
