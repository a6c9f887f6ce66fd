"""The built-in runtimes, libvirt with KVM and Cloud Hypervisor. A host that has both installed runs both.

A `Plan` describes a guest to run, and `plan.entry` is its instance's spec. An allocation id identifies the guest.
"""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Literal

from bettercompute.daemon.instance_settings import CLOUD_HYPERVISOR, LIBVIRT_KVM, InstancesSettings
from bettercompute.daemon.instances.cloud_hypervisor.runtime import CloudHypervisor
from bettercompute.daemon.instances.libvirt.runtime import LibvirtKvm
from bettercompute.daemon.instances.migration.libvirt_migration import LibvirtMigration
from bettercompute.daemon.instances.runtime import Disk, Guest, Plan, Runtime, copies_only_stopped
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.tasks import run_all

__all__ = ["built_in_runtime", "migration_of"]


def built_in_runtime(names: Sequence[str], settings: InstancesSettings, root: Callable[[], HostRoot]) -> Runtime:
    """Return one object that runs the guests of all the runtimes in `names`."""
    if CLOUD_HYPERVISOR not in names:
        return LibvirtKvm(settings, root)
    if LIBVIRT_KVM not in names:
        return CloudHypervisor(settings, root)
    return _CombinedRuntime(LibvirtKvm(settings, root), CloudHypervisor(settings, root))


def migration_of(runtime: Runtime) -> LibvirtMigration | None:
    """Return the runtime's live migration, or None if it has none."""
    return LibvirtMigration(runtime.define) if isinstance(runtime, LibvirtKvm | _CombinedRuntime) else None


def find_resume_function(runtime: Runtime) -> Callable[[str], Awaitable[None]] | None:
    """Return the function that resumes a guest which was started paused, or None if the runtime has none."""
    return runtime.resume if isinstance(runtime, LibvirtKvm | _CombinedRuntime) else None


class _CombinedRuntime:
    """Implements `Runtime` by passing each call to the guest's runtime.

    Calls for unknown guests go to libvirt, which reports the error.
    """

    def __init__(self, libvirt: LibvirtKvm, cloud: CloudHypervisor) -> None:
        self._libvirt = libvirt
        self._cloud = cloud

    async def start(self, plan: Plan) -> None:
        await (self._cloud if plan.entry.runtime == CLOUD_HYPERVISOR else self._libvirt).start(plan)

    async def define(self, plan: Plan, edit: Callable[[str], str] = str) -> None:
        """Define a libvirt domain. `edit` changes its XML; the default, `str`, leaves it as it is."""
        await self._libvirt.define(plan, edit)

    async def resume(self, allocation_id: str) -> None:
        await self._libvirt.resume(allocation_id)

    async def stop(self, allocation_id: str, *, force: bool) -> None:
        await self._runtime_of(allocation_id).stop(allocation_id, force=force)

    async def limit(self, plan: Plan) -> None:
        """Apply the plan's limits to the running guest."""
        await self._runtime_of(plan.entry.allocation_id).limit(plan)

    async def copy(
        self, allocation_id: str, disk: Disk, target: Path, progress: Callable[[int], Awaitable[None]]
    ) -> None:
        if self._cloud.has(allocation_id):
            raise copies_only_stopped()
        await self._libvirt.copy(allocation_id, disk, target, progress)

    async def end_copy(self, allocation_id: str) -> None:
        await self._libvirt.end_copy(allocation_id)

    async def set_password(self, allocation_id: str, *, user: str, password: str) -> None:
        await self._libvirt.set_password(allocation_id, user=user, password=password)

    async def look(self) -> Mapping[str, Guest]:
        """Return the guests of both runtimes."""
        return {**await self._libvirt.look(), **await self._cloud.look()}

    async def watch(self, changed: Callable[[], None]) -> None:
        await run_all(self._libvirt.watch(changed), self._cloud.watch(changed))

    async def open_console(self, allocation_id: str, name: Literal["serial", "vnc"]) -> socket.socket:
        return await self._runtime_of(allocation_id).open_console(allocation_id, name)

    async def read_log(self, allocation_id: str, *, last_bytes: int) -> bytes:
        return await self._runtime_of(allocation_id).read_log(allocation_id, last_bytes=last_bytes)

    def _runtime_of(self, allocation_id: str) -> Runtime:
        return self._cloud if self._cloud.has(allocation_id) else self._libvirt
