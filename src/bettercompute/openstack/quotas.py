"""The quotas and limits of Nova, Neutron and Cinder. Only the provider changes them, through our own API."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final, NamedTuple

from fastapi import APIRouter, Depends, Request

from bettercompute.models.customers import CustomerShape
from bettercompute.models.firewalls import FirewallShape
from bettercompute.models.model import Model
from bettercompute.models.networks import PrivateNetworkShape
from bettercompute.openstack import refusals, rule_views, security_groups
from bettercompute.openstack.cloud import GIB, Caller, Cloud, Json
from bettercompute.protocol import limits
from bettercompute.vms import spread
from bettercompute.vms.network import firewalls

__all__: list[str] = []

router = APIRouter()

_UNLIMITED: Final = -1


class _Quota(NamedTuple):
    limit: int
    used: int = 0


_Quotas = Mapping[str, _Quota]


async def _account(cloud: Caller, request: Request) -> CustomerShape:
    if request.path_params.get("project") not in {None, cloud.project_id, cloud.me.owner}:
        raise refusals.Refusal(403, f"you can read only your own quotas: name the project {cloud.project_id}")
    return await cloud.api.call(CustomerShape, "GET", "account")


_Account = Annotated[CustomerShape, Depends(_account)]


@router.get("/compute/v2.1/os-quota-sets/{project}")
async def show_compute_quotas(cloud: Caller, account: _Account) -> Json:
    """Show Nova's quotas."""
    return {"quota_set": {"id": cloud.project_id} | _limits(await _of_nova(cloud, account))}


@router.get("/compute/v2.1/os-quota-sets/{project}/detail")
async def show_compute_usage(cloud: Caller, account: _Account) -> Json:
    """Show them with their usage."""
    return {"quota_set": {"id": cloud.project_id} | _usage(await _of_nova(cloud, account), "in_use")}


@router.get("/compute/v2.1/limits")
async def show_compute_limits(cloud: Caller, account: _Account) -> Json:
    """Show the same under the names of Nova's limits."""
    return _absolute(
        await _of_nova(cloud, account),
        instances=("maxTotalInstances", "totalInstancesUsed"),
        cores=("maxTotalCores", "totalCoresUsed"),
        ram=("maxTotalRAMSize", "totalRAMUsed"),
        floating_ips=("maxTotalFloatingIps", "totalFloatingIpsUsed"),
        security_groups=("maxSecurityGroups", "totalSecurityGroupsUsed"),
        server_groups=("maxServerGroups", "totalServerGroupsUsed"),
        key_pairs=("maxTotalKeypairs",),
        security_group_rules=("maxSecurityGroupRules",),
        server_group_members=("maxServerGroupMembers",),
        metadata_items=("maxServerMeta", "maxImageMeta"),
        injected_files=("maxPersonality",),
        injected_file_content_bytes=("maxPersonalitySize",),
    )


@router.get("/network/v2.0/quotas/{project}")
async def show_network_quotas(cloud: Caller, account: _Account) -> Json:
    """Show Neutron's quotas. Terraform would read a missing one as 0."""
    return {"quota": _limits(await _of_neutron(cloud, account))}


@router.get("/network/v2.0/quotas/{project}/details")
@router.get("/network/v2.0/quotas/{project}/details.json")
async def show_network_usage(cloud: Caller, account: _Account) -> Json:
    """Show them with their usage."""
    return {"quota": _usage(await _of_neutron(cloud, account), "used")}


@router.get("/volume/v3/os-quota-sets/{project}")
async def show_volume_quotas(cloud: Caller, account: _Account, usage: str = "") -> Json:
    """Show Cinder's quotas, and on request their usage."""
    found = await _of_cinder(cloud, account)
    shown = _usage(found, "in_use") if usage.lower() == "true" else _limits(found)
    return {"quota_set": {"id": cloud.project_id} | shown}


@router.get("/volume/v3/limits")
async def show_volume_limits(cloud: Caller, account: _Account) -> Json:
    """Show the same under the names of Cinder's limits."""
    return _absolute(
        await _of_cinder(cloud, account),
        volumes=("maxTotalVolumes", "totalVolumesUsed"),
        gigabytes=("maxTotalVolumeGigabytes", "totalGigabytesUsed"),
        snapshots=("maxTotalSnapshots", "totalSnapshotsUsed"),
        backups=("maxTotalBackups", "totalBackupsUsed"),
        backup_gigabytes=("maxTotalBackupGigabytes", "totalBackupGigabytesUsed"),
    )


async def _of_nova(cloud: Cloud, account: CustomerShape) -> _Quotas:
    return {
        "instances": _account_quota(account, "instances"),
        "cores": _account_quota(account, "vcpus"),
        "ram": _account_quota(account, "memory_bytes", limits.MIB),
        "fixed_ips": _account_quota(account, "addresses"),
        "floating_ips": _account_quota(account, "floating"),
        "key_pairs": await _counted(cloud, "ssh-keys", limits.MAX_SAVED_SSH_KEYS),
        "security_groups": await _counted(cloud, "firewalls", firewalls.PER_OWNER_MAX),
        "server_groups": await _counted(cloud, "spread-groups", spread.GROUPS_MAX),
        # These apply to each group or server, so Nova shows no usage either.
        "security_group_rules": _Quota(limits.MAX_NETWORK_RULES),
        "server_group_members": _Quota(spread.MEMBERS_MAX),
        "metadata_items": _Quota(limits.MAX_INSTANCE_LABELS),
        **dict.fromkeys(("injected_files", "injected_file_content_bytes", "injected_file_path_bytes"), _Quota(0)),
    }


async def _of_neutron(cloud: Cloud, account: CustomerShape) -> _Quotas:
    """Return Neutron's quotas. Subnets, ports and rules are limited per network or group, so those are multiplied."""
    networks, servers = _account_quota(account, "networks"), _account_quota(account, "instances")
    subnets = sum(len(network.subnets) for network in await cloud.api.every(PrivateNetworkShape, "private-networks"))
    ports = len(await cloud.api.every(Model, "reserved-addresses"))
    groups = await cloud.api.every(FirewallShape, "firewalls")
    names = security_groups.names_of(groups)
    rules = sum(len(rule_views.views(cloud, group, names)) for group in groups)
    has_limit = networks.limit != _UNLIMITED
    ports_max = networks.limit * limits.MAX_RESERVED_ADDRESSES + servers.limit  # plus one port for each server
    return {
        "network": networks,
        "subnet": _Quota(networks.limit * limits.MAX_SUBNETS if has_limit else _UNLIMITED, subnets),
        "port": _Quota(ports_max if has_limit and servers.limit != _UNLIMITED else _UNLIMITED, ports + servers.used),
        "router": await _counted(cloud, "routers", limits.MAX_ROUTERS),
        "floatingip": _account_quota(account, "floating"),
        "security_group": _Quota(firewalls.PER_OWNER_MAX, len(groups)),
        "security_group_rule": _Quota(firewalls.PER_OWNER_MAX * firewalls.RULES_MAX, rules),
    }


async def _of_cinder(cloud: Cloud, account: CustomerShape) -> _Quotas:
    return {
        "volumes": await _counted(cloud, "volumes", limits.MAX_CUSTOMER_VOLUMES if account.volumes_offered else 0),
        "gigabytes": _account_quota(account, "disk_bytes", GIB),  # root disks share this quota
        **dict.fromkeys(("snapshots", "backups", "backup_gigabytes"), _Quota(0)),
    }


def _account_quota(account: CustomerShape, name: str, unit: int = 1) -> _Quota:
    """Return the limit and the usage of one of our quotas, in multiples of `unit`.

    The limit is rounded down and the usage up, so that whatever seems free can really be ordered.
    """
    limit = account.quotas[name]  # `account.held` has the usage under the same names
    return _Quota(_UNLIMITED if limit is None else limit // unit, -(-account.held[name] // unit))


async def _counted(cloud: Cloud, path: str, limit: int) -> _Quota:
    """Return a quota with a fixed limit, whose usage is the length of the native list at `path`."""
    return _Quota(limit, len(await cloud.api.every(Model, path)))


def _limits(found: _Quotas) -> Json:
    return {name: quota.limit for name, quota in found.items()}


def _usage(found: _Quotas, usage_field: str) -> Json:
    return {name: {"limit": quota.limit, usage_field: quota.used, "reserved": 0} for name, quota in found.items()}


def _absolute(found: _Quotas, **fields: tuple[str, ...]) -> Json:
    """Return the body of `/limits`.

    Each keyword is the name of a quota, and its value lists the fields that show it. A field that ends in `Used` gets
    the usage, and any other gets the limit.
    """
    absolute = {
        field: found[name].used if field.endswith("Used") else found[name].limit
        for name in fields
        for field in fields[name]
    }
    return {"limits": {"rate": [], "absolute": absolute}}
