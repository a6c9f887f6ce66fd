"""Test a node's GPUs for `capacity check`.

A trial hands a free GPU over to a dummy booking, and cleans it as at a booking's end. A device has a `uuid` only while
NVIDIA's driver has it, and a `parent_id` only if it is a MIG partition. `key` is a device's id.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from bettercompute.daemon.devices.allocation import Allocation, Host
from bettercompute.daemon.devices.persistence import SLOW_START
from bettercompute.daemon.devices.ports import DeviceFailed
from bettercompute.daemon.devices.rules import Record
from bettercompute.daemon.devices.watch import Watch
from bettercompute.protocol import gpu_faults, gpu_models, messages

__all__ = ["try_gpus"]

# No allocation of the control plane has this id.
_TRIAL_ALLOCATION_ID: Final = "00000000-0000-0000-0000-000000000000"
_NAMED_MAX: Final = 3


async def try_gpus(host: Host, watch: Watch) -> list[messages.HostCheck]:
    """Check every GPU's health, and run a trial on a free one. Only one trial may run at a time."""
    # Make the check list the GPUs again. If that fails, `look_failure` says why.
    watch.look_soon()
    await watch.check()
    faults = host.faults()
    checks = [_failed("gpu-health", fault.reason, f"{key}: {fault.message}") for key, fault in faults.items()]
    if watch.look_failure and not faults:
        checks.append(_failed("gpu-health", "nvml-failed", watch.look_failure))
    checks = checks or [messages.HostCheck(name="gpu-health", outcome="ok", message="no GPU has a fault")]
    for warning in watch.remarks():  # problems to fix before a customer meets them
        checks.append(
            messages.HostCheck(name="gpu-setup", outcome="warning", reason=warning.reason, message=warning.message)
        )
    return [*checks, *_check_without_driver(host), *await _check_link_widths(host), await _check_handover(host)]


def _check_without_driver(host: Host) -> Iterator[messages.HostCheck]:
    """Yield warnings about GPUs that are not bound to NVIDIA's driver between customers."""
    unbound = [
        device
        for key, device in host.devices.items()
        if not (device.uuid or host.fault_of(key) or _is_unbound_only_for_guest(host, key))
    ]
    unknown = {device.model for device in unbound if not (device.memory_bytes or gpu_models.is_known(device.model))}
    for model in sorted(unknown):
        message = (
            f"this release does not know the GPU {model}, so its driver may give it another name: "
            "set its price by this name, after `update-pciids` if the name is only a PCI id"
        )
        yield messages.HostCheck(name="gpu-name", outcome="warning", reason="unknown-gpu", message=message)
    if unbound:
        message = (
            f"NVIDIA's driver does not have {', '.join(device.device_id for device in unbound[:_NAMED_MAX])}"
            f"{' and others' if len(unbound) > _NAMED_MAX else ''}, so no memory errors are read, and the ECC and MIG "
            "mode that a customer sets stay for the next: leave NVIDIA's GPUs with their driver to have them restored"
        )
        yield messages.HostCheck(name="gpu-cleaning", outcome="warning", reason="no-cleaning", message=message)


def _is_unbound_only_for_guest(host: Host, key: str) -> bool:
    # Only the driver reports the memory size. So an allocated GPU with a known size had the driver before its guest.
    return bool(host.devices[key].memory_bytes and host.holder_of(key))


async def _check_link_widths(host: Host) -> list[messages.HostCheck]:
    """Compare the PCIe links of the GPUs without NVIDIA's driver.

    It is only a warning: some models narrow their link at rest, and only the driver tells whether a GPU is at rest.
    """
    models = {key: device.model for key, device in host.devices.items() if not device.uuid}
    readings = await host.driver.examine(list(models))
    checks = []
    for key, reading in readings.items():
        widest = max(other.lanes for other_key, other in readings.items() if models[other_key] == models[key])
        lanes = min(widest, reading.lanes_max or widest)  # its slot may be narrower than its neighbours'
        if 0 < reading.lanes < lanes:
            message = f"{key} has {reading.lanes} PCIe lanes, and its neighbours {lanes}: reseat it, or check its riser"
            checks.append(
                messages.HostCheck(name="gpu-link", outcome="warning", reason=gpu_faults.PCIE_NARROW, message=message)
            )
    return checks


async def _check_handover(host: Host) -> messages.HostCheck:
    """Run a trial on a free GPU, if there is one."""
    usable = [key for key, device in host.devices.items() if device.uuid and host.fault_of(key) is None]
    free = [key for key in usable if host.holder_of(key) is None and key not in host.not_clean]
    if not free:
        message = "no GPU that NVIDIA's driver has is sound and free"
        return messages.HostCheck(name="gpu-handover", outcome="skipped", reason="no-free-gpu", message=message)
    if host.cleaner.persistence.remarks():  # persistence mode is off, and the driver is slow
        message = "it would take minutes without persistence mode"
        return messages.HostCheck(name="gpu-handover", outcome="skipped", reason=SLOW_START, message=message)
    # Test the last GPU, because bookings take the first. Prefer a whole GPU to a MIG part.
    key = max(free, key=lambda key: (not host.device(key).parent_id, key))
    record = Record(entry=messages.DeviceAssignment(allocation_id=_TRIAL_ALLOCATION_ID))
    # While it is among the host's allocations, the trial holds the GPU, so no booking gets it.
    trial = host.allocations[_TRIAL_ALLOCATION_ID] = Allocation(host, record)
    try:
        await trial.try_out(key)
    except DeviceFailed as failure:
        return _failed("gpu-handover", failure.reason, failure.message)
    finally:
        del host.allocations[_TRIAL_ALLOCATION_ID]
    was_reset = host.cleaner.settings().reset and not host.device(key).parent_id
    message = f"{key} was handed over and {'reset' if was_reset else 'taken back'}"
    return messages.HostCheck(name="gpu-handover", outcome="ok", message=message)


def _failed(name: str, reason: str, message: str) -> messages.HostCheck:
    return messages.HostCheck(name=name, outcome="failed", reason=reason, message=message)
