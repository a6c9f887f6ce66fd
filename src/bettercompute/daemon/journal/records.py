"""The records of the journal and the writes that change them, as plain values.

Every write is idempotent: after a commit with an unknown outcome it is applied again. `row_crc` covers every column of
a row and its table's name, because SQLite itself notices few flipped bits. See docs/internals/delivery.md, "On the
node".
"""

from __future__ import annotations

import json
import zlib
from dataclasses import dataclass, field, fields, replace
from operator import attrgetter
from pathlib import Path
from typing import Any, TypeAlias

from bettercompute.delivery.commands import CommandState
from bettercompute.delivery.journal_rules import JOURNAL_BYTES_MAX, JournalEntry
from bettercompute.pki.quorum import UnbatchedRuns
from bettercompute.session.node.effects import AcceptCommand, FinishCommand, JournalWrite

Value: TypeAlias = int | str | bytes


@dataclass(frozen=True, slots=True)
class ProcessMark:
    """The process group of a command's or tunnel's program. Its start time keeps a reused id from being signalled."""

    command_id: str
    process_group: int
    start_ticks: int
    boot_id: str


@dataclass(frozen=True, slots=True)
class EventEntry:
    """One journaled event. `event_id` stays the same when the journal's id changes."""

    seq: int
    event_id: str
    event: bytes
    """The `Event` message, serialized."""
    recovered: bool


@dataclass(frozen=True, slots=True)
class JournalMeta:
    """The single row of the `meta` table. Fields named after a table are its row count, to reveal a lost row."""

    journal_id: str
    birth: bytes
    """A random id that, unlike `journal_id`, never changes. It pairs the database with its `files.Seal`."""
    commits: int = 0
    commands: int = 0
    cancelled: int = 0
    processes: int = 0
    events: int = 0
    documents: int = 0
    last_epoch: int = 0
    time_mark_ms: int = 0
    """The time mark: a lower bound of server time (`session.node.clock`)."""
    confirmed_ms: int = 0
    """The last server time that a join, an operator or the host's clock has confirmed; 0: none."""
    hello_nonce: bytes = b""
    previous_hello_nonce: bytes = b""
    last_event_seq: int = 0
    acked_event_seq: int = 0


@dataclass(frozen=True, slots=True)
class JournalLimits:
    """The size limits of the journal."""

    max_bytes: int = JOURNAL_BYTES_MAX
    reserve_bytes: int = 32 * 1024 * 1024
    """Reserved for writes that must succeed: the results of all running commands (10 at 1 MiB each), and the WAL."""
    ballast_bytes: int = 16 * 1024 * 1024
    """The size of a filler file that is given up to make room when the disk is full."""
    wal_bytes: int = 4 * 1024 * 1024

    def __post_init__(self) -> None:
        """Refuse limits that leave no room for new entries."""
        assert 0 < self.reserve_bytes < self.max_bytes, "the reserve must leave room for new entries"


LIMITS = JournalLimits()


class JournalFullError(Exception):
    """The journal has reached its size limit (`disk` False), or its disk is full or not writable (`disk` True)."""

    def __init__(self, message: str, *, disk: bool) -> None:
        super().__init__(message)
        self.disk = disk

    @classmethod
    def at_bound(cls, path: Path, limits: JournalLimits) -> JournalFullError:
        """Return the error of a journal at its size limit."""
        return cls(f"{path} has reached its limit of {limits.max_bytes} bytes", disk=False)


# Conditions of a node whose journal accepts no new entries.
JOURNAL_FULL = "JournalFull"
JOURNAL_DISK_FULL = "JournalDiskFull"


@dataclass(frozen=True, slots=True)
class JournalHealth:
    """Whether new commands can be stored; if not, the condition's name and a sentence with the fix."""

    accepting: bool = True
    condition: str = ""
    message: str = ""

    @classmethod
    def without_room(cls, error: JournalFullError) -> JournalHealth:
        """Return the health of a journal after this error."""
        fix = "free space on its disk, or make it writable" if error.disk else "it empties as results are acked"
        refused = "new commands other than small scripts are answered BUSY"
        message = f"{error}: {refused} and new events dropped until there is space; {fix}"
        return cls(accepting=False, condition=JOURNAL_DISK_FULL if error.disk else JOURNAL_FULL, message=message)


class JournalDamagedError(Exception):
    """The data on the disk is not the data that was written."""


class JournalUnfinishedError(JournalDamagedError):
    """A crash interrupted the creation of the journal. It never held anything and can be created again."""


@dataclass(frozen=True, slots=True)
class JournalContents:
    """The contents of the journal when it is opened, without the updates that were acked."""

    meta: JournalMeta
    commands: tuple[JournalEntry, ...] = ()
    cancelled: dict[str, int] = field(default_factory=dict)
    """The ids of commands that were cancelled before their delivery, with `time_mark_ms` at the time of the cancel."""
    processes: tuple[ProcessMark, ...] = ()
    documents: dict[str, bytes] = field(default_factory=dict)
    set_aside: str = ""
    """Why the previous journal was set aside, and under which name; empty if it was intact."""


# The tables with their columns in order. The first column is the key. A row of `commands` is a `JournalEntry`; its
# delivered `Command` is dropped when it is done. A change of the tables needs a new `FORMAT`, and a new `FORMAT` must
# change a table or column name. Otherwise an older bcd could not tell the new format number from corruption.
FORMAT = 1
# A release may write a new format only if the release before it can read that format. Otherwise a failed upgrade could
# not be rolled back.
READABLE_FORMATS = frozenset({FORMAT})
TABLES: dict[str, tuple[str, ...]] = {
    "commands": (
        *("command_id", "kind", "lane", "attempt", "state", "not_after_ms", "process_id", "started", "start_boot_id"),
        *("start_role", "start_version", "terminal_update", "command", "done_mark_ms", "acked"),
    ),
    "cancelled": ("command_id", "mark_ms"),
    "processes": ("process_group", "command_id", "start_ticks", "boot_id"),
    "events": ("seq", "event_id", "event", "recovered"),
    "documents": ("name", "body"),
}

NAMES = [
    (table, column)
    for table, columns in sorted({"meta": ("id", *(column.name for column in fields(JournalMeta))), **TABLES}.items())
    for column in (*columns, "crc")
]
"""All tables and columns of an intact journal."""


_ENTRY_COLUMNS = tuple(column.name for column in fields(JournalEntry))
_COMMAND_COLUMN = _ENTRY_COLUMNS.index("command")
_entry_columns = attrgetter(*_ENTRY_COLUMNS)  # `astuple` would copy each value deeply, for every entry on the hot path


def entry_values(entry: JournalEntry, *, command: bytes) -> tuple[Value, ...]:
    """Return an entry with its delivered command as the columns of `commands`."""
    columns = _entry_columns(entry)
    values = [value if isinstance(value, str | bytes) else int(value) for value in columns]
    values[_COMMAND_COLUMN] = command
    return tuple(values)


def entry_of(row: tuple[Value, ...]) -> JournalEntry:
    """Return the entry in a row of `commands`."""
    values: dict[str, Any] = dict(zip(_ENTRY_COLUMNS, row, strict=True))
    values |= {
        "state": CommandState(values["state"]),
        "started": bool(values["started"]),
        "acked": bool(values["acked"]),
    }
    return JournalEntry(**values)


def process_of(row: tuple[Value, ...]) -> ProcessMark:
    """Return the process group in a row of `processes`."""
    process_group, command_id, start_ticks, boot_id = row
    return ProcessMark(str(command_id), int(process_group), int(start_ticks), str(boot_id))


def without_acked_update(entry: JournalEntry) -> JournalEntry:
    """Return the entry as it is kept in memory. An acked update is read from the disk when it is needed."""
    return replace(entry, update=b"") if entry.acked else entry


def row_crc(table: str, values: tuple[Value, ...]) -> int:
    """Return the CRC-32 of a row: the table's name and every column, each with its type and length."""
    crc = zlib.crc32(table.encode())
    for value in values:
        if isinstance(value, bytes):
            crc = zlib.crc32(value, zlib.crc32(b"b%d:" % len(value), crc))
        elif isinstance(value, str):
            text = value.encode()
            crc = zlib.crc32(text, zlib.crc32(b"s%d:" % len(text), crc))
        else:
            crc = zlib.crc32(b"i%d:" % value, crc)
    return crc


# The writes of the daemon, in addition to those of the session (`session.node.effects.JournalWrite`).


@dataclass(frozen=True, slots=True)
class NoteProcess:
    """A process group has been created. Its program starts only when this is durable."""

    mark: ProcessMark


@dataclass(frozen=True, slots=True)
class DropProcess:
    """All members of the process group have been reaped."""

    process_group: int


@dataclass(frozen=True, slots=True)
class AppendEvents:
    """Events with their sequence numbers, which the caller counts up from `JournalMeta.last_event_seq`."""

    events: tuple[EventEntry, ...]


@dataclass(frozen=True, slots=True)
class RenewJournal:
    """Give the journal a new id and keep its entries, for example if the control plane has seen later events.

    The events are numbered from 1 again and marked recovered.
    """

    journal_id: str


@dataclass(frozen=True, slots=True)
class PutDocument:
    """Store a named blob, such as the desired state or the used tickets. An empty `body` deletes it."""

    name: str
    body: bytes


UNBATCHED_DOCUMENT = "unbatched"
STAMP_DOCUMENT = "history-stamp"
SPEC_DOCUMENT = "desired-state"
SPEC_SIGNED_DOCUMENT = "desired-state-signed"
"""The SHA-256 of the last `SPEC_DOCUMENT` that came with a valid signature."""


def unbatched_body(unbatched: UnbatchedRuns) -> bytes:
    """Serialize the times of recent destructive commands that ran without a batch approval."""
    return json.dumps({"boot_id": unbatched.boot_id, "at_ms": unbatched.at_ms}).encode()


def unbatched_of(body: bytes) -> UnbatchedRuns | None:
    """Parse the result of `unbatched_body`; None for an empty document."""
    if not body:
        return None
    content = json.loads(body)
    return UnbatchedRuns(content["boot_id"], tuple(content["at_ms"]))


Write: TypeAlias = JournalWrite | NoteProcess | DropProcess | AppendEvents | RenewJournal | PutDocument

REFUSABLE = (AcceptCommand, AppendEvents)
"""Writes that fail at once when there is no room: the command is answered BUSY, the event dropped and counted. All
other writes wait for room, because they belong to commands and events that were accepted."""


def weight_bytes(write: Write) -> int:
    """Return roughly how much a write adds to the file, for the check of the size limit."""
    match write:
        case AcceptCommand(command=body) | FinishCommand(update=body) | PutDocument(body=body):
            return 512 + len(body)
        case AppendEvents(events):
            return sum(128 + len(event.event) for event in events)
        case _:
            return 256
