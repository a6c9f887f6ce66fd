"""Resolve ids in paths and queries: expand a unique prefix, and refuse an id outside the caller's label scope.

Both happen before the route runs, so a route cannot forget the scope, and always has the full id. Ids start with their
creation time, so the ids of one run share a prefix.
"""

from __future__ import annotations

import re
from typing import Annotated, Final

from fastapi import Depends, Path, Query
from starlette.requests import HTTPConnection

from bettercompute.api import label_scopes
from bettercompute.api.auth import Principal, authenticated
from bettercompute.api.context import ApiContext, Context
from bettercompute.errors import Refused
from bettercompute.models.fields import Id, NodeId
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import id_prefixes
from bettercompute.store.id_prefixes import IdKind

# The shortest prefix. Ids created within about a minute share their first 8 characters.
# If there are few commands, a shorter prefix could match one by accident.
CHARACTERS_MIN: Final = 8
CANDIDATES_MAX: Final = 10

# The start of a UUID: from `CHARACTERS_MIN` to 35 of its 36 characters.
_PREFIX = re.compile(rf"[0-9a-f][0-9a-f-]{{{CHARACTERS_MIN - 1},34}}", re.ASCII)
_TOO_SHORT = re.compile(rf"[0-9a-f-]{{1,{CHARACTERS_MIN - 1}}}", re.ASCII)
_FULL_ID = re.compile(r"[0-9a-f-]{36}", re.ASCII)


async def _caller(request: HTTPConnection) -> Principal:
    return authenticated(request)


_Caller = Annotated[Principal, Depends(_caller)]
_IdOrPrefix = Annotated[
    Id, Path(description=f"The id, or its first {CHARACTERS_MIN} or more characters if they are unique.")
]


async def _node(
    node_id: Annotated[NodeId, Path(description="The node's id, in any case.")], context: Context, caller: _Caller
) -> str:
    await label_scopes.check_nodes(context.database, caller, [node_id])
    return node_id


async def _filtered_node(
    context: Context,
    caller: _Caller,
    node_id: Annotated[NodeId | None, Query(description="Only what belongs to this node.")] = None,
) -> str | None:
    return None if node_id is None else await _node(node_id, context, caller)


async def _command(command_id: _IdOrPrefix, context: Context, caller: _Caller) -> str:
    return await _resolve(context, caller, "commands", command_id)


async def _batch(batch_id: _IdOrPrefix, context: Context, caller: _Caller) -> str:
    return await _resolve(context, caller, "batches", batch_id)


async def _filtered_batch(
    context: Context,
    caller: _Caller,
    batch_id: Annotated[Id | None, Query(description="Only commands of this batch.")] = None,
) -> str | None:
    return None if batch_id is None else await _batch(batch_id, context, caller)


async def _rollout(rollout_id: _IdOrPrefix, context: Context, caller: _Caller) -> str:
    return await _resolve(context, caller, "rollouts", rollout_id)


async def _token(token_id: _IdOrPrefix, context: Context, caller: _Caller) -> str:
    return await _resolve(context, caller, "tokens", token_id)


async def _tunnel(tunnel_id: _IdOrPrefix, context: Context, caller: _Caller) -> str:
    return await _resolve(context, caller, "tunnels", tunnel_id)


ScopedNodeId = Annotated[str, Depends(_node)]
FilteredNodeId = Annotated[str | None, Depends(_filtered_node)]
CommandId = Annotated[str, Depends(_command)]
BatchId = Annotated[str, Depends(_batch)]
FilteredBatchId = Annotated[str | None, Depends(_filtered_batch)]
RolloutId = Annotated[str, Depends(_rollout)]
TokenId = Annotated[str, Depends(_token)]
TunnelId = Annotated[str, Depends(_tunnel)]

# The kind `tokens` (join tokens) needs no check: they belong to no node, and their routes refuse label-scoped callers.
_SCOPE_CHECKS: Final = {
    "commands": label_scopes.check_command,
    "batches": label_scopes.check_batch,
    "rollouts": label_scopes.check_rollout,
    "tunnels": label_scopes.check_tunnel,
}


async def _resolve(context: ApiContext, caller: Principal, id_kind: IdKind, text: str) -> str:
    full_id = await _expand(context, caller, id_kind, text)
    # `labels` is the caller's label scope. None: it is not limited to nodes with certain labels.
    if caller.labels is not None:
        await _SCOPE_CHECKS[id_kind](context.database, caller, full_id)
    return full_id


async def _expand(context: ApiContext, caller: Principal, id_kind: IdKind, text: str) -> str:
    """Return the only id that begins with `text`. If there is none, return `text`: the route then refuses it."""
    prefix = text.strip().lower()
    if _TOO_SHORT.fullmatch(prefix):
        raise refuse(
            Reason.NOT_FOUND,
            f"{prefix} is too short to find one of the {id_kind}: write at least {CHARACTERS_MIN} characters",
        )
    if _PREFIX.fullmatch(prefix) is None:  # a full id, or no id at all
        return prefix if _FULL_ID.fullmatch(prefix) else text
    matches = await id_prefixes.find(context.database, id_kind, beginning=prefix, page_size=CANDIDATES_MAX + 1)
    visible = [
        (candidate, description)
        for candidate, description in matches.items()
        if await _may_see(context, caller, id_kind, candidate)
    ]
    if not visible:
        return text
    # If the matches were cut off, the caller may see further ones that were not read.
    is_complete = len(matches) <= CANDIDATES_MAX
    if len(visible) == 1 and is_complete:
        [(full_id, _)] = visible
        return full_id
    # One id per line: an id that a terminal breaks over two lines cannot be copied.
    candidates = "\n".join(f"{candidate}  {description}" for candidate, description in visible[:CANDIDATES_MAX])
    more = "" if is_complete else "\nand more"
    raise refuse(Reason.BAD_REQUEST, f"{prefix} matches several {id_kind}; use a longer prefix:\n{candidates}{more}")


async def _may_see(context: ApiContext, caller: Principal, id_kind: IdKind, full_id: str) -> bool:
    if caller.labels is None:
        return True
    try:
        await _SCOPE_CHECKS[id_kind](context.database, caller, full_id)
    except Refused:
        return False
    return True
