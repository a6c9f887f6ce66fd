"""Take the next step for the running machines of a rollout: observe, let `metal.steps` decide, store the result.

Progress, commands, tokens and leases commit together under the rollout's lock.

A *lease* tells a site agent to serve the ramdisk to a machine that boots from the network. The *terms* are the settings
that all machines of the rollout share. A rollout is `restored` if it came back with a restore of the database, so that
its stored progress may be out of date. A site agent is `restored` if it has leases that the database has lost in such
a restore. A workflow is *void* if it was superseded or its machine was removed.

A machine's *system* is what runs on it: its ramdisk or its installed node, whichever has connected last.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from bettercompute.delivery.commands import CommandState
from bettercompute.delivery.interruptions import Cancel, Verdict
from bettercompute.metal import checks, hardware, leases, steps
from bettercompute.metal.leases import LEASED_STEPS, AgentReport
from bettercompute.metal.step_types import (
    Command,
    Decision,
    End,
    Findings,
    GoTo,
    Order,
    Seen,
    Step,
    System,
    SystemKind,
    Wait,
)
from bettercompute.pki.attestation import Attestation
from bettercompute.protocol import messages
from bettercompute.protocol.capabilities import MACHINE_CHECK, REBOOT
from bettercompute.protocol.kinds import BMC_POWER_KIND, BMC_STATUS_KIND, HTTP_KIND, MACHINE_CHECK_KIND, PREPARE_KIND
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.rollouts.pace import RolloutState
from bettercompute.rollouts.workflows import SUPERSEDED, WorkflowState, WorkflowType
from bettercompute.services import site_section
from bettercompute.services.context import ServiceContext
from bettercompute.services.machines import checking
from bettercompute.services.workflow_types.machine_commands import Terms
from bettercompute.services.workflow_types.machine_effects import Effects, booted_by
from bettercompute.services.workflow_types.machine_fit import misfit
from bettercompute.services.workflow_types.work import cancel_commands
from bettercompute.store import inventory, machine_workflows, machines, rollouts, specs
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.machine_workflows import Change, RunningMachine
from bettercompute.store.machines import Machine
from bettercompute.store.rollouts import EndedNode, StoredRollout
from bettercompute.text.quoting import printable, shown

__all__ = ["StepsTaken", "cancel_machine", "cancel_work", "postpone", "take"]

# Limits the machines changed in one step, because the step holds the rollout's lock, and each change may sign a command
# or read an inventory. The next step follows at once.
_CHANGES_MAX: Final = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class StepsTaken:
    """What the controller must know after a step."""

    changed: bool = False
    """Another step may follow at once."""
    due: bool = False
    """A change is expected within moments that will not wake the controller, so it should check again soon."""


async def take(
    context: ServiceContext,
    transaction: Transaction,
    rollout: StoredRollout,
    *,
    paused: bool = False,
    verdict: Verdict = None,
) -> StepsTaken:
    """Take a step for each running machine of a locked rollout. While dispatch is `paused`, only cancel.

    `verdict` says whether the rollout may go on, must wait or is to be cancelled. Only `Cancel` has an effect here.
    """
    running = await machine_workflows.running(transaction, rollout_id=rollout.rollout_id)
    # A machine that waits to boot may be hours from its wipe. So, unlike a node's running command, it is stopped both
    # by a cancelled rollout and by a `Cancel` verdict.
    cancellation = rollout.message if rollout.state == RolloutState.CANCELLED else ""
    if isinstance(verdict, Cancel) and not cancellation:
        cancellation = verdict.message
    if rollout.restored:  # its progress may be out of date, so only take the steps that end a workflow
        running = [machine for machine in running if cancellation or machine.workflow.superseded_by]
    elif paused:  # a command that is signed now could expire before the pause ends
        running = [machine for machine in running if cancellation and steps.may_cancel(machine.progress)]
    return await _take(context, transaction, rollout, running, cancellation=cancellation) if running else StepsTaken()


async def postpone(
    context: ServiceContext, transaction: Transaction, rollout: StoredRollout, *, stopped_at_ms: int
) -> None:
    """Extend the deadlines of the running machines and their leases by the time that dispatch has been paused."""

    def postponed(moment_ms: int) -> int:
        paused_since_moment_ms = rollout.now_ms - max(moment_ms, stopped_at_ms)
        return moment_ms + paused_since_moment_ms

    terms = await Terms.of(transaction, rollout.rollout_id)
    running = await machine_workflows.running(transaction, rollout_id=rollout.rollout_id)
    changes = []
    for machine in running:
        progress = machine.progress
        # `bmc_ms` is when the last BMC command was sent, or its result recorded.
        progress = replace(progress, since_ms=postponed(progress.since_ms), bmc_ms=postponed(progress.bmc_ms))
        deadline_ms = steps.deadline_ms(terms.order(machine.workflow), progress)
        data = machine_workflows.progress_data(progress, deadline_ms=deadline_ms)
        changes.append(Change(workflow_id=machine.workflow.workflow_id, data=data, command_id=machine.command_id))
    await machine_workflows.update(transaction, rollout, changes)
    for agent_id in sorted({leased.workflow.agent_id for leased in running if leased.progress.step in LEASED_STEPS}):
        await _publish_leases(context, transaction, agent_id)


async def cancel_machine(context: ServiceContext, *, name: str, asked_by: str) -> None:
    """Take a machine out of its rollout, and let it boot as before. Refuses once writing has begun."""
    await context.database.retrying(partial(cancel_work, context, name=name, asked_by=asked_by))


async def cancel_work(context: ServiceContext, transaction: Transaction, *, name: str, asked_by: str) -> None:
    """Do what `cancel_machine` does, in the caller's transaction."""
    latest = (await machine_workflows.latest(transaction, names=[name])).get(name)
    # `lock_waiting` waits for the rollout's lock, whatever state the rollout is in.
    rollout = None if latest is None else await rollouts.lock_waiting(transaction, rollout_id=latest.rollout_id)
    work = None if rollout is None else await rollouts.work_on(transaction, rollout_id=rollout.rollout_id, node_id=name)
    workflow_id, state, _ = work or ("", "", None)
    if rollout is None or state not in {WorkflowState.WAITING, WorkflowState.RUNNING}:
        raise refuse(Reason.CONFLICT, f"machine {shown(name)} has no work to cancel")
    if state == WorkflowState.WAITING:
        await _cancel_waiting(context, transaction, rollout, workflow_id=workflow_id, asked_by=asked_by)
    else:
        await _cancel_running(context, transaction, rollout, name=name, asked_by=asked_by)
    details = {"rollout_id": rollout.rollout_id}
    await context.record(
        transaction, actor=asked_by, action="machine.cancel", target=f"machine/{name}", details=details
    )


async def _cancel_waiting(
    context: ServiceContext, transaction: Transaction, rollout: StoredRollout, *, workflow_id: str, asked_by: str
) -> None:
    message = f"cancelled by {asked_by}"
    ended = EndedNode(workflow_id=workflow_id, state=WorkflowState.CANCELLED, reason="cancelled", message=message)
    await rollouts.end_workflows(transaction, rollout, [ended])
    workflow = (await machine_workflows.get(transaction, workflow_ids=[workflow_id]))[workflow_id]
    # `held` has the commands that were made in advance, for approvers to sign.
    await cancel_commands(context, transaction, list(workflow.target.held.values()), asked_by=asked_by, why=message)
    await rollouts.touch(transaction, rollout_id=rollout.rollout_id)


async def _cancel_running(
    context: ServiceContext, transaction: Transaction, rollout: StoredRollout, *, name: str, asked_by: str
) -> None:
    running = await machine_workflows.running(transaction, rollout_id=rollout.rollout_id)
    [machine] = [candidate for candidate in running if candidate.workflow.name == name]
    progress = machine.progress
    if steps.may_cancel(progress) or rollout.restored:
        await _take(context, transaction, rollout, [machine], cancellation=f"cancelled by {asked_by}")
    elif not progress.cancellation:  # repeating an earlier cancellation is no error
        why = "is on its way out of the ramdisk" if progress.step is Step.START else "has begun to write its disks"
        raise refuse(Reason.CONFLICT, f"machine {name} {why}, so it is too late to cancel: wait until it has ended")


async def _take(
    context: ServiceContext,
    transaction: Transaction,
    rollout: StoredRollout,
    running: Sequence[RunningMachine],
    *,
    cancellation: str,
) -> StepsTaken:
    """Observe each machine, decide its step and carry out the effects. Then store all steps, and publish the leases."""
    terms = await Terms.of(transaction, rollout.rollout_id)
    agents = await machine_workflows.agents(transaction, agent_ids=sorted({item.workflow.agent_id for item in running}))
    reports = {agent_id: AgentReport(agent.report, connected=agent.connected) for agent_id, agent in agents.items()}
    nodes_with_instances = await _hosts_about_to_be_overwritten(transaction, terms, running)
    changes: list[Change] = []
    ended: list[EndedNode] = []
    agents_to_publish: set[str] = set()
    due = False
    for machine in running:
        if len(changes) + len(ended) == _CHANGES_MAX:
            break
        workflow = machine.workflow
        order = terms.order(workflow)
        report = reports.get(workflow.agent_id)
        boot_inventory = await _inventory_of_boot(transaction, machine)
        seen = await _observe(
            transaction,
            machine,
            order,
            report=report,
            boot_inventory=boot_inventory,
            is_agent_restored=report is not None and agents[workflow.agent_id].restored,
            has_instances=workflow.target.node_id in nodes_with_instances,
            cancellation=cancellation,
            now_ms=rollout.now_ms,
        )
        decision = _end_restored(seen) if rollout.restored else steps.next_step(order, machine.progress, seen)
        if isinstance(decision, Wait):
            due |= decision.due
            if decision.message != machine.message:
                changes.append(
                    Change(
                        workflow_id=workflow.workflow_id,
                        data={},
                        command_id=machine.command_id,
                        message=decision.message,
                    )
                )
            continue
        outcome = await Effects(context, transaction, rollout, terms, machine, boot_inventory).carry_out(decision)
        decision = outcome.decision
        if isinstance(decision, End):
            message = decision.message or outcome.remark
            ended.append(
                EndedNode(
                    workflow_id=workflow.workflow_id, state=decision.state, reason=decision.reason, message=message
                )
            )
        else:
            deadline_ms = steps.deadline_ms(order, decision.progress)
            data = machine_workflows.progress_data(decision.progress, deadline_ms=deadline_ms) | outcome.data
            changes.append(Change(workflow_id=workflow.workflow_id, data=data, command_id=outcome.command_id))
        if _changes_lease(machine, decision):
            agents_to_publish.add(workflow.agent_id)
    await machine_workflows.update(transaction, rollout, changes)
    await rollouts.end_workflows(transaction, rollout, ended)
    for agent_id in sorted(agents_to_publish):
        await _publish_leases(context, transaction, agent_id)
    if changes or ended:
        await rollouts.touch(transaction, rollout_id=rollout.rollout_id)
    return StepsTaken(changed=bool(changes or ended), due=due)


async def _hosts_about_to_be_overwritten(queries: Queries, terms: Terms, running: Sequence[RunningMachine]) -> set[str]:
    """Return the nodes that host instances, among the machines that are booting to have their disks written."""
    booting = [machine.workflow.target.node_id for machine in running if machine.progress.step is Step.BOOT]
    return await machines.hosting(queries, node_ids=booting) if booting and terms.writing_kinds else set()


async def _observe(
    transaction: Transaction,
    machine: RunningMachine,
    order: Order,
    *,
    report: AgentReport | None,
    boot_inventory: messages.NodeInventory | None,
    is_agent_restored: bool,
    has_instances: bool,
    cancellation: str,
    now_ms: int,
) -> Seen:
    """Return the facts from which `metal.steps` decides a machine's next step."""
    workflow = machine.workflow
    findings = None
    if boot_inventory is not None:
        findings = _findings(await machines.get(transaction, name=workflow.name), boot_inventory, order.action)
    seen = Seen(
        now_ms=now_ms,
        agent=None if report is None else report.about(workflow.workflow_id),
        system=_system(machine),
        command=_command(machine),
        findings=findings,
        # Why the image would not boot on this machine, if that is known.
        misfit=await misfit(transaction, machine),
        joined=machine.joined,
        root_on_array=await _root_on_array(transaction, workflow.name) if order.mirror and machine.joined else None,
        old_node_connected=machine.old_node_connected,
        rented=machine.rented,
        has_instances=has_instances,
        cancellation=cancellation,
        void=_why_void(machine, restored=is_agent_restored),
    )
    return await _with_checks(transaction, machine, seen) if order.action is WorkflowType.CHECK else seen


async def _with_checks(queries: Queries, machine: RunningMachine, seen: Seen) -> Seen:
    """Add what only a check observes: the result of the console test during that step, or else the earlier results."""
    workflow = machine.workflow
    if machine.progress.step is Step.CONSOLE:
        console_result = await checking.console_verdict(
            queries, command_id=machine.console_id, workflow_id=workflow.workflow_id
        )
        return replace(seen, console=console_result)
    return replace(seen, earlier_checks=await machines.list_effective_checks(queries, name=workflow.name))


def _end_restored(seen: Seen) -> End:
    """End a restored workflow without effects. A normal cancel would restart a machine that may be in use by now."""
    state = WorkflowState.CANCELLED if seen.cancellation else WorkflowState.FAILED
    return End(state, SUPERSEDED, machine_workflows.RESTORED)


def _changes_lease(machine: RunningMachine, decision: Decision) -> bool:
    before = machine.progress.step
    after = decision.progress.step if isinstance(decision, GoTo) else None
    return before is not after and (before in LEASED_STEPS or after in LEASED_STEPS)


async def _publish_leases(context: ServiceContext, transaction: Transaction, agent_id: str) -> None:
    locked = await specs.lock(transaction, node_id=agent_id)
    if locked is None:
        return
    # Check for a restore before publishing. The only sign of a restore is that the agent has a newer generation of its
    # spec than the database, and publishing jumps past that generation.
    if machine_workflows.was_restored(locked.generations):
        await machine_workflows.supersede_after_restore(transaction, agent_id=agent_id)
    section = leases.section_of(await machine_workflows.leases(transaction, agent_id=agent_id))
    await site_section.publish(context, transaction, locked, section, agent_id=agent_id)


def _why_void(machine: RunningMachine, *, restored: bool) -> tuple[str, str] | None:
    """Return the (reason, message) if the workflow must not continue."""
    if restored or machine.workflow.superseded_by:
        return SUPERSEDED, machine.workflow.superseded_by or machine_workflows.RESTORED
    return ("machine-removed", machine_workflows.REMOVED) if machine.removed else None


def _system(machine: RunningMachine) -> System | None:
    if not machine.system_connected:
        return None
    kind = SystemKind.NODE
    if machine.system_id == machine.workflow.target.ramdisk_id:
        # `booted_by` is only the ramdisk's own claim, and somebody else may have the key of an earlier ramdisk. So also
        # require an identity that was issued after this workflow began.
        own = machine.system_is_new and booted_by(machine) == machine.workflow.workflow_id
        kind = SystemKind.OWN_RAMDISK if own else SystemKind.OTHER_RAMDISK
    return System(
        kind=kind,
        boot_id=machine.boot_id or "",
        can_reboot=REBOOT in (machine.capabilities or ()),
        # Whether the system's session began before the workflow's last command ended.
        predates_command=bool(machine.system_predates_command),
        can_check=MACHINE_CHECK in (machine.capabilities or ()),
    )


def _command(machine: RunningMachine) -> Command | None:
    """Return the workflow's last command, with the parts of its result that the steps need, if they can be decoded."""
    if machine.command_state is None:
        return None
    command = Command(
        state=CommandState(machine.command_state),
        kind=machine.command_kind or "",
        reason=machine.command_reason or "",
        message=machine.command_message or "",
        sent=machine.command_sent,
        attestation=Attestation(machine.attestation or Attestation.NONE),
    )
    result = machine.command_result or b""
    with contextlib.suppress(DecodeError):
        if command.kind == PREPARE_KIND:
            prepared = messages.site.BootPrepareRamdiskResult.FromString(result)
            return replace(command, image_bytes=prepared.image_bytes, signed_loaders=prepared.signed_loaders)
        if command.kind == MACHINE_CHECK_KIND:
            stage = printable(messages.CommandProgress.FromString(machine.command_progress or b"").stage)[:200]
            command = replace(command, stage=stage)
            return replace(command, checks=checks.from_result(messages.MachineCheckResult.FromString(result)))
        if command.kind == HTTP_KIND:
            answer = messages.site.SiteHttpProxyResult.FromString(result)
            return replace(command, http_status=answer.status, http_body=answer.body)
        if command.kind == BMC_STATUS_KIND:
            return replace(command, power=messages.site.BmcStatusResult.FromString(result).contact.power)
        if command.kind == BMC_POWER_KIND:
            switched = messages.site.BmcPowerResult.FromString(result)
            return replace(command, power_before=switched.power_before, secure_boot=switched.contact.secure_boot)
    return command


async def _inventory_of_boot(queries: Queries, machine: RunningMachine) -> messages.NodeInventory | None:
    """Return the hardware that the workflow's ramdisk has found, while the step `boot` waits for it."""
    system = _system(machine)
    if machine.progress.step is not Step.BOOT or system is None or system.kind is not SystemKind.OWN_RAMDISK:
        return None
    return await _current_inventory(queries, machine.workflow.target.ramdisk_id, hardware.SECTIONS)


async def _current_inventory(queries: Queries, node_id: str, sections: Sequence[str]) -> messages.NodeInventory | None:
    """Return these inventory sections, or None until all of them are from the node's current session.

    A section `agrees` if it matches the hash that the node reported. Each session's Hello replaces these hashes.
    """
    sections_by_node = await inventory.read(queries, node_ids=[node_id], sections=sections)
    stored: Mapping[str, inventory.StoredSection] = sections_by_node.get(node_id, {})
    if not all(name in stored and stored[name].agrees for name in sections):
        return None
    found = messages.NodeInventory()
    try:
        for name in sections:
            getattr(found, name).ParseFromString(stored[name].body)
    except DecodeError:
        return None
    return found


def _findings(machine: Machine | None, found: messages.NodeInventory, action: WorkflowType) -> Findings | None:
    """Compare the hardware that the ramdisk has found with the machine's serial and its last inspection."""
    if machine is None:
        return None
    # Suppliers list the serial of the system, of its chassis or of its board.
    system = found.system
    serials = {serial.strip().lower() for serial in (system.serial, system.chassis_serial, system.board_serial)}
    has_other_serial = machine.serial and system.serial and machine.serial.strip().lower() not in serials
    differences = [] if machine.hardware is None else hardware.differences(machine.hardware, found)
    # A deployment skips this: reinstalling for the same tenant gives no disk to another customer.
    if machine.tenant and machine.hardware is not None and action is not WorkflowType.DEPLOY:
        differences += hardware.new_usb_disks(machine.hardware, found)
        differences += hardware.new_empty_drives(machine.hardware, found)
    return Findings(
        differences=tuple(differences),
        other_serial=printable(system.serial) if has_other_serial else "",
        parts=checks.count_parts(found),
    )


async def _root_on_array(queries: Queries, node_id: str) -> bool | None:
    """Return False if the node has mounted its root from one disk instead of the RAID mirror. None: not known yet."""
    found = await _current_inventory(queries, node_id, ["disks"])
    if found is None:
        return None
    # `md` and `dm-` are the devices of software RAID and of the device mapper.
    single_disks = tuple(f"/dev/{disk.name}" for disk in found.disks.disks if not disk.name.startswith(("md", "dm-")))
    return not any(mount.mount_point == "/" and mount.source.startswith(single_disks) for mount in found.disks.mounts)
