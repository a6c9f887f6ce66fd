"""The runtime `libvirt-kvm` and the disks, in process, with the real libvirt and a guest of one sector."""

import asyncio
import contextlib
import dataclasses
import json
import stat
import uuid
from pathlib import Path

import pytest

from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances import libvirt_kvm
from bettercompute.daemon.instances.disks import FileDisks
from bettercompute.daemon.instances.domain import domain_xml
from bettercompute.daemon.instances.libvirt_kvm import LibvirtKvm
from bettercompute.daemon.instances.ports import Seed
from bettercompute.daemon.instances.runtime import GuestState, InstanceFailed, Plan, RuntimeDown
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.daemon.tasks import cancel_all
from bettercompute.protocol import messages
from tests.contract.runtimes.contract import RuntimeContract, Subject
from tests.e2e.conftest import WAIT_S, until
from tests.hosts import sector
from tests.hosts.machine import FIRMWARE, QEMU_ID, SERIAL_LOG_BACKUPS, SERIAL_LOG_BYTES, SMALL

SETTINGS = InstancesSettings(accelerator="tcg")
FOREIGN = "<domain type='qemu'><name>{}</name><memory>16384</memory><os><type>hvm</type></os></domain>"


class Host:
    def __init__(self, images, settings=SETTINGS):
        self.images = images
        self.settings = settings
        self.runtime = LibvirtKvm(settings)
        self.disks = FileDisks(settings, downloads=lambda: LogsSettings(allow_http=True), keeps_trash=bool)

    async def plan(self, **fields):
        entry = messages.InstanceSpec(
            **{
                "instance_id": str(uuid.uuid4()),
                "allocation_id": str(uuid.uuid4()),
                "name": "web-1",
                "image": self.images.add(sector.SECTOR),
                "vcpus": 1,
                "memory_bytes": 32 << 20,
                "root_disk_bytes": 16 << 20,
                **fields,
            }
        )
        return Plan(entry=entry, disks=await self.disks.prepare(entry, Seed()), tap=None)

    async def boot(self, plan):
        await self.runtime.start(plan)
        await self.until_logged(plan.entry.allocation_id, b"boot 1\r\n")
        return plan.entry.allocation_id

    async def until_logged(self, guest, text):
        async with asyncio.timeout(WAIT_S):
            while text not in await self.runtime.read_log(guest, last_bytes=1000):  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    async def until_state(self, guest, state):
        async with asyncio.timeout(WAIT_S):
            while (await self.runtime.look())[guest].state != state:  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    async def press(self, guest, key):
        with await self.runtime.open_console(guest, "serial") as console:
            console.send(key)
            async with asyncio.timeout(WAIT_S):
                return await asyncio.get_running_loop().sock_recv(console, 1)


@pytest.fixture
def host(machine, images):
    with machine.entered():
        yield Host(images)
    machine.destroy_guests()


@pytest.fixture
def subject(host):
    return Subject(open=lambda: LibvirtKvm(host.settings), plan=host.plan)


class TestContract(RuntimeContract):
    pass


async def test_a_panic_is_a_crash_and_libvirt_starts_nothing_by_itself(host, machine):
    guest = await host.boot(await host.plan(name="</title><x a='\n\0&"))
    assert (await host.runtime.look())[guest].cpu_ms > 0
    await host.press(guest, sector.PANIC)
    await host.until_state(guest, GuestState.CRASHED)
    assert not machine.virsh("list", "--all", "--autostart", "--name")


async def test_no_other_user_reaches_the_consoles_or_the_disks(host, machine):
    plan = await host.plan()
    guest = await host.boot(plan)
    folder = SETTINGS.folder / guest
    assert {stat.S_IMODE(path.stat().st_mode) for path in (folder, folder.parent)} == {0o711}
    assert {stat.S_IMODE(path.stat().st_mode) for path in folder.iterdir()} == {0o600}
    assert plan.disks[0].path.stat().st_uid == QEMU_ID
    as_nobody = "setpriv --reuid=65534 --regid=65534 --clear-groups"
    for name in ("serial", "vnc"):
        with await host.runtime.open_console(guest, name) as console:
            path = console.getpeername()
        machine.run("sh", "-c", f"test -S {path} && {as_nobody} test ! -w {path}")


@pytest.mark.long
async def test_a_guest_that_finds_the_disk_full_waits_and_loses_no_write(host, machine, monkeypatch):
    monkeypatch.setattr(libvirt_kvm, "_RESUME_S", 0)
    small = Host(host.images, dataclasses.replace(SETTINGS, folder=SMALL))
    guest = await small.boot(await small.plan())
    with (SMALL / "filler").open("wb", buffering=0) as filler, contextlib.suppress(OSError):
        while True:
            filler.write(bytes(1 << 20))
    await small.press(guest, sector.WRITE)
    until(lambda: machine.virsh("domstate", f"bc-{guest}") == "paused", what="the pause")
    (SMALL / "filler").unlink()
    assert (await small.runtime.look())[guest].state == GuestState.RUNNING
    await small.until_logged(guest, sector.WRITE + b"!")


async def test_an_endless_serial_line_fills_no_disk(host):
    guest = await host.boot(await host.plan())
    bound = SERIAL_LOG_BYTES * (1 + SERIAL_LOG_BACKUPS)
    with await host.runtime.open_console(guest, "serial") as console:
        console.send(sector.FLOOD)
        written = 0
        async with asyncio.timeout(WAIT_S):
            while written < bound * 1.5:
                written += len(await asyncio.get_running_loop().sock_recv(console, 1 << 16))
    await host.runtime.stop(guest, force=True)
    assert sum(path.stat().st_size for path in (SETTINGS.folder / guest).glob("serial.log*")) <= bound
    assert await host.runtime.read_log(guest, last_bytes=SERIAL_LOG_BYTES // 2) == sector.FLOOD * (
        SERIAL_LOG_BYTES // 2
    )


async def test_disk_limits_hold_from_the_start_and_change_while_the_guest_runs(host, machine):
    volumes = [messages.InstanceVolume(volume_id=f"v{index}", size_bytes=1 << 20) for index in range(2)]
    plan = await host.plan(limits=messages.InstanceLimits(disk_iops=500), volumes=volumes)
    guest = await host.boot(plan)

    def limits():
        disks = json.loads(machine.virsh("qemu-monitor-command", f"bc-{guest}", '{"execute": "query-block"}'))["return"]
        return [(disk["inserted"]["iops"], disk["inserted"]["bps"]) for disk in disks]

    assert limits() == [(500, 0)] * 4
    plan.entry.limits.CopyFrom(messages.InstanceLimits(disk_bytes_per_second=10**6))
    absent = dataclasses.replace(plan.disks[0], path=Path("/absent.qcow2"))
    await host.runtime.limit(dataclasses.replace(plan, disks=(absent, *plan.disks)))
    assert limits() == [(0, 10**6)] * 4
    plan.entry.ClearField("limits")
    await host.runtime.limit(plan)
    assert limits() == [(0, 0)] * 4


async def test_a_foreign_domain_is_left_alone_even_under_our_name(host, machine):
    plan = await host.plan()
    guest = plan.entry.allocation_id
    machine.virsh("create", "/dev/stdin", stdin=FOREIGN.format(f"bc-{guest}"))
    process = machine.guest_process(f"bc-{guest}")
    with pytest.raises(InstanceFailed, match="rename the host's other domain"):
        await host.runtime.start(plan)
    assert guest not in await host.runtime.look()
    await host.runtime.stop(guest, force=True)
    assert process
    assert machine.guest_process(f"bc-{guest}") == process


async def test_without_libvirtd_the_runtime_is_down_and_its_guest_runs_on(host, machine):
    plan = await host.plan()
    guest = await host.boot(plan)
    hints = asyncio.Queue()
    watching = asyncio.create_task(host.runtime.watch(lambda: hints.put_nowait(None)))
    await hints.get()
    machine.kill("libvirtd")
    try:
        await hints.get()
        for call in (host.runtime.look(), host.runtime.start(plan), host.runtime.stop(guest, force=True)):
            with pytest.raises(RuntimeDown, match="start libvirtd"):
                await call
        assert await host.press(guest, b"x") == b"x"
    finally:
        machine.start("libvirtd")
        await cancel_all(watching)
    assert (await LibvirtKvm(SETTINGS).look())[guest].state == GuestState.RUNNING


async def test_a_failed_start_names_its_cure(host, monkeypatch, tmp_path):
    monkeypatch.setattr(libvirt_kvm, "_KVM", tmp_path / "kvm")
    with pytest.raises(InstanceFailed, match='accelerator = "tcg"') as failure:
        await LibvirtKvm(InstancesSettings()).start(await host.plan())
    assert failure.value.reason == "no-kvm"

    hidden = Host(host.images, dataclasses.replace(SETTINGS, folder=tmp_path / "instances"))
    with pytest.raises(InstanceFailed, match="pass through every folder"):
        await hidden.runtime.start(await hidden.plan())


async def test_libvirt_accepts_the_definition_of_a_guest_that_needs_hardware(host, machine):
    plan = await host.plan(placement=messages.InstancePlacement(cpus="4", numa_node=1, huge_page_bytes=2 << 20))
    xml = domain_xml(plan, accelerator="tcg", serial_socket=Path("/s"), serial_log=Path("/l"), direct_io=True)
    machine.virsh("define", "--validate", "/dev/stdin", stdin=xml)
    assert machine.virsh("vcpupin", f"bc-{plan.entry.allocation_id}", "--config").split() == ["0", "4"]


@pytest.mark.long
@pytest.mark.skipif(not FIRMWARE.exists(), reason="ovmf is not installed")
async def test_uefi_variables_are_kept_until_a_rebuild(host):
    plan = await host.plan(image=host.images.add(sector.SECTOR, firmware="uefi"))
    variables = plan.disks[0].path.with_suffix(".vars")
    await host.runtime.start(plan)
    await host.runtime.stop(plan.entry.allocation_id, force=True)
    await host.disks.prepare(plan.entry, Seed())
    assert stat.S_IMODE(variables.stat().st_mode) == 0o600
    plan.entry.rebuilds += 1
    await host.disks.prepare(plan.entry, Seed())
    assert not variables.exists()
