"""Disks that do not look built in, and images that are refused before a machine goes down."""

import pytest

from bettercompute.errors import Refused
from bettercompute.services.machines import planning
from bettercompute.services.machines.requests import Action, MachineRequest, WipeLevel
from tests.unit.controllers.test_tenants import rack, stored, written_off

__all__ = ["rack"]

WIPE = {"wipe_level": WipeLevel.CLEAR, "interrupt": True}
SD_MODULE = {"serial": "sd", "transport": "usb", "removable": True}
FITS = {"sector_bytes": 512, "boots_by_bios": True, "partition_uuids": ["root"]}


async def attach(rack, *disks):
    rack.machines["m1"].odd_disks = list(disks)
    await rack.do("inspect", "m1", interrupt=True)


def wiped(rack):
    return [disk.serial for disk in rack.payloads["disk.wipe"].disks]


async def test_a_raid_volume_is_erased_and_the_plan_names_the_writable_disks_that_it_leaves(rack):
    await attach(
        rack,
        {"serial": "raid", "removable": True},
        {"serial": "lun", "transport": "fc"},
        SD_MODULE | {"read_only": True},
    )
    await rack.do("deploy", "m1", tenant="a")
    async with rack.database.transaction() as transaction:
        [plan] = await planning.plan(rack.context, transaction, MachineRequest(action=Action.WIPE, **WIPE))
    assert [disk.serial for disk in plan.left_out] == ["lun"]
    await rack.do("wipe", "m1", **WIPE)
    assert (wiped(rack), (await stored(rack)).tenant) == (["small-1", "large-1", "raid"], "")


async def test_a_usb_disk_keeps_a_machine_rented_also_if_it_came_late_or_is_hidden(rack):
    await rack.do("deploy", "m1", tenant="a")
    rack.machines["m1"].odd_disks = [SD_MODULE]
    await rack.do("wipe", "m1", **WIPE)
    assert await rack.outcome() == ("deployed", "hardware-changed")
    for disks, cure in (([SD_MODULE], "--disk all"), ([], "bring it back"), ([SD_MODULE], "--disk all")):
        await attach(rack, *disks)
        with pytest.raises(Refused, match=rf"would stay on sd \(8 GiB\): .*{cure}"):
            await rack.begin("wipe", "m1", **WIPE)
    await rack.do("wipe", "m1", disks=["all"], **WIPE)
    assert (wiped(rack)[-1], (await stored(rack)).tenant, await written_off(rack)) == ("sd", "", [])


async def test_a_usb_disk_that_was_written_off_reaches_no_other_tenant(rack):
    await attach(rack, SD_MODULE, {"transport": "usb"})
    await rack.do("deploy", "m1", tenant="a")
    with pytest.raises(Refused, match="--write-off unnamed"):
        await rack.begin("wipe", "m1", write_off=["sd"], **WIPE)
    await rack.do("wipe", "m1", write_off=["sd", "unnamed"], **WIPE)
    assert await written_off(rack) == [("anna", {"tenant": "a", "disks": ["sd", "unnamed"]})]
    with pytest.raises(Refused, match=r"it has sd \(8 GiB\) again"):
        await rack.begin("deploy", "m1", tenant="b")


async def test_an_image_that_would_not_boot_is_refused_before_the_power_is_cut(rack):
    await attach(rack, {"serial": "supplied", "partitions": [{"uuid": "root"}]})
    for facts, reason in (
        ({"sector_bytes": 4096}, "sector-size"),
        ({"boots_by_bios": False, "boots_by_uefi": True}, "not-bootable"),
        ({"flaw": "it is cut"}, "not-bootable"),
        ({}, "duplicate-root"),
    ):
        rack.image_facts = FITS | facts
        await rack.do("deploy", "m1", **WIPE)
        assert (await rack.outcome(), rack.machines["m1"].story) == (("inspected", reason), [])
    await rack.do("wipe", "m1", disks=["supplied"], **WIPE)
    await rack.do("deploy", "m1")
    assert await rack.outcome() == ("deployed", "succeeded")
    await rack.do("deploy", "m1", disks=["large-1"], **WIPE)
    assert (await rack.outcome(), rack.machines["m1"].story) == (("deployed", "duplicate-root"), [])
    rack.fails["disk.wipe"] = "duplicate-root"
    await rack.do("deploy", "m1", **WIPE)
    assert await rack.outcome() == ("deployed", "duplicate-root"), "the ramdisk's refusal leaves the state too"


async def test_odd_disks_keep_nobody_from_reinstalling_or_taking_back(rack):
    await attach(rack, {"removable": True})
    await rack.do("deploy", "m1", tenant="a")
    rack.machines["m1"].odd_disks.append(SD_MODULE)
    await rack.do("deploy", "m1", tenant="a", interrupt=True)
    assert await rack.outcome() == ("deployed", "succeeded")
    rack.machines["m1"].odd_disks.pop()
    with pytest.raises(Refused, match="--write-off unnamed"):
        await rack.begin("wipe", "m1", **WIPE)
    await rack.do("wipe", "m1", write_off=["unnamed"], **WIPE)
    assert (await stored(rack)).tenant == ""
