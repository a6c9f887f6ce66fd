"""`make overlap`: find the in-process system tests that reach no line or branch of the source that others miss.

As a plugin, this module records what each test reaches. As a program, it writes overlapping.txt from those records.
It uses `sys.monitoring` directly, because coverage.py tells tests apart only with a tracer that is much slower.
"""

import gzip
import heapq
import json
import os
import sys
import time
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.deferred.selection import OVERLAPPING, names_of
from tests.suites import TESTS

RECORDS = TESTS.parent / "build/overlap"
SOURCE = str(TESTS.parent / "src")
HEADING = "# Written by `make overlap`. Other tests reach every line and branch of the source that these reach.\n"
# Deferring a faster test saves nothing that matters.
DEFERRED_S_MIN = 1.0
# These try every route, so they are the ones to notice a new route that has no test of its own.
NEVER_DEFERRED = {
    "tests/instances/test_owners.py",
    "tests/instances/test_secret_fields.py",
    "tests/instances/test_self_service.py",
}


@dataclass(frozen=True)
class Record:
    """How long a test took, and the lines and branches that it reached."""

    node_id: str
    seconds: float
    places: frozenset[str]


def needed(records: list[Record]) -> set[str]:
    """Return tests that together reach all that the records reach, in little time, with one at least of each file."""
    # A file counts as a place of its own, which each of its tests reaches.
    places = {one.node_id: one.places | {one.node_id.partition("::")[0]} for one in records}
    chosen = {one.node_id for one in records if _is_never_deferred(one)}
    reached = set().union(*(places[node_id] for node_id in chosen))
    # The test with the least time for each new place comes next. That figure only grows, so an old one is a bound.
    queue = sorted((0.0, one.node_id, one.seconds) for one in records)
    while queue:
        _, node_id, seconds = heapq.heappop(queue)
        if not (new := places[node_id] - reached):
            continue
        if queue and seconds / len(new) > queue[0][0]:
            heapq.heappush(queue, (seconds / len(new), node_id, seconds))
        else:
            chosen.add(node_id)
            reached |= new
    return chosen


def _is_never_deferred(record: Record) -> bool:
    return record.seconds < DEFERRED_S_MIN or not NEVER_DEFERRED.isdisjoint(names_of(record.node_id))


def overlapping(records: list[Record]) -> list[str]:
    """Return the lines of the list. A test is named once if all its cases are deferred."""
    chosen, cases = needed(records), defaultdict(set)
    for one in records:
        cases[one.node_id.partition("[")[0]].add(one.node_id)
    return sorted(name for test, own in cases.items() for name in ([test] if chosen.isdisjoint(own) else own - chosen))


def read_records(folder: Path) -> list[Record]:
    """Return the records of all workers."""
    records = []
    for path in sorted(folder.glob("*.jsonl.gz")):
        with gzip.open(path) as lines:
            for node_id, seconds, places in map(json.loads, lines):
                records.append(Record(node_id, seconds, frozenset(map(sys.intern, places))))
    return records


class _Recorder:
    def __init__(self) -> None:
        self.places: set[str] = set()
        events, tool = sys.monitoring.events, sys.monitoring.COVERAGE_ID
        sys.monitoring.use_tool_id(tool, "overlap")
        for event in (events.LINE, events.BRANCH_LEFT, events.BRANCH_RIGHT):
            sys.monitoring.register_callback(tool, event, self._note)
        sys.monitoring.set_events(tool, events.LINE | events.BRANCH_LEFT | events.BRANCH_RIGHT)

    def _note(self, code, *position):
        if code.co_filename.startswith(SOURCE):
            self.places.add(f"{code.co_filename.removeprefix(SOURCE)} {code.co_firstlineno} {code.co_name} {position}")
        return sys.monitoring.DISABLE  # until the next test

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        self.places.clear()
        sys.monitoring.restart_events()
        started = time.monotonic()
        try:
            return (yield)
        finally:
            record = json.dumps([item.nodeid, time.monotonic() - started, list(self.places.copy())])
            with gzip.open(RECORDS / f"{os.getpid()}.jsonl.gz", "at", compresslevel=1) as file:
                file.write(f"{record}\n")

    def pytest_unconfigure(self):
        sys.monitoring.free_tool_id(sys.monitoring.COVERAGE_ID)


def pytest_collection_finish(session: pytest.Session) -> None:
    """Begin to record. What the imports have run by now belongs to no test."""
    RECORDS.mkdir(parents=True, exist_ok=True)
    session.config.pluginmanager.register(_Recorder())


if __name__ == "__main__":
    OVERLAPPING.write_text(HEADING + "".join(f"{name}\n" for name in overlapping(read_records(RECORDS))))
