"""The programs with which images are made and the disks of simulated machines are read."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path
from typing import Final

from bettercompute.errors import Unavailable
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.system import environment

__all__ = ["check_programs", "missing_packages", "run"]

_PACKAGES: Final = {
    "sgdisk": "gdisk",
    "mkfs.vfat": "dosfstools",
    "mcopy": "mtools",
    "qemu-img": "qemu-utils",
    "zstd": "zstd",
}
_TIMEOUT_S: Final = 120.0


def missing_packages() -> list[str]:
    """Return Debian's packages of the programs that this host lacks."""
    return [package for program, package in _PACKAGES.items() if _find(program) is None]


def check_programs() -> None:
    """Refuse a host that lacks a program which simulated machines, their ramdisks or their site agent run."""
    if missing := [program for program in _PACKAGES if _find(program) is None]:
        packages = " ".join(_PACKAGES[program] for program in missing)
        raise refuse(
            Reason.INVALID_CONFIG, f"--machines needs {', '.join(missing)}: on Debian, `apt install {packages}`"
        )


def run(program: str, *arguments: str | Path) -> bytes:
    """Run a program and return its output. Raises `Unavailable` if it fails."""
    done = subprocess.run(
        [_find(program) or program, *arguments],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=_TIMEOUT_S,
        check=False,
    )
    if done.returncode:
        raise Unavailable(f"{program} failed: {(done.stderr or done.stdout).decode(errors='replace').strip()[-500:]}")
    return done.stdout


def _find(program: str) -> str | None:
    # Debian keeps two of them in sbin, which is only on root's PATH.
    return shutil.which(program, path=f"{environment().get('PATH', os.defpath)}:/usr/sbin:/sbin")
