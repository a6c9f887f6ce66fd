"""Take single GPUs out of service, and put them back. See docs/gpus/gpu-health.md.

`host.room` is the host's capacity report. A device's id is its PCI address, except for a MIG instance, which has its
GPU's address in `parent_id`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final

from bettercompute.capacity.room import Host
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.capacity import room
from bettercompute.services.context import ServiceContext
from bettercompute.store import capacity, capacity_gpus, conditions, controller_runs
from bettercompute.store.database import Transaction
from bettercompute.text.quoting import printable, shown

__all__ = ["DEVICE_DISABLED", "disable", "enable"]

DEVICE_DISABLED: Final = "DeviceDisabled"

# A PCI address, as the kernel, lspci, nvidia-smi or an NVIDIA Xid error writes it. The groups are the domain
# (optional), bus:device, and .function (optional).
_ADDRESS: Final = re.compile(r"(?:pci:)?(?:([0-9a-f]{4,8}):)?([0-9a-f]{2}:[0-9a-f]{2})(\.[0-7])?")
_SHOWN_MAX: Final = 16


async def disable(
    context: ServiceContext, transaction: Transaction, node_id: str, names: Sequence[str], *, why: str, asked_by: str
) -> list[str]:
    """Take these GPUs out of service, and return their PCI addresses. Current customers keep them."""
    host = await _lock(transaction, node_id)
    addresses = sorted({_address(host, name) for name in names})
    fault = messages.DeviceFault(message=printable(why), since_ms=await controller_runs.now_ms(transaction))
    await _store(transaction, node_id, {**host.disabled_gpus, **dict.fromkeys(addresses, fault)}, cleared_ms={})
    await _record(context, transaction, node_id, "disable", asked_by=asked_by, gpus=addresses, why=why)
    return addresses


async def enable(
    context: ServiceContext, transaction: Transaction, node_id: str, names: Sequence[str], *, asked_by: str
) -> list[str]:
    """Undo `disable`, make the node clear its reported faults of these GPUs, and return their PCI addresses."""
    host = await _lock(transaction, node_id)
    addresses = sorted({_address(host, name) for name in names})
    reported_faults = {
        device.parent_id or device.device_id: device.fault for device in host.room.devices if device.HasField("fault")
    }
    cleared = {address: reported_faults[address] for address in addresses if address in reported_faults}
    still_disabled = {address: fault for address, fault in host.disabled_gpus.items() if address not in addresses}
    await _store(transaction, node_id, still_disabled, {address: fault.since_ms for address, fault in cleared.items()})
    faults = {address: printable(fault.reason) for address, fault in cleared.items()}
    await _record(context, transaction, node_id, "enable", asked_by=asked_by, gpus=addresses, faults=faults)
    return addresses


async def _lock(transaction: Transaction, node_id: str) -> Host:
    if await room.lock_host(transaction, node_id) is None:
        raise refuse(
            Reason.CONFLICT, f"node {node_id} sells nothing: `better-compute capacity enable {node_id}` comes first"
        )
    [host] = await capacity.hosts(transaction, node_ids=[node_id], with_gpus=True)
    return host


def _address(host: Host, name: str) -> str:
    """Return the PCI address of the GPU that an address or a UUID names. A MIG instance stands for its whole GPU."""
    address_by_name = {address: address for address in host.disabled_gpus}
    for device in host.devices:
        address = device.parent_id or device.device_id
        address_by_name |= dict.fromkeys(filter(None, (address, device.uuid.lower())), address)
    wanted = name.strip().lower()
    if parts := _ADDRESS.fullmatch(wanted):
        domain, bus_and_device, function = parts.groups()
        wanted = f"{int(domain or '0', 16):04x}:{bus_and_device}{function or '.0'}"
    if wanted not in address_by_name:
        listed = ", ".join(sorted(set(address_by_name.values()))[:_SHOWN_MAX]) or "none"
        raise refuse(
            Reason.NOT_FOUND, f"{host.node_id} has no GPU {shown(name)}: give a UUID or an address; it has {listed}"
        )
    return address_by_name[wanted]


async def _store(
    transaction: Transaction, node_id: str, disabled: Mapping[str, messages.DeviceFault], cleared_ms: Mapping[str, int]
) -> None:
    """Store the disabled GPUs, and in `cleared_ms` the start time of each cleared fault. Both are keyed by address."""
    await capacity_gpus.set_off_sale(transaction, node_id, disabled, cleared_ms)
    condition = conditions.NewCondition(
        node_id=node_id,
        type=DEVICE_DISABLED,
        source="controller",
        status=conditions.TRUE if disabled else conditions.FALSE,
        reason="disabled" if disabled else "",
        message="; ".join(f"{address}: {fault.message}" for address, fault in sorted(disabled.items())[:_SHOWN_MAX]),
    )
    await conditions.set_all(transaction, [condition])


async def _record(
    context: ServiceContext, transaction: Transaction, node_id: str, verb: str, *, asked_by: str, **details: object
) -> None:
    action, target = f"capacity.{verb}-gpu", f"node/{node_id}"
    await context.record(transaction, actor=asked_by, action=action, target=target, details=details, node_ids=[node_id])
