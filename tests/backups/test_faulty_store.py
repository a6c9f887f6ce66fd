"""A store that takes files and does not give them back, as hosts, the control plane and `doctor` see it."""

import asyncio
import base64
import hashlib
import io
import random
from dataclasses import dataclass, field
from types import SimpleNamespace
from unittest import mock

import pytest
from starlette.applications import Starlette
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from bettercompute.controllers.backup_checks import BackupChecksController
from bettercompute.daemon.instances.backups import transfer
from bettercompute.daemon.instances.backups.store import HttpStore
from bettercompute.daemon.instances.ports import Copy, Destination
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.errors import Refused, Unavailable
from bettercompute.object_storage import Store
from bettercompute.protocol import messages
from bettercompute.server.http import HttpServer, listen
from bettercompute.services.backups.store_checks import check_store
from bettercompute.services.store_client import StoreClient
from tests.e2e.in_process import WORLD, in_process_site  # noqa: F401 - a fixture
from tests.instances.backup_requests import back_up, set_secret, use_store
from tests.instances.hosting_site import GIB, hosting  # noqa: F401 - a fixture
from tests.instances.made_up_hosts import CLAIMED

SETTINGS = LogsSettings(allow_http=True, allow_networks=("127.0.0.1/32",))
HOST = HttpStore(lambda: SETTINGS)
# Its last piece is shorter than what is read back.
DISK = random.Random(0).randbytes((1 << 20) + 100)


@dataclass
class FaultyStore:
    url: str = ""
    files: dict = field(default_factory=dict)
    keeps: object = bytes
    """What becomes of an upload. None: nothing."""
    statuses: dict = field(default_factory=dict)
    """The answer to every request of a method."""
    ranges: bool = True
    redirects: bool = False
    failing_reads: int = 0
    uploads: int = 0

    async def answer(self, request):
        name, body = request.path_params["name"], await request.body()
        if status := self.statuses.get(request.method):
            return Response(status_code=status)
        if request.method == "GET" and self.failing_reads:
            self.failing_reads -= 1
            return Response(status_code=503)
        if request.method == "PUT":
            self.uploads += 1
            # As a gateway to a bucket with Object Lock.
            md5 = hashlib.md5(body, usedforsecurity=False).digest()
            if request.headers.get("content-md5") != base64.b64encode(md5).decode():
                return Response(status_code=400)
            if self.keeps:
                self.files[name] = self.keeps(body)
            return Response(status_code=201)
        if name not in self.files:
            return Response(status_code=404)
        if request.method == "DELETE":
            del self.files[name]
            return Response(status_code=204)
        if self.redirects and not request.url.query:
            return RedirectResponse(f"{name}?signed")
        content = self.files[name]
        if not (self.ranges and "range" in request.headers):
            return Response(content)
        first, last = (int(end or len(content) - 1) for end in request.headers["range"][6:].split("-"))
        return Response(content[first : last + 1], 206, {"content-range": f"bytes {first}-{last}/{len(content)}"})


@pytest.fixture
async def store(monkeypatch):
    monkeypatch.setattr(BackupChecksController, "interval_ms", 100)
    made = FaultyStore()
    app = Starlette(routes=[Route("/{name}", made.answer, methods=["GET", "PUT", "DELETE"])])
    server = HttpServer(app, listener=listen("127.0.0.1", 0, purpose="store"))
    made.url = server.url
    yield made
    await server.stop()


async def upload(store, content=DISK):
    destination = Destination(url=f"{store.url}/disk", authorization=b"")
    copy = Copy(file=io.BytesIO(content), size_bytes=len(content), format="raw", disk_bytes=len(content))
    await HOST.check(destination)
    await HOST.upload(copy, destination, lambda *_: asyncio.sleep(0))


@pytest.mark.parametrize("ranges", [True, False])
async def test_a_host_believes_only_what_it_reads_back(store, ranges):
    store.ranges = ranges
    # The same name each time, as when a killed daemon runs its command again.
    for content, store.redirects in ((DISK, False), (DISK, True), (b"", False), (b"x", False)):
        await upload(store, content)
        assert store.files == {"disk": content}
    for store.keeps, store.statuses, says in (
        (None, {}, "status 404"),
        (lambda body: body[:-1], {}, "1,048,675 bytes instead of 1,048,676"),
        (lambda body: body[:-200] + bytes(100) + body[-100:], {}, "other bytes"),
        (bytes, {"GET": 403}, "status 403"),
        (bytes, {"HEAD": 200}, "is no backup storage"),
    ):
        store.files.clear()
        with pytest.raises(InstanceFailed) as failure:
            await upload(store)
        assert failure.value.reason == "store-failed"
        assert says in failure.value.message


async def test_a_part_starts_beside_the_one_before_and_outlasts_an_outage_once_that_is_stored(store, monkeypatch):
    monkeypatch.setattr(transfer, "PART_BYTES", 1 << 20)
    monkeypatch.setattr(transfer, "_HASHED_BYTES", 300_000)
    monkeypatch.setattr(transfer, "_FIRST_PAUSE_S_MAX", 0)
    monkeypatch.setattr(transfer, "_PAUSES_S", (0, 0.001, 0.001))
    second_has_begun, first_is_stored, outage = asyncio.Event(), asyncio.Event(), iter(range(3))

    async def secret(ref):
        urls, (_, _, first, *md5) = [f"{store.url}/{part}" for part in range(2)], ref.split("//")[1].split("/")[1:]
        if md5 and first == "0":
            await second_has_begun.wait()
        elif md5:
            second_has_begun.set()
            await first_is_stored.wait()
            if next(outage, None) is not None:
                raise InstanceFailed("secret-unavailable", "the control plane is away")
        put_urls = urls[int(first) :][:1] if md5 else urls
        return messages.BackupAccess(get_urls=urls, put_urls=put_urls, signs_checksums=True).SerializeToString()

    async def progress(*_):
        first_is_stored.set()

    manifest, file = messages.BackupManifest(order={"backup_id": "a"}), messages.BackupFile()
    await transfer.Transfer(secret, SETTINGS, progress=progress).write(manifest, file, DISK)
    assert store.files["0"] + store.files["1"] == DISK
    assert (file.size_bytes, file.sha256) == (len(DISK), hashlib.sha256(DISK).digest())


async def test_a_part_is_not_uploaded_again_because_reading_it_back_failed(store):
    async def secret(_ref):
        return messages.BackupAccess(get_urls=[f"{store.url}/0"], put_urls=[f"{store.url}/0"]).SerializeToString()

    store.failing_reads = 2
    manifest = messages.BackupManifest(order={"backup_id": "a"})
    await transfer.Transfer(secret, SETTINGS).write(manifest, messages.BackupFile(), DISK)
    assert (store.files, store.uploads, store.failing_reads) == ({"0": DISK}, 1, 0)


async def test_the_control_plane_tells_a_store_from_another_server(store):
    client = StoreClient(Store(url=store.url), mock.AsyncMock(return_value=b""))
    context = SimpleNamespace(store_client=client, open_store=None, world=WORLD)
    for store.statuses in ({}, {"GET": 403}):
        await check_store(context)
    for store.statuses, error, says in (
        ({"GET": 200}, Refused, "is no backup storage"),
        ({"GET": 401}, Refused, "correct the password"),
        ({"GET": 403, "DELETE": 403}, Refused, "correct the password"),
        ({"GET": 405}, Refused, "let it take PUT, GET and DELETE"),
        ({"GET": 502}, Unavailable, "see its log"),
    ):
        with pytest.raises(error, match=says):
            await check_store(context)


async def test_the_word_of_a_host_removes_no_backup_and_doctor_finds_lost_ones(store, hosting, monkeypatch):  # noqa: F811
    async def listed():
        return {image["name"]: image for image in (await hosting.ask("GET", "images", backup_of="web"))["items"]}

    async def doctor():
        [found] = (await hosting.ask("GET", "doctor", check="store.backups"))["checks"]
        return f"{found['level']}: {found['sentence']}"

    # As a bcd of 0.2.0.
    monkeypatch.setattr(HttpStore, "_read_back", mock.AsyncMock())
    monkeypatch.setattr("bettercompute.daemon.instances.hosting.CAPABILITIES", CLAIMED)
    await use_store(hosting, store)
    await set_secret(hosting)
    web = await hosting.create("web", volumes=[GIB])
    await back_up(hosting, web, name="good")
    _root, volume = store.files
    for store.keeps, store.statuses in ((None, {}), (lambda body: body + b"x", {}), (bytes, {"GET": 403})):
        made = await back_up(hosting, web, keep=1)
        assert (made["state"], made["reason"], set(await listed())) == ("failed", "store-failed", {"good"})

    store.statuses = {"GET": 503}
    made = await back_up(hosting, web, name="unconfirmed", keep=1)
    assert (made["state"], set(await listed())) == ("succeeded", {"good", "unconfirmed"})
    assert "no older one was removed" in made["message"]
    assert "failed: the backup storage answers GET with 503" in await doctor()

    store.statuses = {}
    assert await doctor() == "ok: the backup storage has each backup in a sample of 2"
    store.files[volume] += b"x"
    assert "bytes instead of" in await doctor()
    del store.files[volume]
    assert await doctor() == "failed: the backup storage lacks 1 of 2 sampled backups: good (a file is missing)"
    await back_up(hosting, web, name="new", keep=1)
    assert set(await listed()) == {"new"}


async def test_without_tls_a_host_reads_all_of_a_part_back_from_a_web_server(store, hosting, monkeypatch):  # noqa: F811
    monkeypatch.setattr("bettercompute.daemon.instances.backups.transfer._TAIL_BYTES", 4)
    await use_store(hosting, store)
    await set_secret(hosting)
    store.keeps = lambda body: bytes([body[0] ^ 1]) + body[1:]
    assert "it has other bytes" in (await back_up(hosting, await hosting.create("web")))["message"]


async def test_a_streamed_backup_that_the_store_does_not_keep_removes_nothing(store, hosting):  # noqa: F811
    await use_store(hosting, store)
    await set_secret(hosting)
    web = await hosting.create("web")
    await back_up(hosting, web, name="good")
    for store.keeps in (None, lambda body: body + b"x"):
        assert (await back_up(hosting, web, keep=1))["reason"] == "store-failed"
    store.keeps = bytes
    store.files.clear()
    assert "back up again, which makes a full backup" in (await back_up(hosting, web, keep=1))["message"]
    assert (await hosting.ask("GET", "images/good"))["backup"]["state"] == "damaged"
    assert (await back_up(hosting, web))["state"] == "succeeded"
