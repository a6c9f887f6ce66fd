"""How long tests take. Each run notes it in pytest's cache, and `make durations` copies that into durations.json.

Only that file orders and slices the tests, so that a run of one slice does not change the next.
"""

import json
import re
import statistics
import sys
from collections import Counter, defaultdict
from pathlib import Path

import pytest

from tests.suites import TESTS, suite_of

RECORDED = Path(__file__).with_suffix(".json")
CACHE_KEY = "better-compute/durations"
# Guesses for what has no record: a test of each suite, and a long test without parameters.
GUESSED_S = {"quick": 0.1, "system": 2.0, "long": 40.0}
QUICK_FILE_S_MAX = 10


def group_of(node_id, *, long):
    """Return the name of a test's record. Long tests differ too much to share one with their whole file."""
    return node_id.partition("[" if long else "::")[0]


def expected_s(items):
    """Return the seconds that each test is expected to take."""
    recorded = json.loads(RECORDED.read_bytes())
    groups = {item: group_of(item.nodeid, long=item.get_closest_marker("long")) for item in items}
    sizes = Counter(groups.values())

    def guess(item, group):
        # The more cases a long test has, the smaller each tends to be.
        return GUESSED_S["long"] / sizes[group] ** 0.5 if "::" in group else GUESSED_S[suite_of(item.path)]

    return {item: recorded.get(group) or guess(item, group) for item, group in groups.items()}


def note(config, reports):
    """Keep the seconds of the tests that passed, with their setup and teardown."""
    if not hasattr(config, "cache") or hasattr(config, "workerinput"):
        return
    seconds, noted = Counter(), config.cache.get(CACHE_KEY, {})
    reports = [report for report in reports if isinstance(report, pytest.TestReport)]
    for report in reports:
        seconds[report.nodeid] += report.duration
    for report in reports:
        if report.when == "call" and report.passed:
            # The keywords also hold the id of a parameter, which may be "long".
            long = "long" in report.keywords and config.getoption("markexpr") != "not long"
            noted[report.nodeid] = group_of(report.nodeid, long=long), seconds[report.nodeid]
    config.cache.set(CACHE_KEY, noted)


def new_slow_files(config, reports):
    """Return a line for each file without a record that slows `make test` down. A time fails no test."""
    if config.getoption("suite") != "quick":
        return []
    seconds, recorded = Counter(), json.loads(RECORDED.read_bytes())
    for report in reports:
        if isinstance(report, pytest.TestReport):
            seconds[group_of(report.nodeid, long=False)] += report.duration
    return [
        f"new and slow: {file} took {took_s:.0f} s. Make it faster, or name it in tests/suites.py"
        for file, took_s in seconds.most_common()
        if took_s > QUICK_FILE_S_MAX and file not in recorded
    ]


def updated(recorded, noted):
    """Return the mean seconds of a test in each group. A group that has not run keeps its record while it exists."""
    measured = defaultdict(list)
    for group, seconds in noted.values():
        measured[group].append(seconds)
    means = {group: float(f"{statistics.mean(seconds):.2g}") for group, seconds in measured.items()}
    return {group: mean for group, mean in sorted((recorded | means).items()) if _exists(group)}


def _exists(group):
    file, *names = group.split("::")
    path = TESTS.parent / file
    return path.is_file() and all(re.search(rf"\b{name}\b", path.read_text()) for name in names[:1])


def main():
    noted = TESTS.parent / ".pytest_cache/v" / CACHE_KEY
    if not noted.exists():
        sys.exit("error: no test has run in this checkout: run `make test`, `test-system` or `test-long` first")
    records = updated(json.loads(RECORDED.read_bytes()), json.loads(noted.read_bytes()))
    RECORDED.write_text(json.dumps(records, indent=0) + "\n")


if __name__ == "__main__":
    main()
