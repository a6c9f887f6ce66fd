"""The server's part of `capacity check --full`, which tests a host by running a VM on it.

A *check* is one run of that command. It holds a *lease* on the host, which the command keeps renewing. When the lease
ends, the controller deletes the check's VMs and backups. See docs/vms/full-check.md.

The CLI command drives a test VM through the ordinary API. Only its owner, `TEST_OWNER`, identifies it as a test VM. The
owner is stored in the VM's spec and backups, so even a restored database neither bills nor keeps them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from bettercompute.capacity import placement, topology
from bettercompute.capacity.room import Host
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services import spec_decisions
from bettercompute.services.backups import backups
from bettercompute.services.capacity import hosts, room
from bettercompute.services.commands.targets import Targets
from bettercompute.services.context import ServiceContext
from bettercompute.services.instances import creation, editing, lifecycle
from bettercompute.services.instances.creation import Placing
from bettercompute.services.instances.rights import Asker
from bettercompute.services.network import networks
from bettercompute.store import capacity, host_checks, images, instances
from bettercompute.store import networks as stored_networks
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.host_checks import HostCheck
from bettercompute.store.instances import Instance
from bettercompute.text.quoting import printable, shown
from bettercompute.vms.changes import Settings
from bettercompute.vms.entries import TEST_OWNER

__all__: list[str] = []

LEASE_MS: Final = 90_000
_ACTOR: Final = "capacity-check"
_WHY: Final = "its check has ended"
_IMAGES_MAX: Final = 1_000


async def begin(asker: Asker, transaction: Transaction, node_id: str) -> tuple[str, str | None]:
    """Begin a check.

    Return the check's id and a batch id. Approvers must sign that batch before the host runs any VM. It is None if no
    signature is needed.
    """
    context = asker.context
    await hosts.choose(transaction, Targets(node_ids=[node_id]))  # refuses a node that is unknown or has another role
    [host] = await hosts.register_and_lock_hosts(context, transaction, [node_id])
    if (other := await host_checks.get(transaction, node_id)) and other.is_running:
        fix = f"wait for its end, which is {LEASE_MS // 1000} s after its command has ended at the latest"
        raise conflict(Code.IN_USE, f"{other.asked_by} is checking {node_id} already", fix)
    if host.is_draining and host.allocations:
        problem = f"{node_id} is being drained, which would migrate the test VM away"
        raise conflict(Code.HOST_UNSUITABLE, problem, "check it when it is empty")
    check_id = f"check-{context.world.ids.random_bytes(6).hex()}"
    await host_checks.lease(transaction, node_id, check_id, asked_by=asker.name, lease_ms=LEASE_MS)
    await room.mark(transaction, [node_id])  # queue the host for the controller
    await context.record(
        transaction, actor=asker.name, action="capacity.check", target=f"node/{node_id}", details={"check_id": check_id}
    )
    batch_id = await spec_decisions.allow_instances(context, transaction, [node_id], asked_by=asker.name)
    return check_id, batch_id


async def renew(transaction: Transaction, node_id: str, check_id: str) -> None:
    """Extend a check's lease. Refuses if the lease has already ended."""
    check = await _lock_check(transaction, node_id, check_id)
    await host_checks.lease(transaction, node_id, check_id, asked_by=check.asked_by, lease_ms=LEASE_MS)


async def end(transaction: Transaction, node_id: str, check_id: str, *, result: Mapping[str, Any] | None) -> None:
    """End the lease, after which the controller removes what the check has made. Keep a result with the host."""
    check = await _lock_check(transaction, node_id, check_id, may_have_ended=True)
    await host_checks.lease(transaction, node_id, check_id, asked_by=check.asked_by, lease_ms=0)
    if result is not None:
        await host_checks.set_result(transaction, node_id, result)


async def find_test_vm_obstacle(queries: Queries, node_id: str) -> str:
    """Return the first reason why a host takes no test VM at all. Empty: there is none."""
    [host] = await hosts.read(queries, [node_id])
    # A host may be checked before it is enabled.
    return placement.why_closed(replace(host, enabled=True))


async def create_instance(
    asker: Asker,
    transaction: Transaction,
    node_id: str,
    check_id: str,
    *,
    image: str | None,
    network: str | None,
    ssh_keys: Sequence[str],
    settings: Settings,
    gpu: str | None,
) -> Instance:
    """Create the test VM of a running check. With `gpu`, it gets all GPUs of that GPU's IOMMU group."""
    # Checked without the host's lock, which `creation.create` takes later. If the lease ends in between, the controller
    # deletes the VM.
    _require_latest(await host_checks.get(transaction, node_id), check_id, may_have_ended=False)
    [host] = await hosts.read(transaction, [node_id])
    device_ids = _iommu_group_of(host, gpu) if gpu else ()
    network = network or await _default_network(transaction, node_id)
    return await creation.create(
        asker,
        transaction,
        name=check_id,
        image=image or await _default_image(transaction),
        ssh_keys=ssh_keys,
        settings=settings,
        placing=Placing(node_id=node_id, network=network, gpus=len(device_ids), device_ids=device_ids),
        is_test=True,
    )


async def remove_leftover(context: ServiceContext, transaction: Transaction, *, subject: str) -> None:
    """Remove a backup or a test VM that an ended check has left behind.

    `subject` is its kind and its key, joined by a slash, from `store.host_checks.list_leftover_resources`.
    """
    kind, _, key = subject.partition("/")
    if kind == "backup":  # `also_used` removes it even if it is in use
        await backups.remove_surplus(context, transaction, [key], asked_by=_ACTOR, why=_WHY, also_used=True)
    elif (instance := await instances.get(transaction, key)) and instance.entry.owner == TEST_OWNER:
        await lifecycle.change(editing.make_system_caller(context, _ACTOR, why=_WHY), transaction, instance, "delete")


async def _lock_check(
    transaction: Transaction, node_id: str, check_id: str, *, may_have_ended: bool = False
) -> HostCheck:
    await capacity.lock(transaction, node_ids=[node_id])
    return _require_latest(await host_checks.get(transaction, node_id), check_id, may_have_ended=may_have_ended)


def _require_latest(check: HostCheck | None, check_id: str, *, may_have_ended: bool) -> HostCheck:
    """Return `check`, the host's latest. Refuse unless it is `check_id` and, without `may_have_ended`, still runs."""
    if check is None or check.check_id != check_id or not (check.is_running or may_have_ended):
        problem = f"the check {shown(check_id)} has ended, or was not renewed for {LEASE_MS // 1000} s"
        raise conflict(Code.WRONG_STATE, problem, "begin another")
    return check


def _iommu_group_of(host: Host, address: str) -> tuple[str, ...]:
    """Return the GPU at a PCI address with the others of its IOMMU group, which can only be passed through together."""
    whole = [device for device in host.devices if not device.parent_id]  # not the MIG slices of a GPU
    if (gpu := next((device for device in whole if device.device_id == address), None)) is None:
        fix = f"`better-compute capacity show {host.node_id}` lists them"
        raise refuse(Reason.NOT_FOUND, f"{host.node_id} has no whole GPU {shown(address)}", fix=fix)
    if gpu not in topology.passable(whole, among=host.devices):
        why = printable(gpu.no_passthrough) or "another GPU of its IOMMU group cannot be passed through"
        raise conflict(Code.HOST_UNSUITABLE, f"no VM can get it: {why}")
    return tuple(
        device.device_id
        for device in whole
        if device is gpu or (device.iommu_group != "" and device.iommu_group == gpu.iommu_group)
    )


async def _default_image(queries: Queries) -> str:
    """Return the first Linux image that every customer may order. Images with a known login user are preferred."""
    found = await images.list_page(queries, owner="", after="", page_size=_IMAGES_MAX, backups=False)
    # `os` is empty unless the image is Windows.
    usable = [
        image
        for image in found
        if image.format in ("qcow2", "raw") and image.cloud_init and not (image.owner or image.os)
    ]
    if not usable:
        problem = "there is no Linux image with cloud-init that every customer may order"
        raise conflict(Code.IMAGE_UNUSABLE, problem, "add one with `better-compute images add`, or give --image")
    with_login_user = [image for image in usable if image.default_user]
    return (with_login_user or usable)[0].name


async def _default_network(queries: Queries, node_id: str) -> str:
    """Return a network from which the host can get an address. One with public addresses comes first."""
    for network in sorted(await stored_networks.page(queries), key=lambda network: network.nat):
        has_access = bool(await networks.list_hosts_with_access(queries, network, [node_id]))
        if has_access and not await networks.why_exhausted(queries, network.name, node_id=node_id):
            return network.name
    return networks.DEFAULT
