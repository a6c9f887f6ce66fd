"""Track the progress of a batch of commands.

A control plane of the first release has no rollouts, so the CLI drives a rolling run itself, with the steps in this
module. If no approval is needed, each step adds commands to the batch. Otherwise all commands are created up front,
because approvers sign the whole batch, and each step releases some of them. Until its step, such a command is
*held*. A *rolling run* starts a few nodes at a time, and each *step* starts the next few.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, TypeVar

from bettercompute.api_access.patience import pauses
from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.waiting import retry
from bettercompute.errors import Refused, Unavailable

# How long after a deadline a node may still take to report its result.
GRACE_S = 15.0
# How long to wait for a restarting API before giving up. The commands keep running either way.
RESTART_S = 120.0
# After Ctrl-C, how long to keep retrying the request that stops the run.
STOP_S = 5.0
# The states of a finished command.
TERMINAL = frozenset({"succeeded", "failed", "cancelled", "expired"})
RETRY_S_MIN = 0.25
RETRY_S_MAX = 5.0

_COUNT_OR_PERCENT = re.compile(r"(\d{1,6})(%?)", re.ASCII)

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class RollingLimits:
    """How many nodes run at once, and after how many failures the run stops."""

    at_once: int
    failures_max: int


@dataclass(slots=True, kw_only=True)
class Run:
    """The progress of a run."""

    kind: str
    batch_id: str = ""
    waiting: dict[str, str] = field(default_factory=dict)
    """Maps the id of each unfinished command to its node. Commands that still wait for their step are left out."""
    size: int = 0
    """How many commands the batch is known to have."""
    failed: int = 0
    cursor: str | None = None
    """Where the next poll of the batch's progress resumes. `cli.run` sends it as `since`."""
    gives_up_at: float = 0.0
    """When to stop waiting for results, on the monotonic clock."""
    sends_from: float = 0.0
    """The earliest time at which any command may be sent (--not-before), on the monotonic clock."""
    not_asked: list[str] = field(default_factory=list)
    """Nodes that have not been started yet."""
    held: dict[str, str] = field(default_factory=dict)
    """Maps each node to its held command: one created up front for approval, to be released in a later step.

    Released commands stay listed, so it is empty only for a run without held commands. See `not_asked` for the rest.
    """
    approval: str = ""
    """`waiting`, `approved`, `refused` or `expired`; empty: no approval is needed."""
    needs_approval: bool = False
    away: set[str] = field(default_factory=set)
    """Nodes that were not connected when their commands were made."""
    paused: bool = False
    """An operator has paused the dispatch of this kind of command."""
    node_by_command: dict[str, str] = field(default_factory=dict)
    """All commands of the batch that are known, with their nodes."""
    succeeded: set[str] = field(default_factory=set)
    """The ids of the commands that were seen to succeed."""

    @property
    def total(self) -> int:
        """How many commands the run will have."""
        # Held commands exist already, so `size` includes them. Otherwise each unstarted node will add one.
        return self.size if self.held else self.size + len(self.not_asked)

    def add(self, batch: dict[str, Any]) -> None:
        """Record new commands that are in progress."""
        self.waiting |= {command["id"]: command["node_id"] for command in batch["commands"]}
        self._record_batch(batch)

    def hold(self, batch: dict[str, Any]) -> None:
        """Record new commands that wait for approval, and then for their step."""
        self.held |= {command["node_id"]: command["id"] for command in batch["commands"]}
        self.approval = "waiting"
        self._record_batch(batch)

    def drop_held(self, ended: dict[str, Any]) -> bool:
        """Drop a held command that was refused, cancelled or expired before its step. Return whether it was held."""
        node = ended["node_id"]
        if self.held.get(node) != ended["id"] or node not in self.not_asked:
            return False
        self.not_asked.remove(node)
        self.failed += 1
        return True

    def _record_batch(self, batch: dict[str, Any]) -> None:
        self.batch_id = batch["batch_id"]
        self.needs_approval = batch.get("approvals_required", 0) > 0
        self.away.update(batch.get("without_session", ()))
        self.size += len(batch["commands"])
        self.node_by_command |= {command["id"]: command["node_id"] for command in batch["commands"]}
        self.gives_up_at = time.monotonic() + batch["gives_up_after_ms"] / 1000 + GRACE_S


def rebuild_run(batch_id: str, commands: Sequence[dict[str, Any]]) -> Run:
    """Rebuild an interrupted rolling run from its commands. `held` is empty if nothing is left to release."""
    run = Run(kind=commands[0]["kind"] if commands else "", batch_id=batch_id, size=len(commands), approval="waiting")
    left_ms = 0  # until the last unfinished command must have ended
    for command in commands:
        run.node_by_command[command["id"]] = command["node_id"]
        if command["state"] in TERMINAL:
            run.failed += command["state"] != "succeeded"
            continue
        not_after, created_at = (datetime.fromisoformat(command[name]) for name in ("not_after", "created_at"))
        expires_in_ms = int((not_after - created_at).total_seconds() * 1000) - command["age_ms"]
        left_ms = max(left_ms, expires_in_ms + command["timeout_ms"])
        # The control plane holds a command back by setting its `not_before` to its `not_after`.
        if command["state"] == "pending" and command["not_before"] == command["not_after"]:
            run.held[command["node_id"]] = command["id"]
        else:
            run.waiting[command["id"]] = command["node_id"]
    run.not_asked = sorted(run.held)
    run.gives_up_at = time.monotonic() + left_ms / 1000 + GRACE_S
    return run


def parse_count_or_percent(text: str, total: int, *, option: str) -> int:
    """Parse a count (`10`), or a percentage of `total` (`25%`), which is rounded down."""
    match = _COUNT_OR_PERCENT.fullmatch(text.strip())
    if match is None or (match[2] and int(match[1]) > 100):
        output.fail(f"{option} {text!r}: write a number (10) or a percentage (25%)", code=output.EXIT_USAGE)
    return int(match[1]) * total // 100 if match[2] else int(match[1])


def take_step(client: ApiClient, body: dict[str, Any], run: Run, rolling: RollingLimits) -> None:
    """Start as many more nodes as the concurrency limit allows, unless too many have failed."""
    free_slots = rolling.at_once - len(run.waiting)
    if free_slots <= 0 or not run.not_asked or run.failed > rolling.failures_max:
        return
    nodes = run.not_asked[:free_slots]
    if run.held:
        is_released = _release_held_commands(client, run, nodes)
        if not is_released:
            return
    else:
        _create_commands(client, body, run, nodes)
    run.not_asked = run.not_asked[len(nodes) :]


def _create_commands(client: ApiClient, body: dict[str, Any], run: Run, nodes: list[str]) -> None:
    """Add commands for these nodes to the run's batch. The first step creates the batch."""
    step = body | {"nodes": nodes}
    if run.batch_id:
        step["batch_id"] = run.batch_id
    delay_ms = int((run.sends_from - time.monotonic()) * 1000)
    if delay_ms > 0:
        step["not_before_ms"] = delay_ms
    run.add(client.post("/v1/commands", step))


def _release_held_commands(client: ApiClient, run: Run, nodes: list[str]) -> bool:
    """Release the commands of these nodes. Return False if the run is not approved (yet)."""
    commands = {run.held[node]: node for node in nodes}
    path = path_of("batches", run.batch_id, "steps")
    answer = client.post(path, {"commands": list(commands)})
    was_approved = run.approval == "approved"
    run.approval = answer["state"]
    if run.approval == "approved":
        if not was_approved:
            output.note("approved: starting the first nodes")
        run.waiting |= commands
        return True
    if run.approval != "waiting":
        output.fail(f"batch {run.batch_id} is {run.approval}: no node was started")
    return False


def stop_rest(client: ApiClient, run: Run, *, within_s: float = RESTART_S) -> str:
    """Cancel the commands of nodes that were not started. Return a message about them, or "" if there are none."""
    if not run.held or not run.not_asked or run.approval in {"refused", "expired"}:
        return ""
    path = path_of("batches", run.batch_id, "stop")
    try:
        stopped = client.post(path, {}, retry_s=within_s)
    except (Refused, Unavailable) as error:
        return (
            f"the held commands of {output.pluralize(len(run.not_asked), 'node')} could not be cancelled ({error}); "
            "they will expire without being sent"
        )
    return f"cancelled {output.pluralize(stopped['cancelled'], 'command')} that had not been sent"


def retry_unavailable(action: Callable[[], T], *, until: float = math.inf) -> T:
    """Repeat a read while the API is down: for as long as a restart may take, but not past `until`."""
    until_s = min(until, time.monotonic() + RESTART_S)
    return retry(action, pauses(until_s=until_s, first_s=RETRY_S_MIN, longest_s=RETRY_S_MAX))
