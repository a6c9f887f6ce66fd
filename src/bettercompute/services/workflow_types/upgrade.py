"""The workflow `upgrade`: install a release of bcd on each node."""

from __future__ import annotations

from collections.abc import Sequence

from bettercompute.protocol.kinds import KINDS
from bettercompute.protocol.versions import DOWNGRADE_KIND, UPGRADE_KIND
from bettercompute.services import upgrades
from bettercompute.services.commands.targets import choose
from bettercompute.services.context import ServiceContext
from bettercompute.services.upgrade_outcome import shortfall
from bettercompute.services.workflow_types.command import CommandWork
from bettercompute.services.workflow_types.work import Plan, RolloutRequest
from bettercompute.store import rollouts, superseding
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.rollouts import (
    ReadyNode,
    StartedNode,
    StoredRollout,
)

__all__ = ["UpgradeWork"]


class UpgradeWork(CommandWork):
    """Sends each node the release for its architecture."""

    async def lock_older(self, transaction: Transaction, request: RolloutRequest) -> list[StoredRollout]:
        """Lock the other upgrades."""
        return await superseding.lock(transaction, kind=UPGRADE_KIND)

    async def plan(self, context: ServiceContext, transaction: Transaction, request: RolloutRequest) -> Plan:
        """Find the nodes that run another version, and those for which it is a downgrade."""
        kind = KINDS[UPGRADE_KIND]
        nodes = await choose(transaction, kind, request.targets)
        node_ids = [node.node_id for node in nodes]
        unchanged = await rollouts.at_version(transaction, node_ids=node_ids, version=request.version)
        # It is empty unless this is a downgrade that approvers must sign.
        payloads_to_sign = await upgrades.plan(
            transaction, version=request.version, node_ids=sorted(set(node_ids) - unchanged)
        )
        return Plan(
            kind=DOWNGRADE_KIND if payloads_to_sign else kind.name,
            nodes=nodes,
            timeout_ms=request.timeout_ms or kind.timeout_ms,
            needs_approval=bool(payloads_to_sign),
            payloads=payloads_to_sign,
            unchanged=unchanged,
            unchanged_message=f"the node runs {request.version} already",
        )

    async def start(
        self, context: ServiceContext, transaction: Transaction, rollout: StoredRollout, nodes: Sequence[ReadyNode]
    ) -> list[StartedNode]:
        """Queue or release the upgrades."""
        return await upgrades.start(context, transaction, rollout, nodes)

    async def shortfall(self, queries: Queries, rollout: StoredRollout) -> tuple[str, str] | None:
        """Return the (reason, message) if nodes declined the version and no selected node runs it."""
        message = await shortfall(queries, rollout)
        return ("not-upgraded", message) if message else None
