"""An outage is a period in which a guest should have run, and did not. See docs/customers/outages.md.

A host without heartbeats may still run its guests. So an outage from a host's failure is recorded only once it is
proven: the host has rebooted or was fenced from its storage, the instance was recovered elsewhere, or an admin has
declared the host lost. The outage's start is then backdated.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from bettercompute.vms.guest.agent_use import GUEST_FROZEN
from bettercompute.vms.samples import Sample
from bettercompute.vms.states import DISK_FULL, DISK_FULL_PENDING, HOST_FENCED, HOST_LOST, SNAPSHOT_PAUSE

__all__: list[str] = []

SILENT_MS: Final = 300_000
"""After this time without a heartbeat, the list of outages names a host's instances as `host-offline`."""
# A host stores the usage this often, so the running time in a report may be that much too low.
_USAGE_LAG_MS: Final = 300_000


class Cause(StrEnum):
    """What began an outage."""

    HOST_REBOOT = "host-reboot"
    HOST_LOST = "host-lost"
    FAILOVER = "failover"
    COLD_MIGRATION = "cold-migration"
    MIGRATION_PAUSE = "migration-pause"
    DISK_FULL = "disk-full"
    DISK_LOST = "disk-lost"
    POOL_UNREACHABLE = "pool-unreachable"
    FROZEN = "frozen"
    CRASHED = "crashed"
    SNAPSHOT_REMOVAL = "snapshot-removal"
    HOST_OFFLINE = "host-offline"
    """It is never stored, and may turn out to be no outage."""


CAUSE_BY_REASON: Final[Mapping[str, Cause]] = {
    HOST_LOST: Cause.HOST_LOST,
    HOST_FENCED: Cause.FAILOVER,
    DISK_FULL: Cause.DISK_FULL,
    DISK_FULL_PENDING: Cause.DISK_FULL,
    "pool-unreachable": Cause.POOL_UNREACHABLE,
    GUEST_FROZEN: Cause.FROZEN,
    "crashed": Cause.CRASHED,
    SNAPSHOT_PAUSE: Cause.SNAPSHOT_REMOVAL,
}
"""The cause for each value of an instance's `reason` that means its guest is down. With other reasons it may run."""
CAUSES_WITHOUT_PROVEN_FAULT: Final = (Cause.CRASHED, Cause.FROZEN, Cause.SNAPSHOT_REMOVAL, Cause.HOST_OFFLINE)
"""The causes that do not show that the provider owes anything. A customer can bring about all but the last."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outage:
    """One outage of one owner's instance."""

    outage_id: str
    instance_id: str
    name: str
    owner: str
    reference: str
    node_id: str
    cause: str
    since_ms: int
    until_ms: int | None

    def duration_ms(self, *, from_ms: int, until_ms: int) -> int:
        """Return how much of it lies between two times. One that has not ended lasts until the second."""
        ended_ms = until_ms if self.until_ms is None else min(self.until_ms, until_ms)
        return max(0, ended_ms - max(self.since_ms, from_ms))


def ran_until_ms(samples: Sequence[Sample], *, running_ms: int) -> int:
    """Return a time until which a guest has certainly run, given its total running time when it went down.

    The last usage sample has a time and the total running time until then. The difference to `running_ms` is how long
    the guest kept running while its host was out of reach, or while the control plane was down.
    """
    if not samples:
        return 0
    ran_since_sample_ms = running_ms - samples[-1].running_ms
    return samples[-1].at_ms + ran_since_sample_ms - _USAGE_LAG_MS
