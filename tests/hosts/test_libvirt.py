"""The runtime `libvirt-kvm` and the disks, in process, with the real libvirt and a guest of one sector."""

import asyncio
import contextlib
import dataclasses
import json
import os
import re
import stat
from pathlib import Path

import pytest

from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances.libvirt import host_shutdown, hugetlbfs
from bettercompute.daemon.instances.libvirt import runtime as libvirt_kvm
from bettercompute.daemon.instances.libvirt.domain import domain_uuid, domain_xml
from bettercompute.daemon.instances.libvirt.runtime import LibvirtKvm
from bettercompute.daemon.instances.ports import Seed
from bettercompute.daemon.instances.runtime import GuestState, InstanceFailed, RuntimeDown, Tap
from bettercompute.daemon.tasks import cancel_all
from bettercompute.protocol import messages
from tests.contract.runtimes.contract import RuntimeContract, Subject
from tests.e2e.conftest import WAIT_S, until
from tests.hosts import sector
from tests.hosts.libvirt_host import FOREIGN, SETTINGS, Host
from tests.hosts.machine import FIRMWARE, QEMU_ID, SERIAL_LOG_BACKUPS, SERIAL_LOG_BYTES, SMALL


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


async def test_what_a_guest_reads_and_writes_is_counted(host, monkeypatch):
    monkeypatch.setattr(libvirt_kvm, "_COUNT_DISKS_S", 0)
    guest = await host.boot(await host.plan())
    seen = (await LibvirtKvm(host.settings).look())[guest]
    assert (seen.read_bytes, seen.written_bytes) == (512, 512)


async def test_a_panic_is_a_crash_and_libvirt_starts_nothing_by_itself(host, machine):
    guest = await host.boot(await host.plan(name="</title><x a='\n\0&"))
    assert (await host.runtime.look())[guest].cpu_ms > 0
    await host.press(guest, sector.PANIC)
    await host.until_state(guest, GuestState.CRASHED)
    assert not machine.virsh("list", "--all", "--autostart", "--name")


@contextlib.asynccontextmanager
async def watched(host, machine):
    """Watch as the worker does, from when a press of the power button is heard."""
    hints = asyncio.Queue()
    watching = asyncio.create_task(host.runtime.watch(lambda: hints.put_nowait(None)))
    try:
        await hints.get(), await hints.get()
        deaf = await host.plan(image=host.images.add(sector.DEAF))
        probe = await host.boot(deaf)
        async with asyncio.timeout(WAIT_S):
            while probe not in host.runtime._told_to_end_until:
                await asyncio.to_thread(machine.virsh, "shutdown", f"bc-{probe}")
        yield
    finally:
        await cancel_all(watching)


async def test_only_a_guest_s_own_decision_counts_as_a_shutdown(host, machine):
    async with watched(host, machine):
        own, pressed, signalled = [await host.boot(await host.plan()) for _ in range(3)]
        await host.press(own, sector.POWER_OFF)
        machine.virsh("shutdown", f"bc-{pressed}")
        machine.run("sh", "-c", f"kill -TERM {machine.guest_process(f'bc-{signalled}')}")
        await host.until_state(own, GuestState.SHUT_DOWN)
        await host.until_state(pressed, GuestState.OFF)
        await host.until_state(signalled, GuestState.OFF)


async def test_guests_shut_down_with_the_host_each_within_its_time_and_not_when_the_unit_is_stopped(host, machine):
    obedient = await host.boot(await host.plan())
    deaf = await host.boot(await host.plan(image=host.images.add(sector.DEAF), shutdown_timeout_ms=1000))
    host_shutdown.release(obedient)  # as if an earlier release had started it
    await host.runtime.look()
    # Each guest's first press fails, as it does while another job holds the domain.
    fail_once = '[ "$1" != shutdown ] || ! mkdir "/run/pressed-$2" || exit 1'

    def stop_unit(system_state):
        scripts = {"systemctl": f"echo {system_state}", "virsh": f'{fail_once}\nPATH=${{PATH#/run:}} exec virsh "$@"'}
        for name, script in scripts.items():
            Path("/run", name).write_text(f"#!/bin/sh\n{script}\n")
            Path("/run", name).chmod(0o755)
        return machine.run("env", f"PATH=/run:{os.environ['PATH']}", "sh", "/run/bcd-shutdown/script")

    assert not stop_unit("running")
    assert machine.virsh("domstate", f"bc-{obedient}") == "running"
    assert stop_unit("stopping") == f"bc-{deaf} has not shut down in time"
    ended = [machine.virsh("domstate", "--reason", f"bc-{guest}") for guest in (obedient, deaf)]
    assert ended == ["shut off (shutdown)", "shut off (destroyed)"]


def arguments_of(machine, guest):
    return machine.run("cat", f"/proc/{machine.guest_process(f'bc-{guest}')}/cmdline").replace("\0", " ")


async def test_a_guest_keeps_its_uuid_and_machine_type_in_another_allocation(host, machine):
    first = await host.plan(machine_type="pc-q35-6.2")
    guest = await host.boot(first)
    kept = re.search(r"-uuid (\S+)", arguments_of(machine, guest))[1]
    assert kept == domain_uuid(guest)
    second = await host.plan(machine_uuid=kept, machine_type="pc-q35-6.2")
    with pytest.raises(InstanceFailed, match="the instance that this one has replaced"):
        await host.runtime.start(second)
    await host.runtime.stop(guest, force=True)
    moved = await host.boot(second)
    assert re.search(f"-machine pc-q35-6.2,.* -uuid {kept}", arguments_of(machine, moved))
    # The old allocation is cleared once more, by a new bcd. That must not hit the domain which has its UUID now.
    await LibvirtKvm(SETTINGS).stop(guest, force=True)
    found = (await LibvirtKvm(SETTINGS).look())[moved]
    assert (found.state, found.machine_type) == (GuestState.RUNNING, "pc-q35-6.2")


async def test_a_domain_of_the_host_with_the_guests_uuid_is_named_and_left_alone(host, machine):
    machine.virsh("define", "/dev/stdin", stdin=FOREIGN.format("legacy"))
    plan = await host.plan(machine_uuid=machine.virsh("domuuid", "legacy"))
    with pytest.raises(InstanceFailed, match=r"own domain 'legacy' has the UUID .* undefine it"):
        await host.runtime.start(plan)
    await host.runtime.stop(plan.entry.allocation_id, force=True)
    machine.virsh("undefine", "legacy")


async def test_a_machine_type_that_the_host_lacks_gives_way_to_its_newest(host):
    unpinned = await host.boot(await host.plan())
    guest = await host.boot(await host.plan(machine_type="pc-q35-rhel9.4.0"))
    found = await host.runtime.look()
    assert found[guest].machine_type == found[unpinned].machine_type != ""


async def test_qemu_takes_its_fast_path(host, machine):
    machine.network.ip("tuntap add bcvmfast mode tap multi_queue")
    tap = Tap(name="bcvmfast", mac_address="52:54:00:00:00:01", queues=2)
    guest = await host.boot(dataclasses.replace(await host.plan(vcpus=2), tap=tap))
    arguments = arguments_of(machine, guest)
    for wanted in ('"mq":true', '"iothread":"iothread1"', '"aio":"native"', "virtio-tablet"):
        assert wanted in arguments


async def test_a_serial_log_of_an_earlier_release_goes_on_in_a_folder_of_its_own(host):
    plan = await host.plan()
    folder = SETTINGS.folder / plan.entry.allocation_id
    (folder / "serial.log.0").write_bytes(b"older\n")
    (folder / "serial.log").write_bytes(b"old\n")
    guest = await host.boot(plan)
    assert await host.runtime.read_log(guest, last_bytes=100) == b"older\nold\nboot 1\r\n"
    assert (folder / "serial.log").read_bytes() == (folder / "log/serial.log").read_bytes() == b"old\nboot 1\r\n"


async def test_a_sound_copy_leaves_no_error_in_libvirt_s_log(host, machine):
    plan = await host.plan()
    guest = await host.boot(plan)
    await host.runtime.copy(
        guest, plan.disks[0], plan.disks[0].path.with_name("copy-1.qcow2"), lambda _: asyncio.sleep(0)
    )
    assert "no domain backup job" not in (machine.folder / "libvirtd.log").read_text()


async def test_no_other_user_reaches_the_consoles_or_the_disks(host, machine):
    plan = await host.plan()
    guest = await host.boot(plan)
    folder = SETTINGS.folder / guest
    assert {stat.S_IMODE(path.stat().st_mode) for path in (folder, folder.parent)} == {0o711}
    assert {stat.S_IMODE(path.stat().st_mode) for path in folder.iterdir()} == {0o600, 0o700}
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
    found = (await small.runtime.look())[guest]
    assert (found.state, found.stalled) == (GuestState.RUNNING, True)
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
    assert sum(path.stat().st_size for path in (SETTINGS.folder / guest).glob("log/*")) <= bound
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


async def test_a_failed_start_names_its_fix(host, monkeypatch, tmp_path):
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


async def test_pages_without_a_mount_get_one_and_restart_libvirt_only_once(host, monkeypatch):
    """This host has no systemd. `make test-host` boots guests in such pages."""
    calls = []

    async def note(*argv, **_options):
        calls.append(argv)

    monkeypatch.setattr(hugetlbfs, "run_program", note)
    plan = await host.plan(memory_bytes=1 << 30, placement=messages.InstancePlacement(huge_page_bytes=1 << 30))
    for _ in range(2):
        with pytest.raises(InstanceFailed, match="hugetlbfs_mount"):
            await host.runtime.start(plan)
    assert [call[-1] for call in calls] == ["/dev/hugepages1024M", "libvirtd.service", "virtqemud.service"]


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
