"""Continuous backups of earlier formats restore. These tests know only the command line and the API."""

import json
import platform
import tarfile

import pyrage
import pytest

from tests.archives import extract
from tests.e2e.earlier_stacks import earlier
from tests.released import continuous_samples
from tests.released.continuous_samples import COMMITS, CUSTOMERS, Server, authority_of, back_up

__all__ = ["earlier"]  # fixtures

FORMAT_2 = "2477ebab"


@pytest.fixture(params=COMMITS)
def kept(request, tmp_path):
    """Unpack a sample into `target`, and return what its operator has kept."""
    if platform.machine() != "x86_64":
        pytest.skip("a base backup restores only on the architecture that wrote it")
    with tarfile.open(continuous_samples.FOLDER / f"{request.param}.tar.xz") as files:
        extract(files, tmp_path)
    return json.loads((tmp_path / "kept.json").read_bytes())


def files_in(target):
    return {path: path.stat().st_mtime_ns for path in target.rglob("*")}


def restored_customers(folder, kept, *options):
    """Restore the target beside `folder` into it, and ask the new server with the old token."""
    server = Server(folder, token=kept["token"])
    server.continuous("restore", folder.with_name("target"), "--signer", kept["signer"], *options)
    assert authority_of(server) == kept["authority"] != {}
    with server.serving():
        return server.customers()


def test_a_sample_restores_to_its_end(kept, tmp_path):
    before = files_in(tmp_path / "target")
    assert restored_customers(tmp_path / "new", kept) == CUSTOMERS
    assert files_in(tmp_path / "target") == before


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 2])
def test_a_sample_restores_to_a_time(kept, tmp_path, count):
    assert restored_customers(tmp_path / "new", kept, "--until", kept["times"][count - 1]) == CUSTOMERS[:count]


@pytest.mark.long
@pytest.mark.parametrize("kept", [FORMAT_2], indirect=True)
def test_a_series_of_format_2_restores_from_the_base_backup_that_it_inherits(kept, tmp_path):
    max(tmp_path.glob("target/*/*/part-*")).unlink()
    assert restored_customers(tmp_path / "new", kept) == CUSTOMERS


@pytest.mark.parametrize("kept", [FORMAT_2], indirect=True)
def test_signatures_and_heads_of_format_2_are_checked(kept, tmp_path):
    def refusal(signer):
        done = server.continuous("restore", tmp_path / "target", "--signer", signer, check=False)
        assert done.returncode != 0
        assert not authority_of(server)
        return " ".join(done.stderr.split())

    server = Server(tmp_path / "new")
    assert "signer" in refusal(kept["signer"][::-1])
    max(tmp_path.glob("target/*/*/log-*")).unlink()  # only the head knows of the last piece
    assert "missing" in refusal(kept["signer"])


@pytest.mark.long
@pytest.mark.parametrize("earlier", COMMITS, indirect=True)
def test_an_upgraded_server_goes_on_in_the_same_encrypted_target(earlier, tmp_path):
    key, key_file = pyrage.x25519.Identity.generate(), tmp_path / "recovery.key"
    key_file.write_text(f"{key}\n")
    old = Server(tmp_path / "old", source=earlier.source)
    kept = back_up(old, tmp_path / "target", "--recovery-key", key.to_public()) | {"authority": authority_of(old)}
    assert restored_customers(tmp_path / "before", kept, "--recovery-key", key_file) == CUSTOMERS[:2]

    with Server(old.folder, token=old.token).serving() as upgraded:
        upgraded.await_saved(upgraded.add_customer(CUSTOMERS[2]))
        signer = json.loads(upgraded.continuous("status", "--verify").stdout)["signer"]
    assert kept["signer"] in {signer, "any"}
    assert restored_customers(tmp_path / "after", kept | {"signer": signer}, "--recovery-key", key_file) == CUSTOMERS
    until_first = ("--recovery-key", key_file, "--until", kept["times"][0])
    assert restored_customers(tmp_path / "back", kept, *until_first) == CUSTOMERS[:1]
