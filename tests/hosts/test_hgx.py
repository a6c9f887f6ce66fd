"""Bookings with the default settings on an HGX node that has persistence mode, Fabric Manager and a DCGM exporter."""

import json
import shutil
import signal
from dataclasses import replace

import pytest

from bettercompute.daemon.devices import nvidia
from bettercompute.daemon.handlers import HandlerFailed, diag_dcgm, gpu_reset
from bettercompute.daemon.inventory import gpus
from bettercompute.daemon.inventory.nvml_process import NvmlProcess
from bettercompute.errors import Unavailable
from bettercompute.protocol import messages
from bettercompute.protocol.assignments import slice_of
from tests.hosts import gpu_stand_in
from tests.hosts.gpu_stand_in import FIRST, PARTS, SECOND, UUIDS
from tests.hosts.hgx import ADDRESSES, EXPORTER, FABRIC_MANAGER, Hgx, uuid_of
from tests.unit.daemon.devices.devices_bench import ACTIVE, DELETED, ENDING, WAITING, allocation, entry

HANDED_OVER, OVER, STUCK = (ACTIVE, ""), (DELETED, ""), (ENDING, "device-not-clean")


@pytest.fixture
async def node(tmp_path, monkeypatch):
    machine, describe = Hgx(tmp_path).install(programs=tmp_path / "usr/bin"), nvidia._process

    def with_service(pid):
        """The stand-in's services have no control groups."""
        service = next((name for name, its in machine.services().items() if its == pid), "")
        return replace(describe(pid), service=service, slices=frozenset({"system.slice"} if service else ()))

    monkeypatch.setattr(nvidia, "_process", with_service)
    async with gpu_stand_in.Node(machine) as running:
        yield running


@pytest.fixture
def in_a_child(node, monkeypatch):
    """Let the node read NVML as bcd does."""
    monkeypatch.syspath_prepend(node.machine.modules)
    node.root = replace(node.root, calls=replace(node.root.calls, nvml=NvmlProcess))
    return node.root


def systemctl_calls(node, verb):
    return [line for line in (node.folder / "systemctl.log").read_text().splitlines() if line.startswith(verb)]


def write_cdi(node, *uuids):
    (node.folder / "etc/cdi").mkdir(exist_ok=True)
    (node.folder / "libcuda.so.570").touch()
    edits = {"mounts": [{"hostPath": "/libcuda.so.570"}]}
    devices = [{"name": uuid} for uuid in uuids]
    (node.folder / "etc/cdi/nvidia.json").write_text(
        json.dumps({"kind": "nvidia.com/gpu", "devices": devices, "containerEdits": edits})
    )


class Command:
    """What a handler needs of its context."""

    timeout_ms = 100_000

    def __init__(self, payload):
        self.payload, self.run_program = payload, gpu_stand_in.programs()
        self.cancelled = self.run_program.cancelled

    async def progress(self, *_):
        pass


async def test_a_gpu_changes_hands_beside_a_neighbour_and_nothing_else_is_disturbed(node, in_a_child):
    fabric_manager = node.machine.services()[FABRIC_MANAGER]
    await node.put(entry(1, FIRST), entry(2, SECOND), then={1: HANDED_OVER, 2: HANDED_OVER})
    mine, neighbour = node.run(FIRST), node.run(SECOND, opens="dev/nvidia1")
    await node.put(node.changed(2, ends_at_ms=9), node.ended(1), entry(3, FIRST), then={1: OVER, 3: HANDED_OVER})
    assert (mine.wait(), neighbour.poll(), node.machine.resets()) == (-signal.SIGTERM, None, [FIRST])
    assert [node.machine.state(address)["PersistenceMode"] for address in ADDRESSES] == [1] * 8
    await node.until(lambda: node.machine.services().keys() == {FABRIC_MANAGER, EXPORTER})
    assert (node.machine.services()[FABRIC_MANAGER], systemctl_calls(node, "daemon-reload")) == (fabric_manager, [])
    assert not any(one.HasField("fault") for report in node.reports for one in report.room.devices)
    assert node.holding() == {}
    unit = (node.folder / "etc/systemd/system" / slice_of(allocation(2))).read_text()
    assert ("DevicePolicy=closed" in unit, "/dev/char/195:1 rw" in unit, "195:0 " in unit) == (True, True, False)


async def test_the_next_customer_finds_the_settings_that_the_provider_had_made(node):
    for address in (FIRST, SECOND):
        node.machine.change(address, PowerManagementLimit=500_000)
    before = [node.machine.state(address) for address in (FIRST, SECOND)]
    await node.put(entry(1, *ADDRESSES, binding="node"), then={1: HANDED_OVER})
    node.machine.change(FIRST, MigMode=1, parts=list(PARTS), PersistenceMode=0)
    node.machine.change(SECOND, pending={"EccMode": 0}, ComputeMode=2, PowerManagementLimit=200_000)
    nvtop = node.run("", opens="dev/nvidia5", deaf=True)
    await node.put(node.ended(1), entry(2, *ADDRESSES), then={1: OVER, 2: HANDED_OVER})
    assert [node.machine.state(address) for address in (FIRST, SECOND)] == before
    assert (nvtop.wait(), node.listed()) == (-signal.SIGKILL, list(ADDRESSES))


async def test_each_sign_of_a_fault_is_read_and_a_programs_own_error_is_none(node, in_a_child):
    machine, (lost, dark, removed, remapped, errors, halted, unlinked, sound) = node.machine, ADDRESSES
    bus = node.folder / "sys/bus/pci/devices"
    for address, name in ((lost, "lost"), (remapped, "remap-failed"), (errors, "uncorrected"), (unlinked, "link-down")):
        (machine.gpu(address) / name).touch()
    (bus / dark / "config").write_bytes(b"\xff" * 64)
    shutil.rmtree(bus / removed)
    for number in (13, 31, 43, 63, 94):
        machine.log_xid(sound, number)
    machine.log(f"NVRM: Xid (PCI:{sound[:-2]}): 79, written by a program", priority=12)
    machine.log_xid(halted, 119)
    faults = dict.fromkeys((lost, dark, removed), "gone")
    faults |= {remapped: "remap-failed", errors: "uncorrected-error", halted: "xid", unlinked: "nvlink-down"}
    node.part.inventory_changed()
    await node.until(lambda: node.faults() == faults)
    await node.put(entry(1, lost), entry(2, sound), then={1: (WAITING, "device-fault"), 2: HANDED_OVER})
    assert [one.uuid for one in node.reports[-1].room.devices] == list(UUIDS.values())
    assert f"{halted}: Xid 119" in node.holding()["DeviceFault"]


async def test_a_slow_gpu_is_read_and_neither_a_customers_settings_nor_a_narrow_slot_is_a_fault(node):
    braked, narrow, capped, in_narrow_slot = ADDRESSES[:4]
    (port := node.folder / "sys/bus/pci/port").mkdir()
    (port / "max_link_width").write_text("8\n")
    await node.part.close()
    (link := node.folder / "sys/bus/pci/devices" / in_narrow_slot).rename(port / in_narrow_slot)
    link.symlink_to(port / in_narrow_slot)
    for address, name in ((braked, "braked"), (narrow, "narrow"), (capped, "capped"), (in_narrow_slot, "narrow")):
        (node.machine.gpu(address) / name).touch()
    await node.start()
    await node.until(node.faults)
    assert node.faults() == {braked: "slowdown", narrow: "pcie-narrow"}
    assert "the power brake" in node.holding()["DeviceFault"]


async def test_a_booked_mig_part_that_the_driver_has_lost_is_a_fault(node):
    node.machine.change(FIRST, MigMode=1, parts=[PARTS[0], None, PARTS[1]])
    await node.until(lambda: PARTS[1] in node.listed())
    await node.put(entry(1, PARTS[0]), entry(2, PARTS[1]), then={1: HANDED_OVER, 2: HANDED_OVER})
    node.machine.change(FIRST, parts=[None, None, PARTS[1]])
    await node.until(lambda: node.faults() == {PARTS[0]: "part-missing"})


async def test_a_broken_library_or_fabric_is_a_fault_until_it_works_again(node, in_a_child):
    (node.folder / "init-error").write_text("LIB_RM_VERSION_MISMATCH")
    await node.until(lambda: node.faults() == dict.fromkeys(ADDRESSES, "nvml-failed"))
    (node.folder / "init-error").unlink()
    await node.until(lambda: not node.faults())
    node.machine.systemctl("stop", FABRIC_MANAGER)
    node.machine.change(FIRST, fabric_reads=1)
    await node.put(entry(1, FIRST), then={1: (WAITING, "device-fault")})
    assert "error 802" in node.status(1).message
    node.machine.systemctl("start", FABRIC_MANAGER)
    await node.put(then={1: HANDED_OVER})


async def test_a_reader_that_hangs_is_killed_and_one_that_crashes_takes_nothing_with_it(node, in_a_child):
    await node.part.close()
    (node.machine.gpu(FIRST) / "hangs").touch()
    nvml = NvmlProcess()
    nvml.nvmlInit()
    child, nvml._call_s = nvml._child, 0.1
    with pytest.raises(Unavailable, match="NVML has not answered"):
        nvml.nvmlDeviceGetHandleByIndex(0)
    assert child.returncode == -signal.SIGKILL
    (node.machine.gpu(FIRST) / "hangs").unlink()
    assert [gpu.uuid for gpu in gpus.collect(in_a_child).gpus] == list(UUIDS.values())
    (node.machine.gpu(SECOND) / "crashes").touch()
    assert "Unknown Error" in str(gpus.collect(in_a_child).gpus[1].unreadable)


async def test_a_failed_query_of_one_gpu_is_named_and_leaves_all_gpus_in_the_inventory(node, in_a_child):
    await node.part.close()
    (node.machine.gpu(SECOND) / "serial-unreadable").touch()
    found = gpus.collect(in_a_child).gpus
    assert [gpu.uuid for gpu in found] == [uuid_of(address) for address in ADDRESSES]
    assert [(gpu.pci_address, gap.what) for gpu in found for gap in gpu.unreadable] == [
        (SECOND, f"{gpus.NVML} nvmlDeviceGetSerial")
    ]


async def test_a_reset_that_is_refused_for_good_stops_the_monitors_only_twice(node):
    await node.put(entry(1, FIRST), then={1: HANDED_OVER})
    (drm := node.folder / "sys/module/nvidia_drm/parameters").mkdir(parents=True)
    (drm / "modeset").write_text("Y\n")
    vars(node.ports.timing).update(retry_s=0.01, retry_s_max=0.01)
    await node.put(node.ended(1), then={1: STUCK})
    assert "nvidia_drm" in node.status(1).message
    await node.until(lambda: len(systemctl_calls(node, "is-active dcgm")) > 5)
    assert (len(systemctl_calls(node, f"stop {EXPORTER}")), node.machine.state(FIRST)["PersistenceMode"]) == (2, 1)
    shutil.rmtree(drm.parent)
    await node.configure()
    await node.put(then={1: OVER})


async def test_the_check_resets_a_free_gpu_and_names_what_a_customer_would_meet(node):
    async def check():
        return [(one.name, one.outcome, one.reason) for one in await node.part.check()]

    write_cdi(node, *UUIDS.values())
    await node.put(entry(1, ADDRESSES[7]), then={1: HANDED_OVER})
    assert await check() == [("gpu-health", "ok", ""), ("gpu-handover", "ok", "")]
    assert (node.machine.resets(), node.machine.state(ADDRESSES[6])["PersistenceMode"]) == ([ADDRESSES[6]], 1)

    stranger = node.run("", opens="dev/nvidia6")
    write_cdi(node, *list(UUIDS.values())[1:])
    (node.folder / "run/nvidia/driver/usr").mkdir(parents=True)
    warnings = [("gpu-setup", "warning", reason) for reason in ("driver-in-container", "reset-blocked", "stale-cdi")]
    assert (await check())[1:] == [*warnings, ("gpu-handover", "failed", "device-not-clean")]
    await node.until(lambda: "DeviceSetup" in node.holding())
    for words in ("driver.enabled=false", f"pid {stranger.pid} (cat)", "lacks GPU-1", "nvidia-cdi-refresh"):
        assert words in node.holding()["DeviceSetup"]
    assert [one.device_id for one in node.reports[-1].room.devices if one.stale_cdi] == [FIRST]
    await node.put(entry(2, ADDRESSES[6]), then={2: HANDED_OVER})

    (node.folder / "libcuda.so.570").unlink()
    await node.put(entry(3, SECOND), then={3: HANDED_OVER})
    await node.until(
        lambda: all("libcuda.so.570, which is gone" in one.stale_cdi for one in node.reports[-1].room.devices[1:])
    )


async def test_gpu_reset_spares_a_booked_gpu_and_gets_past_the_monitors(node, monkeypatch):
    monkeypatch.setitem(gpu_reset._ENVIRONMENT, "PATH", str(node.folder / "usr/bin"))
    handler = gpu_reset.GpuReset(node.root.calls.nvml, devices=lambda: node.part)
    await node.put(entry(1, FIRST, booking_id="b1"), then={1: HANDED_OVER})
    with pytest.raises(HandlerFailed, match="booking b1 has GPU-1"):
        await handler.run(Command(messages.GpuResetPayload(gpu_uuids=["GPU-1"])))
    node.machine.log_xid(SECOND, 109)
    await node.until(lambda: node.faults() == {SECOND: "needs-reset"})
    await handler.run(Command(messages.GpuResetPayload(gpu_uuids=["GPU-2"])))
    await node.until(lambda: not node.faults())
    assert (node.machine.resets(), node.machine.state(SECOND)["PersistenceMode"]) == ([SECOND], 1)
    assert EXPORTER in node.machine.services()


async def test_the_gpu_that_fails_dcgms_test_goes_off_sale(node, monkeypatch):
    results = [{"entity_id": 0, "status": "Pass"}, {"entity_id": 1, "status": "Fail", "warnings": ["it forgets"]}]
    report = {"DCGM Diagnostic": {"test_categories": [{"tests": [{"name": "memory", "results": results}]}]}}
    (program := node.folder / "usr/bin/dcgmi").write_text(f"#!/bin/sh\necho '{json.dumps(report)}'\nexit 226\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(program.parent))
    with pytest.raises(HandlerFailed, match="diag-failed"):
        await diag_dcgm.DiagDcgm(node.root.calls.nvml, devices=lambda: node.part).run(
            Command(messages.DiagDcgmPayload())
        )
    await node.until(lambda: node.faults() == {SECOND: "diag-failed"})
    assert "memory failed: it forgets" in node.holding()["DeviceFault"]


async def test_the_list_tells_numa_nodes_bridges_and_iommu_groups(node):
    assert [(one.numa_node, one.nvlink_group) for one in node.reports[-1].room.devices] == [(0, "")] * 4 + [(1, "")] * 4
    (node.folder / "dev/nvidia-nvswitchctl").unlink()
    bus = node.folder / "sys/bus/pci/devices"
    (card := bus / "0000:3d:00.0").mkdir()
    (card / "class").write_text("0x020000\n")
    for number, members in enumerate(([FIRST, SECOND], [ADDRESSES[2], card.name], [ADDRESSES[3]])):
        (group := node.folder / f"groups/{number}/devices").mkdir(parents=True)
        for address in members:
            (group / address).touch()
            (bus / address / "iommu_group").symlink_to(group.parent)
    node.part.inventory_changed()
    await node.until(lambda: node.reports[-1].room.devices[0].nvlink_group)
    assert [
        (one.nvlink_group, one.iommu_group, card.name in one.no_passthrough)
        for one in node.reports[-1].room.devices[:4]
    ] == [(FIRST, "0", False), (FIRST, "0", False), (ADDRESSES[2], "", True), (ADDRESSES[2], "", False)]
