"""Kernel arguments, VLANs and Secure Boot, from a supplier's list to the scripts of iPXE and GRUB."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bettercompute.errors import Refused
from bettercompute.metal import machine_list
from bettercompute.metal.boot_options import BootOptions, check_kernel_args
from bettercompute.metal.boot_script import grub_script, ipxe_script

MAC = "52:54:00:12:34:56"


def test_a_list_has_the_options_as_spreadsheets_write_them():
    text = f"Name;MAC;Secure Boot;Tagged VLAN;Kernel Args\r\nm1;{MAC};TRUE;70,0; nomodeset  ice.debug=1\r\n"
    [row] = machine_list.read(text, columns={}).rows
    assert (row.secure_boot, row.tagged_vlan, row.kernel_args) == (True, 70, "nomodeset ice.debug=1")
    faults = machine_list.read(f"name,mac,secure_boot,tagged_vlan\nm1,{MAC},maybe,4095\n", columns={}).faults
    assert re.search("yes or no.*from 1 to 4094", " ".join(map(str, faults)))


@pytest.mark.parametrize("script", [ipxe_script, grub_script])
def test_the_kernel_gets_the_options_and_one_serial_console(script):
    options = BootOptions(kernel_args="console=ttyS1,115200 iommu=pt", tagged_vlan=70)
    assert "console=tty0 bcd.vlan=70 console=ttyS1,115200 iommu=pt" in script(MAC, options)
    assert "console=tty0 console=ttyS0,115200" in script(MAC, BootOptions())


@pytest.mark.parametrize(
    "text",
    ["init=sh", "rdinit=/bin/sh", "single", "-s", "--", "bcd.vlan=1", "dm-mod.create=x", "pci=a||shell", "x" * 257],
)
def test_no_argument_starts_a_program(text):
    with pytest.raises(Refused, match="kernel_args"):
        check_kernel_args(f"nomodeset {text}")


@given(st.lists(st.sampled_from(["pci", "=", "ice.debug", "1", *" \n\t;&|$#{}'\"\\/"]), max_size=8).map("".join))
def test_what_is_taken_is_plain_text_to_both_loaders(text):
    try:
        taken = check_kernel_args(text)
    except Refused:
        return
    assert re.fullmatch(r"[\w.= ]*", taken)
