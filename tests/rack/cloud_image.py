"""Builds a Debian cloud image that has cloud-init and mdadm, and no bcd.

It is laid out as Debian's own: a GPT with the root as partition 1 at the end, GRUB for BIOS, signed shim and GRUB for
UEFI, and file systems named by PARTUUID. It is assembled from files, so no device of this machine is written.
"""

import shutil
import struct
import subprocess

from tests.hosts import debian

PACKAGES = (
    *("linux-image-cloud-amd64", "systemd-sysv", "udev", "dbus", "iproute2", "mdadm", "fdisk", "e2fsprogs"),
    *("cloud-init", "cloud-guest-utils", "netplan.io", "openssh-server", "sudo", "grub-pc-bin"),
    *("grub-efi-amd64-signed", "shim-signed"),
)
MIB, SECTOR = 2**20, 512
GRUB_START, ESP_START, ROOT_START, ROOT_END = MIB, 2 * MIB, 34 * MIB, 720 * MIB
ROOT_UUID = "7ac4b2d0-51e3-4c0f-9d55-0c1f6e2a8b01"
ROOT_PARTUUID = "7ac4b2d0-51e3-4c0f-9d55-0c1f6e2a8b02"
ESP_PARTUUID = "7ac4b2d0-51e3-4c0f-9d55-0c1f6e2a8b03"
KERNEL_OPTIONS = (
    f"root=PARTUUID={ROOT_PARTUUID} ro console=tty0 console=ttyS0,115200 quiet mitigations=off no_timer_check"
)

EARLY_FILES = debian.EARLY_FILES | {
    "etc/initramfs-tools/modules": "virtio_pci\nvirtio_blk\nnvme\next4\n",
    # Otherwise the package looks for this machine's arrays.
    "etc/mdadm/mdadm.conf": "HOMEHOST <system>\n",
}
FIND_ROOT = f"search --no-floppy --fs-uuid --set=root {ROOT_UUID}\nset prefix=($root)/boot/grub\n"
FILES = debian.FILES | {
    "etc/fstab": f"PARTUUID={ROOT_PARTUUID} / ext4 rw 0 1\nPARTUUID={ESP_PARTUUID} /boot/efi vfat defaults 0 0\n",
    "boot/efi/.keep": "",
    "boot/grub/find.cfg": FIND_ROOT,
    "boot/grub/efi.cfg": f"{FIND_ROOT}configfile $prefix/grub.cfg\n",
}


def build(folder):
    """Build the image in an empty folder, and return its qcow2 file."""
    root, disk = folder / "root", folder / "disk.raw"
    _install(root, early=folder / "early")
    with disk.open("wb") as file:
        file.truncate(ROOT_END + MIB)
    _run(
        "sgdisk",
        *_partition(14, GRUB_START, ESP_START, "ef02"),
        *_partition(15, ESP_START, ROOT_START, "ef00"),
        *_partition(1, ROOT_START, ROOT_END, "8304"),
        *(f"--partition-guid=1:{ROOT_PARTUUID}", f"--partition-guid=15:{ESP_PARTUUID}", disk),
    )
    _install_grub_for_bios(root, disk)
    _install_grub_for_uefi(root, disk)
    size = f"{(ROOT_END - ROOT_START) // MIB}M"
    _run(
        "mke2fs", "-qF", "-t", "ext4", "-b", 4096, "-U", ROOT_UUID, "-d", root, "-E", f"offset={ROOT_START}", disk, size
    )
    _run("qemu-img", "convert", "-f", "raw", "-O", "qcow2", disk, folder / "disk.qcow2")
    return folder / "disk.qcow2"


def _install(root, *, early):
    _write(early, EARLY_FILES)
    root.parent.chmod(0o755)  # apt downloads as the user _apt.
    _run(
        *("unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "mmdebstrap", "--variant=minbase"),
        *(f"--include={','.join(PACKAGES)}", f"--setup-hook=sync-in {early} /", debian.SUITE, root),
    )
    version = next(root.glob("boot/vmlinuz-*")).name.removeprefix("vmlinuz-")
    menu = (
        "set timeout=0\nmenuentry 'Debian GNU/Linux' {\n"
        f"\tlinux\t/boot/vmlinuz-{version} {KERNEL_OPTIONS}\n\tinitrd\t/boot/initrd.img-{version}\n}}\n"
    )
    _write(root, FILES | {"boot/grub/grub.cfg": menu})
    for pattern in ("ssh/ssh_host_*", "systemd/system/*.wants/*.timer", "systemd/system/*.wants/e2scrub*"):
        for path in list(root.glob(f"etc/{pattern}")):
            path.unlink()


def _partition(number, start, end, kind):
    return f"--new={number}:{start // SECTOR}:{end // SECTOR - 1}", f"--typecode={number}:{kind}"


def _grub(root, platform, *modules):
    """Make a GRUB that holds all the modules that it needs, and return its file."""
    _run(
        *(
            "chroot",
            root,
            "grub-mkimage",
            f"--format={platform}",
            "--config=/boot/grub/find.cfg",
            "--prefix=/boot/grub",
        ),
        *(f"--output=/boot/grub/{platform}.img", "part_gpt", "ext2", "search", "normal", "linux", *modules),
    )
    return root / f"boot/grub/{platform}.img"


def _install_grub_for_bios(root, disk):
    """Do what grub-bios-setup does to a device: each stage gets the number of the next one's first sector."""
    first = bytearray((root / "usr/lib/grub/i386-pc/boot.img").read_bytes()[:440])
    core = bytearray(_grub(root, "i386-pc", "biosdisk").read_bytes())
    struct.pack_into("<Q", first, 0x5C, GRUB_START // SECTOR)
    struct.pack_into("<Q", core, 0x1F4, GRUB_START // SECTOR + 1)
    with disk.open("r+b") as file:
        file.write(first)
        file.seek(GRUB_START)
        file.write(core)


def _install_grub_for_uefi(root, disk):
    files, partition = disk.parent / "EFI", f"{disk}@@{ESP_START}"
    shim = root / "usr/lib/shim"
    for name, source in {
        # Where the firmware has no entry, shim starts this fallback, which adds one and puts it first.
        "BOOT/BOOTX64.EFI": shim / "shimx64.efi.signed",
        "BOOT/fbx64.efi": shim / "fbx64.efi.signed",
        "debian/BOOTX64.CSV": shim / "BOOTX64.CSV",
        "debian/shimx64.efi": shim / "shimx64.efi.signed",
        "debian/grubx64.efi": root / "usr/lib/grub/x86_64-efi-signed/grubx64.efi.signed",
        "debian/grub.cfg": root / "boot/grub/efi.cfg",
    }.items():
        (files / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, files / name)
    _run("mformat", "-i", partition, "-T", (ROOT_START - ESP_START) // SECTOR, "-h", 64, "-s", 32, "::")
    _run("mcopy", "-s", "-i", partition, files, "::")


def _write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).unlink(missing_ok=True)  # It may be a link that leads out of the folder.
        (folder / name).write_text(text)


def _run(*argv):
    subprocess.run([*map(str, argv)], check=True, stdout=subprocess.DEVNULL)
