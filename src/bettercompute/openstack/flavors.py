"""Flavors are plans. A flavor's id is its name.

A plan is a product of our native API, with a size, limits and a price.
"""

from __future__ import annotations

from typing import Final

from fastapi import APIRouter, Response

from bettercompute.models.billing import PlanShape
from bettercompute.models.instances import InstanceShape
from bettercompute.openstack import refusals
from bettercompute.openstack.cloud import GIB, Caller, Cloud, Json
from bettercompute.openstack.listing import Listing
from bettercompute.protocol.limits import MIB

__all__: list[str] = []

router = APIRouter(prefix="/compute/v2.1/flavors")

# The flavor of a server that has no plan. No plan can have this name.
_WITHOUT_PLAN: Final = "+custom"


def flavor_id(instance: InstanceShape) -> str:
    """Return the flavor of a server."""
    return instance.plan or _WITHOUT_PLAN


async def resolve_plan(cloud: Cloud, reference: str) -> PlanShape:
    """Return the plan that a request names by a flavor's id or address."""
    name = reference.rpartition("/")[2]
    for plan in await cloud.api.every(PlanShape, "plans"):
        if plan.name == name:
            return plan
    raise refusals.unknown_reference("flavor", name)


@router.get("")
@router.get("/detail")
async def list_flavors(cloud: Caller, listing: Listing) -> Response:
    """List the plans that the customer may order."""
    listing.take("is_public")  # Nova ignores it too, unless an admin asks
    min_ram_mib = listing.take_number("minRam") or 0
    min_disk_gib = listing.take_number("minDisk") or 0
    found = (_view(cloud, plan.name, plan) for plan in await cloud.api.every(PlanShape, "plans"))
    return listing.brief_or_detailed(
        "flavors", (flavor for flavor in found if flavor["ram"] >= min_ram_mib and flavor["disk"] >= min_disk_gib)
    )


@router.get("/{key}")
async def show_flavor(key: str, cloud: Caller) -> Json:
    """Show a flavor, also a withdrawn one that a server has."""
    return {"flavor": _view(cloud, key, await _find_plan_or_server(cloud, key))}


@router.get("/{key}/os-extra_specs")
async def show_extra_specs(key: str, cloud: Caller) -> Json:
    """Show the GPUs and dedicated CPUs of a flavor, and what its network does not pass."""
    sizes = await _find_plan_or_server(cloud, key)
    gpus = sizes.gpus if isinstance(sizes, PlanShape) else len(sizes.device_ids)
    specs = {"hw:cpu_policy": "dedicated"} if sizes.dedicated else {}
    if isinstance(sizes, PlanShape) and sizes.nat:
        specs["network:nat"] = "not reachable from the internet without a floating IP or a published port"
    if sizes.deny_out:
        specs["network:blocked_outbound"] = ",".join(sizes.deny_out)
    if gpus:
        specs["pci_passthrough:alias"] = f"{sizes.gpu_model or 'gpu'}:{gpus}"
    return {"extra_specs": specs}


async def _find_plan_or_server(cloud: Cloud, key: str) -> PlanShape | InstanceShape:
    """Return the plan of this name, or else a server that has the plan, as a source of the flavor's sizes.

    A plan may be withdrawn while servers still have it, and Terraform cannot read a server whose flavor is missing.
    """
    # Only a customer with self-service, who may order servers, can list plans.
    plans = await cloud.api.every(PlanShape, "plans") if cloud.me.self_service else []
    for plan in plans:
        if plan.name == key:
            return plan
    async for instance in cloud.api.each(InstanceShape, "instances"):
        if flavor_id(instance) == key:
            return instance
    raise refusals.not_found("flavor", key)


def _view(cloud: Cloud, name: str, sizes: PlanShape | InstanceShape) -> Json:
    return {
        "id": name,
        "name": name,
        "vcpus": sizes.vcpus,
        "ram": sizes.memory_bytes // MIB,
        "disk": -(-sizes.disk_bytes // GIB),  # rounded up
        "swap": "",
        "rxtx_factor": 1.0,
        "OS-FLV-EXT-DATA:ephemeral": 0,
        "OS-FLV-DISABLED:disabled": not isinstance(sizes, PlanShape),
        "os-flavor-access:is_public": True,
        "links": cloud.links(f"/compute/v2.1/flavors/{name}"),
    }
