"""The continuous backup of a real embedded database: faults of its target, retention, upgrades and restores."""

import asyncio
import contextlib
import errno
import gzip
import json
import os
import re
import shutil
import signal
from dataclasses import replace

import pyrage
import pytest

from bettercompute.pki.durable_files import LocalFiles
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.pki.rotation import Purpose
from bettercompute.server.continuous import catalog, retention, settings, writer
from bettercompute.server.continuous.catalog import ChunkKind, time_text
from bettercompute.server.continuous.restore_selection import RestoreOptions, select_restore
from bettercompute.server.continuous.target import open_target
from bettercompute.services import rotation_files
from bettercompute.services.doctor.finding import Level
from bettercompute.services.pki_setup import initialise, issue_gateway
from bettercompute.services.secrets.sealing import SecretKeyFile, new_key_file
from bettercompute.store import connect, embedded, embedded_binaries
from bettercompute.system import system_world
from tests.e2e.backed_up_servers import Server, new, now_ms, series_in
from tests.e2e.conftest import until
from tests.unit.server.key_folders import files_in, in_use

__all__ = ["new"]  # fixtures


def spoil(path, state):
    path.unlink() if state == "missing" else path.write_bytes(path.read_bytes()[:-1])


@pytest.fixture(scope="module")
def history(tmp_path_factory):
    folder = tmp_path_factory.mktemp("history")
    with Server(folder / "old").running() as old:
        old.enable(folder / "target")
        times_ms = [old.save(number) for number in (1, 2, 3)]
    return folder / "target", times_ms


@pytest.fixture
def copy(history, tmp_path):
    return shutil.copytree(history[0], tmp_path / "copy")


@pytest.fixture
def old(tmp_path):
    with Server(tmp_path / "old").running() as server:
        server.target = tmp_path / "target"
        yield server


def test_keys_and_data_are_restored_to_the_end_or_to_a_time(history, new):
    target, times_ms = history
    files = set(target.rglob("*"))
    assert "add /target" in new.refusal("restore", target.parent)
    assert "last upload" in new.refusal("restore", target, "--failed-at", time_text(times_ms[0]))
    assert new.restored(target, "--failed-at", time_text(now_ms())) == [1, 2, 3]
    assert "off since the restore" in new.finding().sentence
    assert "--replace" in new.refusal("restore", target)
    assert "the backup begins at" in new.refusal("restore", target, "--replace", "--until", "5d")
    assert "the log ends before" in new.refusal("restore", target, "--replace", "--until", time_text(now_ms()))
    assert new.restored(target, "--replace", "--until", time_text(times_ms[1])) == [1, 2]
    assert set(target.rglob("*")) == files


@pytest.mark.parametrize("state", ["missing", "damaged"])
@pytest.mark.parametrize("which", ["first", "middle", "last", "keys", "part", "head"])
def test_a_restore_names_a_bad_file_and_restores_nothing(copy, new, which, state):
    [series] = series_in(copy)
    plan = series.plan(series.bases[0])
    pieces = {"first": plan.log[0], "middle": plan.log[-2], "last": plan.log[-1]}
    piece = (pieces | {"keys": plan.keys[0], "part": plan.parts[-1]}).get(which)
    name = piece.name if piece else series.files[0]
    spoil(copy / name, state)
    said = new.refusal("restore", copy)
    assert state in said
    assert which != "head" or f"the head of {series.name}" in said
    assert (
        which == "head"
        or name in said
        or (f"{piece.end:016X}" if piece.kind is ChunkKind.LOG else f"-{piece.number:08}-*") in said
    )
    assert not embedded.exists(new.folder / "postgres")
    assert not new.config.pki_path.exists()


@pytest.mark.parametrize("state", ["missing", pytest.param("wrong before its checksum", marks=pytest.mark.long)])
def test_the_time_that_a_refusal_offers_restores_all_before_the_fault(history, copy, new, state):
    [series] = series_in(copy)
    piece = [piece for piece in series.log if piece.at_ms > history[1][1]][1]
    (copy / piece.name).unlink()
    if state != "missing":
        zeros = gzip.compress(bytes(piece.end - piece.start))
        (copy / replace(piece, digest=catalog.digest_of(zeros)).name).write_bytes(zeros)
    [offered] = re.findall(r"--until (\S+)", new.refusal("restore", copy))
    assert new.restored(copy, "--until", offered) == [1, 2]


@pytest.mark.parametrize("change", ["content", "name", "signer"])
def test_a_restore_takes_only_what_the_signer_has_signed(history, copy, new, change):
    signer = settings.signer((new if change == "signer" else Server(history[0].with_name("old"))).config)
    [series] = series_in(copy)
    piece = series.plan(series.bases[0]).keys[0]
    stored = (copy / piece.name).read_bytes()
    (copy / piece.name).unlink()
    if change == "content":
        stored = gzip.compress(b"other keys") + stored[-64:]
    piece = replace(piece, digest=catalog.digest_of(stored), at_ms=piece.at_ms + (change == "name"))
    (copy / piece.name).write_bytes(stored)
    assert f"{piece.name} is not from this signer" in new.refusal("restore", copy, "--signer", signer)
    assert not embedded.exists(new.folder / "postgres")


@pytest.mark.long
def test_format_1_without_signatures_is_restored(copy, new):
    [series], names = series_in(copy), {}
    for piece in series.chunks:
        stored = (copy / piece.name).read_bytes()[:-64]
        names[piece] = replace(piece, digest=catalog.digest_of(stored)).name
        (copy / piece.name).rename(copy / names[piece]).write_bytes(stored)
    head, origin = series.files
    (copy / head).unlink()
    (copy / origin).write_text(json.dumps({"format": 1, "newest": [names[one] for one in series.head.newest]}))
    assert new.restored(copy, "--signer", "any") == [1, 2, 3]


@pytest.mark.long
def test_changes_after_a_restart_or_a_crash_are_saved_before_the_next_base_backup(new, tmp_path, monkeypatch):
    old, target = Server(tmp_path / "old"), tmp_path / "target"
    with old.running():
        old.enable(target)
        old.save(1)
    monkeypatch.setattr(writer.SeriesWriter, "_save_base", lambda *_: asyncio.Event().wait())
    with old.running():
        old.save(2)
        old.ask("INSERT INTO numbers VALUES (3) RETURNING pg_switch_wal()::text")
        os.kill(old.database.process_id, signal.SIGQUIT)
        until(lambda: not old.database.running() and embedded.is_free(old.folder / "postgres"))
    with old.running():
        old.save(4)
        assert old.run("status").stdout.count("covers ") == 1
    assert new.restored(target, "--signer", settings.signer(old.config)) == [1, 2, 3, 4]
    assert "are lost" not in new.said.stderr
    every = series_in(target)
    history = select_restore(every, RestoreOptions()).history
    anchor = retention.find_oldest_needed_base(history, before_ms=now_ms(), now_ms=now_ms(), spare=0)
    assert not retention.expired_series(every, history, anchor, known=history.ends)


@pytest.mark.long
@pytest.mark.parametrize("way", ["snapshot", "restore"])
def test_a_database_that_went_back_does_not_follow_the_last_series(new, tmp_path, monkeypatch, way):
    monkeypatch.setattr(connect._TIMELINES, "admit", lambda _: True)  # one process plays all servers
    old, target = Server(tmp_path / "old"), tmp_path / "target"
    with old.running():
        old.enable(target)
    shutil.copytree(old.folder / "postgres" / "cluster", tmp_path / "snapshot")
    with old.running():
        old.save(1)
    if way == "restore":
        old.run("restore", target, "--replace")
    else:
        shutil.copytree(tmp_path / "snapshot", old.folder / "postgres" / "cluster", dirs_exist_ok=True)
    with old.running():
        old.save(2)
    *_, before, last = series_in(target)
    assert before.name not in {piece.series for piece in last.chunks}
    if way == "snapshot":
        assert "--history" in new.refusal("restore", target)
    chosen = ("--history", last.name) if way == "snapshot" else ()
    assert new.restored(target, *chosen) == ([1, 2] if way == "restore" else [2])


@pytest.mark.long
def test_a_bad_upload_is_repeated_at_once_and_a_listing_finds_a_lost_file(old, monkeypatch):
    monkeypatch.setattr(writer, "_PART_WEIGHT", 10**6)  # as large a backup as is read only every four hours
    monkeypatch.setattr(writer, "_LIST_PAUSE_S_MAX", 1)
    old.enable(old.target)
    folder, cut = type(open_target(str(old.target))), []
    write = folder.write

    async def cut_once(self, file, content):
        if "/log-" in file and not cut:
            cut.append(file)
            content = content[:-1]
        await write(self, file, content)

    monkeypatch.setattr(folder, "write", cut_once)
    old.save(1)
    old.run("status", "--verify")
    (old.target / cut[0]).unlink()
    until(lambda: "is missing" in old.finding().sentence)


@pytest.mark.long
@pytest.mark.parametrize("state", ["damaged", "missing"])
def test_doctor_names_a_bad_piece_and_a_new_base_backup_heals_it(old, new, state):
    old.enable(old.target)
    piece = series_in(old.target)[0].log[-1]
    spoil(old.target / piece.name, state)
    until(lambda: old.finding().sentence, accept=lambda said: f"{piece.end:016X}" in said and "not need it" in said)
    assert f"{piece.end:016X}" in old.refusal("status", "--verify")
    old.save(1)
    assert new.restored(old.target) == [1]


@pytest.mark.long
def test_a_fault_that_status_finds_is_healed_before_the_servers_next_check(old, new, monkeypatch):
    wait = writer.SeriesWriter._await_check
    monkeypatch.setattr(writer.SeriesWriter, "_await_check", lambda self, due_s: wait(self, due_s + 3600))
    old.enable(old.target)
    piece = series_in(old.target)[0].log[-1]
    spoil(old.target / piece.name, "damaged")
    assert piece.name in old.refusal("status", "--verify")
    until(lambda: old.finding().sentence, accept=lambda said: piece.name in said and "not need it" in said)
    old.save(1)
    assert new.restored(old.target) == [1]


@pytest.mark.long
def test_a_dead_target_fails_the_check_fills_no_disk_and_heals(old, new, monkeypatch, tmp_path):
    monkeypatch.setattr(writer, "SPOOL_BYTES_MAX", 4 * writer.SEGMENT_BYTES)
    old.enable(old.target)
    for number, is_long in ((1, False), (2, True)):
        old.target.rename(tmp_path / "unmounted")
        until(lambda: old.finding().level is Level.FAILED and str(old.target) in old.finding().sentence)
        for _ in range(8 if is_long else 1):
            old.ask("SELECT pg_logical_emit_message(true, 'test', '')::text, pg_switch_wal()::text")
        if is_long:
            until(lambda: not old.ask("SELECT slot_name FROM pg_replication_slots"))
            assert not (settings.folder_of(old.config) / "spool").exists()
        (tmp_path / "unmounted").rename(old.target)
        old.save(number)
        until(lambda: old.finding().level is Level.OK)
        assert len(series_in(old.target)) == number
    assert new.restored(old.target) == [1, 2]


@pytest.mark.long
@pytest.mark.parametrize("below", ["", "control-plane"])
def test_an_unmounted_target_gets_no_backup_on_the_disk_beneath_it(old, new, monkeypatch, tmp_path, below):
    point, share = tmp_path / "mnt", tmp_path / "share"
    monkeypatch.setattr(os.path, "ismount", lambda path: str(path) == str(point) and not share.exists())
    old.enable(target := point / below)
    old.save(1)
    point.rename(share)
    target.mkdir(parents=True)
    until(lambda: old.finding().level is Level.FAILED and "not mounted" in old.finding().sentence)
    assert not list(target.iterdir())
    shutil.rmtree(point)
    share.rename(point)
    old.save(2)
    assert new.restored(target) == [1, 2]


@pytest.mark.long
def test_it_outlives_a_restart_of_the_database_and_removes_what_has_expired(old, new, monkeypatch):
    monkeypatch.setattr(writer, "BASE_EVERY_S", 3)
    old.enable(old.target, "--keep-days", 1)
    old.save(1)
    old.database.stop()
    old.database.start()
    old.save(2)
    until(lambda: (series := series_in(old.target)[-1]).bases[-1].series == series.name)
    first = series_in(old.target)[-1].bases[-1]
    monkeypatch.setattr(writer, "DAY_MS", 0)
    until(lambda: not (old.target / first.name).exists())
    monkeypatch.setattr(writer, "DAY_MS", 86_400_000)
    until(lambda: len(series_in(old.target)) == 1 and len(series_in(old.target)[-1].bases) > 1)
    old.run("status", "--verify")
    old.run("disable")
    until(lambda: not old.ask("SELECT slot_name FROM pg_replication_slots"))
    [series] = series_in(old.target)
    spoil(old.target / series.plan(series.bases[-1]).parts[0].name, "damaged")
    assert new.restored(old.target) == [1, 2]
    assert "an older base backup" in new.said.stderr


@pytest.mark.long
def test_the_log_goes_on_while_a_damaged_page_fails_the_base_backup(new, tmp_path):
    old, target = Server(tmp_path / "old"), tmp_path / "target"
    with old.running():
        old.enable(target)
        [(table,)] = old.ask("SELECT pg_relation_filepath('pg_description')")
    with (old.folder / "postgres" / "cluster" / table).open("r+b") as file:
        file.seek(20_000)
        file.write(b"rust")
    with old.running():
        until(lambda: old.finding().level is Level.FAILED and "checksum" in old.finding().sentence)
        old.save(1)
        assert len(series_in(target)) == 2
        until(lambda: not list((target / series_in(target)[-1].name).glob("part-*")))
    assert new.restored(target) == [1]


@pytest.mark.long
def test_a_key_file_that_cannot_be_read_is_named_and_stops_nothing(old, new, monkeypatch):
    old.enable(old.target)
    read = LocalFiles.read

    def as_the_services_user(self, path):
        if path.suffix == ".bak":
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return read(self, path)

    monkeypatch.setattr(LocalFiles, "read", as_the_services_user)
    (old.config.pki_path / "some.key.bak").touch()
    old.save(1)
    assert "some.key.bak" in old.finding().sentence
    assert len(series_in(old.target)) == 1
    assert new.restored(old.target) == [1]


def install_keys(server):
    """Give a server real keys, and return them."""
    folder = KeyFolder(server.config.pki_path)
    initialise(folder, world=system_world())
    issue_gateway(folder, names=["gateway.test"], world=system_world())
    return folder


def trust(server, *keys):
    server.ask("DELETE FROM trust_keys")
    for key in keys:
        server.ask(
            "INSERT INTO trust_keys (purpose, key_sha256, public_der, companion_der, stage, changed_by) VALUES "
            f"('{key.purpose}', '{key.key_sha256}', '\\x{key.public_der.hex()}', '\\x{key.companion_der.hex()}', "
            f"'{key.stage}', 'tests')"
        )


def store_secret(server, folder):
    key_id = SecretKeyFile(folder).keys()[0].key_id
    server.ask(f"INSERT INTO secrets (name, sealed, key_id, updated_by) VALUES ('{key_id}', '', '{key_id}', 'tests')")


@pytest.mark.long
def test_lost_and_damaged_keys_stay_in_the_backup_but_one_that_was_taken_offline_does_not(new, tmp_path):
    old, target = Server(tmp_path / "old"), tmp_path / "target"
    folder = install_keys(old)
    with old.running():
        trust(old, *in_use(folder))
        store_secret(old, folder)
        old.enable(target)
        good = files_in(folder)
        for name in ("gateway.key", "gateway.pem", "join-signing.pem"):
            folder.remove(name)
        for name in ("node-ca.key", "secrets.key"):
            folder.write_file(name, bytes(len(good[name])))
        old.save(1)
        folder.remove("command-root.key")
        old.enable(target, "--keep-days", 5)
        old.save(2)
        lost = "gateway.key, gateway.pem, join-signing.pem, node-ca.key, secrets.key"
        assert old.finding().sentence.endswith(f"has lost {lost}")
    assert f"had lost {lost}, and an earlier copy" in " ".join(new.run("verify", target).stderr.split())
    assert f"had lost {lost}, and an earlier copy" in " ".join(new.run("restore", target).stderr.split())
    del good["command-root.key"]
    assert files_in(KeyFolder(new.config.pki_path)) == good | {"some.key": b"2"}


@pytest.mark.long
def test_a_key_counts_as_lost_across_a_restart_and_a_new_key_until_it_is_back_or_not_needed(new, tmp_path, monkeypatch):
    monkeypatch.setattr(connect._TIMELINES, "admit", lambda _: True)  # one process plays both servers
    server, target = Server(tmp_path / "server"), tmp_path / "target"
    folder, first, second = install_keys(server), new_key_file(), new_key_file()
    with server.running():
        folder.write_file("secrets.key", first)
        store_secret(server, folder)
        server.enable(target)
        server.save(1)
    folder.remove("secrets.key")
    with server.running():
        server.save(2)
        assert "has lost secrets.key" in server.finding().sentence
        folder.write_file("secrets.key", second)
        server.save(3)
        assert "has lost secrets.key" in server.finding().sentence
        assert "an earlier copy is used" in " ".join(new.run("restore", target).stderr.split())
        assert (new.config.pki_path / "secrets.key").read_bytes() == second + first
        folder.write_file("secrets.key", second + first)
        server.save(4)
        assert server.finding().level is Level.OK
        folder.write_file("secrets.key", second)
        until(lambda: server.finding().level is Level.FAILED)
        server.ask("DELETE FROM secrets")
        until(lambda: server.finding().level is Level.OK)


@pytest.mark.long
def test_a_verification_fails_if_no_upload_has_a_key_that_the_database_needs(old, new):
    old.ask("INSERT INTO secrets (name, sealed, key_id, updated_by) VALUES ('s', '', 'gone', 'tests')")
    old.enable(old.target)
    assert "lost secrets.key, and this backup has no copy" in new.refusal("verify", old.target)


@pytest.mark.long
def test_a_time_within_a_stop_has_the_keys_of_that_time_also_on_a_volume_of_their_own(new, tmp_path):
    server, target, volume = Server(tmp_path / "server"), tmp_path / "target", tmp_path / "volume"
    folder = install_keys(server)
    with server.running():
        trust(server, *in_use(folder), rotation_files.prepare(folder, Purpose.NODE_CA, world=system_world()))
        server.enable(target)
        server.save(1)
    good, during_ms = files_in(folder), now_ms() + 1
    until(lambda: now_ms() > during_ms + 50)
    folder.remove("serving-ca.key")
    folder.write_file("secrets.key", later := new_key_file())
    rotation_files.put_in_place(folder, Purpose.NODE_CA)
    with server.running():
        server.save(2)
    for path in (volume, new.folder):
        path.mkdir()
    (volume / "other.key").write_text("other")
    new.config.pki_path.symlink_to(volume)

    new.run("restore", target, "--until", time_text(during_ms), "--replace")

    assert files_in(KeyFolder(volume)) == good | {"secrets.key": good["secrets.key"] + later}
    assert [path.name for path in volume.glob(".before-*/*")] == ["other.key"]


@pytest.mark.long
def test_a_time_within_an_outage_has_the_keys_of_that_time(old, new, tmp_path):
    def await_marks():
        for _ in range(3):
            before = old.ask("SELECT contained FROM backup_lineage")
            until(lambda before=before: old.ask("SELECT contained FROM backup_lineage") != before)

    old.enable(old.target)
    old.save(1)
    old.target.rename(tmp_path / "unmounted")
    until(lambda: old.finding().level is Level.FAILED)
    during_ms = now_ms()
    await_marks()
    (old.config.pki_path / "some.key").write_text("2")
    await_marks()
    (tmp_path / "unmounted").rename(old.target)
    old.save(3)
    assert new.restored(old.target, "--until", time_text(during_ms)) == [1]


@pytest.mark.long
def test_another_target_replaces_one_that_hangs(old, new, tmp_path):
    old.enable(old.target)
    os.mkfifo(pipe := old.target / "heads" / f"{0:08}-{0:013}.json")
    with contextlib.ExitStack() as stack:

        def is_being_read():
            with contextlib.suppress(OSError):
                stack.callback(os.close, os.open(pipe, os.O_WRONLY | os.O_NONBLOCK))
                return True

        until(is_being_read)
        old.enable(tmp_path / "second")
        old.save(1)
    assert new.restored(tmp_path / "second") == [1]


@pytest.mark.long
def test_a_target_that_was_emptied_during_a_restart_is_reported(tmp_path):
    old, target = Server(tmp_path / "old"), tmp_path / "target"
    with old.running():
        old.enable(target)
    target.rename(tmp_path / "unmounted")
    target.mkdir()
    with old.running():
        old.save(1)
        assert "the target has lost" in old.finding().sentence


@pytest.mark.long
def test_an_interrupted_removal_leaves_no_fault(new, tmp_path, monkeypatch):
    old, target = Server(tmp_path / "old"), tmp_path / "target"
    folder, deleted = type(open_target(str(target))), []
    delete = folder.delete

    async def delete_a_few(self, file):
        deleted.append(file)
        await (delete(self, file) if len(deleted) < 6 else asyncio.Event().wait())

    with old.running():
        old.enable(target, "--keep-days", 1)
    with old.running():
        old.save(1)
    monkeypatch.setattr(writer, "DAY_MS", 0)
    monkeypatch.setattr(writer, "BASE_EVERY_S", 4)
    monkeypatch.setattr(folder, "delete", delete_a_few)
    with old.running():
        until(lambda: len(deleted) >= 6)
    assert json.loads(new.run("list", target, "--json").stdout)["faults"] == []
    old.run("status", "--verify")


@pytest.mark.long
def test_changes_that_never_reached_the_target_outlast_a_restore(tmp_path, monkeypatch):
    monkeypatch.setattr(connect._TIMELINES, "admit", lambda _: True)
    old, target = Server(tmp_path / "old"), tmp_path / "target"
    with old.running():
        old.enable(target)
        old.save(1)
    old.run("disable")
    with old.running():
        old.ask("INSERT INTO numbers VALUES (2)")
    assert old.restored(target, "--replace") == [1]
    [previous] = (old.folder / "postgres").glob("cluster.replaced-*")
    assert str(previous) in "".join(old.said.stderr.split())
    shutil.rmtree(previous.with_name("cluster"))
    previous.rename(previous.with_name("cluster"))
    with old.running():
        assert old.ask("SELECT n FROM numbers ORDER BY n") == [(1,), (2,)]


@pytest.mark.long
def test_a_restore_warns_that_the_old_configuration_looks_elsewhere_for_the_data(history, new):
    assert "its state_dir" in new.run("restore", history[0]).stderr


@pytest.mark.long
def test_a_drill_that_is_given_the_same_target_spoils_nothing(old, new, tmp_path, monkeypatch):
    monkeypatch.setattr(connect._TIMELINES, "admit", lambda _: True)  # one process plays both servers
    old.enable(old.target)
    old.save(1)
    new.run("restore", old.target)
    with new.running():
        new.enable(old.target)
        new.save(99)
        old.save(2)
    third, name = Server(tmp_path / "third"), json.loads(old.run("status", "--json", check=False).stdout)["server"]
    assert name in third.refusal("restore", old.target)
    assert third.restored(old.target, "--server", name) == [1, 2]


@pytest.mark.long
def test_both_sides_of_a_major_upgrade_can_be_restored(new, tmp_path, monkeypatch):
    old, target = Server(tmp_path / "old"), tmp_path / "target"
    with monkeypatch.context() as patch:
        patch.setattr(embedded_binaries, "installed", lambda: embedded_binaries.of_major("16"))
        with old.running():
            old.enable(target)
            before_ms = old.save(1)
    with old.running():
        old.save(2)
    assert new.restored(target) == [1, 2]
    assert new.restored(target, "--replace", "--until", time_text(before_ms)) == [1]


def test_bad_options_turn_nothing_on(new, tmp_path):
    assert "holds no installation" in new.refusal("enable", tmp_path / "target")
    new.config.pki_path.mkdir(parents=True)
    (login := tmp_path / "login").write_text("made:up\n")
    for says, *arguments in (
        ("would be lost with", new.folder / "backup"),
        ("write it as https://", "s3://bucket"),
        ("give --login-file", "http://127.0.0.1/bucket"),
        ("always encrypted", "http://127.0.0.1/bucket", "--login-file", login),
        ("has a typo", tmp_path / "target", "--recovery-key", "age1x"),
        ("give --interval 5 or more", tmp_path / "target", "--keep-days", 30, "--interval", 1),
        ("is empty", tmp_path / "target", "--recovery-key", ""),
        ("must stay offline", tmp_path / "target", "--recovery-key", pyrage.x25519.Identity.generate()),
    ):
        assert says in new.refusal("enable", *arguments)
    assert "is off" in new.refusal("status")
