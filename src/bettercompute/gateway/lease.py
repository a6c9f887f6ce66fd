"""The gateway's lease: one row, renewed from a thread of its own, so that no load delays it.

Each lease has a new gateway id, which is never reused. The keeper renews the row every 5 s by name and token, on a
connection that nothing else uses, and pauses while the main loop is blocked: a gateway that hangs must lose its lease.
A renewal that matches no row means that the id was retired: `LeaseFence` blocks all further sends and writes, and the
process starts over under a new id. `LeaseThread` runs the keeper in a thread with a loop of its own; the simulator runs
it as a task. See docs/internals/gateway.md, "Lease and fence".
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Coroutine
from typing import Any

import structlog

from bettercompute.errors import BetterComputeError
from bettercompute.gateway.fence import LEASE_STATEMENT_TIMEOUT_MS, LOOP_SILENCE_MS, RENEW_EVERY_MS, LeaseFence
from bettercompute.gateway.lease_row import LeaseRow
from bettercompute.store.sessions import FencingToken
from bettercompute.world import World

log = structlog.get_logger("bettercompute.gateway.lease")

# A dead connection hangs instead of failing, so give up shortly after PostgreSQL's statement timeout.
ATTEMPT_TIMEOUT_S = (LEASE_STATEMENT_TIMEOUT_MS + 500) / 1000
FIRST_RETRY_S = 0.25
LAST_RETRY_S = 2.0


def new_fencing_token(name: str, world: World) -> FencingToken:
    """Return a new gateway id `<name>-<8 random>` with a random token, for one lease. Neither is reused."""
    return FencingToken(gateway_id=f"{name}-{world.ids.random_bytes(4).hex()}", token=world.ids.random_bytes(16).hex())


class LeaseKeeper:
    """Renews the lease until it is stopped or retired. One task, one connection."""

    def __init__(
        self,
        *,
        fence: LeaseFence,
        world: World,
        row: LeaseRow,
        streams: Callable[[], int],
        changed: Callable[[], object],
    ) -> None:
        """Each renewal of `row` publishes the count that `streams` returns. `changed` runs when the fence changes."""
        self._fence = fence
        self._world = world
        self._row = row
        self._streams = streams
        self._on_fence_change = changed
        self._poked = asyncio.Event()
        self._stopping = False

    def poke(self) -> None:
        """Renew now. Call it only from the keeper's event loop."""
        self._poked.set()

    def stop(self) -> None:
        """Release the lease and stop. Call it only from the keeper's event loop."""
        self._stopping = True
        self._poked.set()

    async def run(self) -> None:
        """Renew every 5 s (sooner after a failure, or when poked) until stopped, then release the lease."""
        retry_s = FIRST_RETRY_S
        try:
            while not self._stopping and not self._fence.retired:
                self._poked.clear()
                succeeded = await self.attempt()
                retry_s = FIRST_RETRY_S if succeeded else min(LAST_RETRY_S, retry_s * 2)
                pause_s = RENEW_EVERY_MS / 1000 if succeeded else self._world.dice.uniform(retry_s / 2, retry_s)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(pause_s):
                        await self._poked.wait()
        finally:
            await self._end()

    async def attempt(self) -> bool:
        """Claim or renew once; return whether the lease was extended. Skip it if the main loop hangs."""
        if self._row.claimed and self._fence.loop_silent_ms() > LOOP_SILENCE_MS:
            log.error("lease not renewed: the main event loop is blocked", silent_ms=self._fence.loop_silent_ms())
            return False
        started_ms = self._world.clock.monotonic_ms()
        try:
            async with asyncio.timeout(ATTEMPT_TIMEOUT_S):
                matched = await self._row.extend(streams=self._streams())
        except (BetterComputeError, OSError, TimeoutError) as error:
            log.warning("lease not renewed", error=str(error) or type(error).__name__)
            await _ignore_errors(self._row.disconnect())
            return False
        if not matched:
            log.error("lease lost: retiring this gateway id")
            self._fence.retire()
        else:
            self._fence.renewed(started_ms=started_ms)
        self._on_fence_change()
        return matched

    async def _end(self) -> None:
        self._fence.retire()
        await _ignore_errors(self._row.release())
        await _ignore_errors(self._row.disconnect())


async def _ignore_errors(closing: Coroutine[Any, Any, None]) -> None:
    """Await a cleanup that may fail: the row expires by itself, and the connection ends with the process."""
    try:
        async with asyncio.timeout(1):
            await closing
    except (BetterComputeError, OSError, TimeoutError) as error:
        log.info("could not release the lease or close its connection", error=str(error) or type(error).__name__)


class LeaseThread:
    """Runs the keeper in a thread with its own event loop, so that the main loop cannot delay a renewal."""

    def __init__(self, keeper: LeaseKeeper) -> None:
        self._keeper = keeper
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread = threading.Thread(target=self._main, name="gateway-lease", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        # Plain asyncio, whatever loop the rest of the process runs on.
        self._loop = asyncio.SelectorEventLoop()
        self._thread.start()

    def _main(self) -> None:
        assert self._loop is not None
        try:
            self._loop.run_until_complete(self._keeper.run())
        finally:
            self._loop.close()

    def poke(self) -> None:
        """Renew now."""
        self._call(self._keeper.poke)

    async def stop(self) -> None:
        """Release the lease and wait for the thread to end, without blocking the caller's loop."""
        if self._thread.is_alive():
            self._call(self._keeper.stop)
            await asyncio.to_thread(self._thread.join)

    def _call(self, function: Callable[[], None]) -> None:
        if self._loop is not None:
            with contextlib.suppress(RuntimeError):  # the id was retired, so the loop has ended
                self._loop.call_soon_threadsafe(function)


class LeaseTask:
    """The keeper as a task of the caller's loop: for virtual time, where there are no threads."""

    def __init__(self, keeper: LeaseKeeper) -> None:
        self._keeper = keeper
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the task."""
        self._task = asyncio.create_task(self._keeper.run(), name="gateway-lease")

    def poke(self) -> None:
        """Renew now."""
        self._keeper.poke()

    async def stop(self) -> None:
        """Release the lease and wait for the task to end."""
        self._keeper.stop()
        if self._task is not None:
            await asyncio.shield(self._task)  # a caller that is cancelled must not cancel the release
