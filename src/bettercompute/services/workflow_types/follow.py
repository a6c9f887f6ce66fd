"""The workflow `follow`: like `spec`, but its rollout also reaches the nodes that match its selector later.

`follow` is a separate workflow type so that a worker of an older release, which would end the rollout, ignores it.

Such a rollout is a *follower*. Nodes are `arriving` when the follower must add them, and `leaving` when it must drop
them. A newer follower *overrides* an older one on the nodes that they share.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from bettercompute.delivery.spec_parts import HOSTED_SECTIONS
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.protocol.powers import approved_values
from bettercompute.protocol.references import references_in
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.rollouts.following import requirements_of, selector_of
from bettercompute.services.context import ServiceContext
from bettercompute.services.followers import compare, supersede_older
from bettercompute.services.spec_decisions import allow_payload
from bettercompute.services.workflow_types.spec import SpecWork
from bettercompute.services.workflow_types.work import Plan, RolloutRequest
from bettercompute.store import followers, rollouts, superseding
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.nodes import SelectedNode
from bettercompute.store.rollouts import NewWorkflow, ReadyNode, RolloutInsert, StartedNode, StoredRollout

__all__ = ["FollowWork"]

_FIX: Final = "roll it out without --follow"


class FollowWork(SpecWork):
    """Sets the same parts in the spec of each node that matches, now or later."""

    async def plan(self, context: ServiceContext, transaction: Transaction, request: RolloutRequest) -> Plan:
        """Refuse values that must not reach a node automatically, just because it matches the selector later."""
        _check_targets(request)
        spec = request.spec
        if spec is None:
            raise refuse(Reason.BAD_REQUEST, "only a rollout of `sections` can follow: leave out `follow`")
        if hosted := [field.name for field, _ in spec.ListFields() if field.name in HOSTED_SECTIONS]:
            raise refuse(Reason.BAD_REQUEST, f"the section {hosted[0]} describes particular nodes: {_FIX}")
        if references_in(spec.host):
            raise refuse(
                Reason.BAD_REQUEST,
                f"this value names a secret, which anybody who can label or join a node could then obtain: {_FIX}",
            )
        await _check_needs_no_approval(transaction, spec)
        return await super().plan(context, transaction, request)

    async def choose(self, queries: Queries, request: RolloutRequest) -> list[SelectedNode]:
        """Return the nodes that match now, which may be none."""
        try:
            nodes = await super().choose(queries, request)
        except Refused as refused:
            if refused.reason != Reason.NOT_FOUND:
                raise
            return []
        # For a follower with no requirements and no nodes yet, every eligible node counts as arriving.
        eligible: set[str] = set()
        for page in rollouts.pages_of([node.node_id for node in nodes]):
            differences = await followers.differences(queries, (), rollout_id="", node_ids=page)
            eligible.update(differences.arriving)
        return [node for node in nodes if node.node_id in eligible]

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
        """Do nothing: `insert` supersedes older rollouts, because recording an override needs the new rollout's id."""

    async def insert(
        self,
        context: ServiceContext,
        transaction: Transaction,
        request: RolloutRequest,
        plan: Plan,
        *,
        rollout: RolloutInsert,
        workflows: Sequence[NewWorkflow],
    ) -> None:
        """Store the rollout with its selector, which includes the label scope of the caller's token."""
        # Rollouts of specs have no command kind.
        older = await superseding.lock(transaction, kind="")
        await supersede_older(context, transaction, rollout, older, node_ids=[node.node_id for node in plan.nodes])
        payload = {"selector": selector_of(request.targets.requirements)}
        await rollouts.insert(transaction, replace(rollout, payload=payload), workflows)

    async def start(
        self, context: ServiceContext, transaction: Transaction, rollout: StoredRollout, nodes: Sequence[ReadyNode]
    ) -> list[StartedNode]:
        """Publish the sections for those nodes that still match."""
        _, spec = await rollouts.payload_and_spec(transaction, rollout_id=rollout.rollout_id)
        await _check_needs_no_approval(transaction, messages.NodeSpec.FromString(spec))
        differences = await compare(transaction, rollout, [node.subject for node in nodes])
        if leaving := differences.leaving:
            await followers.remove(transaction, rollout_id=rollout.rollout_id, node_ids=leaving)
            # Give the nodes back to the older followers that this one had overridden.
            await followers.release(transaction, follower_id=rollout.rollout_id, node_ids=leaving)
        staying = [node for node in nodes if node.subject not in leaving]
        return await super().start(context, transaction, rollout, staying)


def _check_targets(request: RolloutRequest) -> None:
    if request.targets.node_ids is not None:
        raise refuse(Reason.BAD_REQUEST, "--follow needs --selector or --all: a list of nodes gains none later")
    if any(requirement.key == "state" for requirement in request.targets.requirements):
        raise refuse(
            Reason.BAD_REQUEST, "--follow cannot select by state: leave it out, and offline nodes wait for their turn"
        )
    if request.not_after_in_ms is not None:
        raise refuse(Reason.BAD_REQUEST, "--follow waits for offline nodes without a limit: leave out --not-after")
    # Together with the token's scope, the selector may be too long to be parsed again. If so, this call refuses it.
    requirements_of(selector_of(request.targets.requirements))


async def _check_needs_no_approval(queries: Queries, spec: messages.NodeSpec) -> None:
    """Refuse a spec with values that approvers must sign."""
    needs_approval = await allow_payload(queries, approved_values(spec.host)) is not None
    if needs_approval:
        raise refuse(Reason.CONFLICT, f"approvers must sign this value, and they sign for named nodes: {_FIX}")
