"""Dumps and the continuous backup after ordinary mishaps: a damaged database, a copied target, a forgotten option."""

import os
import pwd
import shutil
import tempfile
from pathlib import Path

import pytest

from bettercompute.cli import better_compute
from bettercompute.server import backup
from bettercompute.server.continuous import settings, writer
from bettercompute.server.continuous.catalog import time_text
from bettercompute.store import connect
from tests.e2e.backed_up_servers import Server, new, now_ms, series_in
from tests.e2e.conftest import run_here, until

__all__ = ["new"]


@pytest.fixture(autouse=True)
def as_separate_processes(monkeypatch):
    monkeypatch.setattr(type(connect._TIMELINES), "admit", lambda *_: True)


@pytest.fixture
def old(tmp_path):
    return Server(tmp_path / "old")


def db(server, *arguments, check=True):
    words = map(str, ("db", *arguments, "--config", server.file))
    return run_here(better_compute.main, "better-compute", *words, check=check)


def test_a_dump_replaces_a_damaged_database_whole_or_not_at_all(tmp_path, old, new, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    target, dump = tmp_path / "target", tmp_path / "dump"
    with old.running():
        old.enable(target)
        old.save(1)
        db(old, "backup", dump)
        old.save(2)
    with monkeypatch.context() as patch:
        patch.setattr(backup, "_finish_restore", interrupt)
        assert "was interrupted" in db(old, "restore", dump, "--replace", check=False).stderr
    with old.running():
        assert old.ask("SELECT n FROM numbers ORDER BY n") == [(1,), (2,)]
    cluster = old.folder / "postgres/cluster"
    for harm in ((cluster / "PG_VERSION").unlink, lambda: (cluster / "global/pg_control").write_bytes(bytes(8192))):
        harm()
        assert "the previous database is in" in db(old, "restore", dump, "--replace").stderr
    with old.running():
        old.run("take-over", "--yes")
        old.save(7)
    db(new, "restore", dump)
    assert "off since the restore" in new.finding().sentence
    assert new.restored(target, "--replace") == [1, 7]


@pytest.mark.long
@pytest.mark.parametrize("lost", ["database", "key"])
def test_a_poorer_continuous_backup_lets_nothing_expire(tmp_path, old, monkeypatch, lost):
    target = tmp_path / "target"
    with old.running():
        old.enable(target)
        old.save(1)
    files = {path for path in target.rglob("*") if path.is_file()}
    if lost == "database":
        shutil.rmtree(old.folder / "postgres")
    else:
        (old.config.pki_path / "secrets.key").write_text("damaged")
    monkeypatch.setattr(writer, "DAY_MS", 0)
    monkeypatch.setattr(writer, "BASE_EVERY_S", 4)
    with old.running():
        assert "warning" in old.run("enable", target, "--keep-days", 1).stderr
        until(lambda: len(series_in(target)[-1].bases) > 3)
        assert all(path.exists() for path in files)
        assert old.run("status", check=False).returncode == 1


def test_enable_keeps_the_times_that_it_is_not_given(tmp_path, old):
    old.config.pki_path.mkdir(parents=True)
    assert "keeps 7 days" in old.run("enable", tmp_path / "a").stderr
    old.run("enable", tmp_path / "a", "--keep-days", 30, "--interval", 20)
    assert "keeps 30 days" in old.run("enable", tmp_path / "b").stderr
    old.run("disable")
    old.run("enable", tmp_path / "b")
    assert (settings.read(old.config).keep_days, settings.read(old.config).interval_s) == (30, 20)
    assert "keeps 3 days" in old.run("enable", tmp_path / "b", "--keep-days", 3).stderr


def test_a_time_just_before_a_rollback_is_restored(tmp_path, old, new):
    with old.running():
        old.enable(tmp_path / "target")
        old.save(1)
        old.ask("INSERT INTO numbers VALUES (1)")
        wanted_ms = now_ms() + 1
        until(lambda: now_ms() > wanted_ms + 1)
        with pytest.raises(Exception, match="refused"):
            old.ask("DO $$ BEGIN INSERT INTO numbers VALUES (9); RAISE 'refused'; END $$")
        old.ask("INSERT INTO numbers VALUES (3)")
    assert new.restored(tmp_path / "target", "--until", time_text(wanted_ms)) == [1, 1]


def test_a_time_during_the_move_of_a_target_is_restored_and_a_stale_head_is_named(tmp_path, old, new):
    first, second, stale = tmp_path / "first", tmp_path / "second", tmp_path / "stale"
    skipped = shutil.ignore_patterns(".*")  # files that are being written
    with old.running():
        old.enable(first)
        old.save(1)
        shutil.copytree(first, second, ignore=skipped)
        shutil.copytree(second, stale)
        during_ms = old.save(2)
        old.save(3)
        old.save(3)
        old.enable(second)
        old.save(4)
    shutil.copytree(first, second, dirs_exist_ok=True)
    assert new.restored(second, "--until", time_text(during_ms)) == [1, 2]
    shutil.copytree(first, stale, dirs_exist_ok=True, ignore=shutil.ignore_patterns("heads"))
    assert "its head ends earlier" in new.refusal("restore", stale, "--replace", "--until", time_text(during_ms))
    assert "its head ends earlier" in " ".join(new.run("verify", stale, check=False).stderr.split())


@pytest.mark.skipif(os.getuid() != 0, reason="only root can write where the service's user cannot")
def test_root_does_not_enable_a_folder_that_the_service_cannot_write_to(old):
    old.config.pki_path.mkdir(parents=True)
    user = pwd.getpwnam("nobody")
    os.chown(old.folder, user.pw_uid, user.pw_gid)
    with tempfile.TemporaryDirectory(dir="/tmp") as target:
        Path(target, "heads").mkdir(mode=0o700)
        for path in (target, Path(target, "heads")):
            os.chown(path, 4321, 4321)
        for path in (target, Path(target, "heads")):
            assert f"chown -R nobody {target}" in old.refusal("enable", target)
            os.chown(path, user.pw_uid, user.pw_gid)
        old.run("enable", target)


@pytest.mark.skipif(os.getuid() != 0, reason="only root can act for another user")
@pytest.mark.parametrize(("owner", "mode"), [(0, 0o2775), (0, 0o1777), (4321, 0o2770)])
def test_what_root_leaves_in_a_shared_folder_belongs_to_the_service(old, owner, mode):
    old.config.pki_path.mkdir(parents=True)
    user, before = pwd.getpwnam("nobody"), (os.geteuid(), os.getegid(), os.getgroups())
    os.chown(old.folder, user.pw_uid, user.pw_gid)
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        target = Path(name)
        (target / "lost+found").mkdir(mode=0o700)
        os.chown(target, owner, user.pw_gid)
        target.chmod(mode)
        for _ in range(2):
            old.run("enable", target)
            left = [path for path in target.rglob("*") if path.name != "lost+found"]
            assert [path.stat().st_uid for path in left] == [user.pw_uid] * 2
    assert (os.geteuid(), os.getegid(), os.getgroups()) == before
