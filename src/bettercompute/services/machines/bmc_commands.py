"""The BMC commands that users request outside a workflow. Their results are recorded even if no client waits.

A machine's *site agent* runs these commands. Each is *watched* until its result has been *noted*, that is, stored in
the machine's row. A *rotation* changes the BMC's password. `cure` is the fix that a refusal suggests.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from bettercompute.capacity.occupancy import Occupancy, summarize
from bettercompute.delivery.commands import IN_FLIGHT, TERMINAL
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import BMC_CONSOLE_KIND, BMC_POWER_KIND, BMC_ROTATE_KIND, BMC_STATUS_KIND, MINUTE_MS
from bettercompute.protocol.limits import DEFAULT_NOT_AFTER_MS
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import occupancy
from bettercompute.services.commands import planned
from bettercompute.services.commands.cancel import cancel_commands
from bettercompute.services.commands.planned import PlannedCommand
from bettercompute.services.context import ServiceContext
from bettercompute.services.machines import agents, bmc_passwords, bmcs, lookup
from bettercompute.services.machines.lookup import refuse_each
from bettercompute.services.secrets import machines as machine_secrets
from bettercompute.services.secrets.references import STORED_SCHEME
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.store import bmcs as stored_bmcs
from bettercompute.store import commands, machines
from bettercompute.store.commands import Command
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.machines import Machine, MachineSummary

__all__ = ["Sent", "check_passwords_known", "console", "note_ended", "power", "rotate", "withdraw"]

_SUBJECTS: Final = {BMC_STATUS_KIND: "power state", BMC_POWER_KIND: "power switch", BMC_CONSOLE_KIND: "serial console"}
_ACTIONS: Final[Mapping[str, messages.site.PowerAction.ValueType]] = {
    "on": messages.site.POWER_ACTION_ON,
    "off": messages.site.POWER_ACTION_OFF,
    "soft-off": messages.site.POWER_ACTION_SOFT_OFF,
    "cycle": messages.site.POWER_ACTION_CYCLE,
}
# Commands expire quickly, so that an agent that reconnects a day later does not switch a machine off then.
_NOT_AFTER_MS: Final = 10 * MINUTE_MS
_PASSWORD_CHARACTERS_MAX: Final = 256
# The name of a secret tells whether a person knows the password. Approvers see it.
_GENERATED_PREFIX: Final = bmc_passwords.DERIVED
_CHOSEN_PREFIX: Final = "bmc-chosen."


@dataclass(frozen=True, slots=True, kw_only=True)
class Sent:
    """A command for a machine's site agent."""

    command_id: str
    batch_id: str
    approvals_required: int
    agent: str
    agent_connected: bool
    gives_up_after_ms: int
    affects: str = ""
    """The customers whom the command interrupts."""


async def power(
    context: ServiceContext,
    transaction: Transaction,
    name: str,
    *,
    action: str,
    accept_certificate: bool,
    interrupt: bool,
    asked_by: str,
    secrets: SecretStore | None = None,
) -> Sent:
    """Read or switch a machine's power. `action` is `status`, `on`, `off`, `soft-off` or `cycle`."""
    machine = await _prepare_bmc_login(context, transaction, name, secrets)
    affected = {}
    if action not in {"status", "on"}:  # the other actions cut the power
        affected = await occupancy.of_machines(transaction, [machine])
        await _check_may_go_down(transaction, machine, affected[machine.name], interrupt=interrupt)
    if action in {"on", "cycle"}:
        if machine.tenant and machine.port_at_boot and not interrupt:
            problem = f"its switch port may be in the boot network, where the system of {machine.tenant} would start"
            fix = "`better-compute machines inspect NAME --interrupt` returns the port, or add --interrupt"
            refuse_each("in-use", {machine.name: problem}, cure=fix)
        # A system that boots may write to the disks, so the records of earlier wipes no longer hold.
        await bmcs.forget_erasures(transaction, machine)
    target = _target(machine)
    if accept_certificate:
        target.ClearField("certificate_sha256")  # without a pinned certificate, the agent takes the one that it sees
    kind = BMC_STATUS_KIND if action == "status" else BMC_POWER_KIND
    payload: messages.ProtoMessage = (
        messages.site.BmcStatusPayload(bmc=target)
        if action == "status"
        else messages.site.BmcPowerPayload(bmc=target, action=_ACTIONS[action])
    )
    sent = await _send(
        context, transaction, machine, kind, payload, asked_by=asked_by, accepts_certificate=accept_certificate
    )
    details = {"action": action, "accept_certificate": accept_certificate, "command_id": sent.command_id}
    await context.record(transaction, actor=asked_by, action="machine.power", target=f"machine/{name}", details=details)
    return replace(sent, affects=summarize(affected))


async def console(
    context: ServiceContext, transaction: Transaction, name: str, *, asked_by: str, secrets: SecretStore | None = None
) -> Sent:
    """Begin a command whose live output is the machine's serial console."""
    machine = await _prepare_bmc_login(context, transaction, name, secrets)
    payload = messages.site.BmcConsolePayload(bmc=_target(machine))
    sent = await _send(context, transaction, machine, BMC_CONSOLE_KIND, payload, asked_by=asked_by)
    await _record(context, transaction, "machine.console", name, sent, asked_by=asked_by)
    return sent


async def rotate(
    context: ServiceContext,
    transaction: Transaction,
    name: str,
    *,
    secrets: SecretStore | None,
    asked_by: str,
    password: str | None = None,
    factory_password: bool = False,
) -> Sent:
    """Store a new BMC password, and send the command that sets it.

    An unfinished rotation is resumed instead, so a machine never has more than two possible passwords.
    """
    if password is not None and not (0 < len(password) <= _PASSWORD_CHARACTERS_MAX and password.isprintable()):
        raise refuse(
            Reason.BAD_REQUEST,
            f"the password must be one line of 1 to {_PASSWORD_CHARACTERS_MAX} printable characters: correct it",
        )
    machine = await _locked(transaction, name)
    _target(machine)  # refuses a machine whose BMC is not configured
    if secrets is None:
        raise refuse(Reason.CONFLICT, "this api process stores no secrets: ask another")
    if not machine.bmc_password_ref.startswith(STORED_SCHEME):
        raise refuse(Reason.CONFLICT, f"the BMC password of {name} is in Vault, which is only read: change it there")
    await lookup.check_idle(transaction, [name])  # the commands of a workflow may be signed already
    watched = await _watched_commands(transaction, [name])
    _refuse_rotating([(name, command) for _, command in watched if command.kind == BMC_ROTATE_KIND])
    has_unfinished_rotation = bool(machine.bmc_next_password_ref)
    if password and has_unfinished_rotation:
        problem = "its BMC may have the password of a rotation that was cut short"
        refuse_each("rotation-open", {name: problem}, cure="first finish it with `better-compute machines rotate NAME`")
    await bmc_passwords.check_found(transaction, machine)  # after a database restore, the password may be unknown
    reference = machine.bmc_next_password_ref or await machine_secrets.put(
        transaction,
        secrets,
        name=(_CHOSEN_PREFIX if password else _GENERATED_PREFIX) + context.world.ids.uuid7(),
        value=password.encode() if password else await bmc_passwords.derive_next(transaction, secrets, name=name),
    )
    await stored_bmcs.set_passwords(
        transaction, name=name, password_ref=machine.bmc_password_ref, next_password_ref=reference
    )
    target = _target(replace(machine, bmc_next_password_ref=reference, bmc_next_password_refused=False))
    payload = messages.site.BmcRotatePayload(bmc=target, factory_password=factory_password)
    sent = await _send(context, transaction, machine, BMC_ROTATE_KIND, payload, asked_by=asked_by)
    await _record(context, transaction, "machine.rotate", name, sent, asked_by=asked_by)
    return sent


def check_passwords_known(found: Sequence[MachineSummary], *, cure: str) -> None:
    """Refuse to delete a password that a rotation has generated, because there is no other copy of it."""
    generated = machine_secrets.reference(_GENERATED_PREFIX)
    problems = {
        machine.name: "nobody knows the rotated password of its BMC, and the only copy would be deleted"
        for machine in found
        if machine.bmc_password_ref.startswith(generated) or machine.bmc_next_password_ref.startswith(generated)
    }
    refuse_each("password-unknown", problems, cure=cure)


async def note_ended(transaction: Transaction, names: Sequence[str]) -> None:
    """Store the results of these machines' finished commands. The caller holds `machines.lock`."""
    watched = await stored_bmcs.watched(transaction, names=names)
    found = await _commands(transaction, watched)
    ended = [watch for watch in watched if watch.command_id not in found or found[watch.command_id].state in TERMINAL]
    for watch in ended:
        if command := found.get(watch.command_id):
            await bmcs.note(transaction, watch.machine, command, accepts_certificate=watch.accepts_certificate)
    if ended:
        await stored_bmcs.unwatch(transaction, command_ids=[watch.command_id for watch in ended])


async def withdraw(context: ServiceContext, transaction: Transaction, names: Sequence[str], *, asked_by: str) -> None:
    """Cancel the commands for machines whose BMC is changed or removed. Refuses while a password is being set."""
    waiting = await _watched_commands(transaction, names)
    _refuse_rotating(
        [
            (name, command)
            for name, command in waiting
            if command.kind == BMC_ROTATE_KIND and command.state in IN_FLIGHT and not command.overdue
        ]
    )
    if command_ids := [command.command_id for _, command in waiting]:
        why = "the machine was changed or removed"
        await cancel_commands(context, transaction, command_ids, asked_by=asked_by, why=why)
        await stored_bmcs.unwatch(transaction, command_ids=command_ids)


async def _locked(transaction: Transaction, name: str) -> Machine:
    await machines.lock(transaction)
    await note_ended(transaction, [name])  # the controller may be a moment behind the client
    return await lookup.find(transaction, name)


async def _prepare_bmc_login(
    context: ServiceContext, transaction: Transaction, name: str, secrets: SecretStore | None
) -> Machine:
    """Lock and return a machine. After a database restore, also prepare the next password to try on its BMC."""
    machine = await _locked(transaction, name)
    await bmc_passwords.check_pause(transaction, machine)  # another failed login so soon could lock the BMC's account
    await bmc_passwords.offer_candidates(context, transaction, secrets, [machine])
    return await lookup.find(transaction, name)  # again, to include that password


async def _commands(queries: Queries, watched: Sequence[stored_bmcs.Watched]) -> dict[str, Command]:
    found = await commands.get_many(queries, command_ids=[watch.command_id for watch in watched]) if watched else []
    return {command.command_id: command for command in found}


async def _watched_commands(queries: Queries, names: Sequence[str]) -> list[tuple[str, Command]]:
    """Return the commands whose results are not noted, each with its machine's name."""
    watched = await stored_bmcs.watched(queries, names=names)
    found = await _commands(queries, watched)
    return [(watch.machine, found[watch.command_id]) for watch in watched if watch.command_id in found]


def _refuse_rotating(rotations: Sequence[tuple[str, Command]]) -> None:
    refuse_each(
        "busy",
        {name: f"the command {command.command_id} is changing its BMC password" for name, command in rotations},
        cure="wait for its end; `better-compute commands why ID` says what it waits for",
    )


def _target(machine: Machine) -> messages.site.BmcTarget:
    target = bmcs.target_of(machine)
    if target is None:
        parts = {
            "--bmc": bmcs.address_of(machine.bmc),
            "--bmc-user": machine.bmc_user,
            "--bmc-password-file": machine.bmc_password_ref,
        }
        missing = " and ".join(option for option, value in parts.items() if not value)
        problem = "it needs the address, the user and the password of its BMC"
        refuse_each("no-bmc", {machine.name: problem}, cure=f"run `better-compute machines add NAME` with {missing}")
    assert target is not None, "a machine without one was refused"
    return target


async def _check_may_go_down(queries: Queries, machine: Machine, found: Occupancy, *, interrupt: bool) -> None:
    """Refuse to switch off a machine that is in a workflow or, without `interrupt`, one that is in use."""
    name = machine.name
    if await stored_bmcs.is_in_workflow(queries, name=name):
        await lookup.check_idle(queries, [name])
    # A known tenant does not block the command, and is only listed in the result: providers use the BMC to restart or
    # suspend rented machines.
    # `unconfirmed`: a restored database may have forgotten the machine's customers.
    problems = [found.describe()] if found.is_hosting or found.unconfirmed else []
    if machine.agent_id in found.node_ids:
        problems.append(f"it runs its own site agent {machine.agent_id}, so nothing could switch it on again")
    if problems and not interrupt:
        refuse_each("in-use", {name: "; ".join(problems)}, cure="add --interrupt to switch it all the same")


async def _send(
    context: ServiceContext,
    transaction: Transaction,
    machine: Machine,
    kind: str,
    payload: messages.ProtoMessage,
    *,
    asked_by: str,
    accepts_certificate: bool = False,
) -> Sent:
    known_agents = await machines.agents(transaction)
    agent = agents.agent_of(machine, known_agents)
    if agent is None:
        refuse_each("no-agent", {machine.name: agents.why_none(machine, known_agents)})
    assert agent is not None, "a machine without one was refused"
    approvals_required = await planned.approvals_required(transaction, [kind])
    not_after_in_ms = DEFAULT_NOT_AFTER_MS if approvals_required else _NOT_AFTER_MS  # approvers need more time
    wanted = PlannedCommand(node_id=agent.node_id, kind=kind, payload=payload)
    purpose = f"{_SUBJECTS.get(kind, 'BMC password')} of machine {machine.name}"
    command_id = await planned.send(
        context, transaction, wanted, asked_by=asked_by, not_after_in_ms=not_after_in_ms, purpose=purpose
    )
    await stored_bmcs.watch(
        transaction,
        stored_bmcs.Watched(command_id=command_id, machine=machine.name, accepts_certificate=accepts_certificate),
    )
    [command] = await commands.get_many(transaction, command_ids=[command_id])
    return Sent(
        command_id=command_id,
        batch_id=command.batch_id or "",
        approvals_required=approvals_required,
        agent=agent.node_id,
        agent_connected=agent.connected,
        gives_up_after_ms=not_after_in_ms + command.timeout_ms,
    )


async def _record(
    context: ServiceContext, transaction: Transaction, action: str, name: str, sent: Sent, *, asked_by: str
) -> None:
    details = {"command_id": sent.command_id}
    await context.record(transaction, actor=asked_by, action=action, target=f"machine/{name}", details=details)
