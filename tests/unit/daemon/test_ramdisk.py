"""The rules of a ramdisk that need no disk: where it runs, what it allows, boot entries and boot menus."""

import subprocess
import sys
from dataclasses import replace

import pytest

from bettercompute.cli import bcd
from bettercompute.daemon import config
from bettercompute.daemon.access import check_power
from bettercompute.daemon.ramdisk.boot_entries import BootEntries
from bettercompute.daemon.ramdisk.kexec import KernelEntry, find_kernel
from bettercompute.daemon.ramdisk.settings import write_settings
from bettercompute.errors import Refused
from bettercompute.metal.boot_file import BOOT_FILE, BootFile

KEPT, GONE = "0a1b2c3d-0000-4000-8000-00000000000a", "0a1b2c3d-0000-4000-8000-00000000000b"
ENTRIES = f"""BootCurrent: 0002
Timeout: 0 seconds
BootOrder: 0001,0002,0003,0009,0004,0000
Boot0000* EFI Internal Shell\tFvVol(7cb8bdc9-f8eb-4f34-aaea-3ee4af6516a1)/FvFile(7c04a583-9e3e-4f1c-ad65-e05268d0b4d1)
      dp: 04 07 14 00 c9 bd b8 7c
Boot0001* Slot 1\tPciRoot(0x0)/Pci(0x2,0x0)/MAC(525400000001,1)/IPv4(0.0.0.0,0,DHCP,0.0.0.0,0.0.0.0,0.0.0.0)
Boot0002* PXE Device 2\tVenHw(3a191845-5f86-4e78-8fce-c4cff59f9daa)
Boot0003* Slot 3\tPciRoot(0x0)/Pci(0x3,0x0)/MAC(525400000003,1)
Boot0004* data\tHD(1,GPT,{KEPT.upper()},0x800,0x100000)/File(\\EFI\\data\\shimx64.efi)
Boot0005  old\tHD(15,GPT,{GONE},0x800,0x100000)/File(\\EFI\\old\\shimx64.efi)
Boot000A* stick\tPciRoot(0x0)/Pci(0x14,0x0)/USB(1,0)/HD(2,MBR,0xc0ffee,0x800,0x100000)
"""
GRUB = """function load_video {
  insmod all_video
}
menuentry 'Linux' {
\tif [ "${initrdfail}" = 1 ]; then
\t\tlinux\t/boot/vmlinuz-2 root=LABEL=root ro  console=ttyS0 $vt_handoff
\t\tinitrd\t/boot/microcode /boot/initrd-2
\telse
\t\tlinux\t/boot/vmlinuz-2 root=PARTUUID=1 ro panic=-1
\tfi
}
menuentry 'Older' {
\tlinux /boot/vmlinuz-1 root=LABEL=root single
}
"""


@pytest.mark.parametrize("arguments", [[], ["--root", "/"], ["--root", "missing"]])
def test_bcd_ramdisk_exits_2_on_an_ordinary_host(arguments, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert bcd.run(["ramdisk", *arguments]) == 2
    assert capsys.readouterr().err.count("\n") == 1
    assert not list(tmp_path.iterdir())


def test_a_ramdisk_that_cannot_join_says_why_and_restarts_its_machine(tmp_path):
    boot = BootFile(workflow_id="w1", mac_address="", join_string="damaged", assertion=b"")
    files(tmp_path, {BOOT_FILE: boot.encode().decode()})
    argv = [sys.executable, "-m", "bettercompute.cli.bcd", "ramdisk", "--root", tmp_path]
    assert "cannot join" in subprocess.run(argv, capture_output=True, text=True, check=True).stderr
    assert (tmp_path / "run/left").read_text() == "firmware"


def test_only_a_ramdisk_that_stays_runs_programs(tmp_path):
    root = tmp_path / 'a "folder"'
    (root / "etc/bcd").mkdir(parents=True)
    boot = BootFile(workflow_id="w1", mac_address="", join_string="", assertion=b"")
    closed = config.load(write_settings(boot, root=root))
    for power in ("inventory.refresh", "disk.wipe", "deploy.image", "boot.kexec"):
        check_power(closed.access, power)
    for power in ("script.run", "script.root", "exec", "logs.collect"):
        with pytest.raises(Refused):
            check_power(closed.access, power)
    staying = config.load(
        write_settings(replace(boot, stay=True, websocket_url="wss://gateway:1", proxy_ca_pem="PEM"), root=root)
    )
    assert (staying.access.user, staying.access.root, "exec" in staying.access.ops) == ("root", True, True)
    assert (staying.websocket.url, staying.websocket.proxy_ca_file.read_text()) == ("wss://gateway:1", "PEM")
    assert (staying.state_dir, staying.reboot.allowed) == (root / "run/bcd", False)


def test_only_entries_of_vanished_partitions_are_stale():
    entries = BootEntries.parse(ENTRIES)
    assert entries.stale({f"PARTUUID={KEPT}", "PARTUUID=00c0ffee-02"}) == ["0005"]
    assert entries.stale(set()) == ["0004", "0005", "000A"]


@pytest.mark.parametrize(
    ("order", "current", "wanted"),
    [
        ("0001,0002,0009,0000", "0001", "0001,N,0002,0000"),
        ("0001,0002,0003,0000", "0002", "0001,0002,N,0003,0000"),
        ("0001,0000,0002", "0002", "0001,N,0000,0002"),
        ("0000,0001", "0001", "N,0000,0001"),
        ("", "", "N"),
    ],
)
def test_new_entries_go_first_but_behind_the_network(order, current, wanted):
    text = ENTRIES.replace("0001,0002,0003,0009,0004,0000", order).replace("Current: 0002", f"Current: {current}")
    assert ",".join(BootEntries.parse(text).order_with(["N"])) == wanted


def test_the_entry_that_has_booted_the_ramdisk_stays_first_whatever_its_name_and_what_a_boot_passes_over():
    entries = "Boot0001  Old\tHD(1)\nBoot0002* Hard Disk\tVenHw(1)\n"
    entries += "Boot0003* Network\tVenHw(5)\nBoot0005* Setup\tFvFile(7)\n"
    for order, wanted in (("0003,0002", "0003,N,0002"), ("0005,0001,0003,0002", "0005,0001,0003,N,0002")):
        text = f"BootCurrent: 0003\nBootOrder: {order}\n{entries}"
        assert ",".join(BootEntries.parse(text).order_with(["N"])) == wanted


def files(folder, contents):
    for name, text in contents.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def test_kexec_takes_the_first_entry_of_grub(tmp_path):
    files(tmp_path, {"boot/grub/grub.cfg": GRUB, "boot/vmlinuz-2": "", "boot/vmlinuz-1": ""})
    assert find_kernel(tmp_path) is None, "its initramfs is missing"
    files(tmp_path, {"boot/initrd-2": ""})
    assert find_kernel(tmp_path) == KernelEntry(
        kernel=tmp_path / "boot/vmlinuz-2",
        initramfs=tmp_path / "boot/initrd-2",
        command_line="root=LABEL=root ro console=ttyS0",
    )


@pytest.mark.parametrize(
    ("older", "newer"),
    [("5.14.0-503.9.1.el9", "5.14.0-503.14.1.el9"), ("6.9.1", "6.10.0"), ("5.14.0-503.el9", "5.14.0-503.14.1.el9_5")],
)
def test_kexec_takes_the_loader_entry_of_the_newest_kernel(tmp_path, older, newer):
    for version in (older, newer):
        entry = f"linux /vmlinuz-{version}\noptions root=UUID=1\n"
        files(tmp_path, {f"loader/entries/3fa9-{version}.x86_64.conf": entry, f"vmlinuz-{version}": ""})
    assert find_kernel(tmp_path).kernel.name == f"vmlinuz-{newer}"


@pytest.mark.parametrize(("options", "command_line"), [("root=UUID=1 $tuned", "root=UUID=1"), ("$kernelopts", None)])
def test_kexec_takes_a_loader_entry_unless_only_grub_knows_its_root(tmp_path, options, command_line):
    entry = f"title Linux\nlinux /vmlinuz-5\ninitrd /initramfs-5 $tuned_initrd\noptions {options}\n"
    rescue = "linux /vmlinuz-5\noptions root=UUID=1 single\n"
    files(tmp_path, {"loader/entries/a-5.conf": entry, "loader/entries/z-rescue.conf": rescue})
    files(tmp_path, {"grub2/grub.cfg": "blscfg\n", "vmlinuz-5": "", "initramfs-5": ""})
    assert getattr(find_kernel(tmp_path), "command_line", None) == command_line
