"""Old images, copies, new installations and wrong clocks at the target of a continuous backup."""

import asyncio
import contextlib
import json
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path

import pyrage
import pytest

from bettercompute.cli import better_compute
from bettercompute.server import backup
from bettercompute.server.continuous import settings, writer
from bettercompute.server.continuous.catalog import time_text
from bettercompute.services.doctor.finding import Level
from bettercompute.store import connect, embedded, embedded_keeper
from tests.e2e.backed_up_servers import Server, new, now_ms, series_in
from tests.e2e.conftest import run_here, until

__all__ = ["new"]  # fixtures


@pytest.fixture(autouse=True)
def _one_process_plays_all_servers(monkeypatch):
    monkeypatch.setattr(connect._TIMELINES, "admit", lambda _: True)


@pytest.fixture
def target(tmp_path):
    return tmp_path / "target"


@pytest.fixture
def twins(tmp_path, target):
    """A stopped server that has saved the number 1, and an image of its disk."""
    with Server(tmp_path / "real").running() as real:
        real.enable(target)
        real.save(1)
    shutil.copytree(real.folder, tmp_path / "image", ignore=shutil.ignore_patterns(embedded.SOCKET_NOTE))
    image, owner = Server(tmp_path / "image"), (real.folder / "postgres" / "cluster").stat()
    for path in (image.folder / "postgres" / "cluster").glob("**/*"):
        shutil.chown(path, owner.st_uid, owner.st_gid)
    shutil.chown(image.folder / "postgres" / "cluster", owner.st_uid, owner.st_gid)
    return real, image


def listed(server, target):
    return json.loads(server.run("list", target, "--json").stdout)["histories"]


def has_forked(server):
    return server.finding().level is Level.FAILED and "changes that this database lacks" in server.finding().sentence


def test_an_old_image_takes_nothing_over_and_a_restore_asks(twins, target, new):
    real, image = twins
    with real.running():
        today_ms = real.save(2)
    with image.running():
        image.save(99)
        assert has_forked(image)
        assert image.ask("SELECT count(*) FROM rollbacks") == [(1,)]
    right, wrong = sorted(listed(new, target), key=lambda history: history["unshared"]["from"])
    assert (right["state"], right["signer"]) == ("forked", settings.signer(real.config))
    assert right["unshared"]["to"] < wrong["unshared"]["from"]
    assert "only this one has" in new.run("list", target).stdout
    for options in ((), ("--until", time_text(today_ms))):
        assert all(word in new.refusal("restore", target, *options) for word in ("--history", right["id"], wrong["id"]))
    assert new.restored(target, "--history", right["id"]) == [1, 2]
    assert json.loads(new.said.stdout)["history"] == right["id"]
    with new.running():
        new.enable(target)
        assert new.finding().level is Level.OK
    assert [history["state"] for history in listed(new, target)] == ["current", "abandoned"]


def test_a_running_server_notices_its_copy_and_takes_over_once_that_has_stopped(twins, target, new):
    real, copy = twins
    with real.running():
        real.save(2)
        with copy.running():
            copy.save(99)
            until(lambda: has_forked(real))
        real.save(3)
        assert "--history" in new.refusal("restore", target)
        assert len(json.loads(real.run("take-over", "--json").stdout)["abandoned"]) == 1
        assert real.finding().level is Level.OK
        assert real.ask("SELECT count(*) FROM rollbacks") == [(0,)]
    assert new.restored(target) == [1, 2, 3]


@pytest.mark.long
def test_a_rollback_that_was_marked_does_not_set_the_holds_again(twins):
    real, image = twins
    with real.running():
        real.save(2)
    with embedded_keeper.running(image.folder / "postgres") as dsn:
        asyncio.run(backup.mark_restored(dsn))
    with image.running():
        image.save(3)
        assert has_forked(image)
        assert image.ask("SELECT count(*) FROM rollbacks") == [(0,)]


@pytest.mark.long
def test_what_an_old_image_did_after_the_failure_counts_as_lost(twins, target, new):
    real, image = twins
    with real.running():
        real.save(2)
    history, failed_ms = settings.read_status(real.config).series, now_ms()
    with image.running():
        image.save(99)
    said = new.run("restore", target, "--history", history, "--failed-at", time_text(failed_ms)).stderr
    assert f"another history went on until {time_text(series_in(target)[-1].log[-1].at_ms)}" in said


@pytest.mark.long
def test_a_stray_file_of_an_expired_series_is_no_fork(twins, target, new):
    [series] = series_in(target)
    stray = target / replace(series.log[0], series=f"{series.server}/{3 * 10**12}", start=1, end=2).name
    stray.parent.mkdir()
    stray.write_bytes(b"left over")
    assert new.restored(target) == [1]


@pytest.mark.long
def test_nothing_expires_during_a_fork(twins, target, monkeypatch):
    real, image = twins
    with real.running():
        real.save(2)
    files = {*target.glob("heads/*"), *target.glob("*/*/*")}
    monkeypatch.setattr(writer, "DAY_MS", 0)
    monkeypatch.setattr(writer, "BASE_EVERY_S", 4)
    with image.running():
        image.enable(target, "--keep-days", 1)
        until(lambda: len(series_in(target)[-1].bases) > 3)
        assert all(path.exists() for path in files)
        image.run("take-over")
        until(lambda: not any(path.exists() for path in files))
        until(lambda: len(image.ask("SELECT series FROM backup_lineage")) == 1)


def test_a_restore_turns_the_settings_of_an_old_image_off(twins, target):
    real, image = twins
    real.run("enable", target, "--keep-days", 30, "--interval", 5)
    assert "had --keep-days 30" in " ".join(image.run("restore", target, "--replace").stderr.split())
    assert "off since the restore" in image.finding().sentence
    assert "keeps 30 days" in image.run("enable", target.with_name("other"), "--interval", 5).stderr


@pytest.mark.long
@pytest.mark.parametrize("change", ["target", "recovery key"])
def test_a_restore_keeps_only_the_latest_target_and_recovery_key(twins, target, tmp_path, change):
    (real, image), key = twins, pyrage.x25519.Identity.generate()
    (tmp_path / "recovery.key").write_text(str(key))
    later, public, secret = target, ("--recovery-key", key.to_public()), ("--recovery-key", tmp_path / "recovery.key")
    if change == "target":
        later, public, secret = tmp_path / "later", (), ()
    with real.running():
        real.enable(later, *public)
        real.save(2)
    for server in twins:
        server.run("restore", later, "--replace", *secret)
    assert (settings.is_on(real.config), settings.is_on(image.config)) == (True, False)


@pytest.mark.long
@pytest.mark.parametrize("has_forked_off", [True, False])
def test_an_old_image_deletes_nothing_by_its_fewer_days(twins, target, monkeypatch, has_forked_off):
    real, image = twins
    image.run("enable", target, "--keep-days", 1)
    real.run("enable", target, "--keep-days", 7)
    if has_forked_off:
        with real.running():
            real.save(2)
    files = set(target.glob("*/*/*"))
    monkeypatch.setattr(writer, "DAY_MS", 0)
    monkeypatch.setattr(writer, "BASE_EVERY_S", 4)
    with image.running():
        image.save(3)
        image.run("take-over")
        until(lambda: len(series_in(target)[-1].bases) > 3)
        assert all(path.exists() for path in files)
        assert (image.finding().level, "had --keep-days 7" in image.finding().sentence) == (Level.FAILED, True)
        assert "keeps 7 days" in image.run("enable", target).stderr
        assert image.finding().level is Level.OK


@pytest.mark.long
@pytest.mark.parametrize("restores_a_dump", [False, True])
def test_an_old_image_learns_that_the_backup_has_moved(twins, tmp_path, restores_a_dump):
    real, image = twins
    real.run("enable", tmp_path / "later")
    if restores_a_dump:
        for server, *words in ((real, "backup"), (image, "restore", "--replace")):
            arguments = ("db", *words, str(tmp_path / "dump"), "--config", str(server.file))
            run_here(better_compute.main, "better-compute", *arguments)
    with image.running():
        image.save(2)
        assert image.finding().level is Level.FAILED
        assert "another target or recovery key" in image.finding().sentence


@pytest.mark.long
def test_a_former_target_does_not_pass_for_the_current_one(twins, target, new, tmp_path):
    (real, image), later, warning = twins, tmp_path / "later", "later given another target"
    with real.running():
        real.save(2)
        real.enable(later)
        real.save(3)
    assert warning not in " ".join(new.run("verify", later).stderr.split())
    for command in ("list", "verify", "restore"):
        assert warning in " ".join(new.run(command, target).stderr.split())
    with image.running():
        until(lambda: "; also, the last `db continuous enable` named another target" in image.finding().sentence)


@pytest.mark.long
def test_a_target_under_another_address_is_still_the_current_one(twins, target, new, tmp_path):
    real, alias = twins[0], tmp_path / "alias"
    alias.symlink_to(target)
    real.run("enable", alias)
    assert "another target" not in " ".join(new.run("verify", target).stderr.split())


@pytest.mark.long
def test_enable_says_when_it_cannot_mark_the_former_target(twins, target, tmp_path):
    target.rename(tmp_path / "unmounted")
    assert "cannot be marked as outdated" in " ".join(twins[0].run("enable", tmp_path / "later").stderr.split())


@pytest.mark.long
def test_verify_reads_an_abandoned_history_too(twins, target, new):
    real, image = twins
    with real.running():
        real.save(2)
    damaged = series_in(target)[-1].log[-1].name
    with image.running():
        image.save(3)
        image.run("take-over")
    new.run("verify", target)
    (target / damaged).write_bytes(b"damaged")
    assert f"{damaged}isdamaged" in new.refusal("verify", target).replace(" ", "")
    new.run("verify", target, "--history", settings.read_status(image.config).series)


@pytest.mark.long
def test_a_process_whose_memory_was_rolled_back_begins_another_history(new, target, tmp_path):
    with Server(tmp_path / "real").running() as real:
        real.enable(target)
        real.save(1)
        [series] = series_in(target)
        base, tail = series.head.newest
        later = tail.name.replace(f"-{tail.end:016X}-", f"-{tail.end + (1 << 40):016X}-")
        content = json.dumps({"format": 3, "newest": [base.name, later]})
        (target / series.files[0].replace("00000001.json", "00000002.json")).write_text(content)
        (target / series.files[0]).unlink()
        until(lambda: has_forked(real) or (target / series.files[0]).unlink(missing_ok=True))
        real.save(2)
        assert real.ask("SELECT count(*) FROM rollbacks") == [(1,)]
    assert [history["state"] for history in listed(new, target)] == ["forked", "forked"]


@pytest.mark.long
def test_an_old_image_with_a_damaged_status_still_notices_its_fork(twins):
    real, image = twins
    with real.running():
        real.save(2)
    status = settings.folder_of(image.config) / "status.json"
    status.write_text("")
    with image.running():
        until(status.read_text)
        until(lambda: has_forked(image))


def test_a_new_installation_is_refused_the_old_ones_target(new, target, tmp_path):
    with Server(tmp_path / "lost").running() as lost:
        lost.enable(target)
        lost.save(1)
    new.config.pki_path.mkdir(parents=True)
    assert "another installation" in new.refusal("enable", target)
    with new.running():
        assert "another installation" in new.refusal("enable", target)
    assert new.restored(target, "--replace") == [1]


@pytest.mark.long
def test_two_installations_that_came_to_share_a_target_both_fail_and_the_signer_chooses(new, target, tmp_path):
    with Server(tmp_path / "one").running() as one, Server(tmp_path / "two").running() as two:
        one.enable(target)
        chosen = settings.read(one.config)
        settings.write(two.config, chosen)
        one.save(1)
        two.save(2)
        until(lambda: all("another installation" in server.finding().sentence for server in (one, two)))
        assert "a target of its own" in one.refusal("take-over")
    assert "of installation" in new.refusal("restore", target)
    assert new.restored(target, "--signer", settings.signer(two.config)) == [2]


@pytest.mark.parametrize("also_postgres", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_time_after_the_correction_of_a_fast_clock_is_restored(new, target, tmp_path, monkeypatch, also_postgres):
    old, shift = Server(tmp_path / "old"), Path(tempfile.mkstemp()[1])  # PostgreSQL's user cannot enter `tmp_path`
    shift.chmod(0o644)

    def set_clock(ahead_s):
        with shift.open("r+") as file:  # it must never be empty
            file.write(f"+{ahead_s:04}\n")
        monkeypatch.setattr(writer, "_now_ms", lambda: now_ms() + 1000 * ahead_s)

    with monkeypatch.context() as patch, contextlib.ExitStack() as stack:
        stack.callback(shift.unlink)
        set_clock(0)
        if also_postgres:
            patch.setattr(embedded, "_LAUNCHER", f"{embedded._LAUNCHER}os.environ.update({faketime(shift)})\n")
        stack.enter_context(old.running())
        old.enable(target)
        old.save(1)
        set_clock(7200)
        until(lambda: settings.read_status(old.config).saved_ms > now_ms())
        set_clock(0)
        until(lambda: settings.read_status(old.config).saved_ms < now_ms())
        wanted_ms = old.save(2)
        old.save(3)
        until(lambda: "in the future" in old.finding().sentence)
    assert new.restored(target, "--until", time_text(wanted_ms)) == [1, 2]
    assert "clock had jumped" in new.said.stderr


def faketime(shift):
    library = next(Path("/usr/lib").glob("*/faketime/libfaketime.so.1"), None) or pytest.skip(
        "faketime is not installed"
    )
    switches = dict.fromkeys(("FAKETIME_NO_CACHE", "FAKETIME_DONT_FAKE_MONOTONIC", "NO_FAKE_STAT"), "1")
    return {"LD_PRELOAD": str(library), "FAKETIME_TIMESTAMP_FILE": str(shift), **switches}
