"""Imitate bcd 0.4.0, which takes guests off the network late, and reports less about its pools.

A host *isolates* a storage pool, which takes the pool's guests off the network, when it has lost both that pool and the
gateway. Another host may have restarted those guests by then.
"""

from __future__ import annotations

import contextlib
from typing import Any, Final

from bettercompute.daemon.instances import worker
from bettercompute.daemon.instances.storage.watch import POOL_UNREACHABLE, PoolWatch
from bettercompute.daemon.instances.surroundings import Surroundings
from bettercompute.protocol import messages
from bettercompute.testing.sim.bcd_node import BcdNode
from bettercompute.testing.sim.keys import patched_attribute

__all__: list[str] = []

_UNREACHABLE_MS: Final = 45_000
_ISOLATED_MS: Final = 60_000


class _OlderWatch(PoolWatch):
    """A `PoolWatch` that starts its isolation timer only when it notices that its session has ended."""

    node: BcdNode
    _connected_ms = -_ISOLATED_MS

    def status_of(self, pool: messages.HostPool) -> messages.PoolStatus:
        # 0.4.0 reports only these two fields.
        return messages.PoolStatus(name=pool.name, cleared_fence=super().status_of(pool).cleared_fence)

    def _update_isolation(self) -> None:
        """Decide which pools are unreachable, and which are isolated."""
        now_ms = self._around.clock.monotonic_ms()
        pools_in_use = self._running()
        if self.node.live:
            self._connected_ms = now_ms
        silent_ms = {name: now_ms - at_ms for name, at_ms in self._answered_ms.items() if name in pools_in_use}
        is_unreachable = max(silent_ms.values(), default=0) >= _UNREACHABLE_MS
        self._conditions.set(POOL_UNREACHABLE, holds=is_unreachable, reason="pool-unreachable", message="no answer")
        disconnected_ms = now_ms - self._connected_ms
        isolated = frozenset(name for name, ms in silent_ms.items() if min(ms, disconnected_ms) >= _ISOLATED_MS)
        if isolated != self.isolated:
            self.isolated = isolated
            self._around.rules_soon()  # schedules an update of the host's network rules


def simulate_on_host(node: BcdNode) -> contextlib.AbstractContextManager[None]:
    """Use `_OlderWatch` in each daemon that starts on this host during the block."""

    def make(around: Surroundings, *arguments: Any, **options: Any) -> PoolWatch:
        # The patch affects all simulated daemons, so those of other hosts get the usual watch.
        if around.ports.runtime is not node.host:
            return PoolWatch(around, *arguments, **options)
        watch = _OlderWatch(around, *arguments, **options)
        watch.node = node
        return watch

    return patched_attribute(worker, "PoolWatch", make)
