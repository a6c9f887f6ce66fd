"""Saving and restoring an installation, with a real database behind a dsn."""

from __future__ import annotations

import asyncio
import io
import subprocess
import tarfile
import time
from pathlib import Path
from unittest import mock

import pytest

from bettercompute.errors import Refused, Unavailable
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.server import backup
from bettercompute.server.config import validate
from bettercompute.services import pki_setup
from bettercompute.store import client_programs, dumps, lost_tail, migrations, recovery
from bettercompute.store.database import DedicatedConnection
from bettercompute.system import system_world
from bettercompute.testing import postgres
from bettercompute.testing.thread_connection import ThreadConnection
from tests.unit.server.restoring import ask, configured, restore

NOW_MS = 1_800_000_000_000


def is_primary(dsn):
    try:
        return ask(dsn, "SELECT 1") == [(1,)]
    except Unavailable:
        return False


@pytest.fixture
def installation(tmp_path, dsn):
    config = configured(tmp_path / "from", dsn)
    pki_setup.initialise(KeyFolder(config.pki_path), world=system_world())
    (tmp_path / "from" / "operator-token").write_text("bct1_first\n")
    with ThreadConnection(dsn, application_name="tests") as connection:
        connection.script("CREATE TABLE kept (x text)")
        connection.script("INSERT INTO kept SELECT repeat('Ä\\t', 40) || n FROM generate_series(1, 2000) AS n")
    return config


def save(config, path):
    return backup.save(config, path, config_path=None, now_ms=NOW_MS)


def test_a_restore_retires_the_gateways_and_pauses_the_webhooks_of_the_backup(tmp_path, installation, empty_dsn):
    with ThreadConnection(installation.database.dsn, application_name="tests") as connection:
        connection.script(
            "INSERT INTO leases (name, token, expires_at, advertise_url, internal_url, version, stream_limit,"
            " stream_count) VALUES ('gw-1', 't', compute_now() + interval '1 hour', 'https://gw:1', '', '1', 5000, 2)"
        )
        connection.script(
            "INSERT INTO webhooks (webhook_id, name, origin, events, format, created_by, editors, position)"
            " VALUES ('w', 'panel', 'https://panel.test', '{*}', 'json', 'ops', '{ops}', 7)"
        )
    save(installation, tmp_path / "backup")
    restore(configured(tmp_path / "to", empty_dsn), tmp_path / "backup")
    retired = "SELECT retired_at IS NOT NULL AS retired, expires_at <= compute_now() AS ended, stream_count FROM leases"
    assert ask(empty_dsn, retired) == [(True, True, 0)]
    assert ask(empty_dsn, "SELECT paused_reason, position FROM webhooks") == [("the database was restored", 7)]


def test_a_restore_elsewhere_is_the_same_installation(tmp_path, installation, empty_dsn):
    saved = save(installation, tmp_path / "backup")
    assert saved.size == (tmp_path / "backup").stat().st_size
    target = configured(tmp_path / "to", empty_dsn)
    restored = restore(target, tmp_path / "backup")
    assert restored.replaced_keys is None
    everything = "SELECT x FROM kept ORDER BY x"
    assert ask(empty_dsn, everything) == ask(installation.database.dsn, everything)
    for name in ("pki/node-ca.key", "operator-token"):
        assert (target.state_path / name).read_bytes() == (installation.state_path / name).read_bytes()
        assert (target.state_path / name).stat().st_mode & 0o777 == 0o600
    # A backup of what was restored can be restored as well, now only when told to replace.
    save(target, tmp_path / "second")
    with pytest.raises(Refused, match="add --replace"):
        restore(target, tmp_path / "second")
    ask(empty_dsn, "SELECT 1")
    with ThreadConnection(empty_dsn, application_name="tests") as connection:
        connection.script("DELETE FROM kept; CREATE TABLE newer (x int)")
    restore(target, tmp_path / "second", replace=True)
    assert ask(empty_dsn, "SELECT count(*), to_regclass('newer')::text FROM kept") == [(2000, None)]


def test_a_restore_creates_the_state_folder_if_the_keys_are_elsewhere(tmp_path, installation, empty_dsn):
    save(installation, tmp_path / "backup")
    values = {"state_dir": str(tmp_path / "to"), "database": {"dsn": empty_dsn}, "pki": {"dir": str(tmp_path / "keys")}}
    restore(validate(values, where="test"), tmp_path / "backup")
    assert (tmp_path / "to" / "operator-token").read_text() == "bct1_first\n"


def test_other_keys_are_kept_beside_the_restored_ones(tmp_path, installation, empty_dsn):
    save(installation, tmp_path / "backup")
    target = configured(tmp_path / "to", empty_dsn)
    pki_setup.initialise(KeyFolder(target.pki_path), world=system_world())
    theirs = (target.pki_path / "node-ca.key").read_bytes()
    with pytest.raises(Refused, match="holds other keys"):
        restore(target, tmp_path / "backup")
    assert (target.pki_path / "node-ca.key").read_bytes() == theirs
    kept = restore(target, tmp_path / "backup", replace=True).replaced_keys
    assert (kept / "node-ca.key").read_bytes() == theirs
    assert (target.pki_path / "node-ca.key").read_bytes() == (installation.pki_path / "node-ca.key").read_bytes()


def test_a_dump_that_breaks_off_changes_nothing(tmp_path, installation):
    save(installation, tmp_path / "backup")
    with tarfile.open(tmp_path / "backup") as archive:
        dump = archive.extractfile("database.dump").read()
    dsn = installation.database.dsn
    facts = asyncio.run(dumps.inspect(dsn))
    for length in (len(dump) // 3, len(dump) - 3_000, 10):
        with pytest.raises(Unavailable, match="failed"):
            dumps.load(dsn, io.BytesIO(dump[:length]), dumped_by=facts.major, into=facts)
        assert ask(dsn, "SELECT count(*) FROM kept") == [(2000,)]


def test_what_is_not_ours_is_neither_saved_nor_replaced(tmp_path, installation, empty_dsn):
    stranger = configured(tmp_path / "to", empty_dsn)
    with pytest.raises(Refused, match="contains no installation"):
        save(stranger, tmp_path / "nothing")
    assert not (tmp_path / "nothing").exists()
    save(installation, tmp_path / "backup")
    with ThreadConnection(empty_dsn, application_name="tests") as connection:
        connection.script("CREATE TABLE invoices (x int)")
    with pytest.raises(Refused, match="another application's tables"):
        restore(stranger, tmp_path / "backup", replace=True)
    assert ask(empty_dsn, "SELECT count(*) FROM invoices") == [(0,)]


def test_after_a_failover_the_new_primary_is_saved_and_restored_and_the_old_one_left_alone(tmp_path):
    """The old one is back, takes writes, and stands first in the address."""
    with postgres.primary_and_standby(tmp_path) as (old, new):
        hosts = [server.dsn.partition("host=")[2] for server in (old, new)]
        both = configured(tmp_path / "both", old.dsn.replace(hosts[0], ",".join(hosts)))
        pki_setup.initialise(KeyFolder(both.pki_path), world=system_world())
        postgres.promote(new)
        deadline = time.monotonic() + 30
        while not is_primary(new.dsn):
            assert time.monotonic() < deadline
        asyncio.run(migrations.migrate(both.database.dsn))
        with ThreadConnection(both.database.dsn, application_name="tests") as connection:
            connection.script("CREATE TABLE kept (x int); INSERT INTO kept VALUES (1)")
        save(both, tmp_path / "backup")
        with ThreadConnection(both.database.dsn, application_name="tests") as connection:
            connection.script("DELETE FROM kept")
        restore(both, tmp_path / "backup", replace=True)
        assert ask(both.database.dsn, "SELECT x FROM kept") == [(1,)]
        # Ours would not even connect to it.
        psql = client_programs.find(major=15, encrypted=False).command("psql", "-XAtc", "SELECT to_regclass('kept')")
        assert subprocess.run([*psql, old.dsn], check=True, capture_output=True).stdout == b"\n"


def test_a_control_plane_that_runs_is_not_restored_under(tmp_path, installation):
    save(installation, tmp_path / "backup")
    with (
        ThreadConnection(installation.database.dsn, application_name="better-compute gateway"),
        pytest.raises(Refused, match=r"still running .better-compute gateway"),
    ):
        restore(installation, tmp_path / "backup", replace=True)


def test_a_file_of_the_first_format_is_restored(tmp_path, empty_dsn):
    """Made by the first release with backups, on PostgreSQL 16: its schema is brought up to this release's."""
    sample = Path(__file__).parents[2] / "vectors" / "backup-format-1.tar.gz"
    target = configured(tmp_path / "to", empty_dsn)
    assert "node-ca.key" in restore(target, sample).keys
    assert ask(empty_dsn, "SELECT node_id FROM nodes") == [("web-7",)]
    assert KeyFolder(target.pki_path).authority("node-ca")
    assert asyncio.run(migrations.status(empty_dsn)).pending == ()


def test_an_interrupted_restore_leaves_no_dump_without_its_holds(tmp_path, installation, monkeypatch):
    async def served():
        connection = await DedicatedConnection.open(installation.database.dsn, application_name="tests")
        try:
            await lost_tail.detect_and_set_holds(connection)
            return await recovery.doubts(connection)
        finally:
            await connection.close()

    save(installation, tmp_path / "backup")
    assert asyncio.run(served()) == []
    monkeypatch.setattr(backup, "_finish_restore", mock.Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        restore(installation, tmp_path / "backup", replace=True)
    assert recovery.Topic.CHANGES in asyncio.run(served())
