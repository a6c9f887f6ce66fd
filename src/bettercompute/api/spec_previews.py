"""`/v1/specs/preview`: what a spec rollout would change. See docs/rollouts.md."""

from __future__ import annotations

from typing import Annotated, Any

from fastapi import APIRouter, Depends
from pydantic import BaseModel, Field

from bettercompute.api import label_scopes
from bettercompute.api.auth import LabelScope, Principal, Role, require
from bettercompute.api.context import Context
from bettercompute.api.paging import SelectorText
from bettercompute.api.spec_json import read_parts, spec_json
from bettercompute.delivery import selectors
from bettercompute.models.fields import Body, JsonObject, NodeId
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services import spec_previews
from bettercompute.services.commands.targets import BATCH_NODES_MAX, Targets

__all__ = ["router"]

router = APIRouter(prefix="/v1/specs", tags=["rollouts"])


class SpecPreviewRequest(Body):
    """The sections and nodes of a spec rollout, as for `POST /v1/rollouts`."""

    sections: JsonObject
    nodes: Annotated[list[NodeId], Field(max_length=BATCH_NODES_MAX)] | None = None
    selector: SelectorText | None = None
    all: bool = False


class SpecPreviewGroup(BaseModel):
    """Nodes on which the affected sections are equal, with these sections before and after the change."""

    nodes: list[str]
    before: dict[str, Any]
    after: dict[str, Any]


class SpecPreviewAnswer(BaseModel):
    """What a spec rollout would change."""

    groups: list[SpecPreviewGroup]
    """At most 20."""
    other_nodes: list[str]
    """The nodes of further groups."""
    removed: dict[str, list[str]]
    """The settings that it would remove, such as `daemon.pinned_version`, each with all nodes that have it."""


@router.post("/preview")
async def preview_specs(
    request: SpecPreviewRequest,
    context: Context,
    caller: Annotated[Principal, Depends(require(Role.OPERATOR, LabelScope.FILTERED))],
) -> SpecPreviewAnswer:
    """Show what a rollout of these sections would change and remove. Nothing is set."""
    if (request.all, bool(request.nodes), request.selector is not None).count(True) != 1:
        raise refuse(
            Reason.BAD_REQUEST, "name the nodes in `nodes`, select them by `selector`, or set `all`; one of the three"
        )
    await label_scopes.check_nodes(context.database, caller, request.nodes or ())
    requirements = () if request.selector is None else selectors.parse(request.selector)
    targets = Targets(node_ids=request.nodes or None, requirements=(*label_scopes.requirements(caller), *requirements))
    found = await spec_previews.preview(context, parts=read_parts(request.sections), targets=targets)
    groups = [
        SpecPreviewGroup(nodes=group.node_ids, before=spec_json(group.before), after=spec_json(group.after))
        for group in found.groups
    ]
    return SpecPreviewAnswer(groups=groups, other_nodes=found.other_nodes, removed=found.removed)
