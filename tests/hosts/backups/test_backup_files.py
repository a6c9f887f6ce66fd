"""Backups on their way to the real nginx and back into disks, with the real qemu-img."""

import asyncio
import io
import json
import shutil
import socket
import subprocess
import uuid
from pathlib import Path

import pytest

from bettercompute.daemon.instances.backups.store import HttpStore
from bettercompute.daemon.instances.disks import image_disks
from bettercompute.daemon.instances.files import pretended_ports
from bettercompute.daemon.instances.guest import uefi_variables
from bettercompute.daemon.instances.ports import Copy, Destination, Seed
from bettercompute.daemon.instances.runtime import InstanceFailed, Plan
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.protocol import messages
from tests.hosts.disk_host import MIB, RULES, Host, content, names, write
from tests.hosts.image_server import serve_images
from tests.manual_clock import ManualClock
from tests.nginx_store import AUTHORIZATION, CREDENTIALS, nginx_store

pytestmark = pytest.mark.skipif(not shutil.which("qemu-img"), reason="qemu-img is not installed")


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with nginx_store(tmp_path_factory.mktemp("store")) as running:
        yield running


@pytest.fixture(scope="module")
def server():
    with serve_images(socket.socket(), "127.0.0.1") as running:
        yield running


async def password(_):
    return AUTHORIZATION.encode()


async def upload(store, copy=None, *, authorization=AUTHORIZATION, rules=RULES, progress=lambda *_: asyncio.sleep(0)):
    copy = copy or Copy(file=io.BytesIO(bytes(8 * MIB)), size_bytes=8 * MIB, format="raw", disk_bytes=8 * MIB)
    destination = Destination(url=store.url + uuid.uuid4().hex, authorization=authorization.encode())
    try:
        sha256 = await HttpStore(lambda: rules).upload(copy, destination, progress)
    finally:
        await copy.close()
    return messages.InstanceImage(url=destination.url, sha256=sha256, format=copy.format, authorization_ref="store")


async def failure_of(work):
    with pytest.raises(InstanceFailed) as failure:
        await work
    assert CREDENTIALS not in failure.value.message
    assert "/backups/" not in failure.value.message
    return f"{failure.value.reason}: {failure.value.message}"


async def test_an_upload_reports_progress_and_takes_a_password_as_an_editor_saves_it(store):
    reported = []

    async def progress(stage, percent):
        reported.append((stage, percent))

    image = await upload(store, authorization=f"\ufeff{AUTHORIZATION}\r\n", progress=progress)
    assert store.path(image.url).read_bytes() == bytes(8 * MIB)
    assert reported[0] == ("computing the checksum of 8 MiB", None)
    assert (reported[1][1], reported[-1]) == (12, ("uploading 8 MiB", 100))


async def test_a_store_that_takes_no_upload_says_why(store):
    before = store.files()
    with store.full():
        assert "store-full: the backup storage is full, and 8 MiB are needed" in await failure_of(upload(store))
    for wrong in ("", "Basic d3Jvbmc6d3Jvbmc="):
        assert "store-unauthorized" in await failure_of(upload(store, authorization=wrong))
        check = HttpStore(lambda: RULES).check(Destination(url=f"{store.url}x", authorization=wrong.encode()))
        assert "`store_authorization`" in await failure_of(check)
    assert "not printable" in await failure_of(upload(store, authorization=f"{AUTHORIZATION}\nsecond: line"))
    assert "`allow_networks`" in await failure_of(upload(store, rules=LogsSettings(allow_http=True)))
    assert "`allow_http`" in await failure_of(upload(store, rules=LogsSettings()))
    assert store.files() == before


async def test_nginx_on_a_full_disk_is_understood(tmp_path):
    mount = f'mount -t tmpfs -o size=1M small "{tmp_path}/data" && exec "$@"'
    launcher = ("unshare", "--mount", "sh", "-c", mount, "-")
    (tmp_path / "data").mkdir()
    if (tried := subprocess.run([*launcher, "true"], capture_output=True, text=True, check=False)).returncode:  # noqa: ASYNC221
        pytest.skip(f"cannot make namespaces: {tried.stderr}")
    with nginx_store(tmp_path, launcher=launcher) as small:
        assert "when its disk is full, so make sure that it has 8 MiB free" in await failure_of(upload(small))


async def test_a_restore_replaces_all_disks_or_none_and_keeps_no_backup(store, server, tmp_path, monkeypatch):
    host, folder = Host(tmp_path / "instances"), tmp_path / "instances/a"
    entry = messages.InstanceSpec(allocation_id="a", image=server.add(b"root"), root_disk_bytes=MIB)
    entry.volumes.add(volume_id="data", size_bytes=MIB, image=server.add(b"data"))

    async def restore():
        await host.disks.fetch(entry, password)
        return [content(disk.path)[:4] for disk in (await host.disks.prepare(entry, Seed()))[:2]]

    assert await restore() == [b"root", b"data"]
    for image, volume_id in ((entry.image, ""), (entry.volumes[0].image, "data")):
        image.CopyFrom(await upload(store, await host.disks.snapshot(entry, volume_id, write=None)))
    files, cached = names(folder), names(host.folder / "images")
    for disk in folder.glob("*.qcow2"):
        write(disk)
    entry.rebuilds = 1

    stored = store.path(entry.image.url)
    original = stored.read_bytes()
    stored.write_bytes(original.replace(b"root", b"evil"))
    assert "its file was changed in the backup storage" in await failure_of(restore())
    stored.write_bytes(original)

    async def resize(disk, size_bytes):
        if "root" in disk.name:
            raise InstanceFailed("no-disk", "the volume has fitted, and the root disk does not")

    with monkeypatch.context() as patch:
        patch.setattr(image_disks, "resize", resize)
        await failure_of(restore())
    assert [content(folder / name)[:4] for name in files if "qcow2" in name] == [b"AAAA"] * 2

    assert await restore() == [b"root", b"data"]
    assert names(folder) == [name.replace("root-0", "root-1") for name in files]
    assert (names(host.folder / "images"), len(names(host.folder / "trash"))) == (cached, 2)
    stored.unlink()
    assert await restore() == [b"root", b"data"]


async def test_volumes_from_one_backup_are_disks_of_their_own_and_an_overtaken_download_goes(store, server, tmp_path):
    host = Host(tmp_path / "instances")
    entry = messages.InstanceSpec(allocation_id="a", image=server.add(b"root"), root_disk_bytes=MIB)
    await host.disks.prepare(entry, Seed())
    backup = await upload(store, await host.disks.snapshot(entry, "", write=None))
    for volume_ids in (("overtaken",), ("one", "two")):
        del entry.volumes[:]
        entry.volumes.extend(
            messages.InstanceVolume(volume_id=one, size_bytes=2 * MIB, image=backup) for one in volume_ids
        )
        await host.disks.fetch(entry, password)
        assert len(list((host.folder / "a").glob("backup-*"))) == len(volume_ids)
    _, one, two, _ = await host.disks.prepare(entry, Seed())
    write(one.path)
    assert content(two.path) == b"root".ljust(2 * MIB, b"\0")


async def test_the_password_follows_no_redirect_to_another_origin(server, tmp_path):
    seen = []

    def redirect(to):
        def answer(request):
            seen.append(request.headers["authorization"])
            request.begin(302, {"location": to, "content-length": 0})

        return answer

    with serve_images(socket.socket(), "127.0.0.1") as other:
        image = server.add(b"disk", authorization_ref="store")
        server.answers |= {"/1": redirect("/2"), "/2": redirect(f"{other.url}/3"), "/4": redirect(image.url)}
        other.answers["/3"] = redirect(f"{server.url}/4")
        image.url = f"{server.url}/1"
        entry = messages.InstanceSpec(allocation_id="a", image=image, root_disk_bytes=MIB)
        await Host(tmp_path).disks.fetch(entry, password)
    assert seen == [AUTHORIZATION, AUTHORIZATION, None, None]


async def test_simulated_disks_go_through_a_real_store(store, tmp_path):
    ports = pretended_ports(tmp_path, clock=ManualClock(), boot_id="first", downloads=lambda: RULES)
    original = messages.InstanceSpec(allocation_id="a", name="original", root_disk_bytes=MIB)
    original.volumes.add(volume_id="data", size_bytes=MIB)
    await ports.runtime.start(Plan(entry=original, disks=await ports.disks.prepare(original, Seed()), tap=None))

    def write(disk, target):
        return ports.runtime.copy("a", disk, target, None)

    root, data = [await upload(store, await ports.disks.snapshot(original, one, write=write)) for one in ("", "data")]
    clone = messages.InstanceSpec(allocation_id="b", image=root)
    clone.volumes.add(volume_id="data", size_bytes=MIB, image=data)
    await ports.disks.fetch(clone, password)
    made = await ports.disks.prepare(clone, Seed())
    assert [disk.path.read_text().count("original has booted") for disk in made] == [1, 1]
    assert (names(tmp_path / "b"), await ports.disks.unfinished_copies()) == (
        ["root.data", "root.disk", "volume-data.data"],
        [],
    )


@pytest.mark.parametrize("template", ["OVMF_VARS_4M.fd", "OVMF_VARS.fd"])
async def test_uefi_variables_come_back_where_the_firmware_can_use_them(store, server, tmp_path, monkeypatch, template):
    if not (ours := Path("/usr/share/OVMF/OVMF_VARS_4M.fd")).exists():
        pytest.skip("ovmf is not installed")
    description = {"interface-types": ["uefi"], "targets": [{"architecture": "x86_64"}], "features": []}
    description["mapping"] = {"nvram-template": {"filename": str(ours.with_name(template))}}
    (tmp_path / "60-uefi.json").write_text(json.dumps(description))
    (tmp_path / "10-disabled.json").touch()
    monkeypatch.setattr(uefi_variables, "_FIRMWARE_FOLDERS", (tmp_path,))
    old, new = Host(tmp_path / "old"), Host(tmp_path / "new")
    entry = messages.InstanceSpec(allocation_id="a", image=server.add(b"root"), root_disk_bytes=MIB)
    before = (await old.disks.prepare(entry, Seed()))[0].path
    variables = ours.read_bytes()[:-10] + b"boot entry"  # noqa: ASYNC240 - nothing else runs
    before.with_suffix(".vars").write_bytes(variables)

    entry.image.CopyFrom(await upload(store, await old.disks.snapshot(entry, "", write=None)))
    await new.disks.fetch(entry, password)
    after = (await new.disks.prepare(entry, Seed()))[0].path
    assert [path.read_bytes() for path in after.parent.glob("*.vars")] == [variables] * (template == ours.name)
    # New clusters lie where the variables were, and show nothing of them.
    for disk in (before, after):
        subprocess.run(["qemu-io", "-c", "write 512k 512", disk], check=True, capture_output=True)  # noqa: ASYNC221 - nothing else runs
    assert content(after) == content(before)
