"""The steps of inspecting, checking, deploying and wiping one machine. See docs/metal/metal.md.

`next_step` is a pure function of the request (`Order`), the stored `Progress` and the current observations (`Seen`).
Its caller stores the new progress in the transaction that carries out the effects, so a crash leaves no step
half done.

A workflow boots the machine from the network into a ramdisk, which runs our daemon, bcd. The site agent serves that
boot only while the workflow has a boot lease. `seen.system` is what is connected from the machine: a ramdisk, or a node
(an installed system with bcd). `seen.command` is the workflow's last command. A tenant is a customer who rents the
machine. `step_types` describes each field.

`Wait(due=True)` asks to be polled again soon, because the awaited report will not wake the caller. `progress.leaving`
says that the workflow's ramdisk was told to reboot or power off, and `progress.asked_boot_id` identifies the last boot
that the workflow has tried to end. A node or site agent is *forgotten* when it is deleted (`nodes forget`).

A boot never causes a write. A lease only leads a machine into a ramdisk. Disks are written by the effects `WIPE` and
`WRITE`, which follow only when the ramdisk of this very workflow has shown the hardware that was inspected.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import Final

from bettercompute.delivery.commands import TERMINAL, CommandState
from bettercompute.metal import bmc_steps, check_steps, checks, port_steps
from bettercompute.metal.step_types import (
    BOOT_MS,
    REBOOTS_MAX,
    SILENCE_MS,
    Agent,
    Command,
    Decision,
    Effect,
    End,
    Findings,
    GoTo,
    Order,
    Progress,
    Seen,
    Step,
    System,
    SystemKind,
    Wait,
)
from bettercompute.pki.attestation import Attestation
from bettercompute.protocol.kinds import BMC_POWER_KIND, IMAGE_KIND, KINDS, MINUTE_MS, PREPARE_KIND
from bettercompute.rollouts.workflows import ANSWER_GRACE_MS, WorkflowState, WorkflowType
from bettercompute.session.resume import INTERRUPTED, JOURNAL_LOST
from bettercompute.text.quantities import format_duration, format_size

__all__ = ["deadline_ms", "may_cancel", "next_step"]

_START_MS: Final = 30 * MINUTE_MS

# A wipe gives these reasons before it has written a byte. Any other failure may have left a disk half written.
# The second set is about the image, which the wipe of a deployment checks first.
_NOTHING_WIPED: Final = frozenset(
    {"wrong-boot", "wrong-machine", "wrong-disk", "erase-not-supported"}
    | {"not-bootable", "sector-size", "duplicate-root", "too-small", "image-unavailable", "image-damaged"}
)
# `deploy.image` reports `write-failed` for any failure after its first write. With the other reasons, its progress is
# unknown.
_MAYBE_WRITTEN: Final = frozenset({"write-failed", "timeout", "handler-fault", JOURNAL_LOST, INTERRUPTED})


def next_step(order: Order, progress: Progress, seen: Seen) -> Decision:
    """Return what follows for a running workflow."""
    decision = _next_step(order, progress, seen)
    if order.action is WorkflowType.CHECK and isinstance(decision, End):
        return check_steps.add_verdicts_to_end(order, progress, seen, decision)
    return decision


def _next_step(order: Order, progress: Progress, seen: Seen) -> Decision:
    if (bmc_result := bmc_steps.hear(progress, seen)) is not None:
        return bmc_result
    # The outcome is decided and saved in `ending`. Only the switch port has yet to be moved back.
    if progress.ending:
        return _return_port(order, progress, seen)
    # `port_step` is set once the workflow has begun to move the machine's switch port into the boot network.
    owes_tenant_its_port = seen.rented and bool(progress.port_step)
    if not owes_tenant_its_port:
        return _decide(order, progress, seen)
    # A tenant's system must not start before its port has left the boot network, so its node cannot be awaited either.
    decision = _decide(replace(order, ends_off=True, with_bcd=False), progress, seen)
    return _postpone_end(order, progress, seen, decision) if isinstance(decision, End) else decision


def _decide(order: Order, progress: Progress, seen: Seen) -> Decision:
    if seen.cancellation and may_cancel(progress):
        boot_step = (seen.agent and seen.agent.boot_step) or progress.boot_step
        cancelled = replace(progress, cancellation=seen.cancellation, boot_step=boot_step)
        return GoTo(_enter(Step.START, cancelled, seen), (Effect.CANCEL_COMMAND,))
    # `void` is (reason, message) if the request has become invalid since the workflow began.
    if seen.void is not None and progress.step is not Step.START:
        return _fail(order, progress, seen, *seen.void)
    return _STEPS[progress.step](order, progress, seen)


def may_cancel(progress: Progress) -> bool:
    """Return whether a workflow can be cancelled: it has changed no disk, and is not about to end."""
    return progress.step in {Step.PREPARE, Step.BOOT, Step.CONSOLE, Step.CHECK} and not progress.written


def deadline_ms(order: Order, progress: Progress) -> int:
    """Return when the workflow gives up on its step."""
    limits_ms = {
        Step.PREPARE: KINDS[PREPARE_KIND].timeout_ms,
        Step.BOOT: REBOOTS_MAX * BOOT_MS,
        Step.CONSOLE: check_steps.CONSOLE_MS,
        Step.CHECK: check_steps.timeout_ms(order.burn_in_ms) + ANSWER_GRACE_MS,
        Step.WIPE: order.wipe_ms + ANSWER_GRACE_MS,
        Step.WRITE: KINDS[IMAGE_KIND].timeout_ms + ANSWER_GRACE_MS,
        Step.START: _START_MS,
    }
    return progress.since_ms + limits_ms[progress.step]


# prepare: the site agent fetches all files before the machine goes down


def _prepare(order: Order, progress: Progress, seen: Seen) -> Decision:
    command = seen.command
    if seen.agent is None:
        return _agent_forgotten(order, progress, seen)
    # Check the deadline before reading the result, so that a stale result starts no boot.
    if command is None or _is_overdue(order, progress, seen):
        message = f"site agent {order.agent_id} has not fetched the images in time: look at its log"
        return _fail(order, progress, seen, "no-answer", message)
    if command.state not in TERMINAL:
        return Wait("" if seen.agent.connected else f"site agent {order.agent_id} is not connected")
    if command.state is not CommandState.SUCCEEDED:
        return _fail(order, progress, seen, *_failure_of(command))
    if command.image_bytes > order.disk_bytes:
        sizes = f"the image has {format_size(command.image_bytes)}, and the disk {format_size(order.disk_bytes)}"
        return _fail(order, progress, seen, "too-small", f"{sizes}: name a larger disk")
    if order.secure_boot and not command.signed_loaders:
        message = (
            "the ramdisk has no shim and GRUB, or the site agent is too old for them: upgrade the agent, build the "
            "ramdisk again, and add it with --replace"
        )
        return _fail(order, progress, seen, "no-signed-loaders", message)
    # `misfit` is (reason, message) if the image would not boot on this machine.
    if seen.misfit is not None:
        return _fail(order, progress, seen, *seen.misfit)
    return GoTo(_enter(Step.BOOT, progress, seen))


# boot: the site agent gets the lease, and the machine is restarted into this workflow's ramdisk


def _boot(order: Order, progress: Progress, seen: Seen) -> Decision:
    agent, system = seen.agent, seen.system
    if agent is None:
        return _agent_forgotten(order, progress, seen)
    if system is not None and system.kind is SystemKind.NODE and not order.interrupt:
        return _fail(
            order, progress, seen, "in-use", "a node has connected from the machine: --interrupt takes it down"
        )
    if seen.has_instances and not progress.written:
        message = (
            "its node has instances or bookings by now: migrate them away with `better-compute capacity drain NODE`"
        )
        return _fail(order, progress, seen, "has-instances", message)
    if _is_overdue(order, progress, seen):
        return _fail_not_joined(
            order, progress, seen, f"no ramdisk has joined within {format_duration(REBOOTS_MAX * BOOT_MS)}"
        )
    if not agent.connected or agent.failure or not agent.serves:  # `serves`: it has applied this workflow's lease
        return _await_lease(order, progress, seen, agent)
    reported = replace(progress, leased=True, boots=agent.boots, boot_step=agent.boot_step)
    if reported != progress:
        return GoTo(reported)
    return _lead_into_ramdisk(order, progress, seen)


def _lead_into_ramdisk(order: Order, progress: Progress, seen: Seen) -> Decision:
    """Move the switch port, and restart the machine until it runs our ramdisk. The site agent serves the lease."""
    system = seen.system
    if isinstance(moving := port_steps.to_boot(order, progress, seen), port_steps.Stuck):
        return _fail(order, progress, seen, moving.reason, moving.message)
    if moving is not None:
        return moving
    if order.bmc and (cycling := bmc_steps.cycle(order, progress, seen)) is not None:
        return cycling
    if order.bmc and not _runs(seen, SystemKind.OWN_RAMDISK):  # `cycle` has given up
        return _power_cycle_failed(order, progress, seen)
    if system is None:
        # The machine has fetched nothing from the site agent, and we have not restarted it.
        waits_for_person = not progress.boot_step and not progress.asked_boot_id
        return Wait("switch it on or restart it, so that it boots from the network" if waits_for_person else "")
    if system.kind is SystemKind.OWN_RAMDISK:
        return Wait(due=True) if seen.findings is None else _in_ramdisk(order, progress, seen, seen.findings)
    return _restart(order, progress, seen, system)


def _await_lease(order: Order, progress: Progress, seen: Seen, agent: Agent) -> Decision:
    trouble = agent.failure if agent.connected else "it is not connected"
    message = f"site agent {order.agent_id} does not serve the boot: {trouble or 'it has not confirmed the lease'}"
    if not progress.leased and seen.now_ms >= progress.since_ms + BOOT_MS:
        return _fail(order, progress, seen, "lease-not-applied", message)
    return Wait(message) if trouble else Wait(due=True)


def _restart(order: Order, progress: Progress, seen: Seen, system: System) -> Decision:
    """Reboot the node or other ramdisk that the machine runs, unless that was already requested for this boot."""
    command = seen.command
    already_requested = system.boot_id == progress.asked_boot_id
    manual_fix = "restart it, so that it boots from the network"
    if already_requested and command is not None and command.state is not CommandState.EXPIRED:
        failed = command.state in {CommandState.FAILED, CommandState.CANCELLED}
        return Wait(
            f"{manual_fix}; it did not restart by itself: {command.message or command.reason}" if failed else ""
        )
    restarting = replace(progress, asked_boot_id=system.boot_id)
    if system.kind is SystemKind.OTHER_RAMDISK:
        return GoTo(restarting, (Effect.CANCEL_COMMAND, Effect.RESTART_RAMDISK))
    if system.can_reboot and progress.reboots < order.reboots_max:
        return GoTo(replace(restarting, reboots=progress.reboots + 1), (Effect.REBOOT_NODE,))
    # No further reboot can be sent. Fail only if an earlier one has led into a new boot of the old system.
    if already_requested or not progress.reboots:
        return Wait(manual_fix)
    return _fail_not_joined(order, progress, seen, "it has restarted into its old system")


def _power_cycle_failed(order: Order, progress: Progress, seen: Seen) -> End:
    command = seen.command
    if command is not None and command.kind == BMC_POWER_KIND and command.state is not CommandState.SUCCEEDED:
        reason, message = _failure_of(command)
        return _fail(order, progress, seen, reason, message or "its BMC has not restarted it")
    return _fail_not_joined(order, progress, seen, "its BMC has restarted it, but no ramdisk has joined")


def _in_ramdisk(order: Order, progress: Progress, seen: Seen, findings: Findings) -> Decision:
    """Check the hardware that our ramdisk has reported, and begin the work that was ordered."""
    if findings.other_serial:
        message = (
            f"the machine with this MAC address has the serial {findings.other_serial}: correct the address or "
            "the serial with `better-compute machines add`"
        )
        return _fail(order, progress, seen, "wrong-machine", message)
    if findings.differences != progress.differences:
        return GoTo(replace(progress, differences=findings.differences))
    # Cancel an undelivered reboot command. Otherwise it would reach the next system with this node name.
    is_undelivered = seen.command is not None and seen.command.state in {CommandState.PENDING, CommandState.DISPATCHED}
    cancel = (Effect.CANCEL_COMMAND,) if is_undelivered else ()
    if order.action is WorkflowType.INSPECT:
        return GoTo(_enter(Step.START, progress, seen), (*cancel, Effect.ACCEPT_HARDWARE))
    if order.action is WorkflowType.CHECK:
        begun = check_steps.begin(order, progress, seen, findings)
        return replace(begun, effects=(*cancel, *begun.effects))
    if findings.differences:
        named = checks.join_first_sentences(findings.differences)
        fix = f"`better-compute machines inspect {order.name}` accepts the change"
        return _fail(order, progress, seen, "hardware-changed", f"{named}: {fix}")
    # `completes`: this wipe covers only the disks that earlier wipes have left. That erases everything only if the
    # machine has been off since then.
    if order.completes and not bmc_steps.has_rested(progress):
        message = "it was on, so its system may have written to the disks that were erased before: wipe all its disks"
        return _fail(order, progress, seen, "not-wiped", message)
    if order.wipe_ms and not progress.wiped:
        return GoTo(_enter(Step.WIPE, progress, seen), (*cancel, Effect.WIPE))
    return GoTo(_enter(Step.WRITE, progress, seen), (*cancel, *_write_effects(order)))


def _write_effects(order: Order) -> tuple[Effect, ...]:
    """Return the effects that write the image.

    The tenant gets the machine only now, after the wipe. Otherwise a failed wipe would leave our data to the tenant.
    """
    return (Effect.HAND_OVER, Effect.WRITE) if order.tenant else (Effect.WRITE,)


def _fail_not_joined(order: Order, progress: Progress, seen: Seen, what: str) -> End:
    last = f"the last step of its boot was {progress.boot_step}" if progress.boot_step else "it has not asked to boot"
    refuses_ipxe = progress.secure_boot and not order.secure_boot
    fix = bmc_steps.SECURE_BOOT if refuses_ipxe else _BOOT_FIXES.get(progress.boot_step, "look at its console")
    return _fail(order, progress, seen, "ramdisk-not-joined", f"{what}, and {last}: {fix}")


# The advice by `boot_step`, the last thing that the machine has fetched. "secret" is the last file of a boot.
_BOOT_FIXES: Final = {
    "": "check its power, its cable and its MAC address, and put the network first in its boot order",
    "dhcp": "check that it gets an address and reaches the site agent by TFTP and HTTP, and whether it has Secure Boot",
    "secret": "check that the ramdisk has a driver for its NIC, and reaches the gateways",
}


# console and check: see `check_steps`


def _console(order: Order, progress: Progress, seen: Seen) -> Decision:
    return check_steps.wait_for_console_test(progress, seen, overdue=_is_overdue(order, progress, seen))


def _check(order: Order, progress: Progress, seen: Seen) -> Decision:
    return check_steps.wait_for_verdicts(order, progress, seen, overdue=_is_overdue(order, progress, seen))


# wipe and write: one command each, whose result counts only with the ramdisk's signature


def _wipe(order: Order, progress: Progress, seen: Seen) -> Decision:
    if (unfinished := _await_verified_success(order, progress, seen)) is not None:
        return unfinished
    progress = replace(progress, wiped=True, written=True)
    if order.action is WorkflowType.DEPLOY:
        return GoTo(_enter(Step.WRITE, progress, seen), (Effect.RECORD_ERASURE, *_write_effects(order)))
    # If a disk was not wiped, the machine may still hold a system and its data.
    marked = (Effect.MARK_WIPED,) if order.all_disks else ()
    # A tenant may have copied the key of their node, and keep its session open from elsewhere.
    revoked = (Effect.REVOKE_NODE,) if order.all_disks and order.rented else ()
    # `frees`: the wipe leaves no data on any disk, so the machine is released from its tenant.
    freed = (Effect.FREE,) if order.frees and order.rented else ()
    return GoTo(_enter(Step.START, progress, seen), (Effect.RECORD_ERASURE, *marked, *revoked, *freed))


def _write(order: Order, progress: Progress, seen: Seen) -> Decision:
    if (unfinished := _await_verified_success(order, progress, seen)) is not None:
        return unfinished
    starting = _enter(Step.START, replace(progress, written=True), seen)
    if not order.tenant:
        return GoTo(starting, (Effect.ADMIT_SYSTEM,))
    # A tenant inherits neither the spec nor the commands of the old node. So the node is deleted (forgotten),
    # which is possible only without a session. Revoking the node ends its session.
    if not seen.old_node_connected:
        return GoTo(starting, (Effect.FORGET_NODE, Effect.ADMIT_SYSTEM))
    if not progress.revoked:
        return GoTo(replace(progress, revoked=True), (Effect.REVOKE_NODE,))
    if _is_overdue(order, progress, seen):
        return _fail(order, progress, seen, "no-answer", "no gateway has ended the session of its old node")
    return Wait(due=True)


def _await_verified_success(order: Order, progress: Progress, seen: Seen) -> Decision | None:
    """Return None if the ramdisk has signed the success of the wipe or write command, otherwise the next decision."""
    command = seen.command
    if command is None:
        return _fail(order, progress, seen, "command-gone", "its command no longer exists")
    if command.state is CommandState.SUCCEEDED:
        if command.attestation is Attestation.VERIFIED:
            return None
        if command.attestation is Attestation.EXPECTED:
            return Wait(due=True)
        message = f"the result is {command.attestation}, so a gateway may have made it up"
        return _fail(order, progress, seen, "not-attested", message)
    if command.state in TERMINAL:
        # The ramdisk or its daemon has restarted, so start over, but only once. A `held` order cannot: approvers have
        # signed its commands in advance, so none can be sent twice.
        if command.reason in {JOURNAL_LOST, INTERRUPTED} and not order.held and not progress.begun_again:
            return GoTo(_enter(Step.BOOT, replace(progress, written=True, begun_again=True), seen))
        return _fail(order, progress, seen, *_failure_of(command))
    if seen.system is not None and seen.system.kind is SystemKind.NODE:
        return _fail(order, progress, seen, "left-ramdisk", "the machine has left the ramdisk, and runs a node again")
    is_unsent_too_long = not command.sent and seen.now_ms >= progress.since_ms + BOOT_MS
    if _is_overdue(order, progress, seen) or is_unsent_too_long:
        return _fail(
            order, progress, seen, "no-answer", "the ramdisk has not answered in time: look at the machine's console"
        )
    return Wait("" if seen.system else "the ramdisk is not connected")


# start: the lease ends first, so that the machine boots its disk


def _start(order: Order, progress: Progress, seen: Seen) -> Decision:
    """Clear the boot override, wait for the lease to end, tell the ramdisk to leave, and wait for the final state."""
    overdue = _is_overdue(order, progress, seen)
    leaves_off = bmc_steps.leaves_off(order, progress)
    if not overdue and (cleaning := bmc_steps.clean_up(progress, seen)) is not None:
        return cleaning
    if (end := _end_if_settled(order, progress, seen)) is not None:
        verifies_power_off = leaves_off and progress.leaving and not overdue
        if verifies_power_off:
            return bmc_steps.check_off(progress, seen) or end
        return end
    if overdue:
        return _end_overdue_start(order, progress)
    if not _lease_has_ended(progress, seen):
        return Wait(due=seen.agent is not None and seen.agent.connected)
    system, command = seen.system, seen.command
    if system is None or system.kind is not SystemKind.OWN_RAMDISK:
        # The machine is on its way to its final state. A system that has joined has yet to report where its root is.
        return Wait(due=seen.joined)
    was_told_to_leave = progress.leaving and system.boot_id == progress.asked_boot_id
    if not was_told_to_leave:
        leaving = replace(progress, leaving=True, asked_boot_id=system.boot_id, awaits_bmc=False)
        # Do not cancel a command that clears the BMC's boot override: it should still run when its agent is back.
        cancel = () if progress.awaits_bmc else (Effect.CANCEL_COMMAND,)
        return GoTo(leaving, (*cancel, Effect.POWER_OFF if leaves_off else Effect.LEAVE_RAMDISK))
    if command is not None and command.state in TERMINAL and command.state is not CommandState.SUCCEEDED:
        return Wait(f"restart it; it did not leave the ramdisk by itself: {command.message or command.reason}")
    return Wait()


def _end_if_settled(order: Order, progress: Progress, seen: Seen) -> End | None:
    """Return the end of a workflow once its machine is in its final state, or None."""
    if progress.cancellation:
        # A machine that has fetched its secret is on its way into the ramdisk, and must be led out again.
        entered = progress.leaving or progress.boot_step == "secret" or _runs(seen, SystemKind.OWN_RAMDISK)
        settled = _lease_has_ended(progress, seen) and (not entered or _has_left(progress, seen))
        return _cancelled(progress) if settled and _node_is_back(order, progress, seen) else None
    if order.action is WorkflowType.DEPLOY and order.with_bcd:
        return _end_if_joined(order, seen)
    # `stay`: the operator wants the machine to remain in the ramdisk.
    if not _lease_has_ended(progress, seen) or not (order.stay or _has_left(progress, seen)):
        return None
    if order.action in {WorkflowType.INSPECT, WorkflowType.CHECK}:
        return End(WorkflowState.SUCCEEDED) if order.stay or _node_is_back(order, progress, seen) else None
    if order.action is WorkflowType.DEPLOY:
        return End(WorkflowState.SUCCEEDED)
    # After a quick wipe, the powered-off old node may still look connected. It cannot be forgotten until that ends.
    if order.all_disks and seen.old_node_connected:
        return None
    return End(WorkflowState.SUCCEEDED, effects=(Effect.FORGET_NODE,) if order.all_disks else ())


def _end_if_joined(order: Order, seen: Seen) -> End | None:
    """Return the end of a deployment once its system has joined and, for a mirror, has reported where its root is."""
    if not seen.joined or (order.mirror and seen.root_on_array is None):
        return None
    if order.mirror and not seen.root_on_array:
        message = "its root is on one disk, not on the mirror: deploy an image whose initramfs has mdadm"
        return End(WorkflowState.FAILED, "mirror-not-used", message)
    return End(WorkflowState.SUCCEEDED)


def _end_overdue_start(order: Order, progress: Progress) -> End:
    within = f"within {format_duration(_START_MS)}"
    if progress.cancellation:
        return _cancelled(progress, f"; the machine has not come back {within}: look at its console")
    if order.action is WorkflowType.DEPLOY and order.with_bcd:
        message = (
            f"the image was written, but no node has joined {within}: look at the machine's console, and check its "
            "boot order, the image's drivers and cloud-init, and the network configuration"
        )
        return End(WorkflowState.FAILED, "node-not-joined", message)
    forget = (Effect.FORGET_NODE,) if order.all_disks and order.action is WorkflowType.WIPE else ()
    return End(WorkflowState.FAILED, "not-back", f"the machine has not come back {within}: look at its console", forget)


def _cancelled(progress: Progress, suffix: str = "") -> End:
    return End(WorkflowState.CANCELLED, "cancelled", progress.cancellation + suffix)


def _lease_has_ended(progress: Progress, seen: Seen) -> bool:
    agent = seen.agent
    if agent is None or (agent.connected and not agent.serves):
        return True
    # A disconnected agent cannot get a join string, and on reconnecting it gets the spec without the lease. Either way
    # it boots no further ramdisk.
    return seen.now_ms >= progress.since_ms + SILENCE_MS


def _has_left(progress: Progress, seen: Seen) -> bool:
    """Return whether the machine has left the ramdisk."""
    # `power_checks` counts polls of the BMC, which begin only after the machine has left.
    if _runs(seen, SystemKind.NODE) or progress.power_checks:
        return True
    if seen.system is not None and seen.system.boot_id != progress.asked_boot_id:
        return False  # a ramdisk runs that was not told to leave
    if progress.leaving and seen.command is not None and seen.command.state is CommandState.SUCCEEDED:
        return True
    # Without a confirmation, assume that it has left if nothing is connected after a while.
    timeout_ms = BOOT_MS if progress.cancellation else SILENCE_MS
    return seen.system is None and seen.now_ms >= progress.since_ms + timeout_ms


def _node_is_back(order: Order, progress: Progress, seen: Seen) -> bool:
    """Return whether no node is left to wait for: it is up again, stays off on purpose, or was never taken down."""
    if progress.leaving and bmc_steps.leaves_off(order, progress):
        return True
    # After an early cancellation, the node may be connected only because our reboot command has not run yet.
    rebooting = not progress.leaving and seen.command is not None and seen.command.state not in TERMINAL
    return not progress.reboots or (_runs(seen, SystemKind.NODE) and not rebooting)


# switch port: a rented machine's port is moved out of the boot network before its workflow ends, even in failure


def _postpone_end(order: Order, progress: Progress, seen: Seen, end: End) -> Decision:
    """Postpone `end` until `_return_port` has moved the switch port back, unless that is needless or impossible."""
    if end.state is WorkflowState.FAILED and not port_steps.may_be_at_boot(progress):
        return end
    if end.state is WorkflowState.SUCCEEDED and order.stay:
        fix = f"`better-compute machines inspect {order.name} --interrupt`"
        return replace(end, message=f"its switch port stays in the boot network until {fix}")
    if seen.void is not None or seen.agent is None:
        reason, message = seen.void or (end.reason or "agent-forgotten", end.message or "its site agent was forgotten")
        return End(WorkflowState.FAILED, reason, f"{message}; {port_steps.EXPOSED}", end.effects)
    postponed = replace(_enter(Step.START, progress, seen), ending=(end.state, end.reason, end.message))
    return GoTo(postponed, (*end.effects, Effect.CANCEL_COMMAND))


def _return_port(order: Order, progress: Progress, seen: Seen) -> Decision:
    """Move the switch port back to the tenant's network, and then end as `progress.ending` says.

    After a failure, a ramdisk that still runs is powered off first, and the machine is not switched on again.
    """
    state, reason, message = progress.ending
    has_failed = state == WorkflowState.FAILED
    overdue = _is_overdue(order, progress, seen)
    unfinished: Wait | GoTo | port_steps.Stuck | None = None
    if has_failed and not port_steps.is_returning(progress):
        unfinished = _stop_ramdisk(progress, seen)
    if unfinished is None:
        stays_off = has_failed or bmc_steps.leaves_off(order, progress)
        unfinished = port_steps.to_tenant(order, progress, seen, switch_on=not stays_off)
    if isinstance(unfinished, Wait) and overdue:
        stuck = port_steps.Stuck("no-answer", f"site agent {order.agent_id} has not answered in time")
        return _port_stuck(order, progress, stuck)
    if isinstance(unfinished, port_steps.Stuck):
        return _port_stuck(order, progress, unfinished)
    if unfinished is not None:
        return unfinished
    # The port is back.
    if has_failed:
        return End(WorkflowState.FAILED, reason, f"{message}; its switch port is the customer's, and it may be off")
    if state == WorkflowState.SUCCEEDED and order.action is WorkflowType.DEPLOY and order.with_bcd:
        # `_next_step` has put off the wait for the deployed node, which could not start until now.
        if (end := _end_if_joined(order, seen)) is not None:
            return end
        return _end_overdue_start(order, progress) if overdue else Wait(due=seen.joined)
    return End(WorkflowState(state), reason, message)


def _stop_ramdisk(progress: Progress, seen: Seen) -> Wait | GoTo | port_steps.Stuck | None:
    """Power off a ramdisk that a failure has left running: it must not enter the tenant's network."""
    system, command = seen.system, seen.command
    if system is None or system.kind is not SystemKind.OWN_RAMDISK:
        return None
    if not progress.leaving:
        return GoTo(
            replace(progress, leaving=True, asked_boot_id=system.boot_id, awaits_bmc=False), (Effect.POWER_OFF,)
        )
    if command is not None and command.state not in TERMINAL:
        return Wait()
    if command is not None and command.state is CommandState.SUCCEEDED:
        return None
    return port_steps.Stuck("not-back", "its ramdisk still runs")


def _port_stuck(order: Order, progress: Progress, stuck: port_steps.Stuck) -> End:
    state, reason, message = progress.ending
    # The port is back already, and only switching the machine on has failed.
    if progress.port_step == port_steps.ON:
        fix = f"`better-compute machines power {order.name} on` starts it"
        return End(WorkflowState.FAILED, stuck.reason, f"{stuck.message}; its switch port is the customer's: {fix}")
    if state == WorkflowState.FAILED:
        return End(WorkflowState.FAILED, reason, f"{message}; {stuck.message}; {port_steps.EXPOSED}")
    was_deployed = order.action is WorkflowType.DEPLOY and state == WorkflowState.SUCCEEDED
    message = f"{'it was not handed over, because ' if was_deployed else ''}{stuck.message}; {port_steps.EXPOSED}"
    return End(WorkflowState.FAILED, stuck.reason, message, (Effect.MARK_FAILED,) if was_deployed else ())


_STEPS: Final[Mapping[Step, Callable[[Order, Progress, Seen], Decision]]] = MappingProxyType(
    {
        Step.PREPARE: _prepare,
        Step.BOOT: _boot,
        Step.CONSOLE: _console,
        Step.CHECK: _check,
        Step.WIPE: _wipe,
        Step.WRITE: _write,
        Step.START: _start,
    }
)


def _enter(step: Step, progress: Progress, seen: Seen) -> Progress:
    return replace(progress, step=step, since_ms=seen.now_ms)


def _runs(seen: Seen, kind: SystemKind) -> bool:
    return seen.system is not None and seen.system.kind is kind


def _is_overdue(order: Order, progress: Progress, seen: Seen) -> bool:
    return seen.now_ms >= deadline_ms(order, progress)


def _failure_of(command: Command) -> tuple[str, str]:
    return command.reason or command.state.name.lower(), command.message


def _agent_forgotten(order: Order, progress: Progress, seen: Seen) -> End:
    return _fail(order, progress, seen, "agent-forgotten", f"site agent {order.agent_id} was forgotten: begin again")


def _may_have_written(step: Step, command: Command | None) -> bool:
    if step not in {Step.WIPE, Step.WRITE}:
        return False
    if command is None:  # it no longer exists, so assume the worst
        return True
    if not command.sent or command.reason.startswith("rejected-"):  # the ramdisk has never run it
        return False
    if step is Step.WIPE:
        return command.reason not in _NOTHING_WIPED
    return command.state is not CommandState.FAILED or command.reason in _MAYBE_WRITTEN


def _fail(order: Order, progress: Progress, seen: Seen, reason: str, message: str) -> End:
    """Fail without the step START, so the machine keeps running. Mark it as failed if a disk may be half written."""
    if progress.written or _may_have_written(progress.step, seen.command):
        again = f"its disks may be half written: `better-compute machines {order.action} {order.name}` begins again"
        # After a wipe of only some disks, the machine may still hold its system. It keeps its state, which protects it.
        keeps_state = order.action is WorkflowType.WIPE and not order.all_disks
        return End(WorkflowState.FAILED, reason, f"{message}; {again}", () if keeps_state else (Effect.MARK_FAILED,))
    if progress.reboots and _runs(seen, SystemKind.OWN_RAMDISK):
        message += f"; nothing was written: `better-compute machines inspect {order.name} --interrupt` boots its disk"
    return End(WorkflowState.FAILED, reason, message)
