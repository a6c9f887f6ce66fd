"""A month of a backup plan in which the store fails a request or loses an object every day.

The controllers, the database, the host's code for uploads and restores, and the manual's script are real.
"""

import asyncio
import dataclasses
import random
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

from bettercompute.daemon.instances.backups import restoring, transfer
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.protocol import messages
from bettercompute.server.http import HttpServer, listen
from bettercompute.services.doctor.backups import check_restorable, check_stored
from bettercompute.services.doctor.finding import Level
from bettercompute.services.secrets.backups import BackupSecrets
from bettercompute.services.store_addresses import Signer
from bettercompute.services.store_client import Answer
from bettercompute.store import backups
from bettercompute.vms.backups import backup_chains
from bettercompute.workflows.backup_plans import Plan
from tests.instances.streaming_site import RECOVERY, STORE, Streaming
from tests.seeds import seeds
from tests.unit.services.signing_site import context, folder, store  # noqa: F401 - fixtures

PROGRAMS = ("age", "zstd", "jq", "qemu-img", "qemu-io", "qemu-nbd", "nbdcopy")
pytestmark = pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason=f"needs {', '.join(PROGRAMS)}")

HOUR_MS, CLUSTER, CLUSTERS = 3_600_000, 64 << 10, 16
SETTINGS = LogsSettings(allow_http=True, allow_networks=("127.0.0.1/32",))
SCRIPT = re.search(r"(?s)```sh\n(#!.*?)```", (Path(__file__).parents[2] / "docs/vms/backup-recovery.md").read_text())[1]


def run(*argv, **options):
    return asyncio.to_thread(subprocess.run, argv, capture_output=True, **{"check": True} | options)


class Month(Streaming):
    """The guest's disk is a byte for each cluster, and the host stores it as a real one would."""

    fault = None
    """After how many more requests one fails, and how."""

    def begin(self, folder, server_url):  # noqa: F811
        self.folder, self.disk, self.disks, self.restored = folder, bytearray(CLUSTERS), {}, {}
        served = dataclasses.replace(STORE, url=server_url)

        async def signer_of(_name):
            return served, Signer(served, b"made-up", now_ms=0)

        self.access = BackupSecrets(self.database, keys=self.secrets, signer_of=signer_of)
        self.working, self.shelf.request = self.shelf.request, self.failing

    async def failing(self, method, file, **options):
        countdown, how = self.fault or (1, None)
        self.fault = (countdown - 1, how) if how and countdown else None
        if countdown:
            return await self.working(method, file, **options)
        if how == "dropped" and method != "GET":
            return Answer(method=method, status=200, headers={}, body=b"")
        if how == "unanswered":
            await self.working(method, file, **options)
        return Answer(method=method, status=503, headers={}, body=b"")

    async def serve(self, request):
        answer = await self.shelf.request(request.method, request.path_params["file"], content=await request.body())
        return Response(answer.body if request.method == "GET" else b"", answer.status)

    def host(self, access):
        async def secret(ref):
            return (await access(ref)).SerializeToString()

        return transfer.Transfer(secret, SETTINGS)

    async def stream(self, backup_id):
        order, layer = (await backups.get(self.database, backup_id)).order, self.folder / "layer"
        self.disks[backup_id] = bytes(self.disk)
        if order.parent_id:
            before = self.disks[order.parent_id]
            writes = [f"-cwrite -P {new} {n * CLUSTER} 64k" for n, new in enumerate(self.disk) if new != before[n]]
            await run("qemu-img", "create", "-f", "qcow2", layer, str(CLUSTERS * CLUSTER))
            await run("qemu-io", "-f", "qcow2", "-cflush", *writes, layer)
        else:
            layer.write_bytes(content_of(self.disk))
        manifest = messages.BackupManifest(order=order, incremental=bool(order.parent_id), compressed=True)
        file = messages.BackupFile(
            format="qcow2" if order.parent_id else "raw",
            disk_bytes=CLUSTERS * CLUSTER,
            used_bytes=CLUSTERS * CLUSTER,
            unpacked_bytes=layer.stat().st_size,
        )
        await self.host(lambda ref: self.access.for_writer(ref, order)).write(manifest, file, layer.read_bytes())
        return backup_chains.result_of(manifest)

    async def verify(self, backup_id):
        try:
            await self.make_disk(backup_id)
        except transfer.Damaged as damaged:
            return damaged.backup_id
        return ""

    async def make_disk(self, backup_id):
        host, target = self.host(lambda ref: self.access.for_reader(ref, [backup_id])), self.folder / "disk.qcow2"
        target.write_bytes(b"")
        await restoring.make_disk(host, await host.chain(backup_id), "", target)

    async def run_script(self, backup_id):
        shutil.rmtree(self.folder / "backups", ignore_errors=True)
        for name, content in self.shelf.files.items():
            (path := self.folder / "backups" / name).parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
        (self.folder / "recovery.key").write_text(f"{RECOVERY}\n")
        (self.folder / "disk.qcow2").unlink()
        await run("bash", "-c", SCRIPT, "restore", backup_id, "0", cwd=self.folder)

    async def restores(self, backup_id):
        """Return whether the product and the script both make the disk. A wrong disk fails the test."""
        for restore in (self.make_disk, self.run_script):
            try:
                await restore(backup_id)
            except (InstanceFailed, subprocess.CalledProcessError) as failure:
                print(backup_id, restore.__name__, getattr(failure, "stderr", failure))  # noqa: T201 - shown on failure
                return False
            await run("qemu-img", "convert", "-O", "raw", "disk.qcow2", "disk.raw", cwd=self.folder)
            assert (self.folder / "disk.raw").read_bytes() == content_of(self.disks[backup_id])
        return True

    async def some_backup_restores(self):
        states = []
        for backup in reversed(await self.listed()):
            ids = [one.backup_id for one in await backups.lineage(self.database, backup.backup_id)]
            objects = frozenset(item for item in self.shelf.files.items() if any(one in item[0] for one in ids))
            states.append((backup.backup_id, objects))
        # A restore takes a second, so each is tried once for as long as its objects stay the same.
        fault, self.fault = self.fault, None
        for state in states:
            if state not in self.restored and not any(map(self.restored.get, states)):
                self.restored[state] = await self.restores(state[0])
        self.fault = fault
        return any(map(self.restored.get, states))

    async def alerts(self):
        """Return whether a check has failed, which fires `BetterComputeCheckFailed`."""
        fault, self.fault = self.fault, None
        levels = [(await self.doctor(check)).level for check in (check_restorable, check_stored)]
        self.fault = fault
        return Level.FAILED in levels

    async def answer_commands(self):
        try:
            return await super().answer_commands()
        except InstanceFailed as failure:
            [(command_id, node_id)] = await self.database.query("SELECT id, node_id FROM commands WHERE state < 5")
            await self.ends(command_id, node_id, reason=failure.reason)
            return True


def content_of(disk):
    return b"".join(bytes([byte]) * CLUSTER for byte in disk)


@pytest.fixture
async def month(context, folder, store, tmp_path_factory, monkeypatch):  # noqa: F811
    # Short chains, so that a month has many in which retention removes the one before.
    monkeypatch.setattr(backup_chains, "INCREMENTS_MAX", 4)
    monkeypatch.setattr(transfer, "_PAUSES_S", (0,))
    site = await Month.open(context, folder, store)
    app = Starlette(routes=[Route("/{file:path}", site.serve, methods=["GET", "PUT"])])
    server = HttpServer(app, listener=listen("127.0.0.1", 0, purpose="store"))
    site.begin(tmp_path_factory.mktemp("month"), server.url)
    yield site
    await server.stop()


@pytest.mark.parametrize("seed", seeds(20))
async def test_some_listed_backup_restores_or_an_alert_says_that_none_does(month, seed):
    rng = random.Random(seed)
    keep = rng.randint(1, 3)
    await month.follow(Plan(name="nightly", store=STORE.name, keep_daily=keep, verify_every_ms=7 * 24 * HOUR_MS))
    await month.nights()
    for day in range(30):
        month.disk[rng.randrange(CLUSTERS)] = rng.randrange(1, 256)
        how = rng.choice(["refused", "unanswered", "dropped", "lost", "lost"])
        if how == "lost":
            del month.shelf.files[rng.choice(list(month.shelf.files))]
        else:
            month.fault = (rng.randrange(10), how)
        had_one = await month.some_backup_restores()
        # Doctor speeds up the audit of what it finds. Most often, nobody looks before the night's backup.
        if not had_one and rng.random() < 0.5:
            assert await month.alerts(), f"day {day}, {how}: no backup restores, and nothing says so"
        due_ms = (await month.member()).due_at_ms
        for at_ms in (due_ms, due_ms + HOUR_MS, due_ms + 2 * HOUR_MS):
            await month.turn_to(max(at_ms, month.now_ms))
            await month.work()
            has_one = await month.some_backup_restores()
            assert has_one or not had_one, f"day {day}, {how}: the plan has removed the last backup that restores"
            assert has_one or await month.alerts(), f"day {day}, {how}: no backup restores, and nothing says so"
            had_one = has_one
        assert has_one, f"day {day}, {how}: two more tries have made no backup"
        assert (await month.doctor(check_restorable)).level is Level.OK
    # A fault postpones retention. After nights without one, only the last verified backup may be kept in addition.
    month.fault = None
    await month.nights(keep)
    assert keep <= len(await month.listed()) <= keep + 1
