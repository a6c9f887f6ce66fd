"""The boot leases of a site agent: which machine may fetch which files, and how far its boot has come.

The signed spec grants the leases. The agent counts the ramdisk boots of each, and stores the counts in the journal,
so that a restart does not reset the limit. The permission to fetch a secret is only in memory: after a restart, the
machine must begin its boot again.

An *entry* is the part of the spec that grants one lease. The *secret* is the file with a join token that a machine
fetches once in each boot.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, Literal

from bettercompute.protocol import messages

__all__ = ["RAMDISKS_MAX", "Lease", "Leases", "ServedScript"]

RAMDISKS_MAX: Final = 3  # how often a machine may boot the ramdisk under one lease

_MAC_ADDRESS: Final = re.compile(r"[0-9a-f]{2}(:[0-9a-f]{2}){5}")


@dataclass(frozen=True, slots=True, kw_only=True)
class ServedScript:
    """The client that has fetched a boot script. It may fetch one secret."""

    address: str
    uuid: str


@dataclass(slots=True)
class Lease:
    """One entry of the spec, and what has happened under it."""

    entry: messages.site.BootEntry
    status: messages.site.LeaseStatus
    script: ServedScript | None = None


class Leases:
    """The leases by MAC address. `changed` is called when `status` has changed."""

    def __init__(self, *, stored: bytes, now_ms: Callable[[], int], changed: Callable[[], None]) -> None:
        """`stored` is the serialized `status` of an earlier process. `now_ms` is server time."""
        self._now_ms = now_ms
        self._changed = changed
        # Until `follow` supplies the real entries, these leases have an empty one, which counts as expired.
        self._leases = {
            status.mac_address: Lease(messages.site.BootEntry(), status)
            for status in messages.site.SiteStatus.FromString(stored).leases
        }

    def follow(self, entries: Iterable[messages.site.BootEntry]) -> None:
        """Apply the boot entries of the spec. An entry of another workflow resets the machine's counts."""
        before = self.status()
        leases = {}
        for entry in entries:
            if _MAC_ADDRESS.fullmatch(entry.mac_address) is None:
                continue  # a malformed MAC address would become a line of dnsmasq's configuration
            lease = self._leases.get(entry.mac_address)
            if lease is None or lease.status.workflow_id != entry.workflow_id:
                status = messages.site.LeaseStatus(mac_address=entry.mac_address, workflow_id=entry.workflow_id)
                lease = Lease(entry, status)
            lease.entry = entry
            leases[entry.mac_address] = lease
        self._leases = leases
        if self.status() != before:
            self._changed()

    def unexpired(self, mac_address: str) -> Lease | None:
        """Return a machine's unexpired lease, even if its boots are used up: the last ramdisk needs its image."""
        lease = self._leases.get(mac_address)
        return lease if lease is not None and self._now_ms() < lease.entry.not_after_ms else None

    def bootable(self, mac_address: str) -> Lease | None:
        """Return the lease under which a machine may boot."""
        lease = self.unexpired(mac_address)
        return lease if lease is not None and lease.status.ramdisks < RAMDISKS_MAX else None

    def all_bootable(self) -> list[Lease]:
        """Return the leases under which machines may boot."""
        return [lease for mac_address in self._leases if (lease := self.bootable(mac_address)) is not None]

    def files(self) -> set[bytes]:
        """Return the SHA-256 of every ramdisk and image that an entry names."""
        entries = [lease.entry for lease in self._leases.values()]
        return {sha256 for entry in entries for sha256 in (entry.ramdisk_sha256, entry.image_sha256)}

    def note(self, lease: Lease, step: Literal["dhcp", "script", "kernel", "ramdisk", "secret"]) -> None:
        """Record a machine's boot step. Fetching the secret completes a ramdisk boot, which then counts."""
        lease.status.last_step, lease.status.at_ms = step, self._now_ms()
        if step == "secret":
            lease.status.ramdisks += 1
        self._changed()

    def status(self) -> messages.site.SiteStatus:
        """Return the boot progress of each machine."""
        return messages.site.SiteStatus(leases=[lease.status for _, lease in sorted(self._leases.items())])
