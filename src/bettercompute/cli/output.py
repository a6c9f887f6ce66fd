"""Output of the CLI: tables for people, JSON lines for programs, one sentence and an exit code for a failure.

Standard output carries results only; progress and failures go to standard error, so that `--json | jq` always works.
"""

from __future__ import annotations

import errno
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from itertools import chain, takewhile
from pathlib import Path
from typing import Any, NoReturn, TypeVar, cast

import typer

from bettercompute.cli.exit_codes import EXIT_FAILED as EXIT_FAILED  # noqa: PLC0414 - re-exported for commands
from bettercompute.cli.exit_codes import EXIT_SOFTWARE as EXIT_SOFTWARE  # noqa: PLC0414 - as above
from bettercompute.cli.exit_codes import EXIT_UNAVAILABLE as EXIT_UNAVAILABLE  # noqa: PLC0414 - as above
from bettercompute.cli.exit_codes import EXIT_USAGE as EXIT_USAGE  # noqa: PLC0414 - as above
from bettercompute.cli.exit_codes import exit_code_of
from bettercompute.cli.tables import Column, Table
from bettercompute.cli.tables import one_line as one_line  # noqa: PLC0414 - re-exported for commands
from bettercompute.cli.tables import printable as printable  # noqa: PLC0414 - as above
from bettercompute.cli.terminal import Terminal
from bettercompute.errors import BetterComputeError, Bug
from bettercompute.text.redaction import redacted
from bettercompute.text.terminal import json_line, replace_unencodable_characters

# Matches a field name: a word in snake_case, or the subject of a clause such as "limit is ...".
_FIELD = re.compile(r"\b[a-z]+(?:_[a-z]+)+\b|(?:^|(?<=; ))[a-z]+(?= is )")
# Matches "90000 (90s)" and captures "90s".
_MILLISECONDS_WITH_DURATION = re.compile(r"\b\d+ \((\d+(?:ms|[smhd]))\)")

T = TypeVar("T")


def on_terminal() -> bool:
    """Return whether standard output is a terminal. FORCE_COLOR affects only colours."""
    return sys.stdout.isatty()


console = Terminal()
error_console = Terminal(stderr=True)


def guard(program: Callable[[], object]) -> None:
    """Run a command line. If writing its output fails, exit with an error message, or silently for a closed pipe."""
    if sys.stdout is None:  # the caller closed it and wants no output
        sys.stdout = Path(os.devnull).open("w", encoding="utf-8")  # noqa: SIM115 - until the process ends
    replace_unencodable_characters()
    try:
        try:
            program()
        finally:
            sys.stdout.flush()
    except Bug:
        raise
    except BetterComputeError as error:  # raised outside `run`, such as while printing a response
        print_error(error.message)
        sys.exit(exit_code_of(error))
    except OSError as error:
        # Otherwise the flush at exit would fail again, and Python would print an error.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        if error.errno != errno.EPIPE:
            sys.stderr.write(f"error: the results cannot be written: {error.strerror or error}\n")
        sys.exit(EXIT_FAILED)


def print_json(value: object) -> None:
    """Print `value` as one JSON line on standard output, and flush it: a program may be waiting for it."""
    sys.stdout.write(json_line(value) + "\n")
    sys.stdout.flush()


def print_json_lines(values: Iterable[object]) -> None:
    """Print a listing as JSON, one line for each item."""
    for value in values:
        print_json(value)


def print_table(
    columns: Sequence[str | Column],
    rows: Iterable[Sequence[object]],
    *,
    empty: str | Callable[[], str],
    order: Sequence[str] = (),
    wide: bool = False,
    csv: bool = False,
) -> None:
    """Print a table. A terminal gets the columns that fit; a pipe gets all columns, separated by tabs.

    `order` lists the columns by importance. `wide` shows all of them, even on a terminal. `empty` is the sentence
    printed on standard error when there is nothing to list. `csv` prints all columns as CSV, with a header even if
    there is no row.
    """
    table = Table(columns, order=order)
    rest = iter(rows)
    first = next(rest, None)
    if csv:
        for record in table.comma_separated(() if first is None else chain([first], rest)):
            sys.stdout.write(printable(record, keep="\t\r\n") if on_terminal() else record)
        return
    if first is None:
        error_console.print(empty if isinstance(empty, str) else empty(), markup=False)
        return
    all_rows = chain([first], rest)
    if not on_terminal():
        for line in table.separated(all_rows):
            sys.stdout.write(line + "\n")
        return
    # Write directly, not through rich, which takes a quarter of a millisecond for each row.
    for page in table.painted(all_rows, room=None if wide else console.width, paint=cache(console.paint)):
        sys.stdout.write(page)
        sys.stdout.flush()


def check_one_format(**chosen: bool) -> None:
    """End the command if several of these options, such as `json` and `csv`, were given."""
    if len(names := [f"--{name}" for name, is_given in chosen.items() if is_given]) > 1:
        fail(f"{' and '.join(names)} each choose the format: leave one out", code=EXIT_USAGE)


def print_done(key: str, name: str, done: str, *, json: bool) -> None:
    """Print that a thing is removed, revoked or the like: `web: removed`, or `{"name": "web", "removed": true}`."""
    if json:
        print_json({key: name, done: True})
    else:
        console.print(f"{name}: {done}", markup=False)


def print_facts(facts: Mapping[str, object], *, title: str = "") -> None:
    """Print `name  value` lines, skipping None and empty values. With a title, print them as a section."""
    shown = {name: str(value) for name, value in facts.items() if value not in (None, "", [], {})}
    if title and shown:
        console.print(f"\n{title}", style="bold", markup=False)
    width = max((len(name) for name in shown), default=0)
    indent = "  " if title else ""
    for name, value in shown.items():
        # Indent every line of a value, so that it cannot pose as another field.
        line_break = "\n" + indent + " " * (width + 2)
        lines = line_break.join(value.splitlines())
        console.print(f"{indent}{name:<{width}}  {lines}", markup=False)


def pluralize(count: int, thing: str) -> str:
    """Return `1 node` or `2 nodes`."""
    return f"{count:,} {thing}{'s' * (count != 1)}"


def each(items: Iterable[T]) -> Iterator[T]:
    """Yield the items of a paged listing. Errors end the command, as in `run`."""
    remaining = iter(items)
    end = object()
    while (item := run(lambda: next(remaining, end))) is not end:
        yield cast("T", item)


def print_output(text: str) -> None:
    """Print a program's output: without control characters on a terminal, otherwise unchanged."""
    if on_terminal():
        console.print(text, end="", markup=False)
        return
    sys.stdout.write(text)


def note(sentence: str) -> None:
    """Print a remark on standard error."""
    error_console.print(sentence, markup=False)


def print_warnings(answer: Mapping[str, Any]) -> None:
    """Print the `warnings` of an API's answer on standard error. An older control plane sends none."""
    for sentence in answer.get("warnings", ()):
        note(f"warning: {one_line(sentence)}")


def fail(sentence: str, *, code: int = EXIT_FAILED) -> NoReturn:
    """Print one sentence on standard error and exit with `code`."""
    print_error(sentence)
    raise typer.Exit(code)


def print_error(sentence: str) -> None:
    """Print what failed on standard error, and go on."""
    error_console.print(f"error: {redacted(sentence)}", style="red", markup=False)


def run(action: Callable[[], T]) -> T:
    """Return the result of `action`. On an expected error, print one sentence instead of a traceback, and exit."""
    try:
        return action()
    except Bug, BrokenPipeError:  # `guard` ends the command quietly when the output pipe is closed
        raise
    except (BetterComputeError, OSError) as error:
        raise typer.Exit(report(error)) from None
    except KeyboardInterrupt:
        raise typer.Exit(130) from None  # 128 + SIGINT, as in a shell


def report(error: BetterComputeError | OSError, *, about: str = "") -> int:
    """Print an expected error as one sentence, and return its exit code.

    If the command handles several items, `about` names the one that failed. With `--json`, a line with the error as
    JSON follows the sentence.
    """
    subject = f"{about}: " if about else ""
    if isinstance(error, BetterComputeError):
        print_error(subject + _with_option_names(error.message))
        own_arguments = takewhile(lambda word: word != "--", sys.argv)  # those after `--` are a remote program's
        if "--json" in own_arguments:
            parts = {name: redacted(getattr(error, name)) for name in ("reason", "code", "problem", "fix")}
            sys.stderr.write(json_line(parts) + "\n")
        return exit_code_of(error)
    # The user must fix OS errors: a wrong path, a missing permission, a full disk.
    file_prefix = f"{error.filename}: " if error.filename else ""
    print_error(f"{subject}{file_prefix}{error.strerror or error}")
    return EXIT_USAGE


def _with_option_names(sentence: str) -> str:
    """Replace the request field names in an API error with the options that the user typed.

    For example, after `--ttl 90s` the error "ttl_ms is 90000 (90s)" becomes "--ttl is 90s".
    """
    typed_options = {argument.partition("=")[0] for argument in sys.argv[1:] if argument.startswith("--")}
    has_duration_option = False

    def typed_option_for(found: re.Match[str]) -> str:
        nonlocal has_duration_option
        # Turn a field into its option: `ttl_ms` becomes --ttl, and `size_bytes` becomes --size-bytes or --size.
        name = "--" + found[0].removesuffix("_ms").replace("_", "-")
        if name not in typed_options:
            name = name.removesuffix("-bytes")
        if name not in typed_options:
            return found[0]
        has_duration_option = has_duration_option or found[0].endswith("_ms")
        return name

    named = _FIELD.sub(typed_option_for, sentence)
    # The user typed a duration and not milliseconds, so shorten "90000 (90s)" to "90s".
    return _MILLISECONDS_WITH_DURATION.sub(r"\1", named) if has_duration_option else named


def cell(value: Any) -> str:
    """Return a table cell: lists joined by commas, None as a dash."""
    if value is None:
        return "-"
    if isinstance(value, list | tuple):
        return ",".join(str(item) for item in value) or "-"
    return str(value)
