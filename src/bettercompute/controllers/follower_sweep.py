"""Find the nodes that have started or stopped matching the selector of a follower.

A *follower* is a rollout that stays open, and also covers nodes that match its label selector later. Joins,
deployments, operators and inventories all change what a selector matches. Instead of relying on notifications from
all of these, a *sweep* scans the whole fleet. It reads a few pages in each run, so a larger fleet needs more runs,
but each run costs the same.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from bettercompute.controllers.subjects import SubjectLoop
from bettercompute.services.context import ServiceContext
from bettercompute.services.followers import compare, is_active, update_nodes
from bettercompute.store import followers
from bettercompute.store.rollouts import StoredRollout

__all__ = ["FollowerSweep"]

PAGE_NODES: Final = 2_000
# Less than the controller's interval, so that each of its regular runs reads a page.
PAGE_EVERY_MS: Final = 4_000
# Each follower is compared with each page. With few followers, a run reads more pages.
COMPARISONS_PER_RUN: Final = 10


class FollowerSweep:
    """Compares the fleet with the selectors of all running followers, a page at a time."""

    def __init__(
        self, context: ServiceContext, *, controller: str, report: Callable[[str, str], Awaitable[None]]
    ) -> None:
        self._context = context
        self._loop = SubjectLoop(controller, step=self._update, report=report, world=context.world)
        self._due_ms: int | None = None
        self._page: Sequence[str] = ()
        self._active: dict[str, StoredRollout] = {}
        self._unchanged_count = 0
        """How many followers have been compared with the current page, and need no change."""

    async def run(self) -> None:
        """Compare the next pages, if they are due. Stop after a page with changes, since storing them is slow."""
        now_ms = self._context.world.clock.monotonic_ms()
        database = self._context.database
        if self._due_ms is not None and now_ms < self._due_ms:
            return
        self._due_ms = now_ms + PAGE_EVERY_MS
        self._active = {
            rollout.rollout_id: rollout for rollout in await followers.list_open(database) if is_active(rollout)
        }
        if not self._active:
            return
        for _ in range(max(1, COMPARISONS_PER_RUN // len(self._active))):
            # Continue after the previous page. If that was the fleet's last, begin again.
            after = self._page[-1] if len(self._page) == PAGE_NODES else ""
            self._page = await followers.fleet_page(database, after=after, page_size=PAGE_NODES)
            self._unchanged_count = 0
            await self._loop.run(sorted(self._active))
            is_last_page = len(self._page) < PAGE_NODES
            if is_last_page or self._unchanged_count < len(self._active):
                return

    async def _update(self, rollout_id: str) -> bool:
        """Compare one follower with the current page. Return False: `run` decides whether to go on."""
        # Nothing is locked unless something has changed.
        found = await compare(self._context.database, self._active[rollout_id], self._page)
        if node_ids := [*found.arriving, *found.leaving]:  # newly matching, and no longer matching
            await self._context.database.retrying(
                partial(update_nodes, self._context, rollout_id=rollout_id, node_ids=node_ids)
            )
        else:
            self._unchanged_count += 1
        return False
