"""`make overlap`: find the in-process system tests that reach little of the source that other tests miss.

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

from tests.deferred.selection import OVERLAPPING
from tests.suites import TESTS, suite_of

RECORDS = TESTS.parent / "build/overlap"
SOURCE = str(TESTS.parent / "src")
HEADING = "# Written by `make overlap`. Other tests reach nearly all the lines and branches that these reach.\n"
# Deferring a faster test saves nothing that matters.
DEFERRED_S_MIN = 1.0
# A test stays if it takes at most this long for each line or branch that no test before it reaches.
PLACE_S_MAX = 0.5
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

    @property
    def file(self) -> str:
        return self.node_id.partition("::")[0]


def needed(records: list[Record]) -> set[str]:
    """Return the tests that reach the most in the least time, and one at least of each file."""
    chosen = {one.node_id for one in records if _is_never_deferred(one)}
    reached = set().union(*(one.places for one in records if one.node_id in chosen))
    # The test with the least time for each new place comes next. That figure only grows, so an old one is a bound.
    queue = sorted((0.0, one.node_id, one) for one in records)
    while queue:
        _, node_id, test = heapq.heappop(queue)
        new = test.places - reached
        if not new or (place_s := test.seconds / len(new)) > PLACE_S_MAX:
            continue
        if queue and place_s > queue[0][0]:
            heapq.heappush(queue, (place_s, node_id, test))
        else:
            chosen.add(node_id)
            reached |= new
    return chosen | _fastest_of_other_files(records, chosen)


def _is_never_deferred(test: Record) -> bool:
    is_quick = suite_of(TESTS.parent / test.file) == "quick"
    return is_quick or test.seconds < DEFERRED_S_MIN or test.file in NEVER_DEFERRED


def _fastest_of_other_files(records: list[Record], chosen: set[str]) -> set[str]:
    fastest = {one.file: one.node_id for one in sorted(records, key=lambda one: -one.seconds)}
    files = {one.file for one in records if one.node_id in chosen}
    return {node_id for file, node_id in fastest.items() if file not in files}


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
