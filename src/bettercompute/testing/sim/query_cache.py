"""A cache of query results. It speeds up long simulations without changing their outcome.

An idle control plane repeats the same polling queries. A result is cached if its statement changed nothing,
and stays valid until a table that the statement names is written. Triggers report these writes with the COMMIT.
Statements with a volatile function, such as the clock or a sequence, are never cached.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from bettercompute.store.database import Row

CHANNEL = "sim_written"
TABLES = "SELECT relname FROM pg_class WHERE relkind = 'r' AND relnamespace = 'public'::regnamespace ORDER BY relname"
# Lists the volatile functions, and recursively each of the product's SQL functions whose source names one of them.
VOLATILE = """
WITH RECURSIVE volatile AS (
  SELECT proname::text AS name FROM pg_proc WHERE provolatile = 'v' OR proname IN (
    'now', 'statement_timestamp', 'transaction_timestamp', 'current_setting', 'pg_current_snapshot')
  UNION SELECT 'compute_now'
  UNION SELECT own.proname::text FROM pg_proc own, volatile
   WHERE own.pronamespace = 'public'::regnamespace AND own.prosrc ~ ('\\m' || volatile.name || '\\M'))
SELECT DISTINCT name FROM volatile
"""
# Keywords that are not in the catalogue of functions.
CLOCK_WORDS = frozenset({"current_timestamp", "current_date", "current_time", "localtime", "localtimestamp"})
# Splits a statement into words to find its tables. This misses tables that an SQL function reads, but the only such
# function also reads the clock, so it is never cached.
WORD = re.compile(r"[a-z_][a-z_0-9]*")
# The maximum number of cached results.
KEPT_MAX = 2_000

# A statement's SQL and its arguments.
_Key: TypeAlias = tuple[str, Hashable]


@dataclass(frozen=True, slots=True)
class _CachedResult:
    """The result of a statement, and the write counts of its tables at that time."""

    rows: Sequence[Row]
    write_counts: tuple[int, ...]


@dataclass(slots=True)
class QueryCache:
    """The cached results."""

    tables: frozenset[str]
    volatile: frozenset[str]
    changes: int = 0
    """The number of writes to all tables."""
    _writes: Counter[str] = field(default_factory=Counter)
    _tables_by_sql: dict[str, tuple[str, ...] | None] = field(default_factory=dict)
    _results: dict[_Key, _CachedResult] = field(default_factory=dict)

    def written(self, table: str) -> None:
        """Record a write to a table."""
        self.changes += 1
        self._writes[table] += 1

    def forget(self) -> None:
        """Empty the cache, after changes of the schema."""
        self.changes += 1
        self._results.clear()
        self._tables_by_sql.clear()

    def answer(self, sql: str, arguments: Sequence[Any]) -> list[Row] | None:
        """Return the cached result, or None."""
        tables = self._tables_in(sql)
        if tables is None:
            return None
        found = self._results.get((sql, _frozen(arguments)))
        if found is None or found.write_counts != self._write_counts(tables):
            return None
        return list(found.rows)

    def keep(self, sql: str, arguments: Sequence[Any], rows: Iterable[Row]) -> None:
        """Cache the result of a statement. Call this only if its whole transaction changed nothing."""
        tables = self._tables_in(sql)
        if tables is None:
            return
        key = (sql, _frozen(arguments))
        self._results.pop(key, None)
        while len(self._results) >= KEPT_MAX:
            del self._results[next(iter(self._results))]  # the oldest
        self._results[key] = _CachedResult(tuple(rows), self._write_counts(tables))

    def _write_counts(self, tables: tuple[str, ...]) -> tuple[int, ...]:
        return tuple(self._writes[table] for table in tables)

    def _tables_in(self, sql: str) -> tuple[str, ...] | None:
        """Return the tables that a statement names, or None if it calls a volatile function."""
        try:
            return self._tables_by_sql[sql]
        except KeyError:
            words = set(WORD.findall(sql.lower()))
            volatile = words & (self.volatile | CLOCK_WORDS)
            tables = self._tables_by_sql[sql] = None if volatile else tuple(sorted(words & self.tables))
            return tables


def triggers(tables: Iterable[str]) -> str:
    """Return the SQL for triggers that report every written table."""
    return f"""
CREATE FUNCTION sim_written() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  PERFORM pg_notify('{CHANNEL}', TG_TABLE_NAME);
  RETURN NULL;
END $$;
""" + "".join(
        f"CREATE TRIGGER sim_written AFTER INSERT OR UPDATE OR DELETE ON {table}"
        " FOR EACH ROW EXECUTE FUNCTION sim_written();\n"
        for table in tables
    )


def _frozen(arguments: Sequence[Any]) -> Hashable:
    return tuple(tuple(argument) if isinstance(argument, list) else argument for argument in arguments)
