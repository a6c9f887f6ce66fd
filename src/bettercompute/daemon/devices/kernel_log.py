"""The errors (Xids) that NVIDIA's driver writes to the kernel's log."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from bettercompute.daemon.devices.ports import Xid
from bettercompute.text.quoting import printable

__all__ = ["KernelLog", "xid_of"]

# The priorities 0 to 7 are the kernel's own. What a program writes to /dev/kmsg gets a higher number.
# An example: `4,1234,5678,-;NVRM: Xid (PCI:0000:3b:00): 79, GPU has fallen off the bus`.
_RECORD: Final = re.compile(
    rb"[0-7],(?P<sequence>[0-9]{1,19}),[^;]*;(?:NVRM: |nvidia-nvswitch[0-9]+: (?P<switch>S))Xid "
    rb"\((?:PCI:)?(?P<domain>[0-9a-fA-F]{4,8}):(?P<bus_device>[0-9a-fA-F]{2}:[0-9a-fA-F]{2})[^)]*\): "
    rb"(?P<number>[0-9]{1,5}),? ?(?P<text>.*)"
)
_RECORD_BYTES: Final = 8 << 10
# A kernel that logs without pause must not keep the health check from its other work.
_RECORDS_MAX: Final = 200_000


def xid_of(record: bytes) -> Xid | None:
    """Return the error in a line of /dev/kmsg, or None if the line is no Xid."""
    found = _RECORD.match(record)
    if found is None:
        return None
    return Xid(
        address=f"{int(found['domain'], 16):04x}:{found['bus_device'].decode().lower()}.0",
        number=int(found["number"]),
        text=printable(found["text"].decode(errors="replace"))[:200],
        sequence=int(found["sequence"]),
        is_of_switch=bool(found["switch"]),
    )


class KernelLog:
    """Reads the kernel log incrementally. Where the log cannot be read, as in a container, it finds nothing."""

    def __init__(self) -> None:
        self._descriptor: int | None = None

    def read(self, path: Path) -> list[Xid]:
        """Return the errors since the last call."""
        found: list[Xid] = []
        for _ in range(_RECORDS_MAX):
            try:
                if self._descriptor is None:
                    self._descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
                records = os.read(self._descriptor, _RECORD_BYTES)
            except BrokenPipeError:  # the kernel has overwritten records, and goes on with the oldest
                continue
            except OSError:
                break
            if not records:
                break
            found += filter(None, map(xid_of, records.split(b"\n")))
        return found

    def __del__(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
