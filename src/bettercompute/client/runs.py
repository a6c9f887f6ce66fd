"""`client.runs`."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import Any, Final, Literal

from bettercompute.client.area import Area, call, listing
from bettercompute.client.session import Transport, given, parse, path_of
from bettercompute.client.units import Duration, in_ms
from bettercompute.models.commands import Batch, BatchSummary, CancelBatchAnswer, CommandShape, RunAnswer
from bettercompute.protocol.limits import OUTPUT_PIECE_BYTES

__all__ = ["LONG_POLL_MS", "Runs"]

LONG_POLL_MS: Final = 20_000
# How long after its last deadline a node may still take to report.
_GRACE_MS: Final = 15_000


class Runs(Area[Transport]):
    """One command on many nodes at once. The API calls it a batch."""

    @call
    async def start(
        self,
        /,
        kind: str,
        payload: Mapping[str, Any] | None = None,
        *,
        nodes: Sequence[str] | None = None,
        selector: str | None = None,
        timeout: Duration | None = None,
        not_after: Duration | None = None,
        idempotency_key: str | None = None,
        **fields: Any,
    ) -> RunAnswer:
        """Start a run on `nodes`, on a `selector`, or with `all=True`. `fields` are other fields of `RunRequest`."""
        body = given(kind=kind, payload=payload, nodes=nodes, selector=selector, **fields)
        body |= given(timeout_ms=in_ms(timeout), not_after_ms=in_ms(not_after))
        return await self._session.once(RunAnswer, "/v1/commands", body, key=idempotency_key)

    @listing
    async def results(self, run: RunAnswer) -> AsyncGenerator[CommandShape]:
        """Wait until all commands have ended, and list them. If a node never responds, its command is unfinished."""
        path = path_of("batches", run.batch_id)
        size = len(run.commands)
        await self._session.watch(
            await self._session.get(Batch, path, size=size),
            path,
            while_=lambda last: bool(last.open),  # the number of unfinished commands
            within_ms=run.gives_up_after_ms + _GRACE_MS,
            long_poll=lambda last, left_ms: {"since": last.cursor, "wait_ms": min(left_ms, LONG_POLL_MS), "size": size},
        )
        async for command in self._session.pages(CommandShape, "/v1/commands", batch_id=run.batch_id):
            yield command

    @listing
    def list(self) -> AsyncGenerator[BatchSummary]:
        """List runs, the newest first."""
        return self._session.pages(BatchSummary, "/v1/batches")

    @listing
    def commands(self, batch_id: str, *, state: str | None = None) -> AsyncGenerator[CommandShape]:
        """List the commands of a run or a rollout as they are now."""
        return self._session.pages(CommandShape, "/v1/commands", batch_id=batch_id, state=state)

    @call
    async def output(self, command_id: str, stream: Literal["stdout", "stderr"] = "stdout") -> bytes:
        """Return all that a script has written to one stream. Beyond 64 KiB, its node must be connected."""
        path = path_of("commands", command_id, "output", stream)
        data = bytearray()
        while True:
            # One request for each chunk. Over a slow link, a single request would time out between two chunks.
            byte_range = range(len(data), len(data) + OUTPUT_PIECE_BYTES)
            response = await self._session.send("GET", path, byte_range=byte_range)
            if not (content_range := response.headers.get("content-range")):  # a server or a proxy that ignores ranges
                return response.content
            data += response.content
            if content_range.endswith(f"/{len(data)}"):  # the header ends with the total size
                return bytes(data)

    @call
    async def cancel(self, batch_id: str, *, reason: str = "") -> CancelBatchAnswer:
        """Cancel the unfinished commands of a run."""
        path = path_of("batches", batch_id, "cancel")
        return parse(CancelBatchAnswer, await self._session.send("POST", path, {"reason": reason}, safe=True))
