"""What libvirt and cloud-init are told. tests/hosts shows that the real programs understand it."""

import codecs
import io
import json
from pathlib import Path
from xml.etree.ElementTree import fromstring

import pycdlib
import pytest

from bettercompute.daemon.instances.guest.cloud_init import cidata_disk, cidata_files
from bettercompute.daemon.instances.libvirt.domain import domain_xml
from bettercompute.daemon.instances.ports import Seed
from bettercompute.daemon.instances.runtime import Disk, InstanceFailed, Plan
from bettercompute.protocol import messages
from tests.unit.daemon.instances.spec_samples import entry


def domain(**fields):
    plan = Plan(entry=entry(**fields), disks=(Disk(path=Path("/a/r.qcow2"), format="qcow2", serial="root"),), tap=None)
    xml = domain_xml(plan, accelerator="kvm", serial_socket=Path("/s"), serial_log=Path("/l"), direct_io=True)
    return fromstring(xml)


def test_a_placed_guest_is_pinned_to_its_cpus_and_their_memory():
    placed = domain(placement=messages.InstancePlacement(cpus="4,9", numa_node=0, huge_page_bytes=2 << 20))
    assert (placed.get("type"), placed.find("cpu").get("mode")) == ("kvm", "host-model")
    assert [pin.attrib for pin in placed.iter("vcpupin")] == [
        {"vcpu": "0", "cpuset": "4"},
        {"vcpu": "1", "cpuset": "9"},
    ]
    assert placed.find("numatune/memory").attrib == {"mode": "strict", "nodeset": "0"}
    assert placed.find("memoryBacking/hugepages/page").attrib == {"size": "2048", "unit": "KiB"}
    assert not {"vcpupin", "numatune", "hugepages"} & {element.tag for element in domain().iter()}


def test_a_rescue_boots_by_the_firmware_of_its_own_image():
    uefi, bios = messages.InstanceImage(firmware="uefi"), messages.InstanceImage(firmware="bios")
    assert domain(image=bios, rescue_image=uefi).find("os").get("firmware") == "efi"
    assert domain(image=uefi, rescue_image=bios).find("os").get("firmware") is None


def test_only_other_addresses_make_another_instance_of_a_guest():
    def instance_id(**fields):
        return json.loads(cidata_files(entry(**fields), Seed())["meta-data"])["instance-id"]

    assert instance_id() == instance_id(boots=7, password_ref="2") != instance_id(addresses=["203.0.113.8/31"])


def test_the_gateways_are_the_other_address_of_the_pair_and_the_link_local_one():
    [card] = json.loads(cidata_files(entry(), Seed(nameservers=("192.0.2.1",)))["network-config"])["config"]
    assert [subnet["gateway"] for subnet in card["subnets"]] == ["203.0.113.8", "fe80::1"]
    assert card["subnets"][0]["dns_nameservers"] == ["192.0.2.1"]


def test_texts_of_users_stay_texts():
    key = 'ssh-ed25519 AAAA "]\n- x: \N{KEY}'
    document = cidata_files(entry(ssh_authorized_keys=[key + "\x85\u2028"]), Seed())["meta-data"]
    assert json.loads(document)["public-keys"] == [key]
    assert "\N{KEY}".encode() in document
    with pytest.raises(InstanceFailed, match="instances password"):
        cidata_files(entry(), Seed(password_hash="$6$a'; reboot #"))


@pytest.mark.parametrize(
    ("given", "found"),
    [
        (codecs.BOM_UTF8 + b"#cloud-config\r\na: b\r\n", b"#cloud-config\na: b\n"),
        ("#!/bin/sh\r\ntrue\r\n".encode("utf-16"), b"#!/bin/sh\ntrue\n"),
        (b"#!/bin/sh\nprintf '\r\n'", b"#!/bin/sh\nprintf '\r\n'"),
        (b"\x1f\x8b\r\n", b"\x1f\x8b\r\n"),
    ],
)
def test_user_data_work_as_editors_save_them_and_never_run_in_a_rescue(given, found):
    disk = pycdlib.PyCdlib()
    disk.open_fp(io.BytesIO(cidata_disk(entry(), Seed(user_data=given))))
    disk.get_file_from_iso_fp(read := io.BytesIO(), rr_path="/user-data")
    assert read.getvalue() == found
    assert cidata_files(entry(rescue_image=messages.InstanceImage(url="u")), Seed(user_data=given))["user-data"] == b""
