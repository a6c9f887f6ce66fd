"""`/v1/nodes/{node_id}/spec`: the desired state of a node, the node's progress, and earlier generations.

PUT sets the whole spec, PATCH the named sections. A repeated request makes no new generation. `expected_generation`
keeps two people from undoing each other's work. See docs/fleet/desired-state.md.

A *generation* is a numbered version of the spec, and a *section* is one of the spec's top-level fields. *Hosted*
sections are written by the control plane itself: `devices` and `instances` on a host of VMs, and `site` on a node that
serves network boots. A *unit* is a piece of a section that can be set alone, such as `host.telemetry`, and a *part* is
a section or a unit.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Final

from fastapi import APIRouter, Query
from pydantic import Field

from bettercompute.api import callers
from bettercompute.api.auth import Principal
from bettercompute.api.context import ApiContext, Context
from bettercompute.api.id_prefixes import ScopedNodeId
from bettercompute.api.paging import PAGE_ROWS, Limit, next_cursor
from bettercompute.api.schemas import rfc3339
from bettercompute.api.spec_json import read_parts, read_spec, spec_json
from bettercompute.delivery.desired_state import GENERATION_MAX, overtaken_by
from bettercompute.delivery.spec_generations import SECTIONS
from bettercompute.delivery.spec_parts import HOSTED_SECTIONS
from bettercompute.models.fields import Body, Text
from bettercompute.models.messages import GivenSpec, Spec
from bettercompute.models.model import Model, OneOf, Time
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.secrets.rules import check_unit_rights
from bettercompute.services.spec_decisions import decide
from bettercompute.services.specs import with_sections
from bettercompute.services.unknown_node import no_node
from bettercompute.store import specs
from bettercompute.store.specs import Generation, NewestSpec

Number = Annotated[int, Field(ge=0, le=GENERATION_MAX)]
_CONVERGENCES: Final = {
    number: name.removeprefix("SECTION_CONVERGENCE_").lower() for name, number in messages.SectionConvergence.items()
}

router = APIRouter(prefix="/v1/nodes/{node_id}/spec", tags=["spec"])


class SectionStateShape(Model):
    """The status of one section on the node, as of `generation`."""

    section: str
    """Its key in the spec. Empty: the daemon is too old to know it."""
    field_number: int
    """Its field number in the message `NodeSpec`, which identifies it even without a name."""
    convergence: Annotated[str, OneOf(_CONVERGENCES.values())]
    """Whether the node is as the section says. `unsupported`: its daemon does not know the section."""
    reason: str
    """Why it has not converged, as a code for programs. It may be empty."""
    message: str
    """Why it has not converged, as a sentence for people. It may be empty."""
    generation: int
    """The generation of the spec that this status is about."""


class SpecShape(Model):
    """A spec generation. The newest one includes the status that the node reports."""

    node_id: str
    """The node that the spec is for."""
    generation: int
    """Grows with each change. 0: this node has never had a spec."""
    spec: Spec
    """The desired state, by section."""
    spec_sha256: str
    """The digest of the serialized spec, in hex."""
    signed: bool
    """Whether the control plane has signed this generation."""
    issued_at: Time | None
    """When this generation was made. Null: the node has never had a spec."""
    issued_by: str
    """The name of the API token, user or controller that made this generation."""
    why: str
    """The explanation given for this generation. It may be empty."""
    newest_generation: int
    """The generation that the node should have now."""
    observed_generation: int
    """The newest generation that the node has read."""
    applied_generation: int
    """The newest generation that the node has applied in full."""
    state: Annotated[str, OneOf(("none", "pending", "converging", "parked", "applied", "replaced"))]
    """`none`, `pending` (not read yet), `converging`, `parked` (it cannot be applied), `applied`, or `replaced`."""
    sections: list[SectionStateShape]
    """What the node reports about each section. Empty for a replaced generation."""
    reported_at: Time | None
    """When the node last reported. Null: never, or the generation is replaced."""
    set_generation: int = 0
    """The newest generation that somebody has set, which `state` is about. Later ones only carry instances."""
    hosted_sections: list[str] = Field(default_factory=list)
    """The sections that the control plane writes for this node. A request must leave them out, or as they are."""


class GenerationShape(Model):
    """A generation as history lists it."""

    generation: int
    """Pass it to `/v1/nodes/ID/spec` to read the spec as it was."""
    changed: list[str]
    """The sections that differ from the generation before."""
    issued_at: Time | None
    """When it was made."""
    issued_by: str
    """The name of the API token, user or controller that made it."""
    why: str
    """The explanation given for it. It may be empty."""
    spec_sha256: str
    """The digest of the serialized spec, in hex."""
    signed: bool
    """Whether the control plane has signed it."""
    patch_base_generation: int | None
    """A node that has that generation gets only the difference. Null: every node gets it whole."""
    body_bytes: int
    """The size of the serialized generation."""


class History(Model):
    """Generations, newest first. `next` is the cursor for older ones, or None if none are kept."""

    items: list[GenerationShape]
    """The generations of this page, newest first."""
    next: int | None
    """Pass it as `before` for older generations. Null: no more are kept."""


class SetRequest(Body):
    """All of a node's spec."""

    spec: GivenSpec
    """The desired state, by section. Sections that are left out are removed, except `access` and hosted ones."""
    expected_generation: Number | None = None
    """Refuse if somebody has set the spec since this generation. 0: refuse if it was ever set."""
    why: Text = ""
    """An explanation, for the history and the audit log."""
    dry_run: bool = False
    """Validate and report what would change, without publishing."""


class ChangeRequest(Body):
    """Some sections of a node's spec; null removes a section, and the others stay as they are."""

    sections: GivenSpec
    """The sections to replace, or parts of one such as `host.telemetry`, by name. Null removes one."""
    expected_generation: Number | None = None
    """Refuse if somebody has set the spec since this generation. 0: refuse if it was ever set."""
    why: Text = ""
    """An explanation, for the history and the audit log."""
    dry_run: bool = False
    """Validate and report what would change, without publishing."""


class SetAnswer(Model):
    """The result of the request. If no section changed, no generation was created."""

    node_id: str
    """The node that the spec is for."""
    generation: int
    """The newest generation after this request."""
    before_generation: int
    """The newest generation before this request."""
    changed: list[str]
    """The sections that differ from before."""
    dry_run: bool
    """Nothing was published: the answer says what would be."""
    spec: Spec
    """The whole spec with the change."""
    approval_batch_id: str | None = None
    """The batch that approvers must sign before the node applies the new values. Null: none."""


@router.get("")
async def get_spec(
    node_id: ScopedNodeId,
    context: Context,
    caller: callers.ScopedViewer,
    generation: Annotated[int | None, Query(ge=1, le=GENERATION_MAX, description="Left out: the newest one.")] = None,
) -> SpecShape:
    """Return a node's current spec, or an older generation that is still kept."""
    newest = await _newest(context, node_id)
    if generation is None or generation == newest.generations.generation:
        return _shape(newest, hosted_sections=await _hosted_sections(context, newest))
    found = await specs.generation(context.database, node_id=node_id, number=generation)
    if found is None:
        raise refuse(
            Reason.NOT_FOUND,
            f"generation {generation} of node {node_id} is not kept, its newest is {newest.generations.generation}: "
            f"`specs history {node_id}` lists the available ones",
        )
    return _replaced_shape(newest, *found)


@router.get("/history")
async def history(
    node_id: ScopedNodeId,
    context: Context,
    caller: callers.ScopedViewer,
    before: Annotated[int, Query(ge=1, le=GENERATION_MAX, description="The previous page's `next`.")] = GENERATION_MAX,
    limit: Limit = PAGE_ROWS,
) -> History:
    """List the generations that are kept, newest first."""
    await _newest(context, node_id)  # refuses an unknown node
    page = await specs.history(context.database, node_id=node_id, before=before, page_size=limit)
    return History(
        items=[
            GenerationShape(
                generation=item.generation,
                changed=list(item.changed),
                issued_at=rfc3339(item.issued_at_ms),
                issued_by=item.issued_by,
                why=item.why,
                spec_sha256=item.spec_sha256.hex(),
                signed=item.signed,
                patch_base_generation=item.patch_base_generation,
                body_bytes=item.body_bytes,
            )
            for item in page
        ],
        next=next_cursor(page, limit, lambda last: last.generation),
    )


@router.put("")
async def set_spec(
    node_id: ScopedNodeId,
    request: SetRequest,
    context: Context,
    caller: callers.ScopedOperator,
) -> SetAnswer:
    """Set the whole spec of a node. The section `access` stays as it is unless it is named; null removes it."""
    spec = read_spec(request.spec)
    hosted_sections = await _hosted_sections(context, await _newest(context, node_id))
    # An unrelated change, such as setting huge pages, must not lift a node's access restrictions, drop its VMs or
    # stop the network boots that it serves. So these sections are preserved unless the request names them.
    preserved_sections = {"access", "site", *hosted_sections} - request.spec.keys()

    def edit(current: messages.NodeSpec) -> messages.NodeSpec:
        # `with_sections` copies each named section from the whole spec that its name maps to.
        sources = {field.name: current for field, _ in current.ListFields() if field.name in preserved_sections}
        return with_sections(spec, sources)

    parts = [name for name in SECTIONS if name not in preserved_sections]
    return await _edit_spec(context, node_id, request, edit=edit, parts=parts, caller=caller)


@router.patch("")
async def change_spec(
    node_id: ScopedNodeId,
    request: ChangeRequest,
    context: Context,
    caller: callers.ScopedOperator,
) -> SetAnswer:
    """Set the named sections of a node's spec, or units such as `host.telemetry`. The others stay as they are."""
    parts = read_parts(request.sections)
    return await _edit_spec(
        context, node_id, request, edit=lambda current: with_sections(current, parts), parts=list(parts), caller=caller
    )


async def _edit_spec(
    context: ApiContext,
    node_id: str,
    request: SetRequest | ChangeRequest,
    *,
    edit: Callable[[messages.NodeSpec], messages.NodeSpec],
    parts: list[str],
    caller: Principal,
) -> SetAnswer:
    """Publish what `edit` makes of the current spec. `parts` names the sections and units that the request sets."""
    newest = await specs.newest(context.database, node_id=node_id)
    if newest is not None:
        current = messages.DesiredStateBody.FromString(newest.body).full
        # Changing settings of the `host` section that refer to secrets needs extra rights.
        check_unit_rights(edit(current).host, held=current.host, caller=caller, backup_store=context.backup_store)
    # `decide` publishes the edited spec as a new generation, and reports whether approvers must sign the change.
    decision = await decide(
        context,
        node_id=node_id,
        edit=edit,
        issued_by=caller.name,
        why=request.why,
        expected_generation=request.expected_generation,
        dry_run=request.dry_run,
        parts=parts,
    )
    result = decision.result
    return SetAnswer(
        node_id=node_id,
        generation=result.generation,
        before_generation=result.before_generation,
        changed=list(result.changed),
        dry_run=request.dry_run,
        spec=spec_json(result.spec),
        approval_batch_id=decision.approval_batch_id,
    )


async def _newest(context: ApiContext, node_id: str) -> NewestSpec:
    found = await specs.newest(context.database, node_id=node_id)
    if found is None:
        raise await no_node(context.database, [node_id])
    return found


async def _hosted_sections(context: ApiContext, newest: NewestSpec) -> list[str]:
    is_host = bool(await specs.hosts(context.database, node_ids=[newest.node_id]))  # enabled, or still has instances
    hosted = list(HOSTED_SECTIONS) if is_host else []
    has_site_section = messages.DesiredStateBody.FromString(newest.body).full.HasField("site")
    return [*hosted, "site"] if has_site_section else hosted


def _shape(newest: NewestSpec, *, hosted_sections: list[str]) -> SpecShape:
    generations = newest.generations
    report = messages.StatusReport.FromString(newest.report)
    return SpecShape(
        node_id=newest.node_id,
        generation=generations.generation,
        spec=spec_json(messages.DesiredStateBody.FromString(newest.body).full),
        spec_sha256=newest.spec_sha256.hex(),
        signed=newest.signed,
        issued_at=rfc3339(newest.issued_at_ms),
        issued_by=newest.issued_by,
        why=newest.why,
        newest_generation=generations.generation,
        observed_generation=generations.observed_generation,
        applied_generation=generations.applied_generation,
        state=_state(newest, report),
        sections=[_section_shape(state) for state in report.sections],
        reported_at=rfc3339(newest.reported_at_ms),
        set_generation=newest.set_generation,
        hosted_sections=hosted_sections,
    )


def _state(newest: NewestSpec, report: messages.StatusReport) -> str:
    generations = newest.generations
    if generations.generation == 0:
        return "none"
    # The state refers to the last generation that a caller has set. Later ones only carry the control plane's changes
    # to instances.
    target_generation = newest.set_generation or generations.generation
    # After a restore, a node may have a higher generation than the database. The spec is then republished above it.
    is_node_ahead = overtaken_by(generations) is not None
    if generations.observed_generation < target_generation or is_node_ahead:
        return "pending"
    if generations.applied_generation >= target_generation:
        return "applied"
    sections = [state for state in report.sections if state.generation >= target_generation]
    stuck = {messages.SECTION_CONVERGENCE_FAILED, messages.SECTION_CONVERGENCE_UNSUPPORTED}
    return "parked" if any(state.convergence in stuck for state in sections) else "converging"


def _section_shape(state: messages.SectionState) -> SectionStateShape:
    return SectionStateShape(
        section=state.section,
        field_number=state.field_number,
        convergence=_CONVERGENCES.get(state.convergence, str(int(state.convergence))),
        reason=state.reason,
        message=state.message,
        generation=state.generation,
    )


def _replaced_shape(newest: NewestSpec, item: Generation, body: bytes) -> SpecShape:
    return SpecShape(
        node_id=newest.node_id,
        generation=item.generation,
        spec=spec_json(messages.DesiredStateBody.FromString(body).full),
        spec_sha256=item.spec_sha256.hex(),
        signed=item.signed,
        issued_at=rfc3339(item.issued_at_ms),
        issued_by=item.issued_by,
        why=item.why,
        newest_generation=newest.generations.generation,
        observed_generation=newest.generations.observed_generation,
        applied_generation=newest.generations.applied_generation,
        state="replaced",
        sections=[],
        reported_at=None,
        set_generation=newest.set_generation,
    )
