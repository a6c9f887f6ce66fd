"""`/v1/commands/ID/output/STREAM`: download the whole output of a script."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncGenerator
from typing import Annotated, Final, Literal

from fastapi import APIRouter, Path, Query, Request, Response
from starlette.types import Receive, Scope, Send

from bettercompute.api import callers
from bettercompute.api.id_prefixes import CommandId
from bettercompute.errors import BetterComputeError
from bettercompute.protocol.limits import MAX_KEPT_OUTPUT_BYTES, MIN_LINK_BYTES_PER_S, OUTPUT_PIECE_BYTES
from bettercompute.services.script_output import OutputReader

__all__ = ["router"]

MEDIA_TYPE: Final = "application/octet-stream"
# A client that takes longer than this to receive one chunk is disconnected, which frees its slot for another download.
SEND_WAIT_S: Final = 2.0 * OUTPUT_PIECE_BYTES / MIN_LINK_BYTES_PER_S
# One range with a first byte: `bytes=FIRST-LAST` or `bytes=FIRST-`.
_RANGE: Final = re.compile(r"bytes=([0-9]{1,12})-([0-9]{0,12})")

router = APIRouter(prefix="/v1", tags=["commands"])


class _Download(Response):
    """Sends the chunks. After a failure the body is shorter than its Content-Length, which every client notices."""

    def __init__(self, first: bytes, rest: AsyncGenerator[bytes], *, headers: dict[str, str]) -> None:
        super().__init__(status_code=206 if "content-range" in headers else 200, headers=headers, media_type=MEDIA_TYPE)
        self._first, self._rest = first, rest

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:  # noqa: ARG002 - ASGI
        async def until_disconnect() -> None:
            while (await receive())["type"] != "http.disconnect":
                pass

        # Stop sending as soon as the client disconnects. A chunk that is still on its way from the node is then kept
        # for the client's next request, instead of being consumed and lost.
        tasks = [asyncio.create_task(until_disconnect()), asyncio.create_task(self._send_chunks(send))]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            await self._rest.aclose()

    async def _send_chunks(self, send: Send) -> None:
        chunk: bytes | None = self._first
        await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
        with contextlib.suppress(BetterComputeError, TimeoutError):  # the client's retry gets the error
            while True:
                async with asyncio.timeout(SEND_WAIT_S):
                    await send({"type": "http.response.body", "body": chunk or b"", "more_body": chunk is not None})
                if chunk is None:
                    return
                chunk = await anext(self._rest, None)


@router.get(
    "/commands/{command_id}/output/{stream}",
    response_class=Response,
    responses={200: {"content": {MEDIA_TYPE: {"schema": {"type": "string", "format": "binary"}}}}},
)
async def download_output(
    command_id: CommandId,
    stream: Annotated[Literal["stdout", "stderr"], Path(description="Standard output or standard error.")],
    request: Request,
    caller: callers.ScopedViewer,
    from_offset: Annotated[int, Query(ge=0, le=MAX_KEPT_OUTPUT_BYTES, description="Resume at this byte.")] = 0,
    partial: Annotated[bool, Query(description="If the output is not whole, return what is kept, not 409.")] = False,
) -> Response:
    """Return the exact bytes that a script wrote to one stream. More than 64 KiB need its node to be connected.

    A 503 with the reason `output-in-transit` means that the node's link is slow: ask again within a minute. A header
    such as `Range: bytes=0-999` gets that part, with status 206.
    """
    reader: OutputReader = request.app.state.output_reader
    opened = await reader.open(command_id, stderr=stream == "stderr", partial=partial, caller=caller)
    requested_range = None if from_offset else _range_of(request.headers.get("range", ""), size_bytes=opened.size_bytes)
    offsets = requested_range or range(from_offset, opened.size_bytes)
    chunks = reader.read(opened, from_offset=offsets.start, to_offset=offsets.stop)
    headers = {
        "content-length": str(len(offsets)),
        "content-disposition": f'attachment; filename="{opened.command.node_id}.{stream}"',
        "x-content-type-options": "nosniff",
        "cache-control": "no-store",
    }
    if requested_range:
        headers["content-range"] = f"bytes {offsets.start}-{offsets.stop - 1}/{opened.size_bytes}"
    # Read the first chunk before sending the status, so that most failures can still get an error response.
    return _Download(await anext(chunks, b""), chunks, headers=headers)


def _range_of(header: str, *, size_bytes: int) -> range | None:
    """Return the offsets that a `Range` header names. None: the range is empty, or has an unsupported form."""
    if (found := _RANGE.fullmatch(header)) is None:
        return None
    first, last = int(found[1]), int(found[2] or size_bytes)  # both are inclusive
    return range(first, min(size_bytes, last + 1)) or None
