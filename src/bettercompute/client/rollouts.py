"""`client.rollouts`."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import Any

from bettercompute.client.api_error import ApiError
from bettercompute.client.area import Area, call, listing
from bettercompute.client.runs import LONG_POLL_MS
from bettercompute.client.session import Transport, given, parse, path_of
from bettercompute.client.units import Duration, in_ms
from bettercompute.models.rollouts import RolloutNode, RolloutShape

__all__ = ["Rollouts"]


class Rollouts(Area[Transport]):
    """Changes that reach many nodes, a few at a time."""

    @call
    async def start(
        self,
        /,
        kind: str | None = None,
        payload: Mapping[str, Any] | None = None,
        *,
        nodes: Sequence[str] | None = None,
        selector: str | None = None,
        max_concurrency: int | str | None = None,
        max_failures: int | str | None = None,
        canary: int | str | None = None,
        wait: Duration | None = None,
        idempotency_key: str | None = None,
        **fields: Any,
    ) -> RolloutShape:
        """Roll out a command (`kind`), parts of the nodes' spec (`sections=`) or a release (`version=`).

        `fields` are other fields of `NewRollout`.
        """
        wait_ms = in_ms(wait)
        body = given(kind=kind, payload=payload, nodes=nodes, selector=selector, **fields)
        body |= given(max_concurrency=max_concurrency, max_failures=max_failures, canary=canary)
        rollout = await self._session.once(RolloutShape, "/v1/rollouts", body, key=idempotency_key)
        return rollout if wait_ms is None else await self._wait(rollout.rollout_id, wait_ms)

    @call
    async def wait(self, rollout_id: str, timeout: Duration) -> RolloutShape:
        """Return a rollout when it has succeeded. If it stops otherwise, the error's `reason` is its state."""
        return await self._wait(rollout_id, in_ms(timeout))

    @listing
    def list(self) -> AsyncGenerator[RolloutShape]:
        """List rollouts, the newest first."""
        return self._session.pages(RolloutShape, "/v1/rollouts")

    @call
    async def get(self, rollout_id: str) -> RolloutShape:
        """Return a rollout."""
        return await self._session.get(RolloutShape, path_of("rollouts", rollout_id))

    @listing
    def nodes(self, rollout_id: str, *, state: str | None = None) -> AsyncGenerator[RolloutNode]:
        """List the nodes of a rollout, each with its outcome or with what it waits for."""
        return self._session.pages(RolloutNode, path_of("rollouts", rollout_id, "nodes"), state=state)

    @call
    async def pause(self, rollout_id: str) -> RolloutShape:
        """Start no further node."""
        return parse(RolloutShape, await self._session.send("POST", path_of("rollouts", rollout_id, "pause")))

    @call
    async def resume(self, /, rollout_id: str, **fields: Any) -> RolloutShape:
        """Continue after a pause or a halt. `fields` are the fields of `ResumeRollout`."""
        return parse(RolloutShape, await self._session.send("POST", path_of("rollouts", rollout_id, "resume"), fields))

    @call
    async def cancel(self, rollout_id: str) -> RolloutShape:
        """Cancel a rollout. It cannot be resumed."""
        return parse(RolloutShape, await self._session.send("POST", path_of("rollouts", rollout_id, "cancel")))

    async def _wait(self, rollout_id: str, wait_ms: int) -> RolloutShape:
        path = path_of("rollouts", rollout_id)
        rollout = await self._session.watch(
            await self._session.get(RolloutShape, path),
            path,
            while_=lambda latest: latest.state == "running",
            within_ms=wait_ms,
            long_poll=lambda latest, left_ms: {"since": latest.revision, "wait_ms": min(left_ms, LONG_POLL_MS)},
        )
        if rollout.state == "running":
            raise ApiError(f"rollout {rollout_id} is still running; it goes on", "timeout")
        if rollout.state != "succeeded":
            raise ApiError(f"rollout {rollout_id}: {rollout.state}: {rollout.message}".rstrip(": "), rollout.state)
        return rollout
