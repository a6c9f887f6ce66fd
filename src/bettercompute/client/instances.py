"""`client.instances`: create, change and delete VMs.

A *workflow* is a long-running job on an instance: a backup or a migration (`move`). An *order change* is a change that
the customer has already paid for. It is stored, and applied as soon as that is possible.

`given` drops the fields that are None, so `flag or None` sends a flag only if it is set. `_session.once` sends a change
with an idempotency key, and `target_of` adds a query to a path.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import Any, Final, Literal

from bettercompute.api_access.patience import ISO_FAILURE_REASONS, is_applied_but_paused, is_change_pending
from bettercompute.client.api_error import ApiError
from bettercompute.client.area import Area, call, listing
from bettercompute.client.operations import succeeded
from bettercompute.client.session import Transport, given, parse, path_of, target_of
from bettercompute.client.units import Duration, Size, in_base64, in_bytes, in_ms
from bettercompute.models.instances import InstanceShape, MetricsShape, PasswordShape, TransferShape, WorkflowShape
from bettercompute.models.moves import LeavingShape, RepairShape
from bettercompute.models.orders import OrderChangeShape
from bettercompute.models.timeline import ActivityEntry, TimelineEntry
from bettercompute.models.traffic import TrafficShape

__all__ = ["Instances"]

_RUNNING_OR_STOPPED: Final = None  # as the `wanted` state of a wait


class Instances(Area[Transport]):
    """Virtual machines. `instance` is an id or a name.

    With `wait`, a call returns when the host has applied the change. If the instance ends up in another state, the call
    raises an `ApiError` whose `reason` is that state, such as `failed`. If the `reason` is `timeout`, the work goes on.
    A change that is sent again with the same `idempotency_key` is made once.
    """

    @call
    async def create(
        self,
        /,
        name: str | None = None,
        *,
        image: str | None = None,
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
        """Create an instance from an image, or from `isos`. `fields` are other fields of `InstanceRequest`.

        It needs a `name`, or a `title` from which the name is derived.
        """
        wait_ms = in_ms(wait)
        body = given(name=name, image=image, vcpus=vcpus, owner=owner, ssh_keys=ssh_keys, **fields)
        body |= given(memory_bytes=in_bytes(memory), disk_bytes=in_bytes(disk), user_data=in_base64(user_data))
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
        past: bool = False,
        reference: str | None = None,
        labels: Mapping[str, str | None] | None = None,
        search: str | None = None,
    ) -> AsyncGenerator[InstanceShape]:
        """List instances, the oldest first. With `past`, also the deleted ones.

        An instance must have all `labels`; a value of None matches any value. `search` is a part of a name, title or
        owner, or an IP address.
        """
        label = [key if value is None else f"{key}={value}" for key, value in (labels or {}).items()]
        query = {"owner": owner, "name": name, "node_id": node_id, "state": state, "all": past or None}
        return self._session.pages(
            InstanceShape, "/v1/instances", reference=reference, label=label, search=search, **query
        )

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
        why: str | None = None,
        wait: Duration | None = None,
        idempotency_key: str | None = None,
        **fields: Any,
    ) -> InstanceShape:
        """Change the plan, sizes, rules, limits or suspension. `fields` are the fields of `SettingsRequest`."""
        wait_ms = in_ms(wait)
        body = fields | given(memory_bytes=in_bytes(memory), disk_bytes=in_bytes(disk))
        body |= given(shutdown_timeout_ms=in_ms(shutdown_timeout))
        path = target_of(path_of("instances", instance), {"why": why})
        changed = await self._session.once(InstanceShape, path, body, key=idempotency_key, method="PATCH")
        return await self._wait(changed, _RUNNING_OR_STOPPED, wait_ms)

    @call
    async def label(
        self,
        instance: str,
        labels: Mapping[str, str] | None = None,
        *,
        title: str | None = None,
        remove: Sequence[str] | None = None,
        replace: bool = False,
        idempotency_key: str | None = None,
    ) -> InstanceShape:
        """Change the title, and set or remove labels. With `replace`, it keeps no other labels."""
        body = given(title=title, set=labels, remove=remove, replace=replace)
        return await self._session.once(
            InstanceShape, path_of("instances", instance, "labels"), body, key=idempotency_key, method="PATCH"
        )

    @call
    async def set_rules(
        self, instance: str, allow: Sequence[str], *, idempotency_key: str | None = None
    ) -> InstanceShape:
        """Replace the instance's own inbound rules. Unlike `update`, it needs no self-service rights."""
        path = path_of("instances", instance, "rules")
        return await self._session.once(InstanceShape, path, {"allow": allow}, key=idempotency_key)

    @call
    async def set_media(
        self,
        instance: str,
        isos: Sequence[str],
        *,
        restart: bool = False,
        wait: Duration | None = None,
        idempotency_key: str | None = None,
    ) -> InstanceShape:
        """Put these ISO files into the CD drives, and eject the others. A guest without drives needs `restart`."""
        wait_ms = in_ms(wait)
        path = path_of("instances", instance, "media")
        changed = await self._session.once(InstanceShape, path, {"isos": isos, "restart": restart}, key=idempotency_key)
        return await self._wait(changed, _RUNNING_OR_STOPPED, wait_ms)

    @call
    async def start(
        self,
        instance: str,
        *,
        wait: Duration | None = None,
        idempotency_key: str | None = None,
        boot_iso: str | None = None,
    ) -> InstanceShape:
        """Start the guest, unless it runs. The ISO file `boot_iso` boots before its disk."""
        return await self._change_power(
            instance, "start", "running", in_ms(wait), key=idempotency_key, boot_iso=boot_iso
        )

    @call
    async def stop(
        self, instance: str, *, wait: Duration | None = None, force: bool = False, idempotency_key: str | None = None
    ) -> InstanceShape:
        """Ask the guest to shut down. If it takes too long, its power is cut, and `reason` is then `power-cut`.

        `force` cuts the power at once.
        """
        return await self._change_power(instance, "stop", "stopped", in_ms(wait), key=idempotency_key, force=force)

    @call
    async def restart(
        self,
        instance: str,
        *,
        wait: Duration | None = None,
        force: bool = False,
        idempotency_key: str | None = None,
        boot_iso: str | None = None,
    ) -> InstanceShape:
        """Stop the guest as `stop` does, and start it as `start` does."""
        return await self._change_power(
            instance, "restart", "running", in_ms(wait), key=idempotency_key, force=force, boot_iso=boot_iso
        )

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
        idempotency_key: str | None = None,
        **fields: Any,
    ) -> InstanceShape:
        """Replace the root disk with a fresh copy of an image. `fields` are other fields of `RebuildRequest`."""
        wait_ms = in_ms(wait)
        body = given(image=image, ssh_keys=ssh_keys, user_data=in_base64(user_data), **fields)
        changed = await self._session.once(
            InstanceShape, path_of("instances", instance, "rebuild"), body, key=idempotency_key
        )
        # An instance that was stopped stays so after the rebuild.
        wanted = "stopped" if changed.state in {"stopping", "stopped"} else "running"
        return await self._wait(changed, wanted, wait_ms)

    @call
    async def cancel_rebuild(
        self, instance: str, *, wait: Duration | None = None, idempotency_key: str | None = None
    ) -> InstanceShape:
        """Stop a rebuild, and go on with the old disk. With `wait`, it raises if the new disk was made first."""
        wait_ms = in_ms(wait)
        path = path_of("instances", instance, "rebuild", "cancel")
        cancelling = await self._session.once(InstanceShape, path, key=idempotency_key)
        settled = await self._wait(cancelling, _RUNNING_OR_STOPPED, wait_ms)
        # A cancelled rebuild lowers the counter `rebuilds` again. If it has not fallen, the rebuild was completed.
        if cancelling.rebuilding and not settled.rebuilding and settled.rebuilds >= cancelling.rebuilds:
            raise ApiError(
                f"instance {settled.name} had its new disk before the rebuild could be cancelled", "conflict"
            )
        return settled

    @call
    async def set_password(
        self,
        instance: str,
        *,
        wait: Duration | None = None,
        idempotency_key: str | None = None,
        password: str | None = None,
        user: str | None = None,
    ) -> PasswordShape:
        """Set the password of root, Administrator or `user` to `password`, or to a random one.

        If the first response was lost and the request was retried, the result's `password` is None. The guest restarts,
        unless its guest agent sets the password. Only with `wait` do you learn whether the agent succeeded.
        """
        return await self._change_with_password(
            instance, "password", given(password=password, user=user) or None, in_ms(wait), key=idempotency_key
        )

    @call
    async def rescue(
        self,
        instance: str,
        *,
        image: str,
        wait: Duration | None = None,
        idempotency_key: str | None = None,
        ssh_keys: Sequence[str] | None = None,
        ssh_key_names: Sequence[str] | None = None,
    ) -> PasswordShape:
        """Boot a fresh copy of another image, with the instance's disks attached and a new password for root.

        If no SSH keys are given, the rescue system gets the instance's keys.
        """
        body = given(image=image, ssh_keys=ssh_keys, ssh_key_names=ssh_key_names)
        return await self._change_with_password(instance, "rescue", body, in_ms(wait), key=idempotency_key)

    @call
    async def cancel_rescue(
        self, instance: str, *, wait: Duration | None = None, idempotency_key: str | None = None
    ) -> InstanceShape:
        """Boot from the instance's own disk again."""
        return await self._change_with_password(instance, "rescue", {"off": True}, in_ms(wait), key=idempotency_key)

    @call
    async def backup(
        self,
        instance: str,
        *,
        name: str | None = None,
        keep: int | None = None,
        store: str | None = None,
        whole: bool = False,
        wait: Duration | None = None,
        idempotency_key: str | None = None,
        over_quota: bool = False,
        title: str | None = None,
        labels: Mapping[str, str] | None = None,
        root_only: bool = False,
    ) -> WorkflowShape:
        """Copy the disks to backup storage. The answer's `image` names the backup."""
        wait_ms = in_ms(wait)
        path = path_of("instances", instance, "backup")
        body = given(name=name, keep=keep, store=store, whole=whole or None, over_quota=over_quota or None)
        body |= given(title=title, labels=labels, root_only=root_only or None)
        begun = await self._session.once(WorkflowShape, path, body, key=idempotency_key)
        return await self._wait_for_workflow(begun, "succeeded", wait_ms)

    @call
    async def cancel_backup(
        self, instance: str, *, wait: Duration | None = None, idempotency_key: str | None = None
    ) -> WorkflowShape:
        """End the backup that is running."""
        wait_ms = in_ms(wait)
        path = path_of("instances", instance, "backup", "cancel")
        ending = await self._session.once(WorkflowShape, path, key=idempotency_key)
        return await self._wait_for_workflow(ending, "cancelled", wait_ms)

    @call
    async def snapshot(
        self,
        instance: str,
        *,
        name: str | None = None,
        wait: Duration | None = None,
        idempotency_key: str | None = None,
        over_quota: bool = False,
    ) -> InstanceShape:
        """Take a snapshot of all disks. It is the last of the answer's `snapshots`."""
        wait_ms = in_ms(wait)
        path = path_of("instances", instance, "snapshots")
        changed = await self._session.once(
            InstanceShape, path, given(name=name, over_quota=over_quota or None), key=idempotency_key
        )
        return await self._wait(changed, _RUNNING_OR_STOPPED, wait_ms)

    @call
    async def remove_snapshot(self, instance: str, name: str, *, wait: Duration | None = None) -> InstanceShape:
        """Remove a snapshot, if the instance has one of this name."""
        wait_ms = in_ms(wait)
        await self._session.remove(path_of("instances", instance, "snapshots", name))
        return await self._wait(await self._get(instance), _RUNNING_OR_STOPPED, wait_ms)

    @call
    async def revert(
        self, instance: str, snapshot: str, *, wait: Duration | None = None, idempotency_key: str | None = None
    ) -> InstanceShape:
        """Revert the disks to a snapshot. A guest that runs is restarted."""
        wait_ms = in_ms(wait)
        path = path_of("instances", instance, "revert")
        changed = await self._session.once(InstanceShape, path, {"snapshot": snapshot}, key=idempotency_key)
        return await self._wait(changed, _RUNNING_OR_STOPPED, wait_ms)

    @call
    async def cancel_revert(
        self, instance: str, *, wait: Duration | None = None, idempotency_key: str | None = None
    ) -> InstanceShape:
        """After a revert has failed, go on with the disks as they were."""
        wait_ms = in_ms(wait)
        path = path_of("instances", instance, "revert", "cancel")
        changed = await self._session.once(InstanceShape, path, key=idempotency_key)
        return await self._wait(changed, _RUNNING_OR_STOPPED, wait_ms)

    @call
    async def move(
        self,
        /,
        instance: str,
        *,
        skip_store_check: bool = False,
        wait: Duration | None = None,
        idempotency_key: str | None = None,
        **fields: Any,
    ) -> InstanceShape:
        """Migrate an instance to another host. `fields` are the fields of `MoveRequest`."""
        wait_ms = in_ms(wait)
        target = target_of(path_of("instances", instance, "move"), {"skip_store_check": skip_store_check or None})
        moving = await self._session.once(InstanceShape, target, fields, key=idempotency_key)
        return await self._wait_for_move(moving, "succeeded", wait_ms)

    @call
    async def preview_move(self, /, instance: str, **fields: Any) -> LeavingShape:
        """Return where a migration would go, and whether it would be live. `fields` are the fields of `MoveRequest`."""
        path = path_of("instances", instance, "move", "preview")
        return parse(LeavingShape, await self._session.send("POST", path, fields, safe=True))

    @call
    async def cancel_move(
        self,
        instance: str,
        *,
        host_is_off: bool = False,
        wait: Duration | None = None,
        idempotency_key: str | None = None,
    ) -> InstanceShape:
        """Cancel the running migration. With `host_is_off`, do not wait for the destination host to confirm."""
        wait_ms = in_ms(wait)
        path = path_of("instances", instance, "move", "cancel")
        cancelling = await self._session.once(InstanceShape, path, {"host_is_off": host_is_off}, key=idempotency_key)
        return await self._wait_for_move(cancelling, "cancelled", wait_ms)

    @call
    async def repair(
        self, /, instance: str, *, wait: Duration | None = None, idempotency_key: str | None = None, **fields: Any
    ) -> RepairShape:
        """Recover an instance whose host is offline or has lost its disks.

        `fields` are the fields of `RepairRequest`.
        """
        wait_ms = in_ms(wait)
        path = path_of("instances", instance, "repair")
        repair = await self._session.once(RepairShape, path, fields, key=idempotency_key)
        if repair.dry_run or repair.instance is None:
            return repair
        return repair.model_copy(update={"instance": await self._wait(repair.instance, _RUNNING_OR_STOPPED, wait_ms)})

    @call
    async def transfer(
        self, /, instance: str, owner: str, *, why: str | None = None, idempotency_key: str | None = None, **fields: Any
    ) -> TransferShape:
        """Give an instance to another customer. `fields` are the fields of `TransferRequest`."""
        path = target_of(path_of("instances", instance, "transfer"), {"why": why})
        return await self._session.once(TransferShape, path, fields | {"owner": owner}, key=idempotency_key)

    @call
    async def change_address(
        self,
        /,
        instance: str,
        *,
        why: str | None = None,
        wait: Duration | None = None,
        idempotency_key: str | None = None,
        **fields: Any,
    ) -> InstanceShape:
        """Give an instance other addresses. `fields` are the fields of `AddressChangeRequest`."""
        wait_ms = in_ms(wait)
        path = target_of(path_of("instances", instance, "change-address"), {"why": why})
        changed = await self._session.once(InstanceShape, path, fields, key=idempotency_key)
        return await self._wait(changed, _RUNNING_OR_STOPPED, wait_ms)

    @call
    async def change_order(
        self, /, instance: str, *, why: str | None = None, idempotency_key: str | None = None, **fields: Any
    ) -> OrderChangeShape:
        """Store a paid change, to be applied as soon as possible. `fields` are the fields of `OrderChangeRequest`."""
        path = target_of(path_of("instances", instance, "order"), {"why": why})
        return await self._session.once(OrderChangeShape, path, fields, key=idempotency_key, method="PATCH")

    @call
    async def order_change(self, instance: str) -> OrderChangeShape:
        """Return the parts of a paid change that have not been applied to the instance yet."""
        return await self._session.get(OrderChangeShape, path_of("instances", instance, "order"))

    @call
    async def cancel_order_change(
        self, instance: str, *, why: str | None = None, idempotency_key: str | None = None
    ) -> OrderChangeShape:
        """Drop a paid change that has not been applied yet."""
        path = target_of(path_of("instances", instance, "order", "cancel"), {"why": why})
        return await self._session.once(OrderChangeShape, path, {}, key=idempotency_key)

    @call
    async def traffic(self, instance: str) -> TrafficShape:
        """Return an instance's traffic allowance, how much of it is used, and when it resets."""
        return await self._session.get(TrafficShape, path_of("instances", instance, "traffic"))

    @call
    async def reset_traffic(
        self, instance: str, *, reference: str = "", why: str | None = None, idempotency_key: str | None = None
    ) -> TrafficShape:
        """Reset an instance's used traffic. A second call with the same `reference` changes nothing."""
        path = target_of(path_of("instances", instance, "traffic", "reset"), {"why": why})
        return await self._session.once(TrafficShape, path, {"reference": reference}, key=idempotency_key)

    @listing
    def order_changes(self) -> AsyncGenerator[OrderChangeShape]:
        """List the paid changes that have not been applied yet."""
        return self._session.pages(OrderChangeShape, "/v1/order-changes")

    @listing
    def workflows(self, instance: str) -> AsyncGenerator[WorkflowShape]:
        """List the backups and migrations of an instance."""
        return self._session.pages(WorkflowShape, path_of("instances", instance, "workflows"))

    @call
    async def workflow(self, instance: str, workflow_id: str) -> WorkflowShape:
        """Return a backup or a migration."""
        return await self._session.get(WorkflowShape, path_of("instances", instance, "workflows", workflow_id))

    @listing
    def activity(self, instance: str) -> AsyncGenerator[ActivityEntry]:
        """List in words what has happened to an instance and who asked for it, the newest first."""
        return self._session.pages(ActivityEntry, path_of("instances", instance, "activity"))

    @listing
    def timeline(self, instance: str) -> AsyncGenerator[TimelineEntry]:
        """List what has happened to an instance, the newest first."""
        return self._session.pages(TimelineEntry, path_of("instances", instance, "timeline"))

    @listing
    def metrics(
        self, instance: str, *, period: Literal["hour", "day", "month"] = "hour"
    ) -> AsyncGenerator[MetricsShape]:
        """List what an instance has used lately, step by step, for graphs."""
        return self._session.pages(MetricsShape, path_of("instances", instance, "metrics"), period=period)

    @call
    async def delete(
        self,
        instance: str,
        *,
        why: str | None = None,
        wait: Duration | None = None,
        idempotency_key: str | None = None,
        keep_backups_days: int | None = None,
    ) -> InstanceShape:
        """Delete an instance with its disks. Its backups stay, for ever or for `keep_backups_days`."""
        wait_ms = in_ms(wait)
        # Without an idempotency key, delete by id: a retry by name could hit a new instance of that name.
        path = path_of("instances", instance if idempotency_key else (await self._get(instance)).instance_id)
        path = target_of(path, {"why": why, "keep_backups_days": keep_backups_days})
        deleting = parse(InstanceShape, await self._session.send("DELETE", path, key=idempotency_key, safe=True))
        return await self._wait(deleting, "deleted", wait_ms)

    async def _get(self, instance: str) -> InstanceShape:
        return await self._session.get(InstanceShape, path_of("instances", instance))

    async def _change_power(
        self,
        instance: str,
        verb: str,
        wanted: str,
        wait_ms: int | None,
        *,
        key: str | None,
        force: bool = False,
        boot_iso: str | None = None,
    ) -> InstanceShape:
        body = given(force=force or None, boot_iso=boot_iso) or None
        changed = await self._session.once(InstanceShape, path_of("instances", instance, verb), body, key=key)
        return await self._wait(changed, wanted, wait_ms)

    async def _change_with_password(
        self, instance: str, verb: str, body: object, wait_ms: int | None, *, key: str | None
    ) -> PasswordShape:
        """Post to the route `password` or `rescue`, whose response is the instance with a new password, and wait."""
        changed = await self._session.once(PasswordShape, path_of("instances", instance, verb), body, key=key)
        if wait_ms is None:
            return changed
        if verb == "password" and changed.password_by_agent and changed.operation_id:
            await succeeded(self._session, changed.operation_id, wait_ms)  # raises if the guest agent fails
            return changed
        # Only the first response has the password, so keep it and update it with the instance's final state.
        settled = await self._wait(await self._get(changed.instance_id), _RUNNING_OR_STOPPED, wait_ms)
        return changed.model_copy(update=dict(settled))

    async def _wait(self, instance: InstanceShape, wanted: str | None, wait_ms: int | None) -> InstanceShape:
        """Wait until the host has applied the change, and raise `ApiError` unless the state is then `wanted`.

        With `wait_ms=None`, return at once.
        """
        if wait_ms is None:
            return instance
        path = path_of("instances", instance.instance_id)
        instance = await self._session.watch(
            instance,
            path,
            while_=lambda latest: is_change_pending(latest.state, latest.reason, confirmed=latest.confirmed),
            within_ms=wait_ms,
        )
        is_still_pending = is_change_pending(instance.state, instance.reason)
        # A change that restarts nothing leaves the state as it was, so only `confirmed` shows that the wait timed out.
        if not instance.confirmed and instance.state in {"running", "stopped"}:
            cause = ": it is offline" if instance.host_away_since else ""
            raise ApiError(f"the host of instance {instance.name} has not confirmed the change yet{cause}", "timeout")
        # A running instance whose change is still pending is waiting for the download of an ISO file.
        if instance.state == "running" and (is_still_pending or instance.reason in ISO_FAILURE_REASONS):
            problem = f"instance {instance.name} runs without its ISO file: {instance.message or instance.reason}"
            raise ApiError(problem, "timeout" if is_still_pending else instance.reason)
        accepted_states = {wanted} if wanted else {"running", "stopped", "off"}
        if instance.state in accepted_states:
            return instance
        # The change was applied, but the VM is paused because its host's disk is full.
        if wanted is _RUNNING_OR_STOPPED and is_applied_but_paused(instance.reason, pool=instance.pool):
            return instance
        cause = "its host is offline" if instance.host_away_since else instance.message or instance.reason
        problem = f"the state of instance {instance.name} ({instance.instance_id}) is {instance.state}"
        problem += f", not {wanted}" if wanted else ""
        raise ApiError(f"{problem}: {cause}".rstrip(": "), "timeout" if is_still_pending else instance.state)

    async def _wait_for_workflow(self, workflow: WorkflowShape, wanted: str, wait_ms: int | None) -> WorkflowShape:
        if wait_ms is None:
            return workflow
        path = path_of("instances", workflow.instance_id, "workflows", workflow.workflow_id)
        workflow = await self._session.watch(
            workflow, path, while_=lambda latest: latest.state == "running", within_ms=wait_ms
        )
        if workflow.state == wanted:
            return workflow
        problem = f"the {workflow.type} of instance {workflow.instance_id} is {workflow.state}: {workflow.message}"
        raise ApiError(problem.rstrip(": "), "timeout" if workflow.state == "running" else workflow.state)

    async def _wait_for_move(self, instance: InstanceShape, wanted: str, wait_ms: int | None) -> InstanceShape:
        if wait_ms is None or instance.workflow is None:
            return instance
        await self._wait_for_workflow(instance.workflow, wanted, wait_ms)
        return await self._get(instance.instance_id)
