"""The requirements that a host can miss, and the guests that each one blocks. Both the host and placement read this.

A lack (`HostLack`) is a missing requirement that a host reports, such as KVM. Its `closes` names the feature that it
blocks, and its `reason` is a stable word for the cause.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from bettercompute.protocol import messages

__all__ = [
    "DISK_FULL",
    "DISK_LOW",
    "GPUS",
    "HOST_DISK_FULL",
    "HOST_DISK_LOW",
    "HOST_UNFIT",
    "HUGE_PAGES",
    "INSTANCES",
    "NOT_EXAMINED",
    "SECURE_BOOT",
    "TPM",
    "UEFI",
    "in_the_way",
]

# The features that a missing requirement blocks.
INSTANCES: Final = "instances"
UEFI: Final = "uefi"
SECURE_BOOT: Final = "secure-boot"
TPM: Final = "tpm"
GPUS: Final = "gpus"
HUGE_PAGES: Final = "huge-pages"
MIGRATIONS: Final = "migrations"

# The values of `HostLack.reason` that the control plane handles specially.
NOT_EXAMINED: Final = "not-examined"
DISK_LOW: Final = "disk-low"
DISK_FULL: Final = "disk-full"
MEMORY_LOW: Final = "memory-low"
MEMORY_UNBACKED: Final = "memory-unbacked"
OLD_CERTIFICATES: Final = "old-certificates"
BOOTING: Final = "booting"
SHUTTING_DOWN: Final = "shutting-down"
# With these, the host's maintenance has not ended.
BOOTING_OR_SHUTTING_DOWN: Final = (BOOTING, SHUTTING_DOWN)

# The names of the conditions (alerts) that missing requirements raise for a host.
HOST_UNFIT: Final = "HostUnfit"
HOST_DISK_LOW: Final = "HostDiskLow"
HOST_DISK_FULL: Final = "HostDiskFull"
HOST_MEMORY_LOW: Final = "HostMemoryLow"
HOST_OLD_CERTIFICATES: Final = "HostOldCertificates"


def in_the_way(
    lacks: Iterable[messages.HostLack], *, runtime: str, needs: Collection[str] = ()
) -> messages.HostLack | None:
    """Return the first missing requirement that keeps a guest with this runtime and these needs off the host."""
    for missing in lacks:
        if missing.runtime in ("", runtime) and (missing.closes == INSTANCES or missing.closes in needs):
            return missing
    return None


def is_shutting_down(lacks: Iterable[messages.HostLack]) -> bool:
    """Return whether a host reports that a shutdown or a reboot is scheduled, or has begun."""
    return any(missing.reason == SHUTTING_DOWN for missing in lacks)
