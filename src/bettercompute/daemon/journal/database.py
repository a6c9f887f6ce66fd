"""The journal's database in SQLite: tables, size limit, check at open, and one transaction per group of writes.

It is synchronous and belongs to one thread (`journal.Journal`). When `apply` has returned, the writes survive a power
cut. `open` checks the CRC of every row, the row counts, and the commit number against the *seal*, a separate file that
counts commits. After any mismatch the journal is set aside (renamed) and a new one starts under a new id, because an
older state that looks valid would run commands twice. See docs/internals/delivery.md, "On the node".
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import fields, replace
from operator import attrgetter
from pathlib import Path

from bettercompute.daemon.journal import errors, records
from bettercompute.daemon.journal.files import Seal, companion_files, is_permanently_unwritable, keep_aside, remove
from bettercompute.daemon.journal.records import (
    FORMAT,
    LIMITS,
    NAMES,
    READABLE_FORMATS,
    TABLES,
    EventEntry,
    JournalContents,
    JournalDamagedError,
    JournalFullError,
    JournalLimits,
    JournalMeta,
    JournalUnfinishedError,
    Value,
    Write,
    entry_of,
    entry_values,
    process_of,
    row_crc,
    weight_bytes,
    without_acked_update,
)
from bettercompute.delivery.commands import CommandState
from bettercompute.errors import BetterComputeError, Refused, Unavailable
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import OUTPUT_KIND
from bettercompute.protocol.statuses import Reason, Status, refuse
from bettercompute.session.node import effects as node_effects

DATABASE_NAME = "journal.db"
PAGE_BYTES = 4096

# What SQLite and the disk raise.
_FAULTS = (sqlite3.Error, OSError, MemoryError)

_META_COLUMNS = tuple(column.name for column in fields(JournalMeta))
_meta_columns = attrgetter(*_META_COLUMNS)
# SQLite's integrity check misses a flipped bit in a table or column name. Every statement would then fail, even after a
# restart.
_SCHEMA_QUERY = """
SELECT t.name, c.name FROM sqlite_schema t, pragma_table_info(t.name) c WHERE t.type = 'table' ORDER BY t.name, c.cid
"""


class JournalDatabase:
    """An open journal. `open` and every later call must come from one thread."""

    def __init__(self, folder: Path, *, limits: JournalLimits = LIMITS) -> None:
        self.path = folder / DATABASE_NAME
        self.limits = limits
        self.meta: JournalMeta
        self._seal = Seal(self.path.with_name(self.path.name + "-seal"))
        self._connection: sqlite3.Connection
        self._row_deltas: Counter[str] = Counter()  # rows that the current transaction has added, by table

    def open(self, *, new_journal_id: Callable[[], str], new_birth: Callable[[], bytes], stamp: str) -> JournalContents:
        """Open and check the journal, or rename a damaged one with the suffix `stamp` and create a new one.

        Raises `Unavailable` if a disk error prevents opening it, and `Refused` if that error is permanent.
        """
        why = ""
        if any(path.exists() for path in companion_files(self.path)):
            try:
                return self.check()
            except JournalUnfinishedError:
                self.close()
                remove(self.path)
            except JournalDamagedError as error:
                why = f"{error}; the files were {self.set_aside(stamp)}"
        try:
            return replace(self._create(journal_id=new_journal_id(), birth=new_birth()), set_aside=why)
        except _FAULTS as error:
            self.close()
            remove(self.path)  # it was never fully created, so it holds no data
            raise self._unavailable(error) from error

    def check(self) -> JournalContents:
        """Open an existing journal and check all of it. Raises `JournalDamagedError` with the files unchanged.

        After that error, call `set_aside` before `close`: on closing, SQLite checkpoints and deletes the WAL.
        """
        try:
            return self._load()
        except Refused:
            self.close()
            raise
        except (*_FAULTS, UnicodeError) as error:  # a name in the schema is no longer valid UTF-8
            if isinstance(error, sqlite3.Error | UnicodeError) and errors.is_damage_at_open(errors.code_of(error)):
                raise JournalDamagedError(f"SQLite says: {error}") from error
            self.close()
            raise self._unavailable(error) from error

    def set_aside(self, stamp: str) -> str:
        """Preserve the files under other names and close the journal. Return a description of what was done."""
        try:
            preserved = keep_aside(self.path, stamp=stamp)
            self.close()
            self.path.unlink(missing_ok=True)
        except OSError as error:
            self.close()
            raise self._unavailable(error) from error
        return "set aside as " + (", ".join(path.name for path in preserved) or "nothing")

    def close(self) -> None:
        """Close the files."""
        self._seal.close()
        if hasattr(self, "_connection"):
            self._connection.close()

    def apply(self, writes: Sequence[Write]) -> None:
        """Make `writes` durable in one transaction, all or none; raise `JournalFullError` or `JournalDamagedError`."""
        before, self._row_deltas = self.meta, Counter()
        try:
            self._begin()
            for write in writes:
                self._apply_one(write)
            counts = {table: getattr(before, table) + change for table, change in self._row_deltas.items()}
            self.meta = replace(self.meta, commits=before.commits + 1, **counts)
            self._write_meta()
            self._commit()
            self._write_seal()
        except BaseException as error:
            self.meta = before
            self._roll_back()
            if isinstance(error, _FAULTS):
                raise self.judged(error, writes) from error
            raise

    def room_bytes(self) -> int:
        """Return how many more bytes fit before new entries are refused; 0 if the database cannot be read."""
        try:
            pages = self._pragma("page_count") - self._pragma("freelist_count")
        except sqlite3.Error:
            return 0
        return self.limits.max_bytes - self.limits.reserve_bytes - pages * PAGE_BYTES

    def update(self, command_id: str) -> bytes:
        """Return the stored terminal update of a command; empty when there is none."""
        row = self._row("commands", command_id)
        return b"" if row is None else entry_of(row).update

    def events_after(self, seq: int, *, limit: int, limit_bytes: int) -> list[EventEntry]:
        """Return the events that follow `seq`, as many as fit both limits, but at least one."""
        found: list[EventEntry] = []
        size_bytes = 0
        for row in self._rows("events", "WHERE seq > ? ORDER BY seq LIMIT ?", (seq, limit)):
            entry = EventEntry(row[0], row[1], row[2], bool(row[3]))  # type: ignore[arg-type]  # the CRC covers the types
            size_bytes += len(entry.event)
            if found and size_bytes > limit_bytes:
                break
            found.append(entry)
        return found

    # Transaction steps, as separate methods so that a test can kill the process between any two.

    def _begin(self) -> None:
        self._connection.execute("BEGIN IMMEDIATE")

    def _commit(self) -> None:
        self._connection.execute("COMMIT")

    def _write_seal(self) -> None:
        self._seal.write(self.meta.birth, self.meta.commits)

    def _roll_back(self) -> None:
        if self._connection.in_transaction:
            self._connection.execute("ROLLBACK")

    # Opening.

    def _connect(self) -> None:
        os.close(os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600))
        self._connection = sqlite3.connect(self.path, isolation_level=None, timeout=0)
        for pragma in (
            f"page_size = {PAGE_BYTES}",
            # Exclusive: no shared-memory file that can be lost, and no other process changes the file.
            "locking_mode = EXCLUSIVE",
            "journal_mode = WAL",
            "synchronous = FULL",
            f"wal_autocheckpoint = {self.limits.wal_bytes // PAGE_BYTES}",
            f"journal_size_limit = {self.limits.wal_bytes}",
            f"max_page_count = {self.limits.max_bytes // PAGE_BYTES}",
            "cache_size = -1024",
            "temp_store = MEMORY",
        ):
            self._connection.execute(f"PRAGMA {pragma}")

    def _create(self, *, journal_id: str, birth: bytes) -> JournalContents:
        self._connect()
        self._begin()
        self._connection.execute(f"CREATE TABLE meta (id INTEGER PRIMARY KEY, {', '.join(_META_COLUMNS)}, crc)")
        for table, columns in TABLES.items():
            # WITHOUT ROWID keeps key and row in one B-tree, so no separate index can silently disagree.
            key = f"{columns[0]} PRIMARY KEY NOT NULL, {', '.join(columns[1:])}, crc"
            self._connection.execute(f"CREATE TABLE {table} ({key}) WITHOUT ROWID")
        self._connection.execute(f"PRAGMA user_version = {FORMAT}")
        self.meta = JournalMeta(journal_id=journal_id, birth=birth)
        self._write_meta()
        self._commit()
        self._seal.create(birth, 0)
        return JournalContents(meta=self.meta)

    def _load(self) -> JournalContents:
        seal = self._seal.read()
        # The seal is created last and atomically. Without one, creation was interrupted or the seal was lost.
        has_seal_file = self._seal.path.exists()
        if not self.path.exists() or not self.path.stat().st_size:  # SQLite would remove the log of an empty database
            is_only_file = [path for path in companion_files(self.path) if path.exists()] == [self.path]
            raise (JournalUnfinishedError if is_only_file else JournalDamagedError)("the database is missing or empty")
        self._connect()
        problem = self._connection.execute("PRAGMA quick_check(1)").fetchone()[0]
        if problem != "ok":
            raise JournalDamagedError(f"SQLite's check says: {problem}")
        if not has_seal_file and not self._pragma("schema_version"):
            raise JournalUnfinishedError("it has no tables, and never had a seal: its creation was interrupted")
        self._check_format()
        row = self._connection.execute("SELECT * FROM meta WHERE id = 1").fetchone()
        if row is None:
            raise JournalDamagedError("the meta row is missing")
        self.meta = meta = JournalMeta(*self._verify_row("meta", row[1:]))  # type: ignore[arg-type]  # the CRC covers them
        if seal is None and meta.commits == 0 and not has_seal_file:
            self._seal.create(meta.birth, 0)  # `_create` was interrupted halfway, before any write was confirmed
        else:
            self._check_seal(seal, meta)
        contents = JournalContents(
            meta=meta,
            commands=tuple(without_acked_update(entry_of(row)) for row in self._rows("commands")),
            cancelled={str(row[0]): int(row[1]) for row in self._rows("cancelled")},
            processes=tuple(process_of(row) for row in self._rows("processes")),
            documents={str(row[0]): bytes(row[1]) for row in self._rows("documents")},  # type: ignore[arg-type]  # the CRC
        )
        self._check_row_counts(contents, meta)
        return contents

    def _check_format(self) -> None:
        """Refuse the journal of a newer release. Any other unknown format or schema counts as damage."""
        found_format = self._pragma("user_version")
        schema_matches = self._connection.execute(_SCHEMA_QUERY).fetchall() == NAMES
        if found_format > max(READABLE_FORMATS) and not schema_matches:
            raise refuse(
                Reason.INVALID_CONFIG,
                f"the journal {self.path} has format {found_format}, but this bcd reads {FORMAT}: run the newer bcd "
                "that wrote it; the journal was not changed",
            )
        if found_format not in READABLE_FORMATS:
            raise JournalDamagedError(f"it has format {found_format}, but this bcd reads {FORMAT}")
        if not schema_matches:
            raise JournalDamagedError("its table or column names do not match the schema")

    @staticmethod
    def _check_seal(seal: tuple[bytes, int] | None, meta: JournalMeta) -> None:
        """Check that the seal belongs to this journal, and that the journal has every commit that the seal counts."""
        if seal is None or seal[0] != meta.birth:
            raise JournalDamagedError("the seal is missing, damaged or belongs to another journal")
        if meta.commits < seal[1]:
            lost = seal[1] - meta.commits
            raise JournalDamagedError(f"the last {lost} confirmed commits are missing")

    def _check_row_counts(self, contents: JournalContents, meta: JournalMeta) -> None:
        """Check that each table has as many rows as the meta row says."""
        events = sum(1 for _ in self._rows("events"))
        *others, documents = contents.commands, contents.cancelled, contents.processes, contents.documents
        row_counts = (*map(len, others), events, len(documents))
        expected = (meta.commands, meta.cancelled, meta.processes, meta.events, meta.documents)
        if row_counts != expected:
            names = ", ".join(
                f"{name} {n} of {total}" for name, n, total in zip(TABLES, row_counts, expected, strict=True)
            )
            raise JournalDamagedError(f"rows are missing: {names}")

    # Rows.

    def _rows(self, table: str, rest: str = "", parameters: tuple[int, ...] = ()) -> Iterator[tuple[Value, ...]]:
        for row in self._connection.execute(f"SELECT * FROM {table} {rest}", parameters):  # noqa: S608 - our own names
            yield self._verify_row(table, row)

    def _row(self, table: str, key: Value) -> tuple[Value, ...] | None:
        query = f"SELECT * FROM {table} WHERE {TABLES[table][0]} = ?"  # noqa: S608 - our own names
        row = self._connection.execute(query, (key,)).fetchone()
        return None if row is None else self._verify_row(table, row)

    @staticmethod
    def _verify_row(table: str, row: tuple[Value, ...]) -> tuple[Value, ...]:
        try:
            valid = row[-1] == row_crc(table, row[:-1])
        except TypeError:  # a column that turned into a NULL or a float
            valid = False
        if not valid:
            raise JournalDamagedError(f"a row of {table} does not match its checksum: key {row[0]!r}")
        return row[:-1]

    def _insert(self, table: str, values: tuple[Value, ...]) -> None:
        placeholders = ",".join("?" * (len(values) + 1))
        query = f"INSERT OR IGNORE INTO {table} VALUES ({placeholders})"  # noqa: S608 - our own names
        self._count(table, self._connection.execute(query, (*values, row_crc(table, values))).rowcount)

    def _change(self, table: str, key: Value, changes: dict[str, Value]) -> None:
        row = self._row(table, key)
        if row is None:
            return
        values = tuple(changes.get(column, value) for column, value in zip(TABLES[table], row, strict=True))
        placeholders = ",".join("?" * (len(values) + 1))
        query = f"REPLACE INTO {table} VALUES ({placeholders})"  # noqa: S608 - our own names
        self._connection.execute(query, (*values, row_crc(table, values)))

    def _delete(self, table: str, key: Value, *, comparison: str = "=") -> None:
        query = f"DELETE FROM {table} WHERE {TABLES[table][0]} {comparison} ?"  # noqa: S608 - our own names
        self._count(table, -self._connection.execute(query, (key,)).rowcount)

    def _count(self, table: str, change: int) -> None:
        self._row_deltas[table] += change

    def _write_meta(self) -> None:
        values: tuple[Value, ...] = _meta_columns(self.meta)
        placeholders = ",".join("?" * (len(values) + 1))
        query = f"REPLACE INTO meta VALUES (1,{placeholders})"  # noqa: S608 - our own names
        self._connection.execute(query, (*values, row_crc("meta", values)))

    # Writes.

    def _apply_one(self, write: Write) -> None:
        match write:
            case node_effects.AcceptCommand(entry, command):
                self._insert("commands", entry_values(entry, command=command))
            case node_effects.AdoptCommand(command_id, attempt, process_id, command):
                columns: dict[str, Value] = {"attempt": attempt, "process_id": process_id, "command": command}
                self._change("commands", command_id, columns)
            case node_effects.StartCommand(command_id, boot_id, role, daemon_version):
                started: dict[str, Value] = {"state": int(CommandState.RUNNING), "started": 1}
                started |= {"start_boot_id": boot_id, "start_role": role, "start_version": daemon_version}
                self._change("commands", command_id, started)
            case node_effects.FinishCommand(command_id, state, update, done_mark_ms):
                done: dict[str, Value] = {"state": int(state), "terminal_update": update, "done_mark_ms": done_mark_ms}
                self._change("commands", command_id, done | {"command": b""})
            case node_effects.AckCommands(command_ids):
                for command_id in command_ids:
                    self._change("commands", command_id, {"acked": 1, **self._without_piece(command_id)})
            case node_effects.ForgetCommands(command_ids):
                for command_id in command_ids:
                    self._delete("commands", command_id)
                    self._delete("cancelled", command_id)
            case node_effects.RememberCancelled(command_id, mark_ms):
                self._insert("cancelled", (command_id, mark_ms))
            case records.NoteProcess(mark):
                self._delete("processes", mark.process_group)  # the kernel has reused a reaped group's id
                self._insert("processes", (mark.process_group, mark.command_id, mark.start_ticks, mark.boot_id))
            case records.DropProcess(process_group):
                self._delete("processes", process_group)
            case node_effects.CountUnbatched(unbatched):
                self._apply_one(records.PutDocument(records.UNBATCHED_DOCUMENT, records.unbatched_body(unbatched)))
            case node_effects.StoreStamp(stamp):
                self._apply_one(records.PutDocument(records.STAMP_DOCUMENT, stamp))
            case records.PutDocument(name, body):
                self._delete("documents", name)
                if body:
                    self._insert("documents", (name, body))
            case _:
                self._apply_event_or_meta(write)

    def _without_piece(self, command_id: str) -> dict[str, Value]:
        """Return the change that drops a piece of output from an update: a few downloads would fill the journal."""
        query = "SELECT 1 FROM commands WHERE command_id = ? AND kind = ?"
        if self._connection.execute(query, (command_id, OUTPUT_KIND)).fetchone() is None:
            return {}
        update = messages.CommandUpdate.FromString(self.update(command_id))
        update.ClearField("result")
        return {"terminal_update": update.SerializeToString()}

    def _apply_event_or_meta(self, write: Write) -> None:
        meta = self.meta
        match write:
            case records.AppendEvents(events):
                for event in events:
                    self._insert("events", (event.seq, event.event_id, event.event, int(event.recovered)))
                last_seq = max((event.seq for event in events), default=0)
                self.meta = replace(self.meta, last_event_seq=max(meta.last_event_seq, last_seq))
            case node_effects.AckEvents(seq):
                self._delete("events", seq, comparison="<=")
                self.meta = replace(self.meta, acked_event_seq=max(meta.acked_event_seq, seq))
            case node_effects.StoreNonces(hello_nonce, previous):
                self.meta = replace(meta, hello_nonce=hello_nonce, previous_hello_nonce=previous)
            case node_effects.StoreEpoch(last_epoch):
                self.meta = replace(meta, last_epoch=last_epoch)
            case node_effects.StoreTime(mark_ms, confirmed_ms):
                self.meta = replace(meta, time_mark_ms=mark_ms, confirmed_ms=confirmed_ms or 0)
            case records.RenewJournal(journal_id):
                event_rows = list(self._rows("events", "ORDER BY seq"))
                self._delete("events", 0, comparison=">=")
                for seq, row in enumerate(event_rows, start=1):
                    self._insert("events", (seq, row[1], row[2], 1))
                self.meta = replace(self.meta, journal_id=journal_id, last_event_seq=len(event_rows), acked_event_seq=0)
            case _:
                raise AssertionError(f"unknown write {write!r}")

    # Faults.

    def _pragma(self, name: str) -> int:
        return int(self._connection.execute(f"PRAGMA {name}").fetchone()[0])

    def judged(self, error: Exception, writes: Sequence[Write] = ()) -> Exception:
        """Classify the error of a write or a read."""
        if isinstance(error, OSError):
            return JournalFullError(f"the seal of {self.path} cannot be written: {error.strerror}", disk=True)
        code = errors.code_of(error)
        if errors.is_unwritable(code):
            # SQLite reports its page limit and a full disk alike. Tell them apart by the size of the writes.
            with contextlib.suppress(sqlite3.Error):  # if reading fails too, blame the disk
                needed_bytes = (self._pragma("page_count") + 16) * PAGE_BYTES + 2 * sum(map(weight_bytes, writes))
                if errors.is_full(code) and needed_bytes >= self.limits.max_bytes:
                    return JournalFullError.at_bound(self.path, self.limits)
            return JournalFullError(f"{self.path} cannot be written: {str(error) or 'out of memory'}", disk=True)
        damaged = errors.is_damage_in_use(code) or (code is None and isinstance(error, sqlite3.OperationalError))
        return JournalDamagedError(f"SQLite says: {error}") if damaged else error

    def _unavailable(self, error: Exception) -> BetterComputeError:
        fix = errors.cure_of_errno(error.errno) if isinstance(error, OSError) else errors.cure_of(errors.code_of(error))
        message = f"the journal {self.path} cannot be opened: {str(error) or 'out of memory'}: {fix}"
        if is_permanently_unwritable(self.path):
            return Refused(message, status=Status.FAILED_PRECONDITION, reason="journal-unwritable")
        return Unavailable(message, reason="journal-unwritable")
