"""Invariants of pooled instances: one writer a disk, no acknowledged write lost, and no restart without a cause.

They compare Ceph and the hosts with what has happened to them, so they also hold when the database forgets commits.

A watcher is Ceph's record that a client has an RBD image open. A fence puts a host's IP address on Ceph's blocklist.

A pooled instance has its disks in a Ceph pool. The failover wait is how long a host must have had no watcher before it
may be fenced. `met` counts the situations that a run has covered.
"""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Final

from bettercompute.daemon.instances.runtime import GuestState
from bettercompute.daemon.simulated_ceph import CephState, SimulatedCeph
from bettercompute.testing.memory_host import MemoryGuest, MemoryHost
from bettercompute.testing.sim.bcd_parts import AgentLink
from bettercompute.testing.sim.invariants import Violations
from bettercompute.testing.sim.postgres import SimulatedServer

__all__: list[str] = []

ONE_WRITER: Final = "never two writers on a disk"
NO_LOSS: Final = "no acknowledged write is lost"
NO_RESTART: Final = "no restart without a cause"

SHORT_WAIT_S: Final = 20
"""How long a host of a new pool must have had no watcher before its fence."""

# Tolerance for the failover wait, because these rules are checked only once a second.
_MARGIN_S: Final = 2
# A storage agent that is paused after its last check for watchers still sets the fence when it resumes. So a fence
# may come this long after the host last qualified for one.
_LATE_FENCE_MS: Final = 200_000


class PoolRules:
    """Lets the guests write, and checks Ceph and the hosts, whenever `look` is called."""

    def __init__(self, ceph: SimulatedCeph, violations: Violations) -> None:
        self.ceph = ceph
        self.hosts: dict[str, MemoryHost] = {}
        self.struck: set[str] = set()
        """The hosts that are killed, frozen or cut off at the moment."""
        self.agent_links: list[AgentLink] = []
        # The failover wait of each host.
        self.waits_s = defaultdict[str, int](lambda: SHORT_WAIT_S)
        self.frozen: set[str] = set()
        self.declared_lost: set[str] = set()
        self.touched: set[str] = set()
        """The instances that the operator has asked to change, whether or not an answer came."""
        self.given_up: set[str] = set()
        """The instances that the operator has asked to delete or rebuild."""
        self.met = Counter[str]()
        self._violations = violations
        self._line_numbers = itertools.count()
        self._root_image_by_instance: dict[str, tuple[str, bytes]] = {}
        """By instance id: the name of its root image, and the content that Ceph has acknowledged so far."""
        self._guests: dict[tuple[str, str], MemoryGuest] = {}
        """The guests that ran at the last check, by node and allocation."""
        self._allocations: dict[str, set[str]] = {}
        """The allocations in which each instance has run."""
        self._fenced: set[str] = set()
        self._last_watched_at_ms: dict[str, int] = {}
        self._last_fenceable_at_ms: dict[str, int] = {}
        """When each host was last without a watcher for its whole failover wait."""

    def address_of(self, node_id: str) -> str:
        """Return the IP address from which a host reaches Ceph."""
        pools = self.hosts[node_id].pools
        assert pools is not None, "each host reaches the cluster"
        return pools.address

    def look(self) -> None:
        """Let each guest write a line of its own, and check what has happened so far."""
        for node_id, host in self.hosts.items():
            assert host.pools is not None, "each host reaches the cluster"
            if node_id in self.frozen:
                continue
            for allocation_id in sorted(host.running()):
                if not host.pools.has_pending_write(allocation_id):
                    outcome = host.pools.write(allocation_id, b"%d;" % next(self._line_numbers))
                    self.met[f"write-{outcome}"] += 1
        with self.ceph.now() as state:
            while state.conflicts:
                self._violations.add(ONE_WRITER, state.conflicts.pop(0))
            for node_id, host in self.hosts.items():
                self._check_fence(state, node_id, self.address_of(node_id))
                self._check_ended_guests(node_id, host)
                self._check_running_guests(node_id, host)
            self._check_writes(state)

    def _check_fence(self, state: CephState, node_id: str, address: str) -> None:
        """Check that a newly fenced host was declared lost, or lately had no watcher for its whole failover wait."""
        if any(address in state.watchers(image) for image in state.images):
            self._last_watched_at_ms[node_id] = state.now_ms
        unwatched_ms = state.now_ms - self._last_watched_at_ms.setdefault(node_id, state.now_ms)
        if unwatched_ms >= (self.waits_s[node_id] - _MARGIN_S) * 1000:
            self._last_fenceable_at_ms[node_id] = state.now_ms
        if address in state.blocklist and node_id not in self._fenced:
            self.met["fence-set"] += 1
            self._fenced.add(node_id)
            qualified_lately = state.now_ms - self._last_fenceable_at_ms.get(node_id, 0) <= _LATE_FENCE_MS
            if node_id not in self.declared_lost and not qualified_lately:
                self._violations.add(NO_RESTART, f"{node_id} was fenced although its guests had their disks open")
        elif address not in state.blocklist and node_id in self._fenced:
            self.met["fence-lifted"] += 1
            self._fenced.remove(node_id)

    def _check_ended_guests(self, node_id: str, host: MemoryHost) -> None:
        """Check that no guest of the last check has stopped without a cause, and forget those guests."""
        ran_before = [allocation_id for guest_node_id, allocation_id in self._guests if guest_node_id == node_id]
        for allocation_id in ran_before:
            guest = self._guests.pop((node_id, allocation_id))
            has_ended = host.guests.get(allocation_id) is not guest or allocation_id not in host.running()
            lost_power = guest.state is GuestState.OFF
            has_cause = lost_power or node_id in self._fenced or guest.instance_id in self.touched
            if has_ended and not has_cause:
                self._violations.add(NO_RESTART, f"{node_id} has ended the guest of {guest.instance_id}")

    def _check_running_guests(self, node_id: str, host: MemoryHost) -> None:
        """Remember the running guests for the next check, and check that each is on its original root image."""
        for allocation_id in sorted(host.running()):
            guest = self._guests[node_id, allocation_id] = host.guests[allocation_id]
            root = guest.plan.disks[0].image
            assert root is not None, "every instance is pooled"
            known = self._allocations.setdefault(guest.instance_id, {allocation_id})
            if allocation_id not in known and guest.instance_id not in self.touched:
                self.met["failover"] += 1  # it runs in a new allocation, although the operator has asked for nothing
            known.add(allocation_id)
            original, _ = self._root_image_by_instance.setdefault(guest.instance_id, (root.name, b""))
            if original != root.name and guest.instance_id not in self.given_up:
                self._violations.add(NO_LOSS, f"{guest.instance_id} runs on {root.name}, and not on {original}")

    def _check_writes(self, state: CephState) -> None:
        """Check that each root image still begins with all that it held at the last check. Guests only append."""
        for instance_id, (name, content) in sorted(self._root_image_by_instance.items()):
            if instance_id in self.given_up:
                continue
            if name in state.images and state.images[name].content.startswith(content):
                self._root_image_by_instance[instance_id] = name, state.images[name].content
            else:
                self._violations.add(NO_LOSS, f"{name} of {instance_id} is gone, or was overwritten")

    def unsettled(self, server: SimulatedServer) -> Iterator[tuple[str, str]]:
        """Yield where rows, hosts and Ceph still differ, each as a rule and a sentence."""
        self.look()
        running = {allocation_id for host in self.hosts.values() for allocation_id in host.running()}
        stored_disks = {
            f"bc-{row['disk_id']}" for row in server.query("SELECT disk_id FROM pool_disks WHERE NOT deleted")
        }
        for instance_id, (name, _) in sorted(self._root_image_by_instance.items()):
            if instance_id not in self.given_up and name not in stored_disks:
                yield NO_LOSS, f"the database has no disk {name} of {instance_id}, or has deleted it"
        rows = server.query("SELECT name, allocation_id, state, reason, part_of FROM instances ORDER BY instance_id")
        for row in rows:
            # A row with `part_of` is the hidden copy that a migration or a failover leaves, and must end as deleted.
            is_at_rest = row["state"] == "deleted" or (row["state"] in {"running", "stopped"} and not row["part_of"])
            agrees_with_host = (row["state"] == "running") == (row["allocation_id"] in running)
            if not is_at_rest or not agrees_with_host:
                yield "rows and hosts agree", f"{dict(row)}, runs: {row['allocation_id'] in running}"
        for allocation_id in sorted(running - {row["allocation_id"] for row in rows}):
            yield "every guest is listed", f"{allocation_id} is not"
        for row in server.query("SELECT type, subject, data FROM workflows WHERE state = 'running' ORDER BY subject"):
            yield "every workflow ends", str(dict(row))
        for node_id in sorted(self._fenced):
            yield "every fence is lifted", f"that of {node_id} is not"
        live_allocations = {row["allocation_id"] for row in rows if row["state"] != "deleted"}
        attachments = server.query("SELECT ceph_user, allocation_id FROM pool_attachments")
        wanted = {row["ceph_user"] for row in attachments if row["allocation_id"] in live_allocations}
        for user in sorted(wanted ^ self.ceph.state.users.keys()):
            yield (
                "Ceph has the keys of the instances, and no others",
                f"{user} is {'missing' if user in wanted else 'left'}",
            )
