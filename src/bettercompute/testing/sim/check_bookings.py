"""Invariants of bookings: a GPU has one holder, is handed over clean, and stays for the promised time.

The checks read the nodes, so they also hold when the database loses commits.

An assignment is a booking's part on one node, and is the `entry` of the node's `Record`. A record with `guest` belongs
to a VM's GPUs, not to a booking. A GPU is clean if no other customer's process runs on it.
"""

from __future__ import annotations

from collections.abc import Iterator

from bettercompute.daemon.devices.rules import Record, decode
from bettercompute.protocol import messages
from bettercompute.testing.memory_gpus import MemoryGpus
from bettercompute.testing.sim.invariants import Violations
from bettercompute.testing.sim.ledger import Ledger

__all__ = ["BookingRules"]

# The database's clock is only sampled, and may be set back, so its highest value may have been missed.
_CLOCK_SLACK_MS = 1_000


class BookingRules:
    """Checks the nodes whenever `look` is called."""

    def __init__(self, ledger: Ledger, violations: Violations) -> None:
        self.nodes: dict[str, MemoryGpus] = {}
        self.users: dict[tuple[str, int], str] = {}
        """The allocation of each process, by node and pid."""
        self.promised_until_ms: dict[str, int] = {}
        """The promised end of each booking, by its id."""
        self.cut_short: set[str] = set()
        """The bookings that may end early: the operator has asked to end, move or abandon them, answered or not."""
        self._latest_ms = 0
        self._ledger = ledger
        self._violations = violations

    def handed_over(self, node_id: str) -> list[messages.DeviceAssignment]:
        """Return the assignments whose customers may use their GPUs."""
        records = self._records(node_id)
        return [record.entry for record in records if record.active and not record.guest and not record.entry.deleted]

    def look(self, *, now_ms: int) -> None:
        """Check what the nodes have done so far. `now_ms` is the database's time."""
        self._latest_ms = max(self._latest_ms, now_ms)
        for node_id, gpus in self.nodes.items():
            self._check_exclusive_and_clean(node_id, gpus)
            self._check_none_ended_early(node_id)

    def _check_exclusive_and_clean(self, node_id: str, gpus: MemoryGpus) -> None:
        holders: dict[str, str] = {}
        for assignment in self.handed_over(node_id):
            allocation_id = assignment.allocation_id
            for device_id in assignment.device_ids:
                if holders.setdefault(device_id, allocation_id) != allocation_id:
                    self._violations.add("one holder for each GPU", f"{node_id} has given {device_id} out twice")
                processes = gpus.processes.get(device_id, ())
                if any(self.users[node_id, process.pid] != allocation_id for process in processes):
                    self._violations.add(
                        "a GPU is handed over clean", f"{allocation_id} finds a stranger on {device_id}"
                    )

    def _check_none_ended_early(self, node_id: str) -> None:
        ended = [record.entry for record in self._records(node_id) if record.entry.deleted and not record.guest]
        for assignment in ended:
            is_early = self._latest_ms + _CLOCK_SLACK_MS < self.promised_until_ms.get(assignment.booking_id, 0)
            if is_early and assignment.booking_id not in self.cut_short:
                self._violations.add(
                    "no assignment is dropped", f"{node_id} has ended {assignment.allocation_id} early"
                )

    def unsettled(self) -> Iterator[tuple[str, str]]:
        """Yield a rule and a message for each leftover of a booking. Bookings are short, so all should be over."""
        for row in self._ledger.rows["bookings"].values():
            if row["state"] != "ended":
                yield "every booking ends", str(row)
        for node_id, gpus in self.nodes.items():
            # `record.held` lists the GPUs that are not yet cleaned and released. `slices` are systemd's slices.
            unreleased_allocations = [
                record.entry.allocation_id for record in self._records(node_id) if record.held and not record.guest
            ]
            if unreleased_allocations or gpus.slices or gpus.processes:
                yield (
                    "every booking ends",
                    f"{node_id} has {unreleased_allocations}, {sorted(gpus.slices)} and {gpus.processes}",
                )

    def _records(self, node_id: str) -> list[Record]:
        documents = self.nodes[node_id].records
        return [record for name in sorted(documents) if (record := decode(documents[name])) is not None]
