"""Check a request to inspect, deploy or wipe, and choose its machines and their disks.

All that can be known in advance is refused here, for all machines, before the first of them goes down.

Machines are chosen by `request.names`, or by a selector if that is None. A machine that is in use, or *unconfirmed*
since a database restore, is refused if it was named, and skipped if it was selected. `request.interrupt` includes
machines that are in use.
A *site agent* is the daemon that boots machines over the network, and a *tenant* is a customer who rents a machine.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from bettercompute.capacity.occupancy import Occupancy
from bettercompute.errors import Refused
from bettercompute.metal import disk_choice, network_config
from bettercompute.metal.disk_choice import DiskRefused
from bettercompute.metal.network_config import Template
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, Status, refuse
from bettercompute.services import occupancy, owners
from bettercompute.services.context import ServiceContext
from bettercompute.services.machines import bmc_passwords, checking, lookup, port_profiles, tenants
from bettercompute.services.machines.agents import agent_of, why_none
from bettercompute.services.machines.lookup import MACHINES_MAX, refuse_each
from bettercompute.services.machines.occupants import check_names
from bettercompute.services.machines.requests import (
    IN_USE,
    RAMDISK_IMAGE,
    Action,
    MachineRequest,
    PlannedMachine,
    Start,
    WipeLevel,
)
from bettercompute.store import images, pool_disks
from bettercompute.store import machines as stored_machines
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.images import Image
from bettercompute.store.machines import Machine
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import shown
from bettercompute.vms import entries
from bettercompute.vms.images import image_copies

__all__ = ["plan"]

_READ_ONLY_ACTIONS = frozenset({Action.INSPECT, Action.CHECK})


async def plan(context: ServiceContext, transaction: Transaction, request: MachineRequest) -> list[PlannedMachine]:
    """Return what the request means for each of its machines, by name. Raises `Refused`.

    The machines and the images stay as they are until the transaction ends.
    """
    _check_options(request)
    template = network_config.parse(request.network_config)
    if context.signing is None:
        raise _conflict(
            "signing-off",
            "this installation does not sign commands, and machines take only signed ones: set `command_signing = "
            "true` in [pki] of the configuration of every api and worker process, and restart them",
        )
    await owners.admit(transaction, request.tenant)
    found = await _choose_machines(transaction, request)
    confirmed = [machine for machine in found if not machine.unconfirmed]
    are_named = request.names is not None
    if are_named or not confirmed:  # a selector only skips unconfirmed machines, unless that leaves none
        tenants.check_confirmed(machine.name for machine in found if machine.unconfirmed)
    await _lock_ramdisk_image(transaction)
    # `like` names the machine that a check compares with. Refuse now if it is unknown or not inspected.
    await checking.read_reference_parts(transaction, request.like)
    image = await _lock_deployable_image(transaction, request) if request.action is Action.DEPLOY else None
    occupancies = await occupancy.of_machines(transaction, found)
    in_use_reasons = {name: usage.describe() for name, usage in occupancies.items() if usage.is_in_use}
    skipped = {} if request.interrupt else in_use_reasons
    machines = [machine for machine in confirmed if machine.name not in skipped]
    if request.action is Action.DEPLOY:
        # Check this before refusing with `in-use`, because that refusal suggests --interrupt, which would not help
        # here.
        tenants.check_machines(confirmed if are_named else machines, tenant=request.tenant)
    if are_named:
        await _refuse_in_use(transaction, request.action, skipped)
    await _check_machines(transaction, request, machines, occupancies)
    await bmc_passwords.check_not_refused(transaction, machines)
    agent_ids = await _require_agents(transaction, machines, occupancies)
    disks = {} if request.action in _READ_ONLY_ACTIONS else _choose_disks(request, machines)
    _check_erasable(request.wipe_level, disks)
    if image is not None:
        _check_fit(image, disks)
    configs = _network_configs(template, machines)

    def plan_for(machine: Machine) -> PlannedMachine:
        name = machine.name
        base = PlannedMachine(
            machine=machine,
            in_use=name in in_use_reasons,
            message=in_use_reasons.get(name, ""),
            occupancy=occupancies[name],
        )
        if name in skipped:
            fix = fix_for_machine_in_use(request.action, "include it")
            return replace(base, skipped=IN_USE, message=f"{base.message}: {fix}")
        chosen_disks = disks.get(name, ())
        warning = _wipe_warning(request, machine, chosen_disks)
        return replace(
            base, agent_id=agent_ids[name], disks=chosen_disks, network_config=configs[name], warning=warning
        )

    planned = [plan_for(machine) for machine in confirmed]
    planned += _skipped_as_unconfirmed(found, occupancies)
    planned.sort(key=lambda machine_plan: machine_plan.machine.name)
    # Add what each machine's next tenant needs, or what a wipe means for its present one.
    planned = [await tenants.amend(transaction, request, machine_plan) for machine_plan in planned]
    return await port_profiles.amend(context, transaction, request, planned)


def fix_for_machine_in_use(action: str, effect: str) -> str:
    """Return what an operator can do about a machine that is in use. `effect` says what --interrupt would do."""
    return (
        "only a free machine is checked, so wipe it first" if action == Action.CHECK else f"add --interrupt to {effect}"
    )


async def _refuse_in_use(transaction: Transaction, action: Action, skipped: Mapping[str, str]) -> None:
    """Refuse machines that were named although they are in use. `skipped` says what uses each."""
    await lookup.check_idle(transaction, list(skipped))  # first refuse those whose workflow waits or runs
    effect = "restart it" if action is Action.INSPECT else "restart it and destroy what its disks hold"
    refuse_each(IN_USE, skipped, cure=fix_for_machine_in_use(action, effect))


def _skipped_as_unconfirmed(machines: Sequence[Machine], occupancies: Mapping[str, Occupancy]) -> list[PlannedMachine]:
    """Return a plan that skips each machine which nobody has confirmed since the database was restored."""
    return [
        PlannedMachine(
            machine=machine,
            in_use=True,
            skipped=tenants.UNCONFIRMED,
            message=tenants.why_unconfirmed(),
            occupancy=occupancies[machine.name],
        )
        for machine in machines
        if machine.unconfirmed
    ]


def _check_options(request: MachineRequest) -> None:
    deploy = {Action.DEPLOY}
    writing = {Action.DEPLOY, Action.WIPE}
    for option, given, allowed_actions in (
        ("an image", request.image or request.image_sha256, deploy),
        ("SSH keys", request.ssh_keys, deploy),
        ("user data", request.user_data, deploy),
        ("a network configuration", request.network_config, deploy),
        ("a customer", request.tenant or request.with_bcd, deploy),
        ("a way to start", request.start is not Start.FIRMWARE, deploy),
        ("disks", request.disks or any(request.disks_by_machine.values()), writing),
        ("a level of wiping", request.wipe_level, writing),
        ("disks to write off", request.write_off, {Action.WIPE}),
        ("`stay`", request.stay, {Action.INSPECT}),
        ("`interrupt`", request.interrupt, {Action.INSPECT, *writing}),
        ("a burn-in", request.burn_in_ms, {Action.CHECK}),
        ("a machine to compare with", request.like, {Action.CHECK}),
        ("`record`", request.record, {Action.CHECK}),
    ):
        if given and request.action not in allowed_actions:
            raise refuse(Reason.BAD_REQUEST, f"`{request.action}` does not take {option}: leave that out")
    if request.action is Action.DEPLOY and not request.image:
        raise refuse(Reason.BAD_REQUEST, "a deployment needs an image: `better-compute images list` shows them")
    tenants.check_request(request)
    checking.check_burn_in(request)
    entries.parse_ssh_keys(request.ssh_keys)
    entries.check_user_data(request.user_data)
    network_config.check_cloud_config(request.user_data)


async def _choose_machines(transaction: Transaction, request: MachineRequest) -> list[Machine]:
    await stored_machines.lock(transaction)
    if request.names is None:
        names = await lookup.choose(transaction, request.requirements, limit=MACHINES_MAX + 1)
    else:
        names = sorted(set(request.names))
    if not names:
        if request.requirements:
            raise refuse(Reason.NOT_FOUND, "no machine matches: `better-compute machines list` shows their labels")
        raise refuse(Reason.NOT_FOUND, "no machine was added yet: `better-compute machines add` adds some")
    if len(names) > MACHINES_MAX:
        raise refuse(Reason.BAD_REQUEST, f"one rollout takes at most {MACHINES_MAX:,} machines: select fewer at a time")
    # With a misspelt name, the intended machine would have no disks named, and a wipe would erase all of them.
    if stray := sorted(request.disks_by_machine.keys() - set(names)):
        raise refuse(
            Reason.BAD_REQUEST,
            f"disks are named for {shown(stray[0])}, which is not among the machines: check the name",
        )
    found = await stored_machines.named(transaction, names=names)
    if unknown := sorted(set(names) - {machine.name for machine in found}):
        raise lookup.no_machine(unknown)
    _check_no_excluded_tenant(request, found)
    return found


def _check_no_excluded_tenant(request: MachineRequest, found: Sequence[Machine]) -> None:
    """Refuse rented machines that the selector was meant to exclude.

    If any machine has a label `tenant`, the selector `tenant!=acme` tests that label instead of the rental. It would
    then select and erase the machines that acme rents.
    """
    exclusions = [item for item in request.requirements if item.key == "tenant" and item.negated]

    def is_excluded(tenant: str) -> bool:
        # A requirement without values excludes every tenant.
        return any(item.values is None or tenant in item.values for item in exclusions)

    refuse_each(
        IN_USE,
        {
            machine.name: f"it is rented to {machine.tenant}, but `tenant` in the selector is a label that other "
            "machines have"
            for machine in found
            if request.interrupt and machine.tenant and "tenant" not in machine.labels and is_excluded(machine.tenant)
        },
        cure="give it that label too, or name the machines",
    )


async def _lock_ramdisk_image(transaction: Transaction) -> None:
    image = await _get_locked_image(transaction, RAMDISK_IMAGE)
    if image is None or image.format != RAMDISK_IMAGE:
        raise _conflict(
            "no-ramdisk",
            "machines boot the image `ramdisk` of the format ramdisk, and there is none: make it with "
            "packaging/build-ramdisk, and add it with `better-compute images add ramdisk --url URL`",
        )


async def _lock_deployable_image(transaction: Transaction, request: MachineRequest) -> Image:
    image = await _get_locked_image(transaction, request.image)
    if image is None:
        raise refuse(
            Reason.NOT_FOUND, f"there is no image {shown(request.image)}: `better-compute images list` shows them"
        )
    for is_unfit, what in (
        (image.format == RAMDISK_IMAGE, "runs only in memory"),
        (image.is_iso, "is an ISO file, which only instances boot"),
        (image.backup_of or image.is_template, "is the backup of an instance"),
        (image.owner, f"is only for the instances of {image.owner}"),
    ):
        if is_unfit:
            raise refuse(Reason.BAD_REQUEST, f"image {image.name} {what}: deploy a cloud image that is for everybody")
    if image_copies.hash_from_url(image.url):
        problem = f"image {image.name} is a copy in backup storage, which site agents cannot download"
        raise refuse(Reason.BAD_REQUEST, f"{problem}: add it under another name with --no-copy, and deploy that")
    if request.image_sha256 and request.image_sha256 != image.sha256:
        raise _conflict(
            "image-replaced",
            f"{image.created_by} has replaced the image {image.name} meanwhile: check it with `better-compute images "
            "list --wide`, and ask again",
        )
    return image


async def _get_locked_image(transaction: Transaction, name: str) -> Image | None:
    """Return an image, and keep it from being removed until the transaction ends."""
    return await images.get(transaction, name) if await images.hold(transaction, name) else None


async def _check_machines(
    queries: Queries, request: MachineRequest, machines: Sequence[Machine], occupancies: Mapping[str, Occupancy]
) -> None:
    names = [machine.name for machine in machines]
    await lookup.check_idle(queries, names)
    inspections = {machine.name: machine.hardware for machine in machines if machine.hardware is not None}
    await check_names(queries, machines, inspections=inspections)
    if request.action in _READ_ONLY_ACTIONS:
        return
    refuse_each(
        "not-inspected",
        {name: "nobody has looked at its disks yet" for name in names if name not in inspections},
        cure="run `better-compute machines inspect NAME` first",
    )
    refuse_each(
        "has-instances",
        {name: occupancies[name].describe() for name in names if occupancies[name].is_hosting},
        cure="migrate them away with `better-compute capacity drain NODE`, or give them up with `capacity lost NODE`",
    )
    if request.tenant and request.with_bcd:
        await _check_old_nodes_can_be_forgotten(queries, names)


async def _check_old_nodes_can_be_forgotten(queries: Queries, names: Sequence[str]) -> None:
    """Refuse before a disk is written, because the customer's node cannot join while the old one has its name."""
    refuse_each(
        "cannot-join",
        {
            name: "its old node may still write to disks in a storage pool, so it cannot be forgotten for the "
            f"customer's node: deploy when it is fenced, which `better-compute capacity lost {name} --why REASON` "
            "requests"
            for name in await pool_disks.hosts_with_unreleased(queries, node_ids=names)
        },
    )


async def _require_agents(
    queries: Queries, machines: Sequence[Machine], occupancies: Mapping[str, Occupancy]
) -> dict[str, str]:
    """Return the id of each machine's site agent, by name. Refuses a machine that has none, or hosts its own."""
    agents = await stored_machines.agents(queries)
    found = {machine.name: agent.node_id for machine in machines if (agent := agent_of(machine, agents))}
    refuse_each(
        "no-agent", {machine.name: why_none(machine, agents) for machine in machines if machine.name not in found}
    )
    refuse_each(
        "own-agent",
        {
            name: f"it is the host of its own site agent {agent_id}, so nothing would boot it"
            for name, agent_id in found.items()
            if agent_id in occupancies[name].node_ids
        },
        cure="give it an agent on another host with `machines add --agent`",
    )
    return found


def _choose_disks(request: MachineRequest, machines: Sequence[Machine]) -> dict[str, Sequence[messages.Disk]]:
    choose = disk_choice.for_image if request.action is Action.DEPLOY else disk_choice.for_wipe
    chosen: dict[str, Sequence[messages.Disk]] = {}
    # The messages by reason, and then by machine name.
    problems: dict[str, dict[str, str]] = {}
    for machine in machines:
        assert machine.hardware is not None, "others were refused"
        wanted = request.disks_by_machine.get(machine.name) or request.disks
        try:
            chosen[machine.name] = choose(machine.hardware.disks.disks, wanted)
        except DiskRefused as refused:
            problems.setdefault(refused.reason, {})[machine.name] = refused.message
    for reason, of_machines in problems.items():
        refuse_each(reason, of_machines)
    return chosen


def _check_erasable(level: WipeLevel | None, disks: Mapping[str, Sequence[messages.Disk]]) -> None:
    """Refuse disks that the inspection shows cannot be wiped. Only the ramdisk can query their erase methods."""
    if not level:
        return
    problems = {}
    for name, chosen in disks.items():
        for disk in chosen:
            if disk.read_only:
                problems[name] = f"{disk_choice.describe(disk)} is read-only: take it out, and inspect the machine"
            elif level is WipeLevel.PURGE and disk.transport in {"usb", "mmc"}:
                problems[name] = f"{disk_choice.describe(disk)} cannot be purged: wipe at the level best"
    refuse_each("erase-not-supported", problems)


def _wipe_warning(request: MachineRequest, machine: Machine, disks: Sequence[messages.Disk]) -> str:
    """Return a warning if a wipe of only some disks takes one that the deployed system is on."""
    requested_disks = request.disks or request.disks_by_machine.get(machine.name)
    if request.action is not Action.WIPE or not requested_disks:
        return ""
    system_disks = {(disk["serial"], disk["wwn"]) for disk in machine.image_disks}
    names = ", ".join(disk.serial or disk.wwn for disk in disks if (disk.serial, disk.wwn) in system_disks)
    if not names:
        return ""
    return (
        f"{machine.image} was deployed onto {names}, and may not boot again; the machine stays `deployed` unless all "
        "its disks are wiped"
    )


def _check_fit(image: Image, disks: dict[str, Sequence[messages.Disk]]) -> None:
    """Refuse disks that do not suit the image's stored metadata. The ramdisk reads the image and checks the rest."""
    refuse_each(
        "no-mdadm",
        {
            name: f"a mirror boots only if the image has mdadm, and nobody has stated that of {image.name}"
            for name, chosen in disks.items()
            if len(chosen) > 1 and not image.mdadm
        },
        cure="if its initramfs has it, add the image again with `--mdadm --replace`; otherwise name one disk",
    )
    needed_bytes = image.disk_bytes or 0
    refuse_each(
        "too-small",
        {
            name: f"its disk has {format_size(disk.size_bytes)}, and {image.name} needs {format_size(needed_bytes)}"
            for name, chosen in disks.items()
            for disk in chosen
            if disk.size_bytes < needed_bytes
        },
        cure="name a larger disk with --disk, or deploy a smaller image",
    )


def _network_configs(template: Template, machines: Sequence[Machine]) -> dict[str, str]:
    values = {
        machine.name: {**machine.variables, "name": machine.name, "mac": machine.mac_address} for machine in machines
    }
    refuse_each(
        "missing-variable",
        {
            name: f"the network configuration needs a value for {', '.join(sorted(missing))}"
            for name, known in values.items()
            if (missing := template.variables - known.keys())
        },
        cure="give it with `machines add --var KEY=VALUE`, or in a column var.KEY of the list",
    )
    configs = {}
    for name, known in values.items():
        configs[name] = template.fill(known)
        if len(configs[name]) > network_config.CHARACTERS_MAX:
            raise refuse(
                Reason.BAD_REQUEST,
                f"with the values of {name}, the network configuration has {len(configs[name]):,} characters, and the "
                f"limit is {network_config.CHARACTERS_MAX:,}: shorten it",
            )
    return configs


def _conflict(reason: str, message: str) -> Refused:
    return Refused(f"{reason}: {message}", status=Status.FAILED_PRECONDITION, reason=reason)
