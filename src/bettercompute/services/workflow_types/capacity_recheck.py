"""A rollout lets a host take guests again only after a `capacity.check` that began after the rollout's command.

The host's periodic report is not enough: it can be a minute old, and a host without VMs does not notice that its
packet forwarding is broken. A node that gets no guests afterwards is checked too, but only for an unfinished reboot:
otherwise the next node would start, and both would be down together.

The *check* is a command with which a host tests its requirements for running VMs. A *runtime* is the software that runs
the host's instances. The command's result has one `HostCheck` for each requirement; one with an empty `runtime`
applies to all runtimes.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final, NamedTuple

from bettercompute.delivery.commands import TERMINAL, CommandState
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import CHECK_KIND, KINDS
from bettercompute.services.commands import planned
from bettercompute.services.commands.old_daemons import list_too_old_nodes
from bettercompute.services.commands.planned import PlannedCommand
from bettercompute.services.context import ServiceContext
from bettercompute.services.workflow_types.work import ACTOR
from bettercompute.store import commands, nodes
from bettercompute.store.database import Queries, Transaction
from bettercompute.text.quoting import printable
from bettercompute.vms import lacks

__all__: list[str] = []

# The delay before a failed check is repeated.
_AGAIN_MS: Final = 30_000
_NOT_AFTER_MS: Final = 5 * 60_000
# These reasons mean that the host's owner has forbidden checks, or that its bcd lacks them. The rollout then relies on
# the host's own reports.
_IMPOSSIBLE: Final = ("rejected-kind-not-allowed", "rejected-unsupported", "unsupported", "not-allowed")
# The first bcd that knows `only_reboot`. An older one runs the whole check, which resets a GPU that may be in use.
_ONLY_REBOOT_SINCE: Final = "0.6.0"


class Outcome(NamedTuple):
    """The outcome of a host's latest check."""

    has_passed: bool = False
    is_due: bool = False
    """A new check should be sent."""
    problem: str = ""
    is_impossible: bool = False
    """It counts as passed only because the node runs no checks."""


async def is_possible(queries: Queries, node_id: str, *, only_reboot: bool) -> bool:
    """Return whether a node can get a check. Site agents, storage agents and old daemons cannot."""
    kind = replace(KINDS[CHECK_KIND], since=_ONLY_REBOOT_SINCE) if only_reboot else KINDS[CHECK_KIND]
    has_role = any(node.role == "node" for node in await nodes.existing(queries, node_ids=[node_id]))
    return has_role and not await list_too_old_nodes(queries, kind, [node_id])


async def send(context: ServiceContext, transaction: Transaction, node_id: str, *, only_reboot: bool) -> str:
    """Send a check, and return its command id. With `only_reboot`, it looks only for an unfinished reboot."""
    payload = messages.CapacityCheckPayload(only_reboot=only_reboot)
    command = PlannedCommand(node_id=node_id, kind=CHECK_KIND, payload=payload)
    return await planned.send(
        context, transaction, command, asked_by=ACTOR, not_after_in_ms=_NOT_AFTER_MS, purpose="check after maintenance"
    )


async def outcome(queries: Queries, command_id: str | None, *, runtime: str | None, now_ms: int) -> Outcome:
    """Return the outcome of a check, ignoring requirements that only other runtimes have.

    `runtime` is None for a node that gets no guests. Only an unfinished reboot counts then.
    """
    command = await commands.get(queries, command_id=command_id) if command_id else None
    if command is None:
        return Outcome(is_due=True)
    if command.state not in TERMINAL:
        return Outcome()  # it is still running: neither passed nor due
    if checks := messages.CapacityCheckResult.FromString(command.result or b"").checks:
        problem = next((check.message or check.reason for check in checks if _is_blocking(check, runtime)), "")
    elif command.reason in _IMPOSSIBLE:
        return Outcome(has_passed=True, is_impossible=True)
    elif command.state is CommandState.SUCCEEDED:
        problem = ""
    else:
        problem = f"its check has not run ({command.message or command.reason or command.state.name.lower()})"
    is_due = bool(problem) and now_ms >= (command.finished_at_ms or 0) + _AGAIN_MS
    return Outcome(has_passed=not problem, is_due=is_due, problem=printable(problem))


def _is_blocking(requirement: messages.HostCheck, runtime: str | None) -> bool:
    if requirement.reason in lacks.BOOTING_OR_SHUTTING_DOWN:
        return True
    # A faulty GPU does not block the host: only that GPU is taken out of service, and it may have failed weeks ago.
    return (
        runtime is not None
        and requirement.outcome == "failed"
        and requirement.runtime in ("", runtime)
        and not requirement.name.startswith("gpu")
    )
