"""`disk.wipe` on disks that are files, with the real wipefs and stand-ins for nvme-cli and hdparm."""

import hashlib
from dataclasses import replace

import pytest

from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.handlers import disk_wipe
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.inventory.system import DMI
from bettercompute.daemon.ramdisk import erase_methods, tools
from bettercompute.daemon.ramdisk.machine import Machine
from bettercompute.daemon.ramdisk.work import RamdiskWork
from bettercompute.metal.boot_file import BootFile
from bettercompute.protocol import messages
from tests.unit.daemon.handler_bench import handler_bench

MIB = 1 << 20
SIZE = 16 * MIB
CLEAR, PURGE = messages.WIPE_LEVEL_CLEAR, messages.WIPE_LEVEL_PURGE
SCRAMBLE = f"head -c {SIZE} /dev/urandom >"


class Host:
    """A machine whose disks are full of a customer's data."""

    def __init__(self, folder):
        self.folder = folder
        self.write(f"{DMI}/product_serial", "SN-7")

    def write(self, path, text):
        (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / path).write_text(text)

    def add(self, name, *, serial=None, bus="virtio0"):
        device = f"sys/devices/{bus}/{name}"
        self.write(f"{device}/size", str(SIZE // 512))
        self.write(f"{device}/device/serial", serial or name.upper())
        self.write(f"{device}/wwid", name)
        (self.folder / "sys/block").mkdir(exist_ok=True)
        (self.folder / "sys/block" / name).symlink_to(self.folder / device)
        self.write(f"dev/{name}", "customer" * (SIZE // 8))

    def program(self, name, cases):
        self.write(f"bin/{name}", f'#!/bin/sh\necho "$@" >> {self.folder}/asked\ncase "$1" in {cases} esac\n')
        (self.folder / "bin" / name).chmod(0o700)

    def nvme(self, *, oacs=0, fna=0, sanicap=0, erase=SCRAMBLE, status="0x101"):
        self.program(
            "nvme",
            f"id-ctrl) printf 'oacs      : {oacs:#x}\\nsanicap   : {sanicap:#x}\\nfna       : {fna:#x}\\n';;"
            f'format) {erase} "$2";; sanitize) for each in "${{2%n?}}"n?; do {erase} "$each"; done;;'
            f"sanitize-log) if [ -e {self.folder}/polled ]; then s={status}; else s=0x2; fi; : > {self.folder}/polled;"
            'echo "Sanitize Status     (SSTAT) :  $s";;',
        )

    def hdparm(self, security, *, erase=f'{SCRAMBLE} "$3"'):
        words = " ".join(f"{security if index == 128 else 0:04x}" for index in range(256))
        self.program("hdparm", f'--Istdout) echo "$2:"; echo {words};; --security-erase*) {erase};;')

    def asked(self):
        return [line.split()[0] for line in (self.folder / "asked").read_text().splitlines()]

    def data(self, name):
        return (self.folder / "dev" / name).read_bytes()

    def hashes(self):
        return {path.name: hashlib.sha256(path.read_bytes()).digest() for path in (self.folder / "dev").iterdir()}

    async def wipe(self, level, *names, workflow_id="w1", serial="SN-7"):
        boot = BootFile(workflow_id="w1", mac_address="", join_string="", assertion=b"")
        machine = Machine(root=HostRoot(self.folder, HostRoot.live().calls), boot=boot, pretend=True)
        payload = messages.DiskWipePayload(
            machine=messages.MachineGuard(workflow_id=workflow_id, serial=serial),
            disks=[messages.DiskTarget(wwn=name, size_bytes=SIZE) for name in names],
            level=level,
        )
        async with handler_bench(
            self.folder,
            DaemonConfig(),
            lambda given: disk_wipe.create_handler(replace(given, ramdisk=RamdiskWork(machine))),
        ) as bench:
            return await bench.run("disk.wipe", payload)


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setitem(tools._ENVIRONMENT, "PATH", f"{tmp_path}/bin:{tools._ENVIRONMENT['PATH']}")
    monkeypatch.setattr(erase_methods, "_SANITIZE_POLL_S", 0)
    return Host(tmp_path)


def methods(ended):
    assert not ended.reason, ended.message
    return [(disk.serial, disk.method) for disk in messages.DiskWipeResult.FromString(ended.result).disks]


async def test_clear_zeroes_the_named_disks_and_no_other(host):
    for name in ("vda", "vdb", "vdc"):
        host.add(name)
    spared = host.hashes()["vdb"]
    assert methods(await host.wipe(CLEAR, "vdc", "vda")) == [("VDC", "write-zeroes"), ("VDA", "write-zeroes")]
    assert host.data("vda") == host.data("vdc") == bytes(SIZE)
    assert host.hashes()["vdb"] == spared


async def test_signatures_takes_the_ends_of_the_disk_and_of_its_partitions(host):
    host.add("vda")
    for name, value in {"partition": 1, "start": 7 * MIB // 512, "size": MIB // 512}.items():
        host.write(f"sys/block/vda/vda1/{name}", str(value))
    assert methods(await host.wipe(messages.WIPE_LEVEL_SIGNATURES, "vda")) == [("VDA", "wipefs")]
    data = host.data("vda")
    assert [mib for mib in range(16) if data[mib * MIB : (mib + 1) * MIB] != bytes(MIB)] == [5, 6, 8, 9, 10]


@pytest.mark.parametrize(
    ("level", "names", "guard", "reason"),
    [
        (CLEAR, ["vda"], {"workflow_id": "older"}, "wrong-boot"),
        (CLEAR, ["vda"], {"serial": "SN-8"}, "wrong-machine"),
        (CLEAR, ["vda", "vdz"], {}, "wrong-disk"),
        (messages.WIPE_LEVEL_UNSPECIFIED, ["vda"], {}, "erase-not-supported"),
        (PURGE, ["vda"], {}, "erase-not-supported"),
        # One disk could be purged, but the other is frozen.
        (PURGE, ["nvme0n1", "nvme0n2", "sda"], {}, "erase-not-supported"),
        # The drive would erase its second namespace too.
        (PURGE, ["nvme0n1"], {}, "erase-not-supported"),
    ],
)
async def test_a_refusal_changes_no_disk(host, level, names, guard, reason):
    host.add("vda")
    host.add("sda", bus="ata1")
    host.add("nvme0n1", serial="N")
    host.add("nvme0n2", serial="N")
    host.nvme(oacs=0x17, fna=0x1, sanicap=0x3)
    host.hdparm(0x29)
    before = host.hashes()
    assert (await host.wipe(level, *names, **guard)).reason == reason
    assert host.hashes() == before


async def test_a_drive_is_sanitized_once_for_all_its_namespaces_and_waited_for(host):
    host.add("nvme0n1", serial="N")
    host.add("nvme0n2", serial="N")
    host.nvme(oacs=0x17, sanicap=0x3)
    assert methods(await host.wipe(PURGE, "nvme0n1", "nvme0n2")) == [("N", "nvme-sanitize-block")] * 2
    assert host.asked()[2:] == ["sanitize", "sanitize-log", "sanitize-log"]


async def test_one_namespace_of_a_drive_is_formatted_alone(host):
    host.add("nvme0n1", serial="N")
    host.add("nvme0n2", serial="N")
    host.nvme(oacs=0x17, fna=0x4, sanicap=0x3)
    assert methods(await host.wipe(PURGE, "nvme0n1")) == [("N", "nvme-format-crypto")]
    assert (b"customer" in host.data("nvme0n1"), b"customer" in host.data("nvme0n2")) == (False, True)


@pytest.mark.parametrize(
    ("drive", "said"), [({"erase": "true"}, "64 of 64 marks are left"), ({"status": "0x3"}, "sanitizing has failed")]
)
async def test_a_drive_that_fails_or_lies_gets_no_record_and_the_others_finish(host, drive, said):
    host.add("nvme0n1")
    host.add("sda", bus="ata1")
    host.nvme(sanicap=0x1, **drive)
    host.hdparm(0x21)
    ended = await host.wipe(PURGE, "nvme0n1", "sda")
    assert (ended.reason, ended.result) == ("erase-failed", b"")
    assert said in ended.message
    assert b"customer" not in host.data("sda")


async def test_an_ata_disk_is_not_left_with_a_password_and_one_that_was_is_unlocked(host):
    host.add("sda", bus="ata1")
    host.hdparm(0x01, erase="exit 5")
    assert (await host.wipe(PURGE, "sda")).reason == "erase-failed"
    assert host.asked()[1:] == ["--security-set-pass", "--security-erase", "--security-disable"]
    host.hdparm(0x27)
    assert methods(await host.wipe(PURGE, "sda")) == [("SDA", "ata-enhanced-secure-erase")]
    assert host.asked()[5:] == ["--security-unlock", "--security-erase-enhanced"]
