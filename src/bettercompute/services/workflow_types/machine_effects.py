"""Carry out what `metal.steps` has decided for one machine, in the transaction that stores the step.

A workflow boots a physical machine into a ramdisk, to inspect, check, wipe or deploy it. An *effect* is one action of a
step, such as sending a command. The *terms* are the settings that all machines of the rollout share. A *held* command
was created in advance for approvers to sign, and is released at its step. A *tenant* is the customer who rents the
machine. To *write off* a tenant's disk is to record that it is gone without having been erased.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, assert_never

from google.protobuf.message import DecodeError

from bettercompute.errors import Refused
from bettercompute.metal import bmc_steps, port_steps
from bettercompute.metal.leases import LEASED_STEPS
from bettercompute.metal.step_types import Effect, End, GoTo, Progress, Step
from bettercompute.pki import attestation, certificates
from bettercompute.pki.identity import ROLE_NODE
from bettercompute.protocol import messages
from bettercompute.protocol.capabilities import WIPE_WHOLE_DRIVES
from bettercompute.protocol.kinds import (
    BMC_CONSOLE_KIND,
    BMC_POWER_KIND,
    BMC_STATUS_KIND,
    CLEAN_UP_KIND,
    HOUR_MS,
    IMAGE_KIND,
    MINUTE_MS,
    PREPARE_KIND,
    WIPE_KIND,
)
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.rollouts.workflows import SENT_WITHIN_MS, WorkflowState
from bettercompute.services import nodes
from bettercompute.services.attestors import provisioned
from bettercompute.services.commands import planned
from bettercompute.services.commands.planned import PlannedCommand
from bettercompute.services.context import ServiceContext
from bettercompute.services.machines import bmcs, occupants, rentals, write_offs
from bettercompute.services.machines.erasures import read as read_erasure
from bettercompute.services.machines.requests import ERASING
from bettercompute.services.workflow_types.machine_commands import REBOOT_KIND, Terms, for_bmc
from bettercompute.services.workflow_types.work import ACTOR, cancel_commands
from bettercompute.store import approvers, commands, erasures, machine_workflows, machines, tenant_disks, tokens
from bettercompute.store import certificates as stored_certificates
from bettercompute.store import nodes as stored_nodes
from bettercompute.store.database import Transaction
from bettercompute.store.machine_workflows import RunningMachine
from bettercompute.store.machines import Machine, MachineState
from bettercompute.store.rollouts import StoredRollout

__all__ = ["Effects", "Outcome", "booted_by"]

# A ramdisk announces the capability `boot.<id of the workflow that booted it>`.
_BOOT_CAPABILITY: Final = "boot."
# A ramdisk that restarts before it has taken its command is back within this time.
_WRITE_SENT_WITHIN_MS: Final = 20 * MINUTE_MS
# An agent takes the commands for many BMCs in turn.
_BMC_SENT_WITHIN_MS: Final = 5 * MINUTE_MS
# Longer than the step `start`, so that a system can still join once a person has fixed its boot order or its cable.
_CREDENTIAL_MS: Final = 7 * 24 * HOUR_MS
_SHA256_BYTES: Final = 32
# Long enough for a slow BMC to log in. Only a console that prints nothing uses the whole timeout.
_CONSOLE_OPEN_MS: Final = 3 * MINUTE_MS


def booted_by(machine: RunningMachine) -> str:
    """Return the workflow that has booted the machine's ramdisk."""
    names = (name for name in machine.capabilities or () if name.startswith(_BOOT_CAPABILITY))
    return next(names, "").removeprefix(_BOOT_CAPABILITY)


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """What is to be stored with a step."""

    decision: GoTo | End
    """The decision, or a failure if its command or token could not be created."""
    command_id: str | None
    data: dict[str, Any]
    remark: str


@dataclass(slots=True)
class Effects:
    """The effects of one step of one machine, and what they leave to be stored with it."""

    context: ServiceContext
    transaction: Transaction
    rollout: StoredRollout
    terms: Terms
    running: RunningMachine
    found: messages.NodeInventory | None
    """The inventory of the workflow's ramdisk, in the step `boot`."""
    command_id: str | None = field(init=False)
    progress: Progress = field(init=False)
    """The machine's progress after the decision."""
    data: dict[str, Any] = field(init=False, default_factory=dict)
    """The ids of the console command and the join token, if this step has made them."""
    remark: str = field(init=False, default="")
    """A warning for the operator about a workflow that has succeeded."""

    def __post_init__(self) -> None:
        self.command_id = self.running.command_id

    async def carry_out(self, decision: GoTo | End) -> Outcome:
        """Carry out the effects in their order. A workflow that ends also cancels its remaining commands."""
        before = self.running.progress
        self.progress = decision.progress if isinstance(decision, GoTo) else before
        try:
            for effect in decision.effects:
                await self._apply(effect)
        except Refused as refused:  # for example, the ramdisk was forgotten. The other machines go on.
            decision = await self._fail(decision, refused)
        # Record whether the switch port may now be in the boot network. The step `OFF` only switches the machine off.
        port_move_advanced = self.progress.port_step not in {before.port_step, port_steps.OFF}
        if port_move_advanced and not self.running.removed:
            at_boot = port_steps.may_be_at_boot(self.progress)
            await machines.set_port_at_boot(self.transaction, name=self.running.workflow.name, at_boot=at_boot)
        if before.step is Step.CONSOLE and self.running.console_id:  # the console test is over, so close the console
            await self._cancel([self.running.console_id])
        if isinstance(decision, End):
            await self._record_check(decision)
            await self._cancel([*self._cancellable_command_ids(), *self.running.workflow.target.held.values()])
            if self.running.progress.override:  # the BMC may still have a boot override
                await self._apply(Effect.CLEAN_UP)
        return Outcome(decision=decision, command_id=self.command_id, data=self.data, remark=self.remark)

    async def _fail(self, decision: GoTo | End, refused: Refused) -> End:
        """Return the failure that replaces a decision whose effect was refused. Mark a half-done machine as failed."""
        # Exposed: the switch port of a tenant's machine may still be in the boot network.
        is_exposed = self.running.rented and port_steps.may_be_at_boot(self.progress)
        # Unfinished: the machine was still booting or running the ramdisk, or its deployment left it exposed.
        is_unfinished = self.running.progress.step in LEASED_STEPS or (is_exposed and bool(self.terms.image))
        # `written`: a disk may have been changed.
        if isinstance(decision, GoTo) and self.progress.written and is_unfinished:
            await self._apply(Effect.MARK_FAILED)
        message = f"{refused.message}; {port_steps.EXPOSED}" if is_exposed else refused.message
        return End(WorkflowState.FAILED, "refused", message)

    async def _apply(self, effect: Effect) -> None:
        workflow = self.running.workflow
        match effect:
            case Effect.CANCEL_COMMAND:
                await self._cancel(self._cancellable_command_ids())
            case Effect.REBOOT_NODE:
                await self._send_or_release(REBOOT_KIND, within_ms=SENT_WITHIN_MS)
            case Effect.CYCLE_POWER:
                await self._send_or_release(BMC_POWER_KIND, within_ms=_BMC_SENT_WITHIN_MS)
            case Effect.MOVE_PORT:
                await self._send_or_release(self.progress.port_step, within_ms=_BMC_SENT_WITHIN_MS)
            case Effect.CLEAN_UP:
                await self._ask_bmc(CLEAN_UP_KIND, within_ms=HOUR_MS)
            case Effect.READ_POWER:
                await self._ask_bmc(BMC_STATUS_KIND, within_ms=_BMC_SENT_WITHIN_MS)
            case Effect.NOTE_BMC:
                await self._store_bmc_result()
            case Effect.HAND_OVER | Effect.FREE:
                await self._set_tenant(self.terms.tenant)
            case Effect.REVOKE_NODE:
                await self._revoke_node()
            case Effect.WIPE:
                await self._wipe()
            case Effect.WRITE:
                await self._send_or_release(IMAGE_KIND, within_ms=_WRITE_SENT_WITHIN_MS)
            case Effect.RESTART_RAMDISK | Effect.LEAVE_RAMDISK | Effect.POWER_OFF:
                await self._leave_ramdisk(effect)
            case Effect.ACCEPT_HARDWARE:
                await self._accept_hardware()
            case Effect.RECORD_ERASURE:
                await self._record_erasure()
            case Effect.ADMIT_SYSTEM:
                await self._admit_system()
            case Effect.MARK_WIPED:
                await machine_workflows.revoke_credentials(self.transaction, name=workflow.name, revoked_by=ACTOR)
                await self._set_state(MachineState.WIPED)
            case Effect.MARK_FAILED:
                await self._set_state(MachineState.FAILED)
            case Effect.FORGET_NODE:
                await self._forget_old_nodes()
            case Effect.TRY_CONSOLE:
                await self._open_console()
                await self._send(self.terms.check(workflow, print_mark=True), within_ms=_WRITE_SENT_WITHIN_MS)
            case Effect.CHECK:
                await self._send(self.terms.check(workflow), within_ms=_WRITE_SENT_WITHIN_MS)
            case _:
                assert_never(effect)

    async def _wipe(self) -> None:
        """Send the wipe. A wipe of all disks that is not part of a deployment first ends the rental."""
        workflow = self.running.workflow
        if WIPE_WHOLE_DRIVES not in (self.running.capabilities or ()):
            # This ramdisk cannot erase whole NVMe drives, so refuse if the plan needs that.
            write_offs.check_reached(workflow.target.whole_drives, namespaces=())
        if self.running.rented and not self.terms.image and workflow.target.all_disks:
            await rentals.end(self.context, self.transaction, workflow.name)
        await self._send_or_release(WIPE_KIND, within_ms=_WRITE_SENT_WITHIN_MS)

    async def _leave_ramdisk(self, effect: Effect) -> None:
        """Send the command that restarts the machine or powers it off."""
        workflow, progress = self.running.workflow, self.running.progress
        into_image = effect is Effect.LEAVE_RAMDISK and progress.written
        leave = self.terms.leave(
            workflow, booted_by=booted_by(self.running), into_image=into_image, off=effect is Effect.POWER_OFF
        )
        await self._send(leave, within_ms=SENT_WITHIN_MS if effect is Effect.RESTART_RAMDISK else HOUR_MS)

    def _cancellable_command_ids(self) -> list[str]:
        """Return the last command's id, unless machines share it (prepare) or it may outlive the workflow."""
        must_continue = self.running.command_kind in {PREPARE_KIND, CLEAN_UP_KIND}
        return [] if must_continue or self.running.command_id is None else [self.running.command_id]

    async def _cancel(self, command_ids: Sequence[str]) -> None:
        why = f"the {self.terms.action} of machine {self.running.workflow.name} no longer needs it"
        await cancel_commands(self.context, self.transaction, sorted(set(command_ids)), asked_by=ACTOR, why=why)

    async def _send_or_release(self, kind: str, *, within_ms: int) -> None:
        """Release the held command of this kind, or create and send one if none is held."""
        workflow = self.running.workflow
        if (held_id := workflow.target.held.get(kind)) is not None:
            await approvers.release_step(self.transaction, batch_id=self.rollout.rollout_id, command_ids=[held_id])
            self.command_id = held_id
            return
        # `running.workflow` lacks the network configuration, which the command that writes the image needs.
        [full_workflow] = (await machine_workflows.get(self.transaction, workflow_ids=[workflow.workflow_id])).values()
        await self._send(self.terms.destructive(kind, full_workflow, await self._machine()), within_ms=within_ms)

    async def _send(self, command: PlannedCommand, *, within_ms: int) -> None:
        self.command_id = await planned.send(
            self.context,
            self.transaction,
            command,
            asked_by=self.rollout.created_by,
            not_after_in_ms=within_ms,
            purpose=f"{self.terms.action} of machine {self.running.workflow.name}",
            is_step=True,
        )

    async def _ask_bmc(self, kind: str, *, within_ms: int) -> None:
        """Send a command to the BMC. The workflow continues if that fails, as when its agent was forgotten."""
        with contextlib.suppress(Refused):
            command = for_bmc(kind, self.running.workflow, await self._machine(), record=self.terms.record)
            await self._send(command, within_ms=within_ms)

    async def _open_console(self) -> None:
        """Open the BMC's console. If that fails, the console counts as untested, and the check continues."""
        self.data["console_id"] = None
        with contextlib.suppress(Refused):
            console = for_bmc(BMC_CONSOLE_KIND, self.running.workflow, await self._machine())
            await self._send(replace(console, timeout_ms=_CONSOLE_OPEN_MS), within_ms=_BMC_SENT_WITHIN_MS)
            self.data["console_id"] = self.command_id

    async def _record_check(self, end: End) -> None:
        if end.checks and not self.running.removed:
            check = machines.LastCheck(
                rollout_id=self.rollout.rollout_id,
                at_ms=self.rollout.now_ms,
                checks=end.checks,
                burn_in_ms=self.terms.burn_in_ms,
            )
            await machines.set_check(self.transaction, name=self.running.workflow.name, check=check)

    async def _store_bmc_result(self) -> None:
        command = await commands.get(self.transaction, command_id=self.command_id or "")
        if command is not None and command.kind in {BMC_POWER_KIND, BMC_STATUS_KIND, CLEAN_UP_KIND}:
            await bmcs.note(self.transaction, self.running.workflow.name, command)

    async def _set_tenant(self, tenant: str) -> None:
        """Hand the machine over to `tenant`, or take it back if that is empty."""
        machine = await self._machine()
        if machine.tenant == tenant:
            return
        # The machine is taken back from its tenant. Disks that were not erased need no further confirmation: the
        # operator had to name them for the plan, and a newer inspection would have voided that plan.
        if not tenant:
            unerased = write_offs.left_out(machine, write_offs.erased_of(machine))
            await tenant_disks.add(self.transaction, unerased, machine=machine.name, tenant=machine.tenant)
            await write_offs.write_off_rest(self.context, self.transaction, machine, actor=self.rollout.created_by)
        await machines.set_tenant(self.transaction, name=machine.name, tenant=tenant)
        await rentals.end(self.context, self.transaction, machine.name)
        await self.context.record(
            self.transaction,
            actor=self.rollout.created_by,
            action="machine.hand-over" if tenant else "machine.take-back",
            target=f"machine/{machine.name}",
            details={"tenant": tenant or machine.tenant, "rollout_id": self.rollout.rollout_id},
        )

    async def _machine(self) -> Machine:
        machine = await machines.get(self.transaction, name=self.running.workflow.name)
        if machine is None:
            raise refuse(Reason.NOT_FOUND, "the machine was removed")
        return machine

    async def _set_state(self, state: MachineState, *, image: str = "") -> None:
        if not self.running.removed:  # another machine may have its name by now
            workflow = self.running.workflow
            disks = workflow.target.disks if image else ()
            await machines.set_state(self.transaction, name=workflow.name, state=state, image=image, image_disks=disks)

    async def _accept_hardware(self) -> None:
        """Store the ramdisk's inventory as the machine's inspection."""
        assert self.found is not None, "the step has compared it"
        machine = await self._machine()
        await write_offs.remember(self.transaction, machine)  # a tenant's disks, before their inspection is replaced
        await machines.set_hardware(self.transaction, name=machine.name, hardware=self.found)
        running = self.running
        # If the machine was off, and its ramdisk connected only after the power command had finished, that command has
        # caused the boot. This proves that the BMC belongs to the machine.
        booted_from_power_off = bmc_steps.has_rested(running.progress)
        was_switched_on = booted_from_power_off and running.command_kind == BMC_POWER_KIND
        if was_switched_on and not running.system_predates_command:
            for command in await commands.get_many(self.transaction, command_ids=[running.command_id or ""]):
                await bmcs.note_boot(self.transaction, machine.name, command)
        if machine.state is MachineState.NEW:
            await self._set_state(MachineState.INSPECTED)

    async def _signed_result(self) -> commands.SignedBody:
        assert self.running.command_id is not None, "the step has verified its result"
        signed = await commands.signed_body(self.transaction, command_id=self.running.command_id)
        assert signed is not None, "the step has verified its result"
        return signed

    async def _record_erasure(self) -> None:
        """Store the ramdisk's signed result of the wipe, with the certificate whose key has signed it."""
        signed = await self._signed_result()
        command_id = self.running.command_id or ""
        command = await commands.get(self.transaction, command_id=command_id)
        assert command is not None, "the step has verified its result"
        signature = messages.Signature.FromString(signed.update_signature or b"")
        update = messages.CommandUpdate(
            command_id=command_id,
            state=messages.COMMAND_STATE_SUCCEEDED,
            result=signed.result or b"",
            signature=signature,
        )
        signing_certificates = (
            certificates.chain_from_pem(certificate.chain)[0]
            for certificate in await stored_certificates.of_node(self.transaction, node_id=signed.node_id)
            if signature.kid in map(certificates.spki_sha256, attestation.public_keys([certificate.chain]))
        )
        erasure = erasures.Erasure(
            command_id=command_id,
            machine=self.running.workflow.name,
            ramdisk_id=signed.node_id,
            asked_by=self.rollout.created_by,
            started_at_ms=command.started_at_ms or self.running.progress.since_ms,
            ended_at_ms=command.finished_at_ms or self.rollout.now_ms,
            signed_update=update.SerializeToString(),
            certificate=next(signing_certificates, b""),
            tenant=(await self._machine()).tenant,
        )
        await erasures.add(self.transaction, erasure)
        if (self.running.workflow.target.wipe_level or self.terms.wipe_level) in ERASING:
            await self._count_as_erased(read_erasure(erasure).result.namespaces)

    async def _count_as_erased(self, namespaces: Sequence[messages.Disk]) -> None:
        """Store which of the machine's disks are erased now: those of this wipe, and of earlier wipes that count."""
        machine = await self._machine()
        target = self.running.workflow.target
        wiped = await write_offs.note_wipe(self.transaction, machine, target, namespaces=namespaces)
        has_no_system = machine.state is MachineState.WIPED
        # Earlier wipes still count only if no installed system can have run since then and written to the disks.
        booted_from_power_off = bmc_steps.has_rested(self.running.progress)
        earlier = machine.erased_disks if has_no_system or booted_from_power_off else ()
        erased = [*(disk for disk in earlier if disk not in wiped), *wiped]
        # Without a BMC, a machine restarts into what is left of its system, which may write to the erased disks.
        stays_erased = has_no_system or target.all_disks or target.bmc
        await machines.set_erased(self.transaction, name=machine.name, disks=erased if stays_erased else ())
        await tenant_disks.erased(self.transaction, [messages.Disk(**disk) for disk in erased], machine=machine.name)

    async def _admit_system(self) -> None:
        """Mark the machine as deployed, let its new system join if it runs bcd, and begin the rental if any."""
        machine = await self._machine()
        if self.terms.with_bcd:
            await self._create_join_token(machine)
        else:
            await machine_workflows.revoke_credentials(self.transaction, name=machine.name, revoked_by=ACTOR)
        await self._set_state(MachineState.DEPLOYED, image=self.terms.image)
        if self.terms.tenant:
            await rentals.begin(self.context, self.transaction, machine, tenant=self.terms.tenant)

    async def _create_join_token(self, machine: Machine) -> None:
        """Let the written system join once, under the machine's name and from its hardware."""
        try:
            signed = await self._signed_result()
            digest = messages.DeployImageResult.FromString(signed.result or b"").credential_sha256
        except DecodeError:
            digest = b""
        # The ramdisk draws the token's secret and reports only its digest, which no earlier token may have.
        if len(digest) != _SHA256_BYTES or await machine_workflows.is_credential(self.transaction, digest):
            raise refuse(Reason.BAD_REQUEST, "the ramdisk has drawn no new credential: build the ramdisk again")
        assert machine.hardware is not None, "only an inspected machine is written"
        system = machine.hardware.system
        claims = {"dmi_uuid": system.uuid, "serial": system.serial, "mac_addresses": [machine.mac_address]}
        token = tokens.NewToken(
            token_id=self.context.world.ids.uuid7(),
            secret_sha256=digest,
            site=machine.site,
            role=ROLE_NODE,
            created_by=self.rollout.created_by,
            lifetime_ms=_CREDENTIAL_MS,
            node_id=machine.name,
            attestor=provisioned.NAME,
            machine={name: value for name, value in claims.items() if value},
            # Our labels would bring a tenant the scripts and specs that are meant for our nodes.
            labels={} if self.terms.tenant else machine.labels,
            tenant_controlled=bool(self.terms.tenant),
        )
        await machine_workflows.revoke_credentials(self.transaction, name=machine.name, revoked_by=ACTOR)
        await tokens.create(self.transaction, token)
        await self.context.record(
            self.transaction,
            actor=self.rollout.created_by,
            action="token.create",
            target=f"token/{token.token_id}",
            why=f"deployment of machine {machine.name}",
        )
        self.data["token_id"] = token.token_id

    async def _revoke_node(self) -> None:
        node_id = self._old_node_id()
        if node_id and await stored_nodes.lock_session(self.transaction, node_id=node_id):
            reason = f"the system of machine {self.running.workflow.name} was overwritten"
            await nodes.revoke_in(
                self.context, self.transaction, node_id=node_id, revoked_by=self.rollout.created_by, reason=reason
            )

    def _old_node_id(self) -> str:
        """Return the machine's old node, if any. A tenant may have kept a credential, and used it after planning."""
        target = self.running.workflow.target
        return target.node_id if target.has_node or target.rented else ""

    async def _forget_old_nodes(self) -> None:
        """Forget the node that the plan has found, and the one whose name a tenant's system takes. They may differ."""
        node_ids = {self._old_node_id()} - {""}
        if self.terms.tenant and await occupants.named_node(self.transaction, await self._machine()) is not None:
            node_ids.add(self.running.workflow.name)
        for node_id in sorted(node_ids):
            await self._forget_node(node_id)

    async def _forget_node(self, node_id: str) -> None:
        name = self.running.workflow.name
        tenant = self.terms.tenant
        try:
            await nodes.forget_in(
                self.context,
                self.transaction,
                node_id=node_id,
                forgotten_by=self.rollout.created_by,
                reason=f"machine {name} went to {tenant}" if tenant else f"all disks of machine {name} were wiped",
                wiped=True,
            )
        except Refused as refused:
            if refused.reason != Reason.NOT_FOUND:
                self.remark = f"its old node was not forgotten: {refused.message}"
