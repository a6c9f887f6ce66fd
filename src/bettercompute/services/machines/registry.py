"""Add, change and remove machines. Nothing here touches a machine or its node.

An *entry* is one machine in a request. A machine's *identity* is its `_IDENTITY_FIELDS`. Its hardware is *exchanged*
if the new identity no longer matches its last inspection. `cure` is the fix that a refusal suggests.
A password *search* looks for a BMC password whose rotation a database restore has lost.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from bettercompute.delivery.selectors import check_label
from bettercompute.errors import Refused
from bettercompute.metal.boot_options import check_kernel_args, check_vlan
from bettercompute.metal.machine_list import parse_mac, variable_name
from bettercompute.pki.identity import check_node_id, check_site
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.attestors.discovery import discovered_node_id
from bettercompute.services.context import ServiceContext
from bettercompute.services.machines import (
    bmc_commands,
    bmc_passwords,
    bmcs,
    lookup,
    port_profiles,
    rentals,
    tenants,
    write_offs,
)
from bettercompute.services.machines.agents import agent_of, why_none
from bettercompute.services.machines.lookup import MACHINES_MAX, refuse_each
from bettercompute.services.machines.occupants import check_names
from bettercompute.services.secrets import machines as machine_secrets
from bettercompute.services.secrets.references import check_allowed
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.store import audit, lost_tail, machines, recovery, tenant_disks
from bettercompute.store import bmcs as stored_bmcs
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.machines import Agent, MachineSummary, NewMachine
from bettercompute.text.quoting import shown

__all__ = ["Added", "Entry", "add", "remove"]

# Far below a node's limit, which also counts the labels that it gets later.
_LABELS_MAX: Final = 64
_VARIABLES_MAX: Final = 64
_TEXT_CHARACTERS_MAX: Final = 256
_RAMDISK_ID: Final = re.compile("m-[a-z2-7]{16}")
_VARIABLE: Final = re.compile("[a-z_][a-z0-9_]{0,62}")
# The fields that workflows are planned with. They cannot change while a workflow is open.
_IDENTITY_FIELDS: Final = ("mac_address", "site", "agent_id", "serial")
_BMC_FIELDS: Final = ("bmc", "bmc_user", "bmc_password_ref")
_VAULT_SCHEME: Final = "vault://"
_FIELDS: Final = tuple(NewMachine.__dataclass_fields__)
_WIPE_OR_WRITE_OFF: Final = (
    "first run `better-compute machines wipe NAME --interrupt`; if it never boots again, destroy those disks and name "
    "each with --write-off SERIAL"
)
_CHOOSE_OR_FORGET: Final = (
    "first set one that you know with `better-compute machines rotate NAME --password-file FILE`, or add "
    "--forget-password if the BMC is dead or you have another account on it"
)
_KEEP_OR_FORGET: Final = (
    "replace only the passwords of other machines, or add --forget-password if the BMC no longer takes the rotated one"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """What a request says about a machine. None keeps a stored value, and an empty text clears it."""

    name: str
    mac: str | None = None
    serial: str | None = None
    site: str | None = None
    agent: str | None = None
    bmc: str | None = None
    bmc_user: str | None = None
    bmc_password: str | None = field(default=None, repr=False)
    labels: Mapping[str, str | None] = field(default_factory=dict)
    """Merged into the stored ones. None removes one."""
    variables: Mapping[str, str | None] = field(default_factory=dict)
    """As `labels`."""
    kernel_args: str | None = None
    tagged_vlan: int | None = None
    secure_boot: bool | None = None
    port_profile: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Added:
    """The names of a request's machines, by what happens to them."""

    added: Sequence[str]
    updated: Sequence[str]
    unchanged: Sequence[str]
    needs_inspection: Sequence[str]
    """Their hardware was exchanged."""
    kept_passwords: Sequence[str] = ()
    """They keep their stored password, although the request gives one."""
    unconfirmed: Sequence[str] = ()
    """They are new to a restored database, and may be rented already. An admin has to confirm them."""


async def add(
    context: ServiceContext,
    transaction: Transaction,
    entries: Sequence[Entry],
    *,
    asked_by: str,
    default_site: str,
    secrets: SecretStore | None,
    replace_passwords: bool = False,
    dry_run: bool = False,
    forget_password: bool = False,
) -> Added:
    """Add or update all of the machines, or refuse them all."""
    _check_list(entries)
    await machines.lock(transaction)
    # First store the results of finished BMC commands.
    await bmc_commands.note_ended(transaction, [entry.name for entry in entries])
    agents = await machines.agents(transaction)
    summaries = await machines.summaries(transaction, names=[entry.name for entry in entries])
    stored = {machine.name: machine for machine in summaries}
    passwords = _passwords_to_store(entries, stored, replace_passwords=replace_passwords)
    if secrets is None and any(passwords.values()):
        raise refuse(Reason.CONFLICT, "this api process stores no secrets: leave the passwords out, or ask another")
    with_new_password = [name for name in passwords if name in stored]
    if not forget_password:
        bmc_commands.check_passwords_known([stored[name] for name in with_new_password], cure=_KEEP_OR_FORGET)
    wanted = [
        _validated(
            context,
            entry,
            stored.get(entry.name),
            password=passwords.get(entry.name),
            agents=agents,
            default_site=default_site,
        )
        for entry in entries
    ]
    changes = {machine.name: _changed_fields(stored.get(machine.name), machine) for machine in wanted}
    changed = [machine for machine in wanted if changes[machine.name] or passwords.get(machine.name)]
    await _check_mac_addresses(transaction, wanted)
    await port_profiles.check_known(transaction, changed)
    exchanged = await _check_new_identities(transaction, changed, changes, stored)
    with_new_bmc = [machine for machine in changed if _bmc_location(machine) != _bmc_location(stored.get(machine.name))]
    await _check_bmcs(transaction, with_new_bmc, changed=changed)
    with_outdated_commands = _with_outdated_commands(changed, changes, stored)
    await lookup.check_idle(transaction, with_outdated_commands)
    # A machine that was added after the backup looks new after a restore, although it may be rented by now.
    unconfirmed = sorted(changes.keys() - stored.keys()) if await _is_recovering(transaction) else []
    if not dry_run:
        await bmc_commands.withdraw(
            context, transaction, [*with_outdated_commands, *with_new_password], asked_by=asked_by
        )
        await machines.put(transaction, changed, created_by=asked_by)
        # The label `plan` decides what a rented machine costs.
        await rentals.follow_labels(transaction, changed)
        await stored_bmcs.forget(transaction, names=[*(machine.name for machine in with_new_bmc), *exchanged])
        await machines.forget_hardware(transaction, names=exchanged)
        if unconfirmed:
            await machines.mark_unconfirmed(transaction, names=unconfirmed)
        await bmc_passwords.restart_searches(transaction, [stored[name] for name in with_new_password])
        await _store_passwords(transaction, secrets, passwords, stored)
        details = {
            machine.name: changes[machine.name] | {"new_password": bool(passwords.get(machine.name))}
            for machine in changed
        }
        await _record_changes(context, transaction, details, stored, actor=asked_by)
    changed_names = {machine.name for machine in changed}
    return Added(
        added=sorted(changed_names - stored.keys()),
        updated=sorted(changed_names & stored.keys()),
        unchanged=sorted(stored.keys() - changed_names),
        needs_inspection=sorted(exchanged),
        kept_passwords=_kept_passwords(entries, passwords),
        unconfirmed=unconfirmed,
    )


async def remove(
    context: ServiceContext, name: str, *, asked_by: str, write_off: Sequence[str] = (), forget_password: bool = False
) -> None:
    """Remove a machine and its password. Its node and the records of its wipes stay.

    `write_off` names the disks with a tenant's data that were destroyed instead of wiped.
    """
    async with context.database.transaction() as transaction:
        await machines.lock(transaction)
        await bmc_commands.note_ended(transaction, [name])
        machine = await lookup.find(transaction, name)
        await lookup.check_idle(transaction, [name])
        tenants.check_confirmed([name] if machine.unconfirmed else [])
        # Store the disks of a rented machine's inspection, so that `owed` lists those that were not erased.
        await write_offs.remember(transaction, machine)
        unerased_disks = await tenant_disks.owed(transaction, machine=name)
        write_offs.check_named(machine, unerased_disks, write_off, cure=_WIPE_OR_WRITE_OFF)
        if not write_off:
            _check_not_rented([machine])
        await bmc_commands.withdraw(context, transaction, [name], asked_by=asked_by)
        if not forget_password:
            bmc_commands.check_passwords_known([machine], cure=_CHOOSE_OR_FORGET)
        await write_offs.write_off_rest(context, transaction, machine, actor=asked_by)
        await bmc_passwords.restart_searches(transaction, [machine])
        await rentals.end(context, transaction, name)
        await machines.delete(transaction, name=name)
        await machine_secrets.delete_referenced(transaction, [machine.bmc_password_ref, machine.bmc_next_password_ref])
        await context.record(
            transaction,
            actor=asked_by,
            action="machine.remove",
            target=f"machine/{name}",
            details={"mac_address": machine.mac_address, "serial": machine.serial, "state": machine.state}
            | ({"forget_password": True} if forget_password else {}),
        )


async def _is_recovering(queries: Queries) -> bool:
    """Return whether the database may have lost changes that an admin has not confirmed yet."""
    return (
        # A doubt is a topic that nobody has confirmed since a restore. A lost tail is a suspected loss of commits.
        recovery.Topic.CHANGES in await recovery.doubts(queries)
        or await lost_tail.is_long_and_unconfirmed(queries)
        or bool(await machines.unconfirmed(queries, limit=1))
    )


def _check_list(entries: Sequence[Entry]) -> None:
    if not 0 < len(entries) <= MACHINES_MAX:
        raise refuse(Reason.BAD_REQUEST, f"there are {len(entries):,} machines: add 1 to {MACHINES_MAX:,} at a time")
    [(name, count)] = Counter(entry.name for entry in entries).most_common(1)
    if count > 1:
        raise refuse(Reason.BAD_REQUEST, f"{count} machines are named {shown(name)}: give each its own name")


def _passwords_to_store(
    entries: Sequence[Entry], stored: Mapping[str, MachineSummary], *, replace_passwords: bool
) -> dict[str, str]:
    """Return the BMC passwords to store, by machine. A stored password is replaced only on request."""
    return {
        entry.name: entry.bmc_password
        for entry in entries
        if entry.bmc_password is not None
        and (replace_passwords or entry.name not in stored or not stored[entry.name].bmc_password_ref)
    }


def _kept_passwords(entries: Sequence[Entry], passwords: Mapping[str, str]) -> list[str]:
    """Return the names of the machines that keep their stored password although the request gives one."""
    return sorted(entry.name for entry in entries if entry.bmc_password and entry.name not in passwords)


def _with_outdated_commands(
    changed: Sequence[NewMachine], changes: Mapping[str, Mapping[str, Any]], stored: Mapping[str, MachineSummary]
) -> list[str]:
    """Return the names of the stored machines whose BMC or identity changes. Existing commands have the old values."""
    return [
        machine.name
        for machine in changed
        if machine.name in stored and changes[machine.name].keys() & {*_BMC_FIELDS, *_IDENTITY_FIELDS}
    ]


async def _record_changes(
    context: ServiceContext,
    transaction: Transaction,
    changes: Mapping[str, dict[str, Any]],
    stored: Mapping[str, MachineSummary],
    *,
    actor: str,
) -> None:
    """Write an audit record for each added machine, and then for each updated one."""
    for action, is_known in (("machine.add", False), ("machine.update", True)):
        details = {f"machine/{name}": change for name, change in changes.items() if (name in stored) == is_known}
        await audit.record_each(
            transaction, details, actor=actor, action=action, why="", draw_id=context.world.ids.uuid7
        )


def _validated(
    context: ServiceContext,
    entry: Entry,
    stored: NewMachine | None,
    *,
    password: str | None,
    agents: Sequence[Agent],
    default_site: str,
) -> NewMachine:
    """Return the machine as it is to be stored, or refuse it by name. With `password` None, it keeps its password."""
    try:
        machine = _merged(entry, stored, agents=agents, default_site=default_site)
        if password is not None:
            reference = _password_reference(entry.name, password, allowed=context.allowed_references)
            machine = replace(machine, bmc_password_ref=reference)
    except Refused as refused:
        raise refuse(Reason.BAD_REQUEST, f"machine {shown(entry.name)}: {refused.message}") from None
    return machine


def _merged(entry: Entry, stored: NewMachine | None, *, agents: Sequence[Agent], default_site: str) -> NewMachine:
    """Return the stored machine, or an empty one, with the values that the entry gives."""
    if _RAMDISK_ID.fullmatch(check_node_id(entry.name)):
        raise refuse(Reason.BAD_REQUEST, "names of this form are those of ramdisks: choose another")
    if stored is None and entry.mac is None:
        raise refuse(Reason.BAD_REQUEST, "it is new, so it needs its MAC address: give --mac, or correct the name")
    before = stored or NewMachine(name=entry.name, site="", mac_address="", ramdisk_id="")
    mac_address = parse_mac(before.mac_address if entry.mac is None else entry.mac)
    site = check_site(entry.site or before.site or _infer_site(entry, agents) or default_site)
    given = {
        "serial": entry.serial,
        "bmc": entry.bmc,
        "bmc_user": entry.bmc_user,
        "secure_boot": entry.secure_boot,
        "port_profile": entry.port_profile,
        "agent_id": entry.agent,
        # None keeps these two, and "" or 0 clears them, so only other values are checked.
        "kernel_args": entry.kernel_args and check_kernel_args(entry.kernel_args),
        "tagged_vlan": entry.tagged_vlan and check_vlan(entry.tagged_vlan),
    }
    variables = {variable_name(key): value for key, value in entry.variables.items()}
    values: dict[str, Any] = {name: getattr(before, name) for name in _FIELDS}
    values |= {name: value for name, value in given.items() if value is not None}
    values |= {
        "site": site,
        "mac_address": mac_address,
        "ramdisk_id": discovered_node_id(site=site, mac_address=mac_address),
        "labels": _patched(before.labels, entry.labels),
        "variables": _patched(before.variables, variables),
    }
    keeps_agent_of_former_site = entry.agent is None and site != before.site
    if not values["agent_id"] or keeps_agent_of_former_site:
        values["agent_id"] = _only_agent_of(site, agents)
    machine = NewMachine(**values)
    _check_values(machine, password=entry.bmc_password or "")
    if entry.bmc:
        machine = replace(machine, bmc=_canonical_bmc_url(entry.bmc))
    has_new_agent = machine.agent_id and (machine.agent_id, site) != (before.agent_id, before.site)
    if has_new_agent and not agent_of(machine, agents):
        raise refuse(Reason.BAD_REQUEST, why_none(machine, agents))
    return machine


def _patched(stored: Mapping[str, str], changes: Mapping[str, str | None]) -> dict[str, str]:
    """Return labels or variables with the changes applied. None removes a key."""
    return {key: value for key, value in {**stored, **changes}.items() if value is not None}


def _only_agent_of(site: str, agents: Sequence[Agent]) -> str:
    """Return the node id of the site's agent, or "" if it has none or several."""
    node_ids = [agent.node_id for agent in agents if agent.site == site]
    return node_ids[0] if len(node_ids) == 1 else ""


def _infer_site(entry: Entry, agents: Sequence[Agent]) -> str:
    """Infer the site of a machine that names none from the site agents. "" if there is no agent yet."""
    sites = sorted({agent.site for agent in agents if not entry.agent or entry.agent == agent.node_id})
    if len(sites) > 1:
        raise refuse(Reason.BAD_REQUEST, f"it needs a site: give one of {', '.join(sites)} by --site or a column site")
    return sites[0] if sites else ""


def _check_values(machine: NewMachine, *, password: str) -> None:
    """Refuse invalid values.

    No refusal quotes a text, because one stray separator in a list moves a password into another column.
    """
    for what, count, limit in (
        ("labels", len(machine.labels), _LABELS_MAX),
        ("variables", len(machine.variables), _VARIABLES_MAX),
    ):
        if count > limit:
            raise refuse(Reason.BAD_REQUEST, f"it would have {count} {what}, and the limit is {limit}: leave some out")
    for key, value in machine.labels.items():
        check_label(key, value)
    for key in machine.variables:
        if key in {"name", "mac"} or not _VARIABLE.fullmatch(key):
            raise refuse(
                Reason.BAD_REQUEST,
                f"{shown(key)} cannot name a variable: use up to 63 letters, digits and underscores that begin with a "
                "letter; name and mac are there already",
            )
    texts = {"serial": machine.serial, "bmc": machine.bmc, "bmc_user": machine.bmc_user, "bmc_password": password}
    texts |= {f"the variable {key}": value for key, value in machine.variables.items()}
    for what, text in texts.items():
        if len(text) > _TEXT_CHARACTERS_MAX or not text.isprintable():
            raise refuse(
                Reason.BAD_REQUEST,
                f"{what} must be one line of at most {_TEXT_CHARACTERS_MAX} printable characters: correct it",
            )
    if "@" in machine.bmc:
        raise refuse(Reason.BAD_REQUEST, "bmc has a login in it, which all could read: use bmc_user and bmc_password")


def _canonical_bmc_url(text: str) -> str:
    address = bmcs.address_of(text)
    if address is None:
        raise refuse(Reason.BAD_REQUEST, "bmc must be HOST, redfish+https://HOST[:PORT] or ipmi://HOST[:PORT]")
    return address.url


def _password_reference(name: str, password: str, *, allowed: Sequence[str]) -> str:
    if password.startswith(_VAULT_SCHEME):
        check_allowed(password, allowed)
        return password
    if password.startswith(("secret://", "env://")):
        raise refuse(Reason.BAD_REQUEST, "bmc_password takes the password itself, or a vault:// reference")
    return machine_secrets.reference(_password_name(name)) if password else ""


def _bmc_location(machine: NewMachine | None) -> tuple[str, str] | None:
    """Return the site and the address of a machine's BMC. Sites may use the same private addresses."""
    address = None if machine is None else bmcs.address_of(machine.bmc)
    return None if machine is None or address is None else (machine.site, address.url)


async def _check_bmcs(queries: Queries, readdressed: Sequence[NewMachine], *, changed: Sequence[NewMachine]) -> None:
    """Refuse two machines with one BMC, also if one of them reaches it by Redfish and the other by IPMI."""
    if not (sites := sorted({machine.site for machine in readdressed if machine.bmc})):
        return
    locations = await stored_bmcs.addresses(queries, sites=sites) | {
        machine.name: (machine.site, machine.bmc) for machine in changed
    }
    readdressed_names = {machine.name for machine in readdressed}
    holders: dict[tuple[str, str], str] = {}
    problems = {}
    # Visit the unchanged machines first, so that a conflict is blamed on the machine whose address is new.
    for name in sorted(locations, key=lambda name: (name in readdressed_names, name)):
        site, text = locations[name]
        if address := bmcs.address_of(text):
            without_scheme = address.url.partition("://")[2]
            holder = holders.setdefault((site, without_scheme), name)
            if holder != name and name in readdressed_names:
                problems[name] = f"{address.url} is the BMC of {holder}"
    refuse_each("bmc-taken", problems, cure="correct the address of one of them")


def _check_not_rented(found: Sequence[MachineSummary]) -> None:
    """Refuse rented machines, which could otherwise be added again as new, with the customer's data on them."""
    refuse_each(
        "not-wiped",
        {
            machine.name: f"its disks may hold data of the customer {machine.tenant}"
            for machine in found
            if machine.tenant
        },
        cure="first run `better-compute machines wipe NAME --interrupt`",
    )


def _changed_fields(before: NewMachine | None, after: NewMachine) -> dict[str, Any]:
    if before is None:
        return {name: value for name in _FIELDS if (value := getattr(after, name))}
    return {name: value for name in _FIELDS if (value := getattr(after, name)) != getattr(before, name)}


async def _check_mac_addresses(queries: Queries, wanted: Sequence[NewMachine]) -> None:
    """Refuse two names for one machine: a wipe under one name would miss a deployment under the other."""
    names = {machine.name for machine in wanted}
    stored = await machines.with_addresses(queries, mac_addresses=[machine.mac_address for machine in wanted])
    # The machines of this request may swap addresses, so their stored ones do not count.
    holders = {address: name for address, name in stored.items() if name not in names}
    problems = {}
    for machine in wanted:
        holder = holders.setdefault(machine.mac_address, machine.name)
        if holder != machine.name:
            problems[machine.name] = f"{machine.mac_address} is the MAC address of {holder}"
    refuse_each("mac-taken", problems, cure="correct it, or first run `better-compute machines remove` on the other")


async def _check_new_identities(
    queries: Queries,
    changed: Sequence[NewMachine],
    changes: Mapping[str, Mapping[str, Any]],
    stored: Mapping[str, MachineSummary],
) -> list[str]:
    """Check the machines that are new or change their identity. Return the names that now mean other hardware."""
    with_new_identity = [machine for machine in changed if changes[machine.name].keys() & _IDENTITY_FIELDS]
    names = [machine.name for machine in with_new_identity]
    await lookup.check_idle(queries, names)
    found = await machines.named(queries, names=names)
    inspections = {machine.name: machine.hardware for machine in found if machine.hardware}
    exchanged = [
        machine.name
        for machine in with_new_identity
        if machine.name in inspections
        and not _matches_inspection(inspections[machine.name], stored[machine.name], machine)
    ]
    _check_not_rented([stored[name] for name in exchanged])
    for name in exchanged:
        del inspections[name]
    await check_names(queries, with_new_identity, inspections=inspections)
    return exchanged


def _matches_inspection(inspection: messages.NodeInventory, before: NewMachine, after: NewMachine) -> bool:
    """Return whether an inspection is still about this machine, which may boot from another of its ports."""
    ports = inspection.network.interfaces
    addresses = {before.mac_address, *(port.permanent_mac_address or port.mac_address for port in ports)}
    serials = {"", before.serial.casefold(), inspection.system.serial.casefold()}
    return after.mac_address in addresses and after.serial.casefold() in serials


async def _store_passwords(
    transaction: Transaction,
    secrets: SecretStore | None,
    passwords: Mapping[str, str],
    stored: Mapping[str, MachineSummary],
) -> None:
    values = {
        _password_name(name): password.encode()
        for name, password in passwords.items()
        if password and not password.startswith(_VAULT_SCHEME)
    }
    if values:
        assert secrets is not None, "passwords were refused without a store"
        await machine_secrets.put_many(transaction, secrets, values)
    replaced = [stored[name] for name in passwords if name in stored]
    old_references = {
        reference for machine in replaced for reference in (machine.bmc_password_ref, machine.bmc_next_password_ref)
    }
    new_references = {machine_secrets.reference(secret_name) for secret_name in values}
    await machine_secrets.delete_referenced(transaction, sorted(old_references - new_references))
    await stored_bmcs.drop_rotations(transaction, names=[machine.name for machine in replaced])


def _password_name(name: str) -> str:
    return f"bmc.{name}"
