"""`diag.dcgm`: run NVIDIA's diagnostics with dcgmi. It succeeds only if tests ran and none failed."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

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

__all__ = ["HANDLER", "DiagDcgm", "create_handler"]

_LEVEL_MAX: Final = 4
_OUTPUT_BYTES: Final = 4 << 20
_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class DiagDcgm:
    """Uses the NVML that `load` returns to number the GPUs; tests pass a recorded one."""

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
        if payload.gpu_uuids:
            argv += ["-i", await run_nvml(partial(self._indexes, list(payload.gpu_uuids)))]
        # Now, because a GPU that fails may not answer afterwards.
        host, addresses = self._devices(), dict[int, str]()
        with contextlib.suppress(HandlerFailed):  # dcgmi says what is wrong with the driver
            addresses = {} if host is None else await run_nvml(self._addresses)
        await context.progress(f"running DCGM's tests of level {level}")
        outcome = await _run(context, argv)
        try:
            result = dcgm.read_report(outcome.stdout.decode(errors="replace"))
        except dcgm.NoReport as error:
            said = str(error) or printable((outcome.stdout + outcome.stderr)[-512:].decode(errors="replace"))
            raise HandlerFailed("dcgm-failed", f"dcgmi ran no test: {said or 'it printed nothing'}") from None
        encoded = encode_result(KINDS[self.kind], result)
        if host is not None:
            await host.condemn(_problems(result, addresses))
        if fault := dcgm.fault_of(result, level=level):
            raise HandlerFailed(*fault, result=encoded)
        if outcome.exit_code:
            message = f"no test has failed, but dcgmi ended with code {outcome.exit_code}: run it by hand"
            raise HandlerFailed("dcgm-failed", message, result=encoded)
        return encoded

    def _indexes(self, uuids: Sequence[str]) -> str:
        with open_nvml(self._load) as nvml:
            indexes = {nvml.nvmlDeviceGetIndex(handle_of(nvml, uuid)) for uuid in uuids}
        return ",".join(map(str, sorted(indexes)))

    def _addresses(self) -> dict[int, str]:
        found = {}
        with open_nvml(self._load) as nvml:
            for index in range(nvml.nvmlDeviceGetCount()):
                with contextlib.suppress(nvml.NVMLError):  # it has fallen off the bus
                    found[index] = kernel_address(
                        nvml.nvmlDeviceGetPciInfo(nvml.nvmlDeviceGetHandleByIndex(index)).busId
                    )
        return found


def _problems(result: messages.DiagDcgmResult, addresses: Mapping[int, str]) -> dict[str, str]:
    """Return the first failed test of each GPU, by its address."""
    return {
        addresses[test.gpu]: f"DCGM's test {test.name} failed: {test.message or 'it gives no reason'}"
        for test in reversed(result.tests)
        if test.status == "fail" and test.HasField("gpu") and test.gpu in addresses
    }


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
