"""`/v1/batches`: list runs and wait for their results.

The cost of long polling grows with the number of commands that finish, not with the number of requests. A batch is read
once. After that, only commands named in a notification are read again, and each client gets only those that finished
since its last request. As a fallback, unfinished commands are polled: the more there are, the less often.

A run is one command for each of many nodes, and its commands form a batch. A watch is this process's cache of one
batch. A cursor names a watch, and the number of finished commands that the client has received from it.
"""

from __future__ import annotations

import asyncio
import re
from collections import OrderedDict
from typing import Annotated, Final

from fastapi import APIRouter, Depends, Query, Request
from pydantic import StringConstraints

from bettercompute.api import callers
from bettercompute.api.auth import authenticated
from bettercompute.api.commands import check_output_access
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.id_prefixes import BatchId
from bettercompute.api.paging import AfterId, Page
from bettercompute.api.programs import program_of
from bettercompute.api.schemas import next_offset, output_shapes, progress_json, rfc3339
from bettercompute.delivery.commands import TERMINAL
from bettercompute.delivery.limits import BATCH_NODES_MAX
from bettercompute.models.commands import Batch, BatchItem, BatchOutput, BatchSummary, CommandOutput
from bettercompute.models.fields import Id
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.commands.unknown import no_batch
from bettercompute.store import channels, commands, run_groups
from bettercompute.store.api_tokens import Login
from bettercompute.store.commands import CommandStatus
from bettercompute.store.slices import paced_slices, slices

# The longest long poll. Proxies may drop a request that is idle for longer.
WAIT_MS_MAX: Final = 30_000
# How many batches are cached. A batch of 20,000 commands takes about 8 MB.
# A client that returns to an evicted batch receives it in full again.
WATCHES_MAX: Final = 32
# Twice the largest run. The batch of a rollout may be far larger.
_COMMANDS_MAX: Final = 2 * BATCH_NODES_MAX
# States are read and answered in slices of about 5 ms, between which other requests run.
_SLICE_ROWS: Final = 1_000
# The fallback poll of unfinished commands: its shortest interval, and the most rows that it reads per millisecond.
POLL_MS_MIN: Final = 1_000
POLL_ROWS_PER_MS: Final = 2
# A long poll delays its response by this much per unfinished command, to collect more results. Otherwise a client of a
# large run would send a request for every few results. The delay ends early when the last command finishes.
_GATHER_MS_PER_COMMAND: Final = 0.15
_GATHER_MS_MAX: Final = 250
# The page size of the list. It is small because a request counts the commands of every batch that it lists.
BATCHES_MAX: Final = 50
CURSOR_CHARACTERS_MAX: Final = 64
# The most commands per output request. Their ids and offsets must fit into one query string.
FOLLOWED_MAX: Final = 100

_CURSOR = re.compile(r"(?P<watch_id>[0-9a-f-]{36})\.(?P<received>[0-9]{1,6})", re.ASCII)

# COMMAND_ID:OFFSET, where the offset is a position in the command's output.
_ID_AND_OFFSET: Final = r"^[0-9a-f-]{36}:[0-9]{1,18}$"

router = APIRouter(prefix="/v1/batches", tags=["commands"])


class BatchWatch:
    """The cached status of one batch, and the order in which its commands were seen to finish."""

    def __init__(self, context: ApiContext, batch_id: str) -> None:
        self._context = context
        self._batch_id = batch_id
        self._watch_id = context.world.ids.uuid7()
        self._states: dict[str, CommandStatus] = {}
        # Used as an ordered set of command ids.
        self._unfinished: dict[str, None] = {}
        # The list only grows, so the number in a cursor is an index into it.
        self._finished_ids: list[str] = []
        # The ids of commands that may have finished, and must be read again.
        self._stale: set[str] = set()
        # The notifications that have come during `_read_new`. None: it is not running.
        self._deferred: list[frozenset[str] | None] | None = None
        self._polled_at_ms = 0
        self._refresh_lock = asyncio.Lock()

    @property
    def is_known(self) -> bool:
        """Whether the batch existed at the last refresh."""
        return bool(self._states)

    @property
    def all_ended(self) -> bool:
        """Whether all its commands have finished."""
        return not self._unfinished

    async def gather(self, *, wait_ms: int) -> None:
        """Wait up to `wait_ms` for further results. Return early once every command may have finished."""
        clock = self._context.world.clock
        gather_ms = min(wait_ms, _GATHER_MS_MAX, int(len(self._unfinished) * _GATHER_MS_PER_COMMAND))
        deadline_ms = clock.monotonic_ms() + gather_ms
        while len(self._stale) < len(self._unfinished) and (left_ms := deadline_ms - clock.monotonic_ms()) > 0:
            await self._context.finished.wait(timeout_s=left_ms / 1000)

    def doubt(self, command_ids: frozenset[str] | None) -> None:
        """Mark these commands as stale, because they may have finished. None: all unfinished commands."""
        if self._deferred is not None:  # we do not know yet which commands belong to the batch
            self._deferred.append(command_ids)
        elif command_ids is None:
            self._stale.update(self._unfinished)
        else:
            self._stale.update(self._unfinished.keys() & command_ids)

    async def refresh(self, *, size: int) -> None:
        """Reread stale commands. Also look for new ones if the client knows of more (`size`) than are cached."""
        async with self._refresh_lock:
            now_ms = self._context.world.clock.monotonic_ms()
            if not self.is_known:
                await self._read_new(after="")
                self._polled_at_ms = now_ms
            elif len(self._states) < size:
                # New commands usually have higher ids. If some are still missing, read the whole batch again.
                await self._read_new(after=max(self._states))
                if len(self._states) < size:
                    await self._read_new(after="")
            poll_interval_ms = max(POLL_MS_MIN, len(self._unfinished) // POLL_ROWS_PER_MS)
            if now_ms - self._polled_at_ms >= poll_interval_ms:
                self._stale.update(self._unfinished)
                self._polled_at_ms = now_ms
            if self._stale:
                stale_ids = sorted(self._stale)
                self._stale.clear()
                for part in slices(stale_ids, _SLICE_ROWS):
                    self._record_states(await commands.states(self._context.database, command_ids=part))

    async def _read_new(self, after: str) -> None:
        """Cache the commands whose ids follow `after`, or all of them if it is empty."""
        self._deferred = []
        try:
            self._record_states(await self._read_pages(after))
        finally:
            notifications, self._deferred = self._deferred, None
            for command_ids in notifications:
                self.doubt(command_ids)

    async def _read_pages(self, after: str) -> list[CommandStatus]:
        states: list[CommandStatus] = []
        while len(states) <= _COMMANDS_MAX:
            page = await commands.states_of_batch(
                self._context.database, batch_id=self._batch_id, after=after, page_size=_SLICE_ROWS
            )
            states += page
            if len(page) < _SLICE_ROWS:
                break
            after = page[-1].command_id
        if len(states) > _COMMANDS_MAX:
            raise refuse(
                Reason.BAD_REQUEST,
                f"batch {self._batch_id} has more than {_COMMANDS_MAX} commands, which is the limit for one answer: "
                "read them in pages from /v1/commands?batch_id=, or follow its rollout at /v1/rollouts",
            )
        return states

    def _record_states(self, states: list[CommandStatus]) -> None:
        for state in states:
            had_finished = state.command_id in self._states and state.command_id not in self._unfinished
            self._states[state.command_id] = state
            if state.state not in TERMINAL:
                self._unfinished[state.command_id] = None
            elif not had_finished:
                self._unfinished.pop(state.command_id, None)
                self._finished_ids.append(state.command_id)

    def news(self, since: str | None) -> Batch | None:
        """Return the commands that finished after the cursor, or None. Without a valid cursor, return all."""
        states = self._states_after(since)
        return None if states is None else self._batch(states)

    async def paced_news(self, since: str | None) -> Batch | None:
        """Return what `news` returns at this moment, and let other requests run while the items are built."""
        states = self._states_after(since)
        if states is None:
            return None
        batch = self._batch([])  # take the cursor now, because more commands may finish during the awaits below
        async for part in paced_slices(states, _SLICE_ROWS):
            batch.items.extend(map(_batch_item, part))
        return batch

    def nothing_new(self) -> Batch:
        """Return the response without items, for a wait in which no command finished."""
        return self._batch([])

    def _states_after(self, since: str | None) -> list[CommandStatus] | None:
        parsed = _CURSOR.fullmatch(since or "")
        # A cursor of another process, or of an evicted watch, counts another list, so the client gets everything.
        if parsed is None or parsed["watch_id"] != self._watch_id:
            return list(self._states.values())
        finished_since = self._finished_ids[int(parsed["received"]) :]
        if not finished_since:
            return None
        return [self._states[command_id] for command_id in finished_since]

    def _batch(self, states: list[CommandStatus]) -> Batch:
        items = list(map(_batch_item, states))
        cursor = f"{self._watch_id}.{len(self._finished_ids)}"
        return Batch(batch_id=self._batch_id, open=len(self._unfinished), items=items, cursor=cursor)


def _batch_item(state: CommandStatus) -> BatchItem:
    return BatchItem(
        id=state.command_id,
        node_id=state.node_id,
        state=state.state.name.lower(),
        reason=state.reason,
        message=state.message,
    )


class BatchBoard:
    """An LRU cache of the batches that clients are waiting for."""

    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._watches: OrderedDict[str, BatchWatch] = OrderedDict()
        self._subscribed = False

    def _on_finished(self, command_ids: frozenset[str] | None) -> None:
        for watch in self._watches.values():
            watch.doubt(command_ids)

    async def gather(self, batch_id: str, *, wait_ms: int) -> None:
        """Wait for further results of a batch, if it is cached."""
        if (watch := self._watches.get(batch_id)) is not None:
            await watch.gather(wait_ms=wait_ms)

    async def watch(self, batch_id: str, *, size: int) -> BatchWatch:
        """Return the refreshed batch. Refuses an unknown batch."""
        if not self._subscribed:
            self._context.finished.on_finished(self._on_finished)
            self._subscribed = True
        watch = self._watches.get(batch_id) or BatchWatch(self._context, batch_id)
        # Register before reading, so that commands that finish during the read are marked as stale.
        self._watches[batch_id] = watch
        self._watches.move_to_end(batch_id)
        if len(self._watches) > WATCHES_MAX:
            self._watches.popitem(last=False)
        try:
            await watch.refresh(size=size)
        finally:
            # Drop a watch without commands, which would only push others out of the cache. During the read, another
            # request may have replaced it with a new watch, which must stay.
            if not watch.is_known and self._watches.get(batch_id) is watch:
                del self._watches[batch_id]
        if not watch.is_known:
            raise no_batch(batch_id)
        return watch


async def _login(request: Request) -> Login:
    return authenticated(request).login


@router.get("")
async def list_batches(
    context: Context,
    _: callers.Viewer,
    after: AfterId = None,
    limit: Annotated[int, Query(ge=1, le=BATCHES_MAX, description="Rows per page.")] = BATCHES_MAX,
    login: Annotated[Login, Depends(_login)] = Login.NONE,
    steps: Annotated[bool, Query(description="False: leave out the inner steps of machines' rollouts.")] = True,
) -> Page[BatchSummary]:
    """List runs with the number of their commands in each state, the newest first."""
    page = await commands.newest_batches(
        context.database, before=after or commands.NEWEST, page_size=limit, with_steps=steps
    )
    outlines = await run_groups.outlines(context.database, run_ids=[batch.batch_id for batch in page])
    return Page(
        items=[
            BatchSummary(
                batch_id=batch.batch_id,
                kind=batch.kind,
                created_by=batch.created_by,
                created_at=rfc3339(batch.created_at_ms),
                counts={state.name.lower(): count for state, count in batch.counts.items()},
                program=program_of(outline.kind, outline.payload, login=login),
                first_nodes=list(outline.first_nodes),
                purpose=batch.purpose,
            )
            for batch in page
            if (steps or not batch.is_step) and (outline := outlines.get(batch.batch_id))
        ],
        # `ends_page` says that older batches may follow. The cursor comes from `page`, whose last row may be hidden.
        next=page[-1].batch_id if page and page[-1].ends_page else None,
    )


@router.get("/{batch_id}")
async def get_batch(
    batch_id: BatchId,
    request: Request,
    context: Context,
    caller: callers.ScopedViewer,
    wait_ms: Annotated[int, Query(ge=0, le=WAIT_MS_MAX, description="Wait this long for a command to finish.")] = 0,
    since: Annotated[
        Annotated[Id, StringConstraints(max_length=CURSOR_CHARACTERS_MAX)] | None,
        Query(description="The previous response's `cursor`. Returns only commands that finished after it."),
    ] = None,
    size: Annotated[
        int, Query(ge=0, le=BATCH_NODES_MAX, description="The batch size, as far as the caller knows it.")
    ] = 0,
) -> Batch:
    """Return the status of a run. With `since`, wait until more commands have finished and return those."""
    board: BatchBoard = request.app.state.batches
    deadline_ms = context.world.clock.monotonic_ms() + wait_ms
    if since is not None:
        await board.gather(batch_id, wait_ms=wait_ms)
    while True:
        notified = context.finished.next_notification(channels.FINISHED)  # first, to notice one during the read
        watch = await board.watch(batch_id, size=size)
        update = await watch.paced_news(since)
        if update is not None:
            return update
        left_ms = deadline_ms - context.world.clock.monotonic_ms()
        if left_ms <= 0 or watch.all_ended:
            return watch.nothing_new()
        if not notified.is_set():
            await context.finished.wait(timeout_s=left_ms / 1000)


@router.get("/{batch_id}/output")
async def get_output(
    batch_id: BatchId,
    context: Context,
    caller: callers.ScopedViewer,
    command: Annotated[
        list[Annotated[Id, StringConstraints(pattern=_ID_AND_OFFSET, max_length=CURSOR_CHARACTERS_MAX)]],
        Query(max_length=FOLLOWED_MAX, description="COMMAND_ID:FROM_OFFSET; may be repeated."),
    ],
) -> BatchOutput:
    """Return the output of these commands from the given offsets. Continue from each `next_offset`."""
    ids_and_offsets = (item.rpartition(":") for item in command)
    offsets = {command_id: int(offset) for command_id, _, offset in ids_and_offsets}
    outputs = await commands.output_of_batch(context.database, batch_id=batch_id, from_offsets=offsets)
    for kind in {item.kind for item in outputs}:
        check_output_access(kind, caller)
    return BatchOutput(
        items=[
            CommandOutput(
                id=item.command_id,
                pieces=output_shapes(item.pieces, from_offset=offsets[item.command_id]),
                next_offset=next_offset(item.pieces, from_offset=offsets[item.command_id]),
                progress=progress_json(item.progress),
            )
            for item in outputs
        ]
    )
