"""Stores from end to end: the API, real daemons with the runtime `files`, and the real MinIO, nginx and age."""

import base64
import shutil
from dataclasses import replace
from datetime import timedelta

import botocore.auth
import pyrage
import pytest

from bettercompute.controllers.backup_deletions import BackupDeletionsController
from bettercompute.daemon.instances.backups import transfer
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.log_sources import LogsSettings
from tests import nginx_store
from tests.e2e.in_process import in_process_site  # noqa: F401 - a fixture
from tests.instances.hosting_site import GIB, hosting, until  # noqa: F401 - a fixture
from tests.instances.test_backups import back_up, ended
from tests.minio_store import ACCESS_KEY, LOGIN, REGION, SECRET_KEY, minio_store

RECOVERY = pyrage.x25519.Identity.generate()
PUBLIC = str(RECOVERY.to_public())
LOOPBACK = LogsSettings(allow_http=True, allow_networks=("127.0.0.1/32",))


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with minio_store(tmp_path_factory.mktemp("minio")) as running:
        yield running


@pytest.fixture
def minio(server, tmp_path):
    return server.with_bucket(f"b{abs(hash(tmp_path))}")


@pytest.fixture
def site(hosting, monkeypatch):  # noqa: F811
    if shutil.which("age") is None:
        pytest.skip("age is not installed")
    monkeypatch.setattr(BackupDeletionsController, "interval_ms", 200)
    return hosting


async def set_login(site, login):
    await site.ask("PUT", "secrets/login", {"value": base64.b64encode(login.encode()).decode()})


def request(url, kind="s3", **changes):
    return {"name": "offsite", "kind": kind, "url": url, "login": "secret://login", "recovery_key": PUBLIC} | {
        "region": REGION,
        **changes,
    }


async def add_host(site, node_id):
    node = await site.add_host(node_id, enable=False)
    await node.stop()
    node.config = replace(node.config, logs=LOOPBACK)
    node.start()
    await site.enable(node_id)


def shift_signatures(monkeypatch, minutes):
    now = botocore.auth.get_current_datetime
    monkeypatch.setattr(botocore.auth, "get_current_datetime", lambda: now() + timedelta(minutes=minutes))


async def test_a_wrong_key_region_bucket_or_clock_is_named(site, minio, monkeypatch):
    for login, changes, said in (
        (f"other:{SECRET_KEY}", {}, "does not know the access key"),
        (f"{ACCESS_KEY}:other-secret", {}, "refuses the signature"),
        ("just-one-word", {}, "set it to ACCESS_KEY:SECRET_KEY"),
        (LOGIN, {"region": "us-east-1"}, f"give --region {REGION}"),
        (LOGIN, {"url": f"{minio.server}/missing"}, "has no such bucket"),
        (LOGIN, {"url": minio.server}, "bucket"),
        (LOGIN, {"recovery_key": str(RECOVERY)}, "is the secret one"),
        (LOGIN, {"login": LOGIN}, "--login takes a reference"),
    ):
        await set_login(site, login)
        answer = await site.refused("POST", "stores", request(minio.url) | changes)
        assert (said in answer, SECRET_KEY in answer, str(RECOVERY) in answer) == (True, False, False), answer
    for minutes in (-30, 30):
        with monkeypatch.context() as patch:
            shift_signatures(patch, minutes)
            assert "set the clocks" in await site.refused("POST", "stores", request(minio.url))
    assert ((await site.ask("GET", "stores"))["items"], minio.files()) == ([], {})


async def test_a_full_store_is_named(site, tmp_path):
    small = ("unshare", "-rm", "sh", "-c", 'mount -t tmpfs -o size=1M none "$0" && exec "$@"', tmp_path / "minio/data")
    with minio_store(tmp_path / "minio", launcher=small) as full:
        await set_login(site, LOGIN)
        assert " is full" in await site.refused("POST", "stores", request(full.url))


@pytest.mark.parametrize(
    ("removed", "said"),
    [
        ("if ($existing = PUT) { return 412; }", "ignores conditional writes"),
        ("if ($secure_link != 1) { return 403; }", "gives its files to anybody"),
        ("client_max_body_size 0;", "set `client_max_body_size 0`"),
    ],
)
async def test_a_store_that_would_not_protect_its_files_is_refused(site, tmp_path, removed, said):
    with nginx_store.of_the_manual(
        tmp_path / "nginx", signed=True, edit=lambda text: text.replace(removed, "")
    ) as nginx:
        await set_login(site, nginx_store.LINK_KEY)
        assert said in await site.refused("POST", "stores", request(nginx.url, "signed-http"))
        assert not nginx.files()
        if "412" in removed:
            await site.ask("POST", "stores", request(nginx.url, "signed-http", allow_overwrites=True))


async def test_one_hosts_addresses_open_nothing_of_anothers(site, minio, monkeypatch):
    await set_login(site, LOGIN)
    await site.ask("POST", "stores", request(minio.url))
    for node_id in ("h1", "h2"):
        await add_host(site, node_id)
    theirs, own = await site.create("theirs", node_id="h1"), await site.create("own", node_id="h2")
    await back_up(site, theirs, name="theirs")
    foreign = (await site.ask("GET", "images/theirs"))["backup"]["backup_id"]
    before, refusals, granted, upload = minio.files(), [], [], transfer.Transfer.upload

    async def curious(self, manifest, file, source):
        await upload(self, manifest, file, source)
        granted.append((manifest.order.backup_id, await self._access(f"{manifest.order.backup_id}/0/0")))
        for path in (
            *(f"{foreign}/{what}" for what in ("chain", "recipient", "0/0")),
            f"{manifest.order.backup_id}/chain",
        ):
            with pytest.raises(InstanceFailed) as refusal:
                await self._access(path)
            refusals.append(refusal.value.reason)

    monkeypatch.setattr(transfer.Transfer, "upload", curious)
    assert (await back_up(site, own))["state"] == "succeeded"
    assert refusals == ["secret-not-bound"] * 4
    [(backup_id, access)] = granted
    assert (access.identity, access.authorization, SECRET_KEY in str(access)) == ("", b"", False)
    put, get, condition = access.put_urls[0], access.get_urls[0], {"if-none-match": "*"}
    listing = f"{minio.url}?{get.partition('?')[2]}"
    tries = [("GET", get.replace(backup_id, foreign)), ("PUT", put.replace(backup_id, foreign)), ("GET", listing)]
    tries += [("DELETE", put), ("DELETE", get), ("PUT", get)]
    assert [minio.send(method, url, b"", condition)[0] for method, url in tries] == [403] * 6
    assert (minio.send("PUT", put, b"other", condition)[0], minio.send("PUT", put, b"other")[0] >= 400) == (412, True)
    assert before.items() <= minio.files().items()

    script = {"kind": "script.run", "nodes": ["h2"]}
    script["payload"] = {"script": "true", "variables": [{"name": "A", "value_ref": "secret://login"}]}
    assert "store" in await site.refused("POST", "commands", script)


async def test_backups_move_outlive_the_database_and_a_refusing_store_removes_nothing(site, minio):
    await set_login(site, LOGIN)
    await site.ask("POST", "stores", request(minio.url + "/folder"))
    for node_id in ("h1", "h2"):
        await add_host(site, node_id)
    web = await site.create("web", owner="acme", volumes=[GIB], node_id="h1")
    put_back = await site.copy_database()
    await back_up(site, web, name="first")
    await site.do(web, "restart", "running")
    await back_up(site, web, name="second")
    stored = minio.files()

    await set_login(site, f"{ACCESS_KEY}:other-secret")
    refused = await back_up(site, web, keep=1)
    assert (refused["reason"], "refuses the signature" in refused["message"]) == ("store-unauthorized", True)
    await set_login(site, LOGIN)
    assert "is the login of store offsite" in await site.refused("DELETE", "secrets/login")
    assert "lacks backup" in await site.refused("PATCH", "stores/offsite", {"url": f"{minio.url}/elsewhere"})
    assert "holds backups (2)" in await site.refused("DELETE", "stores/offsite")

    await put_back(finish=True)
    sealed = (await site.ask("POST", "stores/offsite/scan"))["sealed_keys"]
    keys = {chain: pyrage.decrypt(key.encode(), [RECOVERY]).decode() for chain, key in sealed.items()}
    assert (await site.ask("POST", "stores/offsite/scan", {"keys": keys}))["adopted"] == ["first", "second"]
    assert minio.files() == stored
    second = await site.ask("GET", "images/second")
    assert (second["owner"], second["backup"]["incremental"], second["backup"]["encrypted"]) == ("acme", True, True)
    for node_id in ("h1", "h2"):
        await site.host_is(node_id, "")
    clone = await site.create("clone", owner="acme", image="second", node_id="h2")
    assert (site.folder(clone) / "root.data").read_text().count("boot") == 3

    moved = await ended(site, (await site.ask("POST", "instances/clone/move", {"node_id": "h1"}))["workflow"])
    assert moved["state"] == "succeeded"
    for name in ("first", "second"):
        await site.ask("DELETE", f"images/{name}")

    async def is_empty():
        return not minio.files()

    await until(is_empty)
