"""Releases over the API and from the command line."""

import json
import random

import pytest

from bettercompute.errors import Refused
from bettercompute.pki import certificates, keyfiles
from bettercompute.rollouts import release_file
from bettercompute.rollouts.release_file import read_release
from bettercompute.services import releases as services
from bettercompute.store import releases
from tests.e2e.releases import make_release, sign

KEY = certificates.generate_key()
RELEASE = make_release("9.0.0", KEY)


async def upload(client, release):
    return await client.post("/v1/releases", params={"signature": release.signature.hex()}, content=release.data)


async def test_a_release_is_signed_added_listed_and_removed(bettercompute, database, tmp_path):
    key, archive = tmp_path / "release.key", tmp_path / "bcd.tar.gz"
    archive.write_bytes(RELEASE.data)
    assert (await bettercompute("releases", "keygen", "--out", str(key))).exit_code == 0
    assert "never replaced" in (await bettercompute("releases", "keygen", "--out", str(key))).stderr
    mistaken = await bettercompute("releases", "add", str(key), "--key", str(key), token="secret-admin")
    assert f"{key} is not a release" in mistaken.stderr  # by its name: it has not left this machine
    added = await bettercompute("releases", "add", str(archive), "--key", str(key), token="secret-admin")
    assert added.exit_code == 0, added.output
    [stored] = await releases.list_all(database)
    assert stored.signature == sign(RELEASE.data, keyfiles.key_from_pem(key.read_bytes(), name="key")).signature
    assert "9.0.0" in (await bettercompute("releases", "list", token="secret-viewer")).stdout
    assert json.loads((await bettercompute("releases", "list", "--json")).stdout)["sha256"] == RELEASE.sha256.hex()
    assert "only 9.0.0" in (await bettercompute("releases", "remove", "9.0.1", token="secret-admin")).stderr
    assert (await bettercompute("releases", "remove", "9.0.0", token="secret-admin")).exit_code == 0
    assert await releases.piece(database, sha256=RELEASE.sha256, number=0) is None
    acts = await database.query("SELECT action FROM audit_log WHERE target = 'release/9.0.0' ORDER BY id")
    assert [act["action"] for act in acts] == ["release.add", "release.remove"]


async def test_one_version_is_read(clients):
    assert (await clients["viewer"].get("/v1/releases/9.0.0")).status_code == 404
    added = (await upload(clients["admin"], RELEASE)).json()
    assert (await clients["viewer"].get("/v1/releases/9.0.0")).json()["items"] == [added]


async def test_only_admins_change_releases(clients):
    assert (await upload(clients["operator"], RELEASE)).status_code == 403
    assert (await clients["operator"].delete("/v1/releases/9.0.0")).status_code == 403


async def test_a_version_keeps_its_file_and_takes_a_new_signature(clients, database, monkeypatch):
    monkeypatch.setattr(services, "RELEASES_MAX", 2)
    admin, signed_again = clients["admin"], sign(RELEASE.data, certificates.generate_key())
    for release in (RELEASE, make_release("10.0.0", KEY), signed_again):
        assert (await upload(admin, release)).status_code == 201
    assert "already stored as 9.0.0" in (await upload(admin, make_release("9.0.0", KEY, script="true"))).text
    assert "which is the limit" in (await upload(admin, make_release("11.0.0", KEY))).text
    newer, older = await services.newest_first(database)
    assert (newer.version, older.signature) == ("10.0.0", signed_again.signature)


async def test_what_is_no_release_is_refused(clients, monkeypatch):
    monkeypatch.setattr(release_file, "UNPACKED_BYTES_MAX", 100_000)
    for why, release in {
        "not a complete .tar.gz": sign(RELEASE.data[:-4], KEY),
        "is not a version": make_release("../9", KEY),
        "is not a platform": make_release("9.0.0", KEY, platform="linux-\0"),
        "unpacks to more": make_release("9.0.0", KEY, script="#" * 100_000),
    }.items():
        answer = await upload(clients["admin"], release)
        assert (answer.status_code, why in answer.text) == (400, True), answer.text
    assert (await clients["admin"].post("/v1/releases?signature=xy", content=RELEASE.data)).status_code == 400


def test_an_archive_that_is_cut_or_altered_is_refused():
    dice, data = random.Random(1), RELEASE.data
    for length in range(len(data)):
        for damaged in (data[:length], data[:length] + dice.randbytes(16) + data[length:]):
            with pytest.raises(Refused):
                read_release(damaged, name="the file")
