"""`/v1/batches/ID/groups` and `/nodes`: all nodes of a run or a rollout, counted by reason and by output.

A run, also called a batch, is one command sent to many nodes. Its outline is its kind, its payload and its first nodes.
Nodes are grouped by output by comparing the digests of their results.
"""

from __future__ import annotations

import asyncio
import hashlib
import heapq
from collections import Counter, OrderedDict
from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate
from typing import Annotated, Final, NamedTuple
from weakref import WeakValueDictionary

from fastapi import APIRouter, Query, Request

from bettercompute.api import callers
from bettercompute.api.auth import Principal
from bettercompute.api.context import Context
from bettercompute.api.id_prefixes import BatchId
from bettercompute.api.paging import Limit
from bettercompute.api.programs import program_of
from bettercompute.api.rollouts import snapshot_of
from bettercompute.delivery.commands import CommandState
from bettercompute.models.fields import Id, LowerText
from bettercompute.models.model import Model, OneOf
from bettercompute.models.rollouts import WorkflowState
from bettercompute.protocol.kinds import KINDS
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.rollouts.waiting import NodeWaitsFor, why_waits
from bettercompute.rollouts.workflows import INSTALLS_RELEASE
from bettercompute.services import rollouts, scripts
from bettercompute.services.commands.unknown import no_batch
from bettercompute.store import run_groups
from bettercompute.store.database import Database, Queries
from bettercompute.store.run_groups import Outline, Result
from bettercompute.text.quoting import shown

__all__ = ["ResultDigests", "router"]

LISTED_NODES_MAX: Final = 20
# The most distinct messages shown for each state. Further messages are grouped by their reason alone.
MESSAGES_MAX: Final = 10
# A result never changes, so its digest is cached. One request hashes at most this many bytes of new results.
HASHED_BYTES_MAX: Final = 64 << 20
CACHED_RUNS_MAX: Final = 8
# The most cached digests, not counting those of the run that is being read. This many take about 40 MB.
CACHED_DIGESTS_MAX: Final = 200_000

_BY_URGENCY: Final = ("failed", "running", "waiting", "cancelled", "skipped", "succeeded")
# The group's state for the states of a command that have another name there.
_STATE_BY_COMMAND_STATE: Final = {
    "pending": "waiting",
    "dispatched": "running",
    "acked": "running",
    "expired": "failed",
}

# (state, reason, message). Its `repr` is hashed into the name of its group.
_Cause = tuple[str, str, str]

router = APIRouter(prefix="/v1/batches", tags=["commands"])


class NodeGroup(Model):
    """Nodes of a run that have something in common."""

    group: str
    """Pass it to `/v1/batches/ID/nodes` for all of them."""
    state: WorkflowState
    """The state that these nodes share. A command in flight counts as `running`, an expired one as `failed`."""
    count: int
    """How many nodes are in the group."""
    first_nodes: list[str]
    """The first 20 of their ids."""


class ReasonGroup(NodeGroup):
    """Nodes that are in one state for the same reason."""

    reason: str
    """The cause, as a code for programs. It may be empty."""
    message: str
    """The cause, as a sentence for people. Rare ones are merged as `other messages`."""


class OutputGroup(NodeGroup):
    """Nodes whose script ended with the same exit code and the same output."""

    command_id: str
    """A command that has this result."""


class RunGroups(Model):
    """A whole run. Failures come first, and then the larger groups."""

    program: str
    """The first line of its script, if the caller may see it."""
    first_nodes: list[str]
    """Up to 50 of its nodes."""
    reasons: list[ReasonGroup]
    """Its nodes, grouped by state and cause."""
    outputs: list[OutputGroup]
    """Its nodes, grouped by what they wrote. Empty unless it is a script that the caller may see."""
    more_outputs: int
    """How many groups of outputs are past `limit`."""
    not_compared: int
    """How many results are in no group yet, because they are large. Each request compares more."""


class RunNodes(Model):
    """Nodes of a run, in the order of their ids."""

    nodes: list[str]
    """The ids of all that match."""


class _Group(NamedTuple):
    state: str
    node_ids: list[str]
    name: str
    reason: str = ""
    message: str = ""
    command_id: str = ""


class ResultDigests:
    """An LRU cache of the digests of the results of runs."""

    def __init__(self) -> None:
        self._by_run: OrderedDict[str, dict[str, bytes]] = OrderedDict()
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def lock(self, batch_id: str) -> asyncio.Lock:
        """Return the lock for reading a run's results. Readers take turns, as each loads a row per node."""
        return self._locks.setdefault(batch_id, asyncio.Lock())

    async def read(self, queries: Queries, batch_id: str, results: Sequence[Result]) -> dict[str, bytes]:
        """Return the digests by command id. Results beyond `HASHED_BYTES_MAX` of new bytes wait for a later call."""
        known = self._by_run.setdefault(batch_id, {})
        self._by_run.move_to_end(batch_id)
        # Evict the least recently read runs. This run's digests do not count, so it is never evicted itself.
        while (
            len(self._by_run) > CACHED_RUNS_MAX
            or sum(map(len, self._by_run.values())) - len(known) > CACHED_DIGESTS_MAX
        ):
            self._by_run.popitem(last=False)
        new = [result for result in results if result.command_id not in known]
        with_running_bytes = zip(new, accumulate(result.result_bytes for result in new), strict=True)
        to_hash = [result.command_id for result, bytes_so_far in with_running_bytes if bytes_so_far <= HASHED_BYTES_MAX]
        if to_hash:
            known |= await run_groups.result_digests(queries, command_ids=to_hash)
        return known


@router.get("/{batch_id}/groups")
async def get_groups(
    batch_id: BatchId,
    request: Request,
    context: Context,
    caller: callers.ScopedViewer,
    limit: Limit = 20,
) -> RunGroups:
    """Count all nodes of a run or a rollout by reason and by output. `limit` is for the groups of outputs."""
    outline = await _outline(context.database, batch_id)
    outputs, not_compared = await _by_output(context.database, request.app.state.digests, batch_id, outline, caller)
    return RunGroups(
        program=program_of(outline.kind, outline.payload, login=caller.login),
        first_nodes=list(outline.first_nodes),
        reasons=[
            ReasonGroup(**_group_shape(group).model_dump(), reason=group.reason, message=group.message)
            for group in await _by_reason(context.database, batch_id, outline)
        ],
        outputs=[
            OutputGroup(**_group_shape(group).model_dump(), command_id=group.command_id) for group in outputs[:limit]
        ],
        more_outputs=len(outputs[limit:]),
        not_compared=not_compared,
    )


@router.get("/{batch_id}/nodes")
async def list_run_nodes(
    batch_id: BatchId,
    request: Request,
    context: Context,
    caller: callers.ScopedViewer,
    state: Annotated[
        Annotated[LowerText, OneOf(_BY_URGENCY)] | None, Query(description="Only nodes in this state, such as failed.")
    ] = None,
    group: Annotated[Id | None, Query(description="Only the nodes that are now in this group.")] = None,
) -> RunNodes:
    """Return the ids of the nodes of a run or a rollout."""
    if state is not None and state not in _BY_URGENCY:
        raise refuse(Reason.BAD_REQUEST, f"state {shown(state)}: one of {', '.join(_BY_URGENCY)}")
    outline = await _outline(context.database, batch_id)
    if group is not None and group.startswith("output-"):
        groups, _ = await _by_output(context.database, request.app.state.digests, batch_id, outline, caller)
    else:
        groups = await _by_reason(context.database, batch_id, outline)
    chosen = [candidate for candidate in groups if state in {None, candidate.state} and group in {None, candidate.name}]
    return RunNodes(nodes=sorted({node_id for candidate in chosen for node_id in candidate.node_ids}))


async def _outline(queries: Queries, batch_id: str) -> Outline:
    outline = (await run_groups.outlines(queries, run_ids=[batch_id])).get(batch_id)
    if outline is None:
        raise no_batch(batch_id)
    return outline


async def _by_reason(queries: Queries, batch_id: str, outline: Outline) -> list[_Group]:
    found = await _node_ids_by_cause(queries, batch_id, outline)
    groups = []
    for cause, node_ids in _merge_rare_messages(found).items():
        state, reason, message = cause
        name = f"reason-{hashlib.sha256(repr(cause).encode()).hexdigest()[:16]}"
        groups.append(_Group(state, node_ids, name, reason, message))
    return _most_urgent_first(groups)


async def _node_ids_by_cause(queries: Queries, batch_id: str, outline: Outline) -> dict[_Cause, list[str]]:
    found: dict[_Cause, list[str]] = {}
    if outline.is_rollout:
        rollout = await rollouts.find(queries, batch_id)
        for row in await run_groups.of_rollout(queries, rollout_id=batch_id):
            reason, message = row.reason, row.message
            # Only a waiting node has a snapshot: the facts from which `why_waits` derives its reason.
            if node := row.snapshot:
                # An outdated daemon gets no command but an upgrade, so it waits unless this rollout is one.
                too_old = node.upgrade_only and rollout.type not in INSTALLS_RELEASE
                reason, message = why_waits(snapshot_of(rollout), replace(node, upgrade_only=too_old))
                if reason == NodeWaitsFor.AWAY:
                    # The usual message says how long the node has been offline, which would split the group.
                    message = "its turn comes when it connects"
            found.setdefault((row.state, reason, message), []).extend(row.node_ids)
    else:
        for row in await run_groups.of_batch(queries, batch_id=batch_id):
            key = (_STATE_BY_COMMAND_STATE.get(row.state, row.state), row.reason, row.message)
            found.setdefault(key, []).extend(row.node_ids)
    return found


def _merge_rare_messages(found: dict[_Cause, list[str]]) -> dict[_Cause, list[str]]:
    """In each state, let the `MESSAGES_MAX` largest groups keep their messages, and merge the rest by reason."""
    merged: dict[_Cause, list[str]] = {}
    groups_in_state: Counter[str] = Counter()
    for cause in sorted(found, key=lambda cause: (cause[0], -len(found[cause]), cause)):  # by state, the largest first
        state, reason, _ = cause
        groups_in_state[state] += 1
        shown_cause = cause if groups_in_state[state] <= MESSAGES_MAX else (state, reason, "other messages")
        merged.setdefault(shown_cause, []).extend(found[cause])
    return merged


async def _by_output(
    database: Database, cache: ResultDigests, batch_id: str, outline: Outline, caller: Principal
) -> tuple[list[_Group], int]:
    """Return the nodes grouped by output, and the number of results that have not been hashed yet."""
    # `caller.login` is the caller's level of access to nodes, which decides whether it may see a script's output.
    if not scripts.is_script(KINDS.get(outline.kind)) or not scripts.is_shown(outline.kind, login=caller.login):
        return [], 0
    async with cache.lock(batch_id):
        results = await run_groups.results(database, batch_id=batch_id)
        digests = await cache.read(database, batch_id, results)
    # By (command state, digest of the result).
    groups: dict[tuple[int, bytes], _Group] = {}
    for result in results:
        if (digest := digests.get(result.command_id)) is None:
            continue
        key = (result.state, digest)
        if key not in groups:
            state = CommandState(result.state).name.lower()
            name = f"output-{result.state}-{digest[:8].hex()}"
            groups[key] = _Group(_STATE_BY_COMMAND_STATE.get(state, state), [], name, command_id=result.command_id)
        groups[key].node_ids.append(result.node_id)
    not_hashed = len(results) - sum(len(group.node_ids) for group in groups.values())
    return _most_urgent_first(list(groups.values())), not_hashed


def _most_urgent_first(groups: list[_Group]) -> list[_Group]:
    return sorted(groups, key=lambda group: (_BY_URGENCY.index(group.state), -len(group.node_ids)))


def _group_shape(group: _Group) -> NodeGroup:
    return NodeGroup(
        group=group.name,
        state=group.state,
        count=len(group.node_ids),
        first_nodes=heapq.nsmallest(LISTED_NODES_MAX, group.node_ids),
    )
