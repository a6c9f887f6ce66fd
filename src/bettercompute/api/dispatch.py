"""`/v1/dispatch`: the kill switch, which stops the gateways from sending commands.

These requests may be repeated, so they need no idempotency key.
"""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Query
from pydantic import Field

from bettercompute.api import callers
from bettercompute.api.auth import Principal
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.schemas import rfc3339
from bettercompute.delivery.pauses import holding
from bettercompute.models.fields import Body, Text
from bettercompute.models.model import Model, Time
from bettercompute.models.nodes import LOCK_TTL_MAX_MS, Why
from bettercompute.services import dispatch_pauses as services
from bettercompute.services.commands.enqueue import kind_named
from bettercompute.store import dispatch_pauses

__all__ = ["router"]

router = APIRouter(prefix="/v1/dispatch", tags=["dispatch"])


class PauseDispatch(Body):
    """What to hold back, why, and for how long."""

    kind: Text | None = None
    """The kind of command to hold back. Null: all kinds."""
    reason: Why
    """An explanation. Everybody whose command waits sees it."""
    ttl_ms: Annotated[int, Field(ge=1, le=LOCK_TTL_MAX_MS)] | None = None
    """How long the pause lasts. Null: until it is resumed."""


class ResumeDispatch(Body):
    """Which pause to lift."""

    kind: Text | None = None
    """The kind whose pause to lift. Null: the pause of all kinds, while pauses of single kinds stay."""


class PauseShape(Model):
    """A pause that is in force."""

    kind: str | None
    """The kind of command that is held back. Null: all kinds."""
    paused_by: str
    """The name of the API token or user that paused."""
    reason: str
    """The explanation that was given."""
    paused_at: Time
    """When the pause began."""
    ends_at: Time | None
    """When it ends by itself. Null: it lasts until it is resumed."""
    text: str
    """The pause as a sentence."""


class DispatchShape(Model):
    """The pauses in force."""

    pauses: list[PauseShape]
    """At most one for each kind, and one for all kinds. Empty: commands are sent."""
    heedless_gateways: list[str]
    """Gateways of an earlier release, which send commands in spite of a pause. Empty for a token with a label scope."""


class ResumedDispatch(DispatchShape):
    """The pauses that remain."""

    lifted: bool
    """False: there was no such pause."""


@router.get("")
async def show_dispatch(
    context: Context,
    caller: callers.AnyViewer,
    kind: Annotated[Text | None, Query(description="Only the pauses that hold back this kind.")] = None,
) -> DispatchShape:
    """Return the pauses. A token with a label scope may read them too, because its commands wait like all others."""
    return await _shape(context, caller, kind=kind)


@router.post("/pause")
async def pause_dispatch(request: PauseDispatch, context: Context, caller: callers.Operator) -> DispatchShape:
    """Send no more commands, or none of one kind. Running commands go on, and cancels pass."""
    await services.pause(
        context, kind=request.kind, reason=request.reason, ttl_ms=request.ttl_ms, paused_by=caller.name
    )
    return await _shape(context, caller)


@router.post("/resume")
async def resume_dispatch(request: ResumeDispatch, context: Context, caller: callers.Operator) -> ResumedDispatch:
    """Lift one pause."""
    lifted = await services.resume(context, kind=request.kind, resumed_by=caller.name)
    return ResumedDispatch(**dict(await _shape(context, caller)), lifted=lifted)


async def _shape(context: ApiContext, caller: Principal, *, kind: str | None = None) -> DispatchShape:
    pauses = await dispatch_pauses.in_force(context.database)
    applicable_pauses = pauses if kind is None else holding(pauses, [kind_named(kind).name])
    return DispatchShape(
        pauses=[
            PauseShape(
                kind=pause.kind or None,
                paused_by=pause.paused_by,
                reason=pause.reason,
                paused_at=rfc3339(pause.paused_at_ms),
                ends_at=rfc3339(pause.ends_at_ms),
                text=pause.sentence_with_times,
            )
            for pause in applicable_pauses
        ],
        heedless_gateways=await dispatch_pauses.heedless_gateways(context.database) if caller.labels is None else [],
    )
