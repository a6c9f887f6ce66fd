"""The reader of image headers, on headers made here. tests/hosts/disks/test_disks.py gives it those of qemu-img."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bettercompute.errors import Refused
from bettercompute.vms.images.image_header import Header, check_fits, read_header
from tests.unit.vms.images.image_samples import qcow2, raw


def read(data, stated_format=""):
    return read_header(data, file_bytes=len(data), stated_format=stated_format)


def test_format_and_size_are_found():
    assert read(qcow2()) == read(qcow2(version=2), "qcow2") == Header(format="qcow2", disk_bytes=1 << 30)
    assert read(raw()) == read(bytes(2000), "raw") == Header(format="raw", disk_bytes=2048)


@pytest.mark.parametrize(
    ("data", "stated_format", "reason", "said"),
    [
        (qcow2(backing_at=200), "", "image-not-standalone", "a backing file.*qemu-img convert"),
        (qcow2(features=4), "qcow2", "image-not-standalone", "data file.*qemu-img convert"),
        (qcow2(encryption=2), "", "image-unreadable", "encrypted"),
        (qcow2(features=1), "", "image-unreadable", "qemu-img check"),
        (qcow2(features=1 << 40), "", "image-unreadable", "unknown qcow2 features"),
        (qcow2(version=1), "", "image-unreadable", "version 1"),
        (qcow2(cluster_bits=2**32 - 1), "", "image-unreadable", "damaged"),
        (qcow2(clusters=9)[:4096], "", "image-unreadable", "truncated: it has 4096 bytes"),
        (qcow2()[:50], "", "image-unreadable", "truncated"),
        (raw()[:1024], "raw", "image-unreadable", "truncated"),
        (qcow2(), "raw", "image-unreadable", "--format qcow2"),
        (raw(), "qcow2", "image-unreadable", "--format raw"),
        (raw(), "vmdk", "image-unreadable", "only qcow2 and raw"),
        (b"\xfd7zXZ\0" + bytes(600), "raw", "image-unreadable", "xz: unpack it"),
        (b"<!DOCTYPE html>", "", "image-unreadable", "check its URL"),
        (b"", "raw", "image-unreadable", "check its URL"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_refusal_names_the_fix(data, stated_format, reason, said):
    with pytest.raises(Refused, match=said) as refusal:
        read(data, stated_format)
    assert refusal.value.reason == reason


def test_an_image_must_fit_its_disk():
    check_fits(2 << 30, disk_bytes=2 << 30)
    with pytest.raises(Refused, match=r"needs a disk of 3 GiB.*has 2 GiB.*--disk") as refusal:
        check_fits(3 << 30, disk_bytes=2 << 30)
    assert refusal.value.reason == "image-too-large"


@given(st.dictionaries(st.integers(4, 111), st.integers(0, 255), max_size=3), st.integers(4, 4096))
def test_no_damaged_header_that_is_accepted_refers_to_another_file(changes, length):
    data = bytearray(qcow2())
    for offset, value in changes.items():
        data[offset] = value
    try:
        header = read(bytes(data[:length]))
    except Refused:
        return
    assert header == Header(format="qcow2", disk_bytes=int.from_bytes(data[24:32]))
    assert not any(data[8:16]), "a backing file"
    assert data[7] == 2 or not data[79] & 4, "a data file"
