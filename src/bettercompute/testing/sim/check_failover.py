"""The rules of a failover: each VM runs again in time, and only one host answers for its address.

The rules read the simulated hosts and Ceph, because a database row that says `running` proves nothing.
A brake (`workflows.fence.RestartBlocker`) is a reason why a VM is not restarted.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Final

from bettercompute.testing.sim.check_pools import PoolRules
from bettercompute.testing.sim.invariants import Violations

__all__: list[str] = []

PROGRESS: Final = "a VM runs within the bound, or an alert names the brake"
ONE_HOLDER: Final = "never two holders of an address"

# When a frozen host resumes, its guests run before bcd notices how much time has passed. So for this long the host may
# still answer for an address that has moved.
_THAW_MS: Final = 5_000


class FailoverRules:
    """Checks the hosts whenever `look` is called."""

    def __init__(self, pools: PoolRules, violations: Violations, *, bound_ms: int) -> None:
        self.bound_ms = bound_ms
        self.wanted: set[str] = set()
        """The names of the VMs that should run."""
        self.alert = "nothing"
        """What the alert says, for messages."""
        self.excused: set[str] = set()
        """The hosts that may keep an address for too long."""
        self._pools = pools
        self._violations = violations
        self._down_since_ms: dict[str, int] = {}
        # When each host was last seen frozen.
        self._frozen_ms: dict[str, int] = {}

    def down(self) -> set[str]:
        """Return the VMs that should run, but have no running guest that has both its disks and its IP address."""
        ceph = self._pools.ceph.state
        # The IP addresses of hosts that cannot use Ceph, because they are cut off or fenced.
        unserved = ceph.cut | ceph.blocklist.keys()
        up = {name for node_id, name, _ in self._routed_addresses() if self._pools.address_of(node_id) not in unserved}
        return self.wanted - up

    def restart_time_limit(self) -> None:
        """Restart the time limit, because of a further fault, or because a brake was released."""
        self._down_since_ms.clear()

    def look(self) -> None:
        """Check both rules."""
        now_ms = self._pools.ceph.clock.now_ms()
        self._down_since_ms = {name: self._down_since_ms.get(name, now_ms) for name in sorted(self.down())}
        for name, since_ms in self._down_since_ms.items():
            if now_ms - since_ms > self.bound_ms:
                self._violations.add(PROGRESS, f"{name} is down for {self.bound_ms // 1000} s; the alert: {self.alert}")
        self._frozen_ms |= dict.fromkeys(self._pools.frozen, now_ms)
        holders = defaultdict[str, list[str]](list)
        for node_id, _, address in self._routed_addresses():
            was_just_frozen = now_ms - self._frozen_ms.get(node_id, 0) <= _THAW_MS
            if node_id not in self.excused and not was_just_frozen:
                holders[address].append(node_id)
        for address, node_ids in holders.items():
            if len(node_ids) > 1:
                self._violations.add(ONE_HOLDER, f"{' and '.join(node_ids)} answer for {address}")

    def _routed_addresses(self) -> list[tuple[str, str, str]]:
        """Return the node id, the VM's name and the IP address of each address that is routed to a running guest."""
        # A simulated host's `rules` are the specs that its network follows, by allocation id.
        return [
            (node_id, host.guests[allocation_id].plan.entry.name, address)
            for node_id, host in self._pools.hosts.items()
            for allocation_id in sorted(host.running() & host.rules.keys() & host.taps.keys())
            if not host.rules[allocation_id].move.incoming
            for address in host.rules[allocation_id].networks[0].addresses
        ]
