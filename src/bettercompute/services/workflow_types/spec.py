"""The workflow `spec`: publish sections for each node, and wait until it reports them as converged.

A node's *spec* is its desired state, divided into sections. A *part* is a whole section, or one field (a *unit*) of the
section `host`. A rollout is `held` if approvers must sign its values: each node then also gets a signed `spec.allow`
command. A node's `subject` is its node id. Despite its name, `rollout.sections` lists parts.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import accumulate
from typing import Final

from bettercompute.delivery.spec_parts import HOSTED_SECTIONS, section_of
from bettercompute.protocol import messages
from bettercompute.protocol.capabilities import SPEC_ALLOW
from bettercompute.protocol.powers import approved_values
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.rollouts.superseding import inner_parts, parts_left
from bettercompute.rollouts.workflows import (
    CONVERGE_MS,
    SPEC_UNCHANGED,
    WorkflowSnapshot,
    section_snapshot,
)
from bettercompute.services.commands.targets import choose_by_role
from bettercompute.services.context import ServiceContext
from bettercompute.services.secrets.rules import check_host_units, check_unit_rights
from bettercompute.services.spec_decisions import allow_payload, withdraw_overtaken
from bettercompute.services.specs import check_written_by_hand, set_specs_in, with_access_rules, with_sections
from bettercompute.services.superseding import supersede_parts
from bettercompute.services.workflow_types.work import ACTOR, Operator, Plan, RolloutRequest, Work, cancel_commands
from bettercompute.session.tunnels import TunnelReason
from bettercompute.store import approvers, rollouts, superseding
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.nodes import SelectedNode
from bettercompute.store.rollouts import (
    ReadyNode,
    RunningNode,
    StartedNode,
    StoredRollout,
)

__all__ = ["SPECS_PAGE_ROWS", "SPEC_ROLES", "SpecWork"]

SPECS_PAGE_ROWS: Final = 200
"""How many specs are read at a time. Each may be a megabyte, so a whole fleet's would not fit in memory."""
SPEC_ROLES: Final = frozenset({"node", "site", "storage"})
# Each spec is copied, hashed and signed several times, so a step publishes fewer of them if they are large.
_STEP_BYTES_MAX: Final = 4 << 20


class SpecWork(Work):
    """Sets the same parts in each node's spec."""

    async def lock_older(self, transaction: Transaction, request: RolloutRequest) -> list[StoredRollout]:
        """Lock the other rollouts of specs."""
        return await superseding.lock(transaction, kind="")  # they have no command kind

    async def plan(self, context: ServiceContext, transaction: Transaction, request: RolloutRequest) -> Plan:
        """Check the sections, and find the nodes that have applied them already."""
        spec = request.spec
        if spec is None or not spec.ListFields():
            raise refuse(Reason.BAD_REQUEST, "a spec rollout needs at least one section")
        check_written_by_hand(spec, (*HOSTED_SECTIONS, "site"))
        nodes = await self.choose(transaction, request)
        node_ids = [node.node_id for node in nodes]
        caller = Operator(name=request.asked_by, login=request.login)
        current_host = messages.HostSection()  # assumed to be empty, so that every unit is checked as new
        await check_host_units(context, transaction, spec.host, held=current_host, node_ids=node_ids, caller=caller)
        parts = request.parts or tuple(field.name for field, _ in spec.ListFields())
        unchanged = await _nodes_up_to_date(context, transaction, spec, parts=parts, node_ids=node_ids)
        allow = await allow_payload(transaction, approved_values(spec.host))
        return Plan(
            kind="",
            nodes=nodes,
            timeout_ms=CONVERGE_MS,
            needs_approval=allow is not None and len(unchanged) < len(nodes),
            unchanged=unchanged,
            unchanged_message=SPEC_UNCHANGED,
            allow=allow,
            parts=parts,
        )

    async def choose(self, queries: Queries, request: RolloutRequest) -> list[SelectedNode]:
        """Return the nodes that the rollout begins with."""
        return await choose_by_role(queries, request.targets, roles=set(SPEC_ROLES), work="a spec")

    async def supersede(
        self,
        context: ServiceContext,
        transaction: Transaction,
        request: RolloutRequest,
        plan: Plan,
        *,
        older: Sequence[StoredRollout],
        message: str,
    ) -> None:
        """Take these parts out of older rollouts, for the same nodes."""
        node_ids = [node.node_id for node in plan.nodes]
        await supersede_parts(
            context, transaction, older, node_ids=node_ids, parts=plan.parts, asked_by=request.asked_by, message=message
        )

    async def check_may_resume(self, queries: Queries, rollout: StoredRollout, operator: Operator) -> None:
        """Refuse an operator who may not set the units of `host` that the rollout sets."""
        _, spec = await rollouts.payload_and_spec(queries, rollout_id=rollout.rollout_id)
        current_host = messages.HostSection()  # as in `plan`
        check_unit_rights(messages.NodeSpec.FromString(spec).host, held=current_host, caller=operator)

    async def start(
        self, context: ServiceContext, transaction: Transaction, rollout: StoredRollout, nodes: Sequence[ReadyNode]
    ) -> list[StartedNode]:
        """Publish the spec sections. A node that already has them also counts as started, so its status is checked."""
        _, spec = await rollouts.payload_and_spec(transaction, rollout_id=rollout.rollout_id)
        nodes = _nodes_for_one_step(nodes, added_bytes=len(spec))
        edit = partial(_edit_spec, wanted=messages.NodeSpec.FromString(spec), parts=rollout.sections)
        results = await set_specs_in(
            context,
            transaction,
            {node.subject: partial(edit, superseded=node.superseded_parts) for node in nodes},
            issued_by=rollout.created_by,
            why=rollout.why or f"rollout {rollout.rollout_id}",
        )
        if new_specs := {node_id: result.spec for node_id, result in results.items() if "host" in result.changed}:
            # Withdraw pending approvals of values that these new specs have replaced.
            await withdraw_overtaken(context, transaction, new_specs, asked_by=rollout.created_by)
        if rollout.held:
            await _send_approvals(context, transaction, rollout, nodes)
        started: list[StartedNode] = []
        for node in nodes:
            result = results[node.subject]
            data = {"generation": result.generation, "unchanged": not result.changed}
            started.append(StartedNode(workflow_id=node.workflow_id, data=data))
        return started

    def snapshot(self, rollout: StoredRollout, node: RunningNode) -> WorkflowSnapshot:
        """Add what the node has reported about the sections."""
        report = messages.StatusReport.FromString(node.report or b"")
        # Ignore the parts that a newer spec has superseded on this node, unless it has superseded them all.
        parts = parts_left(rollout.sections, node.superseded_parts) or rollout.sections
        section = section_snapshot(report, parts, generation=int(node.data.get("generation", 0)))
        section = replace(section, unchanged=bool(node.data.get("unchanged")))
        if rollout.held and section.reason == TunnelReason.APPROVAL_REQUIRED:
            section = replace(section, failed=False)  # the spec has arrived before its approval
        return replace(super().snapshot(rollout, node), section=section)


def _nodes_for_one_step(nodes: Sequence[ReadyNode], *, added_bytes: int) -> Sequence[ReadyNode]:
    """Return the first nodes whose new specs together fit into `_STEP_BYTES_MAX`, but at least one."""
    running_totals = list(accumulate(node.spec_bytes + added_bytes for node in nodes))
    return nodes[: max(1, bisect(running_totals, _STEP_BYTES_MAX))]


async def _nodes_up_to_date(
    context: ServiceContext, queries: Queries, spec: messages.NodeSpec, *, parts: Sequence[str], node_ids: Sequence[str]
) -> frozenset[str]:
    """Return the nodes whose spec already contains these parts of `spec`, and that have reported them as converged."""
    wanted = await with_access_rules(queries, spec, signing=context.signing, issuer=context.trust_domain)
    sections = [section_of(part) for part in parts]
    applied = set()
    for start in range(0, len(node_ids), SPECS_PAGE_ROWS):
        page = node_ids[start : start + SPECS_PAGE_ROWS]
        for node in await rollouts.reported_specs(queries, node_ids=page, sections=sections):
            current = messages.DesiredStateBody.FromString(node.body).full
            status = section_snapshot(
                messages.StatusReport.FromString(node.report), parts, generation=node.since_generation
            )
            # The node has the parts already if copying them from `wanted` would change nothing.
            if status.converged and current == with_sections(current, dict.fromkeys(parts, wanted)):
                applied.add(node.node_id)
    return frozenset(applied)


async def _send_approvals(
    context: ServiceContext, transaction: Transaction, rollout: StoredRollout, nodes: Sequence[ReadyNode]
) -> None:
    """Release each node's `spec.allow` at its turn, so that nobody can apply the approved value any sooner."""
    capable_by_command = {
        node.command_id: SPEC_ALLOW in node.capabilities for node in nodes if node.command_id is not None
    }
    needed = [command_id for command_id, capable in capable_by_command.items() if capable]
    await approvers.release_step(transaction, batch_id=rollout.rollout_id, command_ids=needed)
    await cancel_commands(
        context,
        transaction,
        sorted(capable_by_command.keys() - needed),
        asked_by=ACTOR,
        why="this bcd does not need it",
    )


def _edit_spec(
    current: messages.NodeSpec, *, wanted: messages.NodeSpec, parts: Sequence[str], superseded: Sequence[str]
) -> messages.NodeSpec:
    """Return a node's spec with the rollout's parts, except those that newer decisions have set."""
    remaining = parts_left(parts, superseded)
    # Map each part to the spec that it is copied from. A superseded unit inside a remaining section keeps its value.
    source_by_part = dict.fromkeys(remaining, wanted) | dict.fromkeys(inner_parts(remaining, superseded), current)
    return with_sections(current, source_by_part)
