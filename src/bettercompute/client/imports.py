"""`client.imports`: turn a VM of another hypervisor, the *source*, into an instance.

`begin` reserves the instance, and the caller then copies the source's disks into it. The *switch* is the downtime at
the end, from the shutdown of the source until `finish` starts the instance.
"""

from __future__ import annotations

from typing import Any

from bettercompute.client.api_error import ApiError
from bettercompute.client.area import Area, call
from bettercompute.client.instances import Instances
from bettercompute.client.session import Transport, given, parse, path_of
from bettercompute.client.units import Duration, Size, in_bytes, in_ms
from bettercompute.models.imports import BegunImportShape
from bettercompute.models.instances import InstanceShape

__all__ = ["Imports"]


class Imports(Area[Transport]):
    """Virtual machines from elsewhere that become instances. The command `instances import` also copies the disks."""

    @call
    async def begin(
        self,
        /,
        name: str,
        *,
        source_uuid: str,
        source_disk: Size,
        memory: Size | None = None,
        disk: Size | None = None,
        dry_run: bool = False,
        **fields: Any,
    ) -> BegunImportShape:
        """Reserve an instance for a source VM, or return the instance that is already reserved for it.

        `fields` are other fields of `ImportRequest`.
        """
        body = given(name=name, source_uuid=source_uuid, source_disk_bytes=in_bytes(source_disk), **fields)
        body |= given(memory_bytes=in_bytes(memory), disk_bytes=in_bytes(disk), dry_run=dry_run or None)
        return parse(BegunImportShape, await self._session.send("POST", "/v1/imports", body, safe=True))

    @call
    async def wait_until_ready(self, instance: str, timeout: Duration) -> InstanceShape:
        """Return an instance when its disks can be written.

        Otherwise the error's `reason` is `failed`, `timeout`, or the state of an instance that is not `importing`.
        """
        # Called through its class, a method is a coroutine even in the blocking `Client`: see area.py.
        found = await Instances.get(Instances(self._session), instance)
        found = await self._session.watch(
            found, path_of("instances", found.instance_id), while_=_is_preparing, within_ms=in_ms(timeout)
        )
        if found.imported is not None and found.imported.ready:
            return found
        if found.state != "importing":
            raise ApiError(f"the state of instance {found.name} is {found.state}, not importing", found.state)
        cause = "its host is offline" if found.host_away_since else found.message or found.reason
        problem = f"the disks of instance {found.name} are not ready: {cause}".rstrip(": ")
        raise ApiError(problem, "failed" if found.reason else "timeout")

    @call
    async def note_switch(self, instance: str, *, under_way: bool) -> InstanceShape:
        """Record whether a VM is down for its switch. `better-compute doctor` reports the VM while it is down."""
        path = path_of("imports", instance, "switch")
        return parse(InstanceShape, await self._session.send("POST", path, {"under_way": under_way}, safe=True))

    @call
    async def finish(self, instance: str, *, wait: Duration | None = None, start: bool = True) -> InstanceShape:
        """End the copying of the disks for good, and boot the instance if `start` is true.

        The source VM must be off. Repeating the call changes nothing.
        """
        in_ms(wait)  # raises for an invalid duration before anything is changed
        response = await self._session.send("POST", path_of("imports", instance, "finish"), {"start": start}, safe=True)
        finished = parse(InstanceShape, response)
        return finished if wait is None else await Instances.wait(Instances(self._session), finished.instance_id, wait)


def _is_preparing(instance: InstanceShape) -> bool:
    """Return whether the host is still preparing the disks. A `reason` means that the preparation has failed."""
    is_ready = instance.imported is not None and instance.imported.ready
    return instance.state == "importing" and not is_ready and not instance.reason
