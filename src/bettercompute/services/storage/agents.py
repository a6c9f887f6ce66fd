"""Send a command to one of a pool's storage agents, and read what that agent has signed.

A *pool* is a Ceph pool that stores VMs' disks. Its *storage agents* are the nodes that run the control plane's commands
against Ceph, and sign the results.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Generic, TypeVar

from bettercompute.delivery.commands import TERMINAL, CommandState
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import MINUTE_MS, STORAGE_DISK_KIND, STORAGE_STATUS_KIND
from bettercompute.services.commands import planned
from bettercompute.services.commands.planned import PlannedCommand
from bettercompute.services.context import ServiceContext
from bettercompute.services.node_signatures import is_result_signed
from bettercompute.store import commands, controller_runs, fences, pools
from bettercompute.store.database import Queries, Transaction
from bettercompute.store.pools import AgentFailure, Pool
from bettercompute.text.quoting import printable

__all__: list[str] = []

_NOT_AFTER_MS: Final = 2 * MINUTE_MS
# The failures whose cause may be the agent itself, such as its keyring or its link to Ceph.
_AGENT_FAULTS: Final = (
    "access-denied",
    "ceph-failed",
    "expired",
    "no-answer",
    "no-pool",
    "not-configured",
    "record-unreadable",
    "wrong-cluster",
)
_Result = TypeVar("_Result", bound=messages.ProtoMessage)


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome(Generic[_Result]):
    """The outcome of a command."""

    node_id: str
    ended: bool
    result: _Result | None = None
    """Only if the agent has signed that the command succeeded."""
    asked_at_ms: int = 0
    """With a `result`: when the command was created. The result describes some moment after that."""
    reason: str = ""
    message: str = ""
    is_stranded: bool = False
    """The command has not finished, and its agent is offline or overdue. It may still be carried out."""
    is_declined: bool = False
    """A person has cancelled it, or its approvers have not signed it. Another agent would not help."""

    @property
    def problem(self) -> str:
        """Return why a command that has ended has no result."""
        return printable(f"{self.node_id}: {self.message or self.reason}".removeprefix(": "))


def describe_no_agent_connected(pool: Pool) -> str:
    """Return why nothing can be sent."""
    return f"no storage agent of the pool {pool.name} is connected ({', '.join(pool.agents)})"


async def send(
    context: ServiceContext,
    transaction: Transaction,
    pool: Pool,
    kind: str,
    payload: messages.ProtoMessage,
    *,
    asked_by: str,
    purpose: str = "",
    not_after_in_ms: int = _NOT_AFTER_MS,
    avoid: str = "",
) -> str | None:
    """Make a command for the first connected agent, or for the next after `avoid`. None: none is connected.

    A disk's command also skips failing agents, because a frozen guest may be waiting for it. A status command does not,
    so it finds out when an agent works again. Nor does a fence, which needs a series of answers from the same agent.
    """
    connected_by_agent = await pools.get_connected_by_agent(transaction)
    # By default, avoid the agent that has just failed to fence a host, so that a failover's keys do not wait for it.
    avoid = avoid or await _find_agent_that_failed_a_fence(transaction, pool)
    # Go round the agents so that `avoid` comes last. It is still used if no other is connected.
    first = pool.agents.index(avoid) + 1 if avoid in pool.agents else 0
    rotated = (*pool.agents[first:], *pool.agents[:first])
    connected = [node_id for node_id in rotated if connected_by_agent.get(node_id)]
    if not connected:
        return None
    if kind == STORAGE_DISK_KIND and len(connected) > 1:
        failed_at_ms = await _get_failed_at_by_failing_agent(transaction, pool)
        # Healthy agents come first, then those whose failure is oldest, and `avoid` last.
        connected.sort(key=lambda node_id: (node_id == avoid, failed_at_ms.get(node_id, 0)))
    command = PlannedCommand(node_id=connected[0], kind=kind, payload=payload)
    return await planned.send(
        context, transaction, command, asked_by=asked_by, not_after_in_ms=not_after_in_ms, purpose=purpose
    )


async def may_another_agent_succeed(
    queries: Queries, pool_name: str, failure: Outcome[_Result], *, within_ms: int
) -> bool:
    """Return whether a failure may be its agent's own, and another connected agent has not failed `within_ms`."""
    if failure.reason not in _AGENT_FAULTS or (pool := await pools.get(queries, pool_name)) is None:
        return False
    since_ms = await controller_runs.now_ms(queries) - within_ms
    failures = await _get_failure_by_agent(queries, pool)
    tried = {failure.node_id, *(node_id for node_id, last in failures.items() if last.failed_at_ms > since_ms)}
    connected_by_agent = await pools.get_connected_by_agent(queries)
    return any(connected_by_agent.get(node_id) for node_id in pool.agents if node_id not in tried)


async def _find_agent_that_failed_a_fence(queries: Queries, pool: Pool) -> str:
    """Return an agent that has failed in a running fence workflow, or an empty text. Of several, any will do."""
    running = await fences.list_running_workflow_data(queries)
    return max((fence.failed_agents.get(pool.name, "") for fence in running), default="")


async def _get_failed_at_by_failing_agent(queries: Queries, pool: Pool) -> dict[str, int]:
    failures = await _get_failure_by_agent(queries, pool)
    return {node_id: last.failed_at_ms for node_id, last in failures.items() if not last.has_recovered}


async def _get_failure_by_agent(queries: Queries, pool: Pool) -> dict[str, AgentFailure]:
    # The command of `pools check` is left out, because it succeeds whatever it finds.
    kinds = (STORAGE_DISK_KIND, STORAGE_STATUS_KIND)
    return await pools.get_failure_by_agent(queries, pool, kinds=kinds, reasons=_AGENT_FAULTS)


async def outcome(queries: Queries, command_id: str, result_type: type[_Result]) -> Outcome[_Result]:
    """Return the outcome of a command that `send` has created."""
    command = await commands.get(queries, command_id=command_id)
    if command is None:
        return Outcome(node_id="", ended=True, reason="forgotten", message="the command is no longer known")
    node_id = command.node_id
    if command.state not in TERMINAL:
        # Check the deadline here, because a command that is held after a database restore is neither sent nor expired.
        is_late = await controller_runs.now_ms(queries) > command.not_after_ms + command.timeout_ms
        is_stranded = is_late or command.overdue or not (await pools.get_connected_by_agent(queries)).get(node_id)
        return Outcome(node_id=node_id, ended=False, is_stranded=is_stranded)
    if int(command.state) != messages.COMMAND_STATE_SUCCEEDED:
        reason = command.reason or command.state.name.lower()
        is_declined = command.state is CommandState.CANCELLED or reason.startswith("rejected-approval")
        return Outcome(node_id=node_id, ended=True, reason=reason, message=command.message, is_declined=is_declined)
    if not await is_result_signed(queries, command):
        return Outcome(node_id=node_id, ended=True, reason="unsigned", message="it has not signed its result")
    result = result_type.FromString(command.result or b"")
    return Outcome(node_id=node_id, ended=True, result=result, asked_at_ms=command.created_at_ms)
