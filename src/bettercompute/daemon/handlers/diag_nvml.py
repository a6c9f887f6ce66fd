"""`diag.nvml`: the current state of GPUs. Values that a GPU model lacks are absent; a failed read has a reason."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from bettercompute.daemon.handlers import Handler, HandlerContext
from bettercompute.daemon.handlers._nvml import (
    LoadNvml,
    handle_of,
    load_live,
    open_nvml,
    processes_of,
    program_name,
    run_nvml,
)
from bettercompute.daemon.inventory.gpus import MAX_GPUS, NVML, kernel_address, nvml_reason
from bettercompute.daemon.inventory.host import READ_FAILED
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS, encode_result

_THROTTLE_PREFIX = "nvmlClocksThrottleReason"


class DiagNvml:
    """Uses the NVML that `load` returns; tests pass a recorded one."""

    kind = "diag.nvml"

    def __init__(self, load: LoadNvml = load_live) -> None:
        self._load = load

    async def run(self, context: HandlerContext) -> bytes:
        """Query the GPUs and return the serialized `DiagNvmlResult`."""
        payload = context.payload
        assert isinstance(payload, messages.DiagNvmlPayload), "the kind table names the payload"
        result = await run_nvml(partial(self._read, list(payload.gpu_uuids), processes=payload.processes))
        return encode_result(KINDS[self.kind], result)

    def _read(self, uuids: Sequence[str], *, processes: bool) -> messages.DiagNvmlResult:
        with open_nvml(self._load) as nvml:
            cuda = _call_if_supported(nvml, nvml.nvmlSystemGetCudaDriverVersion)  # 12040 means 12.4
            result = messages.DiagNvmlResult(
                driver_version=_call_if_supported(nvml, nvml.nvmlSystemGetDriverVersion),
                nvml_version=_call_if_supported(nvml, nvml.nvmlSystemGetNVMLVersion),
                cuda_version=cuda and f"{cuda // 1000}.{cuda % 1000 // 10}",
            )
            indexes = {nvml.nvmlDeviceGetIndex(handle_of(nvml, uuid)) for uuid in uuids}
            # Without `uuids`, read all GPUs.
            for index in sorted(indexes) or range(min(nvml.nvmlDeviceGetCount(), MAX_GPUS)):
                result.gpus.append(_GpuReader(nvml, index).diagnosis(processes=processes))
            return result


HANDLER: Handler = DiagNvml()


def _call_if_supported(nvml: Any, function: Callable[[], Any]) -> Any:
    """Return the answer, or None if this driver does not have the function."""
    try:
        return function()
    except nvml.NVMLError as error:
        if error.value != nvml.NVML_ERROR_FUNCTION_NOT_FOUND:
            raise
        return None


class _GpuReader:
    """Reads the values of one GPU, with one NVML call per value."""

    def __init__(self, nvml: Any, index: int) -> None:
        self._nvml = nvml
        self._gpu = messages.GpuDiagnosis(index=index)

    def diagnosis(self, *, processes: bool) -> messages.GpuDiagnosis:
        nvml, gpu = self._nvml, self._gpu
        handle = self._query("index", nvml.nvmlDeviceGetHandleByIndex, gpu.index)
        if handle is None:
            return gpu
        self._read_field("uuid", nvml.nvmlDeviceGetUUID, handle)
        self._read_field("name", nvml.nvmlDeviceGetName, handle)
        self._read_field("temperature_celsius", nvml.nvmlDeviceGetTemperature, handle, nvml.NVML_TEMPERATURE_GPU)
        self._read_field("power_milliwatts", nvml.nvmlDeviceGetPowerUsage, handle)
        self._read_field("power_limit_milliwatts", nvml.nvmlDeviceGetEnforcedPowerLimit, handle)
        for name, kind in (
            ("ecc_corrected", nvml.NVML_MEMORY_ERROR_TYPE_CORRECTED),
            ("ecc_uncorrected", nvml.NVML_MEMORY_ERROR_TYPE_UNCORRECTED),
        ):
            self._read_field(name, nvml.nvmlDeviceGetTotalEccErrors, handle, kind, nvml.NVML_VOLATILE_ECC)
        pci = self._query("pci_address", nvml.nvmlDeviceGetPciInfo, handle)
        if pci is not None:
            gpu.pci_address = kernel_address(pci.busId)
        utilization = self._query("utilization_percent", nvml.nvmlDeviceGetUtilizationRates, handle)
        if utilization is not None:
            gpu.utilization_percent = utilization.gpu
        memory = self._query("memory", nvml.nvmlDeviceGetMemoryInfo, handle)
        if memory is not None:
            gpu.memory_used_bytes, gpu.memory_total_bytes = memory.used, memory.total
        remapped = self._query("remapped_rows", nvml.nvmlDeviceGetRemappedRows, handle)
        if remapped is not None:
            correctable_rows, uncorrectable_rows, is_pending, has_failed = remapped
            gpu.remapped_rows = correctable_rows + uncorrectable_rows
            gpu.remap_pending, gpu.remap_failed = bool(is_pending), bool(has_failed)
        self._read_throttle_reasons(handle)
        if processes:
            self._read_processes(handle)
        return gpu

    def _read_throttle_reasons(self, handle: Any) -> None:
        nvml = self._nvml
        active_bits = self._query("throttle_reasons", nvml.nvmlDeviceGetCurrentClocksThrottleReasons, handle)
        # pynvml has a constant for the bit of each reason. `All` is the mask of all bits.
        bits = {
            name.removeprefix(_THROTTLE_PREFIX): getattr(nvml, name)
            for name in dir(nvml)
            if name.startswith(_THROTTLE_PREFIX)
        }
        reasons = {name: bit for name, bit in bits.items() if name != "All" and isinstance(bit, int)}
        if active_bits:
            self._gpu.throttle_reasons.extend(sorted(name for name, bit in reasons.items() if bit & active_bits))

    def _read_processes(self, handle: Any) -> None:
        found = self._query("processes", lambda device: processes_of(self._nvml, device), handle)
        if found is None:
            return
        for pid, memory_bytes in sorted(found.memory_bytes.items()):
            self._gpu.processes.add(pid=pid, name=program_name(pid), memory_bytes=memory_bytes)
        for function in found.missing:
            self._gpu.unreadable.add(what=f"{NVML} processes", reason=f"{READ_FAILED}: the driver has no {function}")

    def _read_field(self, name: str, function: Callable[..., Any], *arguments: Any) -> None:
        answer = self._query(name, function, *arguments)
        if answer is not None:
            setattr(self._gpu, name, answer)

    def _query(self, name: str, function: Callable[..., Any], *arguments: Any) -> Any:
        """Return NVML's answer, or None. Any error but "not supported" is reported as `name` being unreadable."""
        nvml = self._nvml
        try:
            return function(*arguments)
        except nvml.NVMLError as error:
            if error.value != nvml.NVML_ERROR_NOT_SUPPORTED:
                reason = f"{nvml_reason(nvml, error)}: {error}"
                self._gpu.unreadable.add(what=f"{NVML} {name}", reason=reason)
            return None
