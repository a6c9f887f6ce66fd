"""The verdicts of `machines check`, and when a machine counts as failed. See docs/metal/check.md.

That command tests a machine's hardware from a ramdisk, optionally under load (a burn-in). Each verdict is a `Check`,
identified by the name of the test and its subject. An inspection is the separate workflow that records the hardware.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from typing import Final, NamedTuple

from bettercompute.metal import disk_choice
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import HOUR_MS, SECOND_MS
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import printable

__all__: list[str] = []

BURN_IN_MS_MIN: Final = 10 * SECOND_MS
BURN_IN_MS_MAX: Final = 72 * HOUR_MS
CHECK_FAILED: Final = "check-failed"
CHECK_ABORTED: Final = "check-broke-off"
INCOMPLETE: Final = "burn-in-incomplete"
OLD_RAMDISK: Final = "old-ramdisk"
REBUILD_RAMDISK_FIX: Final = (
    "build it again with packaging/build-ramdisk, and add it with `better-compute images add --replace`"
)
GPUS: Final = "GPUs"

_CHECKS_MAX: Final = 1_000
_TEXT_MAX: Final = 600
_NAMED_MAX: Final = 5
# The subject of a disk behind a RAID controller ends with its slot, such as "(megaraid,3)".
_RAID_MEMBER: Final = re.compile(r".* \([\w+]+,[\w,/]+\)")
# The classes of PCI: storage, network, display and accelerators.
_PCI_CLASSES: Final = {0x01: "storage controller", 0x02: "network port", 0x03: "GPU", 0x12: "accelerator"}
# An NVMe disk is its own controller.
_NVME: Final = 0x0108


class Outcome(StrEnum):
    """How one check has ended. Only `failed` keeps a machine from customers."""

    OK = "ok"
    WARNING = "warning"
    FAILED = "failed"
    SKIPPED = "skipped"


class Check(NamedTuple):
    """One thing that was checked. It is stored as a list, so it only gains fields at its end."""

    name: str
    subject: str
    """The part, such as a disk. Empty: the machine."""
    outcome: str
    """A value of `Outcome`."""
    reason: str = ""
    """A code for programs, such as `disk-gone`."""
    message: str = ""


def from_result(result: messages.MachineCheckResult) -> tuple[Check, ...]:
    """Return a ramdisk's checks, bounded and fit to be stored. An outcome that is not known counts as a failure."""
    found = (Check(*(printable(getattr(check, name))[:_TEXT_MAX] for name in Check._fields)) for check in result.checks)
    known = [check if check.outcome in set(Outcome) else check._replace(outcome=Outcome.FAILED) for check in found]
    if len(known) > _CHECKS_MAX:
        known.sort(key=lambda check: check.outcome != Outcome.FAILED)  # failures first, so that the cut spares them
    return tuple(known[:_CHECKS_MAX])


def failures(checks: Iterable[Check]) -> list[Check]:
    """Return the checks that have failed."""
    return [check for check in checks if check.outcome == Outcome.FAILED]


def summary(checks: Iterable[Check]) -> str:
    """Return the first failure in a sentence. Empty: there is none."""
    failed = failures(checks)
    if not failed:
        return ""
    first = failed[0]
    more = f" (and {len(failed) - 1} more)" if len(failed) > 1 else ""
    return f"{first.subject or first.name}: {first.message}{more}"


def carry_over_untested_failures(checks: Sequence[Check], earlier: Sequence[Check]) -> tuple[Check, ...]:
    """Keep each earlier failure that was not tried again. A quick check must not undo a failed burn-in.

    Returns `checks`, then those earlier failures, then verdicts for RAID member disks that have disappeared.
    """
    tests_run = {check.name for check in checks if check.outcome != Outcome.SKIPPED and check.reason != CHECK_ABORTED}
    failed_again = {_key(check) for check in failures(checks)}
    untested = _untested_keys(checks)
    prefix = "in an earlier check, and not tried again: "
    carried_over = []
    for failure in failures(earlier):
        was_tried_again = failure.name in tests_run and _key(failure) not in untested
        if not was_tried_again and _key(failure) not in failed_again:
            carried_over.append(failure._replace(message=prefix + failure.message.removeprefix(prefix)))
    # A carried-over failure replaces the "skipped" verdict of its test, for the same part or for the whole machine.
    carried_over_keys = {_key(check) for check in carried_over}
    whole_machine_keys = {(check.name, "") for check in carried_over}
    superseded = (carried_over_keys | whole_machine_keys) & untested
    kept = [check for check in checks if _key(check) not in superseded]
    lost = [check for check in _lost_raid_members(checks, earlier) if _key(check) not in carried_over_keys]
    return (*kept, *carried_over, *lost)


def _key(check: Check) -> tuple[str, str]:
    """Return what identifies a verdict from one run to the next."""
    return check.name, check.subject


def _untested_keys(checks: Sequence[Check]) -> set[tuple[str, str]]:
    """Return the keys of what this run has left untested, even if the same test ran on other parts."""
    untested = {_key(check) for check in checks if check.outcome == Outcome.SKIPPED}
    if any(check.reason == INCOMPLETE for check in checks):
        untested.add(("burn-in", ""))  # a partial burn-in does not clear the failure of a full one
    # Dead GPUs may be missing from the bus and get no verdict at all.
    if ("burn-in", GPUS) not in map(_key, checks):
        untested.add(("burn-in", GPUS))
    return untested


def _lost_raid_members(checks: Sequence[Check], earlier: Sequence[Check]) -> list[Check]:
    """Return verdicts for RAID member disks that are gone and were not replaced.

    An inspection cannot detect this, because it does not see the disks behind a RAID controller.
    """
    gone = _unreplaced_raid_members(checks, earlier)
    has_raid_members = any(map(_is_raid_member, checks))
    check_completed = all(check.reason not in {"not-reached", CHECK_ABORTED} for check in checks)
    if not has_raid_members and check_completed and not failures(gone):
        return []  # the controller is gone, or passes its disks through: the inspection shows both
    # If this run has listed no RAID member at all, a missing disk fails only if it had failed before.
    message = "its RAID controller no longer shows it: replace the disk, or accept that with --clear-failure"
    return [
        Check("smart", member.subject, Outcome.FAILED, "disk-gone", message)
        if has_raid_members or member.outcome == Outcome.FAILED
        else Check("smart", member.subject, Outcome.SKIPPED, "not-reached", "no disk of a RAID volume was listed")
        for member in gone
    ]


def _unreplaced_raid_members(checks: Sequence[Check], earlier: Sequence[Check]) -> list[Check]:
    """Return the earlier verdicts of the RAID member disks that `checks` lacks, and that no new disk has replaced."""

    def disk_id(check: Check) -> str:
        # Identify a disk without its slot, unless its subject has only a device path to go by.
        return check.subject if check.subject.startswith("/dev/") else check.subject.rpartition(" (")[0]

    def members_in(these: Sequence[Check], *, not_in: Sequence[Check]) -> list[Check]:
        known = {disk_id(member) for member in not_in if member.name == "smart"}
        return [member for member in these if _is_raid_member(member) and disk_id(member) not in known]

    gone = members_in(earlier, not_in=checks)
    # Each new disk replaces one missing disk, preferably the one that was in the same slot.
    for new in members_in(checks, not_in=earlier)[: len(gone)]:
        slot = new.subject.rpartition(" ")[2]
        gone.remove(next((member for member in gone if member.subject.endswith(slot)), gone[0]))
    return gone


def _is_raid_member(check: Check) -> bool:
    return check.name == "smart" and check.reason != "no-smart" and bool(_RAID_MEMBER.fullmatch(check.subject))


def console_mark(workflow_id: str) -> str:
    """Return the marker that a ramdisk prints for the console test. It is short, so that no terminal wraps it."""
    return f"check-{workflow_id[-12:]}"


def console_verdict(shown: bytes, *, mark: str, ended: bool, failure: tuple[str, str] | None) -> Check | None:
    """Judge what a BMC's serial console has shown while the ramdisk printed `mark`. None: `mark` may still appear.

    `failure` is (reason, message) if the console session itself has failed.
    """
    if mark.encode() in shown:
        return Check("console", "", Outcome.OK, message="the ramdisk's output arrives by Serial over LAN")
    if not ended:
        return None
    if failure is not None:
        return Check("console", "", Outcome.SKIPPED, *failure)
    if shown.strip():
        fix = "set the BMC's Serial over LAN to 115200 baud, and check that this is the machine's own BMC"
        return Check(
            "console", "", Outcome.FAILED, "console-garbled", f"it shows other output than the ramdisk's: {fix}"
        )
    fix = "connect Serial over LAN to COM1 or COM2 in the firmware, or add its port with `machines add --kernel-args`"
    return Check("console", "", Outcome.FAILED, "console-silent", f"it opens, but shows nothing: {fix}")


def count_parts(hardware: messages.NodeInventory) -> dict[str, int]:
    """Count what a customer pays for. Equal servers may differ in the makers of their disks and memory."""
    parts = Counter(f"CPU {socket.model_name}" for socket in hardware.cpu.sockets)
    parts["CPU thread"] = hardware.cpu.online
    modules = [module for module in hardware.memory.modules if module.size_bytes]
    parts.update(f"memory module of {format_size(module.size_bytes)} {module.type}".strip() for module in modules)
    if not modules:
        parts["GiB of memory"] = round(hardware.memory.total_bytes / 2**30)
    for disk in disk_choice.built_in(hardware.disks.disks):
        parts[f"{disk.transport} {'HDD' if disk.rotational else 'SSD'} of {format_size(disk.size_bytes)}".strip()] += 1
    for function in hardware.pci.functions:
        # A class code has three bytes: class, subclass and programming interface.
        if (kind := _PCI_CLASSES.get(function.class_code >> 16)) and function.class_code >> 8 != _NVME:
            parts[f"{kind} [{function.vendor_id:04x}:{function.device_id:04x}]"] += 1
    return {printable(name): count for name, count in parts.items() if count}


def compare_parts(parts: Mapping[str, int], *, like: str, expected: Mapping[str, int]) -> Check:
    """Compare a machine's part counts with `expected`, the counts of the reference machine named `like`."""
    differences = [
        f"{name}: {parts.get(name, 0)} here, {expected.get(name, 0)} there"
        for name in sorted({*parts, *expected})
        if parts.get(name) != expected.get(name)
    ]
    if not differences:
        return Check("parts", "", Outcome.OK, message=f"the same as in {like}")
    fix = "reseat or replace the part, and inspect the machine"
    return Check(
        "parts", "", Outcome.FAILED, "parts-differ", f"unlike {like}: {join_first_sentences(differences)}: {fix}"
    )


def join_first_sentences(sentences: Sequence[str]) -> str:
    """Join the first few sentences."""
    more = len(sentences) - _NAMED_MAX
    return "; ".join(sentences[:_NAMED_MAX]) + (f"; and {more} more" if more > 0 else "")
