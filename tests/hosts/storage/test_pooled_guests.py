"""Pooled guests with the real worker, libvirt and Ceph. The tests do the work of the control plane and the agent."""

import asyncio
import dataclasses
import functools
import json
import signal
import uuid
from pathlib import Path
from xml.etree.ElementTree import fromstring

import pytest

from bettercompute.daemon.instances.disks.local import FileDisks
from bettercompute.daemon.instances.libvirt import runtime as libvirt_kvm
from bettercompute.daemon.instances.libvirt.domain import domain_xml
from bettercompute.daemon.instances.libvirt.runtime import LibvirtKvm
from bettercompute.daemon.instances.libvirt.virsh import virsh
from bettercompute.daemon.instances.network import HostNetwork, tap_name
from bettercompute.daemon.instances.records import FileRecords
from bettercompute.daemon.instances.runtime import Disk, Plan, Tap
from bettercompute.daemon.instances.storage import instance_snapshots, needs
from bettercompute.daemon.instances.storage.disks import CephDisks
from bettercompute.daemon.instances.storage.libvirt_plugs import LibvirtDiskHotplug
from bettercompute.daemon.instances.storage.pool_ports import PoolReachability, Pools
from bettercompute.daemon.instances.storage.snapshots import CephSnapshots
from bettercompute.daemon.instances.worker import Worker
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.daemon.status.conditions import Conditions
from bettercompute.daemon.storage.cluster import Grant
from bettercompute.daemon.tasks import cancel_all
from bettercompute.protocol import messages
from bettercompute.system import SystemClock
from bettercompute.testing.memory_host import MemoryHost
from tests.ceph.cluster import ceph_cluster, needs_ceph
from tests.e2e.conftest import WAIT_S
from tests.hosts import agent_guest, namespaces, sector, small_linux
from tests.hosts.libvirt_host import SETTINGS
from tests.hosts.machine import need
from tests.polling import poll_async
from tests.unit.daemon.instances.worker_bench import DELETED, RUNNING, STOPPED, entry

pytestmark = needs_ceph

MIB = 1 << 20
PRIVATE_NIC = messages.PrivateCard(network_id="n", name="n", address="10.1.0.2/24")


@pytest.fixture(scope="module")
def ceph(machine_site, tmp_path_factory):
    with ceph_cluster(machine_site.router, tmp_path_factory.mktemp("ceph")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def linux():
    """Built before a test enters its host, where apt has neither lists nor a network."""
    need(*small_linux.PROGRAMS)
    return agent_guest.files()


@pytest.fixture
async def host(machine, images, ceph):
    with machine.entered():
        found = Host(images, ceph)
        yield found
        await cancel_all(found.task)
    machine.destroy_guests()


class Runtime(LibvirtKvm):
    edit = str

    async def define(self, plan):
        await super().define(plan, self.edit)


class Host:
    def __init__(self, images, ceph):
        self.images, self.ceph, self.keys, self.entries = images, ceph, {}, []
        self.runtime, clock = Runtime(SETTINGS), SystemClock()
        files = FileDisks(SETTINGS, downloads=lambda: LogsSettings(allow_http=True), keeps_trash=bool)
        self.disks = CephDisks(files)
        self.pool = messages.HostPool(name="fast", ceph_pool=ceph.pool, monitors=ceph.monitors)
        ports = dataclasses.replace(
            MemoryHost(clock).open(),
            runtime=self.runtime,
            disks=files,
            records=FileRecords(SETTINGS.folder / str(uuid.uuid4())),
            pools=Pools(disks=self.disks, plugs=LibvirtDiskHotplug(), snapshots=CephSnapshots(self.disks, files, None)),
        )
        self.worker = Worker(
            ports,
            runtime_name="libvirt-kvm",
            clock=clock,
            boot_id="first",
            conditions=Conditions(clock.now_ms),
            fetch_secret=lambda ref, _: asyncio.sleep(0, self.keys[ref]),
            changed=lambda: None,
            section=lambda: messages.InstancesSection(pools=[self.pool]),
        )
        self.task = asyncio.create_task(self.worker.run())

    async def disk(self, **fields):
        disk_id, cluster = str(uuid.uuid4()), self.ceph.port()
        image = await cluster.create_image(name := f"bc-{disk_id}", size_bytes=16 * MIB)
        self.keys[name] = (await cluster.grant(Grant(user=name, image=image, address=namespaces.HOST))).encode()
        made = {"image_id": image.id, "size_bytes": 16 * MIB, "user": name, "key_ref": name}
        return messages.PoolDisk(disk_id=disk_id, **made, **fields)

    def guest(self, *disks, **fields):
        usual = {"image": self.images.add(sector.SECTOR), "memory_bytes": 32 * MIB, "root_disk_bytes": 16 * MIB}
        pool = {"pool": messages.InstancePool(name="fast", disks=disks)} if disks else {}
        self.entries.append(entry(allocation_id=str(uuid.uuid4()), networks=[], **usual | pool | fields))
        return self.entries[-1]

    async def become(self, guest, state):
        guest.state = state
        guest.changed_at_ms += 1
        self.worker.take(self.entries)

        async def has_reached():
            status = self.status(guest)
            assert status.state != messages.INSTANCE_STATE_FAILED, status.message
            for disk in guest.pool.disks:
                if disk.disk_id in status.pool.filled_disk_ids and not disk.filled:
                    disk.filled = True
                    guest.changed_at_ms += 1
                    self.worker.take(self.entries)
            return (status.state, status.changed_at_ms) == (state, guest.changed_at_ms)

        await until(has_reached)

    def status(self, guest):
        found = (one for one in self.worker.statuses() or () if one.allocation_id == guest.allocation_id)
        return next(found, messages.InstanceStatus())

    async def until_logged(self, guest, text):
        async def is_logged():
            return text.encode() in await self.runtime.read_log(guest.allocation_id, last_bytes=9000)

        await until(is_logged)

    async def boot_linux(self, linux, *disks, **fields):
        """Return a guest that runs Linux and its guest agent."""

        async def has_agent():
            return "state='connected'" in await virsh("dumpxml", f"bc-{guest.allocation_id}")

        kernel, initrd = (Path("/var/tmp", file.name) for file in linux)
        for copy, file in zip((kernel, initrd), linux, strict=True):
            copy.write_bytes(file.read_bytes())
        direct = f"<kernel>{kernel}</kernel><initrd>{initrd}</initrd><cmdline>{small_linux.OPTIONS}</cmdline></os>"
        self.runtime.edit = lambda xml: xml.replace("</os>", direct)
        guest = self.guest(*disks, memory_bytes=256 * MIB, **fields)
        await self.become(guest, RUNNING)
        await self.until_logged(guest, "booted")
        await self.run(guest, "start", "start")
        await until(has_agent)
        return guest

    async def run(self, guest, line, wanted):
        with await self.runtime.open_console(guest.allocation_id, "serial") as console:
            console.send(f"{line}\n".encode())
            await self.until_logged(guest, wanted)

    async def root_of(self, guest):
        return await self.worker._instances[guest.allocation_id].pool.root_image_if_key_stored()

    def watchers(self, disk):
        return json.loads(self.ceph.run("rbd", "status", "--format=json", f"guests/bc-{disk.disk_id}"))["watchers"]


until = functools.partial(poll_async, timeout_s=4 * WAIT_S, pause_s_max=0.1)


async def test_a_guest_lives_on_ceph_and_its_disk_outlives_its_allocation(host, machine, monkeypatch):
    async def no_file_has_the_key():
        return not machine.run("grep", "-rlsF", key, "/etc/libvirt", "/var/log", "/run", check=False)

    # A busy machine must not pass for a pool that does not answer.
    monkeypatch.setattr("bettercompute.daemon.instances.storage.ceph._REACH_S", 4 * WAIT_S)
    root = await host.disk()
    first = host.guest(root)
    await host.become(first, RUNNING)
    await host.until_logged(first, "boot 1")
    assert (await host.runtime.look())[first.allocation_id].layout == 2
    domain, key = f"bc-{first.allocation_id}", host.keys[root.key_ref].decode()
    assert key not in machine.run("cat", f"/proc/{machine.guest_process(domain)}/cmdline")
    # For as long as one of Ceph's programs runs, it has the key in a folder that only root can enter.
    await until(no_file_has_the_key)
    assert "ceph" not in await virsh("secret-list")
    await host.become(first, DELETED)

    second = host.guest(first.pool.disks[0], made=True)
    await host.become(second, RUNNING)
    await host.until_logged(second, "boot 2")


@pytest.mark.long
async def test_linux_takes_grows_and_releases_a_volume_while_it_runs(linux, host):
    guest = await host.boot_linux(linux, await host.disk())
    run = functools.partial(host.run, guest)
    await run("modprobe virtio_blk; echo $(cat /sys/block/vda/serial)-is-first", "root-is-first")

    data = await host.disk(volume_id="data", port=16)
    guest.volumes.add(volume_id="data", size_bytes=16 * MIB)
    guest.pool.disks.append(data)
    guest.limits.disk_iops = 500
    await host.become(guest, RUNNING)
    write = "until [ -e /dev/vdc ]; do sleep 1; done; cat /sys/block/vdc/serial >/dev/vdc; sync"
    await run(f"{write}; echo $(head -c4 /dev/vdc)-is-written", "data-is-written")
    assert "500" in await virsh("blkdeviotune", f"bc-{guest.allocation_id}", "vdq")

    # The agent is a step ahead of the entry.
    host.ceph.run("rbd", "resize", "--size=64M", f"guests/bc-{data.disk_id}")
    guest.volumes[0].size_bytes = guest.pool.disks[1].size_bytes = 32 * MIB
    await host.become(guest, RUNNING)
    await run("until [ $(cat /sys/block/vdc/size) = 131072 ]; do sleep 1; done; echo gro''wn", "grown")

    del guest.volumes[0], guest.pool.disks[1]
    await host.become(guest, RUNNING)
    assert data.disk_id not in host.status(guest).pool.held_disk_ids
    assert not host.watchers(data)


@pytest.mark.long
async def test_linux_is_frozen_until_all_disks_have_the_snapshot_or_the_time_is_over(linux, host, ceph, monkeypatch):
    async def state():
        said = await virsh("qemu-agent-command", domain, '{"execute": "guest-fsfreeze-status"}')
        return json.loads(said)["return"], (await virsh("domstate", domain)).strip()

    async def is_asked():
        return host.status(guest).pool.wants_snapshot

    async def is_late():
        return host.status(guest).reason == "snapshot-late"

    volumes = [messages.InstanceVolume(volume_id="data", size_bytes=16 * MIB)]
    guest = await host.boot_linux(linux, await host.disk(), await host.disk(volume_id="data", port=1), volumes=volumes)
    domain = f"bc-{guest.allocation_id}"
    mount = "modprobe virtio_blk; mke2fs /dev/vdb >/dev/null && mkdir /data && mount -t ext4 /dev/vdb /data"
    await host.run(guest, f"{mount} && echo unsynced >/data/file && echo moun''ted", "mounted\r")
    monkeypatch.setattr(instance_snapshots, "_HELD_S_MAX", 4 * WAIT_S)
    guest.snapshots.add(name="first", taken_at_ms=guest.changed_at_ms + 1, volume_ids=["data"])
    settling = asyncio.create_task(host.become(guest, RUNNING))
    await until(is_asked)
    for disk in guest.pool.disks:
        assert await state() == ("frozen", "running")
        snapshot = f"guests/bc-{disk.disk_id}@{await is_asked()}"
        await asyncio.to_thread(ceph.run, "rbd", "snap", "create", snapshot)
    await settling
    assert await state() == ("thawed", "running")
    assert ceph.run("sh", "-c", f"rbd export {snapshot} - | grep -ac unsynced") == "1"

    monkeypatch.setattr(instance_snapshots, "_HELD_S_MAX", 1)
    guest.snapshots[0].taken = True
    guest.changed_at_ms += 1
    guest.snapshots.add(name="second", taken_at_ms=guest.changed_at_ms, volume_ids=["data"])
    host.worker.take(host.entries)
    await until(is_late)
    assert await state() == ("thawed", "running")


@pytest.mark.long
async def test_a_backup_replaces_what_an_earlier_copy_has_left_and_a_rescue_boots_beside_it(host, ceph):
    def start_of(disk):
        return ceph.run("sh", "-c", f"rados -p guests get rbd_data.{disk.image_id}.{0:016x} - | tr -d '\\0'")

    root, data = await host.disk(), await host.disk(volume_id="data", port=1)
    ceph.run("rados", "-p", "guests", "put", f"rbd_data.{data.image_id}.{0:016x}", "-", stdin="x" * 9000)
    guest, host.keys["store"] = host.guest(root, data), b"Basic a"
    guest.volumes.add(volume_id="data", size_bytes=16 * MIB, image=host.images.add(b"saved".ljust(MIB, b"\0")))
    guest.image.authorization_ref = guest.volumes[0].image.authorization_ref = "store"
    await host.become(guest, STOPPED)
    assert start_of(data) == "saved"
    assert not list((SETTINGS.folder / guest.allocation_id).glob("backup-*"))
    guest.rescue_image.CopyFrom(host.images.add(sector.SECTOR))
    await host.become(guest, RUNNING)
    await host.until_logged(guest, "boot 1")
    guest.ClearField("rescue_image")
    guest.boots += 1
    await host.become(guest, RUNNING)
    await host.until_logged(guest, "boot 1\r\nboot 1")


@pytest.mark.long
async def test_uefi_variables_and_the_tpm_follow_the_disk_to_another_allocation(host):
    def state_of(guest):
        folder = SETTINGS.folder / guest.allocation_id
        return [(folder / f"root-0.{kind}").read_bytes() for kind in ("vars", "tpm")]

    need("swtpm")
    first = host.guest(await host.disk(), memory_bytes=128 * MIB, tpm=True, shutdown_timeout_ms=1000)
    first.image.firmware = "uefi"
    await host.become(first, RUNNING)
    await host.until_logged(first, "BdsDxe")
    await host.become(first, STOPPED)
    second = host.guest(first.pool.disks[0], image=first.image, tpm=True)
    await host.disks.load_firmware(second, await host.root_of(first))
    assert state_of(second) == state_of(first)


@pytest.mark.long
async def test_a_stalled_osd_holds_up_no_local_guest_and_a_fence_shows_as_a_refusal(host, ceph, monkeypatch):
    async def is_counted():
        return (await host.runtime.look())[pooled.allocation_id].written_bytes > 0

    pooled, local = host.guest(await host.disk()), host.guest(state=STOPPED)
    await host.become(pooled, RUNNING)
    await host.until_logged(pooled, "boot 1")
    root = await host.root_of(pooled)
    ceph.daemons["osd"].send_signal(signal.SIGSTOP)
    try:
        with await host.runtime.open_console(pooled.allocation_id, "serial") as console:
            console.send(sector.WRITE)
            assert await host.disks.reach(root) is PoolReachability.SILENT
        monkeypatch.setattr(libvirt_kvm, "_COUNT_DISKS_S", 1)
        host.runtime._count_disks_at = 0
        await host.become(local, RUNNING)
        await host.until_logged(local, "boot 1")
        await until(is_counted)
        await host.become(local, STOPPED)
        pooled.forced_at_ms = pooled.changed_at_ms + 1
        await host.become(pooled, STOPPED)
    finally:
        ceph.daemons["osd"].send_signal(signal.SIGCONT)

    async def says(reach):
        return await host.disks.reach(root) is reach

    await ceph.port().block(namespaces.HOST)
    await until(lambda: says(PoolReachability.REFUSED))
    await ceph.port().unblock(namespaces.HOST)
    await until(lambda: says(PoolReachability.ANSWERS))
    await ceph.port().revoke(root.user)
    assert await says(PoolReachability.KEY_REFUSED)


@pytest.mark.long
@pytest.mark.parametrize("fields", [{}, {"os": "windows", "private_cards": [PRIVATE_NIC]}])
async def test_a_guest_that_moves_into_a_pool_finds_its_nic_and_its_disk_at_the_same_addresses(host, fields):
    async def places(guest, root):
        disks = (root, Disk(path=Path("/var/seed.iso"), format="raw", serial="cidata", read_only=True))
        tap = Tap(name="bcvm0", mac_address="52:54:00:00:00:01")
        sockets = {"serial_socket": Path("/run/s"), "serial_log": Path("/run/l")}
        xml = domain_xml(Plan(entry=guest, disks=disks, tap=tap), accelerator="tcg", direct_io=True, **sockets)
        await virsh("define", "/dev/stdin", stdin=xml.encode())
        devices = fromstring(await virsh("dumpxml", f"bc-{guest.allocation_id}")).find("devices")
        buses = [int(devices.find(f"{kind}/address").get("bus"), 16) for kind in ("interface", "disk")]
        return [devices.find(f"controller[@type='pci'][@index='{bus}']/address").attrib for bus in buses]

    pooled, root = host.guest(await host.disk(filled=True), made=True, **fields), Path("/var/root.qcow2")
    await host.become(pooled, STOPPED)
    image = Disk(path=root, format="raw", serial="root", image=await host.root_of(pooled))
    local = await places(host.guest(**fields), Disk(path=root, format="qcow2", serial="root"))
    assert await places(pooled, image) == local


@pytest.mark.long
async def test_a_host_s_check_and_a_tap_that_is_cut_off_and_connected_again(machine):
    def is_routed():
        return tap_name(guest.allocation_id) in machine.network.run("ip", "route")

    with machine.entered():
        assert [one.reason for one in await needs.check_pool_requirements(HostRoot.live())][:2] == ["", ""]
        network, guest = HostNetwork(SETTINGS, metadata_listen=""), entry(pool=messages.InstancePool(name="fast"))
        await network.apply([guest])
        await network.attach(guest)
        for is_cut_off in (True, False):
            guest.move.incoming = is_cut_off
            await network.apply([guest])
            assert is_routed() != is_cut_off
        await network.detach(guest)


@pytest.mark.long
async def test_an_image_that_is_smaller_than_its_spec_is_grown_before_the_boot(host, ceph):
    small, large = await host.disk(), await host.disk(volume_id="data", port=1)
    guest = host.guest(small, large, volumes=[messages.InstanceVolume(volume_id="data", size_bytes=16 * MIB)])
    await host.become(guest, STOPPED)
    for disk, size in ((small, "8M"), (large, "32M")):
        ceph.run("rbd", "resize", "--allow-shrink", f"--size={size}", f"guests/bc-{disk.disk_id}")
    await host.become(guest, RUNNING)
    for disk, size in ((small, 16), (large, 32)):
        assert f"size {size} MiB" in ceph.run("rbd", "info", f"guests/bc-{disk.disk_id}")
