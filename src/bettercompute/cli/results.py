"""Summarize a run: one line or table row for each node's result, then the nodes that failed.

`--json` and `commands show` give the full results.

A run sends one command to each of several nodes. The command's kind, such as `node.reboot`, determines the fields of
its result.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from bettercompute.cli import output
from bettercompute.cli.batch_run import TERMINAL
from bettercompute.cli.hardware import describe_bytes
from bettercompute.cli.tables import Column
from bettercompute.text.quoting import describe_fields

ROWS_MAX: Final = 100
OUTPUT_CHARACTERS_MAX: Final = 1_000
# The most problems listed in one node's result.
NAMED_MAX: Final = 5
# The most unreadable parts listed for one inventory section.
GAPS_MAX: Final = 2

# Reasons that mean the machine simply lacks this part of the inventory.
ABSENT: Final = {"not-found", "no-driver", "unsupported"}

Result = Mapping[str, Any]


def print_outcome(commands: Sequence[dict[str, Any]]) -> None:
    """Print the results, then how many nodes succeeded, then the nodes that failed."""
    ordered = sorted(commands, key=lambda item: str(item["node_id"]))
    # For a large run the caller fetches only the first results, so other successful commands have no `result` key.
    not_downloaded = sum(command["state"] == "succeeded" and "result" not in command for command in ordered)
    print_results([command for command in ordered if command.get("result")], unread=not_downloaded)
    failed = [command for command in ordered if command["state"] != "succeeded"]
    if commands:  # a rollout's nodes can fail before they get a command
        output.console.print(f"{len(commands) - len(failed)} of {len(commands)} succeeded", markup=False)
    # Nodes that failed for the same reason share one line.
    nodes_by_outcome: dict[str, list[str]] = {}
    for command in failed:
        nodes_by_outcome.setdefault(_describe_failure(command), []).append(command["node_id"])
    for outcome, node_ids in nodes_by_outcome.items():
        output.console.print(output.one_line(f"{', '.join(node_ids)}: {outcome}"), style="red", markup=False)
    if failed:
        output.note(f"details: better-compute commands show {failed[0]['id']}")


def _describe_failure(command: dict[str, Any]) -> str:
    state = command["state"]
    if state not in TERMINAL:
        return f"did not answer, the command is still {state} ({command['id']})"
    why = ": ".join(part for part in (command["reason"], command["message"]) if part and part != state)
    return f"{state} ({why})" if why else f"{state}"


def print_results(commands: Sequence[dict[str, Any]], *, unread: int = 0) -> None:
    """Print the results of commands of one kind, up to a limit.

    `unread` is the number of further results that were not downloaded.
    """
    if not commands:
        return
    kind = commands[0]["kind"]
    shown = commands[:ROWS_MAX]
    if kind == "diag.nvml":
        rows = [(command["node_id"], *row) for command in shown for row in _gpu_rows(command["result"])]
        output.print_table(_GPU_COLUMNS, rows, order=_GPU_ORDER, empty="no GPU was found")
    else:
        output.print_table(
            ("node", Column(name="result", text=True)),
            [(command["node_id"], describe_result(kind, command["result"])) for command in shown],
            empty="no results",
        )
    if more := len(commands) - len(shown) + unread:
        output.note(f"and {more} more nodes: --json prints every result")


def print_result(kind: str, result: Result) -> None:
    """Print one command's result, formatted if its kind has a formatter, otherwise raw."""
    if kind not in _FORMATTERS:
        output.console.print_json(data=result)
        return
    output.console.print(f"  {output.one_line(describe_result(kind, result))}", markup=False)
    if kind == "diag.nvml":
        for row in _gpu_rows(result):
            labelled = [f"{label} {value}" for label, value in zip(_GPU_LABELS, row, strict=True) if value != ""]
            output.console.print("  " + ", ".join(text.strip() for text in labelled))
    output.note("  details: --json")


def describe_result(kind: str, result: Result) -> str:
    """Return a result in one line. For a kind without a formatter, use the first fields."""
    return _FORMATTERS.get(kind, describe_fields)(result)


def _refresh(result: Result) -> str:
    sections = result.get("sections", ())
    changed = [section["name"] for section in sections if section.get("changed")]
    incomplete = [f"{section['name']} ({gaps})" for section in sections if (gaps := _unreadable_parts(section))]
    summary = f"{output.pluralize(len(sections), 'section')} read, "
    summary += f"changed: {', '.join(changed)}" if changed else "nothing changed"
    return summary + (f"; incomplete: {', '.join(incomplete)}" if incomplete else "")


def _unreadable_parts(section: Result) -> str:
    """List the unreadable parts of an inventory section, with their reasons.

    Parts that the machine simply lacks are ignored, except in `facts`, the section for the operator's custom facts.
    """
    gaps = [
        f"{gap['what']}: {gap['reason']}"
        for gap in section.get("unreadable", ())
        if section["name"] == "facts" or gap.get("reason", "").partition(":")[0] not in ABSENT
    ]
    rest = f"; {len(gaps) - GAPS_MAX} more" if len(gaps) > GAPS_MAX else ""
    return "; ".join(gaps[:GAPS_MAX]) + rest


def _logs(result: Result) -> str:
    lines = int(result.get("lines", 0))
    if not lines:
        gaps = [f"{gap['what']}: {gap['reason']}" for gap in result.get("unreadable", ())]
        return f"no lines: {'; '.join(gaps[:NAMED_MAX]) or 'nothing that matches was logged'}"
    summary = f"{output.pluralize(lines, 'line')}, {describe_bytes(result.get('read_bytes', 0))}"
    if result.get("uploaded_bytes"):
        summary += f", uploaded as {describe_bytes(result['uploaded_bytes'])}"
    return summary + ("; truncated at the size limit" if result.get("truncated") else "")


def _reboot(result: Result) -> str:
    return f"rebooted: boot {result.get('boot_id', '?')}"


def _reset(result: Result) -> str:
    gpus = result.get("gpus", ())
    not_reset = [gpu for gpu in gpus if not gpu.get("reset")]
    summary = f"{len(gpus) - len(not_reset)} of {output.pluralize(len(gpus), 'GPU')} reset"
    return "; ".join([summary, *(f"{gpu.get('uuid', '?')}: {gpu.get('message', '')}" for gpu in not_reset[:NAMED_MAX])])


def _upgrade(result: Result) -> str:
    return f"{result.get('previous_version', '?')} is now {result.get('version', '?')}"


def _gpus(result: Result) -> str:
    gpus = result.get("gpus", ())
    return f"{output.pluralize(len(gpus), 'GPU')}, driver {result.get('driver_version', '?')}"


def _dcgm(result: Result) -> str:
    """Count the outcomes, and name the tests that did not pass."""
    counts = []
    for status, word in (("fail", "failed"), ("pass", "passed"), ("warn", "warned"), ("skip", "skipped")):
        names = [test.get("name", "?") for test in result.get("tests", ()) if test.get("status") == status]
        if names:
            which = "" if status == "pass" else f": {', '.join(dict.fromkeys(names))}"
            counts.append(f"{len(names)} {word}{which}")
    return "; ".join(counts)


def _host_checks(result: Result) -> str:
    """List the names of the checks, grouped by outcome."""
    by_outcome: dict[str, list[str]] = {}
    for check in result.get("checks", ()):
        by_outcome.setdefault(check.get("outcome", "?"), []).append(check.get("name", "?"))
    return "; ".join(f"{outcome}: {', '.join(names)}" for outcome, names in by_outcome.items())


def _http(result: Result) -> str:
    body = str(result.get("body", ""))
    cut = "... (--json has the rest)" if len(body) > OUTPUT_CHARACTERS_MAX else ""
    return f"status {result.get('status', '?')}" + (f": {body[:OUTPUT_CHARACTERS_MAX]}{cut}" if body else "")


def _script(result: Result) -> str:
    """Return the exit code, and the last line of what the program wrote."""
    stream = result.get("stdout") or result.get("stderr") or {}
    program_output = base64.b64decode(stream.get("data", ""))
    *earlier_lines, last = program_output.decode(errors="replace").rstrip().split("\n")
    summary = f"exit code {result.get('exit_code', 0)}"
    summary += f", after {output.pluralize(len(earlier_lines), 'line')}" if earlier_lines else ""
    return summary + (f": {last}" if last else "")


def _driver(result: Result) -> str:
    text = str(result.get("output_json", ""))
    return text if len(text) <= OUTPUT_CHARACTERS_MAX else f"{text[:OUTPUT_CHARACTERS_MAX]}... (--json has the rest)"


_FORMATTERS: Final[Mapping[str, Callable[[Result], str]]] = {
    "inventory.refresh": _refresh,
    "logs.collect": _logs,
    "node.reboot": _reboot,
    "gpu.reset": _reset,
    "daemon.upgrade": _upgrade,
    "daemon.downgrade": _upgrade,
    "diag.nvml": _gpus,
    "diag.dcgm": _dcgm,
    "capacity.check": _host_checks,
    "site.httpProxy": _http,
    "script.run": _script,
    "script.user": _script,
    "script.root": _script,
    "driver.invoke": _driver,
    "driver.invoke.destructive": _driver,
}

_GPU_COLUMNS: Final = (
    "node",
    "gpu",
    "name",
    "temp",
    "busy",
    "memory",
    "power",
    Column(name="errors", text=True),
    "driver",
    "uuid",
    "pci",
)
# The labels for the values of `_gpu_rows` when they are printed on one line. Empty: no label.
_GPU_LABELS: Final = ("GPU", "", "", "busy", "memory", "power", "errors:", "driver", "", "")
_GPU_ORDER: Final = ("node", "gpu", "temp", "busy", "memory", "power", "errors", "name", "driver")


def _gpu_rows(result: Result) -> list[tuple[object, ...]]:
    """Return a row for each GPU; values that NVML did not report are left empty."""
    return [
        (
            gpu.get("index", 0),
            gpu.get("name", ""),
            _with_unit(gpu.get("temperature_celsius"), "°C"),
            _with_unit(gpu.get("utilization_percent"), "%"),
            "/".join(describe_bytes(gpu[name]) for name in ("memory_used_bytes", "memory_total_bytes") if name in gpu),
            "/".join(
                f"{gpu[name] / 1000:.0f} W" for name in ("power_milliwatts", "power_limit_milliwatts") if name in gpu
            ),
            _gpu_errors(gpu),
            result.get("driver_version", ""),
            gpu.get("uuid", ""),
            gpu.get("pci_address", ""),
        )
        for gpu in result.get("gpus", ())
    ]


def _gpu_errors(gpu: Result) -> str:
    """Return what is wrong with a GPU, the worst first."""
    found = [
        f"{gpu['ecc_uncorrected']} uncorrected" if int(gpu.get("ecc_uncorrected", 0)) else "",
        "needs a reset to remap rows" if gpu.get("remap_pending") else "",
        f"{gpu['remapped_rows']} rows remapped" if gpu.get("remapped_rows") else "",
        f"{gpu['ecc_corrected']} corrected" if int(gpu.get("ecc_corrected", 0)) else "",
        f"throttled: {', '.join(gpu['throttle_reasons'])}" if gpu.get("throttle_reasons") else "",
        f"{len(gpu['unreadable'])} values not readable" if gpu.get("unreadable") else "",
    ]
    return ", ".join(part for part in found if part)


def _with_unit(value: int | None, unit: str) -> str:
    return "" if value is None else f"{value} {unit}"
