"""How a workflow moves a machine's switch port. As pure as `steps`, which calls it. See docs/metal/switches.md.

A move reconfigures the port from the tenant's network to the boot network, or back. It is a sequence of named commands
for the site agent: HTTP requests to the switch, and `off` or `on` for the BMC. A tenant's system is switched off
before its port enters the boot network, and is switched on only after the port has left it.

An `Order` is the operator's request, `Progress` is the workflow's stored state, and `Seen` is what is observed now.
`progress.port_step` is the name of the last command, or `at-boot` or `at-tenant` once the move is complete.
`port_ms` is when that command was made, and `port_tries` counts its attempts.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from bettercompute.delivery.commands import TERMINAL, CommandState
from bettercompute.metal.step_types import Command, Effect, GoTo, Order, Progress, Seen, Wait
from bettercompute.protocol.kinds import SECOND_MS
from bettercompute.text.quoting import printable, shown

__all__ = ["EXPOSED", "OFF", "ON", "Stuck", "is_returning", "may_be_at_boot", "request_names", "to_boot", "to_tenant"]

OFF: Final = "off"
ON: Final = "on"
EXPOSED: Final = "its switch port may be in the boot network: keep it off, fix the cause, and begin again"

_TO_BOOT: Final = "to_boot request"
_TO_TENANT: Final = "to_tenant request"
_AT_TENANT: Final = "at-tenant"
_AT_BOOT: Final = "at-boot"
_TRIES_MAX: Final = 3
_PAUSE_MS: Final = 10 * SECOND_MS
# A switch returns these statuses while another session has its configuration locked.
_BUSY: Final = frozenset({408, 409, 423, 429})
_SUCCESS: Final = range(200, 300)
_FIRST_SERVER_ERROR: Final = 500
_QUOTED_MAX: Final = 300


@dataclass(frozen=True, slots=True)
class Stuck:
    """Why a move has failed."""

    reason: str
    message: str


def request_names(*, to_boot: int, to_tenant: int) -> list[str]:
    """Return the names for the given number of requests in each direction. They sort in execution order."""
    counts = {_TO_BOOT: to_boot, _TO_TENANT: to_tenant}
    return [f"{direction} {number}" for direction, count in counts.items() for number in range(1, count + 1)]


def may_be_at_boot(progress: Progress) -> bool:
    """Return whether the port may be in the boot network: the switch has got a request, and no return has finished."""
    return progress.port_step not in {"", OFF, ON, _AT_TENANT}


def is_returning(progress: Progress) -> bool:
    """Return whether the workflow has begun to move the port into the tenant's network."""
    return progress.port_step.startswith(_TO_TENANT) or progress.port_step in {ON, _AT_TENANT}


def to_boot(order: Order, progress: Progress, seen: Seen) -> Wait | GoTo | Stuck | None:
    """Move the port into the boot network. None: it is there, or the order moves no port."""
    names = [*([OFF] if order.rented else []), *_requests(order, _TO_BOOT)]
    return _move(order, progress, seen, names, goal=_AT_BOOT) if order.port_requests else None


def to_tenant(order: Order, progress: Progress, seen: Seen, *, switch_on: bool) -> Wait | GoTo | Stuck | None:
    """Move the port into the tenant's network. None: it is there."""
    names = [*_requests(order, _TO_TENANT), *([ON] if switch_on else [])]
    return _move(order, progress, seen, names, goal=_AT_TENANT)


def _requests(order: Order, direction: str) -> list[str]:
    return sorted(name for name in order.port_requests if name.startswith(direction))


def _move(
    order: Order, progress: Progress, seen: Seen, names: Sequence[str], *, goal: str
) -> Wait | GoTo | Stuck | None:
    """Run the commands `names` one after another, and then record `goal` as the step. None: that is done."""
    name = progress.port_step
    command = seen.command
    if name == goal:
        return None
    if name not in names:  # this move has not begun
        return _send_command(names[0], progress, seen)
    if command is None:
        return Stuck("command-gone", "its command no longer exists")
    if command.state not in TERMINAL:
        is_offline = seen.agent is None or not seen.agent.connected
        return Wait(f"site agent {order.agent_id} is not connected" if is_offline else "")
    if (stuck := _failure_of(order, name, command)) is None:
        following = names[names.index(name) + 1 :]
        return _send_command(following[0], progress, seen) if following else GoTo(replace(progress, port_step=goal))
    # `held`: approvers have signed the commands in advance, so none can be sent a second time.
    if order.held or progress.port_tries >= _TRIES_MAX or not _is_transient(command):
        return stuck
    if seen.now_ms < progress.port_ms + _PAUSE_MS:
        return Wait(stuck.message, due=True)  # `due`: poll again soon, because no event marks the end of the pause
    return _send_command(name, progress, seen)


def _send_command(name: str, progress: Progress, seen: Seen) -> GoTo:
    tries = progress.port_tries + 1 if name == progress.port_step else 1
    # `bmc_steps.hear` reads `awaits_bmc` and `offs`, to record whether the machine was off before its first power-off.
    offs = progress.offs + 1 if name == OFF else progress.offs
    updated = replace(progress, port_step=name, port_tries=tries, port_ms=seen.now_ms, awaits_bmc=name in {OFF, ON})
    return GoTo(replace(updated, offs=offs), (Effect.MOVE_PORT,))


def _failure_of(order: Order, name: str, command: Command) -> Stuck | None:
    """Judge a finished command. None: it has worked. A request that was answered may still have been refused."""
    has_failed = command.state is not CommandState.SUCCEEDED
    why = command.message or command.reason or command.state.name.lower()
    if name in {OFF, ON}:
        return (
            Stuck(command.reason or "no-answer", f"its BMC has not switched it {name}: {why}") if has_failed else None
        )
    quoted_body = printable(command.http_body[:_QUOTED_MAX])
    answer = f": {quoted_body}" if quoted_body else ""
    if command.http_status and command.http_status not in _SUCCESS:
        why = f"the switch answered with status {command.http_status}{answer}"
    elif not has_failed:
        # `port_requests` maps each request's name to the text that its response must contain.
        if order.port_requests[name] in command.http_body:
            return None
        why = f"the switch's answer lacks {shown(order.port_requests[name])}{answer}"
    return Stuck("switch-failed", f"{name} of its port profile has failed: {why}")


def _is_transient(command: Command) -> bool:
    status = command.http_status
    return command.reason == "request-failed" or status in _BUSY or status >= _FIRST_SERVER_ERROR
