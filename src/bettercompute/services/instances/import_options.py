"""Apply or refuse the options of a repeated import request, so that none is silently ignored.

The *source* is the VM on another platform that is imported. The import command may run several times for one source,
and each run after the first finds the instance that the first has created. `instance.entry` is its spec.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_network
from typing import Any, Final

from bettercompute.capacity import gpus
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.services import recovery
from bettercompute.services.backups import planned_backups
from bettercompute.services.instances import editing, sales, spread_groups
from bettercompute.services.instances.creation import Placing
from bettercompute.services.instances.editing import Asker
from bettercompute.services.migration import relocation
from bettercompute.services.network import firewall_members, networks, private_networks
from bettercompute.store import backup_plans, nodes
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instances import Instance
from bettercompute.vms import changes, entries, imports, labels
from bettercompute.vms.changes import Settings
from bettercompute.vms.guest import agent_use, time_zones
from bettercompute.vms.guest.guest_options import wants_nested_virtualization
from bettercompute.vms.guest.hardware import has_dedicated_cpus
from bettercompute.vms.network import floating, published_ports, rules
from bettercompute.vms.network.addresses import leases_around
from bettercompute.vms.settings import SETTINGS, values_of
from bettercompute.vms.states import State

__all__: list[str] = []

# The options that a repeated request may change. They affect neither the disks nor the reserved capacity and addresses.
_CHANGEABLE: Final = ("allow", "firewalls", "dhcp", "freeze", "reference", "licences", "backup_plan", "generation_id")
# The command-line option of each field, for messages. Other fields' options are spelled like the field.
_OPTIONS: Final = {
    "addresses": "--address",
    "firewalls": "--firewall",
    "labels": "--label",
    "licences": "--licence",
    "node_id": "--node",
    "memory_bytes": "--memory",
    "disk_bytes": "--disk",
    "secure_boot": "--drop secure-boot",
    "tpm": "--new-tpm",
    **{name: setting.option for name, setting in SETTINGS.items()},
}


@dataclass(frozen=True, slots=True, kw_only=True)
class RepeatedRequest:
    """A request for a source whose import has begun."""

    stated: Mapping[str, Any]
    """The fields that the caller has set explicitly, by their API names. Fields that are absent are not compared."""
    placing: Placing
    """Where the instance may go, such as its network, host selector and GPU model."""
    addresses: Sequence[str]
    """The requested IP addresses, even if they come only from the source VM's configuration."""


async def apply_repeated_request(
    asker: Asker, transaction: Transaction, instance: Instance, request: RepeatedRequest
) -> Instance:
    """Return the instance with the options of a request, or refuse those that it cannot get."""
    spec = instance.entry
    differences = await _differences(transaction, instance, request)
    changed = [name for name, differs in differences.items() if differs]
    if not changed:
        return instance
    if not imports.is_unfinished(spec):
        problem = f"the source was already imported as {spec.name}, which has another {_options(changed)}"
        raise conflict(Code.WRONG_STATE, problem, "leave that out, and change the instance itself")
    if unchangeable := [name for name in changed if name not in _CHANGEABLE]:
        problem = f"the source is being imported as {spec.name} with another {_options(unchangeable)}"
        raise conflict(
            Code.WRONG_STATE, problem, f"repeat the first options, or {imports.fix_for_unfinished_import(spec)}"
        )
    # A restored database may have forgotten that the import has finished. A newer spec would then stop the guest.
    await recovery.check_imports(transaction)
    return await _change(asker, transaction, instance, {name: request.stated[name] for name in changed})


def _options(names: Collection[str]) -> str:
    return " and ".join(_OPTIONS.get(name, f"--{name.replace('_', '-')}") for name in names)


async def _change(caller: Asker, transaction: Transaction, instance: Instance, values: Mapping[str, Any]) -> Instance:
    backup_plan = values.get("backup_plan")
    if values.get("firewalls"):
        await firewall_members.lock_owner_and_firewalls(transaction, instance.entry.owner)

    async def edit(transaction: Transaction, entry: messages.InstanceSpec, held: Instance) -> None:
        # `held` is the instance as it is stored, and `entry` is the new spec, which this function changes.
        if not imports.is_unfinished(entry) or held.state is not State.IMPORTING:
            raise conflict(Code.CHANGED_MEANWHILE, f"the import of {entry.name} has just ended", "try again")
        if values.get("dhcp"):
            # `check_claims` refuses the request if the instance's host lacks the capability.
            problem = "serves no DHCP"
            await relocation.check_claims(transaction, held, capabilities.INSTANCE_DHCP, problem, package="dnsmasq")
        if values.get("freeze") is False:
            await relocation.check_claims(transaction, held, capabilities.INSTANCE_NO_FREEZE, "always freezes guests")
        setting_names = values.keys() & Settings.__dataclass_fields__.keys()
        requested = Settings(**{name: values[name] for name in setting_names})
        # With None as the new plan, `switch_plan` keeps the plan, and only records which settings override it.
        wanted = await sales.switch_plan(
            transaction, entry, held, None, requested, ordered_by=None, backup_plan=backup_plan
        )
        await firewall_members.update_rules_to_keep(transaction, entry, wanted)
        # No changeable option adds a volume, so `str` only stands in for the generator of volume ids.
        changes.apply(entry, State.STOPPED, wanted, volume_id=str)
        await firewall_members.attach(transaction, entry, requested.firewalls, had=held.entry.firewalls)
        await sales.check_or_end_optional_backups(transaction, entry, held.entry, is_asked=False, is_customer=False)
        entry.reference = values.get("reference", entry.reference)
        entry.generation_id = values.get("generation_id", entry.generation_id)
        entries.check_order(entry)

    changed = await editing.change(
        caller, transaction, instance, edit, verb="import-change", details={"values": values}
    )
    await planned_backups.assign_plan(caller, transaction, changed, backup_plan)
    return changed


async def _differences(queries: Queries, instance: Instance, request: RepeatedRequest) -> dict[str, bool]:
    """Return for each option whether the request wants something else than the instance has."""
    spec, stated, placing = instance.entry, request.stated, request.placing
    member = (await backup_plans.members(queries, [spec.instance_id])).get(spec.instance_id)
    plan = await sales.plan_of(queries, spec)
    current = _current_options(instance, backup_plan=member.plan if member else "none")
    # The plan's outbound rules are added to the request's, without duplicates.
    deny_out = list(dict.fromkeys([*stated.get("deny_out", ()), *(plan.deny_out if plan else ())]))
    policy = messages.NetworkPolicy(ingress=rules.ingress(stated.get("allow", ())), egress=rules.egress(deny_out))
    # Normalize the requested values to the form in which a first request would have stored them.
    requested = {
        **stated,
        "licences": set(stated.get("licences", ())),
        "allow": rules.allow_texts(policy),
        "deny_out": rules.deny_out_texts(policy),
        "memory_bytes": entries.checked_memory(stated.get("memory_bytes", spec.memory_bytes)),
        "disk_bytes": entries.checked_disk(stated.get("disk_bytes", spec.root_disk_bytes)),
        "backup_plan": stated.get("backup_plan") or "none",
        "timezone": time_zones.current_name(stated.get("timezone") or ""),
    }
    if stated.get("firewalls") and not stated.get("allow"):
        requested["allow"] = current["allow"]  # the firewalls decide the inbound rules
    if stated.get("spread_group"):
        requested["spread_group"] = (await spread_groups.find(queries, stated["spread_group"], owner=spec.owner)).name
    if placing.network == networks.DEFAULT and (spec.plan or request.addresses):
        requested["network"] = current["network"]  # the plan or the addresses decide the network
    unmatched_hosts = placing.selector and await nodes.outside(queries, placing.selector, node_ids=[instance.node_id])
    return {
        **{name: requested[name] != value for name, value in current.items() if name in stated},
        "addresses": _has_other_addresses(spec, request),
        "firewalls": "firewalls" in stated and _has_other_firewalls(spec, stated["firewalls"]),
        "selector": bool(unmatched_hosts),
        "gpu_model": bool(placing.model) and not gpus.closest_name(instance.gpu_model, [placing.model]),
        "join": "join" in stated and await _has_other_private_networks(queries, spec, stated["join"]),
        "publish": "publish" in stated and _has_other_ports(spec, stated["publish"]),
    }


def _current_options(instance: Instance, *, backup_plan: str) -> dict[str, Any]:
    """Return the instance's value of each option that can be compared by equality, by its API name."""
    spec = instance.entry
    current = {
        "name": spec.name,
        "owner": spec.owner,
        **values_of(spec),
        "allow": rules.allow_texts(spec.network_policy),
        "deny_out": rules.deny_out_texts(spec.network_policy),
        "vcpus": spec.vcpus,
        "memory_bytes": spec.memory_bytes,
        "plan": spec.plan,
        "disk_bytes": spec.root_disk_bytes,
        "reference": spec.reference,
        "backup_plan": backup_plan,
        "network": spec.networks[0].name,
        "node_id": instance.node_id,
        "runtime": spec.runtime,
        "pool": spec.pool.name,
        "site": spec.site,
        "spread_group": spec.spread_group.name,
        "title": spec.title,
        "labels": labels.labels_of(spec),
        "licences": set(spec.licences),
        "dedicated": has_dedicated_cpus(spec),
        "huge_pages": spec.placement.huge_page_bytes > 0,
        "gpus": len(spec.device_ids),
        "os": spec.os or "other",
        "timezone": time_zones.current_name(spec.timezone),
        "secure_boot": spec.secure_boot,
        "tpm": spec.tpm,
        "nested": wants_nested_virtualization(spec),
        "freeze": spec.freeze == agent_use.ON,
    }
    if imports.is_unfinished(spec):  # the source may have been reverted since the last copy
        current["generation_id"] = spec.generation_id
    return current


def _has_other_addresses(spec: messages.InstanceSpec, request: RepeatedRequest) -> bool:
    current = {*floating.first_leases(spec), *(ip_network(address.prefix) for address in spec.floating_addresses)}
    # For each requested address, the instance's addresses or prefixes that contain it. Empty: the instance lacks it.
    matches = [current.intersection(leases_around(text)) for text in request.addresses]
    is_stated = bool(request.stated.get("addresses"))
    if not imports.is_unfinished(spec):
        return is_stated and not all(matches)  # addresses that were added after the import are no difference
    has_unrequested_address = set().union(*matches) != current
    return not all(matches) or (is_stated and has_unrequested_address)


async def _has_other_private_networks(queries: Queries, spec: messages.InstanceSpec, requests: Sequence[str]) -> bool:
    current = {nic.network_id: nic.address.partition("/")[0] for nic in spec.private_cards}
    requested = await private_networks.wished(queries, requests, owner=spec.owner)
    # A request without an address accepts the current one.
    return current != {network.network_id: address or current.get(network.network_id) for network, address in requested}


def _has_other_firewalls(spec: messages.InstanceSpec, texts: Sequence[str]) -> bool:
    names_by_id = {firewall.firewall_id: firewall.name for firewall in spec.firewalls}
    requested_names = {names_by_id.get(name_or_id, name_or_id) for name_or_id in map(str.lower, texts)}
    return requested_names != set(names_by_id.values())


def _has_other_ports(spec: messages.InstanceSpec, texts: Sequence[str]) -> bool:
    current = {(port.protocol, port.guest_port): port.port for port in spec.ports}
    requested = map(published_ports.parse_wish, texts)
    public_ports = {(request.protocol, request.guest_port): request.port for request in requested}
    # A request without a public port accepts the current one.
    return current != {key: port or current.get(key) for key, port in public_ports.items()}
