"""Decide whether VMs that crash or fail point to a fault of their host.

A customer can crash a guest at will, or break it with a change. So all such VMs of one customer count as one. A VM is
*stranded* if it went down with a crash, a host's reboot or a migration, and its host now fails to start it, or if its
host has lost its disks. No customer can bring that about, so each stranded VM counts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

__all__: list[str] = []

RECENT_MS: Final = 3_600_000
"""Crashes count together only within this time. Over a long rollout, unrelated ones would add up."""
ARRIVAL_MS: Final = 10 * 60_000
"""A VM that crashes or fails this soon after its migration counts against its drain and its new host."""
TARGET_MS: Final = 24 * 3_600_000
"""The failed arrivals on one host add up over this time."""
HUNG_MS: Final = 10 * 60_000
"""A VM that is still `starting` or unreported this long after its host's reboot or its migration counts as stranded."""
HISTORY_MS: Final = 24 * 3_600_000
"""A VM does not count if it had crashed within this time before the change or the migration."""

# The prefixes of the reasons that lie with storage, an image or a request, and say nothing about a host's software.
# They excuse a VM that is down since its host's reboot only for `HUNG_MS`: more reboots would take more VMs down.
_UNRELATED_REASONS: Final = ("disk-full", "pool-", "image-", "download-", "iso-", "restore-", "snapshot-", "moved-away")
_FAILURES_MIN: Final = 2
# Coincidences are likelier on a full host, so it takes one more failure for each so many VMs that run there.
_RUNNING_VMS_PER_FAILURE: Final = 25


@dataclass(frozen=True, slots=True, kw_only=True)
class FailingVm:
    """A VM that had run, and has crashed or failed since its host's change or its own migration."""

    instance_id: str
    owner: str
    """Empty: it belongs to no customer."""
    reason: str
    """Why it is `failed`, `starting` or `unreported` if it hangs, `lost`, or `crashed` if it is in another state."""
    is_down: bool
    """It has an outage that has not ended, or is lost."""
    is_down_since_reboot: bool = False
    """It ran until its host's change, the host has rebooted, and it has not run in the new boot."""


def count_failures(vms: Sequence[FailingVm]) -> int:
    """Return how many independent failures these VMs show."""
    return len({vm.owner if vm.owner and not _is_stranded(vm) else vm.instance_id for vm in _relevant(vms)})


def is_host_at_fault(vms: Sequence[FailingVm], *, running: int) -> bool:
    """Return whether the failing VMs of a host, on which `running` VMs run now, are enough to blame that host."""
    starts_no_vm = not running and any(map(_is_stranded, _relevant(vms)))
    return starts_no_vm or count_failures(vms) >= _FAILURES_MIN + running // _RUNNING_VMS_PER_FAILURE


def is_host_in_doubt(vms: Sequence[FailingVm], *, awaited: Sequence[FailingVm], running: int) -> bool:
    """Return whether a host will be at fault unless its `awaited` VMs come back.

    Nothing waits for VMs that are too few to fail their host, because their fate would change no decision.
    """
    by_id = {vm.instance_id: vm for vm in (*vms, *awaited)}
    return is_host_at_fault(list(by_id.values()), running=running)


def awaits_storage(vm: FailingVm, *, host_back_for_ms: int) -> bool:
    """Return whether a VM's storage may merely be late after its host's reboot, as when Ceph runs on that host too."""
    return vm.is_down_since_reboot and vm.reason.startswith(_UNRELATED_REASONS) and host_back_for_ms < HUNG_MS


def describe(vms: Sequence[FailingVm]) -> str:
    """Return the number of VMs for each reason. Name no VM or customer, because restricted tokens can read this."""
    counts = Counter(vm.reason for vm in _relevant(vms))
    return ", ".join(f"{count} {reason}" for reason, count in sorted(counts.items()))


def _relevant(vms: Sequence[FailingVm]) -> list[FailingVm]:
    return [vm for vm in vms if vm.is_down_since_reboot or not vm.reason.startswith(_UNRELATED_REASONS)]


def _is_stranded(vm: FailingVm) -> bool:
    return vm.is_down and vm.reason != "crashed"
