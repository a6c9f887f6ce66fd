"""`diag.nvml` and `gpu.reset` over a recorded NVML: no driver, what a model lacks, and resets one after the other."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from typing import Any

import pynvml
import pytest

from bettercompute.daemon import blocking
from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.handlers import gpu_reset
from bettercompute.daemon.handlers._nvml import program_name
from bettercompute.daemon.handlers.diag_nvml import DiagNvml
from bettercompute.daemon.handlers.gpu_reset import GpuReset
from bettercompute.delivery.commands import CommandState
from bettercompute.protocol import messages
from tests.unit.daemon.diagnosed_nvml import Diagnosed
from tests.unit.daemon.handler_bench import handler_bench
from tests.unit.daemon.inventory.recorded_nvml import RecordedGpu, RecordedNvml

FIRST = RecordedGpu(uuid="GPU-1")
OLD = RecordedGpu(
    uuid="GPU-2",
    bus_id="00000000:2A:00.0",
    failing={
        "nvmlDeviceGetTotalEccErrors": pynvml.NVML_ERROR_NOT_SUPPORTED,
        "nvmlDeviceGetRemappedRows": pynvml.NVML_ERROR_NOT_SUPPORTED,
        "nvmlDeviceGetTemperature": pynvml.NVML_ERROR_GPU_IS_LOST,
    },
)


def no_library() -> Any:
    raise ImportError("libnvidia-ml.so.1 is not there")


@pytest.fixture
def smi(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A recorded nvidia-smi that notes what it was asked; GPU-2 does not let itself be reset."""
    program = tmp_path / "bin" / "nvidia-smi"
    program.parent.mkdir()
    program.write_text(
        f'#!/bin/sh\necho "$@" >> {tmp_path}/asked\n'
        'case "$2" in *GPU-2|*GPU-3) echo "GPU 2 is in use by another client" >&2; exit 19;; esac\necho "was reset"\n'
    )
    program.chmod(0o700)
    monkeypatch.setattr(gpu_reset, "_ENVIRONMENT", {"PATH": f"{program.parent}:/usr/bin:/bin"})
    return tmp_path / "asked"


def asked(smi: Path) -> list[str]:
    return smi.read_text().splitlines() if smi.exists() else []


@pytest.mark.parametrize(
    "load",
    [
        pytest.param(no_library, id="no-library"),
        pytest.param(lambda: RecordedNvml(init_error=pynvml.NVML_ERROR_DRIVER_NOT_LOADED), id="not-loaded"),
    ],
)
async def test_without_a_driver_both_say_so(tmp_path: Path, load: Any) -> None:
    async with handler_bench(tmp_path, DaemonConfig(), DiagNvml(load), GpuReset(load)) as bench:
        for kind, payload in (
            ("diag.nvml", messages.DiagNvmlPayload()),
            ("gpu.reset", messages.GpuResetPayload(gpu_uuids=["GPU-1"])),
        ):
            ending = await bench.run(kind, payload)
            assert (ending.state, ending.reason) == (CommandState.FAILED, "no-driver")
            assert "no NVIDIA driver on this host" in ending.message


async def test_a_diagnosis_tells_what_there_is_and_why_the_rest_is_missing(tmp_path: Path) -> None:
    nvml = Diagnosed(FIRST, OLD)
    nvml.busy = (1,)
    async with handler_bench(tmp_path, DaemonConfig(), DiagNvml(lambda: nvml)) as bench:
        ending = await bench.run("diag.nvml", messages.DiagNvmlPayload(processes=True))
        result = messages.DiagNvmlResult.FromString(ending.result)
        only = await bench.run("diag.nvml", messages.DiagNvmlPayload(gpu_uuids=["GPU-2"]))
        unknown = await bench.run("diag.nvml", messages.DiagNvmlPayload(gpu_uuids=["GPU-9"]))
    first, old = result.gpus
    assert (result.driver_version, result.cuda_version) == ("550.54.15", "12.4")
    assert (first.uuid, first.pci_address, first.temperature_celsius) == ("GPU-1", "0000:1b:00.0", 41)
    assert (first.ecc_corrected, first.ecc_uncorrected) == (5, 6)
    assert (first.remapped_rows, first.remap_pending) == (3, True)
    assert list(first.throttle_reasons) == ["SwPowerCap"]
    assert [process.pid for process in first.processes] == [1]
    assert first.processes[0].name
    assert not first.unreadable
    assert not old.HasField("ecc_corrected")
    assert [gap.what for gap in old.unreadable] == ["nvml temperature_celsius"]
    assert [gpu.uuid for gpu in messages.DiagNvmlResult.FromString(only.result).gpus] == ["GPU-2"]
    assert unknown.reason == "unknown-gpu"
    assert nvml.opened == 0


async def test_gpus_are_reset_one_after_the_other(tmp_path: Path, smi: Path) -> None:
    nvml = Diagnosed(FIRST, OLD)
    async with handler_bench(tmp_path, DaemonConfig(), GpuReset(lambda: nvml)) as bench:
        ending = await bench.run("gpu.reset", messages.GpuResetPayload(gpu_uuids=["GPU-1"]))
        assert ending.state is CommandState.SUCCEEDED, ending.message
        outcome = messages.GpuResetResult.FromString(ending.result).gpus[0]
        assert (outcome.uuid, outcome.reset, outcome.message) == ("GPU-1", True, "was reset")
        output = b"".join(told.output.data for told in bench.progressed if told.output is not None)
        assert output == b"was reset\n"
        ending = await bench.run("gpu.reset", messages.GpuResetPayload(gpu_uuids=["GPU-2", "GPU-1", "GPU-2"]))
    assert (ending.reason, ending.message) == (
        "reset-failed",
        "1 of 2 were not reset: GPU-2: GPU 2 is in use by another client",
    )
    assert asked(smi) == [f"--gpu-reset --id=GPU-{number}" for number in (1, 2, 1)]
    assert nvml.opened == 0


async def test_gpus_that_nvlink_joins_are_reset_by_one_call(tmp_path: Path, smi: Path) -> None:
    nvml = Diagnosed(*(RecordedGpu(uuid=f"GPU-{number}", bus_id=f"00000000:{number}B:00.0") for number in (1, 4, 3)))
    nvml.switch = "00000000:AA:00.0"
    async with handler_bench(tmp_path, DaemonConfig(), GpuReset(lambda: nvml)) as bench:
        ending = await bench.run("gpu.reset", messages.GpuResetPayload(gpu_uuids=["GPU-4", "GPU-1"]))
        assert ending.state is CommandState.SUCCEEDED, ending.message
        outcomes = messages.GpuResetResult.FromString(ending.result).gpus
        assert [(gpu.uuid, gpu.reset) for gpu in outcomes] == [("GPU-4", True), ("GPU-1", True)]
        nvml.busy = (1,)
        ending = await bench.run("gpu.reset", messages.GpuResetPayload(gpu_uuids=["GPU-3"], force=True))
    assert asked(smi) == ["--gpu-reset --id=GPU-4,GPU-1", "--gpu-reset --id=GPU-3"]
    assert ending.message.startswith("1 of 1 were not reset: GPU-3: GPU 2 is in use by another client; ")
    assert f"GPU-3 is used by process 1 ({program_name(1)}): stop it first" in ending.message
    assert "NVLink connects it to GPU-1, GPU-4" in ending.message


async def test_what_an_older_driver_cannot_say_is_a_gap(tmp_path: Path, smi: Path) -> None:
    nvml = Diagnosed(FIRST)
    nvml.older, nvml.busy = True, (1,)
    async with handler_bench(tmp_path, DaemonConfig(), DiagNvml(lambda: nvml), GpuReset(lambda: nvml)) as bench:
        ending = await bench.run("diag.nvml", messages.DiagNvmlPayload(processes=True))
        in_use = await bench.run("gpu.reset", messages.GpuResetPayload(gpu_uuids=["GPU-1"]))
    assert ending.state is CommandState.SUCCEEDED, ending.message
    result = messages.DiagNvmlResult.FromString(ending.result)
    assert (result.cuda_version, [process.pid for process in result.gpus[0].processes]) == ("", [1])
    assert [gap.reason for gap in result.gpus[0].unreadable] == [
        "read-failed: the driver has no nvmlDeviceGetGraphicsRunningProcesses"
    ]
    assert in_use.reason == "gpu-in-use"
    assert asked(smi) == []


async def test_nothing_is_reset_that_is_unknown_or_in_use(tmp_path: Path, smi: Path) -> None:
    nvml = Diagnosed(FIRST)
    async with handler_bench(tmp_path, DaemonConfig(), GpuReset(lambda: nvml)) as bench:
        assert (await bench.run("gpu.reset", messages.GpuResetPayload())).reason == "invalid-payload"
        unknown = messages.GpuResetPayload(gpu_uuids=["GPU-1", "GPU-9"])
        assert (await bench.run("gpu.reset", unknown)).reason == "unknown-gpu"
        nvml.busy = (4711000,)  # above the highest id that Linux gives out
        in_use = await bench.run("gpu.reset", messages.GpuResetPayload(gpu_uuids=["GPU-1"]))
        assert in_use.reason == "gpu-in-use"
        assert "GPU-1 is used by process 4711000 (name unknown)" in in_use.message
        assert asked(smi) == []
        forced = await bench.run("gpu.reset", messages.GpuResetPayload(gpu_uuids=["GPU-1"], force=True))
        assert forced.state is CommandState.SUCCEEDED


async def test_without_nvidia_smi_it_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_reset, "_ENVIRONMENT", {"PATH": str(tmp_path)})
    async with handler_bench(tmp_path, DaemonConfig(), GpuReset(lambda: Diagnosed(FIRST))) as bench:
        ending = await bench.run("gpu.reset", messages.GpuResetPayload(gpu_uuids=["GPU-1"]))
    assert ending.reason == "no-nvidia-smi"


async def test_a_driver_that_hangs_holds_up_nothing_else_and_is_told(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = threading.Event()

    def hung() -> Any:
        answers.wait(60)
        return Diagnosed(FIRST)

    monkeypatch.setattr(blocking, "THREADS", blocking.BlockingCalls(places=3))
    payload = messages.DiagNvmlPayload()
    async with handler_bench(tmp_path, DaemonConfig(), DiagNvml(hung)) as bench:
        for _ in range(3):
            assert (await bench.run("diag.nvml", payload, timeout_ms=20)).reason == "timeout"
        told = await bench.run("diag.nvml", payload)
        assert (told.state, told.reason) == (CommandState.FAILED, "host-hangs")
        assert "3 earlier calls on this host have not returned" in told.message
        answers.set()
        async with asyncio.timeout(30):
            while (await bench.run("diag.nvml", payload)).state is not CommandState.SUCCEEDED:
                pass
