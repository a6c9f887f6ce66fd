"""Invariants of instances: no host is oversold, no guest exists twice, and no wanted disk is destroyed.

They compare the hosts with what the operator has asked for, so they also hold when the database forgets commits.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from bettercompute.capacity.room import EMULATOR_BYTES, Host
from bettercompute.testing.memory_host import MemoryHost
from bettercompute.testing.sim.invariants import Violations
from bettercompute.testing.sim.ledger import Ledger, RowChange

__all__ = ["InstanceRules"]


class InstanceRules:
    """Checks each transaction that sells room, and the hosts whenever `look` is called."""

    def __init__(self, ledger: Ledger, violations: Violations) -> None:
        self.hosts: dict[str, MemoryHost] = {}
        self.deletes: set[str] = set()
        self.rebuilds = Counter[str]()
        """What the operator has asked for, by allocation, whether or not an answer came."""
        self._ledger = ledger
        self._violations = violations

    def judge(self, client: str, changes: Sequence[RowChange]) -> None:
        """Check one transaction. `client` is the name of the process."""
        for change in changes:
            if change.new is None:
                continue
            # After a restore, a worker may take forgotten instances in before it learns of forgotten deletions.
            if change.table == "allocations" and _has_grown(change) and not client.startswith("worker"):
                if self._is_oversold(node_id := change.new["node_id"]):
                    self._violations.add("no host is oversold", f"{client} has sold more of {node_id} than it has")
            elif change.table == "instances" and change.new["reason"] == "bug":
                self._violations.add("the worker meets no bug", str(change.new))

    def look(self) -> None:
        """Check what the hosts have done so far."""
        guests = Counter[str]()
        for node_id, host in self.hosts.items():
            entries = [host.guests[allocation_id].plan.entry for allocation_id in sorted(host.running())]
            guests.update(entry.instance_id for entry in entries)
            if (used := sum(entry.memory_bytes + EMULATOR_BYTES for entry in entries)) > self._memory_of(node_id):
                self._violations.add("no host is oversold", f"the guests of {node_id} take {used} bytes")
            for disk, count in Counter((disk.allocation_id, disk.rebuilds) for disk in host.made).items():
                if count > 1:
                    self._violations.add("no guest twice", f"{node_id} has made the disk {disk} again")
            for allocation_id, count in Counter(disk.allocation_id for disk in host.discarded).items():
                if count > self.rebuilds[allocation_id] + (allocation_id in self.deletes):
                    self._violations.add("no wanted disk is destroyed", f"{node_id} has discarded {allocation_id}")
        for instance_id, count in guests.items():
            if count > 1:
                self._violations.add("no guest twice", f"{instance_id} runs {count} times")

    def unsettled(self) -> Iterator[tuple[str, str]]:
        """Yield where rows and hosts still differ, each as a rule and a sentence."""
        self.look()
        listed = set()
        for row in self._ledger.rows["instances"].values():
            allocation_id = row["allocation_id"]
            allocation = self._ledger.rows["allocations"][allocation_id,]
            host = self.hosts[allocation["node_id"]]
            found = (allocation_id in host.disks, allocation_id in host.running(), allocation["state"] != "ended")
            # The database has forgotten the delete, and took a later change before the host could tell it.
            stays_deleted = row["state"] == "lost" and allocation_id in self.deletes and found == (False, False, True)
            if not stays_deleted and found not in _SETTLED.get(row["state"], ()):
                yield "rows and hosts agree", f"{row}: has a disk, runs, has room: {found}"
            listed.add(allocation_id)
        for node_id, host in self.hosts.items():
            if self._is_oversold(node_id):
                yield "no host is oversold", f"the allocations of {node_id} take more than it has"
            for allocation_id in sorted(host.disks.keys() - listed):
                yield "every guest is listed", f"{node_id} has {allocation_id}"

    def _is_oversold(self, node_id: str) -> bool:
        rows = self._ledger.rows["allocations"].values()
        sold = sum(row["memory_bytes"] for row in rows if row["node_id"] == node_id and row["state"] != "ended")
        return bool(sold > self._memory_of(node_id))

    def _memory_of(self, node_id: str) -> int:
        return Host(node_id=node_id, room=self.hosts[node_id].room).total.memory_bytes


def _has_grown(change: RowChange) -> bool:
    return change.new is not None and (change.old is None or change.new["memory_bytes"] > change.old["memory_bytes"])


# By the instance's state: whether it has a disk, runs, and has room. One that was stopped at once may have no disk.
_SETTLED = {
    "running": [(True, True, True)],
    "off": [(True, False, True)],
    "stopped": [(True, False, True), (False, False, True)],
    "deleted": [(False, False, False)],
}
