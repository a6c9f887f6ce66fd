"""The embedded server is started again when it ends, whichever process had started it."""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import threading

import pytest

from bettercompute.errors import Unavailable
from bettercompute.store import embedded, embedded_keeper
from bettercompute.testing.thread_connection import ThreadConnection
from tests.polling import poll


def answers(dsn):
    try:
        with ThreadConnection(dsn, application_name="tests") as connection:
            return bool(connection.query("SELECT 1"))
    except Unavailable:
        return False


wait_until = functools.partial(poll, pause_s_max=0.02)


@pytest.fixture
def quick(monkeypatch):
    monkeypatch.setattr(embedded_keeper, "POLL_S", 0.01)


def test_a_server_whose_starter_ended_is_taken_over(tmp_path, quick):
    """As when `serve` began while `db backup` ran the server."""
    other = embedded.start(tmp_path / "data")
    with embedded_keeper.running(tmp_path / "data") as dsn:
        assert dsn == other.dsn
        other.stop()
        wait_until(lambda: answers(dsn))
    assert not answers(dsn)
    assert embedded.is_free(tmp_path / "data")


def test_a_server_that_does_not_stay_ends_the_program_in_order(tmp_path, quick, monkeypatch):
    monkeypatch.setattr(embedded_keeper, "RESTARTS_MAX", 1)
    told = threading.Event()
    before = signal.signal(signal.SIGTERM, lambda *_: told.set())
    ended = set()

    def end_again():
        with contextlib.suppress(FileNotFoundError, IndexError):  # between two servers
            pid = (tmp_path / "data" / "cluster" / "postmaster.pid").read_text().split()[0]
            if pid not in ended:
                ended.add(pid)
                os.kill(int(pid), signal.SIGKILL)
        return told.is_set()

    try:
        with (
            pytest.raises(Unavailable, match=r"1 restarts in a row.*postgres\.log"),
            embedded_keeper.running(tmp_path / "data"),
        ):
            wait_until(end_again)
    finally:
        signal.signal(signal.SIGTERM, before)
