"""Read the whole stdout or stderr of a script that has run on a node.

The script's result contains only the end of a long output. The node keeps the output in a file, from which it is
fetched in chunks (*pieces* in the protocol). `kept_bytes` is the size of that file, or 0 if there is none.
`data` is the end of the output, and `dropped_bytes` counts the bytes before it.

Each chunk is the result of a `script.output` command, which is signed, delivered and retried like any command, over
every transport. The command is deleted once it is read: the database stores no bulk data. See docs/fleet/scripts.md,
"The whole output".

On a slow link, a chunk takes longer than an HTTP client waits. A download that ends early is therefore *parked*: its
chunks keep coming, and the client's next request takes them over.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine
from dataclasses import dataclass, field, replace
from typing import Final

from bettercompute import telemetry
from bettercompute.delivery.commands import TERMINAL, CommandState
from bettercompute.delivery.lanes import DEFAULT_CREDITS
from bettercompute.errors import Unavailable
from bettercompute.pki.attestation import Attestation
from bettercompute.protocol import messages
from bettercompute.protocol.frames import decode_message
from bettercompute.protocol.kinds import KINDS, OUTPUT_KIND, pack_payload
from bettercompute.protocol.limits import (
    MAX_COMMAND_BODY_BYTES,
    MAX_KEPT_OUTPUT_BYTES,
    MIB,
    MIN_LINK_BYTES_PER_S,
    OUTPUT_PIECE_BYTES,
)
from bettercompute.protocol.statuses import OUTPUT_IN_TRANSIT, Reason, refuse
from bettercompute.services import scripts
from bettercompute.services.access import Caller
from bettercompute.services.commands.enqueue import CONNECTED, CommandTemplate, EnqueueRequest
from bettercompute.services.commands.targets import Targets
from bettercompute.services.commands.unknown import no_command
from bettercompute.services.context import ServiceContext
from bettercompute.store import commands, controller_runs, nodes
from bettercompute.store.commands import Command
from bettercompute.store.signing import signer_of

__all__ = ["OutputReader", "OutputStream"]

# Together they bound the output that one API process has in its memory, and in the database.
DOWNLOADS_MAX: Final = 32
CHUNKS_AHEAD: Final = 2
# Shorter than the 30 s for which clients wait for an answer.
CHUNK_WAIT_MS: Final = 20_000
# How long to wait for a worker to verify the node's signature on a result, and how often to poll.
VERDICT_WAIT_S: Final = 8.0
VERDICT_POLL_S: Final = 0.05
NODE_AWAY: Final = "node-away"
_PARKED_S: Final = 60.0
# The longest wait for a chunk. On the slowest link, it may queue behind the largest result of every other running
# command. The credits are how many commands a node runs at once.
_CHUNK_MS_MAX: Final = sum(DEFAULT_CREDITS.values()) * MAX_COMMAND_BODY_BYTES // MIN_LINK_BYTES_PER_S * 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class OutputStream:
    """The available stdout or stderr of a script: the file on its node if there is one, or else `output.data`."""

    command: Command
    stderr: bool
    output: messages.ScriptOutput
    asked_by: str

    @property
    def size_bytes(self) -> int:
        """The number of available bytes."""
        return self.output.kept_bytes or len(self.output.data)

    @property
    def name(self) -> str:
        """`stdout` or `stderr`."""
        return "stderr" if self.stderr else "stdout"


@dataclass(slots=True, eq=False)
class _Download:
    """The chunks of one stream that have been asked for, and not yet passed on."""

    command_id: str
    stderr: bool
    first_number: int
    """The number of the next chunk to pass on, which is the first of `chunks`."""
    chunks: deque[asyncio.Task[bytes]] = field(default_factory=deque)
    parked: asyncio.TimerHandle | None = None
    """While the download is parked: the timer that abandons it."""
    is_abandoned: bool = False

    @property
    def is_settled(self) -> bool:
        """Whether every chunk that was asked for has arrived or failed."""
        return all(chunk.done() for chunk in self.chunks)


class OutputReader:
    """The downloads of one process. `wait` returns when some command has ended, or after a short time."""

    def __init__(self, context: ServiceContext, *, wait: Callable[[], Coroutine[None, None, None]]) -> None:
        self._context = context
        self._wait = wait
        self._downloads: list[_Download] = []

    async def open(self, command_id: str, *, stderr: bool, partial: bool, caller: Caller) -> OutputStream:
        """Return a stream of a script. Unless `partial`, refuse one that is not whole."""
        command = await commands.get(self._context.database, command_id=command_id)
        if command is None:
            raise no_command(command_id)
        if not scripts.is_script(KINDS.get(command.kind)):
            raise refuse(Reason.BAD_REQUEST, f"{command_id} is a {command.kind}, not a script: use `commands show`")
        scripts.check_script_access(KINDS[command.kind], caller)
        if command.state not in TERMINAL:
            raise refuse(Reason.CONFLICT, "the script has not ended: `commands show` prints its latest output")
        if not command.result:  # only the live output is left, which is served as stdout
            if not partial:
                raise refuse(
                    Reason.CONFLICT,
                    f"the script did not run to its end ({command.reason or command.state.name.lower()}), so at most "
                    "the last 64 KiB of its output are kept: `commands show` prints them",
                )
            live = b"" if stderr else await self._live_output(command_id)
            output = messages.ScriptOutput(data=live)
            return OutputStream(command=command, stderr=stderr, output=output, asked_by=caller.name)
        command = await self._verified(command)
        result = decode_message(messages.ScriptResult, command.result or b"", limit=MAX_COMMAND_BODY_BYTES)
        output = result.stderr if stderr else result.stdout
        stream = OutputStream(command=command, stderr=stderr, output=output, asked_by=caller.name)
        written_bytes = output.dropped_bytes + len(output.data)
        if not partial and stream.size_bytes < written_bytes:
            raise refuse(Reason.CONFLICT, _why_incomplete(stream))
        return stream

    async def read(
        self, stream: OutputStream, *, from_offset: int, to_offset: int = MAX_KEPT_OUTPUT_BYTES
    ) -> AsyncGenerator[bytes]:
        """Yield the bytes between two offsets. Each chunk is checked against the script's signed result first."""
        if not stream.output.kept_bytes:
            yield stream.output.data[from_offset:to_offset]
            return
        end_number = min(len(stream.output.piece_sha256), math.ceil(to_offset / OUTPUT_PIECE_BYTES))
        download = self._resume_or_begin(stream, from_offset // OUTPUT_PIECE_BYTES)
        chunks = download.chunks
        # Only the first chunk has a timeout: once the response has begun, we cannot tell the client to retry.
        wait_s: float | None = CHUNK_WAIT_MS / 1000
        try:
            while (number := download.first_number) < end_number:
                # Request this chunk and the next ones, except those that are on their way already.
                for ahead in range(number + len(chunks), min(number + CHUNKS_AHEAD, end_number)):
                    chunks.append(asyncio.create_task(self._fetch_chunk(stream, ahead, download)))
                    chunks[-1].add_done_callback(_mark_retrieved)
                await asyncio.wait([chunks[0]], timeout=wait_s)
                if not chunks[0].done():
                    message = f"{stream.name} is on its way from the node, whose link is slow: ask again"
                    raise Unavailable(message, reason=OUTPUT_IN_TRANSIT)
                data = chunks[0].result()
                chunk_offset = number * OUTPUT_PIECE_BYTES
                chunks.popleft()
                download.first_number = number + 1
                wait_s = None
                yield data[max(0, from_offset - chunk_offset) : to_offset - chunk_offset]
        finally:
            is_chunk_in_transit = bool(chunks) and not chunks[0].done()
            if is_chunk_in_transit:
                download.parked = asyncio.get_running_loop().call_later(_PARKED_S, self._abandon, download)
            else:
                self._abandon(download)

    def _resume_or_begin(self, stream: OutputStream, number: int) -> _Download:
        """Return the download that is parked at this chunk, or a new one."""
        place = (stream.command.command_id, stream.stderr, number)
        for download in self._downloads:
            if download.parked and (download.command_id, download.stderr, download.first_number) == place:
                download.parked.cancel()
                download.parked = None
                return download
        # At the limit, make room by abandoning parked downloads that are no longer fetching a chunk.
        for download in list(self._downloads):
            if len(self._downloads) >= DOWNLOADS_MAX and download.parked and download.is_settled:
                self._abandon(download)
        if len(self._downloads) >= DOWNLOADS_MAX:
            raise Unavailable(f"{DOWNLOADS_MAX} outputs are being read at once, which is the limit: try again")
        self._downloads.append(_Download(*place))
        return self._downloads[-1]

    def _abandon(self, download: _Download) -> None:
        """Give a download up. It counts against the limit until its chunks have arrived or failed.

        Its chunk tasks are not cancelled, because each must still delete its command.
        """
        if download.parked:
            download.parked.cancel()
        download.parked, download.is_abandoned = None, True
        if download.is_settled:
            self._downloads.remove(download)
        else:
            settled = asyncio.gather(*download.chunks, return_exceptions=True)
            settled.add_done_callback(lambda _: self._downloads.remove(download))

    async def _live_output(self, command_id: str) -> bytes:
        data, offset = b"", 0
        while chunks := await commands.output(self._context.database, command_id=command_id, from_offset=offset):
            data += b"".join(chunk.data for chunk in chunks)
            offset = chunks[-1].output_offset + max(1, len(chunks[-1].data))
        return data

    async def _verified(self, command: Command) -> Command:
        """Wait for the verdict on the node's signature, and refuse a result that a gateway may have made."""
        for _ in range(round(VERDICT_WAIT_S / VERDICT_POLL_S)):
            if command.attestation == Attestation.VERIFIED:
                return command
            if command.attestation != Attestation.EXPECTED:
                raise refuse(
                    Reason.CONFLICT,
                    f"the result is {command.attestation}, so a gateway may have made it: check the node's gateway",
                )
            await asyncio.sleep(VERDICT_POLL_S)
            command = await commands.get(self._context.database, command_id=command.command_id) or command
        raise Unavailable("the node's signature of the result is not verified yet: check that a worker runs")

    async def _is_connected(self, node_id: str) -> bool:
        node = await nodes.get(self._context.database, node_id=node_id)
        return node is not None and node.state == CONNECTED

    async def _fetch_chunk(self, stream: OutputStream, number: int, download: _Download) -> bytes:
        what = f"{stream.name} is kept on the node"
        if not await self._is_connected(stream.command.node_id):
            raise Unavailable(f"{what}, which is not connected: ask again when it is", reason=NODE_AWAY)
        answer = await self._await_result(await self._request_chunk(stream, number), download)
        if answer is None or answer.state is CommandState.EXPIRED:
            raise Unavailable(f"{what}, which did not send it: ask again", reason=NODE_AWAY)
        if answer.state is not CommandState.SUCCEEDED:
            raise refuse(Reason.CONFLICT, f"the node does not send {stream.name}: {answer.message or answer.reason}")
        data = decode_message(messages.ScriptOutputResult, answer.result or b"", limit=MAX_COMMAND_BODY_BYTES).data
        if hashlib.sha256(data).digest() != stream.output.piece_sha256[number]:
            raise refuse(
                Reason.CONFLICT,
                f"{stream.name} is not what the script wrote: it was changed on the node or on the way, so run the "
                "script again",
            )
        return data

    async def _request_chunk(self, stream: OutputStream, number: int) -> str:
        """Make the command for one chunk. It belongs to no batch, so that it is not listed as a run."""
        context, node_id, kind = self._context, stream.command.node_id, KINDS[OUTPUT_KIND]
        payload = messages.ScriptOutputPayload(command_id=stream.command.command_id, stderr=stream.stderr, piece=number)
        command_id = context.world.ids.uuid7()
        async with context.database.transaction() as transaction:
            template = CommandTemplate(
                kind=kind,
                payload=pack_payload(payload),
                request=EnqueueRequest(
                    kind=kind.name,
                    targets=Targets(node_ids=[node_id]),
                    asked_by=stream.asked_by,
                    not_after_in_ms=kind.timeout_ms,
                ),
                batch_id="",
                trust_domain=context.trust_domain,
                now_ms=await controller_runs.now_ms(transaction),
                signer=await signer_of(context.signing, transaction),
            )
            [seq] = await commands.allocate_seqs(transaction, count=1)
            command = template.command(command_id=command_id, node_id=node_id, seq=seq)
            await commands.enqueue(transaction, [replace(command, batch_id=None)])
        return command_id

    async def _await_result(self, command_id: str, download: _Download) -> Command | None:
        """Wait for a command to finish, delete it from the database, and return it. Return None on a timeout.

        The deadline is extended while the node is connected. A node with a stalled link soon disconnects.
        """
        context = self._context
        began_ms = checked_ms = context.world.clock.monotonic_ms()
        deadline_ms = began_ms + CHUNK_WAIT_MS
        while (now_ms := context.world.clock.monotonic_ms()) < min(deadline_ms, began_ms + _CHUNK_MS_MAX):
            # Listen before reading, or a command that finishes between the two would be missed.
            wakeup = asyncio.create_task(self._wait())
            try:
                command = await commands.get(context.database, command_id=command_id)
                if command is None or command.state in TERMINAL:
                    await commands.delete_finished(context.database, command_id=command_id)
                    return command
                is_connection_check_due = now_ms - checked_ms >= CHUNK_WAIT_MS / 4
                if is_connection_check_due and not download.is_abandoned:
                    checked_ms = now_ms
                    if await self._is_connected(command.node_id):
                        deadline_ms = now_ms + CHUNK_WAIT_MS
                await wakeup
            finally:
                wakeup.cancel()
        async with context.database.transaction() as transaction:
            await commands.request_cancel(
                transaction,
                command_ids=[command_id],
                requested_by="api",
                reason="the node did not answer in time",
                draw_id=context.world.ids.uuid7,
                event_type=telemetry.EVENT_COMMAND_FINISHED,
            )
        return None


def _mark_retrieved(chunk: asyncio.Task[bytes]) -> None:
    """Keep asyncio from logging the failure of a chunk that nobody waits for."""
    if not chunk.cancelled():
        chunk.exception()


def _why_incomplete(stream: OutputStream) -> str:
    output = stream.output
    written = f"{stream.name} has {output.dropped_bytes + len(output.data):,} bytes"
    fix = "write it to a file on the node, and fetch that with `better-compute cp`"
    # `cut_by` is why the node's file is incomplete: `limit` or `disk`.
    if output.cut_by == "limit":
        return f"{written}, and only the first {MAX_KEPT_OUTPUT_BYTES // MIB} MiB are kept: {fix}"
    kept = f"the first {output.kept_bytes:,}" if output.kept_bytes else "the last 64 KiB"
    if output.cut_by:
        return f"{written}, and the node's disk took only {kept}: free space there, or use `better-compute exec`"
    return f"{written}, and this node's bcd keeps only {kept}: upgrade it, or {fix}"
