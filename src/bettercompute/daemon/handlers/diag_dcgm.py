"""`diag.dcgm`: run NVIDIA's diagnostics with dcgmi. It succeeds only if tests ran and none failed.

dcgmi names GPUs by number, and bcd by PCI address. If DCGM's daemon (the host engine) runs, the numbers are its own,
and stay the same. Otherwise they are NVML's indexes, which shift when a VM takes or returns a GPU.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from bettercompute.daemon.device_settings import XidAction
from bettercompute.daemon.handlers import (
    GpuHost,
    Handler,
    HandlerContext,
    HandlerDependencies,
    HandlerFailed,
    ProgramOutcome,
)
from bettercompute.daemon.handlers._nvml import LoadNvml, handle_of, load_live, open_nvml, run_nvml
from bettercompute.daemon.inventory.gpus import kernel_address
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import KINDS, encode_result
from bettercompute.text.quoting import printable

if TYPE_CHECKING:
    from bettercompute.metal.dcgm import Outcome

__all__ = ["HANDLER", "DiagDcgm", "create_handler"]

_LEVEL_MAX: Final = 4
# dcgmi exits with these codes if its report contains an error, even one that is only a warning.
_REPORTED_CODES: Final = frozenset({205, 226})
_NO_ENGINE: Final = b"unable to connect to host engine"
_OUTPUT_BYTES: Final = 4 << 20
_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class DiagDcgm:
    """Runs DCGM's tests. `load` returns NVML, which is used to number the GPUs; tests pass a recorded one.

    `devices` returns the part of the daemon that can take a failed GPU out of service, or None if there is none.
    """

    kind = "diag.dcgm"

    def __init__(self, load: LoadNvml = load_live, devices: Callable[[], GpuHost | None] = lambda: None) -> None:
        self._load = load
        self._devices = devices

    async def run(self, context: HandlerContext) -> bytes:
        """Run the diagnostics and return the serialized `DiagDcgmResult`."""
        from bettercompute.metal import dcgm  # an idle bcd does not load it

        payload = context.payload
        assert isinstance(payload, messages.DiagDcgmPayload), "the kind table names the payload"
        level = payload.level or 1
        if level > _LEVEL_MAX:
            raise HandlerFailed("bad-level", f"the level is {level}: DCGM has the levels 1 to {_LEVEL_MAX}")
        argv = ["dcgmi", "diag", "-r", str(level), "-j"]
        requested: dict[int, str] = {}  # PCI addresses by NVML's index; empty: test all GPUs
        if payload.gpu_uuids:
            requested = await run_nvml(partial(self._addresses_by_index, list(payload.gpu_uuids)))
        host = self._devices()
        # Read the addresses before the tests, because a GPU that fails may not answer afterwards.
        gpu_count = 0
        addresses: dict[int | str, str] = {}  # PCI addresses by GPU number (int) and by serial number (str)
        with contextlib.suppress(HandlerFailed):  # if NVML fails, dcgmi will report what is wrong with the driver
            gpu_count, addresses = await run_nvml(self._read_all_addresses)
        # DCGM's numbers are needed to select GPUs, and to take a failed one out of service.
        by_dcgm_number = None
        if requested or (host is not None and addresses):
            by_dcgm_number = await _addresses_by_dcgm_number(context)
        if by_dcgm_number:
            addresses = _with_dcgm_numbers(addresses, by_dcgm_number)
        if requested:
            numbered = requested if by_dcgm_number is None else by_dcgm_number  # None: no host engine runs
            argv += ["-i", _numbers_of(requested.values(), numbered)]
        await context.progress(f"running DCGM's tests of level {level}")
        outcome = await _run(context, argv)
        try:
            result, outcomes = dcgm.read_outcomes(outcome.stdout.decode(errors="replace"))
        except dcgm.NoReport as error:
            detail = str(error) or printable((outcome.stdout + outcome.stderr)[-512:].decode(errors="replace"))
            raise HandlerFailed("dcgm-failed", f"dcgmi ran no test: {detail or 'it printed nothing'}") from None
        encoded = encode_result(KINDS[self.kind], result)
        if host is not None:
            await _condemn_failed_gpus(outcomes, host, addresses)
        if fault := dcgm.fault_of(result, level=level, gpu_count=len(requested) or gpu_count):
            raise HandlerFailed(*fault, result=encoded)
        is_warning = outcome.exit_code in _REPORTED_CODES and any(test.status == "warn" for test in result.tests)
        if outcome.exit_code and not is_warning:
            message = f"no test has failed, but dcgmi ended with code {outcome.exit_code}: run it by hand"
            raise HandlerFailed("dcgm-failed", message, result=encoded)
        return encoded

    def _addresses_by_index(self, uuids: Sequence[str]) -> dict[int, str]:
        """Return the addresses of these GPUs by their indexes."""
        with open_nvml(self._load) as nvml:
            handles = [handle_of(nvml, uuid) for uuid in uuids]
            return {
                nvml.nvmlDeviceGetIndex(handle): kernel_address(nvml.nvmlDeviceGetPciInfo(handle).busId)
                for handle in handles
            }

    def _read_all_addresses(self) -> tuple[int, dict[int | str, str]]:
        """Return the number of GPUs, and their addresses by index, and by serial number if each has its own."""
        found: dict[int | str, str] = {}
        serials: dict[str, str] = {}
        with open_nvml(self._load) as nvml:
            for index in range(count := nvml.nvmlDeviceGetCount()):
                with contextlib.suppress(nvml.NVMLError):  # it has fallen off the bus, or has no serial number
                    handle = nvml.nvmlDeviceGetHandleByIndex(index)
                    found[index] = kernel_address(nvml.nvmlDeviceGetPciInfo(handle).busId)
                    serials[nvml.nvmlDeviceGetSerial(handle)] = found[index]
        if len(serials) == len(found):  # no serial number is missing or shared
            found.update(serials.items())
        return count, found


async def _addresses_by_dcgm_number(context: HandlerContext) -> dict[int, str] | None:
    """Return the GPUs' addresses by DCGM's numbers. None: no host engine runs, so dcgmi numbers them as NVML does."""
    from bettercompute.metal.dcgm import read_bus_ids

    outcome = await _run(context, ["dcgmi", "discovery", "-l"])
    if _NO_ENGINE in (outcome.stdout + outcome.stderr).lower():
        return None
    bus_ids = read_bus_ids(outcome.stdout.decode(errors="replace"))
    return {number: kernel_address(bus_id) for number, bus_id in bus_ids.items()}


def _with_dcgm_numbers(addresses: Mapping[int | str, str], numbered: Mapping[int, str]) -> dict[int | str, str]:
    """Replace the keys that are NVML's indexes by DCGM's numbers. Keep those that are serial numbers."""
    renumbered: dict[int | str, str] = {key: address for key, address in addresses.items() if isinstance(key, str)}
    renumbered.update(numbered.items())
    return renumbered


def _numbers_of(addresses: Collection[str], numbered: Mapping[int, str]) -> str:
    """Return the argument that names these GPUs. A guessed number could put a customer's GPU under load."""
    if unknown := set(addresses).difference(numbered.values()):
        message = f"`dcgmi discovery -l` does not list the GPU {min(unknown)}: restart nvidia-dcgm.service"
        raise HandlerFailed("dcgm-failed", message)
    return ",".join(str(number) for number, address in sorted(numbered.items()) if address in addresses)


async def _condemn_failed_gpus(outcomes: Sequence[Outcome], host: GpuHost, addresses: Mapping[int | str, str]) -> None:
    """Take each GPU out of service according to its worst error, and warn about a wrong setting."""
    from bettercompute.metal.dcgm import Verdict

    errors = [(outcome, outcome.worst) for outcome in outcomes if outcome.worst is not None]
    has_serials = any(isinstance(key, str) for key in addresses)
    actions = {Verdict.OUTAGE: XidAction.OUTAGE, Verdict.INSPECT: XidAction.INSPECT, Verdict.RESET: XidAction.RESET}
    for verdict, action in actions.items():
        problems: dict[str, str] = {}
        for outcome, error in errors:
            serial_or_number: str | int = outcome.serial if outcome.serial and has_serials else outcome.test.gpu
            address = addresses.get(serial_or_number)
            if error.verdict is verdict and outcome.test.HasField("gpu") and address is not None:
                problems.setdefault(address, f"DCGM's test {outcome.test.name} failed: {error.text}")
        await host.condemn(problems, action=action)
    host.note_dcgm_setting(next((error.text for _, error in errors if error.verdict is Verdict.SETTING), ""))


async def _run(context: HandlerContext, argv: Sequence[str]) -> ProgramOutcome:
    environment = {"PATH": os.environ.get("PATH") or _PATH, "LANG": "C.UTF-8"}
    try:
        return await context.run_program(
            argv, environment=environment, timeout_ms=context.timeout_ms, limit_bytes=_OUTPUT_BYTES
        )
    except OSError as error:
        raise HandlerFailed(
            "no-dcgm", f"dcgmi cannot be started ({error.strerror}): install NVIDIA's datacenter-gpu-manager"
        ) from None


HANDLER: Handler = DiagDcgm()


def create_handler(dependencies: HandlerDependencies) -> Handler:
    """Return the handler that takes a GPU out of service when it fails."""
    return DiagDcgm(devices=dependencies.devices)
