"""`instances import` from a simulated Proxmox, through a real control plane, to a host that keeps disks as files."""

import itertools
import json
import os
import pty
import random
import signal
import subprocess
from pathlib import Path

import pytest

from bettercompute.cli.client import ApiClient
from bettercompute.cli.instances.importing import answers, proxmox, records, vm_import
from bettercompute.errors import Unavailable
from tests.e2e.conftest import BETTER_COMPUTE, dev_stack, until
from tests.hosts.machine import need
from tests.proxmox.node import MIB, SEED, Node, iso

VMIDS = itertools.count(101)
LAST_WORDS = "unmounted cleanly"
long = pytest.mark.long


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    need("qemu-nbd", "qemu-img")
    folder = tmp_path_factory.mktemp("stack")
    with dev_stack("--runtime", "files", "--nodes", "1", "--dir", str(folder)) as stack:
        stack.run("networks", "add", "old", "--range", "203.0.113.0/24", "--range", "2001:db8::/64")
        yield stack, folder


class OldHost(Node):
    def __init__(self, folder, site):
        super().__init__(folder)
        self.stack, self.stack_folder = site
        self.disks = {}

    def add(self, config=None, **more):
        """Make a VM with one disk on LVM, to which its guest writes when it shuts down."""
        vmid = next(VMIDS)
        volume = f"local-lvm:vm-{vmid}-disk-0"
        self.disks[vmid] = self.add_volume(volume, random.Random(vmid).randbytes(2 * MIB))
        config = {"scsi0": f"{volume},size=4M", "ipconfig0": f"ip=203.0.113.{vmid}/24", **(config or {})}
        self.add_vm(vmid, config, last_words={"file": str(self.disks[vmid]), "at": 9, "text": LAST_WORDS}, **more)
        return vmid

    def add_twin(self, vmid, *keys):
        """Make a stopped VM with other data, which has another VM's UUID and these of its settings."""
        return self.add({key: self.vm(vmid)["config"][key] for key in ("smbios1", *keys)}, running=False)

    def do(self, vmid, *options, check=True):
        source = (f"proxmox:{vmid}",) if isinstance(vmid, int) else (str(vmid),)
        return self.stack.run("instances", "import", *source, *options, check=check)

    def refusal(self, vmid, *options):
        done = self.do(vmid, *options, check=False)
        assert done.returncode, done.stderr
        return done.stderr

    def instance(self, vmid):
        return next((one for one in self.stack.client.pages("/v1/instances") if one["name"] == f"web-{vmid}"), None)

    def copy_of(self, vmid, name="root"):
        [path] = self.stack_folder.rglob(f"{self.instance(vmid)['allocation_id']}/{name}.imported")
        return path.read_bytes()

    def check_switched(self, vmid):
        vm = self.vm(vmid)
        assert (vm["status"], vm["config"]["onboot"], vm["config"]["lock"]) == ("stopped", "0", "migrate")
        assert self.instance(vmid)["state"] == "running"
        assert self.copy_of(vmid) == self.disks[vmid].read_bytes()
        assert LAST_WORDS.encode() in self.copy_of(vmid)


@pytest.fixture
def old(site, tmp_path, monkeypatch):
    host = OldHost(tmp_path / "pve", site)
    for name, value in host.environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(proxmox, "_NODES", host.folder / "nodes")
    yield host
    for instance in list(host.stack.client.pages("/v1/instances")):
        host.stack.client.delete(f"/v1/instances/{instance['instance_id']}")


def test_windows_arrives_with_its_licence_and_the_other_options_of_a_create(old):
    vmid = old.add({"ostype": "win10"})
    old.stack.run("prices", "set", "--licence", "windows=18")
    old.stack.run("spread-groups", "create", "apart")
    assert "give --licence" in old.do(vmid, "--timezone=UTC", "--dry-run").stderr
    options = ("--timezone=UTC", "--spread-group=apart", "--bandwidth=1Gbit", "--label=env=prod", "--title=Shop")
    assert "windoes has no price" in old.do(vmid, *options, "--licence=windoes").stderr
    old.do(vmid, *options, "--licence=windows", "--finish")
    wanted = {"licences": ["windows"], "bandwidth_bits_per_second": 10**9, "labels": {"env": "prod"}, "title": "Shop"}
    assert (wanted | {"spread_group": "apart"}).items() <= old.instance(vmid).items()
    old.stack.run("instances", "set", f"web-{vmid}", "--licence", "none")
    assert old.instance(vmid)["licences"] == []


def test_a_vm_is_copied_while_it_runs_and_then_switched_over(old):
    vmid = old.add()
    before = old.disks[vmid].read_bytes()
    assert f"web-{vmid}: importing on node-1, 203.0.113.{vmid}" in old.do(vmid).stdout
    assert (old.copy_of(vmid), old.disks[vmid].read_bytes(), old.changes()) == (before, before, [])

    done = json.loads(old.do(vmid, "--finish", "--json", "--allow", "tcp/22", "--reference", "ORD-7").stdout)
    old.check_switched(vmid)
    assert (old.instance(vmid)["allow"], old.instance(vmid)["reference"]) == (["tcp/22"], "ORD-7")
    assert (done["result"], done["sent_bytes"] // MIB, done["downtime_ms"] > 0) == ("finished", 1, True)
    assert done["way_back"][1:] == [f"qm unlock {vmid}", f"qm set {vmid} --onboot 1", f"qm start {vmid}"]
    assert not list((old.folder / "dev").iterdir()), "a volume has stayed active"


@long
def test_a_linked_clone_comes_with_its_volumes_cloud_init_drive_and_uefi_variables(old):
    variables = Path("/usr/share/OVMF/OVMF_VARS_4M.fd")
    if not variables.exists():
        pytest.skip("OVMF is not installed")
    base = old.add_volume("local:9000/base-9000-disk-0.raw", b"of the template")
    clone = old.add_volume("local:9000/base-9000-disk-0.raw/100/vm-100-disk-1.qcow2")
    create = ["qemu-img", "create", "-q", "-f", "qcow2", "-F", "raw", "-b"]
    subprocess.run([*create, "../9000/base-9000-disk-0.raw", clone], check=True)
    old.add_volume("local-lvm:vm-100-cloudinit", iso(SEED))
    old.add_volume("local-lvm:vm-100-disk-2", variables.read_bytes())
    config = {
        "virtio3": "local:9000/base-9000-disk-0.raw/100/vm-100-disk-1.qcow2",
        "ide2": "local-lvm:vm-100-cloudinit,media=cdrom",
        "bios": "ovmf",
        "machine": "q35",
        "efidisk0": "local-lvm:vm-100-disk-2,efitype=4m",
    }
    vmid = old.add(config)
    done = old.do(vmid, "--finish", "--nic-name", "ens192")
    assert "warning" not in done.stderr
    old.check_switched(vmid)
    [volume] = old.instance(vmid)["volumes"]
    assert old.copy_of(vmid, f"volume-{volume['volume_id']}") == base.read_bytes()
    assert "its own cloud-init drive" in old.stack.run("instances", "show", f"web-{vmid}").stdout

    subprocess.run([*create, old.disks[vmid], clone], check=True)
    unlisted = old.add({"virtio3": config["virtio3"]})
    said = " ".join(old.refusal(unlisted, "--dry-run").split())
    assert "is not in the VM's configuration" in said
    assert f"--backing-file {old.disks[vmid].resolve()}" in said
    old.do(unlisted, "--dry-run", "--drop", "disk-sharing", "--backing-file", str(old.disks[vmid].resolve()))
    old.add_volume("local-lvm:vm-100-disk-3", iso(SEED), size_bytes=0)
    seed_as_disk = old.add({"virtio1": "local-lvm:vm-100-disk-3"})
    assert "give --seed FILE and --skip-disk virtio1" in old.refusal(seed_as_disk, "--dry-run")


@long
def test_windows_keeps_secure_boot_and_its_clock_and_needs_a_new_tpm(old):
    if not (variables := Path("/usr/share/OVMF/OVMF_VARS_4M.ms.fd")).exists():
        pytest.skip("OVMF is not installed")
    old.add_volume("local-lvm:vm-100-disk-2", variables.read_bytes())
    config = {"ostype": "win11", "bios": "ovmf", "machine": "q35", "tpmstate0": "local-lvm:vm-100-disk-3"}
    vmid = old.add(config | {"efidisk0": "local-lvm:vm-100-disk-2,efitype=4m,pre-enrolled-keys=1"})
    assert "suspend BitLocker and give --new-tpm" in " ".join(old.refusal(vmid).split())
    old.do(vmid, "--new-tpm", "--timezone", "Europe/Berlin", "--finish")
    instance = old.instance(vmid)
    expected = {"os": "windows", "timezone": "Europe/Berlin", "secure_boot": True, "tpm": True}
    assert {key: instance[key] for key in expected} == expected


@long
@pytest.mark.parametrize(("machine", "is_kept"), [("q35", True), ("pc", False)])
def test_secure_boot_with_the_guests_own_keys_is_kept_or_named(old, machine, is_kept):
    if not (variables := Path("/usr/share/OVMF/OVMF_VARS_4M.snakeoil.fd")).exists():
        pytest.skip("OVMF is not installed")
    old.add_volume("local-lvm:vm-100-disk-2", variables.read_bytes())
    efi_disk = "local-lvm:vm-100-disk-2,efitype=4m,pre-enrolled-keys=0"
    vmid = old.add({"bios": "ovmf", "machine": machine, "efidisk0": efi_disk})
    said = " ".join(old.do(vmid, "--finish").stderr.split())
    assert (old.instance(vmid)["secure_boot"], "have Secure Boot keys" in said) == (is_kept, not is_kept)


@long
def test_a_vm_with_two_boot_disks_arrives_with_both_in_its_boot_order(old):
    old.add_volume("zfs:vm-100-disk-1", b"the rest of /boot")
    vmid = old.add({"scsi1": "zfs:vm-100-disk-1", "boot": "order=scsi0;scsi1"})
    old.do(vmid)
    config = old.vm(vmid)["config"]
    old.change(vmid, config=config | {"boot": "order=scsi0"})
    assert "in its devices" in " ".join(old.refusal(vmid).split())
    old.change(vmid, config=config)
    old.do(vmid, "--finish")
    old.check_switched(vmid)


@long
def test_a_dry_run_names_everything_and_nothing_is_dropped_without_an_option(old):
    old.add_volume("zfs:vm-100-disk-1")
    config = {
        "net1": "virtio=BC:24:11:99:99:99",
        "hostpci0": "0000:01:00",
        "tpmstate0": "zfs:vm-100-disk-2",
        "bios": "ovmf",
        "efidisk0": "zfs:vm-100-disk-1,pre-enrolled-keys=1",
        "scsi1": "gone:vm-100-disk-3",
        "scsi2": "/etc/hostname",
        "unused0": "zfs:vm-100-disk-4",
        "ipconfig0": "ip=203.0.113.10/24,gw=203.0.113.1,ip6=2001:db8::10/64,gw6=2001:db8::1",
    }
    vmid = old.add(config, firewall=True, ha="")
    said = old.refusal(vmid, "--dry-run", "--disk", "2MiB")
    drops = ("firewall", "nics", "passthrough", "tpm", "secure-boot")
    for part in (*(f"--drop {one}" for one in drops), "--skip-disk scsi1", "--skip-disk scsi2", "unused0"):
        assert part in said
    for part in ("no UEFI variables are copied", "high availability would restart it", "which exceeds the 2 MiB"):
        assert part in said
    assert "--drop tpm" in old.refusal(vmid)
    options = ("--drop", ",".join(drops), "--skip-disk", "scsi1,scsi2")
    done = old.do(vmid, "--dry-run", *options)
    assert "203.0.113.10, 2001:db8::10" in done.stdout
    assert "it will not reach 2001:db8::1" in done.stderr
    assert f"ha-manager remove vm:{vmid}" in old.refusal(vmid, "--finish", *options)
    assert (old.instance(vmid), old.changes(), (old.folder / "state").exists()) == (None, [], False)


@long
def test_a_dry_run_shows_what_a_later_pass_would_make_of_its_options(old, tmp_path):
    old.add_volume("zfs:vm-100-disk-5")
    old.add_volume("zfs:vm-100-cloudinit", iso(SEED))
    vmid = old.add({"scsi1": "zfs:vm-100-disk-5,size=8M", "ide2": "zfs:vm-100-cloudinit,media=cdrom"})
    first = ("--owner", "zetta", "--name", "shop", "--memory", "128MiB", "--disk", "8MiB", "--dhcp")
    done = old.do(vmid, "--dry-run", *first)
    shown = " ".join(done.stdout.split())
    assert shown.startswith(f"shop: would be imported on node-1, 203.0.113.{vmid} owner zetta plan none")
    assert "boot disk scsi0, 4 MiB, grown to 8 MiB volumes scsi1, 4 MiB cloud-init drive copied" in shown
    assert "scsi1 has 4 MiB, and its configuration states 8 MiB" in done.stderr
    for said in (done.stderr, old.do(vmid, *first).stderr):
        assert said.count("zetta has no account") == 1

    shown = " ".join(old.do(vmid, "--dry-run", "--allow", "tcp/22").stdout.split())
    assert (shown.startswith("shop: would go on"), shown.endswith("allow tcp/22 dhcp yes")) == (True, True), shown
    (tmp_path / "vms.csv").write_text(f"vmid,name\n{vmid},other\n")
    assert "with another --name" in old.refusal("--list", str(tmp_path / "vms.csv"), "--finish")
    assert old.changes() == []


@long
def test_what_cannot_be_shut_down_for_good_is_left_alone(old):
    old.add_other_guest(900, kind="lxc", node="pve1")
    old.add_other_guest(901, kind="qemu", node="pve2")
    for vmid, says in (
        (900, "is a container"),
        (901, "is on the node pve2"),
        (902, "has no VM 902"),
        (old.add({"lock": "backup"}), "it is locked (backup)"),
        (old.add({"lock": "migrate"}, running=False), "it is locked (migrate)"),
        (old.add({"lock": "suspended", "vmstate": "zfs:state"}, running=False), "it is hibernated"),
        (old.add(pending={"machine": "q35"}), "changes to its hardware are pending"),
    ):
        assert says in old.refusal(vmid, "--finish")
    assert old.changes() == []


@long
def test_all_rows_reserve_first_and_no_bad_row_stops_another(old, tmp_path):
    deaf, late, good = old.add(guest="deaf"), old.add(guest="late", ha="ignored", pending={"memory": "128"}), old.add()
    twin = old.add({"smbios1": old.vm(good)["config"]["smbios1"]})
    rows = ["VMs;", "VMID;Timeout", f"{deaf}.0;1s", "999;", f"{late};soon", f"{late};", f"{good};", f"{twin};"]
    (tmp_path / "vms.csv").write_text("\r\n".join(rows), encoding="utf-16")
    done = old.do("--list", str(tmp_path / "vms.csv"), "--finish", check=False)
    results = [line.split("\t")[2] for line in done.stdout.splitlines()[1:]]
    assert (done.returncode, results) == (1, ["failed", "failed", "failed", "finished", "finished", "failed"])
    assert "\tsent_bytes\tdowntime_ms\t" in done.stdout
    assert done.stderr.index("line 7 has the same UUID") < done.stderr.index("scsi0: sent")
    assert "has not shut down within 1s, and its power was not cut" in done.stderr
    assert (old.vm(deaf)["status"], old.vm(deaf)["config"]["onboot"]) == ("running", "1")
    assert (old.instance(deaf)["state"], old.vm(twin)["status"]) == ("importing", "running")
    old.check_switched(late)
    old.check_switched(good)


@long
def test_silent_guests_stop_a_list_and_only_they_go_back(old, tmp_path, monkeypatch):
    good, *silent, last = vmids = [old.add() for _ in range(5)]

    def probe(_, instance):
        """Every source answers at one of two addresses."""
        is_up = instance["state"] == "importing" or instance["name"] == f"web-{good}"
        return {instance["addresses"][0]: is_up, "2001:db8::9": False}

    monkeypatch.setattr(answers, "probe_addresses", probe)
    monkeypatch.setattr(answers, "deadline", lambda _: 0)
    (tmp_path / "vms.csv").write_text("\n".join(map(str, ["vmid", *vmids])))
    listed = ("--list", str(tmp_path / "vms.csv"))
    for attempt in range(2):
        said = old.refusal(*listed, "--finish")
        assert all(f"has not answered at 203.0.113.{vmid} within" in said for vmid in silent)
        assert ("at 2001:db8::9, and the source did not either" in said) == (attempt == 0)
        assert ("3 VMs before it are down" in said, old.vm(last)["status"]) == (True, "running")
    assert f"web-{silent[0]}" in old.stack.run("doctor", "--json", check=False).stdout

    old.do(silent[0], "--finish", "--no-check")
    results = [json.loads(line)["result"] for line in old.do(*listed, "--back", "--json").stdout.splitlines()]
    assert results == ["unchanged", "unchanged", "returned", "returned", "unchanged"]
    old.check_switched(good)
    for vmid in silent[1:]:
        assert (old.vm(vmid)["status"], old.vm(vmid)["config"]["onboot"], old.instance(vmid)) == ("running", "1", None)
    assert "an import has shut down" not in old.stack.run("doctor", "--json", check=False).stdout
    assert "runs again" in old.do(silent[1], "--back").stderr
    assert "no switch of it is recorded" in old.refusal(last, "--back")


def list_of(folder, *vmids):
    (folder / "vms.csv").write_text("\n".join(map(str, ["vmid", *vmids])))
    return "--list", str(folder / "vms.csv")


@long
def test_a_list_leaves_a_guest_in_service_that_has_answered_after_the_wait(old, tmp_path, monkeypatch):
    late, long_ago, silent = vmids = [old.add() for _ in range(3)]
    answering = set()
    monkeypatch.setattr(answers, "probe_addresses", lambda _, one: {one["addresses"][0]: one["name"] in answering})
    monkeypatch.setattr(answers, "deadline", lambda _: 0)
    listed = list_of(tmp_path, *vmids)
    old.refusal(*listed, "--finish")
    answering.add(f"web-{late}")
    backdate_switch(old, long_ago)
    old.stack.run("instances", "stop", f"web-{long_ago}", "--wait", "5m")  # as its customer may

    done = old.do(*listed, "--back", "--json", check=False)
    assert [old.vm(vmid)["status"] for vmid in vmids] == ["stopped", "stopped", "running"], done.stderr
    assert (old.instance(late)["state"], old.instance(long_ago)["state"]) == ("running", "stopped")
    assert (old.instance(silent), done.stderr.count("give --back for this VM alone")) == (None, 2)
    old.do(late, "--back")
    assert old.vm(late)["status"] == "running"


@long
def test_no_instance_is_deleted_for_a_source_that_has_lost_a_disk(old):
    volume = old.add_volume("nfs:vm-100-disk-1")
    vmid = old.add({"scsi1": "nfs:vm-100-disk-1"})
    old.do(vmid, "--finish")
    for disk in (old.disks[vmid], volume):
        disk.rename(away := disk.with_name("away"))
        assert "so the instance may be the only copy" in old.refusal(vmid, "--back")
        assert old.instance(vmid)["state"] == "running"
        away.rename(disk)
    old.do(vmid, "--back")
    assert old.vm(vmid)["status"] == "running"


def check_is_not_rolled_back(old, vmid, problem):
    changes, refusal = old.changes(), old.refusal(vmid, "--back")
    assert (problem in refusal, "may be the only copy" in refusal) == (True, True), refusal
    assert (old.instance(vmid)["state"], old.changes()) == ("running", changes)


@long
def test_no_instance_is_deleted_for_a_source_whose_disk_was_removed_or_replaced(old):
    old.add_volume("zfs:vm-100-disk-1", b"database")
    vmid = old.add({"scsi1": "zfs:vm-100-disk-1"})
    old.do(vmid, "--finish", "--disk", "16MiB")
    config, [volume] = old.vm(vmid)["config"], old.instance(vmid)["volumes"]
    for status in ("running", "stopped"):
        old.change(vmid, status=status, config={key: config[key] for key in config if key != "scsi1"})
        check_is_not_rolled_back(old, vmid, volume["volume_id"])
    old.add_volume("zfs:vm-100-disk-9", size_bytes=MIB)
    old.change(vmid, config=config | {"scsi0": "zfs:vm-100-disk-9"})
    check_is_not_rolled_back(old, vmid, "boot disk")
    # Proxmox gives a new volume the name of a deleted one.
    old.add_volume("zfs:vm-100-disk-1", b"another file system")
    old.change(vmid, config=config)
    check_is_not_rolled_back(old, vmid, volume["volume_id"])

    old.add_volume("nfs:vm-100-disk-5", b"database")  # as after `qm disk move`
    old.change(vmid, config=config | {"scsi1": "nfs:vm-100-disk-5"})
    allocation_id = old.instance(vmid)["allocation_id"]
    assert allocation_id in old.do(vmid, "--back").stderr
    assert (old.vm(vmid)["status"], old.instance(vmid)) == ("running", None)


@long
def test_a_record_without_fingerprints_still_shows_a_removed_or_blank_disk(old):
    old.add_volume("zfs:vm-100-disk-1", b"database", size_bytes=3 * MIB + 512)
    vmid = old.add({"scsi1": "zfs:vm-100-disk-1"})
    old.do(vmid, "--finish", "--disk", "16MiB")
    config, path = old.vm(vmid)["config"], records.read(old.instance(vmid)["imported"]["source_uuid"]).path
    version_6 = {key: value for key, value in json.loads(path.read_text()).items() if key != "disk_fingerprints"}
    path.write_text(json.dumps(version_6))
    old.change(vmid, config={key: config[key] for key in config if key != "scsi1"})
    check_is_not_rolled_back(old, vmid, "volume vol-")
    old.add_volume("zfs:vm-100-disk-9")
    old.change(vmid, config=config | {"scsi0": "zfs:vm-100-disk-9"})
    check_is_not_rolled_back(old, vmid, "boot disk")
    old.change(vmid, config=config)
    old.do(vmid, "--back")


@long
def test_an_instance_with_a_new_volume_must_be_deleted_before_the_rollback(old):
    old.add_volume("zfs:vm-100-disk-1")
    vmid = old.add({"scsi1": "zfs:vm-100-disk-1"})
    old.do(vmid, "--finish", "--skip-disk", "scsi1")
    old.stack.run("instances", "stop", f"web-{vmid}", "--wait", "5m")
    old.stack.run("instances", "set", f"web-{vmid}", "--volume", "4MiB", "--wait", "5m")
    assert "was added after the switch" in old.refusal(vmid, "--back")
    old.stack.run("instances", "delete", f"web-{vmid}", "--wait", "5m")
    old.do(vmid, "--back")
    assert old.vm(vmid)["status"] == "running"


@long
def test_a_source_is_not_started_beside_a_successor_of_its_instance(old, tmp_path, monkeypatch):
    vmid = old.add()
    old.do(vmid, "--finish")
    old.do(vmid, "--back")
    with monkeypatch.context() as other_user:
        other_user.setenv("XDG_STATE_HOME", str(tmp_path / "other"))
        old.do(vmid, "--finish")
    assert "has its MAC address" in old.refusal(vmid, "--back")
    old.check_switched(vmid)


@long
def test_a_source_is_not_started_with_an_ip_address_that_another_instance_has_got(old):
    vmid, other = old.add(), old.add(running=False)
    old.do(vmid, "--finish", "--address", f"203.0.113.{vmid},203.0.113.8")
    old.do(other, "--finish")
    old.stack.run("addresses", "assign", f"web-{vmid}-2", f"web-{other}", "--wait", "5m")
    assert f"web-{other} has its IP address 203.0.113.8" in old.refusal(vmid, "--back")
    old.stack.run("addresses", "unassign", f"web-{vmid}-2", "--wait", "5m")
    old.stack.run("addresses", "remove", f"web-{vmid}-2")
    old.check_switched(vmid)

    old.stack.run("instances", "delete", f"web-{vmid}", "--wait", "5m")
    old.do(heir := old.add(running=False), "--finish", "--address", f"203.0.113.{vmid}")
    assert f"web-{heir} has its IP address 203.0.113.{vmid}" in old.refusal(vmid, "--back")
    assert old.vm(vmid)["status"] == "stopped"
    old.stack.run("instances", "delete", f"web-{heir}", "--wait", "5m")
    assert f"networks set old --reserve 203.0.113.{vmid}`" in old.do(vmid, "--back").stderr
    old.stack.run("networks", "set", "old", "--reserve", f"203.0.113.{vmid}")
    assert "--reserve" not in old.do(vmid, "--back").stderr


@long
def test_a_disk_of_two_vms_needs_a_decision_and_is_not_copied_while_the_other_runs(old, tmp_path):
    data = old.add_volume("san:vm-100-disk-1", b"of both")
    keeper, other = (old.add({"scsi1": "san:vm-100-disk-1"}) for _ in range(2))
    said = old.refusal(*list_of(tmp_path, keeper, other), "--finish")
    assert all(f"scsi1 is also used by VM {vmid}" in said for vmid in (keeper, other))
    assert (old.instance(keeper), old.instance(other), old.changes()) == (None, None, [])

    accepted = ("--drop", "disk-sharing")
    old.do(keeper, *accepted)
    assert f"VM {other} may write to scsi1" in old.refusal(keeper, *accepted, "--finish")
    assert old.changes() == []
    old.do(other, "--skip-disk", "scsi1", "--finish")
    old.do(keeper, *accepted, "--finish")
    [volume] = old.instance(keeper)["volumes"]
    assert old.copy_of(keeper, f"volume-{volume['volume_id']}") == data.read_bytes()


@long
def test_a_vm_that_is_started_on_a_shared_disk_during_the_switch_keeps_the_instance_off(old, monkeypatch):
    old.add_volume("san:vm-100-disk-1")
    vmid, other = (old.add({"scsi1": "san:vm-100-disk-1"}, running=False) for _ in range(2))
    copy_disk = vm_import.copy_disk

    def start_other_and_copy(*arguments, **options):
        old.change(other, status="running")
        return copy_disk(*arguments, **options)

    monkeypatch.setattr(vm_import, "copy_disk", start_other_and_copy)
    assert f"VM {other} may write to scsi1" in old.refusal(vmid, "--drop", "disk-sharing", "--finish")
    assert old.instance(vmid)["state"] == "importing"


@long
def test_archives_of_one_list_that_name_one_volume_need_a_decision(old, tmp_path):
    for number in (1, 2):
        (folder := tmp_path / f"vm{number}").mkdir()
        (folder / "qemu-server.conf").write_text(
            f"scsi0: san:vm-{number}-disk-0\nscsi1: san:vm-1-disk-1\nnet0: virtio=BC:24:11:77:00:0{number}\n"
        )
        for key in ("scsi0", "scsi1"):
            (folder / f"disk-drive-{key}.raw").write_bytes(bytes(MIB))
    listed = list_of(tmp_path, tmp_path / "vm1", tmp_path / "vm2")
    assert "line 2 has the same disk san:vm-1-disk-1" in old.refusal(*listed, "--dry-run")
    old.do(*listed, "--dry-run", "--drop", "disk-sharing")


@long
def test_a_disk_with_larger_sectors_is_refused_before_anything_is_copied(old):
    protective_mbr = bytes(450) + b"\xee"
    old.add_volume("san:vm-100-disk-1", protective_mbr.ljust(4096, b"\0") + b"EFI PART")
    by_table = old.add({"scsi1": "san:vm-100-disk-1,scsiblock=1"})
    by_arguments = old.add({"args": "-global scsi-hd.logical_block_size=4096"})
    for vmid in (by_table, by_arguments):
        assert "sectors of 512 bytes" in old.refusal(vmid, "--finish", "--drop", "qemu-args")
        assert (old.instance(vmid), old.changes()) == (None, [])
    old.do(by_table, "--skip-disk", "scsi1", "--dry-run")
    old.add_volume("san:vm-100-disk-2", (protective_mbr.ljust(512, b"\0") + b"EFI PART").ljust(4096) + b"EFI PART")
    old.do(old.add({"scsi1": "san:vm-100-disk-2"}), "--dry-run")


def backdate_switch(old, vmid):
    record = records.read(old.instance(vmid)["imported"]["source_uuid"])
    record.switch_began_at_ms -= 7 * 86_400_000
    record.save()


@long
def test_a_list_returns_neither_a_vm_cancelled_since_nor_one_that_answers_by_its_turn(old, tmp_path, monkeypatch):
    cancelled, silent, late = vmids = [old.add() for _ in range(3)]

    def probe(_, instance):
        return {instance["addresses"][0]: instance["name"] == f"web-{late}" and old.vm(silent)["status"] == "running"}

    monkeypatch.setattr(answers, "probe_addresses", probe)
    monkeypatch.setattr(answers, "deadline", lambda _: 0)
    old.refusal(*list_of(tmp_path, *vmids), "--finish")
    backdate_switch(old, cancelled)
    old.stack.run("instances", "delete", f"web-{cancelled}", "--wait", "5m")
    old.do(*list_of(tmp_path, *vmids), "--back")
    assert [old.vm(vmid)["status"] for vmid in vmids] == ["stopped", "running", "stopped"]
    old.check_switched(late)


@long
def test_a_guest_that_shuts_down_after_the_command_has_ended_goes_back(old, tmp_path):
    alone, listed, long_ago, deaf = vmids = [old.add(guest="deaf") for _ in range(4)]
    old.refusal(*list_of(tmp_path, *vmids), "--finish", "--timeout", "1s")
    backdate_switch(old, long_ago)
    for vmid in (alone, listed, long_ago):
        old.change(vmid, status="stopped")
    old.do(*list_of(tmp_path, listed, long_ago, deaf), "--back")
    assert [old.vm(vmid)["status"] for vmid in vmids] == ["stopped", "running", "stopped", "running"]
    old.do(alone, "--back")
    assert (old.vm(alone)["status"], old.instance(deaf)["state"]) == ("running", "importing")


@long
def test_a_list_does_not_take_a_new_vm_for_the_one_that_had_its_vmid(old, tmp_path):
    vmid = old.add()
    listed = list_of(tmp_path, vmid)
    old.do(*listed, "--finish", "--owner", "acme")
    donor = old.add()
    old.add_vm(vmid, old.vm(donor)["config"])  # Proxmox gives out the lowest free VMID
    old.add_vm(donor, {})  # or the two would share a disk
    changes = old.changes()
    assert "was another VM" in old.refusal(*listed, "--finish", "--owner", "acme")
    assert (len(list(old.stack.client.pages("/v1/instances"))), old.changes()) == (1, changes)
    old.do(vmid, "--owner", "zeta")
    old.do(*listed, "--finish")


@long
def test_guests_that_shut_down_after_the_timeout_stop_a_list_and_are_started(old, tmp_path, monkeypatch):
    *slow, last = vmids = [old.add(guest="deaf") for _ in range(4)]
    carry_out = vm_import.VmImport.carry_out

    def carry_out_and_let_the_guest_end(self):
        carry_out(self)
        vmid = int(self.outcome.source.removeprefix("proxmox:"))
        if any(call.startswith(f"qm shutdown {vmid}") for call in old.changes()):
            old.change(vmid, status="stopped")

    with monkeypatch.context() as patch:
        patch.setattr(vm_import.VmImport, "carry_out", carry_out_and_let_the_guest_end)
        said = old.refusal(*list_of(tmp_path, *vmids), "--finish", "--keep-stopped", "--timeout", "1s")
    assert old.vm(last)["status"] == "running"
    assert said.count("has shut down after the timeout") == 3
    old.do(slow[0], "--finish", "--keep-stopped")
    assert old.instance(slow[0])["state"] == "running"
    old.do(*list_of(tmp_path, *vmids), "--back")
    assert [old.vm(vmid)["status"] for vmid in slow] == ["stopped", "running", "running"]


@long
def test_a_guest_that_shuts_down_late_does_not_arrive_stopped(old):
    vmid = old.add(guest="deaf")
    old.refusal(vmid, "--finish", "--keep-stopped", "--timeout", "1s")
    old.change(vmid, status="stopped")
    old.do(vmid, "--finish", "--keep-stopped")
    assert old.instance(vmid)["state"] == "running"


@long
def test_a_vm_without_a_known_address_is_not_shut_down_unasked(old):
    unknown, named, leased = (old.add({"ipconfig0": text}) for text in ("", "", "ip=dhcp"))
    assert "--drop addresses" in old.refusal(unknown, "--finish")
    assert old.instance(unknown) is None
    assert "--finish would be refused" in old.do(unknown).stderr
    assert "--drop addresses" in old.refusal(unknown, "--finish")
    assert old.changes() == []
    old.do(named, "--address", f"203.0.113.{named}")
    for vmid, *options in ((unknown, "--drop", "addresses"), (named,), (leased,)):
        old.do(vmid, "--finish", *options)
        old.check_switched(vmid)


def ip_filter(*entries):
    """Return what `pvesh` answers for a firewall that only prevents spoofing."""
    return {
        "firewall/options": {"enable": 1, "policy_in": "ACCEPT"},
        "firewall/ipset": [{"name": "ipfilter-net0"}],
        "firewall/ipset/ipfilter-net0": [{"cidr": entry} for entry in entries],
    }


def set_config(old, vmid, **settings):
    old.change(vmid, config=old.vm(vmid)["config"] | settings)


@long
def test_a_known_ipv6_address_does_not_stand_for_an_unknown_ipv4_address(old):
    leased = old.add({"ipconfig0": "ip=dhcp,ip6=2001:db8::99/64"})
    filtered = old.add({"ipconfig0": ""}, answers=ip_filter("203.0.113.64/29", "2001:db8::98"))
    off = old.add({"ipconfig0": "ip=dhcp,ip6=2001:db8::97/64"}, running=False)
    for vmid, *options in ((leased,), (leased, "--dhcp"), (filtered,), (off,)):
        assert "no IPv4 address of it is known" in old.refusal(vmid, "--finish", *options)
    assert "--finish would be refused" in old.do(filtered).stderr
    # The first copy has fixed the addresses, so the instance would get no new one.
    assert "delete that instance" in old.refusal(filtered, "--finish", "--drop", "addresses")
    assert old.changes() == []
    old.do(leased, "--finish", "--drop", "addresses")
    assert (old.instance(leased)["dhcp"], "." in old.instance(leased)["addresses"][0]) == (True, True)


@long
def test_a_vm_that_has_only_ipv6_is_imported_with_its_address(old):
    vmid = old.add({"ipconfig0": "ip6=2001:db8::96/64"})
    old.do(vmid, "--address", "2001:db8::96")
    old.do(vmid, "--finish")
    assert old.instance(vmid)["addresses"] == ["2001:db8::96"]


@long
def test_an_unknown_address_stays_unknown_on_another_node(old, tmp_path, monkeypatch):
    unknown, named = old.add({"ipconfig0": ""}), old.add({"ipconfig0": ""})
    old.do(unknown)
    old.do(named, "--address", f"203.0.113.{named}")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "other"))
    assert "its IP address is not known" in old.refusal(unknown, "--finish")
    old.do(unknown)  # this node has a record from now on
    assert "its IP address is not known" in old.refusal(unknown, "--finish")
    assert old.changes() == []
    old.do(unknown, "--finish", "--drop", "addresses")
    old.do(named)
    old.do(named, "--address", f"203.0.113.{named}")
    old.do(named, "--finish")
    old.check_switched(named)


@long
def test_a_list_says_that_it_cannot_return_a_vm_of_another_user(old, tmp_path, monkeypatch):
    vmid = old.add()
    old.do(vmid, "--finish")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "other"))
    assert "on the host that ran --finish" in old.do(*list_of(tmp_path, vmid), "--back").stderr
    old.do(vmid, "--finish", "--again")  # this user takes the import over
    old.stack.run("instances", "delete", f"web-{vmid}", "--wait", "5m")
    old.do(vmid, "--back")
    assert old.vm(vmid)["status"] == "running"


@long
def test_only_the_addresses_that_no_network_has_are_dropped(old):
    outside, kept = old.add({"ipconfig0": "ip=198.51.100.7/24,ip6=2001:db8::95/64"}), old.add()
    set_config(old, kept, ipconfig0=f"ip=203.0.113.{kept}/24,ip6=2001:db8:ffff::7/64")
    assert "is in no network" in old.refusal(outside)
    assert "is in no network" in old.refusal(outside, "--drop", "addresses", "--address", "198.51.100.7")
    assert "198.51.100.7" in old.do(outside, "--drop", "addresses").stderr
    for vmid in (outside, kept):
        old.do(vmid, "--finish", "--drop", "addresses")
        old.check_switched(vmid)
    assert "." in old.instance(outside)["addresses"][0]
    assert old.instance(kept)["addresses"] == [f"203.0.113.{kept}"]


@long
def test_an_address_that_the_source_has_lost_since_the_first_copy_stops_the_switch(old, tmp_path, monkeypatch):
    vmid = old.add(answers=ip_filter("203.0.113.22", "2001:db8::22"))
    old.do(vmid)
    old.change(vmid, answers=ip_filter("2001:db8::22"))
    problem = "its configuration does not have 203.0.113.22,"
    assert f"--finish would be refused, because {problem}" in " ".join(old.do(vmid).stderr.split())
    for options in ((), ("--drop", "addresses")):
        assert problem in " ".join(old.refusal(vmid, "--finish", *options).split())
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "other"))
    assert problem in " ".join(old.refusal(vmid, "--finish").split())
    assert old.changes() == []
    old.do(vmid, "--finish", *(f"--address={text}" for text in (f"203.0.113.{vmid}", "203.0.113.22", "2001:db8::22")))
    old.check_switched(vmid)


@long
def test_no_other_change_of_the_sources_addresses_gets_past_the_switch(old):
    vmid = old.add()
    old.do(vmid)
    config = old.vm(vmid)["config"]
    for said, changed in (
        (f"does not have 203.0.113.{vmid},", {"ipconfig0": "ip=dhcp"}),
        ("another --address", {"ipconfig0": "ip=203.0.113.23/24"}),
        ("another --address", {"ipconfig0": f"{config['ipconfig0']},ip6=2001:db8::23/64"}),
        ("in its MAC address", {"net0": "virtio=BC:24:11:99:99:23"}),
    ):
        old.change(vmid, config=config | changed)
        assert said in " ".join(old.refusal(vmid, "--finish").split())
    assert old.changes() == []


@long
def test_a_forgotten_seed_is_named(old, tmp_path):
    (seed := tmp_path / "seed.iso").write_bytes(iso(SEED))
    vmid = old.add()
    old.do(vmid, "--seed", str(seed))
    assert "--seed" in old.refusal(vmid, "--finish")
    assert old.changes() == []
    old.do(vmid, "--finish", "--seed", str(seed))
    old.check_switched(vmid)


@long
def test_a_known_address_is_not_called_unknown(old):
    named, filtered = old.add({"ipconfig0": ""}), old.add({"ipconfig0": ""}, answers=ip_filter("203.0.113.9"))
    old.do(named, "--address", f"203.0.113.{named}")
    for vmid in (named, filtered):
        assert "is not known" not in old.do(vmid, "--finish").stderr
    assert "is not known, so it gets" in old.do(old.add({"ipconfig0": "ip=dhcp"})).stderr


@long
@pytest.mark.parametrize("onboot", ["1", "0"])
def test_a_vm_that_is_suspended_after_its_rollback_stays_off(old, onboot):
    vmid = old.add({"onboot": onboot})
    old.do(vmid, "--finish", "--no-keep-stopped")
    old.do(vmid, "--back")
    old.run(f"qm shutdown {vmid}")
    set_config(old, vmid, onboot="0", lock="backup")
    changes = old.changes()
    assert "already rolled back" in old.do(vmid, "--back").stderr
    assert old.changes() == changes
    old.run(f"qm unlock {vmid}")
    old.do(vmid, "--finish", "--again")
    assert old.instance(vmid)["state"] == "stopped"
    old.do(vmid, "--back")
    assert (old.vm(vmid)["status"], old.vm(vmid)["config"]["onboot"]) == ("stopped", "0")


@long
def test_a_rollback_of_an_older_release_is_not_repeated_either(old):
    vmid = old.add()
    old.do(vmid, "--finish")
    instance = old.instance(vmid)
    old.do(vmid, "--back")
    stored = {"instance_id": instance["instance_id"], "had_autostart": True, "is_locked": False, "was_switched": True}
    records.read(instance["imported"]["source_uuid"]).path.write_text(json.dumps(stored))
    old.run(f"qm shutdown {vmid}")
    set_config(old, vmid, onboot="0")
    old.do(vmid, "--back")
    old.do(vmid, "--finish", "--again")
    assert old.instance(vmid)["state"] == "stopped"


@long
def test_a_rollback_leaves_the_lock_of_a_vm_that_the_import_has_not_locked(old):
    vmid = old.add(guest="deaf")
    old.refusal(vmid, "--finish", "--timeout", "1s")
    old.change(vmid, status="stopped")
    set_config(old, vmid, lock="backup")
    old.do(vmid, "--back", check=False)
    assert old.vm(vmid)["config"].get("lock") == "backup"


@long
def test_keep_stopped_holds_until_it_is_changed_or_the_instance_is_deleted(old):
    kept, changed, deleted = (old.add(running=False) for _ in range(3))
    for vmid in (kept, changed, deleted):
        old.do(vmid, "--keep-stopped")
    old.do(changed, "--no-keep-stopped")
    old.stack.run("instances", "delete", f"web-{deleted}", "--wait", "5m")
    old.do(suspended := old.add({"onboot": "0"}, running=False), "--no-keep-stopped")
    for vmid in (kept, changed, suspended):
        assert "keep-stopped" not in old.do(vmid, "--finish").stderr
    assert "starts the instance all the same" in old.do(deleted, "--finish").stderr
    states = [old.instance(vmid)["state"] for vmid in (kept, changed, deleted, suspended)]
    assert states == ["stopped", "running", "running", "running"]


@long
def test_a_suspended_vm_arrives_stopped_and_one_that_was_shut_down_to_move_starts(old):
    suspended, by_hand = old.add({"onboot": "0"}, running=False), old.add({"onboot": "0"})
    old.do(by_hand)
    old.run(f"qm shutdown {by_hand} --timeout 60 --forceStop 0")
    for state, vmid, *options in (
        ("stopped", suspended),
        ("running", by_hand),
        ("running", old.add(running=False)),
        ("running", old.add(), "--keep-stopped"),
        ("stopped", old.add(running=False), "--keep-stopped"),
    ):
        old.do(vmid, "--finish", *options)
        assert old.instance(vmid)["state"] == state
    old.stack.run("instances", "start", f"web-{suspended}", "--wait", "5m")
    old.do(suspended, "--back")
    assert (old.vm(suspended)["status"], "lock" in old.vm(suspended)["config"]) == ("stopped", False)


@long
def test_a_lost_terminal_ends_a_list_only_after_the_switch_under_way(old, tmp_path):
    first, second = old.add(), old.add()
    (tmp_path / "vms.csv").write_text(f"vmid\n{first}\n{second}\n")
    words = ("instances", "import", "--list", tmp_path / "vms.csv", "--finish", "--yes")
    terminal, line = pty.openpty()
    command = ["env", "--default-signal=HUP", *BETTER_COMPUTE, *words]
    with subprocess.Popen(command, env=old.stack.environment, stdout=line, stderr=line, process_group=0) as job:
        os.close(line)
        with os.fdopen(terminal, "rb") as screen:
            next(text for text in screen if b"shutting it down" in text)
        # Again and again, so that it also meets `qm` and `qemu-nbd`.
        until(lambda: os.killpg(job.pid, signal.SIGHUP) or job.poll(), what="its end", timeout_s=300, pause_s_max=0.02)
    old.check_switched(first)
    assert (job.returncode, old.vm(second)["status"]) == (-signal.SIGHUP, "running")


@long
def test_the_predicted_downtime_counts_all_that_the_last_pass_reads(old):
    vmid = old.add()
    assert "to read 2 MiB, plus its shutdown and boot" in old.do(vmid, "--dry-run").stderr
    assert "predicted" not in old.do(old.add()).stderr  # a first copy's time is that of the network
    old.disks[vmid].write_bytes(bytes(128 * MIB))  # without holes, like a block device
    done = old.do(vmid, "--json")
    assert ("to read 128 MiB" in done.stderr, json.loads(done.stdout)["predicted_downtime_ms"] > 0) == (True, True)


@long
def test_the_way_back_lifts_only_the_protection_that_the_import_gave(old):
    vmid = old.add()
    assert "--no-protected && " in old.do(vmid, "--finish", "--protected", "--delete-protection").stderr
    old.do(vmid, "--back")
    assert (old.vm(vmid)["status"], old.instance(vmid)) == ("running", None)
    old.do(vmid, "--again")
    assert "to give up its copy" in old.refusal(vmid, "--back")
    old.do(vmid, "--finish")
    old.stack.run("instances", "set", f"web-{vmid}", "--protected")
    assert "is protected" in old.refusal(vmid, "--back")
    old.stack.run("instances", "set", f"web-{vmid}", "--no-protected")


@long
@pytest.mark.parametrize("added", [{}, {"is_switching": True, "stays_stopped": False}], ids=["0.4.0", "version 2"])
def test_a_switch_with_an_older_record_goes_back(old, added):
    vmid = old.add()
    old.do(vmid, "--finish")
    stored = {"instance_id": old.instance(vmid)["instance_id"], "had_autostart": True, "is_locked": True}
    stored |= {"was_switched": True, "shutdown_at_ms": None, "backing_files": {}, **added}
    records.read(old.instance(vmid)["imported"]["source_uuid"]).path.write_text(json.dumps(stored))
    old.do(vmid, "--back")
    assert (old.vm(vmid)["status"], old.vm(vmid)["config"]["onboot"], old.instance(vmid)) == ("running", "1", None)


@long
def test_only_the_vm_that_was_switched_over_deletes_its_instance(old, tmp_path):
    vmid = old.add()
    copied, restored = old.add_twin(vmid), old.add_twin(vmid, "net0", "ipconfig0", "name")
    old.do(vmid, "--finish", "--address", f"203.0.113.{vmid},203.0.113.7")
    changes, record = old.changes(), records.read(old.instance(vmid)["imported"]["source_uuid"])
    for words in ((copied, "--back"), (restored, "--finish", "--again"), (restored, "--back")):
        assert f"is the import of proxmox:{vmid}" in old.refusal(*words)
    record.is_switching = True  # a list rolls back only an unfinished switch
    record.save()
    (tmp_path / "vms.csv").write_text(f"vmid\n{restored}\n")
    assert f"is the import of proxmox:{vmid}" in old.refusal("--list", str(tmp_path / "vms.csv"), "--back")
    record.source = ""  # as 0.5.0 has left it
    record.save()
    assert "another MAC address" in old.refusal(copied, "--back")
    assert (old.instance(vmid)["state"], old.changes()) == ("running", changes)

    assert f"addresses remove web-{vmid}-2`" in old.do(vmid, "--back").stderr
    assert (old.vm(vmid)["status"], old.instance(vmid)) == ("running", None)
    old.stack.run("addresses", "remove", f"web-{vmid}-2")


@long
def test_an_old_copy_of_a_vm_does_not_overwrite_its_import(old, tmp_path, monkeypatch):
    vmid = old.add()
    restored = old.add_twin(vmid, "net0", "ipconfig0", "name")
    (archive := tmp_path / "extracted").mkdir()
    config = old.vm(vmid)["config"]
    (archive / "qemu-server.conf").write_text("".join(f"{key}: {text}\n" for key, text in config.items()))
    (archive / "disk-drive-scsi0.raw").write_bytes(bytes(4 * MIB))
    old.do(vmid)
    for words in ((restored, "--finish"), (restored,), (archive, "--finish")):
        assert f"is the import of proxmox:{vmid}" in old.refusal(*words)
    with monkeypatch.context() as other_host:
        other_host.setenv("XDG_STATE_HOME", str(tmp_path / "other"))
        assert "it may be an old copy" in old.refusal(restored, "--finish")
    assert (old.instance(vmid)["state"], old.copy_of(vmid)) == ("importing", old.disks[vmid].read_bytes())

    old.do(restored, "--again")
    assert old.copy_of(vmid) == old.disks[restored].read_bytes()
    assert f"is the import of proxmox:{restored}" in old.refusal(vmid, "--finish")
    assert old.changes() == []


@long
def test_a_fault_of_all_rows_does_not_take_the_whole_list_down(old, tmp_path, monkeypatch):
    def finish(*_, **__):
        raise Unavailable("the database is down")

    monkeypatch.setattr(vm_import.VmImport, "_finish", finish)
    vmids = [old.add() for _ in range(4)]
    (tmp_path / "vms.csv").write_text("\n".join(map(str, ["vmid", *vmids])))
    assert "3 VMs before it are down" in old.refusal("--list", str(tmp_path / "vms.csv"), "--finish")
    assert [old.vm(vmid)["status"] for vmid in vmids] == ["stopped"] * 3 + ["running"]


@long
@pytest.mark.parametrize(
    ("calls", "action"),
    [
        (["qm set"], "kill before"),
        (["qm set"], "kill after"),
        (["qm shutdown"], "kill after"),
        (["qm shutdown", "qm set", "qm set"], "kill after"),
        (["qm shutdown", "perl"], "kill after"),
        (["qm shutdown", "perl", "perl"], "kill after"),
        (["qm shutdown", "perl", "perl", "qm status", "qm status"], "kill after"),
    ],
    ids=["copied", "autostart-off", "shut-down", "locked", "opened", "copied-last", "finished"],
)
def test_the_same_command_goes_on_after_a_kill(old, calls, action):
    vmid = old.add()
    old.at(*calls, action=action)
    command = [*BETTER_COMPUTE, "instances", "import", f"proxmox:{vmid}", "--finish"]
    assert subprocess.run(command, env=old.stack.environment, check=False).returncode == -signal.SIGKILL
    assert old.vm(vmid)["status"] == "stopped" or old.instance(vmid)["state"] == "importing"
    assert f"qm set {vmid} --onboot 1" in old.do(vmid, "--finish").stderr
    old.check_switched(vmid)


@long
def test_the_autostart_of_before_a_kill_is_put_back(old):
    vmid = old.add(guest="deaf")
    old.at("qm set", action="kill after")
    command = [*BETTER_COMPUTE, "instances", "import", f"proxmox:{vmid}", "--finish"]
    subprocess.run(command, env=old.stack.environment, check=False)
    assert old.vm(vmid)["config"]["onboot"] == "0"
    old.refusal(vmid, "--finish", "--timeout", "1s")
    assert old.vm(vmid)["config"]["onboot"] == "1"


@long
def test_lost_answers_start_one_instance_and_never_the_source(old, monkeypatch):
    def post(client, path, *arguments, **options):
        answer = send(client, path, *arguments, **options)
        if path.endswith("/finish"):
            raise Unavailable("no answer")
        return answer

    vmid, send = old.add(), ApiClient.post
    old.at("qm shutdown", action="lose the answer")
    old.at("qm shutdown", "qm set", "qm set", action="lose the answer")
    with monkeypatch.context() as patch:
        patch.setattr(ApiClient, "post", post)
        patch.setattr(vm_import, "_FINISH_MS", 0)
        assert "the instance may be running: do not start the source" in old.refusal(vmid, "--finish")
    changes = old.changes()
    for _ in range(2):
        assert json.loads(old.do(vmid, "--finish", "--json").stdout)["sent_bytes"] == 0
    old.check_switched(vmid)
    assert old.changes() == changes

    old.run(f"qm unlock {vmid}")
    old.run(f"qm start {vmid}")
    assert "it is running, although it was imported" in old.refusal(vmid, "--finish")
    assert old.vm(vmid)["status"] == "running"


@long
def test_a_source_that_is_started_during_the_last_pass_keeps_the_instance_off(old):
    vmid = old.add()
    old.at("qm shutdown", "perl", "qm status", "qm status", action="start")
    assert "it was started again" in old.refusal(vmid, "--finish")
    assert old.instance(vmid)["state"] == "importing"
    old.run(f"qm unlock {vmid}")
    old.do(vmid, "--finish")
    old.check_switched(vmid)


@long
def test_an_import_that_a_program_has_finished_too_early_gets_its_last_pass(old):
    vmid = old.add()
    old.do(vmid)
    until(lambda: old.instance(vmid)["imported"]["ready"], what="the host's report")
    old.stack.client.post(f"/v1/imports/web-{vmid}/finish", {})
    until(lambda: old.instance(vmid)["reason"] == "import-incomplete", what="the host's refusal")
    old.do(vmid, "--finish")
    old.check_switched(vmid)


@long
def test_the_way_back_works_and_only_an_option_imports_the_vm_again(old, tmp_path):
    vmid = old.add()
    delete, *commands = json.loads(old.do(vmid, "--finish", "--json").stdout)["way_back"]
    old.stack.run(*delete.split()[1:])
    for command in commands:
        old.run(command)
    assert (old.vm(vmid)["status"], old.vm(vmid)["config"]["onboot"], old.instance(vmid)) == ("running", "1", None)
    (tmp_path / "vms.csv").write_text(f"vmid\n{vmid}\n")
    changes, listed = old.changes(), ("--list", str(tmp_path / "vms.csv"))
    for words in ((*listed, "--finish"), listed, (vmid, "--dry-run")):
        assert "it was switched over before" in old.refusal(*words)
    assert "--again is for one VM" in old.refusal(*listed, "--again")
    assert (old.changes(), old.instance(vmid)) == (changes, None)

    old.do(vmid, "--again")
    with records.lock_record(old.vm(vmid)["config"]["smbios1"].removeprefix("uuid=")):
        assert "another command is importing it" in old.refusal(vmid, "--finish")
    old.do(*listed, "--finish")
    old.check_switched(vmid)
    assert "already imported" in old.do(*listed, "--finish").stderr


@long
def test_an_archive_needs_a_choice_for_its_seed_and_for_a_missing_disk(old, tmp_path):
    vmid = old.add({"scsi1": "zfs:vm-100-disk-1,backup=0", "ide2": "zfs:vm-100-cloudinit,media=cdrom"})
    (folder := tmp_path / "extracted").mkdir()
    (folder / "qemu-server.conf").write_text(
        "".join(f"{key}: {text}\n" for key, text in old.vm(vmid)["config"].items())
    )
    (folder / "disk-drive-scsi0.raw").write_bytes(os.urandom(MIB))
    assert "disk-drive-scsi0.raw is truncated" in old.refusal(folder, "--finish", "--skip-disk", "scsi1", "--no-seed")
    (folder / "disk-drive-scsi0.raw").write_bytes(disk := os.urandom(4 * MIB))
    (tmp_path / "seed.iso").write_bytes(iso(SEED))
    subprocess.run(["qemu-img", "convert", "-O", "qcow2", "seed.iso", "seed.qcow2"], cwd=tmp_path, check=True)
    said = old.refusal(folder)
    assert "scsi1: it is not in the archive" in said
    assert "give --seed FILE or --no-seed" in said
    assert "may replace the SSH host keys" in old.do(folder, "--dry-run", "--skip-disk", "scsi1", "--no-seed").stderr
    done = old.do(folder, "--finish", "--skip-disk", "scsi1", "--seed", str(tmp_path / "seed.qcow2"))
    assert f"the way back: better-compute instances delete {old.instance(vmid)['instance_id']}" in done.stderr
    until(lambda: old.instance(vmid)["state"] == "running", what="the start")
    assert (old.copy_of(vmid), old.state["calls"]) == (disk, [])
