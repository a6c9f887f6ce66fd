"""Read the health and the settings of NVIDIA's GPUs from sysfs and NVML, and change the settings. All of it blocks."""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from bettercompute.daemon.devices.ports import COMPUTE, ECC, MIG, PERSISTENCE, POWER_LIMIT, DeviceFailed, Modes, Reading
from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.handlers._nvml import open_nvml
from bettercompute.daemon.instances.passthrough import nvswitches
from bettercompute.daemon.inventory.findings import Findings
from bettercompute.daemon.inventory.gpus import MAX_MIG_DEVICES, MAX_NVLINKS, is_virtual_function
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.inventory.places import PCI
from bettercompute.protocol import gpu_faults

__all__ = ["configure", "examine", "if_supported", "links_up"]

# The suffix of NVML's getter and setter for each setting.
_NVML_SUFFIXES: Final = {
    ECC: "EccMode",
    MIG: "MigMode",
    PERSISTENCE: "PersistenceMode",
    COMPUTE: "ComputeMode",
    POWER_LIMIT: "PowerManagementLimit",
}
_GONE: Final = Reading(
    fault=gpu_faults.GONE, message="it has fallen off the bus: power-cycle the node, and reseat or replace the GPU"
)
_REMAP_FAILED: Final = (gpu_faults.REMAP_FAILED, "a bad row of its memory could not be remapped: replace the GPU")
# NVML's bits for hardware causes of lowered clocks. 0x08 comes last, because it is also set with 0x80 and 0x40.
_SLOWDOWNS: Final = {0x80: "the power brake", 0x40: "overheating", 0x08: "a hardware slowdown"}
# NVML's field ids. They are given as numbers, because older versions of pynvml have no constant for 230.
_RETIRED_BY_SINGLE_BITS: Final = 29
_RETIRED_BY_DOUBLE_BITS: Final = 30
_RETIREMENT_PENDING: Final = 31
_RECOVERY_ACTION: Final = 230
_FIELDS: Final = (_RETIRED_BY_SINGLE_BITS, _RETIRED_BY_DOUBLE_BITS, _RETIREMENT_PENDING, _RECOVERY_ACTION)
# The counts at which DCGM fails a GPU.
_RETIRED_PAGES_LIMIT: Final = 63
_REMAPPED_ROWS_LIMIT: Final = 512
_LANES_MAX: Final = 32
_NO_FABRIC: Final = "it is not in the NVSwitch fabric, so CUDA fails with error 802: check nvidia-fabricmanager.service"


def examine(root: HostRoot, addresses: Collection[str]) -> dict[str, Reading]:
    """Return a reading of each GPU. For a GPU that is not bound to NVIDIA's driver, only the PCI bus is read."""
    found = {}
    for address in addresses:
        if not _answers_on_bus(root, address):
            found[address] = _GONE
        elif (driver := root.link_name(f"{PCI}/{address}/driver")) != "nvidia":
            message = f"{driver or 'no driver'} has it, and not NVIDIA's: load that, or reboot the node"
            found[address] = Reading(
                fault=gpu_faults.NO_DRIVER,
                message=message,
                lanes=_sysfs_lanes(root, f"{address}/current_link_width"),
                lanes_max=_sysfs_lanes(root, f"{address}/../max_link_width"),  # `..` is the slot's PCIe port
            )
    if with_driver := [address for address in addresses if address not in found]:
        try:
            has_switches = bool(nvswitches(root))
            with open_nvml(root.calls.nvml) as nvml:
                found |= {address: _reading(root, nvml, address, has_switches=has_switches) for address in with_driver}
        except HandlerFailed as failure:
            message = f"{failure.message}: after an upgrade of the driver, load its modules again or reboot the node"
            found |= dict.fromkeys(with_driver, Reading(fault=gpu_faults.NVML_FAILED, message=message))
    return found


def configure(root: HostRoot, address: str, modes: Modes) -> None:
    """Change settings of a GPU. Raises `DeviceFailed`."""
    try:
        with open_nvml(root.calls.nvml) as nvml:
            handle = nvml.nvmlDeviceGetHandleByPciBusId(address)
            for name, suffix in _NVML_SUFFIXES.items():
                if name in modes:
                    if_supported(nvml, getattr(nvml, f"nvmlDeviceSet{suffix}"), handle, modes[name])
    except HandlerFailed as failure:
        raise DeviceFailed(f"its {' and '.join(modes)} cannot be set: {failure.message}") from None


def if_supported(nvml: Any, function: Callable[..., Any], *arguments: Any) -> Any:
    """Return the answer, or None if this model or this driver has no such function."""
    try:
        return function(*arguments)
    except nvml.NVMLError as error:
        if error.value not in (nvml.NVML_ERROR_NOT_SUPPORTED, nvml.NVML_ERROR_FUNCTION_NOT_FOUND):
            raise
        return None


def links_up(nvml: Any, handle: Any) -> list[int]:
    """Return the numbers of the NVLinks that are up."""
    found = []
    with contextlib.suppress(nvml.NVMLError):  # it has no more links, or none at all
        for link in range(MAX_NVLINKS):
            if nvml.nvmlDeviceGetNvLinkState(handle, link) == nvml.NVML_FEATURE_ENABLED:
                found.append(link)  # noqa: PERF401 - the links before an error must stay in the list
    return found


def mig_handles_of(nvml: Any, handle: Any) -> dict[str, Any]:
    """Return the handles of a GPU's MIG devices, by their UUIDs."""
    found = {}
    for index in range(min(nvml.nvmlDeviceGetMaxMigDeviceCount(handle), MAX_MIG_DEVICES)):
        try:
            mig_handle = nvml.nvmlDeviceGetMigDeviceHandleByIndex(handle, index)
        except nvml.NVMLError as error:
            if error.value != nvml.NVML_ERROR_NOT_FOUND:  # an unused slot
                raise
        else:
            found[nvml.nvmlDeviceGetUUID(mig_handle)] = mig_handle
    return found


def _answers_on_bus(root: HostRoot, address: str) -> bool:
    """Return whether a device still answers on the PCI bus.

    sysfs keeps a device that has stopped answering, but its configuration space then reads as all ones.
    A virtual function's ids always read as all ones, so its physical function is read instead.
    """
    config = "physfn/config" if is_virtual_function(root, address) else "config"
    try:
        with (root.folder / PCI / address / config).open("rb", buffering=0) as file:
            return file.read(2) != b"\xff\xff"
    except OSError:
        return root.exists(f"{PCI}/{address}")


def _reading(root: HostRoot, nvml: Any, address: str, *, has_switches: bool) -> Reading:
    modes: dict[str, int] = {}
    try:
        handle = nvml.nvmlDeviceGetHandleByPciBusId(address)
        for name, suffix in _NVML_SUFFIXES.items():
            if (value := if_supported(nvml, getattr(nvml, f"nvmlDeviceGet{suffix}"), handle)) is not None:
                modes[name] = value if isinstance(value, int) else value[0]  # the present mode, not the pending one
        rows = if_supported(nvml, nvml.nvmlDeviceGetRemappedRows, handle) or (0, 0, 0, 0)
        _, remapped_rows, is_remap_pending, has_remap_failed = rows
        fields = _fields(nvml, handle)
        fault: tuple[str, str] | None = _REMAP_FAILED if has_remap_failed else None
        if fault is None and not modes.get(MIG):  # MIG turns NVLink off, so such a GPU is never in the fabric
            fault = _fabric_fault(root, nvml, handle)
        reason, message = fault or ("", "")
        error_type, counter_type = nvml.NVML_MEMORY_ERROR_TYPE_UNCORRECTED, nvml.NVML_VOLATILE_ECC
        return Reading(
            uuid=nvml.nvmlDeviceGetUUID(handle),
            fault=reason,
            message=message,
            links=None if modes.get(MIG) else len(links_up(nvml, handle)),
            modes=modes,
            model=nvml.nvmlDeviceGetName(handle),
            errors=if_supported(nvml, nvml.nvmlDeviceGetTotalEccErrors, handle, error_type, counter_type) or 0,
            slowdown=_slowdown(nvml, handle),
            lanes=_number_or_zero(nvml, nvml.nvmlDeviceGetCurrPcieLinkWidth, handle),
            lanes_max=_lanes_max(root, nvml, handle, address),
            performance_state=_number_or_zero(nvml, nvml.nvmlDeviceGetPerformanceState, handle),
            has_switches=has_switches,
            parts=frozenset(mig_handles_of(nvml, handle) if modes.get(MIG) else ()),
            wear=_wear(nvml, handle, fields, remapped_rows=remapped_rows),
            has_pending_repair=bool(is_remap_pending or fields[_RETIREMENT_PENDING]),
            recovery=fields[_RECOVERY_ACTION],
        )
    except nvml.NVMLError as error:
        if error.value == nvml.NVML_ERROR_GPU_IS_LOST:
            return _GONE
        message = f"NVML: {error}: look for NVRM in the kernel log, and reboot the node"
        return Reading(fault=gpu_faults.NVML_FAILED, message=message, modes=modes)  # a reset needs the modes


def _fields(nvml: Any, handle: Any) -> dict[int, int]:
    """Return the values of NVML's fields. One that this model or this driver does not know is 0."""
    found = dict.fromkeys(_FIELDS, 0)
    with contextlib.suppress(nvml.NVMLError):
        for field_value in nvml.nvmlDeviceGetFieldValues(handle, list(_FIELDS)):
            if field_value.nvmlReturn == nvml.NVML_SUCCESS:
                found[field_value.fieldId] = field_value.value.uiVal
    return found


def _wear(nvml: Any, handle: Any, fields: Mapping[int, int], *, remapped_rows: int) -> str:
    """Return which of NVIDIA's limits on memory errors the GPU has reached. Empty: none."""
    if (pages := fields[_RETIRED_BY_SINGLE_BITS] + fields[_RETIRED_BY_DOUBLE_BITS]) >= _RETIRED_PAGES_LIMIT:
        return f"{pages} pages of its memory are retired"
    if remapped_rows >= _REMAPPED_ROWS_LIMIT:
        return f"{remapped_rows} rows of its memory were remapped after uncorrectable errors"
    status = nvml.c_nvmlEccSramErrorStatus_v1_t()
    with contextlib.suppress(nvml.NVMLError):  # older models and drivers do not report it
        nvml.nvmlDeviceGetSramEccErrorStatus(handle, ctypes.byref(status))
    return "the errors of its SRAM have passed NVIDIA's threshold" if status.bThresholdExceeded else ""


def _slowdown(nvml: Any, handle: Any) -> str:
    """Return the hardware's cause for lowering the clocks. Empty: none."""
    # Drivers before 535 have only the second name, and NVIDIA means to remove it.
    names = ("nvmlDeviceGetCurrentClocksEventReasons", "nvmlDeviceGetCurrentClocksThrottleReasons")
    answers = (_number_or_zero(nvml, getattr(nvml, name), handle) for name in names if hasattr(nvml, name))
    reason_bits = next(filter(None, answers), 0)
    return next((cause for bit, cause in _SLOWDOWNS.items() if reason_bits & bit), "")


def _lanes_max(root: HostRoot, nvml: Any, handle: Any, address: str) -> int:
    # NVML may report the card's 16 lanes even in a slot that has 8. In sysfs, `..` is the slot's PCIe port.
    slot_lanes = Findings(root).number(f"{PCI}/{address}/../max_link_width")
    card_lanes = _number_or_zero(nvml, nvml.nvmlDeviceGetMaxPcieLinkWidth, handle)
    return min(filter(None, (slot_lanes, card_lanes)), default=0)


def _sysfs_lanes(root: HostRoot, file: str) -> int:
    """Return a number of lanes from sysfs, or 0. A device that is powered off reads as 63 or 255."""
    lanes = Findings(root).number(f"{PCI}/{file}") or 0
    return lanes if lanes <= _LANES_MAX else 0


def _number_or_zero(nvml: Any, function: Callable[..., Any], handle: Any) -> int:
    """Return a performance value from NVML, or 0 on an error. A GPU that cannot report it still works."""
    try:
        return int(function(handle))
    except nvml.NVMLError:
        return 0


def _fabric_fault(root: HostRoot, nvml: Any, handle: Any) -> tuple[str, str] | None:
    info = nvml.c_nvmlGpuFabricInfo_t()
    if_supported(nvml, nvml.nvmlDeviceGetGpuFabricInfo, handle, ctypes.byref(info))
    if info.state != nvml.NVML_GPU_FABRIC_STATE_NOT_SUPPORTED:
        is_up = info.state == nvml.NVML_GPU_FABRIC_STATE_COMPLETED and not info.status  # 0 is NVML_SUCCESS
    else:
        # Before Hopper, NVML has no fabric state. It counts as up without NVSwitches, or if Fabric Manager runs.
        is_up = not root.exists("dev/nvidia-nvswitchctl") or not nvswitches(root) or _fabric_manager_runs(root)
    return None if is_up else (gpu_faults.FABRIC_DOWN, _NO_FABRIC)


def _fabric_manager_runs(root: HostRoot) -> bool:
    files = Findings(root)
    pids = filter(str.isdecimal, files.entries("proc", expected=False))
    return any(files.optional(f"proc/{pid}/comm") == "nv-fabricmanage" for pid in pids)  # cut to 15 characters
