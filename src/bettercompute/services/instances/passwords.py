"""Give a guest a password in clear text: by its guest agent, or for the first boot of Windows.

The password is a one-use secret, and the command or the spec has only its reference. See docs/vms/windows.md.
"""

from __future__ import annotations

from typing import Final

from bettercompute.delivery.commands import IN_FLIGHT, CommandState
from bettercompute.errors import Unavailable
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.kinds import PASSWORD_KIND
from bettercompute.protocol.statuses import ASK_PROVIDER, Code, conflict
from bettercompute.services.commands import planned
from bettercompute.services.instances import editing
from bettercompute.services.instances.editing import Asker
from bettercompute.services.migration import relocation
from bettercompute.services.secrets import one_use
from bettercompute.store import commands, instances
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.vms.defaults import LIBVIRT_KVM
from bettercompute.vms.guest import passwords
from bettercompute.vms.states import State

__all__: list[str] = []

_UNFINISHED_STATES: Final = (CommandState.PENDING, *IN_FLIGHT)
_UNFINISHED_MAX: Final = 200
# The host's messages for these reasons are written for customers. Its other messages may contain host paths.
_GUEST_REASONS: Final = frozenset({"no-agent", "password-refused", "password-unknown"})


async def set_by_agent(asker: Asker, transaction: Transaction, instance: Instance, *, user: str, password: str) -> str:
    """Send the command that sets a user's password in the running guest, and return its id."""
    command_ids: list[str] = []

    # This "edit" leaves the spec as it is. `editing.change` supplies the guards, the host's lock and the locked `held`.
    async def send(transaction: Transaction, entry: messages.InstanceSpec, held: Instance) -> None:
        await _check_reachable(transaction, held)
        await _check_none_unfinished(transaction, held, per_owner=asker.is_customer)
        payload = messages.InstancePasswordPayload(
            instance_id=entry.instance_id,
            allocation_id=entry.allocation_id,
            user=user,
            password_ref=await _store_secret(asker, transaction, entry, password),
        )
        command_id = await planned.send(
            asker.context,
            transaction,
            planned.PlannedCommand(node_id=held.node_id, kind=PASSWORD_KIND, payload=payload),
            asked_by=asker.name,
            not_after_in_ms=one_use.LIFETIME_MS,
            purpose=f"password of instance {entry.name}",
        )
        command_ids.append(command_id)
        await editing.record(asker, transaction, entry, node_id=held.node_id, verb="password", details={"user": user})

    await editing.change(asker, transaction, instance, send, verb="password")
    return command_ids[0]


async def set_initial_password(
    asker: Asker, transaction: Transaction, entry: messages.InstanceSpec, password: str, *, has_user_data: bool
) -> None:
    """Give the spec of a new Windows instance the password of Administrator."""
    passwords.check_initial_windows_password(entry, password, has_user_data=has_user_data)
    entry.first_password_ref = await _store_secret(asker, transaction, entry, password)


def outcome(command: commands.Command, *, for_customer: bool) -> tuple[str, str, str]:
    """Return the state, the reason and the message of the operation that a command stands for."""
    if command.state is CommandState.SUCCEEDED:
        return "succeeded", "", ""
    if command.state in _UNFINISHED_STATES and not command.overdue:
        return "running", "", ""
    if command.reason in _GUEST_REASONS or (command.state is CommandState.FAILED and not for_customer):
        return "failed", command.reason, command.message
    return "failed", "password-unknown", "the host has not confirmed the password: set one again"


async def _check_reachable(queries: Queries, instance: Instance) -> None:
    name = instance.entry.name
    is_supported = await relocation.claims(queries, instance.node_id, capabilities.INSTANCE_PASSWORD)
    if not is_supported or instance.entry.runtime != LIBVIRT_KVM:
        problem = f"the host of instance {name} cannot ask a guest agent for a password"
        fix = f"set it in the guest, or upgrade the bcd of {instance.node_id} if the instance runs under libvirt"
        raise conflict(Code.HOST_UNSUITABLE, problem, fix, customer_fix=f"set it in the guest, or {ASK_PROVIDER}")
    if instance.steady_state is not State.RUNNING:
        problem = (
            f"instance {name} is {instance.steady_state}, and its password is set by the agent in the running guest"
        )
        fix = "start it, and wait until it has booted"
        raise conflict(Code.WRONG_STATE, problem, fix, customer_fix=fix)
    if instance.host_away_since_ms is not None:
        fix = "try when it is connected"
        raise conflict(Code.HOST_OFFLINE, f"the host of instance {name} is offline", fix, customer_fix=fix)


async def _check_none_unfinished(queries: Queries, instance: Instance, *, per_owner: bool) -> None:
    """Refuse while the instance has an unfinished password command, or with `per_owner` its owner has on this host.

    Two passwords could arrive in either order, and a customer's stalling agents could fill the host's command queue.
    """
    sent = await commands.list_page(
        queries, node_ids=[instance.node_id], kind=PASSWORD_KIND, states=_UNFINISHED_STATES, page_size=_UNFINISHED_MAX
    )
    busy_ids = {command.payload.get("instance_id", "") for command in sent if not command.overdue}
    for instance_id in busy_ids:
        other = await instances.get(queries, instance_id)
        has_same_owner = per_owner and other is not None and other.entry.owner == instance.entry.owner
        if instance_id == instance.instance_id or has_same_owner:
            fix = "try again in a few seconds"
            raise conflict(Code.INSTANCE_BUSY, "an earlier password is still being set", fix, customer_fix=fix)


async def _store_secret(caller: Asker, transaction: Transaction, spec: messages.InstanceSpec, password: str) -> str:
    if caller.secrets is None:
        raise Unavailable("this api process stores no secrets, which passwords are: use another")
    key = caller.context.world.ids.uuid7()
    return await one_use.put(
        transaction, caller.secrets, instance_id=spec.instance_id, key=key, value=password.encode()
    )
