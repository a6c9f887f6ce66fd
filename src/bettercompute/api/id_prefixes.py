"""Id prefixes in paths and queries: a unique prefix is accepted in place of a full id.

Ids start with their creation time, so the ids of one run share a prefix. A prefix is expanded before the route runs, so
routes and their responses always use the full id.
"""

from __future__ import annotations

import re
from typing import Annotated, Final

from fastapi import Depends, Query

from bettercompute.api import label_scopes
from bettercompute.api.auth import Principal, Role, require
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.fields import Id
from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import id_prefixes
from bettercompute.store.id_prefixes import IdKind

# The shortest prefix. Ids created within about a minute share their first 8 characters.
# If there are few commands, a shorter prefix could match one by accident.
CHARACTERS_MIN: Final = 8
CANDIDATES_MAX: Final = 10

_PREFIX = re.compile(rf"[0-9a-f][0-9a-f-]{{{CHARACTERS_MIN - 1},34}}", re.ASCII)
_TOO_SHORT = re.compile(rf"[0-9a-f-]{{1,{CHARACTERS_MIN - 1}}}", re.ASCII)
_FULL_ID = re.compile(r"[0-9a-f-]{36}", re.ASCII)

_Caller = Annotated[Principal, Depends(require(Role.VIEWER, scoped=True))]


async def _command(command_id: Id, context: Context, caller: _Caller) -> str:
    return await _expand(context, caller, "commands", command_id)


async def _batch(batch_id: Id, context: Context, caller: _Caller) -> str:
    return await _expand(context, caller, "batches", batch_id)


async def _filtered_batch(
    context: Context,
    caller: _Caller,
    batch_id: Annotated[Id | None, Query(description="Only commands of this batch.")] = None,
) -> str | None:
    return None if batch_id is None else await _expand(context, caller, "batches", batch_id)


async def _rollout(rollout_id: Id, context: Context, caller: _Caller) -> str:
    return await _expand(context, caller, "rollouts", rollout_id)


async def _token(token_id: Id, context: Context, caller: Annotated[Principal, Depends(require(Role.OPERATOR))]) -> str:
    return await _expand(context, caller, "tokens", token_id)


async def _tunnel(
    tunnel_id: Id, context: Context, caller: Annotated[Principal, Depends(require(Role.OPERATOR, scoped=True))]
) -> str:
    return await _expand(context, caller, "tunnels", tunnel_id)


CommandId = Annotated[str, Depends(_command)]
BatchId = Annotated[str, Depends(_batch)]
FilteredBatchId = Annotated[str | None, Depends(_filtered_batch)]
RolloutId = Annotated[str, Depends(_rollout)]
TokenId = Annotated[str, Depends(_token)]
TunnelId = Annotated[str, Depends(_tunnel)]


async def _expand(context: ApiContext, caller: Principal, id_kind: IdKind, text: str) -> str:
    """Return the only id that begins with `text`. If there is none, return `text`: the route then refuses it."""
    prefix = text.strip().lower()
    if _TOO_SHORT.fullmatch(prefix):
        raise refuse(
            Reason.NOT_FOUND,
            f"{prefix} is too short to find one of the {id_kind}: write at least {CHARACTERS_MIN} characters",
        )
    if _PREFIX.fullmatch(prefix) is None:
        return prefix if _FULL_ID.fullmatch(prefix) else text
    matches = await id_prefixes.find(context.database, id_kind, beginning=prefix, page_size=CANDIDATES_MAX + 1)
    visible = [
        (candidate, description)
        for candidate, description in matches.items()
        if await _may_see(context, caller, id_kind, candidate)
    ]
    if len(matches) <= 1 or (len(visible) == 1 and len(matches) <= CANDIDATES_MAX):
        return visible[0][0] if visible else text
    if not visible:
        return text
    # One id per line: an id that a terminal breaks over two lines cannot be copied.
    candidates = "\n".join(f"{candidate}  {description}" for candidate, description in visible[:CANDIDATES_MAX])
    more = "\nand more" if len(matches) > CANDIDATES_MAX else ""
    raise refuse(Reason.BAD_REQUEST, f"{prefix} matches several {id_kind}; use a longer prefix:\n{candidates}{more}")


async def _may_see(context: ApiContext, caller: Principal, id_kind: IdKind, full_id: str) -> bool:
    if caller.labels is None:
        return True
    try:
        if id_kind == "commands":
            await label_scopes.check_command(context.database, caller, full_id)
        elif id_kind == "batches":
            await label_scopes.check_batch(context.database, caller, full_id)
        elif id_kind == "rollouts":
            await label_scopes.check_rollout(context.database, caller, full_id)
        elif id_kind == "tunnels":
            await label_scopes.check_tunnel(context.database, caller, full_id)
    except Refused:
        return False
    return True
