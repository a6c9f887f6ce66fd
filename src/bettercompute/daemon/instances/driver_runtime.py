"""Run VMs through a driver, an external program that bcd calls. See docs/integrate/drivers.md, "A runtime"."""

from __future__ import annotations

import asyncio
import base64
import json
import socket
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, Final, Literal

from bettercompute.daemon.drivers.link import DriverLink
from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.instances.runtime import (
    Disk,
    Guest,
    GuestState,
    InstanceFailed,
    Plan,
    RuntimeDown,
    copies_only_stopped,
)
from bettercompute.protocol.limits import MAX_BIGINT

__all__ = ["DriverRuntime"]

_CALL_TIMEOUT_S: Final = 60.0
# The protocol has no notifications from a driver, so bcd polls.
_POLL_S: Final = 2.0
_COPY_POLL_S: Final = 0.5
_UNREACHABLE_REASONS: Final = frozenset({"no-driver", "driver-lost", "socket-owner"})
# A larger CPU time must be a driver's mistake, and a sum of such values would overflow a report.
_CPU_MS_MAX: Final = MAX_BIGINT >> 16


class DriverRuntime:
    """Implements `Runtime` and `CopyingRuntime` by calling the methods of a driver of kind `runtime`, with JSON."""

    def __init__(self, name: str, link: Callable[[], DriverLink | None]) -> None:
        self._name = name
        self._link = link

    async def start(self, plan: Plan) -> None:
        """Start the guest, unless it runs."""
        if plan.entry.device_ids:
            fix = "create the instance on a host with libvirt"
            raise InstanceFailed("no-gpu", f"driver {self._name} is given no GPUs: {fix}")
        await self._call("start", plan=_json_of(plan))

    async def stop(self, allocation_id: str, *, force: bool) -> None:
        """Press the power button, or with `force` cut the power."""
        await self._call("stop", allocation_id=allocation_id, force=force)

    async def limit(self, plan: Plan) -> None:
        """Apply the disk limits. If the driver has no `limit` method, they apply at the next start."""
        await self._call("limit", optional=True, plan=_json_of(plan))

    async def copy(
        self, allocation_id: str, disk: Disk, target: Path, progress: Callable[[int], Awaitable[None]]
    ) -> None:
        """Call the driver's `copy` repeatedly until it reports `done`, because a single call would time out."""
        while True:
            try:
                answer = await self._call("copy", allocation_id=allocation_id, disk=str(disk.path), target=str(target))
            except InstanceFailed as failure:
                raise copies_only_stopped() if failure.reason == "no-method" else failure from None
            if not isinstance(answer, dict) or not isinstance(answer.get("done"), bool):
                raise InstanceFailed("bad-answer", f"driver {self._name}: `copy` must answer `done`, true or false")
            if answer["done"]:
                return
            if isinstance(percent := answer.get("percent"), int):
                await progress(percent)
            await asyncio.sleep(_COPY_POLL_S)

    async def end_copy(self, allocation_id: str) -> None:
        """Abort a copy. A driver without `copy` needs no such method."""
        await self._call("end_copy", optional=True, allocation_id=allocation_id)

    async def look(self) -> Mapping[str, Guest]:
        """Return the guests. A malformed answer raises `RuntimeDown`, because their states are then unknown."""
        try:
            return {key: _guest(guest) for key, guest in (await self._call("look"))["guests"].items()}
        except InstanceFailed as failure:
            raise RuntimeDown(failure.message) from None
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            form = '{"guests": {ALLOCATION: {"state": "running", "cpu_ms": 0}}}'
            raise RuntimeDown(f"driver {self._name}: `look` must answer {form}: {error!r}") from None

    async def watch(self, changed: Callable[[], None]) -> None:
        """Call `changed` regularly, until cancelled."""
        while True:
            await asyncio.sleep(_POLL_S)
            changed()

    async def open_console(self, allocation_id: str, name: Literal["serial", "vnc"]) -> socket.socket:
        """Connect to the Unix socket that the driver names."""
        path = await self._call_for_text("console", key="socket", allocation_id=allocation_id, name=name)
        connection = socket.socket(socket.AF_UNIX)
        try:
            connection.setblocking(False)
            connection.connect(path)
        except (OSError, ValueError) as error:
            connection.close()
            raise InstanceFailed("not-running", f"the {name} console of the guest does not answer: {error}") from None
        return connection

    async def read_log(self, allocation_id: str, *, last_bytes: int) -> bytes:
        """Return the end of the serial log."""
        text = await self._call_for_text("log", key="base64", allocation_id=allocation_id, last_bytes=last_bytes)
        try:
            return base64.b64decode(text)[-last_bytes:]
        except ValueError:
            raise InstanceFailed("bad-answer", f"driver {self._name}: the answer of `log` is not base64") from None

    async def _call_for_text(self, method: str, key: str, **arguments: object) -> str:
        output = await self._call(method, optional=False, **arguments)
        if not isinstance(output, dict) or not isinstance(text := output.get(key), str):
            raise InstanceFailed("bad-answer", f"driver {self._name}: `{method}` must answer a text `{key}`")
        return text

    async def _call(self, method: str, *, optional: bool = False, **arguments: object) -> Any:
        if (link := self._link()) is None:
            raise RuntimeDown(f"driver {self._name} is not configured: name its socket under [drivers.{self._name}]")
        try:
            output = await link.call_runtime(method, input_json=json.dumps(arguments), timeout_s=_CALL_TIMEOUT_S)
        except HandlerFailed as failure:
            if failure.reason in _UNREACHABLE_REASONS:
                raise RuntimeDown(failure.message) from None
            if optional and failure.reason == "no-method":
                return None
            raise InstanceFailed(failure.reason, failure.message) from None
        return json.loads(output)


def _guest(guest: Mapping[str, Any]) -> Guest:
    cpu_ms = guest.get("cpu_ms", 0)
    if not 0 <= cpu_ms <= _CPU_MS_MAX:
        raise ValueError(f"cpu_ms is {cpu_ms}")
    return Guest(state=GuestState(guest["state"]), cpu_ms=int(cpu_ms))


def _json_of(plan: Plan) -> dict[str, object]:
    """Return what a runtime needs, with numbers as numbers: protobuf's JSON writes large ones as texts."""
    spec = plan.entry
    booted = spec.rescue_image if spec.HasField("rescue_image") else spec.image
    return {
        "allocation_id": spec.allocation_id,
        "instance_id": spec.instance_id,
        "name": spec.name,
        "vcpus": spec.vcpus,
        "memory_bytes": spec.memory_bytes,
        "firmware": booted.firmware or "bios",
        "disks": [
            {"path": str(disk.path), "format": disk.format, "serial": disk.serial, "read_only": disk.read_only}
            for disk in plan.disks
        ],
        "tap": None if plan.tap is None else {"name": plan.tap.name, "mac_address": plan.tap.mac_address},
        "disk_iops": spec.limits.disk_iops,
        "disk_bytes_per_second": spec.limits.disk_bytes_per_second,
    }
