"""When a BMC is a machine's."""

from uuid import UUID

import pytest

from bettercompute.metal.bmc_identity import BmcIdentity, WrongMachine, recognize
from bettercompute.protocol import messages

OURS, OTHER = UUID("0f1e2d3c-4b5a-4978-8695-a4b3c2d1e0f1"), "11111111-2222-4333-8444-555555555555"
MACHINE = messages.MachineGuard(uuid=str(OURS), serial="SN-17", mac_addresses=["52:54:00:00:00:0a"])


def test_a_uuid_counts_in_any_case_and_byte_order():
    for spelling in (str(OURS).upper(), OURS.bytes_le.hex(), OURS.bytes[::-1].hex(), OURS.bytes_le[::-1].hex()):
        assert recognize(MACHINE, BmcIdentity(uuids=(spelling,), serials=("BOARD",))) == "uuid"


@pytest.mark.parametrize(
    ("said", "by"),
    [
        (BmcIdentity(uuids=(OTHER,), uuids_may_be_its_own=True, serials=(" sn-17 ",)), "serial"),
        (BmcIdentity(uuids=("F" * 32,), serials=("SN-17",)), "serial"),
        (BmcIdentity(uuids=(OTHER,), serials=("SN-17",), mac_addresses=("52:54:00:00:00:0a",)), "mac"),
        (BmcIdentity(serials=("BOARD",), aliases=("SN-17",)), "serial"),
        (BmcIdentity(serials=("BOARD",), mac_addresses=("52-54-00-00-00-0A",)), "mac"),
        (BmcIdentity(uuids=("", "none"), aliases=("MODEL",), mac_addresses=("52:54:00:00:00:0b",)), ""),
    ],
)
def test_one_match_is_enough_and_a_missing_address_proves_nothing(said, by):
    assert recognize(MACHINE, said) == by


@pytest.mark.parametrize("said", [BmcIdentity(uuids=(OTHER,)), BmcIdentity(serials=("", "SN-18"))])
def test_only_other_uuids_or_serials_are_another_machine(said):
    with pytest.raises(WrongMachine, match=f"SN-18|{OTHER}"):
        recognize(MACHINE, said)


@pytest.mark.parametrize("serials", [{"serials": ("SN-17",)}, {"serials": ("BOARD",), "aliases": ("SN-17",)}])
def test_nodes_that_share_a_serial_differ_by_their_uuids(serials):
    said = BmcIdentity(uuids=(OTHER,), **serials)
    with pytest.raises(WrongMachine, match=OTHER):
        recognize(MACHINE, said)
    assert recognize(messages.MachineGuard(serial="SN-17"), said) == "serial"


def test_knowing_more_of_a_machine_never_makes_its_ipmi_bmc_a_stranger():
    said = BmcIdentity(uuids=(OTHER,), uuids_may_be_its_own=True, aliases=("BOARD-17",))
    assert [recognize(MACHINE, said, **known) for known in ({}, {"other_serials": ["board-17"]}, {"guid": OTHER})] == [
        "",
        "serial",
        "uuid",
    ]
    with pytest.raises(WrongMachine):
        recognize(MACHINE, said, guid="1234" * 8)


def test_placeholders_neither_match_nor_differ():
    uuids = [str(UUID(int=0)), "F" * 32, "03000200-0400-0500-0006-000700080009", "00020003-0004-0005-0006-000700080009"]
    serials = ["To Be Filled By O.E.M.", "Default string", "0123456789", "Not Specified", "N/A", "0000000", "...."]
    for uuid in uuids:
        for serial in serials:
            said = BmcIdentity(uuids=(uuid,), serials=(serial,), mac_addresses=("",))
            assert recognize(messages.MachineGuard(uuid=uuid, serial=serial, mac_addresses=[""]), said) == ""
            assert recognize(MACHINE, said) == ""
