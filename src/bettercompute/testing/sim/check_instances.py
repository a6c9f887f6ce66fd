"""Invariants of instances: no host is oversold, no guest exists twice, and no wanted disk is destroyed.

They compare the hosts with what the operator has asked for, so they also hold when the database forgets commits.

A host is oversold if its instances and bookings need more memory than it has. The database has forgotten a change if a
restore or a failover has lost its commit. A row with `part_of` is a migration's hidden second instance.

The `Ledger` has the database's rows as the simulation has recorded them. It has nothing to do with billing.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Container, Iterator, Sequence

from bettercompute.capacity.room import EMULATOR_BYTES, Host
from bettercompute.daemon.instances.migration import handover
from bettercompute.daemon.instances.runtime import GuestState
from bettercompute.testing.memory_host import MemoryHost
from bettercompute.testing.memory_moves import MemoryLink
from bettercompute.testing.sim.invariants import Violations
from bettercompute.testing.sim.ledger import IS_LIVE, Ledger, RowChange, Values

__all__ = ["InstanceRules"]


class InstanceRules:
    """Checks each transaction that sells capacity, and the hosts whenever `look` is called."""

    def __init__(self, ledger: Ledger, violations: Violations) -> None:
        self.hosts: dict[str, MemoryHost] = {}
        self.deletes: set[str] = set()
        """The allocations that the operator has asked to delete, even if no answer came."""
        self.rebuilds = Counter[str]()
        """How often the operator has asked to rebuild each allocation, even if no answer came."""
        self.given_up: set[str] = set()
        """The instances and allocations that the operator has asked to delete or rebuild."""
        self.repaired: set[str] = set()
        """The instances that the operator has asked to recover. Their old guests run until their hosts hear of it.

        The same holds for a guest that was migrating live from a host which was wrongly declared lost.
        """
        self.declared_lost: set[str] = set()
        """The hosts that the operator has declared lost although they were only cut off."""
        self.workflows = Counter[str]()
        """How often backups and migrations have reached each state."""
        self.link = MemoryLink()
        self.link.resumed = self.look  # check at the moment when a live migration could leave two guests running
        self._migration_allocations: set[str] = set()
        """The allocations that have belonged to a migration's hidden second instance. The migration may delete them."""
        self._holders_by_line: dict[bytes, set[str]] = {}
        """For each line that a guest has written: its instance id, and the allocations whose disks have held it."""
        self._line_numbers = itertools.count()
        self._ledger = ledger
        self._violations = violations

    def judge(self, client: str, changes: Sequence[RowChange]) -> None:
        """Check one transaction of the process `client`, and note its workflows and migrations for later checks."""
        for change in changes:
            if change.new is None:
                continue
            # Workers are exempt: after a restore, they may adopt instances before they learn of forgotten deletions.
            if change.table == "allocations" and _has_grown(change) and not client.startswith("worker"):
                node_id = change.new["node_id"]
                if self._is_oversold(node_id):
                    self._violations.add("no host is oversold", f"{client} has sold more of {node_id} than it has")
            elif change.table == "workflows" and change.new["rollout_id"] is None and change.moved("state"):
                live = "live-" if change.new[IS_LIVE] else ""
                self.workflows[f"{live}{change.new['type']}-{change.new['state']}"] += 1
            elif change.table == "instances" and change.new["reason"] == "bug":
                self._violations.add("the worker meets no bug", str(change.new))
            elif change.table == "instances" and change.new["part_of"]:
                self._migration_allocations.add(change.new["allocation_id"])

    def write(self) -> None:
        """Let each guest that runs write a line of its own to its disk."""
        for host in self.hosts.values():
            for allocation_id in sorted(host.running()):
                line = b"line %d" % next(self._line_numbers)
                host.contents[allocation_id][""] += line + b"\n"  # the root disk has an empty volume id
                spec = host.records[allocation_id].entry
                self._holders_by_line[line] = {spec.instance_id, allocation_id}
                # An incoming spec has the id of the hidden second instance. Operators delete by the real id, so add it.
                if spec.move.incoming:
                    self._holders_by_line[line].add(host.guests[allocation_id].instance_id)

    def look(self) -> None:
        """Check what the hosts have done so far."""
        running_by_instance = Counter[str]()
        for node_id, host in self.hosts.items():
            specs = [host.guests[allocation_id].plan.entry for allocation_id in sorted(host.running())]
            running_by_instance.update(host.guests[allocation_id].instance_id for allocation_id in host.running())
            if (used := sum(spec.memory_bytes + EMULATOR_BYTES for spec in specs)) > self._memory_of(node_id):
                self._violations.add("no host is oversold", f"the guests of {node_id} take {used} bytes")
            self._check_disk_history(node_id, host)
        for instance_id, count in running_by_instance.items():
            if count > 1 and instance_id not in self.repaired:
                self._violations.add("no guest twice", f"{instance_id} runs {count} times")
        self._check_written_lines()
        self._check_handovers()

    def _check_disk_history(self, node_id: str, host: MemoryHost) -> None:
        """Check that a host has made no root disk twice, and has discarded none without a request."""
        for disk, count in Counter((disk.allocation_id, disk.rebuilds) for disk in host.made).items():
            if count > 1:
                self._violations.add("no guest twice", f"{node_id} has made the disk {disk} again")
        for allocation_id, count in Counter(disk.allocation_id for disk in host.discarded).items():
            # Each rebuild may discard one disk, and a delete or a migration one more.
            discards_max = self.rebuilds[allocation_id] + (1 if self._may_be_deleted(allocation_id) else 0)
            if count > discards_max:
                self._violations.add("no wanted disk is destroyed", f"{node_id} has discarded {allocation_id}")

    def _may_be_deleted(self, allocation_id: str) -> bool:
        """Return whether the operator or a migration had a reason to delete an allocation."""
        return allocation_id in self.deletes or allocation_id in self._migration_allocations

    def _check_handovers(self) -> None:
        """Check that no live migration was both released by its source host and dropped by its target host."""
        # The source and the target each record their own side of a migration.
        sides = [record.move for host in self.hosts.values() for record in host.records.values()]
        released = {side.move.move_id for side in sides if side.stage == handover.RELEASED}
        for side in sides:
            if side.stage == handover.DROPPED and side.move.move_id in released:
                self._violations.add("one host keeps the guest", f"both hosts have given it up in {side.move.move_id}")

    def _check_written_lines(self) -> None:
        """Check that each written line is still on some disk, unless the operator has given that disk up."""
        missing = set(self._holders_by_line)
        for host in self.hosts.values():
            for allocation_id, disks in host.contents.items():
                for line in self._holders_by_line.keys() & disks.get("", b"").splitlines():
                    self._holders_by_line[line].add(allocation_id)
                    missing.discard(line)
        for line in sorted(missing):
            if (holders := self._holders_by_line.pop(line)).isdisjoint(self.given_up):
                self._violations.add("no wanted disk is destroyed", f"{line!r} of {sorted(holders)} is on no host")

    def unsettled(self, called_for: Container[str] = ()) -> Iterator[tuple[str, str]]:
        """Yield where rows and hosts still differ, each as a rule and a sentence.

        `called_for` are the instances about which an event has alerted an operator.
        """
        self.look()
        allocations_with_instance: set[str] = set()
        for row in self._ledger.rows["instances"].values():
            allocation_id = row["allocation_id"]
            allocation = self._ledger.rows["allocations"][allocation_id,]
            host = self.hosts[allocation["node_id"]]
            has_disk, runs = allocation_id in host.disks, allocation_id in host.running()
            holds_capacity = allocation["state"] != "ended"
            found = (has_disk, runs, holds_capacity)
            is_explained = self._is_explained_by_lost_commits(row, found, called_for)
            if not is_explained and found not in _AGREEING_FACTS.get(row["state"], ()):
                yield "rows and hosts agree", f"{row}: has a disk, runs, has room: {found}"
            if row["part_of"] and row["state"] != "deleted":
                yield "every move ends", f"{row} is left of one"
            allocations_with_instance.add(allocation_id)
        for (allocation_id,), row in self._ledger.rows["allocations"].items():
            if row["state"] != "ended" and allocation_id not in allocations_with_instance:
                yield "all room comes free", str(row)
        for row in self._ledger.rows["workflows"].values():
            if row["rollout_id"] is None and row["state"] == "running":
                yield "every move ends", str(row)
        yield from self._unsettled_hosts(allocations_with_instance)

    def _is_explained_by_lost_commits(
        self, row: Values, found: tuple[bool, bool, bool], called_for: Container[str]
    ) -> bool:
        """Return whether an instance's row may differ from its host for good, because the database lost commits.

        `found` says whether the instance has a disk, whether it runs, and whether it holds capacity.
        """
        allocation_id = row["allocation_id"]
        has_disk, runs, holds_capacity = found
        has_only_capacity = holds_capacity and not has_disk and not runs
        # The database has forgotten the delete, and took a later change before the host could report it.
        stays_deleted = row["state"] == "lost" and self._may_be_deleted(allocation_id) and has_only_capacity
        # The database has forgotten the source files of a migration's or recovery's copy. The original still exists.
        is_copy = allocation_id in self._migration_allocations or row["instance_id"] in self.repaired
        stays_empty = is_copy and row["reason"] == "secret-not-bound" and has_only_capacity
        # The database has forgotten a live migration. The guest runs elsewhere; an operator must delete these disks.
        stays_behind = row["reason"] == "moved-away" and row["instance_id"] in called_for and not runs
        # The database has forgotten a migration. The instance was deleted since, or its new host missed the switch.
        stays_without_host = row["reason"] == "host-unknown" and not self._is_on_a_host(row["instance_id"])
        return bool(stays_deleted or stays_empty or stays_behind or stays_without_host)

    def _unsettled_hosts(self, allocations_with_instance: set[str]) -> Iterator[tuple[str, str]]:
        """Yield oversold hosts, paused guests, and disks that belong to no instance in the database."""
        for node_id, host in self.hosts.items():
            if self._is_oversold(node_id):
                yield "no host is oversold", f"the allocations of {node_id} take more than it has"
            for allocation_id, guest in host.guests.items():
                if guest.paused and guest.state is GuestState.RUNNING:
                    yield "no guest stays paused", f"{node_id} has {allocation_id}"
            for allocation_id in sorted(host.disks.keys() - allocations_with_instance):
                # A recovered instance is exempt: the database may have forgotten a recovery of which the old host
                # never heard. Then a person must choose between the two copies.
                if host.records[allocation_id].entry.instance_id not in self.repaired:
                    yield "every guest is listed", f"{node_id} has {allocation_id}"

    def _is_on_a_host(self, instance_id: str) -> bool:
        records = (record for host in self.hosts.values() for record in host.records.values())
        return any(record.entry.instance_id == instance_id and not record.deleted for record in records)

    def _is_oversold(self, node_id: str) -> bool:
        # What is booked for a later time takes no capacity yet.
        rows = [row for row in self._ledger.rows["allocations"].values() if row["state"] != "booked"]
        rows = [row for row in rows if row["node_id"] == node_id and row["state"] != "ended"]
        bookings = [row for row in rows if row["booking_id"]]
        # A booking's memory is free from its end time on, even if the node has not yet confirmed its GPUs' release.
        booked_at_each_start = [
            sum(row["memory_bytes"] for row in bookings if row["starts_at"] <= at_ms < row["ends_at"])
            for at_ms in {row["starts_at"] for row in bookings}
        ]
        instances_bytes = sum(row["memory_bytes"] for row in rows if not row["booking_id"])
        bookings_peak_bytes = max(booked_at_each_start, default=0)
        return bool(instances_bytes + bookings_peak_bytes > self._memory_of(node_id))

    def _memory_of(self, node_id: str) -> int:
        return Host(node_id=node_id, room=self.hosts[node_id].room).total.memory_bytes


def _has_grown(change: RowChange) -> bool:
    return change.new is not None and (change.old is None or change.new["memory_bytes"] > change.old["memory_bytes"])


# By the instance's state: whether it has a disk, runs, and holds capacity. If it never ran, it may have no disk.
_AGREEING_FACTS = {
    "running": [(True, True, True)],
    "off": [(True, False, True)],
    "stopped": [(True, False, True), (False, False, True)],
    "deleted": [(False, False, False)],
}
