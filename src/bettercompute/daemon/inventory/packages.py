"""The versions of installed packages, read from the files of the package manager without running a program.

The databases of Debian, Alpine and Arch are text. RPM's is not, so the versions on such a host are empty.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator

from bettercompute.daemon.inventory.findings import Findings
from bettercompute.daemon.kernel_text import BLANKS

DPKG = "var/lib/dpkg/status"
APK = "lib/apk/db/installed"
PACMAN = "var/lib/pacman/local"


def installed_versions(findings: Findings) -> dict[str, str]:
    """Return the version of every installed package by its name; empty if no known database exists."""
    return _dpkg(findings.lines(DPKG)) or _apk(findings.lines(APK)) or _pacman(findings.entries(PACMAN, expected=False))


def _dpkg(lines: Iterable[str]) -> dict[str, str]:
    found = {}
    for keys in _paragraphs(lines, {"Package", "Version", "Status"}):
        # Status has three words: selection, error flag and state. A removed package stays listed for its configuration.
        if "Package" in keys and keys.get("Status", "").endswith(" installed"):
            found[keys["Package"]] = keys.get("Version", "")
    return found


def _apk(lines: Iterable[str]) -> dict[str, str]:
    return {keys["P"]: keys.get("V", "") for keys in _paragraphs(lines, {"P", "V"}) if "P" in keys}


def _paragraphs(lines: Iterable[str], wanted: Container[str]) -> Iterator[dict[str, str]]:
    """Yield the wanted keys of each paragraph: lines `key: value` until an empty one."""
    keys: dict[str, str] = {}
    for line in lines:
        if not line:
            yield keys
            keys = {}
            continue
        key, _, value = line.partition(":")
        if key in wanted:
            keys.setdefault(key, value.strip(BLANKS))
    yield keys


def _pacman(folders: list[str]) -> dict[str, str]:
    """Return the versions from the folder names, which have the form name-version-release."""
    found = {}
    for folder in folders:
        name_and_version, _, release = folder.rpartition("-")
        name, _, version = name_and_version.rpartition("-")
        if name:
            found[name] = f"{version}-{release}"
    return found
