"""The periodic work of a process that runs JoinService. A worker cannot do it, because it may lack the keys."""

from __future__ import annotations

from bettercompute.server.joining import JoinParts
from bettercompute.services.installation import publish_renewed
from bettercompute.store import uptime
from bettercompute.world import World

__all__: list[str] = []


class JoinUpkeepController:
    """A `Controller` that records the join service's uptime, and publishes renewed certificates of trusted keys.

    Nodes cannot renew their certificates during an outage, so only recorded uptime counts against them. One of the
    keys that nodes trust is the command root: the CA under which commands to nodes are signed.
    """

    name = "join-upkeep"
    interval_ms = uptime.RECORD_EVERY_MS

    def __init__(self, joining: JoinParts, *, world: World) -> None:
        self._joining = joining
        self._world = world

    async def reconcile(self) -> bool:
        """Run once. Return whether more work is waiting, which it never is."""
        joining = self._joining
        await uptime.record(joining.database)
        await publish_renewed(
            joining.database, keys=joining.keys.read(), installation=joining.installation, world=self._world
        )
        return False
