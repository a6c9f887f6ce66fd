"""Choose the nodes of a run: named nodes, nodes that match a selector, or all nodes that can run the kind."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from bettercompute.delivery.limits import BATCH_NODES_MAX, describe_too_many
from bettercompute.delivery.selectors import Requirement
from bettercompute.pki.identity import ROLE_RAMDISK, role_of
from bettercompute.protocol.kinds import KINDS, CommandKind
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.scripts import is_script
from bettercompute.services.unknown_node import no_node
from bettercompute.store import nodes
from bettercompute.store.database import Queries
from bettercompute.store.nodes import SelectedNode

PAGE_ROWS = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Targets:
    """Named nodes. Without `node_ids`: all nodes that meet the requirements and whose role can run the kind."""

    node_ids: Sequence[str] | None
    requirements: tuple[Requirement, ...] = ()
    nodes_max: int = BATCH_NODES_MAX
    """The most nodes that the requirements may select."""


def check_one_choice(*, node_ids: Sequence[str] | None, selector: str | None, all_nodes: bool) -> None:
    """Refuse a request that chooses its nodes in several ways, or in none."""
    if (all_nodes, bool(node_ids), selector is not None).count(True) != 1:
        raise refuse(
            Reason.BAD_REQUEST, "name the nodes in `nodes`, select them by `selector`, or set `all`; one of the three"
        )


async def choose(queries: Queries, kind: CommandKind, targets: Targets) -> list[SelectedNode]:
    """Return the target nodes, sorted by id.

    Raises `Refused` if a named node is unknown or cannot run the kind, or if there are no nodes or too many.
    """
    roles = {name for role in kind.roles if (name := role_of(role)) is not None}
    selects_by_role = any(term.key == "role" for term in targets.requirements)
    if is_script(kind) and targets.node_ids is None and not selects_by_role:
        # A script for the fleet is not meant for the machines that happen to be in a ramdisk, where it would be root.
        roles.discard(ROLE_RAMDISK)
    return await choose_by_role(queries, targets, roles=roles, work=kind.name)


async def choose_by_role(queries: Queries, targets: Targets, *, roles: set[str], work: str) -> list[SelectedNode]:
    """Return the nodes for work that only these roles can do, as `choose` does.

    `work` names the work in refusals. It is empty if `roles` excludes no node.
    """
    if targets.node_ids is not None:
        return await _named(queries, targets.node_ids, roles=roles, work=work)
    found: list[SelectedNode] = []
    after = ""
    while True:
        page = await nodes.choose(queries, targets.requirements, after=after, page_size=PAGE_ROWS)
        found += [node for node in page if node.role in roles]
        if len(found) > targets.nodes_max:
            raise refuse(Reason.BAD_REQUEST, describe_too_many(targets.nodes_max, is_command=work in KINDS))
        if len(page) < PAGE_ROWS:
            break
        after = page[-1].node_id
    if not found and not work:
        raise refuse(Reason.NOT_FOUND, "no node matches the selector" if targets.requirements else "there is no node")
    if not found:
        which = "matches the selector and " if targets.requirements else ""
        raise refuse(Reason.NOT_FOUND, f"there is no node that {which}can run {work}")
    return found


async def _named(queries: Queries, node_ids: Sequence[str], *, roles: set[str], work: str) -> list[SelectedNode]:
    wanted = sorted(set(node_ids))
    if len(wanted) > BATCH_NODES_MAX:
        raise refuse(
            Reason.BAD_REQUEST, f"{len(wanted)} nodes, and one run takes at most {BATCH_NODES_MAX}: name fewer"
        )
    found = await nodes.existing(queries, node_ids=wanted)
    unknown = sorted(set(wanted) - {node.node_id for node in found})
    if unknown:
        raise await no_node(queries, unknown)
    for node in found:
        if node.role not in roles:
            raise refuse(
                Reason.BAD_REQUEST,
                f"{node.node_id} has the role {node.role}; {work} runs on {', '.join(sorted(roles))}",
            )
    return found
