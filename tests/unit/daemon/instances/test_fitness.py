"""What a host says that it lacks, and who may have it tried. tests/hosts/test_fitness.py has the real libvirt."""

import asyncio
import json
from dataclasses import replace

import pytest

from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances import files
from bettercompute.daemon.instances.cloud_hypervisor import landlock
from bettercompute.daemon.instances.disks.disk_usage import DiskUsage
from bettercompute.daemon.instances.examination import Verdict, examine, judge_space
from bettercompute.daemon.instances.fitness import Fitness
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.sections import SectionFailed
from bettercompute.daemon.status.conditions import Conditions
from bettercompute.protocol import messages
from bettercompute.testing.sim.virtual_loop import VirtualLoop
from tests.unit.daemon import tunnel_bench
from tests.unit.daemon.instances.pci_bus import COMPUTE, GPU, PciBus
from tests.unit.daemon.instances.signed_specs import publish, signed_report
from tests.unit.daemon.instances.uefi_samples import KEYED
from tests.unit.daemon.instances.worker_bench import Bench

MIB, GIB = 1 << 20, 1 << 30
BOTH = ("libvirt-kvm", "cloud-hypervisor")
SOUND = "echo '<value>efi</value>'"


def fails(text):
    return f'echo "error: {text}" >&2; exit 1'


@pytest.mark.parametrize(
    ("without", "virsh", "stated"),
    [
        ("", SOUND, []),
        ("dev/kvm", SOUND, [("no-kvm", "", "instances")]),
        ("dev/net/tun", SOUND, [("no-tun", "", "instances")]),
        ("programs/nft", SOUND, [("no-program", "", "instances")]),
        ("programs/tc", SOUND, [("no-tc", "", "")]),
        ("programs/nbdcopy", SOUND, [("no-backup-programs", "", "")]),
        ("programs/systemd-run", SOUND, [("no-program", BOTH[1], "instances")]),
        ("CLOUDHV.fd", SOUND, [("no-firmware", BOTH[1], "instances")]),
        (f"sys/bus/pci/devices/{GPU}/iommu_group", SOUND, [("no-iommu", "", "gpus")]),
        ("landlock", SOUND, [("no-landlock", BOTH[1], "")]),
        ("programs/virsh", SOUND, [("no-libvirt", "", "instances")]),
        ("", fails("failed to connect to the hypervisor"), [("no-libvirt", "", "instances")]),
        ("", fails("the accel 'kvm' is not supported"), [("no-kvm", BOTH[0], "instances")]),
        ("", fails("unable to find any emulator"), [("no-qemu", BOTH[0], "instances")]),
        ("", "true", [("no-uefi", BOTH[0], "uefi")]),
        ("proc/self/mounts", SOUND, [("no-hugetlbfs", BOTH[0], "huge-pages")]),
        ("programs/swtpm_setup", SOUND, [("no-swtpm", BOTH[0], "tpm")]),
        ("etc/qemu/firmware/keys.json", SOUND, [("no-secure-boot", BOTH[0], "secure-boot")]),
    ],
)
async def test_each_lack_is_found_and_closes_only_what_needs_it(tmp_path, monkeypatch, without, virsh, stated):
    bus = PciBus(tmp_path)
    bus.add(GPU, COMPUTE, group=7)
    contents = {f"programs/{name}": "" for name in ("qemu-img", "nft", "ip", "tc", "cloud-hypervisor", "systemd-run")}
    contents |= {f"programs/{name}": "" for name in ("age", "zstd", "nbdcopy", "qemu-nbd", "qemu-storage-daemon")}
    contents |= {"programs/virsh": f"#!/bin/sh\n{virsh}\n", "dev/kvm": "", "CLOUDHV.fd": "", "landlock": ""}
    contents |= {"sys/devices/system/cpu/online": "0-1\n", "proc/meminfo": "MemTotal: 8388608 kB\n"}
    contents |= {"sys/kernel/mm/hugepages/hugepages-2048kB/nr_hugepages": "8\n", "dev/net/tun": ""}
    contents |= {"proc/self/mounts": "hugetlbfs /dev/hugepages hugetlbfs rw,nosuid,nodev,relatime,pagesize=2M 0 0\n"}
    contents |= {f"programs/{name}": "" for name in ("swtpm", "swtpm_setup", "swtpm_ioctl")}
    firmware = {"interface-types": ["uefi"], "targets": [{"architecture": "x86_64"}]}
    firmware["features"] = ["secure-boot", "enrolled-keys"]
    contents["etc/qemu/firmware/keys.json"] = json.dumps(
        firmware | {"mapping": {"nvram-template": {"filename": "/keys"}}}
    )
    (tmp_path / "keys").write_bytes(KEYED)
    for name, text in contents.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    if without:
        (tmp_path / without).unlink()
    # Programs are looked for below the root, and virsh is also run.
    monkeypatch.setenv("PATH", f"/programs:{tmp_path}/programs")
    monkeypatch.setattr(landlock, "landlock_abi", lambda: 2 if without == "landlock" else 3)
    settings = InstancesSettings(folder=tmp_path / "disks", firmware=tmp_path / "CLOUDHV.fd")
    found = await examine(BOTH, settings, bus.root)
    assert [(one.reason, one.runtime, one.closes) for one in found if one.reason] == stated
    if without == "dev/kvm":
        emulated = await examine(BOTH, replace(settings, accelerator="tcg"), bus.root)
        assert [one.runtime for one in emulated if one.reason == "no-kvm"] == [BOTH[1]]


def test_space_is_low_before_it_is_full_and_neither_flaps():
    reason, seen = "", []
    for free_mib in (10_240, 10_239, 12_000, 511, 600, 640, 12_800):
        storage = messages.VolumeStorage(total_bytes=4_000 * GIB, available_bytes=free_mib * MIB)
        seen.append(reason := judge_space(storage, before=reason).reason)
    assert seen == ["", "disk-low", "disk-low", "disk-full", "disk-full", "disk-low", ""]


class LackingHost:
    is_real = True

    def __init__(self):
        self.verdicts, self.looks = [Verdict(name="kvm", reason="no-kvm", message="cure", closes="instances")], 0

    async def examine(self):
        self.looks += 1
        return self.verdicts

    async def try_out(self, _examined, **_options):
        return []

    async def clear_trial(self):
        pass


def test_only_an_enabled_host_has_a_condition_and_a_fixed_lack_clears():
    async def story():
        host, conditions, standing = LackingHost(), Conditions(lambda: 0), set()
        fitness = Fitness(
            conditions, may_host=lambda: "open" in standing, is_enabled=lambda: "enabled" in standing, changed=list
        )

        async def after(*news):
            standing.update(news)
            fitness.standing_changed()
            await asyncio.sleep(61)
            return [lack.reason for lack in fitness.lacks], [one.type for one in conditions.shown()]

        fitness.follow(host)
        task = asyncio.create_task(fitness.run())
        assert (await after(), host.looks) == ((["not-examined"], []), 0)
        assert await after("open") == (["no-kvm"], [])
        assert await after("enabled") == (["no-kvm"], ["HostUnfit"])
        verdicts, host.verdicts = host.verdicts, []
        assert await after() == ([], [])
        host.verdicts = [Verdict(name="tpm", reason="no-swtpm", message="fix", closes="tpm")]
        assert await after() == (["no-swtpm"], [])
        host.verdicts = verdicts
        assert await after() == (["no-kvm"], ["HostUnfit"])
        task.cancel()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(story())


async def test_a_scheduled_reboot_closes_the_host_only_to_migrations(tmp_path):
    (tmp_path / "run/systemd/shutdown").mkdir(parents=True)
    (tmp_path / "run/systemd/shutdown/scheduled").write_text("MODE=reboot\n")
    verdicts = await examine((), InstancesSettings(folder=tmp_path), replace(HostRoot.live(), folder=tmp_path))
    assert [one.closes for one in verdicts if one.reason == "shutting-down"] == ["migrations"]


async def test_a_host_that_waits_for_approvers_is_not_tried():
    bench = Bench()
    bench.refusal = SectionFailed("approval-required", "approvers must let this node host instances")
    await bench.start()
    try:
        with pytest.raises(HandlerFailed, match="approval-required"):
            await bench.part.check()
        bench.refusal = None
        assert [check.outcome for check in await bench.part.check()] == ["ok", "skipped"]
    finally:
        await bench.part.close()


async def test_the_room_is_measured_again_when_a_spec_has_been_applied(tmp_path, monkeypatch):
    room, storage = files.pretended_room()
    monkeypatch.setattr(
        files, "pretended_room", lambda: (messages.HostRoom.FromString(room.SerializeToString()), storage)
    )
    monkeypatch.setattr("bettercompute.daemon.instances.part._MEASURE_S", 3_600)
    config = DaemonConfig(state_dir=tmp_path / "state", instances=InstancesSettings(runtime="files"))
    async with tunnel_bench.Bench(config).running() as bench:
        room.huge_pages.add(size_bytes=2 * MIB, count=8)
        publish(bench)
        assert (await signed_report(bench, lambda body: body.room.huge_pages)).room.huge_pages[0].count == 8


@pytest.mark.parametrize(
    ("free_gib", "trash_gib", "growth_gib", "before", "reason"),
    [
        (200, 0, 900, "", ""),
        (199, 0, 900, "", "disk-low"),
        (199, 1, 900, "", ""),
        (199, 0, 199, "", ""),
        (249, 0, 900, "disk-low", "disk-low"),
        (250, 0, 900, "disk-low", ""),
    ],
)
def test_a_thin_host_warns_early_if_its_guests_can_fill_it(free_gib, trash_gib, growth_gib, before, reason):
    storage = messages.VolumeStorage(total_bytes=1_000 * GIB, available_bytes=free_gib * GIB)
    usage = DiskUsage(removable_bytes=trash_gib * GIB, growth_bytes=growth_gib * GIB)
    assert judge_space(storage, before=before, usage=usage).reason == reason
    storage.available_bytes -= 50 * GIB  # a backup's copy changes nothing
    usage = DiskUsage(removable_bytes=trash_gib * GIB, growth_bytes=growth_gib * GIB, copy_bytes=50 * GIB)
    assert judge_space(storage, before=before, usage=usage).reason == reason
