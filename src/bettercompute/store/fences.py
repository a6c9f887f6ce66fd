"""The fences of hosts in storage pools. A row changes only under its host's lock.

A *fence* makes a Ceph pool refuse an offline host's IP address, so that the host's VMs can safely restart elsewhere.
*Lifting* the fence admits the host again. A host's fences are numbered. See `workflows.fence`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any, Final

from bettercompute.rollouts.workflows import WorkflowState
from bettercompute.store import instance_workflows
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.instance_workflows import Workflow
from bettercompute.workflows.fence import FenceData, Stage

__all__: list[str] = []

TYPE: Final = "fence"


@dataclass(frozen=True, slots=True, kw_only=True)
class Fence:
    """One host's fence in one pool."""

    pool: str
    node_id: str
    number: int
    address: str
    state: Stage


def subject_of(node_id: str) -> str:
    """Return the subject of the workflow that drives a host's fences."""
    return f"{TYPE}/{node_id}"


async def list_unlifted(queries: Queries, *, node_id: str | None = None) -> list[Fence]:
    """Return the fences that are not lifted, by host and pool."""
    rows = await queries.fetch("fences.open", node_id=node_id)
    return [Fence(**dict[str, Any](row, state=Stage(row["state"]))) for row in rows]


async def put(transaction: Transaction, fence: Fence) -> None:
    """Insert a fence, or change its state. Record whether an announced reboot explains it, for a rollout's watch."""
    is_explained = fence.state in (Stage.LOOKING, Stage.FENCED) and await is_rebooting(transaction, fence.node_id)
    await transaction.execute("fences.put", **asdict(fence) | {"state": fence.state.value}, is_rebooting=is_explained)


async def last_number(queries: Queries, node_id: str, *, pools: Sequence[str]) -> int:
    """Return the highest number of a host's fences in these pools, or 0."""
    [row] = await queries.fetch("fences.last_number", node_id=node_id, pools=list(pools))
    return int(row["number"])


async def list_hosts_to_fence(queries: Queries, *, offline_ms: int) -> list[str]:
    """Return the hosts without a fence that have been offline this long, and should run or hand over a pooled VM."""
    return [row["node_id"] for row in await queries.fetch("fences.due", offline_ms=offline_ms)]


async def count_offline_hosts_by_pool(
    queries: Queries, pools: Sequence[str], *, since_ms: int
) -> list[tuple[str, int, int]]:
    """Return each pool's name, its number of offline hosts and its number of hosts.

    Hosts that were known to be down before `since_ms` are left out of both numbers.
    """
    rows = await queries.fetch("fences.offline_hosts", pools=list(pools), since_ms=since_ms)
    return [(row["pool"], row["offline"], row["hosts"]) for row in rows]


async def is_rebooting(queries: Queries, node_id: str) -> bool:
    """Return whether a host reboots for a command or for a rollout's script, and has not come back yet."""
    return await queries.fetch_one("fences.is_rebooting", node_id=node_id) is not None


async def find_running_workflow(queries: Queries, node_id: str) -> Workflow | None:
    """Return the running workflow of a host's fences."""
    found = (await instance_workflows.latest_of(queries, [subject_of(node_id)])).get(subject_of(node_id))
    return found if found is not None and found.state is WorkflowState.RUNNING else None


async def list_page(queries: Queries, *, before: str | None, page_size: int) -> list[Workflow]:
    """Return the workflows that run or have fenced a host, the newest first."""
    # "g" sorts after every id.
    rows = await queries.fetch("fences.list_page", before=before or "g", page_size=page_size)
    return [instance_workflows.from_row(row) for row in rows]


async def list_running_workflow_data(queries: Queries) -> list[FenceData]:
    """Return the data of the running fence workflows."""
    return [FenceData.of(workflow.data) for workflow in await instance_workflows.running_of_type(queries, TYPE)]


async def list_unreachable_pool_hosts(queries: Queries) -> list[str]:
    """Return the hosts of pools that are offline, or report, for themselves or a VM, that Ceph does not answer."""
    return [row["node_id"] for row in await queries.fetch("fences.troubled_hosts")]
