"""Servers that have only the embedded database and its continuous backup, all in the test's process."""

import asyncio
import contextlib
import json
import time

import pytest

from bettercompute.cli import better_compute
from bettercompute.server.config import load
from bettercompute.server.continuous import settings
from bettercompute.server.continuous.archiver import Archiver
from bettercompute.server.continuous.reading import read_catalog
from bettercompute.server.continuous.target import open_target
from bettercompute.services.doctor.database import evaluate_archive
from bettercompute.store import embedded, migrations
from tests.e2e.conftest import run_here, until
from tests.unit.server.restoring import ask


def now_ms():
    return time.time_ns() // 1_000_000


class Server:
    """A state folder whose database has a table of numbers."""

    def __init__(self, folder):
        self.file = folder.with_suffix(".toml")
        self.file.write_text(f'state_dir = "{folder}"\n')
        self.config, self.folder = load(self.file), folder

    def run(self, *arguments, check=True):
        words = map(str, ("db", "continuous", *arguments, "--config", self.file))
        return run_here(better_compute.main, "better-compute", *words, check=check)

    @contextlib.contextmanager
    def running(self):
        self.database = embedded.start(self.folder / "postgres", initdb_options=("--no-sync",))
        archiver = Archiver(self.config, dsn=self.database.dsn)
        try:
            self.config.pki_path.mkdir(exist_ok=True)
            asyncio.run(migrations.migrate(self.database.dsn))
            self.ask("CREATE TABLE IF NOT EXISTS numbers (n int)")
            archiver.start()
            yield self
        finally:
            asyncio.run(archiver.stop())
            self.database.stop()

    def ask(self, sql):
        return ask(self.database.dsn, sql)

    def enable(self, target, *more):
        assert "is complete" in self.run("enable", target, "--interval", 1, *more).stdout

    def save(self, number):
        """Add a number, and make it the key. Return a time between this one and the next, once both are saved."""
        (self.config.pki_path / "some.key").write_text(str(number))
        self.ask(f"INSERT INTO numbers VALUES ({number})")
        at_ms = now_ms() + 1
        until(lambda: settings.read_status(self.config).saved_ms > at_ms)
        return at_ms

    def restored(self, *arguments):
        self.said = self.run("restore", *arguments, "--json")
        assert json.loads(self.said.stdout)["keys"] == ["some.key"]
        with self.running():
            numbers = [number for (number,) in self.ask("SELECT n FROM numbers ORDER BY n")]
        assert (self.config.pki_path / "some.key").read_text() == str(numbers[-1])
        return numbers

    def refusal(self, *arguments):
        done = self.run(*arguments, check=False)
        assert done.returncode != 0
        return " ".join(done.stderr.split())

    def finding(self):
        return evaluate_archive(settings.read_status(self.config), now_ms=now_ms())


def series_in(target):
    every = asyncio.run(read_catalog(open_target(str(target))))
    return sorted(every, key=lambda series: series.origin.began_ms if series.origin else now_ms())


@pytest.fixture
def new(tmp_path):
    return Server(tmp_path / "new")
