"""The ramdisk and the cloud image of the rack, kept below build/. Each is built again when its sources have changed.

`python -m tests.rack.builds` says what this machine lacks, or builds both.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.build_cache import kept, sources_of_bcd
from tests.hosts import debian
from tests.rack import cloud_image
from tests.rack.guest import OVMF_CODE

ROOT = Path(__file__).parents[2]
CACHE = ROOT / "build/rack"
BUILD_RAMDISK = ROOT / "packaging/build-ramdisk"
SUSHY_PYTHON = ROOT / "build/sushy/bin/python"

# A program or a file of each Debian package that the rack needs.
NEEDED = {
    "binutils": "strip",
    "cpio": "cpio",
    "dnsmasq-base": "dnsmasq",
    "e2fsprogs": "mke2fs",
    "gdisk": "sgdisk",
    "iproute2": "ip",
    "ipmitool": "ipmitool",
    "ipxe-qemu": "/usr/lib/ipxe/qemu/efi-virtio.rom",
    "mmdebstrap": "mmdebstrap",
    "mtools": "mcopy",
    "nftables": "nft",
    "openipmi": "ipmi_sim",
    "ovmf": OVMF_CODE,
    "qemu-system-x86": "qemu-system-x86_64",
    "qemu-utils": "qemu-img",
    "seabios": "/usr/share/seabios/bios-256k.bin",
    "zstd": "zstd",
}


def missing_packages():
    return [package for package, needed in NEEDED.items() if not (shutil.which(needed) or Path("/", needed).is_file())]


def image():
    """Return the cloud image."""
    return kept(CACHE, "image", [Path(cloud_image.__file__), Path(debian.__file__)], cloud_image.build)


def ramdisk():
    """Return the archive of build-ramdisk, with the bcd of this checkout."""
    return kept(CACHE, "ramdisk", sources_of_bcd(), _build_ramdisk)


def _build_ramdisk(folder):
    """Only the first build downloads: the scripts keep their Python and their Debian."""
    command = [sys.executable, BUILD_RAMDISK, "--cache", CACHE, "--out", folder]
    return Path(subprocess.check_output(command, text=True).strip())


def main():
    if os.geteuid() != 0:
        sys.exit("error: the rack needs root, for network namespaces and Debian's installer: run it by sudo")
    if (packages := missing_packages()) and "--install" in sys.argv:
        subprocess.run(["apt-get", "update"], check=True)
        subprocess.run(["apt-get", "install", "--yes", "--no-install-recommends", *packages], check=True)
    elif packages:
        sys.exit(f"error: the rack needs the Debian packages {', '.join(packages)}: run `make rack-setup`")
    if not SUSHY_PYTHON.exists():
        sys.exit("error: the rack needs sushy-tools: run `make rack-setup`")
    image()
    ramdisk()


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(error.returncode)  # The program has said why.
