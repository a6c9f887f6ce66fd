"""The `facts` section: facts from the operator's own files and programs (docs/fleet/inventory.md, "Your own facts").

Fact programs run as the daemon's user. A file or a folder that another user can write is therefore refused. Static
files are read here; `inventory.refresh` runs the programs through the executor. There are limits on run time and on the
number of files, bytes and facts.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import stat
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from google.protobuf.message import DecodeError

from bettercompute.daemon import kernel_text
from bettercompute.daemon.inventory.canonical import FACTS, CanonicalSection, canonical_section
from bettercompute.daemon.inventory.findings import as_text
from bettercompute.daemon.inventory.host import (
    MALFORMED,
    PERMISSION_DENIED,
    TOO_LARGE,
    Unreadable,
    read_file,
    unreadable,
)
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_INVENTORY_SECTION_BYTES
from bettercompute.text import files as text_files

MAX_FACT_FILES = 64
MAX_FACT_OUTPUT_BYTES = 64 * 1024
MAX_FACTS = 512
MAX_NAME_CHARACTERS = 64
MAX_VALUE_BYTES = 1024
MAX_REASON_CHARACTERS = 200
_FILE_NAME_BYTES = 255
assert MAX_FACTS * (MAX_NAME_CHARACTERS + MAX_VALUE_BYTES + _FILE_NAME_BYTES + 16) < MAX_INVENTORY_SECTION_BYTES, (
    "all accepted facts fit in a section"
)
DEFAULT_PROGRAM_TIMEOUT_MS = 10_000
MAX_PROGRAM_TIMEOUT_MS = 600_000
CACHE_FILE = "facts.bin"

_NAME = re.compile(rf"[a-z0-9][a-z0-9._-]{{0,{MAX_NAME_CHARACTERS - 1}}}")


@dataclass(frozen=True, slots=True)
class FactSettings:
    """The `[inventory]` table of bcd's configuration. No folder: no `facts` section."""

    facts_dir: Path | None = None
    fact_timeout_ms: int = DEFAULT_PROGRAM_TIMEOUT_MS


class RunFact(Protocol):
    """Runs a fact program and returns what it printed; raises `Unreadable` when it failed, hung or printed too much."""

    async def __call__(self, program: Path) -> bytes:
        """Run one program to its end."""
        ...


@dataclass(frozen=True, slots=True)
class _FactFile:
    """A trusted fact file with its content. The content is None for a program, which must be run."""

    path: Path
    content: bytes | None


async def collect_facts(folder: Path, *, run: RunFact) -> CanonicalSection:
    """Collect the section from a facts folder. Refusals and failures are recorded in it; only a cancel raises.

    Programs run one after the other, by name.
    """
    files, problems = await asyncio.to_thread(_trusted_files, folder)
    section = messages.FactsInventory()
    facts: dict[str, messages.Fact] = {}
    for file in files:
        try:
            content = await run(file.path) if file.content is None else file.content
            _add_facts(facts, _parse_facts(content, file.path.name), file.path.name)
        except Unreadable as error:
            problems[file.path.name] = error.stated
    section.facts.extend(facts.values())
    section.unreadable.extend(messages.Unreadable(what=name, reason=reason) for name, reason in problems.items())
    return canonical_section(FACTS, section)


def store_facts(state_dir: Path, section: CanonicalSection) -> None:
    """Store the section for the daemon's next start, which must not run programs before it has connected."""
    with tempfile.NamedTemporaryFile(dir=state_dir, prefix=CACHE_FILE, delete=False) as file:
        try:
            file.write(section.body)
            file.close()
            Path(file.name).replace(state_dir / CACHE_FILE)
        except OSError:
            Path(file.name).unlink(missing_ok=True)
            raise


def load_facts(state_dir: Path) -> CanonicalSection | None:
    """Return the last stored section, or None if it is missing or cannot be trusted."""
    try:
        body = read_file(state_dir / CACHE_FILE, shown=CACHE_FILE, limit_bytes=MAX_INVENTORY_SECTION_BYTES)
        return canonical_section(FACTS, messages.FactsInventory.FromString(body))
    except Unreadable, DecodeError:
        return None


def _trusted_files(folder: Path) -> tuple[list[_FactFile], dict[str, str]]:
    """Return the files that only root or the daemon's user can write, and why each other file is refused."""
    problems: dict[str, str] = {}
    files: list[_FactFile] = []
    try:
        _refuse_foreign_writers(folder, shown=str(folder), is_expected_type=stat.S_ISDIR)
        listed = sorted(name for name in os.listdir(folder) if not name.startswith("."))  # noqa: PTH208 - names only
    except OSError as error:
        return files, {as_text(str(folder)): unreadable(str(folder), error).stated}
    except Unreadable as error:
        return files, {as_text(str(folder)): error.stated}
    names = [name for name in listed if as_text(name) == name]  # `as_text` changes only what is not UTF-8
    for name in set(listed).difference(names):
        problems[as_text(name)] = f"{MALFORMED}: its name is not UTF-8: rename it"
    if len(names) > MAX_FACT_FILES:
        problems[as_text(str(folder))] = (
            f"{TOO_LARGE}: {len(names)} files, of which the first {MAX_FACT_FILES} are read"
        )
    for name in names[:MAX_FACT_FILES]:
        path = folder / name
        try:
            mode = _refuse_foreign_writers(path, shown=name, is_expected_type=stat.S_ISREG)
            executable = mode & (stat.S_IXUSR | stat.S_IXGRP | stat.S_IXOTH)
            content = None if executable else read_file(path, shown=name, limit_bytes=MAX_FACT_OUTPUT_BYTES)
        except Unreadable as error:
            problems[name] = error.stated
        else:
            files.append(_FactFile(path=path, content=content))
    return files, problems


def _refuse_foreign_writers(path: Path, *, shown: str, is_expected_type: Callable[[int], bool]) -> int:
    """Return the path's mode. Refuse the wrong file type, and a writer other than root or the daemon's user."""
    try:
        status = path.lstat()
    except OSError as error:
        raise unreadable(shown, error) from None
    if not is_expected_type(status.st_mode):
        raise Unreadable(shown, MALFORMED, "a link or a special file")
    if status.st_uid not in (0, os.geteuid()):
        raise Unreadable(shown, PERMISSION_DENIED, f"owned by user {status.st_uid}, not by root or the daemon's user")
    if status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        mode = stat.S_IMODE(status.st_mode)
        raise Unreadable(shown, PERMISSION_DENIED, f"others may write it (mode {mode:04o}): chmod go-w")
    return status.st_mode


def _parse_facts(content: bytes, name: str) -> Mapping[str, str]:
    """Return the facts of one file: a JSON object, or `name=value` lines. Blank lines and comments are skipped."""
    try:
        text = text_files.decode(content)
        lines = [line.strip(kernel_text.BLANKS) for line in kernel_text.lines(text)]
        content_lines = [line for line in lines if line and not line.startswith("#")]
        # JSON has no comments, but people write them above it. Such a file gets JSON's error, not that of name=value.
        first = next((line for line in content_lines if not line.startswith("//")), "")
        if first.startswith("{"):
            return {key: _fact_value(value) for key, value in _json_object(text).items()}
    except ValueError as error:
        raise Unreadable(name, MALFORMED, str(error)[:MAX_REASON_CHARACTERS]) from None
    pairs = [line.partition("=") for line in content_lines]
    for line, equals_sign, _ in pairs:
        if not equals_sign:
            raise Unreadable(name, MALFORMED, f"line {line[:40]!r} is not of the form name=value")
    return {key.strip(kernel_text.BLANKS): value.strip(kernel_text.BLANKS) for key, _, value in pairs}


def _json_object(text: str) -> Mapping[str, Any]:
    """Parse a JSON object leniently: NaN is allowed, and the last of duplicate keys wins.

    Raises `ValueError` with the line and the cause.
    """
    try:
        value = json.loads(text)
    except ValueError, RecursionError:
        # The strict parser is called for its clearer error message.
        value = text_files.parse_json(text)
    assert isinstance(value, dict), "it begins with a brace"
    return value


def _fact_value(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value, sort_keys=True, separators=(",", ":"))


def _add_facts(facts: dict[str, messages.Fact], new_facts: Mapping[str, str], source: str) -> None:
    """Add a file's facts, all or none; raises `Unreadable`."""
    if len(facts) + len(new_facts) > MAX_FACTS:
        raise Unreadable(source, TOO_LARGE, f"with its {len(new_facts)} facts there are more than {MAX_FACTS}")
    for name, value in new_facts.items():
        if not _NAME.fullmatch(name):
            raise Unreadable(source, MALFORMED, f"fact name {name[:80]!r} does not match {_NAME.pattern}")
        if name in facts:
            raise Unreadable(source, MALFORMED, f"fact {name} is already defined by {facts[name].source}")
        try:
            size_bytes = len(value.encode())
        except UnicodeEncodeError:
            raise Unreadable(source, MALFORMED, f"the value of {name} is not valid Unicode") from None
        if size_bytes > MAX_VALUE_BYTES:
            raise Unreadable(
                source, TOO_LARGE, f"the value of {name} has {size_bytes} bytes; the limit is {MAX_VALUE_BYTES}"
            )
        if "\0" in value:
            raise Unreadable(source, MALFORMED, f"the value of {name} contains a NUL")
    facts.update((name, messages.Fact(name=name, value=value, source=source)) for name, value in new_facts.items())
