"""Each kind of key, at each stage of its folder and of its database, with each file lost or damaged.

The server works or doctor names the file, and no stage of the command takes a key in use out of the folder.
"""

import contextlib
import re
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from bettercompute.cli.rotation import StageName, run_stage
from bettercompute.errors import BetterComputeError, Refused
from bettercompute.pki import certificates, keyfiles, rotation
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.pki.rotation import Dependents, KeyStage, Purpose
from bettercompute.server.certificate_renewal import renew
from bettercompute.server.host_checks import make_unusable_key_finder
from bettercompute.server.key_validation import KeyRequirements, find_faulty_files
from bettercompute.server.keys import _worker_signers, worker_signing
from bettercompute.services import rotation_files
from bettercompute.services.keys import load_service_keys
from bettercompute.services.pki_setup import initialise, issue_gateway
from bettercompute.services.rotation import RotationService, _parse_new_key
from bettercompute.system import system_world
from tests.unit.pki.crash_disk import CrashDisk, PowerLossError
from tests.unit.server.key_folders import files_in, in_use

WORLD = system_world()
FIRST, PREPARED, SWITCHED, RETIRED = range(4)


class Site:
    """A key folder, and an API with the real rules whose database is `keys`."""

    def __init__(self, path, purpose):
        self.folder, self.purpose = KeyFolder(path), purpose
        initialise(self.folder, world=WORLD)
        issue_gateway(self.folder, names=["gateway.test"], world=WORLD)
        self.keys = in_use(self.folder)
        self.doctor = make_unusable_key_finder(path, signs=True)
        self.stages = [(files_in(self.folder), self.keys)]
        for stage in StageName:
            self.run(stage)
            if (purpose, stage) == (Purpose.SERVING_CA, StageName.SWITCH):
                issue_gateway(self.folder, names=["gateway.test"], world=WORLD)
            self.stages.append((files_in(self.folder), self.keys))

    def reset(self, *, folder, database, changes=None):
        wanted, self.keys = self.stages[folder][0] | (changes or {}), self.stages[database][1]
        present = files_in(self.folder)
        for name in present.keys() | wanted.keys():
            if wanted.get(name) is None:
                self.folder.path(name).unlink(missing_ok=True)
            elif wanted[name] != present.get(name):
                self.folder.path(name).write_bytes(wanted[name])

    def run(self, *stages):
        for stage in stages:
            run_stage(self, self.folder, self.purpose, StageName(stage))

    def get(self, _):
        keys = [key for key in self.keys if key.purpose is self.purpose]
        return {"keys": [{"purpose": key.purpose, "key_sha256": key.key_sha256, "stage": key.stage} for key in keys]}

    def post(self, path, body):
        held = load_service_keys(self.folder)
        if path.endswith("prepare"):
            public, companion = (bytes.fromhex(body[name]) for name in ("public_der", "companion_der"))
            new = _parse_new_key(self.purpose, public, companion, now_ms=WORLD.clock.now_ms())
            self.keys = rotation.prepare(self.keys, new)
        elif path.endswith("switch"):
            signing = worker_signing(self.folder, world=WORLD) if self.purpose is Purpose.COMMAND_ROOT else None
            service = RotationService(None, keys=lambda: held, installation=None, signing=signing, world=WORLD)
            service._require_private_key(self.purpose, body["key_sha256"])
            service._require_join_encryption_key(self.keys, body["key_sha256"])
            self.keys = rotation.switch(self.keys, self.purpose, key_sha256=body["key_sha256"], dependents=Dependents())
        else:
            self.keys = rotation.retire(self.keys, self.purpose, dependents=Dependents(now_ms=2**42))
        return self.get(path)

    def works(self):
        """Return whether the loaders of a process find all that it signs and decrypts with."""
        try:
            load_service_keys(self.folder).in_use(self.keys)
            if self.purpose is Purpose.COMMAND_ROOT:
                worker_signing(self.folder, world=WORLD).held(self.current())
        except BetterComputeError:
            return False
        return True

    def current(self):
        return rotation.trusted(self.keys, self.purpose)[0].key_sha256

    def held(self):
        """Return the halves of keys that a process would find."""
        names = rotation_files.NAMES[self.purpose]
        files = {name: data for name, data in files_in(self.folder).items() if name.startswith(names)}
        return {(name[-4:], keyfiles.key_sha256_of(name, data)) for name, data in files.items() if "aside" not in name}


@pytest.fixture(autouse=True)
def _no_fsync(monkeypatch):
    monkeypatch.setattr("os.fsync", lambda _: None)


@pytest.fixture(params=Purpose, ids=str)
def site(request, tmp_path, _no_fsync):
    return Site(tmp_path / "pki", request.param)


def check_every_accident(site, *, folder, database):
    names = [name for name in site.stages[folder][0] if name.startswith(rotation_files.NAMES[site.purpose])]
    for changes in ({}, *({name: data} for name in names for data in (None, b"damaged"))):
        site.reset(folder=folder, database=database, changes=changes)
        worked, held = site.works(), site.held()
        assert worked or site.doctor(site.keys), changes
        assert worked or find_faulty_files(
            files_in(site.folder), KeyRequirements(trusted=site.keys, files=["worker.key"])
        ), changes
        assert changes or folder != database or (worked and not site.doctor(site.keys))
        for stage in StageName:
            site.reset(folder=folder, database=database, changes=changes)
            with contextlib.suppress(BetterComputeError):
                site.run(stage)
            used = {key.key_sha256 for key in site.keys if key.stage in {KeyStage.CURRENT, KeyStage.PREVIOUS}}
            assert {half for half in held if half[1] in used} <= site.held(), (changes, stage)
            assert site.works() or not worked, (changes, stage)


def test_every_accident_after_a_forgotten_switch(site):
    check_every_accident(site, folder=SWITCHED, database=FIRST)


@pytest.mark.long
@pytest.mark.parametrize("folder", range(4))
def test_every_accident_at_every_stage(site, folder):
    for database in range(4):
        check_every_accident(site, folder=folder, database=database)


@pytest.mark.parametrize("database", [FIRST, PREPARED])
def test_a_forgotten_rotation_is_repeated_with_the_same_key(site, database):
    site.reset(folder=SWITCHED, database=database)
    with pytest.raises(Refused, match="repeat the rotation" if database == FIRST else "--stage switch"):
        site.run("retire")
    site.run("prepare", "prepare", "switch")
    assert (files_in(site.folder), site.keys) == site.stages[SWITCHED]


def test_a_forgotten_switch_is_taken_back_across_a_power_loss(site):
    files, _ = site.stages[SWITCHED]
    stages = {key.key_sha256: key.stage for key in site.stages[FIRST][1]}
    start = CrashDisk()
    for name, data in files.items():
        KeyFolder(site.folder.folder, disk=start).write_file(name, data)
    for step in range(100):
        disk = start.after_crash(lambda _: True)
        disk.stop_before = step
        with contextlib.suppress(PowerLossError):
            folder = KeyFolder(site.folder.folder, disk=disk)
            rotation_files.rename_to_match_database(folder, site.purpose, stages, before=rotation.RotationStep.PREPARE)
            return
        folder = KeyFolder(site.folder.folder, disk=disk.after_crash(lambda _: False))
        load_service_keys(folder).in_use(site.stages[FIRST][1])
        rotation_files.rename_to_match_database(folder, site.purpose, stages, before=rotation.RotationStep.PREPARE)
        prepared = {name: data for name, data in site.stages[PREPARED][0].items() if not name.startswith("gateway")}
        assert {name: folder.read_file(name) for name in prepared} == prepared
    pytest.fail("it never ended")


def test_a_refused_prepare_changes_no_file(site):
    for folder, database, why in ((SWITCHED, SWITCHED, "is not finished"), (RETIRED, FIRST, "does not know")):
        site.reset(folder=folder, database=database)
        with pytest.raises(Refused, match=why):
            site.run("prepare")
        assert files_in(site.folder) == site.stages[folder][0]


def test_the_ca_of_the_gateway_is_prepared_again_even_if_its_key_is_offline(tmp_path):
    site = Site(tmp_path / "pki", Purpose.SERVING_CA)
    site.reset(folder=SWITCHED, database=FIRST, changes={"serving-ca.key": None})
    site.run("prepare", "prepare")
    assert site.keys == site.stages[PREPARED][1]


@pytest.mark.parametrize("purpose", [Purpose.COMMAND_ROOT, Purpose.SERVING_CA], ids=str)
def test_a_new_root_key_may_go_offline_before_the_switch(tmp_path, purpose):
    site = Site(tmp_path / "pki", purpose)
    site.reset(folder=PREPARED, database=PREPARED, changes={f"{purpose}-next.key": None})
    site.run("switch")
    files = files_in(site.folder)
    assert (f"{purpose}.key" in files, find_faulty_files(files, KeyRequirements(trusted=site.keys))) == (False, set())
    assert files[f"{purpose}-previous.key"] == site.stages[FIRST][0][f"{purpose}.key"]


def test_prepare_replaces_both_join_keys_if_one_is_lost(tmp_path):
    site = Site(tmp_path / "pki", Purpose.JOIN_SIGNING)
    site.reset(folder=PREPARED, database=PREPARED, changes={"join-encryption-next.key": None})
    site.run("prepare", "switch")
    assert (site.works(), site.doctor(site.keys)) == (True, [])


def copy_files(source, target, *patterns):
    for pattern in patterns:
        for path in source.folder.glob(pattern):
            shutil.copy(path, target.folder)


def files_to_copy(role):
    """Return the patterns in a role's row of the manual."""
    page = (Path(__file__).parents[3] / "docs/operate/rotation.md").read_text()
    return re.search(rf"\| server with {role} \| Copy `(.+?)` and `(.+?)`", page).groups()


def test_other_servers_keep_their_keys_through_two_rotations_by_the_manual(site, tmp_path):
    other, worker = KeyFolder(shutil.copytree(site.folder.folder, tmp_path / "other")), KeyFolder(tmp_path / "worker")
    worker.folder.mkdir(mode=0o700)
    copy_files(site.folder, worker, "worker.*", "command-root.pem")
    for stage in (*StageName, *StageName):
        site.run(stage)
        copy_files(site.folder, worker, *files_to_copy("only a worker"))
        if stage is StageName.PREPARE:
            copy_files(site.folder, other, *files_to_copy("the API"))
        else:
            run_stage(site, other, site.purpose, stage)
        load_service_keys(other).in_use(site.keys)
        for folder in (other, worker):
            worker_signing(folder, world=WORLD).held(rotation.trusted(site.keys, Purpose.COMMAND_ROOT)[0].key_sha256)
        assert files_in(other) == files_in(site.folder)
    renewed = renew(other, world=WORLD, force=True)
    assert {"gateway", "worker"} <= renewed.keys()
    assert not [outcome for outcome in renewed.values() if isinstance(outcome, Refused)]


def test_a_worker_signs_with_its_renewed_certificate_although_a_rotation_has_left_the_old_one(tmp_path):
    folder = KeyFolder(tmp_path / "pki")
    initialise(folder, world=WORLD)
    for extension in ("key", "pem"):
        shutil.copy(folder.path(f"worker.{extension}"), folder.path(f"worker-next.{extension}"))
    later_ms = WORLD.clock.now_ms() + 300 * 86_400_000
    later = replace(WORLD, clock=SimpleNamespace(now_ms=lambda: later_ms))
    renewed = renew(folder, world=later, force=True)["worker"]
    [(_, until_ms)] = _worker_signers(folder, now_ms=later_ms).values()
    assert until_ms == certificates.not_after_ms(renewed) > certificates.not_after_ms(folder.certificate("worker-next"))
