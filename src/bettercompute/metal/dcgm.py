"""Read what `dcgmi diag -j` of DCGM 3 and 4 prints, and judge it.

DCGM is NVIDIA's GPU diagnostic. A run has a level from 1 to 4, and higher levels add longer tests. An error may concern
one GPU, or the host: the machine's software and settings.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from itertools import islice
from typing import Any, Final, NamedTuple

from bettercompute.protocol import messages
from bettercompute.text.quoting import printable

__all__ = ["NoReport", "fault_of", "read_report"]

# The name of the report in DCGM 4, and in DCGM 3.
_ROOTS: Final = ("DCGM Diagnostic", "DCGM GPU Diagnostic")
_STATUSES: Final = {"pass": "pass", "warn": "warn", "skip": "skip", "skipped": "skip", "not run": "skip"}
# This category of tests looks at the software only. It is all that level 1 runs.
_SOFTWARE_TESTS: Final = "Deployment"
# This category tests the PCIe bus. It also runs on GPU models that DCGM cannot otherwise test.
_BUS_TESTS: Final = "Integration"
# For each level: its description, and the tests of which at least one must have run on each GPU.
_REQUIRED_TESTS: Final = {
    3: ("under load", {"diagnostic", "sm_stress", "targeted_stress", "targeted_power"}),
    4: ("of level 4", {"memtest", "pulse_test"}),
}
# Sixteen GPUs have about 300 outcomes. The limits keep a result below the limit of a command's update.
_OUTCOMES_MAX: Final = 512
_NAME_BYTES: Final = 64
_MESSAGE_BYTES: Final = 1_024
_GPU_DIGITS_MAX: Final = 4
# Two lines of the table of `dcgmi discovery -l`. The groups are the GPU's number and its PCI bus id.
_LISTED_GPU: Final = re.compile(
    r"^\| ([0-9]{1,4}) +\|.*\n\| +\| PCI Bus ID: ([0-9A-F]{4,8}:[0-9A-F:.]{7}) ", re.MULTILINE
)
_GPU_PREFIX: Final = re.compile(r"GPU [0-9]+:? ")


class Verdict(IntEnum):
    """What an error means for the GPU, from the mildest to the worst."""

    NONE = 0
    SETTING = 1
    """The error is a warning about the configuration of the node."""
    RESET = 2
    """The GPU is out of service until its next reset. Its customer can use it."""
    INSPECT = 3
    """The GPU is out of service until an admin clears the fault. Its customer can use it."""
    OUTAGE = 4
    """As `INSPECT`, but its customer cannot use it."""


# The numbers below are those of DCGM's dcgm_errors.h. The severities are 0 none, 1 monitor, 2 isolate, 5 configuration
# and 6 reset. A failure with the severity triage, or with no severity as in early versions of DCGM 3, is `INSPECT`.
_VERDICT_BY_SEVERITY: Final = {
    0: Verdict.NONE,
    1: Verdict.NONE,
    2: Verdict.OUTAGE,
    5: Verdict.SETTING,
    6: Verdict.RESET,
}
# The categories of software and of DCGM itself. A GPU that is merely busy has such errors.
_SOFTWARE_ERROR_CATEGORIES: Final = frozenset({3, 4, 5, 6, 7, 8, 16})
# An uncontained ECC error and a failure of NVIDIA's field test are in those categories too.
_HARDWARE_ERRORS: Final = frozenset({81, 95})
# Xids and errors of an NVSwitch. DCGM has only their numbers. The kernel's log says whether they are fatal.
_LOGGED_ERRORS: Final = frozenset({15, 101, 109})
# Graphics processes and persistence mode. DCGM only warns of them, but its JSON prints a warning as "Fail".
_WARNINGS: Final = frozenset({25, 29})
# (test, error number) for a GPU that was still busy after the previous test. DCGM 4.5.0 gives that the severity
# "isolate", and 4.6 "monitor".
_NOT_IDLE: Final = ("nvbandwidth", 38)
# Too few PCIe lanes. DCGM rates that "configuration", although a badly seated card has it too.
_NARROW_LINK: Final = 46
# CUDA's error 802: Fabric Manager does not run.
_NO_FABRIC: Final = "system not yet initialized"


@dataclass(frozen=True, slots=True, kw_only=True)
class Error:
    """One of a test's errors."""

    text: str
    verdict: Verdict
    is_warning: bool
    is_of_host: bool
    """The host's software or settings explain it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """A test on one GPU, or on the host."""

    test: messages.DcgmTest
    worst: Error | None
    serial: str
    """The GPU's serial. Empty: the report does not have it."""
    is_of_host: bool
    """The host's software or settings explain all its errors."""


class _Result(NamedTuple):
    """A test's result as DCGM reports it, before `_status_by_errors` corrects its status."""

    gpu: int | None
    """None: the host."""
    status: str
    errors: list[Error]


class NoReport(Exception):
    """No test was run. The text is DCGM's reason, if it gave one."""


def read_report(output: str) -> messages.DiagDcgmResult:
    """Return the outcome of each test on each GPU."""
    return read_outcomes(output)[0]


def read_outcomes(output: str) -> tuple[messages.DiagDcgmResult, list[Outcome]]:
    """Return what `read_report` does, and each outcome with its worst error."""
    try:
        # Without a host engine, dcgmi prints a sentence before the document.
        document = _object(json.JSONDecoder().raw_decode(output, output.index("{"))[0])
    except ValueError, RecursionError:
        raise NoReport from None
    report = _object(next((document[name] for name in _ROOTS if name in document), None))
    outcomes = list(islice(_outcomes(report, _serials(document)), _OUTCOMES_MAX + 1))
    error = report.get("runtime_error") or document.get("runtime_error")
    if error or not outcomes:
        raise NoReport(_text(error, _MESSAGE_BYTES))
    if len(outcomes) > _OUTCOMES_MAX:
        raise NoReport(f"its report has more than {_OUTCOMES_MAX} outcomes: name fewer GPUs")
    version = _object(document.get("metadata")).get("version") or document.get("version") or report.get("version")
    tests = [outcome.test for outcome in outcomes]
    return messages.DiagDcgmResult(version=_text(version, _NAME_BYTES), tests=tests), outcomes


def read_bus_ids(output: str) -> dict[int, str]:
    """Return the PCI bus id of each GPU that `dcgmi discovery -l` lists, by DCGM's number."""
    return {int(number): bus_id for number, bus_id in _LISTED_GPU.findall(output)}


def fault_of(result: messages.DiagDcgmResult, *, level: int, gpu_count: int = 0) -> tuple[str, str] | None:
    """Return a reason and a message if a test has failed, or if the tests that the level requires were skipped.

    `gpu_count` is the number of GPUs that were to be tested, if that is known.
    """
    if failed := [test for test in result.tests if test.status == "fail"]:
        first = failed[0]
        where = f" on GPU {first.gpu}" if first.HasField("gpu") else ""
        more = f"; {len(failed) - 1} more failed" if failed[1:] else ""
        return "diag-failed", f"{first.name} failed{where}: {first.message or 'DCGM gives no reason'}{more}"
    if skipped := _what_was_skipped(result, level=level, gpu_count=gpu_count):
        return "diag-skipped", skipped
    return None


def _what_was_skipped(result: messages.DiagDcgmResult, *, level: int, gpu_count: int) -> str | None:
    """Return a message if DCGM did not run the tests that the level requires on each GPU."""
    # DCGM skips its tests of hardware on models that it does not know, and still reports success.
    tests_of_level = [test for test in result.tests if level == 1 or test.category != _SOFTWARE_TESTS]
    if all(test.status == "skip" for test in tests_of_level):
        return f"DCGM skipped every test of level {level}: check that it supports these GPUs"
    gpus = {test.gpu for test in result.tests if test.HasField("gpu")}
    if level > 1 and len(gpus) < gpu_count:
        return f"DCGM tested only {len(gpus)} of {gpu_count} GPUs: restart nvidia-dcgm.service"
    ran = [test for test in result.tests if test.status != "skip" and test.HasField("gpu")]
    hardware_runs = (test for test in ran if test.category not in {_SOFTWARE_TESTS, _BUS_TESTS})
    if level > 1 and (untested := gpus - {test.gpu for test in hardware_runs}):
        return f"DCGM tested neither memory nor cores of GPU {min(untested)}: check that it supports it"
    for min_level, (purpose, names) in _REQUIRED_TESTS.items():
        # DCGM 3 writes "Targeted Power".
        tested = {test.gpu for test in ran if test.name.lower().replace(" ", "_") in names}
        if level >= min_level and (untested := gpus - tested):
            fix = f"use a DCGM that supports it, or level {min_level - 1}"
            return f"DCGM ran no test {purpose} on GPU {min(untested)}: {fix}"
    return None


def _outcomes(report: Mapping[str, Any], serials: Mapping[int | None, str]) -> Iterator[Outcome]:
    for category in _objects(report.get("test_categories")):
        title = _text(category.get("category"), _NAME_BYTES)
        for test in _objects(category.get("tests")):
            name = _text(test.get("name"), _NAME_BYTES)
            results = _results(test, name, is_software=title == _SOFTWARE_TESTS)
            some_failure_has_errors = any(result.errors for result in results if result.status == "fail")
            for gpu, reported_status, unsorted in results:
                errors = sorted(unsorted, key=lambda error: error.verdict, reverse=True)
                status = _status_by_errors(reported_status, errors, some_failure_has_errors=some_failure_has_errors)
                message = _text(" ".join(error.text for error in errors), _MESSAGE_BYTES)
                yield Outcome(
                    test=messages.DcgmTest(category=title, name=name, gpu=gpu, status=status, message=message),
                    worst=errors[0] if errors and status != "skip" else None,
                    serial=serials.get(gpu, ""),
                    is_of_host=bool(errors) and all(error.is_of_host for error in errors),
                )


def _results(test: Mapping[str, Any], name: str, *, is_software: bool) -> list[_Result]:
    """Return a test's result for each GPU, and then the one for the host, if any."""
    entries, summary = _objects(test.get("results")), _object(test.get("test_summary"))
    results = [_Result(_gpu_number(entry), _status(entry), _errors(entry, name)) for entry in entries]
    is_dcgm_3 = any("gpu_id" in entry for entry in entries)
    if is_dcgm_3:
        return _reassign_host_errors(results, is_software=is_software)
    # DCGM 4 puts an error of the host into the summary. Later versions repeat those of the GPUs there.
    gpu_errors = {error for result in results for error in result.errors}
    host_errors = [error for error in _errors(summary, name) if error not in gpu_errors]
    only_summary_fails = _status(summary) == "fail" and all(result.status != "fail" for result in results)
    if summary and (host_errors or not results or only_summary_fails):
        results.append(_Result(None, _status(summary), host_errors))
    return results


def _reassign_host_errors(results: list[_Result], *, is_software: bool) -> list[_Result]:
    """Move the errors that DCGM 3 may have attributed to the wrong GPU into a result for the host."""
    first = results[0]
    if len(results) == 1:
        # A software test's single result has the errors of all GPUs, and its GPU number applies only to the last one.
        if is_software and len(first.errors) > 1:
            return [first._replace(errors=first.errors[-1:]), _Result(None, first.status, first.errors[:-1])]
        return results
    # DCGM 3 copies a host error to every GPU, prefixed with the number of that GPU.
    texts_by_gpu = [{_unprefixed(error) for error in result.errors} for result in results]
    host_texts = set.intersection(*texts_by_gpu)
    if not host_texts:
        return results
    gpu_results = [
        result._replace(errors=[error for error in result.errors if _unprefixed(error) not in host_texts])
        for result in results
    ]
    host_errors = [error for error in first.errors if _unprefixed(error) in host_texts]
    return [*gpu_results, _Result(None, first.status, host_errors)]


def _unprefixed(error: Error) -> str:
    return _GPU_PREFIX.sub("", error.text, count=1)


def _status_by_errors(reported_status: str, errors: Sequence[Error], *, some_failure_has_errors: bool) -> str:
    """Correct a GPU's status by its own errors, because many tests report the same status for all GPUs.

    If GPU 3 has an error, all eight may read "fail". So if some failed result of the test has errors, a failed GPU
    with none of its own, or with only warnings, gets "warn". `errors` are sorted with the worst first.
    """
    if reported_status == "fail":
        return "warn" if some_failure_has_errors and all(error.is_warning for error in errors) else "fail"
    if reported_status == "skip" or not errors:
        return reported_status
    return "fail" if errors[0].verdict is Verdict.OUTAGE else "warn"


def _status(result: Mapping[str, Any]) -> str:
    """Return a result's status. A word that is not known counts as a failure."""
    return _STATUSES.get(_text(result.get("status"), _NAME_BYTES).lower(), "fail")


def _serials(document: Mapping[str, Any]) -> dict[int | None, str]:
    """Return the serial numbers of the GPUs, by DCGM's numbers."""
    groups = (group for group in _objects(document.get("entity_groups")) if group.get("entity_group") == "GPU")
    listed = [entity for group in groups for entity in _objects(group.get("entities"))]
    listed += [
        {"gpu_id": key, "serial_num": device} for key, device in _object(document.get("GPU Device Serials")).items()
    ]
    found = {_gpu_number(device): _text(device.get("serial_num"), _NAME_BYTES) for device in listed}
    # In place of a serial that it could not read, DCGM prints a word such as <<<NOT_SUPPORTED>>>.
    return {gpu: serial for gpu, serial in found.items() if gpu is not None and not serial.startswith("<<<")}


def _gpu_number(result: Mapping[str, Any]) -> int | None:
    if result.get("entity_group", "GPU") != "GPU":
        return None
    number = str(result.get("entity_id", result.get("gpu_id", result.get("gpu_ids"))))
    return int(number) if number.isascii() and number.isdigit() and len(number) <= _GPU_DIGITS_MAX else None


def _errors(result: Mapping[str, Any], name: str) -> list[Error]:
    """Return a result's warnings, which are a text, texts or objects, depending on the version."""
    warnings = result.get("warnings")
    items: Sequence[object] = warnings if isinstance(warnings, list) else [warnings]
    objects = [
        {"warning": warning} if isinstance(warning, str) and warning else _object(warning)
        for warning in items[:_OUTCOMES_MAX]
    ]
    return [_error(warning, name, has_failed=_status(result) == "fail") for warning in objects if warning]


def _error(warning: Mapping[str, Any], name: str, *, has_failed: bool) -> Error:
    """Judge one entry of the `warnings` of the test `name`, where DCGM also lists its errors."""
    values = (warning.get(key) for key in ("error_id", "error_severity", "error_category"))
    number, severity, category = (value if isinstance(value, int) else -1 for value in values)
    is_warning = number in _WARNINGS or (name, number) == _NOT_IDLE
    verdict = _VERDICT_BY_SEVERITY.get(severity, Verdict.INSPECT if has_failed else Verdict.NONE)
    is_software = category in _SOFTWARE_ERROR_CATEGORIES and number not in _HARDWARE_ERRORS
    kernel_log_decides = number in _LOGGED_ERRORS
    # Whatever its severity, such an error does not take the GPU out of service.
    if verdict is not Verdict.SETTING and (is_warning or is_software or kernel_log_decides):
        verdict = Verdict.NONE
    # In its software tests, DCGM 3 names the key "warnings".
    text = _text(warning.get("warning", warning.get("warnings")), _MESSAGE_BYTES)
    is_setting = verdict is Verdict.SETTING and number != _NARROW_LINK
    is_of_host = is_warning or is_setting or (is_software and not kernel_log_decides) or _NO_FABRIC in text
    return Error(text=text, verdict=verdict, is_warning=is_warning, is_of_host=is_of_host)


def _object(value: object) -> Mapping[str, Any]:
    return value if isinstance(value, dict) else {}


def _objects(value: object) -> list[Mapping[str, Any]]:
    return [item for item in value if isinstance(item, dict)] if isinstance(value, list) else []


def _text(value: object, limit_bytes: int) -> str:
    return printable(value).encode()[:limit_bytes].decode(errors="ignore") if isinstance(value, str) else ""
