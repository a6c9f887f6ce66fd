"""Builds a Debian cloud image from the packages of this machine's mirror, once, and keeps it below build/.

The image has what Debian's own `genericcloud` has where it matters here: the cloud kernel, cloud-init with netplan,
systemd-resolved, and one disk that boots by BIOS and by UEFI. It is assembled from files, without loop devices.
`python tests/hosts/debian.py` builds it ahead of the tests.
"""

import fcntl
import hashlib
import os
import shutil
import struct
import subprocess
import tempfile
from pathlib import Path

CACHE = Path(__file__).parents[2] / "build" / "debian"
PROGRAMS = ("apt-get", "mmdebstrap", "mke2fs", "mformat", "mcopy", "syslinux", "qemu-img")
BOOT_CODE = Path("/usr/lib/SYSLINUX/mbr.bin")

SUITE = "bookworm"
PACKAGES = (
    *("linux-image-cloud-amd64", "systemd-sysv", "systemd-boot-efi", "udev", "dbus", "iproute2", "iputils-ping"),
    *("cloud-init", "cloud-guest-utils", "fdisk", "e2fsprogs", "netplan.io", "locales", "openssh-server", "sudo"),
    "systemd-resolved",
)
KERNEL_OPTIONS = "root=LABEL=root rw console=tty0 console=ttyS0,115200 quiet mitigations=off no_timer_check"

MIB = 2**20
SECTOR = 512
DISK_SIGNATURE = b"test"
BOOT_START, BOOT_BYTES, ROOT_BYTES = MIB, 64 * MIB, 1024 * MIB

# They are written before the packages are installed, because the initial RAM disk is made then.
EARLY_FILES = {
    "etc/initramfs-tools/conf.d/small": "MODULES=list\nRESUME=none\n",
    # cloud-init turns itself off if its drive is not there when systemd starts.
    "etc/initramfs-tools/modules": "virtio_pci\nvirtio_blk\nvirtio_scsi\nata_piix\nsd_mod\nsr_mod\next4\n",
    # Otherwise two SCSI disks race for the name sda at each boot.
    "etc/modprobe.d/order.conf": "options scsi_mod scan=sync\nsoftdep virtio_scsi pre: sd_mod\n",
    "etc/dpkg/dpkg.cfg.d/small": "path-exclude=/usr/share/doc/*\npath-exclude=/usr/share/man/*\n",
}
FILES = {
    "etc/fstab": "LABEL=root / ext4 defaults 0 0\n",
    "etc/hostname": "debian\n",
    "etc/machine-id": "",
    "etc/default/locale": "LANG=C.UTF-8\n",
    "etc/apt/sources.list": "",
    # An emulated processor on a busy machine needs minutes where systemd and login allow 90 and 60 seconds.
    "etc/systemd/system.conf.d/slow.conf": "[Manager]\nDefaultTimeoutStartSec=30min\nDefaultDeviceTimeoutSec=30min\n"
    "RuntimeWatchdogSec=0\n",
    "etc/systemd/system/service.d/slow.conf": "[Service]\nWatchdogSec=0\n",
    "etc/ssh/sshd_config.d/slow.conf": "LoginGraceTime 0\n",
    # An RSA key takes an emulated minute.
    "etc/cloud/cloud.cfg.d/90_slow.cfg": "ssh_genkeytypes: [ed25519]\n",
}


def missing():
    """Name what the build needs and this machine lacks."""
    return [name for name in PROGRAMS if not shutil.which(name)] + ([] if BOOT_CODE.exists() else [str(BOOT_CODE)])


def image():
    """Return the qcow2 file. A change of this module builds it again."""
    path = CACHE / f"{hashlib.sha256(Path(__file__).read_bytes()).hexdigest()[:16]}.qcow2"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not path.exists():
            with tempfile.TemporaryDirectory(dir=CACHE) as folder:
                _build(Path(folder)).rename(path)
            for old in set(CACHE.glob("*.qcow2")) - {path}:
                old.unlink()
    return path


def _build(folder):
    root, boot, disk = folder / "root", folder / "boot.fat", folder / "disk.raw"
    _install(root, folder)
    _make_boot_partition(boot, root, folder)
    with disk.open("wb") as file:
        file.write(_first_sector())
        file.seek(BOOT_START)
        file.write(boot.read_bytes())
        file.truncate(BOOT_START + BOOT_BYTES + ROOT_BYTES)
    offset = f"offset={BOOT_START + BOOT_BYTES}"
    _run("mke2fs", "-q", "-t", "ext4", "-L", "root", "-d", root, "-E", offset, disk, f"{ROOT_BYTES // MIB}M")
    _run("qemu-img", "convert", "-f", "raw", "-O", "qcow2", disk, folder / "disk.qcow2")
    return folder / "disk.qcow2"


def _install(root, folder):
    _write(folder / "early", EARLY_FILES)
    folder.chmod(0o755)  # apt downloads as the user _apt.
    _run(
        *("unshare", "--mount", "mmdebstrap", "--variant=minbase", f"--include={','.join(PACKAGES)}"),
        *(f"--setup-hook=sync-in {folder / 'early'} /", SUITE, root, _mirror()),
    )
    _write(root, FILES)
    (root / "etc/resolv.conf").unlink(missing_ok=True)
    (root / "etc/resolv.conf").symlink_to("../run/systemd/resolve/stub-resolv.conf")
    with (root / "etc/login.defs").open("a") as file:
        file.write("LOGIN_TIMEOUT 1800\n")
    for pattern in ("ssh/ssh_host_*", "systemd/system/*.wants/*.timer", "systemd/system/*.wants/e2scrub*"):
        for path in list(root.glob(f"etc/{pattern}")):
            path.unlink()


def _mirror():
    listed = _run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Origin: Debian", "Label: Debian").split()
    if not listed:
        raise RuntimeError("apt knows no mirror of Debian: run `apt-get update`")
    return listed[0]


def _make_boot_partition(boot, root, folder):
    files = folder / "boot"
    _write(
        files,
        {
            "syslinux.cfg": f"DEFAULT debian\nLABEL debian\nLINUX vmlinuz\nINITRD initrd\nAPPEND {KERNEL_OPTIONS}\n",
            "loader/entries/debian.conf": f"linux /vmlinuz\ninitrd /initrd\noptions {KERNEL_OPTIONS}\n",
        },
    )
    (files / "EFI/BOOT").mkdir(parents=True)
    shutil.copy(root / "usr/lib/systemd/boot/efi/systemd-bootx64.efi", files / "EFI/BOOT/BOOTX64.EFI")
    shutil.copy(next(root.glob("boot/vmlinuz-*")), files / "vmlinuz")
    shutil.copy(next(root.glob("boot/initrd.img-*")), files / "initrd")
    geometry = ("-T", str(BOOT_BYTES // SECTOR), "-h", "64", "-s", "32", "-H", str(BOOT_START // SECTOR))
    _run("mformat", "-C", "-i", boot, *geometry, "::")
    _run("mcopy", "-s", "-i", boot, *files.iterdir(), "::")
    _run("syslinux", "--install", boot)


def _first_sector():
    """syslinux's boot code, and two partitions: the EFI system partition, which is the active one, and the root."""
    table = b"".join(
        struct.pack("<B3sB3sII", active, b"\xfe\xff\xff", kind, b"\xfe\xff\xff", start // SECTOR, size // SECTOR)
        for active, kind, start, size in (
            (0x80, 0xEF, BOOT_START, BOOT_BYTES),
            (0x00, 0x83, BOOT_START + BOOT_BYTES, ROOT_BYTES),
        )
    )
    return (
        BOOT_CODE.read_bytes().ljust(440, b"\0") + DISK_SIGNATURE.ljust(6, b"\0") + table.ljust(64, b"\0") + b"\x55\xaa"
    )


def _write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).unlink(missing_ok=True)  # It may be a link that leads out of the folder.
        (folder / name).write_text(text)


def _run(*argv):
    return subprocess.run([*map(os.fspath, argv)], check=True, stdout=subprocess.PIPE, text=True).stdout


if __name__ == "__main__":
    image()
