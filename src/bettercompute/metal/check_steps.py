"""The steps of a workflow that checks a machine. Pure, like `steps`, which calls it.

A check boots a ramdisk on the machine and tests the BMC, the serial console and the hardware, optionally under load
(a burn-in). Each test gives a verdict: a `Check` with its name, the tested part, an outcome, a reason and a message.
An empty part means the whole machine.

An `Order` is the operator's request, `Progress` is the workflow's stored state, and `Seen` is what is observed now.
`seen.command` is the workflow's last command, and `seen.system` is the ramdisk or node that is connected from the
machine. `progress.cycles` counts the network boots that the BMC was asked for.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from bettercompute.delivery.commands import TERMINAL, CommandState
from bettercompute.metal import checks
from bettercompute.metal.checks import Check, Outcome
from bettercompute.metal.step_types import Command, Effect, End, Findings, GoTo, Order, Progress, Seen, Step, Wait
from bettercompute.pki.attestation import Attestation
from bettercompute.protocol.kinds import HOUR_MS, KINDS, MACHINE_CHECK_KIND, MINUTE_MS
from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.session.resume import INTERRUPTED, JOURNAL_LOST

__all__: list[str] = []

CONSOLE_MS: Final = 15 * MINUTE_MS
"""A site agent shows only a few consoles at once, so one may wait for its turn."""
_GPU_MS: Final = 2 * HOUR_MS
# A sound ramdisk may be offline for a while, as when it frees terabytes of memory.
_SILENCE_MS: Final = 20 * MINUTE_MS
_NO_BMC: Final = "it has no BMC, so it cannot be rented out: `better-compute machines add NAME --bmc HOST` gives it one"
_BMC_REASON_PREFIXES: Final = ("bmc-", "ipmi-disabled", "machine-not-recognized", "wrong-machine")
# The tests, in the order in which they run.
_TEST_NAMES: Final = ("bmc", "boot-override", "ramdisk", "hardware", "console", "smart", "purge")
_NO_TROUBLE: Final = ()  # see `_leave_ramdisk`
_ABORT_MESSAGES: Final = {
    JOURNAL_LOST: "the machine has restarted during the check",
    INTERRUPTED: "the ramdisk's daemon has died during the check",
    "timeout": "the check has not ended in time",
}


def timeout_ms(burn_in_ms: int) -> int:
    """Return how long the ramdisk may take. GPUs are tested after the rest."""
    return KINDS[MACHINE_CHECK_KIND].timeout_ms + (burn_in_ms + _GPU_MS if burn_in_ms else 0)


def begin(order: Order, progress: Progress, seen: Seen, findings: Findings) -> GoTo:
    """Judge the boot into the ramdisk, and go on to the console test or the hardware checks."""
    if seen.system is not None and not seen.system.can_check:
        return _leave_ramdisk(
            progress, seen, (checks.OLD_RAMDISK, f"the ramdisk is too old to check: {checks.REBUILD_RAMDISK_FIX}")
        )
    found = [*_boot_checks(order, progress), Check("ramdisk", "", Outcome.OK, message="it has booted and joined")]
    if findings.differences:
        fix = f"if that is intended, `better-compute machines inspect {order.name}` accepts it"
        found.append(
            Check(
                "hardware",
                "",
                Outcome.FAILED,
                "hardware-changed",
                f"{checks.join_first_sentences(findings.differences)}: {fix}",
            )
        )
    else:
        found.append(Check("hardware", "", Outcome.OK, message="recorded, and nothing has changed"))
    # `like` names a reference machine that should have the same parts.
    if order.like:
        found.append(checks.compare_parts(findings.parts, like=order.like, expected=order.like_parts))
    accept = () if findings.differences else (Effect.ACCEPT_HARDWARE,)
    if order.bmc:
        return GoTo(_enter(Step.CONSOLE, progress, seen, *found), (*accept, Effect.TRY_CONSOLE))
    found.append(Check("console", "", Outcome.SKIPPED, "no-bmc", "it has no BMC"))
    return GoTo(_enter(Step.CHECK, progress, seen, *found), (*accept, Effect.CHECK))


def wait_for_console_test(progress: Progress, seen: Seen, *, overdue: bool) -> Wait | GoTo:
    """Wait until the BMC shows what the ramdisk prints. The test can fail only while the ramdisk is printing."""
    verdict, command = seen.console, seen.command
    is_printing = command is not None and command.state is CommandState.RUNNING and seen.system is not None
    if verdict is None and not overdue and command is not None and command.state not in TERMINAL:
        return Wait()
    if verdict is None or (verdict.outcome == Outcome.FAILED and not is_printing):
        verdict = Check("console", "", Outcome.SKIPPED, "no-answer", "the test did not end in time: check again")
    return GoTo(_enter(Step.CHECK, progress, seen, verdict), (Effect.CANCEL_COMMAND, Effect.CHECK))


def wait_for_verdicts(order: Order, progress: Progress, seen: Seen, *, overdue: bool) -> Wait | GoTo:
    """Wait for the ramdisk's verdicts. They count only with its signature."""
    command = seen.command
    if command is None:
        return _leave_ramdisk(progress, seen, ("command-gone", "its command no longer exists: check again"))
    if command.state is CommandState.SUCCEEDED:
        if command.attestation is Attestation.VERIFIED:
            return _leave_ramdisk(progress, seen, _NO_TROUBLE, *command.checks)
        # The signature has yet to be verified, so poll again soon.
        if command.attestation is Attestation.EXPECTED:
            return Wait(due=True)
        return _leave_ramdisk(progress, seen, ("not-attested", f"the result is {command.attestation}: check again"))
    # The time at which the ramdisk was first seen offline after its burn-in, or 0.
    offline_since_ms = (progress.silent_ms or seen.now_ms) if _is_offline_after_burn_in(order, progress, seen) else 0
    is_silent_too_long = 0 < offline_since_ms <= seen.now_ms - _SILENCE_MS
    gives_up = overdue or is_silent_too_long
    if command.state not in TERMINAL and not gives_up:
        if offline_since_ms != progress.silent_ms:  # the ramdisk has just gone offline, or has come back
            return GoTo(replace(progress, silent_ms=offline_since_ms))
        return Wait(command.stage if seen.system else "the ramdisk is not connected")
    return _leave_without_result(order, progress, seen, command)


def _leave_without_result(order: Order, progress: Progress, seen: Seen, command: Command) -> GoTo:
    """Give up on the check. That counts against the machine only if the command reached it and was then aborted."""
    abort_message = (
        _ABORT_MESSAGES.get(command.reason) if command.state in TERMINAL else "the machine has stopped answering"
    )
    if abort_message is None or not command.sent:
        return _leave_ramdisk(
            progress, seen, (command.reason or "no-answer", command.message or "the check has not run")
        )
    message = f"{abort_message}: look at its console and the BMC's log for a fault of power, cooling, memory or a disk"
    name = "burn-in" if order.burn_in_ms else "ramdisk"
    return _leave_ramdisk(progress, seen, _NO_TROUBLE, Check(name, "", Outcome.FAILED, checks.CHECK_ABORTED, message))


def _is_offline_after_burn_in(order: Order, progress: Progress, seen: Seen) -> bool:
    """Return whether the ramdisk is offline after its burn-in while the site agent is online.

    If both are offline, the network is to blame and not the machine.
    """
    has_ended = order.burn_in_ms > 0 and seen.now_ms >= progress.since_ms + order.burn_in_ms
    return has_ended and seen.system is None and seen.agent is not None and seen.agent.connected


def add_verdicts_to_end(order: Order, progress: Progress, seen: Seen, end: End) -> End:
    """Add the verdicts to the end of a check workflow.

    A failure of the control plane or the site fails the workflow, but does not count against the machine.
    """
    if end.state is WorkflowState.CANCELLED:
        return _end_unfinished(progress, seen, end)
    if progress.trouble:  # the ramdisk gave no usable verdicts; this is (reason, message)
        end = replace(end, state=WorkflowState.FAILED, reason=progress.trouble[0], message=progress.trouble[1])
        return _end_unfinished(progress, seen, end)
    reached_ramdisk = progress.step is Step.START  # the last step, which leaves the ramdisk
    found = progress.checks if reached_ramdisk else _failed_boot(order, progress, end)
    if not found:  # the boot has failed for a reason that is not the machine's
        return _end_unfinished(progress, seen, end)
    found = checks.carry_over_untested_failures(found, seen.earlier_checks)
    if end.state is WorkflowState.SUCCEEDED and (failure := checks.summary(found)):
        end = replace(end, state=WorkflowState.FAILED, reason=checks.CHECK_FAILED, message=failure)
    incomplete = next((verdict for verdict in found if verdict.reason == checks.INCOMPLETE), None)
    if end.state is WorkflowState.SUCCEEDED and incomplete:
        # The machine has not failed, but nobody may take this for a passed burn-in.
        message = f"{incomplete.subject}: {incomplete.message}"
        end = replace(end, state=WorkflowState.FAILED, reason=checks.INCOMPLETE, message=message)
    return replace(end, checks=found)


def _end_unfinished(progress: Progress, seen: Seen, end: End) -> End:
    """End an unfinished check. It never passes a machine, but the failures that it has found count."""
    if not checks.failures(progress.checks):
        return end
    unreached = [name for name in _TEST_NAMES if all(verdict.name != name for verdict in progress.checks)]
    skipped = (Check(name, "", Outcome.SKIPPED, "not-reached", "the check ended before it") for name in unreached)
    return replace(end, checks=checks.carry_over_untested_failures((*progress.checks, *skipped), seen.earlier_checks))


def _boot_checks(order: Order, progress: Progress) -> list[Check]:
    if not order.bmc or not progress.cycles:
        if order.bmc:
            reason, message = "not-needed", "the machine booted by itself: check again"
        else:
            reason, message = "no-bmc", _NO_BMC.replace("NAME", order.name)
        return [Check(name, "", Outcome.SKIPPED, reason, message) for name in ("bmc", "boot-override")]
    override = Check("boot-override", "", Outcome.OK, message="the BMC has set it, and the network boot followed")
    if progress.cycles > 1:
        message = f"the network boot took {progress.cycles} tries: update the firmware of the BMC"
        override = Check("boot-override", "", Outcome.WARNING, "boot-repeated", message)
    return [Check("bmc", "", Outcome.OK, message="it takes the login, and switches the power"), override]


def _failed_boot(order: Order, progress: Progress, end: End) -> tuple[Check, ...]:
    """Return verdicts for a failed boot into the ramdisk: the test to blame has failed, and later tests are skipped."""
    # `boot_step` is what the machine last fetched from the site agent. "secret" is the last file of a boot.
    if end.reason == "ramdisk-not-joined":
        # A machine that has fetched nothing has ignored the BMC's request to boot from the network.
        name = "boot-override" if order.bmc and not progress.boot_step else "ramdisk"
    elif end.reason == "wrong-machine" and progress.boot_step == "secret":
        name = "hardware"  # the ramdisk has booted, so it was the ramdisk that found another serial, and not the BMC
    elif progress.cycles and end.reason.startswith(_BMC_REASON_PREFIXES):
        name = "bmc"
    else:
        return ()
    later = _TEST_NAMES[_TEST_NAMES.index(name) + 1 :]
    return (
        Check(name, "", Outcome.FAILED, end.reason, end.message),
        *(Check(later_name, "", Outcome.SKIPPED, "not-reached", f"the check ended at {name}") for later_name in later),
    )


def _enter(step: Step, progress: Progress, seen: Seen, *found: Check) -> Progress:
    return replace(progress, step=step, since_ms=seen.now_ms, checks=(*progress.checks, *found))


def _leave_ramdisk(progress: Progress, seen: Seen, trouble: tuple[str, ...], *found: Check) -> GoTo:
    """Go to START, the step that leaves the ramdisk. `trouble` is (reason, message) if the check has no result."""
    return GoTo(replace(_enter(Step.START, progress, seen, *found), trouble=trouble), (Effect.CANCEL_COMMAND,))
