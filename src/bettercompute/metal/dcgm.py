"""Read what `dcgmi diag -j` of DCGM 3 and 4 prints, and judge it."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final

from bettercompute.protocol import messages
from bettercompute.text.quoting import printable

__all__ = ["NoReport", "fault_of", "read_report"]

# The name of the report in DCGM 4, and in DCGM 3.
_ROOTS: Final = ("DCGM Diagnostic", "DCGM GPU Diagnostic")
_STATUSES: Final = {"pass": "pass", "warn": "warn", "skip": "skip", "skipped": "skip", "not run": "skip"}
# These tests look at the software only. They are all that level 1 runs.
_SOFTWARE: Final = "Deployment"
# This one tests the bus, and also runs on models whose GPU DCGM cannot test.
_BUS: Final = "Integration"
# Sixteen GPUs have about 300 outcomes. The limits keep a result below the limit of a command's update.
_OUTCOMES_MAX: Final = 512
_NAME_BYTES: Final = 64
_MESSAGE_BYTES: Final = 1_024
_GPU_DIGITS_MAX: Final = 4


class NoReport(Exception):
    """No test was run. The text is DCGM's reason, if it gave one."""


def read_report(output: str) -> messages.DiagDcgmResult:
    """Return the outcome of each test on each GPU."""
    try:
        # Without a host engine, dcgmi prints a sentence before the document.
        document = _object(json.JSONDecoder().raw_decode(output, output.index("{"))[0])
    except (ValueError, RecursionError):
        raise NoReport from None
    report = _object(next((document[name] for name in _ROOTS if name in document), None))
    tests = list(islice(_outcomes(report), _OUTCOMES_MAX + 1))
    error = report.get("runtime_error") or document.get("runtime_error")
    if error or not tests:
        raise NoReport(_text(error, _MESSAGE_BYTES))
    if len(tests) > _OUTCOMES_MAX:
        raise NoReport(f"its report has more than {_OUTCOMES_MAX} outcomes: name fewer GPUs")
    version = _object(document.get("metadata")).get("version") or document.get("version") or report.get("version")
    return messages.DiagDcgmResult(version=_text(version, _NAME_BYTES), tests=tests)


def fault_of(result: messages.DiagDcgmResult, *, level: int) -> tuple[str, str] | None:
    """Return a reason and a message if a test has failed, or if what the level is for was skipped."""
    if failed := [test for test in result.tests if test.status == "fail"]:
        first = failed[0]
        where = f" on GPU {first.gpu}" if first.HasField("gpu") else ""
        more = f"; {len(failed) - 1} more failed" if failed[1:] else ""
        return "diag-failed", f"{first.name} failed{where}: {first.message or 'DCGM gives no reason'}{more}"
    # DCGM skips its tests of hardware on models that it does not know, and still reports success.
    if all(test.status == "skip" for test in result.tests if level == 1 or test.category != _SOFTWARE):
        return "diag-skipped", f"DCGM skipped every test of level {level}: check that it supports these GPUs"
    tested = {test.gpu for test in result.tests if test.status != "skip" and test.category not in {_SOFTWARE, _BUS}}
    if level > 1 and (left := {test.gpu for test in result.tests if test.HasField("gpu")} - tested):
        return "diag-skipped", f"DCGM tested neither memory nor cores of GPU {min(left)}: check that it supports it"
    return None


def _outcomes(report: Mapping[str, Any]) -> Iterator[messages.DcgmTest]:
    for category in _objects(report.get("test_categories")):
        for test in _objects(category.get("tests")):
            results = _objects(test.get("results"))
            summary = _object(test.get("test_summary"))
            # DCGM 4 puts a fault of the host, which belongs to no GPU, into the summary alone.
            if summary and (not results or (_status(summary) == "fail" and "fail" not in map(_status, results))):
                results.append(summary)
            for result in results:
                yield messages.DcgmTest(
                    category=_text(category.get("category"), _NAME_BYTES),
                    name=_text(test.get("name"), _NAME_BYTES),
                    gpu=_gpu(result),
                    status=_status(result),
                    message=_warnings(result.get("warnings")),
                )


def _status(result: Mapping[str, Any]) -> str:
    """Return a result's status. A word that is not known counts as a failure."""
    return _STATUSES.get(_text(result.get("status"), _NAME_BYTES).lower(), "fail")


def _gpu(result: Mapping[str, Any]) -> int | None:
    if result.get("entity_group", "GPU") != "GPU":
        return None
    number = str(result.get("entity_id", result.get("gpu_id", result.get("gpu_ids"))))
    return int(number) if number.isascii() and number.isdigit() and len(number) <= _GPU_DIGITS_MAX else None


def _warnings(warnings: object) -> str:
    """Join warnings, which are a text, texts or objects, depending on the version."""
    each: Sequence[object] = warnings if isinstance(warnings, list) else [warnings]
    texts = [warning.get("warning") if isinstance(warning, dict) else warning for warning in each]
    return _text(" ".join(text for text in texts if isinstance(text, str)), _MESSAGE_BYTES)


def _object(value: object) -> Mapping[str, Any]:
    return value if isinstance(value, dict) else {}


def _objects(value: object) -> list[Mapping[str, Any]]:
    return [item for item in value if isinstance(item, dict)] if isinstance(value, list) else []


def _text(value: object, limit_bytes: int) -> str:
    return printable(value).encode()[:limit_bytes].decode(errors="ignore") if isinstance(value, str) else ""
