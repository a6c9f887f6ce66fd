"""Judge the output of stress-ng, fio, DCGM and the kernel during a burn-in.

A burn-in runs a machine under full load to find faulty hardware. Each verdict is a `Check`. DCGM is NVIDIA's GPU
diagnostic. An error `is_of_host` if the host's software or settings explain it, and not the GPU.

If a test program itself fails, that says nothing about the hardware, so the test counts as skipped.
"""

from __future__ import annotations

import errno
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Final

from bettercompute.metal import dcgm
from bettercompute.metal.checks import GPUS, INCOMPLETE, Check, Outcome, join_first_sentences
from bettercompute.text.quantities import format_size

__all__: list[str] = []

_check = partial(Check, "burn-in")
DCGM_LEVEL: Final = 3
# The exit codes of a program that could not be started, or was killed for lack of memory. The codes of a crash are not
# listed, because bad memory may cause one.
_NOT_RUN: Final = (127, 137, -9)
# stress-ng's exit codes: 7 only marks its metrics as unreliable, and 2, 5 and 6 say that a worker has failed or died.
_STRESS_DONE: Final = (0, 7)
_STRESS_FAILED: Final = (2, 5, 6)
# stress-ng rejected its options, or lacks a resource or a stressor.
_STRESS_OWN_ERRORS: Final = (1, 3, 4, *_NOT_RUN)
# fio also reports its own failures as the error of the job. These do not indicate a bad disk.
_FIO_OWN_ERRORS: Final = (errno.EINVAL, errno.EAGAIN, errno.ENOMEM, errno.ENOSYS)
# Machine checks and firmware reports (APEI) log "[Hardware Error]". Memory controller drivers log "EDAC".
_HARDWARE_ERROR: Final = re.compile(r"\[Hardware Error\]|EDAC .*\b[CU]E\b")
# Each line of one report of the firmware has that report's number.
_APEI_REPORT: Final = re.compile(r"\{\d+\}(?=\[Hardware Error\])")
_PCI_ADDRESS: Final = r"[0-9a-f]{4,5}:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]"
# The kernel's own report (AER). Its second line has the bits of the errors.
_AER: Final = re.compile(
    rf"({_PCI_ADDRESS}): (?:AER: )?PCIe Bus Error: severity=([^,\n]*).*"
    r"(?:\n.*status/mask=([0-9a-f]{8})/([0-9a-f]{8}))?"
)
# Unsupported Request and ACS Violation: a driver or a setting causes these on sound hardware.
_AER_OF_SOFTWARE: Final = 0b11 << 20
_GPU_ERROR: Final = re.compile(r"NVRM: (.*fallen off the bus)")
_GPU_NOT_STARTED: Final = re.compile(r"NVRM: GPU (\S+): RmInitAdapter failed")
# CUDA's words for a program that has died on a GPU, unlike one that lacks memory or finds the GPU busy.
_CUDA_CRASH: Final = re.compile(
    r"illegal (memory access|instruction)|misaligned address|unspecified launch failure|hardware stack error"
    r"|invalid program counter|uncorrectable (ECC|NVLink) error"
)
_WARNING_CHARACTERS_MAX: Final = 200


def stress_verdict(exit_code: int, output: str, *, timed_out: bool) -> Check:
    """Judge a run of stress-ng, which verifies what it computes and stores."""
    check = partial(_check, "CPU and memory")
    lines = [line.partition("] ")[2] or line for line in output.splitlines()]
    failed = re.findall(r"^stress-ng: fail: +(?:\[\d+\] )?(.*)", output, re.MULTILINE)
    if failed or exit_code in _STRESS_FAILED:
        what = failed[0] if failed else f"a worker of stress-ng has died (exit code {exit_code})"
        return check(Outcome.FAILED, "wrong-results", f"{what}: reseat or replace the memory, and then the CPU")
    # stress-ng exits with 0 even if it skipped a stressor.
    skipped_stressors = [line for line in lines if "skipping stressor" in line]
    if timed_out or skipped_stressors or exit_code not in _STRESS_DONE:
        if timed_out:
            what = "it did not end"
        elif skipped_stressors:
            what = skipped_stressors[-1]
        else:
            what = lines[-1] if lines else f"exit code {exit_code}"
        is_tool_failure = not timed_out and exit_code in (*_STRESS_DONE, *_STRESS_OWN_ERRORS)
        outcome = Outcome.SKIPPED if is_tool_failure else Outcome.FAILED
        return check(outcome, INCOMPLETE, f"stress-ng has not done its work ({what}): check again")
    return check(Outcome.OK, message="no wrong result under full load")


def disk_read_verdict(disk: str, exit_code: int, output: str, *, errors: str, timed_out: bool) -> Check:
    """Judge a run of fio that has read one disk."""
    check = partial(_check, disk)
    try:
        # fio prints its errors before the document.
        document, _ = json.JSONDecoder().raw_decode(output, output.index("{"))
        [job] = document["jobs"]
        error, read_bytes, rate = int(job["error"]), int(job["read"]["io_bytes"]), int(job["read"]["bw_bytes"])
        read_summary = f"read {format_size(read_bytes)} at {format_size(rate)}/s" if read_bytes > 0 else ""
    except ValueError, KeyError, TypeError, OverflowError, RecursionError:
        error, read_summary = 0, ""
    complaints = re.findall(r"^fio: (.*)", f"{errors}\n{output}", re.MULTILINE)
    fio_error = complaints[0] if complaints else f"exit code {exit_code}"
    if timed_out or (error and error not in _FIO_OWN_ERRORS):
        what = "it has stopped answering" if timed_out else f"a read has failed ({fio_error})"
        return check(Outcome.FAILED, "disk-errors", f"{what}: reseat or replace the disk")
    if exit_code or error or not read_summary:
        is_tool_failure = bool(error) or exit_code in _NOT_RUN  # any `error` here is one of `_FIO_OWN_ERRORS`
        outcome = Outcome.SKIPPED if is_tool_failure else Outcome.FAILED
        return check(outcome, INCOMPLETE, f"fio has not read it ({fio_error}): check again")
    return check(Outcome.OK, message=read_summary)


def gpu_verdict(output: str, *, errors: str, timed_out: bool, gpus: Mapping[str, str], log: str) -> Check:
    """Judge a run of `dcgmi diag`. `gpus` has the device id of each NVIDIA GPU on the bus, by its address."""
    check = partial(_check, GPUS)
    untested = partial(untested_gpus_verdict, INCOMPLETE, gpus=gpus, log=log)
    if timed_out:
        return check(Outcome.FAILED, INCOMPLETE, "DCGM's tests did not end: check again")
    try:
        report, outcomes = dcgm.read_outcomes(output)
    except dcgm.NoReport as error:
        return untested(f"dcgmi ran no test ({str(error) or output_tail(output + errors)}): check the ramdisk's driver")
    # A (reason, message) pair if a test has failed or a required test was skipped, otherwise None.
    fault = dcgm.fault_of(report, level=DCGM_LEVEL)
    failed = [result for result in outcomes if result.test.status == "fail"]
    host_explains_failures = all(result.is_of_host for result in failed)
    if fault and not host_explains_failures:
        return check(Outcome.FAILED, *fault)
    # A crash may look like a fault of software. But if equal GPUs run the same test well, this GPU is to blame.
    if _are_one_model(gpus) and (crash := _lone_crash(outcomes)):
        return check(Outcome.FAILED, "diag-failed", crash)
    reported_gpus = {test.gpu for test in report.tests if test.HasField("gpu")}
    if 0 < len(reported_gpus) < len(gpus):
        what = f"DCGM finds {len(reported_gpus)} of the {len(gpus)} GPUs on the bus"
        if _are_one_model(gpus):
            return check(Outcome.FAILED, "gpu-dead", f"{what}: reseat or replace the GPU that it lacks")
        return untested(f"{what}: check that the ramdisk's driver supports each model")
    if fault is None:
        return _passed_gpus(outcomes)
    reason, message = fault
    if failed:  # the host explains each failure, so the GPUs are not to blame
        return untested(f"{message}: check the ramdisk's software")
    return check(Outcome.SKIPPED, reason, message)


def _lone_crash(outcomes: Sequence[dcgm.Outcome]) -> str:
    """Describe a test that has crashed on a GPU, if at least half of the GPUs have run it without an error."""
    for test in (outcome.test for outcome in outcomes):
        if test.status == "fail" and test.HasField("gpu") and (crash := _CUDA_CRASH.search(test.message)):
            runs = [
                outcome.test for outcome in outcomes if outcome.test.name == test.name and outcome.test.HasField("gpu")
            ]
            clean_runs = sum(run.status in {"pass", "warn"} and not run.message for run in runs)
            if 2 * clean_runs >= len(runs):
                what = f"{test.name} has crashed on GPU {test.gpu} ({crash[0]}), and not on {clean_runs} others"
                return f"{what}: reseat or replace that GPU"
    return ""


def _passed_gpus(outcomes: Sequence[dcgm.Outcome]) -> Check:
    """Judge GPUs that failed no test. Warnings are reported, because DCGM also passes a test that ran only in part."""
    passed = f"DCGM's tests of level {DCGM_LEVEL} have passed"
    warned = [outcome for outcome in outcomes if outcome.test.status == "warn"]
    # Each test gets one sentence. Warnings with a text come first, and among them those about the hardware.
    warnings: dict[str, str] = {}
    for outcome in sorted(warned, key=lambda outcome: (not outcome.test.message, outcome.is_of_host)):
        warnings.setdefault(
            outcome.test.name, f"{outcome.test.name} says: {outcome.test.message[:_WARNING_CHARACTERS_MAX]}"
        )
    if warnings:
        return _check(
            GPUS, Outcome.WARNING, "diag-warning", f"{passed}, but {join_first_sentences(list(warnings.values()))}"
        )
    return _check(GPUS, Outcome.OK, message=passed)


def untested_gpus_verdict(reason: str, message: str, *, gpus: Mapping[str, str], log: str) -> Check:
    """Judge GPUs that could not be tested. That is the ramdisk's fault, unless the kernel's log blames a GPU."""
    check = partial(_check, GPUS)
    if error := _GPU_ERROR.search(log):
        return check(Outcome.FAILED, "gpu-dead", f"the driver reports {error[1][:200]}: reseat or replace that GPU")
    # Blame the GPUs only if others have started: a driver that lacks its firmware starts no GPU at all.
    dead = sorted(gpus.keys() & _GPU_NOT_STARTED.findall(log))
    if 0 < len(dead) < len(gpus) and _are_one_model(gpus):
        return check(
            Outcome.FAILED,
            "gpu-dead",
            f"the driver cannot start {join_first_sentences(dead)}: reseat or replace that GPU",
        )
    return check(Outcome.SKIPPED, reason, message)


def _are_one_model(gpus: Mapping[str, str]) -> bool:
    """Return whether all GPUs are the same model. If so, a driver that supports one of them supports all."""
    return len(set(gpus.values())) == 1


def output_tail(output: str) -> str:
    """Return the end of a program's output."""
    return output[-200:].strip() or "it printed nothing"


def ecc_verdict(errors: Mapping[str, int] | None) -> Check:
    """Judge the ECC error counts since boot, by memory module or controller. None: Linux has no such counters."""
    check = partial(_check, "ECC")
    if errors is None:
        return check(Outcome.SKIPPED, "no-ecc-counters", "Linux has no counters for this memory: read the BMC's log")
    if found := [f"{module}: {count:,}" for module, count in errors.items() if count]:
        return check(
            Outcome.FAILED, "memory-errors", f"ECC errors in {join_first_sentences(found)}: replace that memory module"
        )
    return check(Outcome.OK, message="no memory error")


def log_verdict(*, before: str | None, after: str | None) -> Check:
    """Judge the lines that the kernel has logged during the burn-in.

    Older lines are ignored, because errors logged at boot may be from an earlier boot. None: the log was unreadable.
    """
    check = partial(_check, "kernel log")
    if before is None or after is None:
        return check(Outcome.SKIPPED, "no-kernel-log", "dmesg has failed: read the BMC's log")
    old = set(before.splitlines())
    new = [line for line in after.splitlines() if line not in old]
    # The firmware logs PCIe errors as "[Hardware Error]" too. They are judged below, and not as machine checks.
    pcie_reports = _pcie_reports(new)
    non_pcie_lines = (line for line in new if pcie_reports.keys().isdisjoint(_APEI_REPORT.findall(line)))
    if errors := list(filter(_HARDWARE_ERROR.search, non_pcie_lines)):
        what = join_first_sentences([line.rpartition("]: ")[2][:80] for line in errors])
        return check(Outcome.FAILED, "machine-check", f"{what}: the BMC's log names the part to replace")
    pcie_errors = sorted({*pcie_reports.values(), *_aer_errors(new)})
    if broken := [device for device, is_severe in pcie_errors if is_severe]:
        what = f"uncorrected PCIe errors at {join_first_sentences(broken)}"
        return check(Outcome.FAILED, "pcie-errors", f"{what}: reseat or replace that card or its riser")
    if pcie_errors:
        what = f"PCIe errors without harm at {join_first_sentences([device for device, _ in pcie_errors])}"
        return check(Outcome.WARNING, "pcie-warning", f"{what}: if they recur, reseat that card")
    return check(Outcome.OK, message="no machine check")


def _pcie_reports(lines: Sequence[str]) -> dict[str, tuple[str, bool]]:
    """Return the firmware's reports that are only about PCIe, by number: the device, and whether it is severe."""
    reports: dict[str, list[str]] = {}
    for line in lines:
        if number := _APEI_REPORT.search(line):
            reports.setdefault(number[0], []).append(line)
    found = {}
    for key, report in reports.items():
        text = "\n".join(report)
        if set(re.findall(r"section[_ ]type: (\w+)", text)) == {"PCIe"}:
            device = re.search(rf"device_id: ({_PCI_ADDRESS})", text)
            is_severe = not re.search(r"event severity: (corrected|info)", text)
            found[key] = (device[1] if device else "a device that the BMC's log names", is_severe)
    return found


def _aer_errors(lines: Sequence[str]) -> Iterator[tuple[str, bool]]:
    """Yield the device of each PCIe error that the kernel has handled, and whether it is severe."""
    for device, severity, status, mask in _AER.findall("\n".join(lines)):
        is_of_software = False
        if "Non-Fatal" in severity and status:
            unmasked_errors = int(status, 16) & ~int(mask, 16)
            hardware_errors = unmasked_errors & ~_AER_OF_SOFTWARE
            is_of_software = not hardware_errors
        yield device, severity.startswith("Uncorrect") and not is_of_software
