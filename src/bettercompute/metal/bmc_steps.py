"""The steps of a workflow that use a machine's BMC. Pure, like `steps`, which calls it. See docs/metal/bmc.md.

An `Order` is the operator's request, `Progress` is the workflow's stored state, and `Seen` is what is observed now.
`seen.command` is the workflow's last command, and `seen.system` is the ramdisk or node that is connected from the
machine. The site agent sends the commands to the BMC. A boot override tells the BMC to boot from the network once.

`progress.bmc_ms` is when the last BMC command was sent or its result recorded. `found_off` says that the machine was
off before the workflow's first power command, and `asked_boot_id` is the boot that the workflow last tried to end.
`system.predates_command` says that the system's session began before the last command ended.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from bettercompute.delivery.commands import TERMINAL, CommandState
from bettercompute.metal.step_types import BOOT_MS, SILENCE_MS, Effect, GoTo, Order, Progress, Seen, SystemKind, Wait
from bettercompute.protocol.kinds import BMC_POWER_KIND, KINDS, MINUTE_MS, SECOND_MS
from bettercompute.rollouts.workflows import WorkflowType

__all__ = ["SECURE_BOOT", "check_off", "clean_up", "cycle", "has_rested", "hear", "leaves_off"]

SECURE_BOOT: Final = (
    "its BMC says that Secure Boot is on, which refuses iPXE: switch it off, or run `better-compute machines add NAME "
    "--secure-boot`"
)

# Only a person can fix these, and a few more logins would lock the account.
_PERMANENT_ERRORS: Final = frozenset(
    {
        "bmc-auth",
        "bmc-certificate-changed",
        "bmc-needs-new-password",
        "ipmi-disabled",
        "machine-not-recognized",
        "wrong-machine",
    }
)
# Another try would only cut the power again.
_NOT_RETRIED: Final = _PERMANENT_ERRORS | {"bmc-refused"}
# A connected site agent reports the result of even the longest BMC command within this time.
_RESULT_TIMEOUT_MS: Final = KINDS[BMC_POWER_KIND].timeout_ms + MINUTE_MS
_POWER_CHECKS_MAX: Final = 5
_POWER_CHECK_PAUSE_MS: Final = 2 * SECOND_MS


def hear(progress: Progress, seen: Seen) -> GoTo | None:
    """Record the result of a finished BMC command. This runs before any other decision."""
    command = seen.command
    if not progress.awaits_bmc or command is None or command.state not in TERMINAL:
        return None
    is_first_power_command = progress.cycles + progress.offs == 1
    updated = replace(
        progress,
        awaits_bmc=False,
        bmc_ms=seen.now_ms,
        # After a permanent error, the BMC cannot be asked to clear the override either.
        override=progress.override and command.reason not in _PERMANENT_ERRORS,
        # Only the first power cycle or power-off counts: a later one may find the machine off because an earlier one
        # powered it off.
        found_off=progress.found_off or (is_first_power_command and command.power_before == "off"),
        secure_boot=progress.secure_boot or command.secure_boot,
    )
    return GoTo(updated, (Effect.NOTE_BMC,))


def cycle(order: Order, progress: Progress, seen: Seen) -> Wait | GoTo | None:
    """Power-cycle the machine into a network boot.

    Return None if no further attempt is allowed or useful, or if the ramdisk of this workflow is known to be running.
    """
    system, command = seen.system, seen.command
    if progress.awaits_bmc:
        return Wait()
    power_command = command if command is not None and command.kind == BMC_POWER_KIND else None
    waited_ms = seen.now_ms - progress.bmc_ms
    if system is not None and system.kind is SystemKind.OWN_RAMDISK:
        # The ramdisk may have booted before our power command and been reset by it. Its session would still look
        # connected for a while, so wait.
        may_be_reset = power_command is not None and system.predates_command and power_command.power_before != "off"
        return Wait() if may_be_reset and waited_ms < SILENCE_MS else None
    if power_command is not None:
        if power_command.state is CommandState.SUCCEEDED:
            ramdisk_may_still_come = waited_ms < BOOT_MS and not _has_booted_from_disk(progress, seen)
            if ramdisk_may_still_come:
                has_unexpected_secure_boot = progress.secure_boot and not order.secure_boot
                return Wait(SECURE_BOOT if has_unexpected_secure_boot else "")
        elif power_command.state is CommandState.CANCELLED or power_command.reason in _NOT_RETRIED:
            return None
    # This is the first attempt, or the last one has failed or has led into no ramdisk.
    if progress.cycles >= order.reboots_max:
        return None
    runs_node = system is not None and system.kind is SystemKind.NODE
    cycling = replace(
        progress,
        cycles=progress.cycles + 1,
        reboots=progress.reboots + 1 if runs_node else progress.reboots,  # counts only how often a node was taken down
        asked_boot_id="" if system is None else system.boot_id,
        override=True,
    )
    return _send_to_bmc(Effect.CYCLE_POWER, cycling, seen)


def clean_up(progress: Progress, seen: Seen) -> Wait | GoTo | None:
    """Clear the boot override before the machine leaves its ramdisk. None: that is done, or the agent is offline."""
    if _awaits_result(progress, seen):
        return Wait()
    return _send_to_bmc(Effect.CLEAN_UP, replace(progress, override=False), seen) if progress.override else None


def has_rested(progress: Progress) -> bool:
    """Return whether the machine went from off straight into the ramdisk.

    If it took several power cycles, an earlier one may have booted the system on its disk.
    """
    return progress.found_off and progress.cycles == 1


def leaves_off(order: Order, progress: Progress) -> bool:
    """Return whether the machine is off when its workflow ends."""
    if order.ends_off:  # its switch port is moved afterwards
        return True
    if progress.cancellation:
        return progress.found_off
    if order.action in {WorkflowType.INSPECT, WorkflowType.CHECK}:
        # `stay`: the operator wants the machine to stay in the ramdisk.
        return progress.found_off and not order.stay
    # A wiped machine stays off only if it has a BMC, which can switch it on again.
    return order.action is WorkflowType.WIPE and order.bmc


def check_off(progress: Progress, seen: Seen) -> Wait | GoTo | None:
    """Poll the BMC until it reports that the ramdisk has powered off. None: it is off, or polling has given up."""
    command = seen.command
    if _awaits_result(progress, seen):
        return Wait()
    if progress.power_checks:  # `command` is the last check, and the pause grows with each one
        if command is None or command.power != "on" or progress.power_checks >= _POWER_CHECKS_MAX:
            return None
        if seen.now_ms < progress.bmc_ms + progress.power_checks * _POWER_CHECK_PAUSE_MS:
            return Wait(due=True)  # `due`: poll again soon, because no event marks the end of the pause
    return _send_to_bmc(Effect.READ_POWER, replace(progress, power_checks=progress.power_checks + 1), seen)


def _has_booted_from_disk(progress: Progress, seen: Seen) -> bool:
    """Return whether a node has connected in a new boot since the power cycle. Then no ramdisk is on its way."""
    system = seen.system
    if system is None or system.kind is not SystemKind.NODE:
        return False
    return system.boot_id != progress.asked_boot_id and not system.predates_command


def _send_to_bmc(effect: Effect, progress: Progress, seen: Seen) -> GoTo:
    return GoTo(replace(progress, awaits_bmc=True, bmc_ms=seen.now_ms), (effect,))


def _awaits_result(progress: Progress, seen: Seen) -> bool:
    connected = seen.agent is not None and seen.agent.connected
    return progress.awaits_bmc and connected and seen.now_ms < progress.bmc_ms + _RESULT_TIMEOUT_MS
