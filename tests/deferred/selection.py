"""The system tests that run only with `--all`, so that `.ci/run` ends within its hour on two cores.

A test that no list names always runs, and so does each test of a file that is run by its name without `--suite`.
"""

from pathlib import Path

import pytest

SLOW = Path(__file__).with_name("slow.txt")
OVERLAPPING = Path(__file__).with_name("overlapping.txt")


def read(path: Path) -> set[str]:
    """Return the files, tests and single cases in a list."""
    return {line for line in path.read_text().splitlines() if line and not line.startswith("#")}


def names_of(node_id: str) -> set[str]:
    """Return each way in which a list can name this case: by its file, by its test, or singly."""
    return {node_id.partition("::")[0], node_id.partition("[")[0], node_id}


def deferred_names(config: pytest.Config) -> set[str]:
    """Return what this run leaves out."""
    if config.getoption("suite") != "system" or config.getoption("all"):
        return set()
    return read(SLOW) | read(OVERLAPPING)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--all", action="store_true", help="with --suite system: also run the deferred tests")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    names = deferred_names(config)
    deferred = {item for item in items if not names.isdisjoint(names_of(item.nodeid))}
    config.hook.pytest_deselected(items=list(deferred))
    items[:] = [item for item in items if item not in deferred]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if deferred_names(terminalreporter.config):
        terminalreporter.write_line("not run: the tests that tests/deferred lists. `make test-system ALL=1` runs them")
