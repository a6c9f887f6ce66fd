"""A failed run ends with what its reader needs: each test, its assertion, and the last errors of its processes.

That fits into the last 40 lines, which are all that many CI services show. The whole reports stand above it.
"""

import re

import pytest

LINES_MAX = 33
EXPLAINED_MAX = 4
NAMED_MAX = 6
COLUMNS_MAX = 240
_LOGGED_ERROR = re.compile(r"error|exception|fatal|critical|panic|warning", re.IGNORECASE)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter):
    yield
    if failed := [*terminalreporter.stats.get("failed", ()), *terminalreporter.stats.get("error", ())]:
        terminalreporter.section("why it failed")
        for line in _digest(failed):
            terminalreporter.write_line(line[:COLUMNS_MAX])


def _digest(reports):
    explained, others = reports[:EXPLAINED_MAX], reports[EXPLAINED_MAX:]
    ending = [f"also {report.nodeid}" for report in others[:NAMED_MAX]]
    if len(others) > NAMED_MAX:
        ending.append(f"and {len(others) - NAMED_MAX} more")
    share = (LINES_MAX - len(ending)) // len(explained)
    return [*(line for report in explained for line in _explain(report, lines_max=share)), *ending]


def _explain(report, *, lines_max):
    if crash := getattr(report.longrepr, "reprcrash", None):
        cause = [f"at {crash.path}:{crash.lineno}", *crash.message.splitlines()]
    else:  # a file that does not import, a missing fixture, a forbidden skip, or a worker that has died
        lines = report.longreprtext.splitlines()
        cause = [line for line in lines if line.startswith("E ")] or lines
    logged = [line for _, text in report.sections for line in text.splitlines() if _LOGGED_ERROR.search(line)]
    logged = [f"log: {line}" for line in logged[-(lines_max // 3) :]]
    cause = [line for line in cause if line.strip()][: lines_max - len(logged) - 1]
    return [report.nodeid, *(f"    {line}" for line in (*cause, *logged))]
