"""Read what `smartctl --json=o --all` prints for ATA, SAS and NVMe disks, and judge it.

The exit status alone would condemn sound disks: smartctl sets bit 2 for nearly every disk behind a MegaRAID, and bit 6
for an error of years ago.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from bettercompute.metal.checks import Check, Outcome
from bettercompute.text.quoting import printable

__all__: list[str] = []

# Bits of smartctl's exit status.
_EXIT_FAILING: Final = 1 << 3
_EXIT_BELOW_THRESHOLD: Final = 1 << 4
_EXIT_SELF_TEST: Final = 1 << 7
_WORN_PERCENT: Final = 90
_MEMBERS_MAX: Final = 256

_PENDING: Final = "unreadable sectors"
_REALLOCATED: Final = "reallocated sectors"
_UNCORRECTED: Final = "uncorrected errors"
_CABLE_ERRORS: Final = "errors on its cable"
# ATA attributes are matched by name: vendors use one number for different things, and smartctl's database names them.
_ATA_COUNTERS: Final = {
    "Current_Pending_Sector": _PENDING,
    "Pending_Sector_Count": _PENDING,
    "Reallocated_Sector_Ct": _REALLOCATED,
    "Reallocate_NAND_Blk_Cnt": _REALLOCATED,
    "Offline_Uncorrectable": _UNCORRECTED,
    "Reported_Uncorrect": _UNCORRECTED,
    "Uncorrectable_Error_Cnt": _UNCORRECTED,
    "UDMA_CRC_Error_Count": _CABLE_ERRORS,
    "CRC_Error_Count": _CABLE_ERRORS,
}
# The bits of Critical Warning in the SMART / Health Information log of NVMe.
_NVME_WARNINGS: Final = (
    "its spare blocks are used up",
    "its temperature is out of range",
    "its reliability is degraded",
    "it has become read-only",
    "its power-loss protection has failed",
)
_NVME_TEMPERATURE: Final = 0b10
# Errors of a disk that does not respond. A disk that merely lacks SMART gives different messages.
_NO_ANSWER: Final = re.compile(
    r"Input/output error|INQUIRY failed|No such device|timed out|medium or hardware error"
    # Linux answers so if an NVMe command times out, and while it resets the controller.
    r"|Interrupted system call|Resource temporarily unavailable"
    # Up to version 7.3, smartctl prints only the number of the NVMe status Internal Error.
    r"|Internal Error|NVMe Status 0x([246]0)?0?06\b"
)
_WEAR: Final = re.compile(r"Lifetime_Remain|Life_Left|Wearout|Wear_Leveling")
# For ATA and SCSI disks, smartctl has these lines only in its text output, and not in the JSON `messages`.
_FAILED_COMMAND: Final = re.compile(
    r"Read (Device Identity|SMART Data) failed|Standard Inquiry \(64 bytes\) failed|device Test Unit Ready"
    r"|device is NOT READY"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Health:
    """The health that one disk reports."""

    serial: str = ""
    unknown: str = ""
    """Why it reports no health. Empty: it has answered."""
    is_silent: bool = False
    """It reports no health because it does not work, and not because it has no SMART."""
    failing: str = ""
    """Why it declares itself failing. Empty: it does not."""
    only_hot: bool = False
    """The temperature is the only critical warning of this NVMe disk."""
    counters: Mapping[str, int] = field(default_factory=dict)
    worn_percent: int = 0
    failed_self_test: bool = False
    is_scsi: bool = False
    """It has answered as a SAS or SCSI disk, whose unreadable sectors smartctl tells only with `--log=defects`."""


TIMED_OUT: Final = Health(unknown="smartctl has waited in vain", is_silent=True)


def read(output: str) -> Health:
    """Return a disk's health. Any output is accepted."""
    report = _document(output)
    status = _number(_at(report, "smartctl", "exit_status"))
    serial = _text(report.get("serial_number"))
    passed = _at(report, "smart_status", "passed")
    nvme_warning = _number(_at(report, "nvme_smart_health_information_log", "critical_warning"))
    causes = _failure_causes(report, nvme_warning=nvme_warning, exit_status=status)
    # A RAID volume "passes" although it has no SMART at all.
    supported = all(_at(report, "smart_support", name) is not False for name in ("available", "enabled"))
    is_healthy = passed is True and supported
    if not causes and not is_healthy:  # it reports no health at all, so look for the reason
        complaints = [_text(item.get("string")) for item in _objects(_at(report, "smartctl", "messages"))]
        complaints += failed_commands(_at(report, "smartctl", "output"))
        if error := next(filter(_NO_ANSWER.search, complaints), ""):
            return Health(serial=serial, unknown=error, is_silent=True)
        return Health(serial=serial, unknown=next(filter(None, complaints), "it has no SMART, or that is switched off"))
    return Health(
        serial=serial,
        failing=", and ".join(causes),
        only_hot=nvme_warning == _NVME_TEMPERATURE,
        counters=_error_counters(report),
        worn_percent=_worn_percent(report),
        failed_self_test=bool(status & _EXIT_SELF_TEST),
        is_scsi=_at(report, "device", "protocol") == "SCSI",
    )


def _failure_causes(report: Mapping[str, Any], *, nvme_warning: int, exit_status: int) -> list[str]:
    """Return why a disk declares itself failing. Its overall status is used only if it names no specific cause."""
    attributes = _objects(_at(report, "ata_smart_attributes", "table"))
    causes = [text for bit, text in enumerate(_NVME_WARNINGS) if nvme_warning >> bit & 1]
    causes += [
        f"{_text(item.get('name'))} is below its threshold"
        for item in attributes
        if item.get("when_failed") == "now" and _at(item, "flags", "prefailure")
    ]
    passed = _at(report, "smart_status", "passed")
    if not causes and (passed is False or exit_status & (_EXIT_FAILING | _EXIT_BELOW_THRESHOLD)):
        causes = [_text(_at(report, "smart_status", "scsi", "ie_string")) or "it predicts its own failure"]
    return causes


def _error_counters(report: Mapping[str, Any]) -> dict[str, int]:
    """Return the error counts of a SCSI, NVMe or ATA disk under common names. A missing count adds 0."""
    nvme = report.get("nvme_smart_health_information_log")
    attributes = _objects(_at(report, "ata_smart_attributes", "table"))
    counters = {
        _PENDING: _number(_at(report, "scsi_pending_defects", "count")),
        _REALLOCATED: _number(report.get("scsi_grown_defect_list")),
        _UNCORRECTED: _number(_at(nvme, "media_errors"))
        + sum(
            _number(_at(report, "scsi_error_counter_log", operation, "total_uncorrected_errors"))
            for operation in ("read", "write", "verify")
        ),
    }
    for attribute in attributes:
        # The raw value may pack several numbers, so take the count from the start of its text form.
        count = re.match(r"[0-9]{1,18}", _text(_at(attribute, "raw", "string")))
        if count and (name := _ATA_COUNTERS.get(_text(attribute.get("name")))):
            counters[name] = counters.get(name, 0) + int(count[0])
    return counters


def _worn_percent(report: Mapping[str, Any]) -> int:
    """Return the wear. smartctl 7.5 has `endurance_used` for all disks; older ones show SATA wear only at 100%."""
    attributes = _objects(_at(report, "ata_smart_attributes", "table"))
    if any(
        attribute.get("when_failed") == "now" and _WEAR.search(_text(attribute.get("name"))) for attribute in attributes
    ):
        return 100
    return _number(
        _at(report, "nvme_smart_health_information_log", "percentage_used")
        or report.get("scsi_percentage_used_endurance_indicator")
        or _at(report, "endurance_used", "current_percent")
    )


def failed_commands(lines: object) -> list[str]:
    """Return the lines of smartctl's text that report the failure of a command that every disk must support."""
    return list(filter(_FAILED_COMMAND.match, map(_text, lines))) if isinstance(lines, list) else []


def raid_members(scan: str) -> list[tuple[str, str]]:
    """Return the device and the type of each disk that `smartctl --json --scan` has found behind a RAID controller."""
    found = [
        (_text(device.get("name")), _text(device.get("type"))) for device in _objects(_document(scan).get("devices"))
    ]
    # The type of such a disk includes its slot after a comma, as in `megaraid,3`.
    return [(name, kind) for name, kind in found if name.startswith("/dev/") and "," in kind][:_MEMBERS_MAX]


def verdict(disk: str, health: Health) -> Check:
    """Judge a disk. Past errors, such as reallocated sectors, are a warning, since most used disks have some."""
    if health.is_silent:
        message = f"it does not answer ({health.unknown}): reseat or replace the disk"
        return Check("smart", disk, Outcome.FAILED, "disk-silent", message)
    if health.unknown:
        return Check("smart", disk, Outcome.SKIPPED, "no-smart", f"{health.unknown}: ask its controller's own tool")
    if health.failing:
        fix = "check the cooling" if health.only_hot else "replace the disk"
        return Check("smart", disk, Outcome.FAILED, "disk-failing", f"{health.failing}: {fix}")
    if pending := health.counters.get(_PENDING):
        fix = "replace the disk, or wipe it at the level clear, which lets it reallocate them"
        return Check("smart", disk, Outcome.FAILED, "disk-unreadable", f"{_PENDING}: {pending:,}: {fix}")
    symptoms = [f"{name}: {count:,}" for name, count in health.counters.items() if count and name != _CABLE_ERRORS]
    symptoms += [f"{health.worn_percent}% of its endurance is used"] if health.worn_percent >= _WORN_PERCENT else []
    symptoms += ["a self-test has failed"] if health.failed_self_test else []
    if symptoms:
        return Check("smart", disk, Outcome.WARNING, "disk-worn", f"{'; '.join(symptoms)}: plan to replace the disk")
    return Check("smart", disk, Outcome.OK, message="healthy")


def verdict_after_load(disk: str, *, before: Health, after: Health) -> Check | None:
    """Judge what a burn-in has changed. None: nothing, or the disk reported no health before it."""
    if before.unknown:
        return None
    grown = {
        name: increase
        for name, count in after.counters.items()
        if (increase := count - before.counters.get(name, 0)) > 0
    }
    symptoms = [f"new {name}: {increase:,}" for name, increase in grown.items()]
    has_begun_to_fail = bool(after.failing) and not before.failing
    symptoms += [after.failing] if has_begun_to_fail else []
    symptoms += [f"it no longer answers ({after.unknown})"] if after.unknown else []
    if not symptoms:
        return None
    fix = "replace the disk"
    if len(symptoms) == 1 and has_begun_to_fail and after.only_hot:
        fix = "check the cooling"
    elif len(symptoms) == 1 and _CABLE_ERRORS in grown:
        fix = "reseat the disk, or replace its cable"
    return Check("burn-in", disk, Outcome.FAILED, "disk-errors", f"{'; '.join(symptoms)}: {fix}")


def _document(output: str) -> Mapping[str, Any]:
    try:
        document = json.loads(output)
    except ValueError, RecursionError:
        document = None
    if isinstance(document, dict):
        return document
    return {"smartctl": {"messages": [{"string": "smartctl has given no report"}]}}


def _at(value: object, *keys: str) -> object:
    """Return the value at this path of keys in nested JSON objects, or None."""
    for key in keys:
        value = value.get(key) if isinstance(value, dict) else None
    return value


def _objects(value: object) -> list[Mapping[str, Any]]:
    return [item for item in value if isinstance(item, dict)] if isinstance(value, list) else []


def _number(value: object) -> int:
    return min(max(value, 0), 2**64) if isinstance(value, int) else 0


def _text(value: object) -> str:
    return printable(value)[:200] if isinstance(value, str) else ""
