"""Keep port profiles, and fill them in for the machines of a plan. See docs/metal/switches.md.

A *port profile* is a set of HTTP requests that move a machine's switch port between the boot network and its
tenant's network. The requests have variables, which are filled in for each machine. A *plan* is what a rollout will do
with one machine.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from bettercompute.errors import Refused
from bettercompute.metal import port_steps
from bettercompute.metal.port_requests import VALUE, PortRequest, variables_of
from bettercompute.pki.identity import NAME_LENGTH_MAX, is_name
from bettercompute.protocol.references import references_in
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.access import Caller
from bettercompute.services.context import ServiceContext
from bettercompute.services.machines import bmcs
from bettercompute.services.machines.lookup import refuse_each
from bettercompute.services.machines.requests import MachineRequest, PlannedMachine, Start
from bettercompute.services.secrets import rules
from bettercompute.store import machines, port_profiles
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.machines import NewMachine
from bettercompute.store.port_profiles import PortProfile
from bettercompute.text.quoting import shown
from bettercompute.text.redaction import redacted

__all__ = ["add", "amend", "check_known", "find", "remove"]

_NAMES_SHOWN_MAX: Final = 3
_MISSING_VARIABLE_FIX: Final = (
    "give it with `better-compute machines add NAME --var KEY=VALUE`, or in a column var.KEY of the list"
)


async def add(
    context: ServiceContext, transaction: Transaction, profile: PortProfile, *, caller: Caller, replacing: bool
) -> None:
    """Store a profile. Rollouts that have begun keep the requests that they have."""
    if not is_name(profile.name):
        fix = f"use at most {NAME_LENGTH_MAX} lower-case letters, digits and '-', beginning with a letter or digit"
        raise refuse(Reason.BAD_REQUEST, f"{shown(profile.name)} cannot name a port profile: {fix}")
    for name, request in _requests_by_name(profile).items():
        request.check(what=name)
        await rules.check_references(context, transaction, request.payload, node_ids=[], caller=caller)
    await machines.lock(transaction)
    if not replacing and await port_profiles.get_many(transaction, names=[profile.name]):
        raise refuse(Reason.CONFLICT, f"there is a port profile {profile.name} already: --replace changes it")
    await port_profiles.put(transaction, profile, updated_by=caller.name)
    await context.record(
        transaction,
        actor=caller.name,
        action="port-profile.add",
        target=f"port-profile/{profile.name}",
        details={
            name: f"{port_request.method} {redacted(port_request.url)}"
            for name, port_request in _requests_by_name(profile).items()
        },
    )


async def remove(context: ServiceContext, name: str, *, removed_by: str) -> None:
    """Remove a profile that no machine names."""
    async with context.database.transaction() as transaction:
        await machines.lock(transaction)
        await find(transaction, name)  # refuses an unknown name
        if users := await port_profiles.users(transaction, name=name, limit=_NAMES_SHOWN_MAX):
            fix = "first run `better-compute machines add NAME --port-profile ''` for each, or name another"
            raise refuse(Reason.CONFLICT, f"machines such as {', '.join(users)} have the port profile {name}: {fix}")
        await port_profiles.delete(transaction, name=name)
        await context.record(transaction, actor=removed_by, action="port-profile.remove", target=f"port-profile/{name}")


async def find(queries: Queries, name: str) -> PortProfile:
    """Return a profile. Refuses an unknown name."""
    if (found := (await port_profiles.get_many(queries, names=[name])).get(name)) is None:
        raise _unknown(name)
    return found


async def check_known(queries: Queries, wanted: Sequence[NewMachine]) -> None:
    """Refuse machines that name a profile which does not exist."""
    names = sorted({machine.port_profile for machine in wanted} - {""})
    if names and (unknown := set(names) - (await port_profiles.get_many(queries, names=names)).keys()):
        raise _unknown(min(unknown))


async def amend(
    context: ServiceContext, queries: Queries, request: MachineRequest, planned: Sequence[PlannedMachine]
) -> list[PlannedMachine]:
    """Add the port profile's requests to the plan of each machine that has a profile, and is or will be rented."""
    # The plans of the machines whose switch ports will move.
    moved = [
        plan
        for plan in planned
        if plan.machine.port_profile and (request.tenant or plan.machine.tenant)
        if not plan.skipped
    ]
    if not moved:
        return list(planned)
    refuse_each(
        "no-bmc",
        {
            plan.machine.name: "its port moves only while it is off"
            for plan in moved
            if not bmcs.target_of(plan.machine)
        },
        cure="give it a BMC, or run `better-compute machines add NAME --port-profile ''` and move the port yourself",
    )
    profiles = await port_profiles.get_many(queries, names=sorted({plan.machine.port_profile for plan in moved}))
    await _check_secret_access(context, queries, profiles, moved)
    values = {plan.machine.name: _variable_values(request, plan) for plan in moved}
    problems = {
        plan.machine.name: _why_unfillable(profiles[plan.machine.port_profile], values[plan.machine.name])
        for plan in moved
    }
    refuse_each(
        "missing-variable", {name: problem for name, problem in problems.items() if problem}, cure=_MISSING_VARIABLE_FIX
    )
    notes = await _network_notes(queries, profiles, moved, tenant=request.tenant)
    amended = {}
    for plan in moved:
        name = plan.machine.name
        profile = profiles[plan.machine.port_profile]
        amended[name] = _with_requests(request, plan, profile, values[name], note=notes.get(name, ""))
    return [amended.get(plan.machine.name, plan) for plan in planned]


async def _check_secret_access(
    context: ServiceContext, queries: Queries, profiles: Mapping[str, PortProfile], moved: Sequence[PlannedMachine]
) -> None:
    """Refuse a profile with secrets that the site agents of its machines may not read."""
    for profile in profiles.values():
        references = sorted({text for port_request in profile.requests for text in references_in(port_request.payload)})
        agent_ids = sorted({plan.agent_id for plan in moved if plan.machine.port_profile == profile.name})
        await rules.check_node_access(queries, references, node_ids=agent_ids, allowed=context.allowed_references)


async def _network_notes(
    queries: Queries, profiles: Mapping[str, PortProfile], moved: Sequence[PlannedMachine], *, tenant: str
) -> dict[str, str]:
    """Return a note on the network of each machine that gets a new tenant, by name."""
    notes = {}
    for profile in profiles.values():
        rented = await port_profiles.rented(queries, name=profile.name) if tenant else []
        for plan in moved:
            gets_new_tenant = tenant not in {"", plan.machine.tenant}
            if plan.machine.port_profile == profile.name and gets_new_tenant:
                notes[plan.machine.name] = _network_note(profile, plan, rented, tenant=tenant)
    return notes


def _network_note(
    profile: PortProfile, planned: PlannedMachine, rented: Sequence[tuple[str, str, Mapping[str, str]]], *, tenant: str
) -> str:
    """Name the values that choose a new tenant's network, because they may be left from the previous tenant.

    `rented` has the tenant, the site and the variables of each rented machine with this profile.
    """
    machine = planned.machine
    # A variable that only the requests to the tenant's network use, such as a VLAN id, chooses that network.
    only_to_tenant = variables_of(profile.to_tenant) - variables_of(profile.to_boot)
    network_values = {key: machine.variables[key] for key in sorted(only_to_tenant & machine.variables.keys())}
    if not network_values:
        return ""
    tenants_with_same_values = {
        renter for renter, site, values in rented if site == machine.site and network_values.items() <= values.items()
    }
    other_tenants = ", ".join(sorted(tenants_with_same_values - {tenant})[:_NAMES_SHOWN_MAX])
    assignments = ", ".join(f"{key}={value}" for key, value in network_values.items())
    note = f"its port gets {assignments}"
    return f"{note}, and so may share a network with {other_tenants}" if other_tenants else note


def _variable_values(request: MachineRequest, planned: PlannedMachine) -> dict[str, str]:
    machine = planned.machine
    built_in = {"name": machine.name, "mac": machine.mac_address, "tenant": request.tenant or machine.tenant}
    return {**machine.variables, **built_in}


def _why_unfillable(profile: PortProfile, values: Mapping[str, str]) -> str:
    needed = sorted(variables_of(profile.requests))
    if missing := [name for name in needed if name not in values]:
        return f"the port profile {profile.name} needs a value for {', '.join(missing)}"
    if invalid := [name for name in needed if not VALUE.fullmatch(values[name])]:
        return (
            f"the port profile {profile.name} needs {', '.join(invalid)} in letters, digits and any of . _ : / @ + ~ -"
        )
    return ""


def _with_requests(
    request: MachineRequest, planned: PlannedMachine, profile: PortProfile, values: Mapping[str, str], *, note: str
) -> PlannedMachine:
    kexec_warning = (
        "it starts by its firmware, because it is off while its port moves" if request.start is Start.KEXEC else ""
    )
    return replace(
        planned,
        port_requests={name: port_request.filled(values) for name, port_request in _requests_by_name(profile).items()},
        warning="; ".join(filter(None, (planned.warning, note, kexec_warning))),
    )


def _requests_by_name(profile: PortProfile) -> dict[str, PortRequest]:
    names = port_steps.request_names(to_boot=len(profile.to_boot), to_tenant=len(profile.to_tenant))
    return dict(zip(names, profile.requests, strict=True))


def _unknown(name: str) -> Refused:
    fix = "`better-compute machines port-profiles list` shows them"
    return refuse(Reason.NOT_FOUND, f"there is no port profile {shown(name)}: {fix}")
