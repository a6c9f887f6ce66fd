"""What every test may ask for: a PostgreSQL server of this process, and a fresh migrated database of its own."""

from __future__ import annotations

import gc
import logging
import os
import threading
from collections.abc import AsyncIterator, Iterator

import pytest
import structlog
from hypothesis import HealthCheck, find, settings, strategies

from bettercompute.logs.libraries import LibraryLogHandler
from bettercompute.services import store_client
from bettercompute.store.database import Database
from bettercompute.system import system_world
from bettercompute.testing import postgres
from tests import durations
from tests.failures import (  # noqa: F401 - pytest finds them here
    pytest_runtest_call,
    pytest_runtest_protocol,
    pytest_runtest_teardown,
    pytest_sessionstart,
    pytest_timeout_set_timer,
)
from tests.home import no_installation, pytest_configure  # noqa: F401
from tests.schedule import pytest_collection_modifyitems  # noqa: F401
from tests.sim import totals
from tests.suites import left_out, pytest_addoption, pytest_ignore_collect  # noqa: F401

pytest_plugins = ["tests.deferred.selection", "tests.digest", "tests.resuming", "tests.skips"]

# The same examples in every run, and a busy machine is no failure.
settings.register_profile("steady", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("steady")

# No bcd of a test, in this process or another, asks the real metadata service of the host: its join fails instead.
os.environ["AWS_EC2_METADATA_DISABLED"] = "true"


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Keep the garbage collector off the modules and tests: they live to the end, and a pass over them takes 1 s."""
    # At its first use Hypothesis asks the collector what refers to its random generator, and misses frozen objects.
    find(strategies.booleans(), bool)
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000)
        gc.enable()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Note the durations of this run. Print what its simulations amounted to, new slow files, and what it left out."""
    reports = [report for reports in terminalreporter.stats.values() for report in reports]
    durations.note(terminalreporter.config, reports)
    calls = [report for report in reports if isinstance(report, pytest.TestReport) and report.when == "call"]
    told = [entry for report in calls for entry in report.user_properties]
    slow = durations.new_slow_files(terminalreporter.config, reports)
    for line in (*totals.lines(told), *slow, *left_out(terminalreporter.config)):
        terminalreporter.write_line(line)


def plain_logs() -> None:
    """Log as structlog does by itself, tracebacks without the locals of each frame: drawing them takes seconds."""
    structlog.reset_defaults()
    *others, _ = structlog.get_config()["processors"]
    plain = structlog.dev.ConsoleRenderer(colors=False, exception_formatter=structlog.dev.plain_traceback)
    structlog.configure(processors=[*others, plain])


plain_logs()


@pytest.fixture(autouse=True)
def own_logs() -> Iterator[None]:
    """Forget where a test sent the logs, its own and those of libraries: its captured stream is closed when it ends."""
    handlers = list(logging.getLogger().handlers)
    yield
    plain_logs()
    for handler in [handler for handler in logging.getLogger().handlers if isinstance(handler, LibraryLogHandler)]:
        if handler not in handlers:
            logging.getLogger().removeHandler(handler)


@pytest.fixture(autouse=True, scope="session")
def retries_without_pauses() -> Iterator[None]:
    """Let the control plane repeat a request to a backup store at once."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store_client, "_PAUSES_S", [0.0] * len(store_client._PAUSES_S))
        yield


@pytest.fixture(autouse=True)
def no_gateway_left() -> Iterator[None]:
    """Fail a test that leaves a gateway in this process: its thread would complain into the tests that follow."""
    yield
    assert "gateway-lease" not in [thread.name for thread in threading.enumerate()], "a gateway was not stopped"


@pytest.fixture(scope="session")
def postgres_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[postgres.TestServer]:
    """One real embedded server for all tests of this process."""
    with postgres.scratch(tmp_path_factory.mktemp("postgres")) as folder, postgres.serve(folder) as server:
        yield server


@pytest.fixture
def dsn(postgres_server: postgres.TestServer) -> Iterator[str]:
    """The address of a fresh, migrated database."""
    address = postgres_server.create_database()
    yield address
    postgres_server.drop_database(address)


@pytest.fixture
def empty_dsn(postgres_server: postgres.TestServer) -> Iterator[str]:
    """The address of a database without a schema."""
    address = postgres_server.create_database(migrated=False)
    yield address
    postgres_server.drop_database(address)


@pytest.fixture
async def database(dsn: str) -> AsyncIterator[Database]:
    """A pool on a fresh, migrated database."""
    opened = await Database.open(dsn, dice=system_world().dice, application_name="tests")
    yield opened
    await opened.close()
