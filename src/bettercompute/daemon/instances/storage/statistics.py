"""Count the bytes that guests read from and write to their disks in Ceph.

This uses `virsh domblkstat`, because `virsh domstats --block` reads from each image, and hangs while an OSD hangs.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Sequence
from typing import Final

from bettercompute.daemon.instances.libvirt.domain import NAME_PREFIX
from bettercompute.daemon.instances.libvirt.virsh import virsh
from bettercompute.daemon.instances.programs import ProgramFailed
from bettercompute.daemon.instances.runtime import RuntimeDown

__all__: list[str] = []

_CALL_S: Final = 35


class PooledStatistics:
    """Queries one guest after the other in the background, so that no poll of the runtime waits for one."""

    def __init__(self) -> None:
        # By allocation id and counter name: libvirt's last values, and the sums of their increases.
        self._readings: dict[str, dict[str, int]] = {}
        self._sums: dict[str, dict[str, int]] = {}
        self._query_task: asyncio.Task[None] | None = None

    def of(self, allocation_id: str) -> dict[str, int]:
        """Return the last known bytes since the guest's start, by names like those of `domstats`."""
        return self._sums.get(allocation_id, {})

    def refresh(self, allocation_ids: Sequence[str]) -> None:
        """Start a round of queries, unless the last round is still under way."""
        if allocation_ids and (self._query_task is None or self._query_task.done()):
            self._query_task = asyncio.create_task(self._query_guests(allocation_ids), name="disk statistics")

    def forget(self, allocation_id: str) -> None:
        """Start at zero for a guest that has ended."""
        self._readings.pop(allocation_id, None)
        self._sums.pop(allocation_id, None)

    async def _query_guests(self, allocation_ids: Sequence[str]) -> None:
        for allocation_id in allocation_ids:
            readings = self._readings.setdefault(allocation_id, {})
            sums = self._sums.setdefault(allocation_id, {})
            with contextlib.suppress(ProgramFailed, RuntimeDown):
                output = await virsh("domblkstat", NAME_PREFIX + allocation_id, timeout_s=_CALL_S)
                for kind, count in re.findall(r"\b(rd|wr)_bytes ([0-9]+)", output):
                    # libvirt's total falls when a volume is detached, so only increases are added.
                    key = f"block.{kind}.bytes"
                    sums[key] = sums.get(key, 0) + max(0, int(count) - readings.get(key, 0))
                    readings[key] = int(count)
