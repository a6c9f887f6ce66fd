"""With `--passed=FILE`, a run notes each test there as it passes, and leaves out those that the file has already."""

from collections import Counter
from pathlib import Path

import pytest

PHASES = ("setup", "call", "teardown")


def read(path: Path) -> list[str]:
    """Return the names in a record. A line that a crash has cut off does not count."""
    return path.read_text().split("\n")[:-1] if path.exists() else []


def note(path: Path, name: str) -> None:
    """Add a name to a record."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as record:
        record.write(f"{name}\n")


def pytest_addoption(parser):
    explanation = "leave out the tests that these files list, and add to the first those that pass"
    parser.addoption("--passed", type=Path, action="append", metavar="FILE", help=explanation)


def pytest_configure(config):
    if paths := config.getoption("passed"):
        config.pluginmanager.register(_Resuming(config, paths))


class _Resuming:
    def __init__(self, config, paths):
        self.record, self.passed_phases = paths[0], Counter()
        self.is_worker = hasattr(config, "workerinput")
        # All workers must collect the same tests, also one that replaces a crashed worker later.
        names = config.workerinput["passed"] if self.is_worker else [name for path in paths for name in read(path)]
        self.earlier = set(names)

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node):
        node.workerinput["passed"] = list(self.earlier)

    def pytest_collection_modifyitems(self, config, items):
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in self.earlier])
        items[:] = [item for item in items if item.nodeid not in self.earlier]

    def pytest_runtest_logreport(self, report):
        self.passed_phases[report.nodeid] += report.passed
        if self.passed_phases[report.nodeid] == len(PHASES) and not self.is_worker:
            note(self.record, report.nodeid)

    def pytest_terminal_summary(self, terminalreporter):
        if self.earlier:
            terminalreporter.write_line(f"not run again: {len(self.earlier)} tests that have passed before")

    def pytest_sessionfinish(self, session, exitstatus):
        if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self.earlier:
            session.exitstatus = pytest.ExitCode.OK
