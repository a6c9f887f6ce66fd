"""Start no guest that RAM and swap could not hold beside the running ones.

The control plane places no more guests on a host than its RAM and swap can hold. But the host may reboot without its
swap, and would then start all its guests.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable

from bettercompute.capacity.room import emulator_bytes
from bettercompute.daemon.instances.rules import Phase, Record
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.protocol import messages
from bettercompute.vms import lacks

__all__: list[str] = []


class MemoryAdmission:
    """Checks each start against the host's RAM and swap.

    `backed_bytes` returns the memory that all guests may have together, or None on a host that does not overcommit.
    `records` returns the stored state of each of the host's instances.
    """

    def __init__(
        self,
        *,
        backed_bytes: Callable[[], int | None] = lambda: None,
        records: Callable[[], Iterable[Record | None]] = tuple,
    ) -> None:
        self._backed_bytes = backed_bytes
        self._records = records
        self._lock = asyncio.Lock()

    @property
    def is_overcommitted(self) -> bool:
        """Whether the host sells more memory than it has."""
        return self._backed_bytes() is not None

    def running(self) -> dict[str, int]:
        """Return, by allocation, the maximum memory of each guest that may have a process."""
        up = (record.entry for record in self._records() if record is not None and record.phase is not Phase.DOWN)
        return {spec.allocation_id: _max_memory_bytes(spec) for spec in up}

    @contextlib.asynccontextmanager
    async def admitting(self, spec: messages.InstanceSpec) -> AsyncIterator[None]:
        """Raise `InstanceFailed` unless the guest fits.

        The body of the `with` must store a phase other than `DOWN`, so that the next admission counts this guest.
        """
        if (backed_bytes := self._backed_bytes()) is None:
            yield
            return
        async with self._lock:
            with_this_guest = self.running() | {spec.allocation_id: _max_memory_bytes(spec)}
            if sum(with_this_guest.values()) > backed_bytes:
                problem = "the host's RAM and swap cannot hold this guest beside the running ones"
                raise InstanceFailed(lacks.MEMORY_UNBACKED, f"{problem}: add swap there, or migrate instances away")
            yield


def _max_memory_bytes(spec: messages.InstanceSpec) -> int:
    # Huge pages are reserved separately, so they do not count.
    ordinary_bytes = 0 if spec.placement.huge_page_bytes else spec.memory_bytes
    return ordinary_bytes + emulator_bytes(vcpus=spec.vcpus, memory_bytes=spec.memory_bytes)
