"""Stores from end to end: the API, real daemons with the runtime `files`, and the real MinIO, Ceph, nginx and age."""

import asyncio
import base64
import os
import re
import shutil
import socket
import subprocess
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from unittest import mock

import botocore.auth
import pyrage
import pytest

from bettercompute.controllers.backup_deletions import BackupDeletionsController
from bettercompute.daemon.instances.backups import transfer
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.errors import Refused, Unavailable
from bettercompute.object_storage import Store, StoreKind
from bettercompute.services.backups import audits
from bettercompute.services.store_client import StoreClient
from tests import nginx_store
from tests.ceph_store import ceph_store
from tests.e2e.in_process import in_process_site  # noqa: F401 - a fixture
from tests.instances.backup_requests import back_up, ended
from tests.instances.hosting_site import GIB, hosting, until  # noqa: F401 - a fixture
from tests.minio_store import ACCESS_KEY, LOGIN, REGION, SECRET_KEY, minio_store
from tests.s3_proxy import Reply, error, s3_proxy

RECOVERY = pyrage.x25519.Identity.generate()
PUBLIC = str(RECOVERY.to_public())
LOOPBACK = LogsSettings(allow_http=True, allow_networks=("127.0.0.1/32",))


@pytest.fixture(scope="module", params=["minio", pytest.param("ceph", marks=pytest.mark.long)])
def service(request):
    return request.param


@pytest.fixture(scope="module")
def server(service, tmp_path_factory):
    with {"minio": minio_store, "ceph": ceph_store}[service](tmp_path_factory.mktemp(service)) as running:
        yield running


@pytest.fixture
def s3(server, tmp_path):
    return server.with_bucket(f"b{abs(hash(tmp_path))}")


@pytest.fixture
def proxy(s3):
    with s3_proxy(s3.server) as running:
        running.store_url = f"{running.url}/{s3.bucket}"
        yield running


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


async def test_a_wrong_key_region_bucket_or_clock_is_named(site, service, s3, proxy, monkeypatch):
    for login, changes, said in (
        (f"other:{SECRET_KEY}", {}, "does not know the access key"),
        (f"{ACCESS_KEY}:other-secret", {}, "refuses the signature"),
        ("just-one-word", {}, "set it to ACCESS_KEY:SECRET_KEY"),
        (LOGIN, {"region": "us-east-1"}, f"give --region {REGION}"),
        (LOGIN, {"url": f"{s3.server}/missing"}, "has no such bucket"),
        (LOGIN, {"url": s3.server}, "bucket"),
        (LOGIN, {"recovery_key": str(RECOVERY)}, "is the secret one"),
        (LOGIN, {"login": LOGIN}, "--login takes a reference"),
    ):
        if service == "ceph" and "region" in changes:
            continue  # it takes any
        await set_login(site, login)
        answer = await site.refused("POST", "stores", request(s3.url) | changes)
        assert (said in answer, SECRET_KEY in answer, str(RECOVERY) in answer) == (True, False, False), answer
    # Ceph's errors never name the time, so only its header Date shows a wrong clock.
    for minutes in (-30, 30) if service == "minio" else ():
        with monkeypatch.context() as patch:
            shift_signatures(patch, minutes)
            assert "set the clocks" in await site.refused("POST", "stores", request(s3.url))
    date = {"date": format_datetime(datetime.now(UTC) + timedelta(minutes=30), usegmt=True)}
    proxy.rule = lambda sent: replace(reply := proxy.forward(sent), headers=reply.headers | date)
    assert "set both clocks" in await site.refused("POST", "stores", request(proxy.store_url))
    assert ((await site.ask("GET", "stores"))["items"], s3.files()) == ([], {})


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
        ("client_max_body_size 32m;", "set `client_max_body_size 32m`"),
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


async def test_one_hosts_addresses_open_nothing_of_anothers(site, s3, monkeypatch):
    await set_login(site, LOGIN)
    await site.ask("POST", "stores", request(s3.url))
    for node_id in ("h1", "h2"):
        await add_host(site, node_id)
    theirs, own = await site.create("theirs", node_id="h1"), await site.create("own", node_id="h2")
    await back_up(site, theirs, name="theirs")
    foreign = (await site.ask("GET", "images/theirs"))["backup"]["backup_id"]
    before, refusals, granted, upload = s3.files(), [], [], transfer.Transfer.upload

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
    listing = f"{s3.url}?{get.partition('?')[2]}"
    tries = [("GET", get.replace(backup_id, foreign)), ("PUT", put.replace(backup_id, foreign)), ("GET", listing)]
    tries += [("DELETE", put), ("DELETE", get), ("PUT", get)]
    assert [s3.send(method, url, b"", condition)[0] for method, url in tries] == [403] * 6
    assert (s3.send("PUT", put, b"other", condition)[0], s3.send("PUT", put, b"other")[0] >= 400) == (412, True)
    assert before.items() <= s3.files().items()

    script = {"kind": "script.run", "nodes": ["h2"]}
    script["payload"] = {"script": "true", "variables": [{"name": "A", "value_ref": "secret://login"}]}
    assert "store" in await site.refused("POST", "commands", script)


@pytest.mark.long
async def test_backups_move_outlive_the_database_and_a_refusing_store_removes_nothing(site, s3):
    await set_login(site, LOGIN)
    await site.ask("POST", "stores", request(s3.url + "/folder"))
    for node_id in ("h1", "h2"):
        await add_host(site, node_id)
    web = await site.create("web", owner="acme", volumes=[GIB], node_id="h1")
    put_back = await site.copy_database()
    await back_up(site, web, name="first")
    await site.do(web, "restart", "running")
    await back_up(site, web, name="second")
    stored = s3.files()

    await set_login(site, f"{ACCESS_KEY}:other-secret")
    refused = await back_up(site, web, keep=1)
    assert (refused["reason"], "refuses the signature" in refused["message"]) == ("store-unauthorized", True)
    await set_login(site, LOGIN)
    assert (await site.ask("GET", "secrets/login"))["login_of"] == "offsite"
    assert "is the login of backup storage offsite" in await site.refused("DELETE", "secrets/login")
    assert "lacks backup" in await site.refused("PATCH", "stores/offsite", {"url": f"{s3.url}/elsewhere"})
    assert "holds backups (2)" in await site.refused("DELETE", "stores/offsite")

    await put_back(finish=True)
    sealed = (await site.ask("POST", "stores/offsite/scan"))["sealed_keys"]
    keys = {chain: pyrage.decrypt(key.encode(), [RECOVERY]).decode() for chain, key in sealed.items()}
    assert (await site.ask("POST", "stores/offsite/scan", {"keys": keys}))["adopted"] == ["first", "second"]
    assert s3.files() == stored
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
        return not s3.files()

    await until(is_empty)


def client_of(url):
    store = Store(name="offsite", url=url, kind=StoreKind.S3, region=REGION, conditional=True)
    return StoreClient(store, mock.AsyncMock(return_value=LOGIN.encode()))


async def instance_with_store(site, url, **changes):
    """Return an instance, and the warnings about its store."""
    await set_login(site, LOGIN)
    added = await site.ask("POST", "stores", request(url, **changes))
    await add_host(site, "h1")
    return await site.create("web", node_id="h1"), added["warnings"]


async def doctor(site):
    [found] = (await site.ask("GET", "doctor", check="store.buckets"))["checks"]
    return f"{found['level']}: {found['sentence']}"


def enable_versioning(bucket):
    bucket.configure("versioning", "VersioningConfiguration", "<Status>Enabled</Status>")


def set_rule(bucket, action):
    rule = f"<Rule><ID>a</ID><Filter><Prefix></Prefix></Filter><Status>Enabled</Status>{action}</Rule>"
    bucket.configure("lifecycle", "LifecycleConfiguration", rule)


async def test_changed_stalled_and_throttled_uploads_are_sent_again(site, s3, proxy):
    web, warnings = await instance_with_store(site, proxy.store_url)
    assert (warnings, (await doctor(site))[:3]) == ([], "ok:")
    sent = {}

    def rule(request):
        if request.method != "PUT":
            return None
        tries = sent.setdefault(request.path.partition("?")[0].removeprefix(f"/{s3.bucket}/"), [])
        tries.append(request.body)
        if len(tries) == 1:
            request.body = bytes([request.body[0] ^ 1]) + request.body[1:]
        return {2: error(400, "RequestTimeout"), 3: error(503, "SlowDown")}.get(len(tries))

    proxy.rule = rule
    with mock.patch.object(transfer, "_PAUSES_S", (0, 0, 0, 60)):
        assert (await back_up(site, web))["state"] == "succeeded"
    assert sorted((name.partition("/")[0], len(tries)) for name, tries in sent.items()) == [
        ("disks", 4),
        ("manifests", 4),
    ]
    assert {name: s3.ask("GET", name) for name in s3.files()} == {name: tries[0] for name, tries in sent.items()}


async def test_the_control_plane_repeats_a_request_a_few_times_and_only_after_a_transient_fault(s3, proxy):
    client, faults = client_of(proxy.store_url), []
    proxy.rule = lambda _: faults.pop() if faults else None
    for call, wanted in (
        (lambda: client.write("file", b"abc"), None),
        (lambda: client.length("file"), 3),
        (lambda: client.read("file", bytes_max=9), b"abc"),
        (lambda: client.manifests(after=""), ([], False)),
        (lambda: client.delete("file"), None),
    ):
        faults[:] = [Reply(0), error(400, "RequestTimeout"), error(503, "SlowDown")]
        assert (await call(), faults) == (wanted, [])
    assert not s3.files()
    for fault, raised, tries in ((error(503, "SlowDown"), Unavailable, 4), (error(403, "AccessDenied"), Refused, 1)):
        faults[:] = [fault] * 9
        with pytest.raises(raised):
            await client.length("file")
        assert 9 - len(faults) == tries


async def test_a_listing_goes_on_after_empty_pages(s3, proxy):
    client, ids = client_of(f"{proxy.store_url}/folder"), [f"{number:024x}" for number in range(5)]
    for backup_id in ids:
        await client.write(client.store.manifest_name(backup_id), b"{}")

    def hide_the_first_three(request):
        reply = proxy.forward(request)
        if any(f"{backup_id}.json</Key>".encode() in reply.body for backup_id in ids[:3]):
            reply.body = re.sub(rb"<Contents>.*</Contents>", b"", reply.body)
        return reply

    proxy.rule = hide_the_first_three
    assert await client.manifests(after="", page_keys=1) == ([ids[3]], True)
    assert await client.manifests(after=ids[3]) == ([ids[4]], False)
    for token in (b"", b"<NextContinuationToken>same</NextContinuationToken>"):
        page = b"<ListBucketResult><IsTruncated>true</IsTruncated>%b</ListBucketResult>" % token
        proxy.rule = lambda _, page=page: Reply(200, page)
        with pytest.raises(Refused, match="continuation tokens"):
            await client.manifests(after="")
    proxy.rule = lambda _: error(404, "NoSuchKey")
    with pytest.raises(Refused):
        await client.manifests(after="")


async def test_a_server_whose_name_looks_like_a_buckets_is_listed(s3, monkeypatch):
    resolve, name = socket.getaddrinfo, "eu.s3.example.invalid"
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *rest, **options: resolve("127.0.0.1", *rest, **options))
    monkeypatch.setenv("no_proxy", "*")
    client = client_of(s3.url.replace("127.0.0.1", name))
    await client.write(client.store.manifest_name("ab" * 12), b"{}")
    assert await client.manifests(after="") == (["ab" * 12], False)


@pytest.mark.long
async def test_the_trial_makes_the_requests_that_backups_make(site, s3, proxy):
    def ranges_with_200(request):
        reply = proxy.forward(request)
        return replace(reply, status=200) if reply.status == 206 else reply

    def ranges_without_length(request):
        reply = ranges_with_200(request)
        reply.headers.pop("content-range", None)
        return reply

    def no_tokens(request):
        return error(400, "InvalidArgument") if "continuation-token" in request.query else None

    def overloaded_for_strangers(request):
        return None if request.query else error(503, "SlowDown")

    def ignores_checksums(request):
        return Reply(200) if (reply := proxy.forward(request)).status == 400 and b"BadDigest" in reply.body else reply

    await set_login(site, LOGIN)
    for proxy.rule, said in (
        (ranges_without_length, "let it support `Range`"),
        (no_tokens, "InvalidArgument"),
        (overloaded_for_strangers, "SlowDown"),
    ):
        assert said in await site.refused("POST", "stores", request(proxy.store_url))
    proxy.rule = ignores_checksums
    web, [warning] = await instance_with_store(site, proxy.store_url)
    assert ("ignores Content-MD5" in warning, s3.files()) == (True, {})
    proxy.rule = ranges_with_200
    await site.ask("POST", "stores", request(proxy.store_url))
    assert (await back_up(site, web))["state"] == "succeeded"


async def test_versioning_and_lifecycle_rules_are_noticed(site, service, s3, proxy):
    web, _ = await instance_with_store(site, proxy.store_url)
    enable_versioning(s3)
    assert "removed backups keep their space forever" in await doctor(site)
    if service == "ceph":
        assert "so add --allow-overwrites" in await site.refused("POST", "stores", request(proxy.store_url))
    [warning] = (await site.ask("PATCH", "stores/offsite", {"allow_overwrites": True}))["warnings"]
    assert "expires only noncurrent versions" in warning
    set_rule(s3, "<NoncurrentVersionExpiration><NoncurrentDays>7</NoncurrentDays></NoncurrentVersionExpiration>")
    assert (await doctor(site)).startswith("ok:")

    await back_up(site, web)
    proxy.rule = lambda request: error(403, "AccessDenied") if {"versioning", "lifecycle"} & {*request.query} else None
    assert "has versioning" in await doctor(site)
    proxy.rule = lambda _: None
    set_rule(s3, "<Expiration><Days>30</Days></Expiration>")
    assert "deletes or archives current objects" in await doctor(site)


async def test_doctor_names_each_bucket_that_lacks_a_rule(site, service, server, monkeypatch):
    await set_login(site, LOGIN)
    for name in ("far", "near", "third"):
        enable_versioning(bucket := server.with_bucket(f"unruled-{name}"))
        with_overwrites = {"name": name, "allow_overwrites": service == "ceph"}
        await site.ask("POST", "stores", request(f"{bucket.server}/{bucket.bucket}", **with_overwrites))
    assert sorted(re.findall(r"of backup storage (\w+) has", await doctor(site))) == ["far", "near", "third"]
    monkeypatch.setattr("bettercompute.services.doctor.backups._NAMED_MAX", 2)
    assert (await doctor(site)).endswith("forever; and 1 more")


async def test_a_backup_that_was_removed_under_object_lock_comes_back_as_the_manual_says(
    site, service, server, tmp_path
):
    if shutil.which("rclone") is None:
        pytest.skip("rclone is not installed")
    bucket = server.with_bucket("locked", object_lock=True)
    retention = "<Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule>"
    bucket.configure(
        "object-lock", "ObjectLockConfiguration", f"<ObjectLockEnabled>Enabled</ObjectLockEnabled>{retention}"
    )

    async def is_empty():
        return not bucket.files()

    with s3_proxy(server.server) as proxy:
        # As AWS and B2 do.
        proxy.rule = lambda sent: (
            sent.method == "PUT" and "content-md5" not in sent.headers and error(400, "InvalidRequest")
        )
        web, [warning] = await instance_with_store(site, f"{proxy.url}/locked", allow_overwrites=service == "ceph")
        assert "has versioning" in warning
        await back_up(site, web, name="kept")
        before = datetime.now(UTC).isoformat()
        await site.ask("DELETE", "images/kept")
        await until(is_empty)

        async def is_forgotten():
            return not (await site.ask("GET", "stores/offsite"))["size_bytes"]

        await until(is_forgotten)
        command = re.search(r"(?m)^rclone copy .*", nginx_store.PAGE.read_text())[0]
        command = re.sub(r"\d{4}-[-\d:TZ]+", before, command).replace(":backups", ":locked")
        remote = {"TYPE": "s3", "PROVIDER": "Other", "ENDPOINT": server.server, "REGION": REGION}
        remote |= {"ACCESS_KEY_ID": ACCESS_KEY, "SECRET_ACCESS_KEY": SECRET_KEY}
        environment = {f"RCLONE_CONFIG_OFFSITE_{name}": value for name, value in remote.items()}
        environment |= {"PATH": os.environ["PATH"], "HOME": str(tmp_path)}
        await asyncio.to_thread(subprocess.run, ["sh", "-c", command], env=environment, check=True)

        sealed = (await site.ask("POST", "stores/offsite/scan"))["sealed_keys"]
        keys = {chain: pyrage.decrypt(key.encode(), [RECOVERY]).decode() for chain, key in sealed.items()}
        found = await site.ask("POST", "stores/offsite/scan", {"keys": keys})
        assert (found["adopted"], found["skipped"]) == (["kept"], {})
        clone = await site.create("clone", image="kept", node_id="h1")
        assert (site.folder(clone) / "root.data").read_text().count("boot") == 2


async def test_an_audit_of_a_bucket_lists_the_parts_and_asks_singly_only_from_one_that_is_not_listed(s3, monkeypatch):
    store = Store(name="offsite", kind=StoreKind.S3, url=f"{s3.url}/folder", region=REGION)
    client = StoreClient(store, mock.AsyncMock(return_value=LOGIN.encode()))
    wanted = {store.part_name("a" * 24, 1, part): 1 + part for part in range(5)}
    for name, length in {**wanted, store.part_name("a" * 24, 10, 0): 9}.items():
        await client.write(name, bytes(length))
    monkeypatch.setattr(client, "length", mock.AsyncMock(wraps=client.length))

    async def lengths(first):
        found = await audits._next_lengths(client, dict(list(wanted.items())[first:]), asyncio.Semaphore())
        return list(found.values())

    assert await lengths(1) == [2, 3, 4, 5]
    await client.delete(list(wanted)[2])
    assert (await lengths(0), client.length.call_count) == ([1, 2], 0)
    assert await lengths(2) == [None, 4, 5]
