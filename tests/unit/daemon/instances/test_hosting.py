"""Which runtime a node lists, what room it states, and which specs it obeys."""

from dataclasses import replace
from pathlib import Path

import pytest

from bettercompute.daemon.config import DaemonConfig, parse
from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances.hosting import CAPABILITIES, LocalHosting, Means
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.capabilities import is_in_report
from bettercompute.protocol.statuses import Status
from bettercompute.system import system_world
from tests.unit.daemon.instances.signed_specs import publish, signed_report
from tests.unit.daemon.instances.worker_bench import entry
from tests.unit.daemon.inventory.recorded import host_at, recorded_host
from tests.unit.daemon.tunnel_bench import Bench, bench_in

PROGRAMS = ("age", "zstd", "nbdcopy", "qemu-nbd", "qemu-storage-daemon", "rbd", "rados", "setpriv", "wg", "dnsmasq")
RBD_MODULE = "usr/lib/x86_64-linux-gnu/qemu/block-rbd.so"


@pytest.fixture
def equipped(tmp_path, monkeypatch):
    """A machine that has all that a host can use, except virsh."""
    monkeypatch.setenv("PATH", "/usr/bin")
    for name in (*(f"usr/bin/{program}" for program in PROGRAMS), RBD_MODULE, "proc/net/if_inet6"):
        (tmp_path / "root" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "root" / name).touch(0o755)
    return host_at(tmp_path / "root")


def hosting(runtime, config, root):
    means = Means(
        world=system_world(), boot_id="b", root=lambda: root, config=lambda: config, driver={}.get, keeps_trash=bool
    )
    return LocalHosting(runtime, config, means)


async def test_the_room_is_that_of_the_machine_and_of_the_file_system_that_will_hold_the_folder(tmp_path):
    config = DaemonConfig(state_dir=tmp_path, instances=InstancesSettings(folder=tmp_path / "not" / "yet"))
    room, storage = await hosting("libvirt-kvm", config, recorded_host(tmp_path / "root", "gpu_server")).measure()
    assert [(one.numa_node, one.cpus) for one in room.processors] == [(0, "0-1,4-5"), (1, "2-3,6-7")]
    pages = {(one.numa_node, one.size_bytes): one.count for one in room.huge_pages}
    assert pages == {(0, 2 << 20): 512, (0, 1 << 30): 16, (1, 2 << 20): 512}
    assert room.memory_bytes == 2_113_459_212 * 1024
    assert room.disk_bytes == storage.total_bytes >= storage.available_bytes > 0
    assert not (tmp_path / "not").exists()


@pytest.mark.parametrize(
    ("folder", "swaps", "taken_mib"),
    [
        ("/opt/disks", ["/swap"], 64),
        ("/opt/disks", ["/swap", "/root/more", "/dev/sda3"], 128),
        ("/opt/disks", [r"/srv/my\040pool/swap"], 0),
        ("/srv/my pool/disks", ["/swap", r"/srv/my\040pool/swap"], 64),
        ("/srv/my pool/disks", ["/subvolume/swap", "/subvolume2/swap"], 64),
    ],
)
async def test_swap_files_on_the_file_system_of_the_disks_are_not_for_sale(tmp_path, folder, swaps, taken_mib):
    root = recorded_host(tmp_path / "root", "gpu_server")
    (root.folder / "proc/self").mkdir(exist_ok=True)
    (root.folder / "proc/self/mountinfo").write_text(
        "22 1 8:2 / / rw - ext4 /dev/sda2 rw\n"
        "23 22 0:31 /@disks /srv/my\\040pool rw - btrfs /dev/md0 rw\n"
        "24 22 0:31 /@swap /subvolume rw - btrfs /dev/md0 rw\n"
    )
    areas = "".join(f"{path:40}file\t\t65536\t\t0\t\t-2\n" for path in swaps)
    (root.folder / "proc/swaps").write_text(f"Filename\t\t\t\tType\t\tSize\t\tUsed\t\tPriority\n{areas}")
    config = DaemonConfig(state_dir=tmp_path, instances=InstancesSettings(folder=Path(folder)))
    room, storage = await hosting("libvirt-kvm", config, root).measure()
    assert storage.total_bytes - room.disk_bytes == taken_mib << 20


@pytest.mark.parametrize(
    ("without", "lost"),
    [
        (RBD_MODULE, {"instance.pools"}),
        ("usr/bin/setpriv", {"instance.pools"}),
        ("usr/bin/dnsmasq", {"instance.dhcp"}),
        ("usr/bin/wg", {"instance.live-move", "instance.private-networks"}),
        ("proc/net/if_inet6", {"instance.live-move", "instance.private-networks"}),
    ],
)
def test_capabilities_follow_from_the_root_alone(equipped, without, lost):
    (equipped.folder / without).unlink()
    assert set(CAPABILITIES) - set(hosting("libvirt-kvm", DaemonConfig(), equipped).capabilities()) == lost


def test_a_driver_lists_its_runtime_itself_and_pins_no_cpus(equipped):
    served = hosting("libvirt-kvm", DaemonConfig(drivers={"libvirt-kvm": Path("/run/s")}), equipped)
    assert served.manifests() == []
    assert set(CAPABILITIES) - set(served.capabilities()) == {
        "instance.placement",
        "instance.cpu-limit",
        "instance.snapshots",
        "instance.snapshot-move",
        "instance.import",
        "instance.kept-devices",
        "instance.live-move",
        "instance.pools",
        "instance.private-networks",
        "instance.cd-drives",
        "instance.password",
        "instance.secure-boot",
        "instance.tpm",
        "instance.windows",
        "instance.nested",
        "instance.disk-growth",
        "host.memory-overcommit",
    }


async def test_a_node_becomes_a_host_when_virsh_is_found_and_signs_its_room_in_each_session(tmp_path, equipped):
    bench = bench_in(tmp_path)
    bench.config = replace(bench.config, instances=InstancesSettings(folder=tmp_path / "disks"))
    async with bench.running():
        assert list(bench.session.hello.drivers) == []
        assert set(CAPABILITIES).isdisjoint(bench.session.hello.capabilities)
        (equipped.folder / "usr/bin/virsh").touch()
        bench.agent.node.reconfigure()
        for session_id in ("s2", "s3"):
            bench.session = await bench.gateway.session()
            hello = bench.session.hello
            assert list(hello.drivers) == [messages.DriverManifest(name="libvirt-kvm", version="kvm", kind="runtime")]
            assert set(CAPABILITIES) - set(hello.capabilities) == set(filter(is_in_report, CAPABILITIES))
            bench.session.welcome(session_id=session_id)
            assert (await signed_report(bench)).session_id == session_id
            bench.session.end(Status.UNAVAILABLE, "go", reason="draining", pushback_ms=1)


async def test_an_unsigned_spec_makes_no_instance(tmp_path):
    config = DaemonConfig(state_dir=tmp_path / "state", instances=InstancesSettings(runtime="files"))
    async with Bench(config, signed=False).running() as bench:
        publish(bench, entry())
        reasons = []
        while "unsigned" not in reasons:
            report = await bench.session.frame("status")
            reasons = [section.reason for section in report.sections]
        assert list(report.instances) == []
    assert not (tmp_path / "state/instances").exists()


@pytest.mark.parametrize(
    ("values", "sentence"),
    [
        ({"runtime": "qemu"}, "one of libvirt-kvm, cloud-hypervisor, files, none; a driver needs its table"),
        ({"accelerator": "xen"}, "one of kvm, tcg"),
        ({"folder": "disks"}, "an absolute path"),
        ({"uplink": 'eth0" accept'}, "the name of a network interface"),
        ({"uplink": ["eth0", ""]}, "a list of network interfaces"),
        ({"nested": "often"}, "true or false"),
        ({"closed_networks": ["10.0.0.1/8"]}, "a list of networks"),
        ({"closed_networks": ["fe80::%x/64"]}, "a list of networks"),
        *(
            ({"nat_addresses": [text]}, "a list of IPv4 unicast addresses")
            for text in ("203.0.113.5/32", "2001:db8::1", "127.0.0.1", "224.0.0.1", "255.255.255.255")
        ),
        ({"nat_ports_per_instance": 65_536}, "a whole number from 64"),
        ({"keep_deleted_s": -1}, "a whole number from 0"),
    ],
)
def test_a_wrong_setting_is_refused_with_what_is_allowed(values, sentence):
    with pytest.raises(Refused, match=f"instances.{next(iter(values))} = .*{sentence}"):
        parse({"instances": values}, path=Path("bcd.toml"))


def test_a_host_may_have_several_uplinks_and_no_nested_guests():
    settings = parse({"instances": {"uplink": ["eth0", "eth1"], "nested": False}}, path=Path("bcd.toml")).instances
    assert settings == InstancesSettings(uplink=("eth0", "eth1"), nested=False)


def test_a_driver_may_be_the_runtime():
    values = {"instances": {"runtime": "qemu", "keep_deleted_s": "2h"}, "drivers": {"qemu": {"socket": "/run/s"}}}
    assert parse(values, path=Path("bcd.toml")).instances == InstancesSettings(runtime="qemu", keep_deleted_s=7200)
