"""Keep a zone's file in a DNS server's folder up to date."""

from __future__ import annotations

import os
import tempfile
from dataclasses import dataclass
from pathlib import Path

from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.vms.network import reverse_zones

__all__: list[str] = []


@dataclass(frozen=True, slots=True, kw_only=True)
class ZoneFileUpdate:
    """A zone's file after an update."""

    path: Path
    serial: int | None
    changed: bool


def update(folder: Path, zone: str, text: str) -> ZoneFileUpdate:
    """Replace the file of a zone if its records have changed. The operator's own records are in ZONE.extra."""
    stem = reverse_zones.parse_zone(zone).name.replace("/", "_")  # a classless zone (RFC 2317) may have a slash
    path = folder / f"{stem}.zone"
    old = _read(path)
    if old and not old.startswith(reverse_zones.HEADER):
        raise refuse(
            Reason.CONFLICT,
            f"{path} was not written by this command: move its own records to {stem}.extra, and then remove it",
        )
    # Append ZONE.extra instead of using $INCLUDE, so that a change in that file raises the serial too.
    extra = _read(folder / f"{stem}.extra")
    if extra:
        text += extra.rstrip("\n") + "\n"
    new = reverse_zones.next_zone_file(old, text)  # None if the records are unchanged
    if new is not None:
        _replace(path, new)
    return ZoneFileUpdate(path=path, serial=reverse_zones.serial_of(new or old), changed=new is not None)


def _read(path: Path) -> str:
    try:
        return path.read_text("utf-8-sig", errors="surrogateescape")
    except FileNotFoundError:
        return ""


def _replace(path: Path, text: str) -> None:
    """Replace a file atomically, so that the server never reads half of it, even after a power cut."""
    path.parent.mkdir(parents=True, exist_ok=True)
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=".")
    try:
        with os.fdopen(descriptor, "w", encoding="utf-8", errors="surrogateescape") as file:
            os.fchmod(descriptor, 0o644)  # the server may run as another user
            file.write(text)
            file.flush()
            os.fsync(descriptor)
        Path(temporary).replace(path)
    finally:
        Path(temporary).unlink(missing_ok=True)
