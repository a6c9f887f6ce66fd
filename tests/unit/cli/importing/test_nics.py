"""Which NIC of a source becomes the public one, and which are kept in private networks."""

import pytest

from bettercompute.cli.instances.importing import libvirt_domain, nics, proxmox_config
from bettercompute.cli.instances.importing.choices import ImportOptions
from bettercompute.cli.instances.importing.source import Feature
from bettercompute.errors import Refused
from bettercompute.protocol.messages import KeptNic
from tests.unit.cli.importing.samples import DOMAIN

PRIVATE, PUBLIC = "bc:24:11:00:00:01", "bc:24:11:00:00:02"
CONFIG = {
    "scsi0": "local-lvm:vm-101-disk-0",
    "net0": f"e1000={PRIVATE.upper()},bridge=vmbr1,tag=7",
    "ipconfig0": "ip=10.0.0.5/24",
    "net1": f"virtio={PUBLIC},bridge=vmbr0",
    "ipconfig1": "ip=192.0.2.7/24,gw=192.0.2.1,ip6=2001:db8::7/64",
}


def proxmox(changes=(), **options):
    return proxmox_config.describe(CONFIG | dict(changes), ImportOptions(**options).disk_choice)


@pytest.mark.parametrize("options", [{"address": ["192.0.2.7"]}, {"address": ["2001:DB8::7"]}, {"public_nic": "NET1"}])
def test_the_public_nic_need_not_be_the_first(options):
    vm = proxmox(**options)
    assert (vm.hardware.mac_address, vm.hardware.devices.nic.address) == (PUBLIC, "13.0")
    assert f"(net0 {PRIVATE})" in vm.losses[Feature.NICS]


def test_a_joined_nic_keeps_its_model_slot_and_addresses():
    vm = proxmox(join=["storage", "Net0=Backend"])
    [kept] = vm.hardware.devices.further_nics
    assert kept == KeptNic(model="e1000", address="12.0", network="backend", mac_address=PRIVATE)
    assert (vm.hardware.mac_address, vm.join, vm.losses) == (PUBLIC, ["backend=10.0.0.5", "storage"], {})
    assert "needs --mtu 1500" in " ".join(nics.private_network_warnings(vm.hardware.devices))


def test_a_network_that_is_named_like_a_nic_is_joined_as_in_0_4_0():
    vm = proxmox(join=["net0", "net1=10.1.0.9"])
    assert (vm.join, list(vm.hardware.devices.further_nics)) == (["net0", "net1=10.1.0.9"], [])


def test_libvirts_nics_are_numbered_in_their_order():
    second = f"<interface type='bridge'><mac address='{PRIVATE}'/><address type='pci' slot='9'/></interface>"
    domain = libvirt_domain.parse(DOMAIN.replace("</devices>", f"{second}</devices>"))
    vm = libvirt_domain.describe(domain, ImportOptions(join=["net1=backend=10.0.0.9"]).disk_choice)
    [kept] = vm.hardware.devices.further_nics
    assert kept == KeptNic(model="rtl8139", address="09.0", network="backend", mac_address=PRIVATE)
    assert (vm.join, vm.losses) == (["backend=10.0.0.9"], {})


@pytest.mark.parametrize(
    ("changes", "join", "problem"),
    [
        ({}, ["net2=a"], "give --join one of net0, net1"),
        ({}, ["net0=a", "net0=b"], "is given two networks"),
        ({}, ["net0=a", "net1=b"], "all its NICs would be private"),
        ({"ipconfig0": "ip=dhcp"}, ["net0=a"], "--join net0=a=ADDRESS"),
        ({"net0": "virtio=52:55:0a:00:00:01"}, ["net0=a"], "does not begin with 52:55"),
        ({"net0": f"ne2k_pci={PRIVATE}"}, ["net0=a"], "NIC model"),
        ({"net9": "virtio=bc:24:11:00:00:09"}, ["net0=a", "net9=a=10.0.0.9"], "the same private network"),
    ],
)
def test_a_nic_that_cannot_be_kept_is_refused(changes, join, problem):
    with pytest.raises(Refused, match=problem):
        proxmox(changes, join=join)
