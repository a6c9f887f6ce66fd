"""`client.instances`."""

from __future__ import annotations

import base64
from collections.abc import AsyncGenerator, Sequence
from typing import Any, Final

from bettercompute.client.api_error import ApiError
from bettercompute.client.area import Area, call, listing
from bettercompute.client.session import Backoff, Transport, given, parse, path_of
from bettercompute.client.units import Duration, Size, in_bytes, in_ms
from bettercompute.models.instances import InstanceShape, PasswordShape

__all__ = ["Instances"]

_UNDER_WAY: Final = frozenset({"starting", "stopping", "deleting"})


class Instances(Area[Transport]):
    """Virtual machines. `instance` is an id or a name.

    With `wait`, a change returns when the host has carried it out. If it ends otherwise, the error's `reason` is the
    instance's state, such as `failed`. After the reason `timeout`, the work goes on.
    """

    @call
    async def create(
        self,
        /,
        name: str,
        *,
        image: str,
        vcpus: int | None = None,
        memory: Size | None = None,
        disk: Size | None = None,
        owner: str | None = None,
        ssh_keys: Sequence[str] | None = None,
        user_data: str | bytes | None = None,
        wait: Duration | None = None,
        idempotency_key: str | None = None,
        shutdown_timeout: Duration | None = None,
        **fields: Any,
    ) -> InstanceShape:
        """Find room for an instance and start it. `fields` are the others of `InstanceRequest`."""
        wait_ms = in_ms(wait)
        body = given(name=name, image=image, vcpus=vcpus, owner=owner, ssh_keys=ssh_keys, **fields)
        body |= given(memory_bytes=in_bytes(memory), disk_bytes=in_bytes(disk), user_data=_base64(user_data))
        body |= given(shutdown_timeout_ms=in_ms(shutdown_timeout))
        instance = await self._session.once(InstanceShape, "/v1/instances", body, key=idempotency_key)
        return await self._wait(instance, "running", wait_ms)

    @listing
    def list(
        self,
        *,
        owner: str | None = None,
        name: str | None = None,
        node_id: str | None = None,
        state: str | None = None,
    ) -> AsyncGenerator[InstanceShape]:
        """List instances, the oldest first."""
        return self._session.pages(InstanceShape, "/v1/instances", owner=owner, name=name, node_id=node_id, state=state)

    @call
    async def get(self, instance: str) -> InstanceShape:
        """Return an instance. A deleted one is found by its id."""
        return await self._get(instance)

    @call
    async def wait(self, instance: str, timeout: Duration, *, state: str = "running") -> InstanceShape:
        """Return an instance when the change that is under way has led to `state`."""
        return await self._wait(await self._get(instance), state, in_ms(timeout))

    @call
    async def update(
        self,
        /,
        instance: str,
        *,
        memory: Size | None = None,
        disk: Size | None = None,
        shutdown_timeout: Duration | None = None,
        **fields: Any,
    ) -> InstanceShape:
        """Change sizes, volumes, rules, limits, protection or suspension. `fields` are those of `SettingsRequest`."""
        body = fields | given(memory_bytes=in_bytes(memory), disk_bytes=in_bytes(disk))
        body |= given(shutdown_timeout_ms=in_ms(shutdown_timeout))
        return await self._session.once(InstanceShape, path_of("instances", instance), body, method="PATCH")

    @call
    async def start(self, instance: str, *, wait: Duration | None = None) -> InstanceShape:
        """Start the guest, unless it runs."""
        return await self._change(instance, "start", "running", in_ms(wait))

    @call
    async def stop(self, instance: str, *, wait: Duration | None = None, force: bool = False) -> InstanceShape:
        """Ask the guest to shut down. If it takes too long, its power is cut, and `reason` is then `power-cut`.

        `force` cuts the power at once.
        """
        return await self._change(instance, "stop", "stopped", in_ms(wait), force=force)

    @call
    async def restart(self, instance: str, *, wait: Duration | None = None, force: bool = False) -> InstanceShape:
        """Stop the guest as `stop` does, and start it."""
        return await self._change(instance, "restart", "running", in_ms(wait), force=force)

    @call
    async def rebuild(
        self,
        /,
        instance: str,
        *,
        image: str | None = None,
        ssh_keys: Sequence[str] | None = None,
        user_data: str | bytes | None = None,
        wait: Duration | None = None,
        **fields: Any,
    ) -> InstanceShape:
        """Replace the root disk with a fresh copy of an image. `fields` are the others of `RebuildRequest`."""
        wait_ms = in_ms(wait)
        body = given(image=image, ssh_keys=ssh_keys, user_data=_base64(user_data), **fields)
        changed = await self._session.once(InstanceShape, path_of("instances", instance, "rebuild"), body)
        return await self._wait(changed, "stopped" if changed.state in {"stopping", "stopped"} else "running", wait_ms)

    @call
    async def set_password(self, instance: str) -> PasswordShape:
        """Give root a new random password, and restart the guest. If an answer was lost, `password` is None."""
        return await self._session.once(PasswordShape, path_of("instances", instance, "password"))

    @call
    async def delete(self, instance: str, *, wait: Duration | None = None) -> InstanceShape:
        """Delete an instance with its disks."""
        wait_ms = in_ms(wait)
        # By id, because a repetition by name could hit a new instance of that name.
        path = path_of("instances", (await self._get(instance)).instance_id)
        deleting = parse(InstanceShape, await self._session.send("DELETE", path, safe=True))
        return await self._wait(deleting, "deleted", wait_ms)

    async def _get(self, instance: str) -> InstanceShape:
        return await self._session.get(InstanceShape, path_of("instances", instance))

    async def _change(
        self, instance: str, verb: str, wanted: str, wait_ms: int | None, *, force: bool = False
    ) -> InstanceShape:
        body = {"force": True} if force else None
        changed = await self._session.once(InstanceShape, path_of("instances", instance, verb), body)
        return await self._wait(changed, wanted, wait_ms)

    async def _wait(self, instance: InstanceShape, wanted: str, wait_ms: int | None) -> InstanceShape:
        if wait_ms is None:
            return instance
        backoff = Backoff(self._session.transport, within_ms=wait_ms)
        while instance.state in _UNDER_WAY and await backoff.pause():
            instance = await self._get(instance.instance_id)
        if instance.state == wanted:
            return instance
        cause = "its host is offline" if instance.host_away_since else instance.message or instance.reason
        found = f"the state of instance {instance.name} ({instance.instance_id}) is {instance.state}, not {wanted}"
        raise ApiError(f"{found}: {cause}".rstrip(": "), "timeout" if instance.state in _UNDER_WAY else instance.state)


def _base64(data: str | bytes | None) -> str | None:
    return None if data is None else base64.b64encode(data.encode() if isinstance(data, str) else data).decode()
