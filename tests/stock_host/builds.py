"""The host's system, its guest, and the packages of bcd, kept below build/ until their sources change.

`python -m tests.stock_host.builds` says what this machine lacks, or builds them all.
"""

import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from pathlib import Path

from tests.build_cache import ROOT, kept, sources_of_bcd
from tests.stock_host import small_linux, system

CACHE = ROOT / "build/stock-host"
EARLIER_RELEASE = "2477ebab"

# A program of each Debian package that is needed.
NEEDED = {
    "binutils": "strip",
    "ceph-common": "rbd",
    "ceph-mon": "ceph-mon",
    "ceph-osd": "ceph-osd",
    "cpio": "cpio",
    "e2fsprogs": "mke2fs",
    "git": "git",
    "iproute2": "ip",
    "mmdebstrap": "mmdebstrap",
    "mtools": "mcopy",
    "nftables": "nft",
    "openssh-client": "ssh",
    "qemu-utils": "qemu-img",
    "syslinux": "syslinux",
}
# The steps of `make release` that lead to bcd's archive and .deb. Its other packages would take several minutes more.
PACK = """
import runpy, sys
from pathlib import Path
script, out = runpy.run_path("packaging/build-packages"), Path(sys.argv[1])
archive = script["run"](sys.executable, "packaging/build-release", "--out", out)
script["run"]("mkdir", release := out.with_name("release"))
script["run"]("tar", "--extract", "--file", archive, "--directory", release)
script["build_deb"](script["lay_out"]("bcd", release=release), out).rename(out / "bcd.deb")
"""


@cache
def host_system():
    """Return the folder of `system.build`."""
    return kept(CACHE, "system", [Path(system.__file__)], system.build)


@cache
def guest_image():
    sources = [Path(small_linux.__file__), Path(system.__file__)]
    return kept(CACHE, "guest", sources, partial(small_linux.build, host_system()))


@cache
def packages():
    """Return a folder with the archive and `bcd.deb` of this checkout."""
    return kept(CACHE, "packages", sources_of_bcd(), partial(_pack, ROOT))


@cache
def earlier_packages():
    """Return the same of the earlier release, made by its own scripts."""
    return kept(CACHE, f"release-{EARLIER_RELEASE}", [], _pack_earlier)


def _pack_earlier(folder):
    checkout = folder / "checkout"
    subprocess.run(["git", "clone", "--quiet", "--shared", "--no-checkout", ROOT, checkout], check=True)
    subprocess.run(["git", "checkout", "--quiet", EARLIER_RELEASE], cwd=checkout, check=True)
    # Its script takes this Python only if the locks are the same, and downloads one otherwise.
    for runtime in ROOT.glob("build/release/bcd.*"):
        shutil.copytree(runtime, checkout / runtime.relative_to(ROOT), symlinks=True)
    return _pack(checkout, folder)


def _pack(checkout, folder):
    environment = os.environ | {"PYTHONPATH": str(checkout / "src")}
    subprocess.run([sys.executable, "-c", PACK, folder / "dist"], cwd=checkout, env=environment, check=True, umask=0o22)
    return folder / "dist"


def main():
    if os.geteuid() != 0:
        sys.exit("error: the stock host needs root, for network namespaces and Debian's installer: run it by sudo")
    if missing := [package for package, program in NEEDED.items() if not shutil.which(program)]:
        sys.exit(f"error: the stock host needs more programs: run `apt-get install {' '.join(missing)}`")
    if not shutil.which("minio"):
        sys.exit("error: the stock host needs MinIO as its backup storage: put conda-forge's minio-server on the PATH")
    with ThreadPoolExecutor(1) as pool:
        installed = pool.submit(guest_image)
        packages()
        earlier_packages()
        installed.result()


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(error.returncode)  # The program has said why.
