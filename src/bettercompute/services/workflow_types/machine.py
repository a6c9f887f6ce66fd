"""Plan, store and start the workflows on physical machines. `machine_steps` takes their later steps.

The *terms* are the settings that all machines of a rollout share. A *held* command is created up front for approvers to
sign, and is sent only at its step. A machine's *agent* is the site agent that boots it from the network, and its
*tenant* is the customer who rents it. A request with `interrupt` may restart machines that are in use, and one with
`stay` leaves them in the ramdisk afterwards. `writing_kinds` are the kinds of the commands that write to a machine's
disks. A planned machine's `skipped` is the reason why it is skipped, or empty.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, fields, replace

from bettercompute.delivery.commands import CommandState
from bettercompute.delivery.selectors import Requirement
from bettercompute.errors import Refused
from bettercompute.metal import disk_choice, steps
from bettercompute.metal.boot_options import BootOptions
from bettercompute.metal.step_types import Progress, Step
from bettercompute.pki.identity import ROLE_NODE
from bettercompute.protocol.kinds import BMC_POWER_KIND, HTTP_KIND, IMAGE_KIND, KINDS, PREPARE_KIND, WIPE_KIND
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.rollouts.workflows import ON_MACHINES, SUPERSEDED, WorkflowState, WorkflowType
from bettercompute.services import occupancy, selector_keys
from bettercompute.services.commands import planned
from bettercompute.services.commands.cancel import withdraw_approval
from bettercompute.services.context import ServiceContext
from bettercompute.services.machines import bmcs, checking, occupants, planning, tenants
from bettercompute.services.machines.requests import (
    IN_USE,
    RAMDISK_IMAGE,
    Action,
    MachineRequest,
    PlannedMachine,
    Start,
)
from bettercompute.services.secrets import machines as machine_secrets
from bettercompute.services.workflow_types.machine_commands import REBOOT_KIND, Terms
from bettercompute.services.workflow_types.work import ACTOR, Operator, Plan, RolloutRequest, Work, cancel_commands
from bettercompute.store import approvers, commands, images, machine_workflows, machines, rollouts
from bettercompute.store import nodes as stored_nodes
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.machine_workflows import REMOVED, MachineWorkflow, Target
from bettercompute.store.machines import Machine
from bettercompute.store.nodes import SelectedNode
from bettercompute.store.rollouts import EndedNode, NewWorkflow, ReadyNode, RolloutInsert, StartedNode, StoredRollout

__all__ = ["MachineWork", "approvals_required"]


class MachineWork(Work):
    """Boots each machine into a ramdisk, works on it there, and then takes it out of the ramdisk."""

    async def plan(self, context: ServiceContext, transaction: Transaction, request: RolloutRequest) -> Plan:
        """Choose the machines and their disks."""
        assert request.machines is not None, "it gives the request its type"
        chosen = await planning.plan(context, transaction, request.machines)
        return Plan(
            kind="",
            nodes=[SelectedNode(node_id=choice.machine.name, role=ROLE_NODE, state="") for choice in chosen],
            timeout_ms=KINDS[IMAGE_KIND].timeout_ms,
            needs_approval=await approvals_required(transaction, request.machines, chosen) > 0,
            machines=chosen,
        )

    async def select(self, queries: Queries, plan: Plan, requirements: tuple[Requirement, ...]) -> frozenset[str]:
        """Match the labels of machines, which need not have a node."""
        field_names = {"site", "state", *await selector_keys.machine_fields(queries, requirements)}

        def labels_and_fields(machine: Machine) -> dict[str, str]:
            set_fields = {key: value for key in field_names if (value := getattr(machine, key))}
            return {**machine.labels, **set_fields}

        return frozenset(
            choice.machine.name
            for choice in plan.machines
            if not choice.skipped and _matches(labels_and_fields(choice.machine), requirements)
        )

    async def supersede(
        self,
        context: ServiceContext,
        transaction: Transaction,
        request: RolloutRequest,
        plan: Plan,
        *,
        older: Sequence[StoredRollout],
        message: str,
    ) -> None:
        """Keep a retry of an older rollout from undoing this one. Inspections and checks supersede only their type."""
        only_reads = request.type in {WorkflowType.INSPECT, WorkflowType.CHECK}
        types = [request.type] if only_reads else sorted(ON_MACHINES)
        names = [choice.machine.name for choice in plan.machines if not choice.skipped]
        await machine_workflows.supersede(transaction, names=names, types=types, message=message)

    async def insert(
        self,
        context: ServiceContext,
        transaction: Transaction,
        request: RolloutRequest,
        plan: Plan,
        *,
        rollout: RolloutInsert,
        workflows: Sequence[NewWorkflow],
    ) -> None:
        """Store the rollout with the images and disks chosen now, and create the commands that approvers must sign."""
        terms = await _terms(transaction, request, rollout_id=rollout.rollout_id)
        node_ids = await _node_ids(transaction, plan.machines)
        drafts = [
            _draft_workflow(
                choice, workflow_id=new.workflow_id, node_id=node_ids.get(new.subject), wipe_level=terms.wipe_level
            )
            for choice, new in zip(plan.machines, workflows, strict=True)
        ]
        choices_with_workflows = list(zip(plan.machines, drafts, strict=True))
        held: dict[str, dict[str, str]] = {}
        if plan.needs_approval:
            held = await _create_held_commands(context, transaction, rollout, terms, choices_with_workflows)
        workflows_with_data = [
            replace(
                new, agent_id=workflow.agent_id, data=_initial_data(terms, workflow, held=held.get(workflow.name, {}))
            )
            for new, workflow in zip(workflows, drafts, strict=True)
        ]
        # `watch_ms` watches for a node that disconnects after its change. Only a deployment results in such a node.
        watch_ms = rollout.watch_ms if request.type is WorkflowType.DEPLOY else 0
        await rollouts.insert(
            transaction, replace(rollout, payload=terms.payload, watch_ms=watch_ms), workflows_with_data
        )
        skipped = [
            EndedNode(
                workflow_id=workflow.workflow_id,
                state=WorkflowState.SKIPPED,
                reason=choice.skipped,
                message=choice.message,
            )
            for choice, workflow in choices_with_workflows
            if choice.skipped
        ]
        [stored] = await rollouts.get(transaction, rollout_ids=[rollout.rollout_id])
        await rollouts.end_workflows(transaction, stored, skipped)

    async def check_may_resume(self, queries: Queries, rollout: StoredRollout, operator: Operator) -> None:
        """Refuse if the token could not have begun the rollout, a machine is unconfirmed, or the user data is gone."""
        terms = await Terms.of(queries, rollout.rollout_id)
        if (terms.writing_kinds or terms.stay) and not operator.admin:
            raise refuse(Reason.ACCESS_DENIED, f"this {rollout.type} needed the role admin, and so does resuming it")
        # After a database restore, a machine is unconfirmed until an admin has confirmed its state and tenant.
        tenants.check_confirmed(await machines.unconfirmed_in_rollout(queries, rollout_id=rollout.rollout_id))
        if terms.user_data_ref and rollout.ended_at_ms is not None:
            raise refuse(
                Reason.CONFLICT,
                f"rollout {rollout.rollout_id} is over, and its user data was deleted: run `better-compute machines "
                "deploy` again for the machines that failed",
            )

    async def start(
        self, context: ServiceContext, transaction: Transaction, rollout: StoredRollout, nodes: Sequence[ReadyNode]
    ) -> list[StartedNode]:
        """Check the machines again, because their turn may come hours after the plan, and request their files."""
        terms = await Terms.of(transaction, rollout.rollout_id)
        # Approvers may have been set up since this rollout began without their signatures.
        if not rollout.held and await planned.approvals_required(transaction, terms.writing_kinds):
            raise refuse(Reason.CONFLICT, "approvers must sign such work by now: cancel the rollout, and begin again")
        found = await machine_workflows.get(transaction, workflow_ids=[node.workflow_id for node in nodes])
        workflows = [found[node.workflow_id] for node in nodes]
        if ended := await _no_longer_eligible(transaction, terms, workflows, planned_at_ms=rollout.created_at_ms):
            await rollouts.end_workflows(transaction, rollout, ended)
            return []  # the next step decides whether these failures halt the rollout
        # Machines with the same agent share one command. Any one of their names identifies the site.
        machine_name_by_agent = {workflow.agent_id: workflow.name for workflow in workflows}
        command_id_by_agent = {
            agent_id: await planned.send(
                context,
                transaction,
                terms.prepare(agent_id, await machines.list_deployed_macs_at_site(transaction, name)),
                asked_by=rollout.created_by,
                not_after_in_ms=KINDS[PREPARE_KIND].timeout_ms,
                purpose=f"{terms.action} of machines",
                is_step=True,
            )
            for agent_id, name in sorted(machine_name_by_agent.items())
        }
        progress = Progress(step=Step.PREPARE, since_ms=rollout.now_ms)
        return [
            StartedNode(
                workflow_id=workflow.workflow_id,
                command_id=command_id_by_agent[workflow.agent_id],
                data=machine_workflows.progress_data(
                    progress, deadline_ms=steps.deadline_ms(terms.order(workflow), progress)
                ),
            )
            for workflow in workflows
        ]

    async def clean_up(self, context: ServiceContext, transaction: Transaction, rollout: StoredRollout) -> None:
        """Delete the user data, the request for approval, and the commands of machines that never had their turn."""
        await withdraw_approval(transaction, batch_id=rollout.rollout_id, cancelled_by=ACTOR, why="no machine is left")
        await machine_secrets.delete(transaction, name=_user_data_name(rollout.rollout_id))
        unsent = await approvers.pending_of(transaction, batch_id=rollout.rollout_id)
        await cancel_commands(context, transaction, unsent, asked_by=ACTOR, why="its rollout has ended")


async def approvals_required(queries: Queries, request: MachineRequest, chosen: Sequence[PlannedMachine]) -> int:
    """Return how many approvers must sign before the first of these machines goes down."""
    included = [choice for choice in chosen if not choice.skipped]
    without_bmc = [choice for choice in included if bmcs.target_of(choice.machine) is None]
    unrented = [choice for choice in without_bmc if not choice.machine.tenant]
    any_has_bmc = len(without_bmc) < len(included)
    # Each kind of command that the rollout would send, as `Terms.kinds_to_sign` later chooses them for one machine.
    is_needed = {
        BMC_POWER_KIND: any_has_bmc,
        # A machine without a BMC is restarted through its own node, unless it is rented.
        REBOOT_KIND: request.interrupt and bool(await _node_ids(queries, unrented)),
        WIPE_KIND: request.wipe_level or any(choice.wipe_level for choice in included),
        IMAGE_KIND: request.image,
        HTTP_KIND: any(choice.port_requests for choice in included),
    }
    kinds = [kind for kind in is_needed if is_needed[kind]] if included else []
    return await planned.approvals_required(queries, kinds)


async def _terms(transaction: Transaction, request: RolloutRequest, *, rollout_id: str) -> Terms:
    machine_request = request.machines
    assert machine_request is not None, "it gives the request its type"
    user_data_ref = ""
    if machine_request.user_data:
        if request.secret_store is None:
            raise refuse(Reason.CONFLICT, "this control plane stores no secrets, so it takes no user data")
        user_data_ref = await machine_secrets.put(
            transaction, request.secret_store, name=_user_data_name(rollout_id), value=machine_request.user_data
        )
    is_deployment = machine_request.action is Action.DEPLOY
    return Terms(
        action=machine_request.action,
        ramdisk_file=await _image_file(transaction, RAMDISK_IMAGE),
        image=machine_request.image,
        image_file=await _image_file(transaction, machine_request.image) if is_deployment else None,
        wipe_level=machine_request.wipe_level or "",
        ssh_keys=list(machine_request.ssh_keys),
        user_data_ref=user_data_ref,
        kexec=machine_request.start is Start.KEXEC,
        stay=machine_request.stay,
        interrupt=machine_request.interrupt,
        tenant=machine_request.tenant,
        with_bcd=machine_request.with_bcd or not machine_request.tenant,
        burn_in_ms=machine_request.burn_in_ms,
        # The name of the reference machine whose parts a check expects.
        like=machine_request.like,
        # Whether a check saves its raw requests to the hardware and the responses, for a bug report.
        record=machine_request.record,
        like_parts=await checking.read_reference_parts(transaction, machine_request.like),
    )


def _user_data_name(rollout_id: str) -> str:
    return f"user-data.{rollout_id}"


async def _image_file(queries: Queries, name: str) -> dict[str, str]:
    image = await images.get(queries, name)
    assert image is not None, "the plan holds it"
    return {"url": image.url, "sha256": image.sha256.hex(), "format": image.format}


async def _node_ids(queries: Queries, chosen: Sequence[PlannedMachine]) -> dict[str, str]:
    """Return the node id of each machine that has a node, by the machine's name.

    The first choice is a connected node with the machine's name. The second is a connected node with its MAC address,
    other than its ramdisk. The last is an offline node with its name.
    """
    by_mac = {choice.machine.mac_address: choice.machine for choice in chosen}
    named = await stored_nodes.existing(queries, node_ids=[choice.machine.name for choice in chosen])
    node_ids = {node.node_id: node.node_id for node in named}
    connected = {node.node_id for node in named if node.state == "connected"}
    nodes_with_same_mac = await machines.claimants(queries, mac_addresses=list(by_mac))
    for node in nodes_with_same_mac:
        machine = by_mac[node.mac_address]
        if node.connected and node.node_id != machine.ramdisk_id and machine.name not in connected:
            node_ids[machine.name] = node.node_id
    return node_ids


def _draft_workflow(
    chosen: PlannedMachine, *, workflow_id: str, node_id: str | None, wipe_level: str
) -> MachineWorkflow:
    machine = chosen.machine
    disks = [disk_choice.target_of(disk) for disk in chosen.disks]
    built_in = [] if machine.hardware is None else disk_choice.built_in(machine.hardware.disks.disks)
    leaves_no_disk_out = all(disk in chosen.disks or disk in chosen.erased_before for disk in built_in)
    target = Target(
        mac_address=machine.mac_address,
        ramdisk_id=machine.ramdisk_id,
        node_id=node_id or machine.name,
        has_node=node_id is not None,
        disks=[{"serial": disk.serial, "wwn": disk.wwn, "size_bytes": disk.size_bytes} for disk in disks],
        all_disks=bool(disks) and leaves_no_disk_out,
        # This wipe completes an erasure that earlier wipes of other disks began.
        completes=bool(chosen.erased_before),
        whole_drives=chosen.whole_drives,
        bmc=bmcs.target_of(machine) is not None,
        rented=bool(machine.tenant),
        wipe_level=chosen.wipe_level or wipe_level,
        boot_options={option.name: getattr(machine, option.name) for option in fields(BootOptions)},
        port_requests={name: asdict(request) for name, request in chosen.port_requests.items()},
    )
    return MachineWorkflow(
        workflow_id=workflow_id,
        name=machine.name,
        agent_id=chosen.agent_id,
        target=target,
        network_config=chosen.network_config,
    )


def _initial_data(terms: Terms, workflow: MachineWorkflow, *, held: Mapping[str, str]) -> Mapping[str, object]:
    return machine_workflows.new_data(
        replace(workflow.target, held=held),
        network_config=workflow.network_config,
        ramdisk_sha256=bytes.fromhex(terms.ramdisk_file["sha256"]),
        image_sha256=bytes.fromhex(terms.image_file["sha256"]) if terms.image_file else b"",
        stay=terms.stay,
    )


async def _create_held_commands(
    context: ServiceContext,
    transaction: Transaction,
    rollout: RolloutInsert,
    terms: Terms,
    choices_with_workflows: Sequence[tuple[PlannedMachine, MachineWorkflow]],
) -> dict[str, dict[str, str]]:
    """Create the commands that approvers must sign for all machines, as one batch. Return ids by machine and kind."""
    to_sign = [
        (workflow.name, kind, terms.destructive(kind, workflow, choice.machine))
        for choice, workflow in choices_with_workflows
        if not choice.skipped
        for kind in terms.kinds_to_sign(workflow)
    ]
    command_ids = await planned.hold(
        context,
        transaction,
        [command for *_, command in to_sign],
        batch_id=rollout.rollout_id,
        asked_by=rollout.created_by,
    )
    held: dict[str, dict[str, str]] = {}
    for (name, kind, _), command_id in zip(to_sign, command_ids, strict=True):
        held.setdefault(name, {})[kind] = command_id
    return held


async def _no_longer_eligible(
    queries: Queries, terms: Terms, workflows: Sequence[MachineWorkflow], *, planned_at_ms: int
) -> list[EndedNode]:
    """Return the outcome of each workflow whose machine has become ineligible since it was planned."""
    names = [workflow.name for workflow in workflows]
    present = {machine.name: machine for machine in await machines.named(queries, names=names)}
    in_use = {} if terms.interrupt else await occupants.in_use(queries, list(present.values()))
    name_conflicts = await _names_taken(queries, list(present.values()))
    node_ids = [workflow.target.node_id for workflow in workflows]
    hosts = await occupancy.of_nodes(queries, node_ids if terms.writing_kinds else ())
    spent = await _spent_command_ids(queries, workflows)
    ended = []
    for workflow in workflows:
        machine = present.get(workflow.name)
        state = WorkflowState.FAILED
        if workflow.superseded_by:
            state, reason, message = WorkflowState.CANCELLED, SUPERSEDED, workflow.superseded_by
        # `ramdisk_id` derives from the site and the MAC address: if it differs, the name now means another machine.
        elif machine is None or machine.ramdisk_id != workflow.target.ramdisk_id:
            state, reason, message = WorkflowState.CANCELLED, "machine-removed", REMOVED
        elif machine.unconfirmed:
            reason, message = tenants.UNCONFIRMED, tenants.why_unconfirmed()
        elif machine.hardware is None and terms.writing_kinds:
            reason, message = "not-inspected", f"run `better-compute machines inspect {workflow.name}` first"
        elif terms.image and (obstacle := tenants.obstacle(machine, tenant=terms.tenant)):
            reason, message = obstacle
        elif _has_outdated_disk_plan(machine, terms, planned_at_ms=planned_at_ms):
            reason, message = "hardware-changed", "it was inspected after this was planned: begin again"
        elif workflow.name in in_use:
            reason = IN_USE
            message = f"{in_use[workflow.name]}: {planning.fix_for_machine_in_use(terms.action, 'take it down')}"
        elif (host := hosts.get(workflow.target.node_id)) and host.is_hosting:
            reason = "has-instances"
            message = f"by now {host.describe()}: `better-compute capacity drain {workflow.target.node_id}`"
        elif refused := name_conflicts.get(workflow.name):
            reason, message = refused.reason, refused.message
        elif not spent.isdisjoint(workflow.target.held.values()):
            reason, message = "cancelled", "a command that approvers have signed was cancelled: begin again"
        else:
            continue
        ended.append(EndedNode(workflow_id=workflow.workflow_id, state=state, reason=reason, message=message))
    return ended


async def _spent_command_ids(queries: Queries, workflows: Sequence[MachineWorkflow]) -> set[str]:
    """Return the ids of the workflows' held commands that are no longer pending."""
    held_ids = [command_id for workflow in workflows for command_id in workflow.target.held.values()]
    return {
        command.command_id
        for command in await commands.states(queries, command_ids=held_ids)
        if command.state is not CommandState.PENDING
    }


def _has_outdated_disk_plan(machine: Machine, terms: Terms, *, planned_at_ms: int) -> bool:
    """Return whether a machine that is or becomes rented was inspected after its disks were chosen for writing."""
    # The plan has not checked a disk that was found later, and such a disk must not reach a tenant.
    involves_tenant = bool(terms.tenant or machine.tenant)
    return bool(terms.writing_kinds) and involves_tenant and (machine.inspected_at_ms or 0) > planned_at_ms


async def _names_taken(queries: Queries, present: Sequence[Machine]) -> dict[str, Refused]:
    """Return the refusal of each machine whose name a node on other hardware has taken."""
    same_named_nodes = await stored_nodes.existing(queries, node_ids=[candidate.name for candidate in present])
    taken = {node.node_id for node in same_named_nodes}
    refusals = {}
    for machine in (candidate for candidate in present if candidate.name in taken):
        inspections = {} if machine.hardware is None else {machine.name: machine.hardware}
        try:
            await occupants.check_names(queries, [machine], inspections=inspections)
        except Refused as refused:
            refusals[machine.name] = refused
    return refusals


def _matches(labels: Mapping[str, str], requirements: Sequence[Requirement]) -> bool:
    for requirement in requirements:
        key, values = requirement.key, requirement.values
        has_label = key in labels and (values is None or labels[key] in values)
        is_met = has_label != requirement.negated
        if not is_met:
            return False
    return True
