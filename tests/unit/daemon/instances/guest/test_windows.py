"""What Windows gets from its host, without libvirt. tests/hosts/guest/test_windows.py has the real parts."""

import json
import os
import random
import re
from pathlib import Path
from xml.etree.ElementTree import fromstring

import pytest

from bettercompute.daemon.instances.guest import cloudbase_init, guest_agent
from bettercompute.daemon.instances.guest.cloud_init import cidata_disk, cidata_files
from bettercompute.daemon.instances.libvirt.domain import domain_xml
from bettercompute.daemon.instances.migration import hardware
from bettercompute.daemon.instances.ports import Seed
from bettercompute.daemon.instances.runtime import Disk, Plan
from bettercompute.pki.passwords import mixed_password
from bettercompute.protocol import messages

ID = "01a22a37-e4e6-7184-8fe3-411f268aae1d"
NETWORK = messages.InstanceNetwork(mac_address="52:54:00:00:00:01", addresses=["203.0.113.8/31", "2001:db8::1/64"])
DISKS = (
    Disk(path=Path("/x/root-0.qcow2"), format="qcow2", serial="root"),
    Disk(path=Path("/x/cidata.iso"), format="raw", serial="cidata", read_only=True),
)


def spec(**fields):
    return messages.InstanceSpec(**{"allocation_id": ID, "name": "desk", "os": "windows", "vcpus": 1, **fields})


def xml_of(entry, accelerator="kvm", **fields):
    plan = Plan(entry=entry, disks=DISKS, tap=None, **fields)
    return domain_xml(plan, accelerator=accelerator, serial_socket=Path("/s"), serial_log=Path("/l"), direct_io=False)


@pytest.mark.parametrize("password", [b"", b'Secret"}]1'])
def test_extra_addresses_are_added_beside_the_lease(tmp_path, password):
    extra = [{"name": "order-" + "a" * 12, "prefix": "198.51.100.7/32"}]
    entry, seed = spec(networks=[NETWORK], dhcp=True, floating_addresses=extra), Seed(first_password=password)
    files = cidata_files(entry, seed)
    assert b"198.51.100.7" not in files["network-config"]
    user_data = json.loads(files["user-data"].removeprefix(b"#cloud-config\n"))
    [command] = user_data["runcmd"]
    assert re.search("coexistence=enabled && .* add address eth0 198.51.100.7 ", command)
    assert ("users" in user_data) == bool(password)
    assert cidata_files(entry, Seed(user_data=b"#ps1\n"))["user-data"] == b"#ps1\n"

    (drive := tmp_path / "cidata.iso").write_bytes(cidata_disk(entry, seed))
    os.utime(drive, (0, 0))
    cloudbase_init.erase_passwords([drive])
    assert b"Secret" not in drive.read_bytes()


def test_only_windows_under_a_capable_kvm_is_enlightened():
    domains = (xml_of(spec()), xml_of(spec(), "tcg"), xml_of(spec(), hyperv=False), xml_of(spec(os="")))
    found = [("<stimer" in xml, "hypervclock" in xml) for xml in domains]
    assert found == [(True, True), (False, False), (False, False), (False, False)]


@pytest.mark.parametrize("hyperv", [True, False])
def test_a_migrating_guest_keeps_the_enlightenments_of_its_boot(hyperv):
    running = xml_of(spec(machine_type="pc-q35-7.2"), hyperv=hyperv, cpu_model="EPYC")
    arriving = hardware.with_hardware(xml_of(spec()), hardware.describe(running))
    assert (arriving.count("<stimer"), arriving.count("hypervclock")) == (hyperv, hyperv)


def test_the_seed_is_a_cd_except_for_a_rescue_system():
    rescued = spec(rescue_image=messages.InstanceImage(name="rescue"))
    kinds = [[one.get("device") for one in fromstring(xml_of(entry)).iter("disk")] for entry in (spec(), rescued)]
    assert kinds == [["disk", "cdrom"], ["disk", "disk"]]
    assert "vendor-data" in cidata_files(rescued, Seed())


def test_the_seed_has_the_forms_that_cloudbase_init_reads():
    entry = spec(ssh_authorized_keys=["ssh-ed25519 AAAA"], networks=[NETWORK], dhcp=True)
    files = cidata_files(entry, Seed(user_data=b"\xef\xbb\xbf#ps1\n", nameservers=("192.0.2.53",)))
    assert json.loads(files["meta-data"])["public-keys"] == {"0": {"openssh-key": "ssh-ed25519 AAAA"}}
    assert json.loads(files["network-config"])["config"][0]["subnets"] == [
        {"type": "dhcp"},
        {"type": "static6", "address": "2001:db8::1/64", "gateway": "fe80::1"},
    ]
    assert files["user-data"] == b"#ps1\n"
    assert "network-config" not in cidata_files(spec(), Seed())


def test_the_first_password_leaves_the_cd_after_an_hour(tmp_path):
    seed, drive = Seed(first_password=b'Hunter2"}]}\\'), tmp_path / "cidata.iso"
    [user] = json.loads(cidata_files(spec(), seed)["user-data"].removeprefix(b"#cloud-config\n"))["users"]
    assert (user["name"], user["passwd"].encode()) == ("Administrator", seed.first_password)
    drive.write_bytes(made := cidata_disk(spec(), seed))
    with drive.open("rb", buffering=0) as as_qemu:
        cloudbase_init.erase_passwords([tmp_path / "gone.iso", drive])
        assert drive.read_bytes() == made
        os.utime(drive, (0, drive.stat().st_mtime - 3601))
        cloudbase_init.erase_passwords([drive])
        erased = as_qemu.read()
    assert (len(erased), b"Hunter2" in erased, b"local-hostname" in erased) == (len(made), False, True)


def test_what_an_agent_says_is_short_printable_and_without_the_password():
    said = "unable to execute QEMU agent command 'guest-set-user-password': \x1b[2J bad root:my Hunter2 " + "x" * 9999
    failure = guest_agent._explained(said, user="root", password="my  Hunter2")
    assert (failure.reason, failure.message.isprintable(), len(failure.message) < 400) == (
        "password-refused",
        True,
        True,
    )
    assert "bad root:*** ***" in failure.message


def test_windows_takes_every_random_password():
    for seed in range(200):
        assert re.fullmatch("[A-Z][a-z][0-9][a-z0-9]{16}", mixed_password(random.Random(seed).randbytes))
