"""Which disks a deployment or a wipe takes, and that a later boot finds only these."""

import pytest

from bettercompute.metal.disk_choice import DiskRefused, find, find_all, for_image, for_wipe, target_of
from bettercompute.protocol import messages

GIB = 1 << 30


def disk(name, serial, size_gib, **facts):
    return messages.Disk(name=name, serial=serial, size_bytes=size_gib * GIB, **facts)


DISKS = [
    disk("sda", "B2", 480),
    disk("sdb", "A1", 480, wwn="naa.5001"),
    disk("nvme0n1", "C3", 3_840),
    disk("sdc", "STICK", 16, transport="usb"),
    disk("sdd", "CARD", 8, removable=True),
    disk("sde", "LUN", 100, transport="fc"),
    disk("md127", "", 1, transport="md", wwn="array"),
]


def serials(disks):
    return [disk.serial for disk in disks]


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        (["smallest"], ["A1"]),
        (["mirror"], ["A1", "B2"]),
        (["c3"], ["C3"]),
        (["naa.5001", "C3"], ["A1", "C3"]),
        (["STICK"], ["STICK"]),
    ],
)
def test_an_image_goes_to_the_disks_of_a_rule_or_to_those_named(wanted, expected):
    assert serials(for_image(DISKS, wanted)) == expected


def test_without_a_choice_an_image_needs_exactly_one_built_in_disk():
    assert serials(for_image(DISKS[2:], [])) == ["C3"]
    assert serials(for_image(DISKS[3:], [])) == ["CARD"], "a removable one, for want of another"
    for disks in (DISKS, [DISKS[3], *DISKS[5:]]):
        with pytest.raises(DiskRefused, match="which-disk"):
            for_image(disks, [])


@pytest.mark.parametrize("wanted", [["A1", "naa.5001"], ["A1", "B2", "C3"], ["sda"], [""], ["array"], ["mirror", "C3"]])
def test_a_choice_that_is_not_one_or_two_disks_is_refused(wanted):
    with pytest.raises(DiskRefused):
        for_image(DISKS, wanted)


def test_a_wipe_takes_every_built_in_disk_even_one_that_no_image_could_go_to():
    worn = disk("sdf", "WORN", 240, read_only=True)
    assert serials(for_wipe([*DISKS, worn, disk("sr0", "DVD", 4)], [])) == ["CARD", "WORN", "A1", "B2", "C3"]
    assert serials(for_wipe(DISKS, ["all"])) == ["CARD", "A1", "B2", "C3", "STICK"]
    assert serials(for_image([*DISKS, worn], ["smallest"])) == ["A1"]


@pytest.mark.parametrize("odd", [disk("sdf", "", 480), disk("sdf", "B2", 480)])
def test_a_disk_without_a_name_of_its_own_is_wiped_with_all_others_and_gets_no_image(odd):
    disks = [*DISKS, odd]
    chosen = for_wipe(disks, [])
    assert odd in chosen
    assert find_all(disks, list(map(target_of, chosen))) == chosen
    with pytest.raises(DiskRefused, match="wrong-disk"):
        for_image(disks, [odd.serial or "unnamed"])


def test_namespaces_of_one_drive_are_told_apart_by_wwn():
    disks = [disk("nvme0n1", "S", 100, wwn="eui.1"), disk("nvme0n2", "S", 100, wwn="eui.2")]
    with pytest.raises(DiskRefused, match="by its WWN"):
        for_image(disks, ["S"])
    assert find(disks, target_of(for_image(disks, ["eui.2"])[0])).name == "nvme0n2"


def test_a_disk_is_found_under_another_kernel_name_but_not_with_another_size_or_twice():
    target = target_of(DISKS[0])
    assert find([disk("sda", "A1", 480), disk("sdz", "B2", 480)], target).name == "sdz"
    for disks in ([disk("sda", "B2", 960)], [disk("sda", "B2", 480), disk("sdb", "B2", 480)]):
        with pytest.raises(DiskRefused, match="wrong-disk"):
            find(disks, target)
    with pytest.raises(DiskRefused, match="wrong-disk"):
        find(DISKS, messages.DiskTarget(size_bytes=3_840 * GIB))
