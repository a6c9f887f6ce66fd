"""Test a host for real, for `capacity check`: boot a guest of one disk sector, and send packets as guests would.

The guest has no record, so it is neither reported nor billed. Its name is always `TRIAL`, which is not a valid
allocation id. So the worker that manages the host's VMs ignores it, and if bcd is killed, the next process finds it.

A `Verdict` is the result of one check. Its `reason` is empty if the check has passed, and its `closes` names what the
host cannot take while the problem lasts. A *lack* is a missing requirement of the host.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

from bettercompute.daemon.instance_settings import CLOUD_HYPERVISOR, LIBVIRT_KVM, InstancesSettings
from bettercompute.daemon.instances import system_state
from bettercompute.daemon.instances.built_in import built_in_runtime
from bettercompute.daemon.instances.examination import Verdict
from bettercompute.daemon.instances.folders import TRIAL, file_errors, make_folder
from bettercompute.daemon.instances.network import try_forwarding
from bettercompute.daemon.instances.programs import run_program
from bettercompute.daemon.instances.runtime import Disk, InstanceFailed, Plan, Runtime, RuntimeDown
from bettercompute.daemon.inventory.findings import Findings
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.inventory.room import host_room
from bettercompute.protocol import messages
from bettercompute.text.quantities import format_size
from bettercompute.vms import lacks

__all__ = ["Trial"]

_MEMORY_BYTES: Final = 128 << 20
_DISK_BYTES: Final = 1 << 20
_BOOT_S: Final = 90
_POLL_S: Final = 0.2

# The guest's boot sector, which the BIOS loads at 0x7C00. It powers off, so that it does not outlive a killed bcd.
_CODE: Final = bytes.fromhex(
    "31c0 8ed8 fc"  # xor ax, ax; mov ds, ax; cld
    "be407c b90400"  # mov si, 0x7C40; mov cx, 4
    "baf803 f36e"  # mov dx, 0x3F8; rep outsb: the text goes to the serial line
    "ba0406 b80020 ef"  # mov dx, 0x604; mov ax, 0x2000; out dx, ax: ACPI cuts the power
    "f4 ebfd"  # hlt, for ever
)
# The code, the text at offset 0x40, and the boot signature.
_SECTOR: Final = (_CODE.ljust(0x40, b"\0") + b"ok\r\n").ljust(510, b"\0") + b"\x55\xaa"


class Trial:
    """Runs the tests and removes their guest. The caller must not run two methods at once."""

    def __init__(self, runtimes: Sequence[str], settings: InstancesSettings, root: HostRoot) -> None:
        self._runtimes = runtimes
        self._settings = settings
        self._root = root
        self._folder = settings.folder / TRIAL

    async def run(self, examined: Sequence[Verdict], *, sold_page_bytes: Collection[int]) -> list[Verdict]:
        """Run the tests that the verdicts in `examined` do not rule out.

        Huge pages of the sizes in `sold_page_bytes` are not tested, because instances need them.
        """
        known_lacks = [verdict.lack for verdict in examined if verdict.reason]
        capacity = await asyncio.to_thread(host_room, self._root)
        huge_page_sizes = sorted({pages.size_bytes for pages in capacity.huge_pages})
        verdicts = []
        if await system_state.is_booting(self._root):
            verdicts.append(Verdict(name="boot", reason=lacks.BOOTING, message=system_state.BOOT_MESSAGE))
        for runtime in self._runtimes:
            for page_bytes in (0, *huge_page_sizes):  # 0: without huge pages
                name = f"guest in pages of {format_size(page_bytes)}" if page_bytes else "guest"
                skip = self._why_skip(runtime, page_bytes, known_lacks=known_lacks, sold_page_bytes=sold_page_bytes)
                if skip is None:
                    verdicts.append(await self._try_guest(name, runtime, page_bytes))
                else:
                    reason, message = skip
                    verdicts.append(Verdict(name=name, runtime=runtime, reason=reason, message=message, skipped=True))
        return [*verdicts, await self._try_forwarding()]

    async def remove_guest(self) -> None:
        """Remove the guest and its files. Raises `InstanceFailed` or `RuntimeDown`."""
        await self._runtime(self._runtimes).stop(TRIAL, force=True)
        # Remove the folder last, because its existence shows that a trial guest is left.
        with file_errors(), contextlib.suppress(FileNotFoundError):
            await asyncio.to_thread(shutil.rmtree, self._folder)

    def _why_skip(
        self,
        runtime: str,
        page_bytes: int,
        *,
        known_lacks: Sequence[messages.HostLack],
        sold_page_bytes: Collection[int],
    ) -> tuple[str, str] | None:
        """Return (reason, message) if no guest can be tested with this runtime and page size."""
        needs = [lacks.HUGE_PAGES] if page_bytes else []
        blocking_lack = lacks.in_the_way(known_lacks, runtime=runtime, needs=needs)
        if runtime not in (LIBVIRT_KVM, CLOUD_HYPERVISOR):
            return "driver", "the guests of a driver are not tried"
        if blocking_lack is not None:
            return blocking_lack.reason, f"fix {blocking_lack.reason} first"
        if page_bytes and (page_bytes in sold_page_bytes or not self._has_free_pages(page_bytes)):
            return "in-use", "these pages are sold, or too few are free"
        return None

    async def _try_guest(self, name: str, runtime: str, page_bytes: int) -> Verdict:
        spec = messages.InstanceSpec(
            allocation_id=TRIAL, name=TRIAL, runtime=runtime, vcpus=1, memory_bytes=max(_MEMORY_BYTES, page_bytes)
        )
        spec.placement.huge_page_bytes = page_bytes
        try:
            await self.remove_guest()  # a killed bcd may have left one
            try:
                await self._boot(self._runtime([runtime]), Plan(entry=spec, disks=(await self._make_disk(),), tap=None))
            finally:
                await self.remove_guest()
        except InstanceFailed as failure:
            reason, message = failure.reason, failure.message
        except RuntimeDown as failure:
            reason, message = "no-libvirt", str(failure)
        else:
            return Verdict(name=name, runtime=runtime, message="it has booted")
        return Verdict(name=name, runtime=runtime, reason=reason, message=message, closes=lacks.INSTANCES)

    async def _try_forwarding(self) -> Verdict:
        try:
            message = await try_forwarding(self._settings)  # empty if no packet was dropped
            reason = "forwarding-blocked"
        except InstanceFailed as failure:
            reason, message = failure.reason, failure.message
        if not message:
            return Verdict(name="forwarding", message="packets pass in both directions")
        return Verdict(name="forwarding", reason=reason, message=message, closes=lacks.INSTANCES)

    async def _make_disk(self) -> Disk:
        raw, disk = self._folder / "sector", self._folder / "root.qcow2"
        with file_errors():
            await asyncio.to_thread(_write_sector, raw)
        await run_program("qemu-img", "convert", "-f", "raw", "-O", "qcow2", raw, disk)
        return Disk(path=disk, format="qcow2", serial="root")

    async def _boot(self, runtime: Runtime, plan: Plan) -> None:
        """Start the guest, and wait for any output on its serial line.

        Cloud Hypervisor has no BIOS to run the sector, but its firmware writes to that line too.
        """
        await runtime.start(plan)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_BOOT_S):
                while not await runtime.read_log(TRIAL, last_bytes=1):  # noqa: ASYNC110 - another process writes it
                    await asyncio.sleep(_POLL_S)
                return
        raise InstanceFailed(
            "no-boot",
            f"the guest has started, but has stayed silent for {_BOOT_S} s: "
            "see the host's journal, and the guest's log in /var/log/libvirt/qemu",
        )

    def _runtime(self, names: Sequence[str]) -> Runtime:
        return built_in_runtime(names, self._settings, lambda: self._root)

    def _has_free_pages(self, page_bytes: int) -> bool:
        free = Findings(self._root).number(f"sys/kernel/mm/hugepages/hugepages-{page_bytes >> 10}kB/free_hugepages")
        return (free or 0) * page_bytes >= _MEMORY_BYTES


def _write_sector(path: Path) -> None:
    make_folder(path.parent)
    path.write_bytes(_SECTOR)
    os.truncate(path, _DISK_BYTES)
