"""Watch a rollout from the CLI: the output and result of each node, and the overall outcome.

The control plane drives the rollout. Ctrl-C in the command that started it pauses it; closing the terminal does not.

A rollout applies a change to many nodes, a few at a time, and halts after too many failures. Canaries are the nodes
that go first. A rollout that follows a selector stays open, and also changes nodes that match later. Its `revision`
changes with its status, so the API can long-poll for changes. In the names of functions, to *follow* is to watch.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import typer

from bettercompute.cli import output, signals
from bettercompute.cli.batch_results import BatchResults
from bettercompute.cli.batch_run import STOP_S, TERMINAL, retry_unavailable
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.live_output import Live, LiveOutput, RunProgress
from bettercompute.cli.node_names import fold
from bettercompute.errors import Refused, Unavailable

EXIT_INTERRUPTED: Final = 130
# The long-poll timeout, and the shorter one that keeps live output fresh.
WAIT_MS: Final = 10_000
LIVE_WAIT_MS: Final = 500
STEP_WAIT_MS: Final = 1_000
# A poll makes the database read every node of the rollout, so a large rollout is polled less often.
POLLED_NODES_PER_S: Final = 20_000

FINAL_STATES: Final = frozenset({"succeeded", "failed", "cancelled"})
# The types of rollouts whose subjects are machines, which go through steps.
MACHINE_TYPES: Final = frozenset({"inspect", "check", "deploy", "wipe"})
# The reasons for which a node fails although its command has succeeded.
_HARM_REASONS: Final = frozenset({"unfit", "lost", "unhealthy", "unstable"})


class RolloutWatch:
    """Polls a rollout and keeps its latest status."""

    def __init__(
        self, client: ApiClient, rollout: dict[str, Any], *, live: Live | None = None, steps: bool = False
    ) -> None:
        """With `steps`, print each step that a machine reaches."""
        self.rollout = rollout
        self._client = client
        self._live = live
        self._id: str = rollout["rollout_id"]
        self._running: dict[str, str] = {}
        """The node id for each command that may still be running, by command id."""
        self._ended: set[str] = set()
        """The nodes whose end has been reported to `progress`."""
        # The notes that were printed last, so that a poll does not repeat them.
        self._reported_waiting = False
        self._reported_pause = ""
        self._reported_ceph = ""
        self._reported_error = ""
        self._shows_steps = steps and rollout["type"] in MACHINE_TYPES
        self._steps: dict[str, str] = {}
        """Maps each running machine to the step that was printed last."""

    def follow(self, progress: Callable[[str, str], None], *, until: float = math.inf) -> None:
        """Call `progress(node_id, state)` as each node finishes, until the rollout is over or has halted.

        `until` is the time on the monotonic clock at which to stop waiting for running nodes.
        """
        if self._live is not None:
            self._show_updates(self._nodes(state="running"), progress)
        self._report_changes(self.rollout)
        while not self._has_stopped() and time.monotonic() < until:
            before = self.rollout
            if self._shows_steps and before["nodes"]["running"]:
                self._show_steps()
                interval_ms = STEP_WAIT_MS
            elif self._live and self._running:
                interval_ms = LIVE_WAIT_MS
            else:
                interval_ms = WAIT_MS
            wait_ms = int(min(interval_ms, 1000 * _seconds_until(until)))
            self.rollout = self._get(path_of("rollouts", self._id), since=before["revision"], wait_ms=wait_ms)
            changed = self.rollout["revision"] != before["revision"]
            # A `RunProgress` that names no nodes shows only a count, so there is no need to fetch the nodes.
            if self._live is None and isinstance(progress, RunProgress) and not progress.names_nodes:
                progress.advance(_ended_count(self.rollout) - _ended_count(before))
            else:
                self._show_updates(self._changed_nodes(before) if changed else [], progress)
            self._report_changes(before)
            if changed and not self._has_stopped():  # pause, so that a large rollout is polled less often
                time.sleep(min(self.rollout["nodes"]["total"] / POLLED_NODES_PER_S, _seconds_until(until)))

    def _has_stopped(self) -> bool:
        state = self.rollout["state"]
        stopped = state in FINAL_STATES | {"halted"} and not self.rollout["nodes"]["running"]
        return stopped or has_caught_up(self.rollout)

    def _get(self, path: str, **query: Any) -> Any:
        return retry_unavailable(lambda: self._client.get(path, **query))

    def _nodes(self, **query: Any) -> list[dict[str, Any]]:
        path = f"{path_of('rollouts', self._id)}/nodes"
        return retry_unavailable(lambda: list(self._client.pages(path, **query)))

    def _changed_nodes(self, before: dict[str, Any]) -> list[dict[str, Any]]:
        """Return the nodes that have changed since `before`.

        A node that has started but not finished is of interest in two cases: for live output, and when it is retried
        after a failure. If neither applies, only the nodes that have succeeded are fetched.
        """
        all_ended_nodes_succeeded = all(
            status["nodes"]["succeeded"] == _ended_count(status) for status in (before, self.rollout)
        )
        if self._live is not None or not all_ended_nodes_succeeded:
            return self._nodes(since=before["revision"])
        return self._nodes(since=before["revision"], state="succeeded") if self.rollout["nodes"]["succeeded"] else []

    def _show_updates(self, nodes: Sequence[dict[str, Any]], progress: Callable[[str, str], None]) -> None:
        """Show updates for these nodes and for those still running. A node may appear twice."""
        ended = []
        for node in nodes:
            is_unfinished = node["state"] in {"waiting", "running"}
            has_just_ended = not is_unfinished and node["node_id"] not in self._ended
            if is_unfinished:
                self._ended.discard(node["node_id"])  # a failed node may be retried
            elif has_just_ended:
                self._ended.add(node["node_id"])
                ended.append(node)
            # Track a command that has just ended too, so that its last output is shown below.
            if (node["state"] == "running" or has_just_ended) and node["command_id"] is not None:
                self._running[node["command_id"]] = node["node_id"]
        if self._live is not None and self._running:
            self._live.show(self._id, self._running)
        for node in ended:
            was_tracked = self._running.pop(node["command_id"], None) is not None
            if was_tracked and self._live is not None:
                self._live.end(node["command_id"])
            progress(node["node_id"], node["state"])

    def _show_steps(self) -> None:
        """Print the steps that have changed. They are polled, because a new step does not change the revision."""
        printed_steps = self._steps
        self._steps = {}
        names_by_step: dict[str, list[str]] = {}
        for node in self._nodes(state="running"):
            step = ": ".join(filter(None, (describe_step(node), node["message"])))
            self._steps[node["node_id"]] = step
            if step and step != printed_steps.get(node["node_id"]):
                names_by_step.setdefault(step, []).append(node["node_id"])
        for step, names in names_by_step.items():
            output.note(output.one_line(f"{fold(names)}: {step}"))

    def _report_changes(self, before: dict[str, Any]) -> None:
        """Report an approval, a pause or a failing step, and how many nodes the rollout waits for."""
        rollout = self.rollout
        if before["approvals_required"] and not rollout["approvals_required"] and rollout["state"] == "running":
            output.note("approved: starting the first nodes")
        if rollout["state"] == "paused" and before["state"] != "paused":
            output.note(f"{rollout['message']}; {resume_hint(rollout)}")
        if rollout["waits_for"] == "recovery" and before["waits_for"] != "recovery":
            output.note("the database may have lost its last changes: see `better-compute recovery list`")
        pause = rollout["message"] if rollout["waits_for"] == "dispatch-paused" else ""
        if pause and pause != self._reported_pause:
            output.note(output.one_line(f"{pause}: no further node is asked; see `better-compute dispatch show`"))
        self._reported_pause = pause
        self._report_wait_for_ceph()
        error = rollout.get("step_error", "")
        if error and error != self._reported_error:
            output.note(output.one_line(f"the rollout's next step keeps failing, and is retried: {error}"))
        self._reported_error = error
        is_stalled = rollout["waits_for"] in {"nodes", "canaries"} and not rollout["nodes"]["running"]
        if is_stalled and rollout["nodes"]["waiting"] and not self._reported_waiting and not has_caught_up(rollout):
            self._reported_waiting = True
            output.note(
                f"waiting for {output.pluralize(rollout['nodes']['waiting'], 'node')}; `better-compute rollouts nodes "
                f"{self._id} --state waiting` says why"
            )

    def _report_wait_for_ceph(self) -> None:
        why = self.rollout["message"] if self.rollout["waits_for"] == "ceph" else ""
        if why and why != self._reported_ceph:
            output.note(output.one_line(f"waiting for Ceph: {why}; {ignore_ceph_hint(self.rollout)}"))
        self._reported_ceph = why


@dataclass(frozen=True, slots=True)
class RolloutOutcome:
    """A rollout of commands that is over, or has stopped."""

    rollout: dict[str, Any]
    commands: list[dict[str, Any]]
    """The last command of each node that was started."""
    not_asked: list[str]
    """Nodes that are still waiting, or were cancelled or skipped before they got a command."""
    unable: dict[str, list[str]]
    """Nodes that failed without a command, grouped by error message."""
    results: BatchResults | None = None
    """Reads the commands for printing."""
    occupied: tuple[str, ...] = ()
    """Nodes that were skipped because customers depend on them."""
    harmed: dict[str, list[str]] = field(default_factory=dict)
    """Nodes that failed after their command had succeeded, grouped by error message."""

    @property
    def succeeded(self) -> bool:
        """Return whether every node succeeded."""
        return bool(self.rollout["state"] == "succeeded")

    def print_rest(self) -> None:
        """Print which nodes were not started, and how to continue."""
        for why, names in self.unable.items():
            output.note(f"{fold(names)}: {why}")
        for why, names in self.harmed.items():
            output.note(output.one_line(f"{fold(names)}: failed: {why}"))
        if self.occupied:
            output.note(f"skipped, in use: {fold(self.occupied)}")
        if self.not_asked:
            open_count = sum(command["state"] not in TERMINAL for command in self.commands)
            failed_commands = sum(command["state"] != "succeeded" for command in self.commands) - open_count
            other_failed_nodes = sum(map(len, (*self.unable.values(), *self.harmed.values())))
            failed = failed_commands + other_failed_nodes
            output.note(
                f"{failed} failed and {open_count} did not answer; {output.pluralize(len(self.not_asked), 'node')} not "
                f"asked: {fold(self.not_asked)}"
            )
        if self.rollout["state"] == "halted":
            output.note(f"the rollout has halted: {resume_hint(self.rollout)}")
        elif self.rollout["state"] == "cancelled":
            output.note(f"the rollout was cancelled: {self.rollout['message']}")


def _seconds_until(deadline_s: float) -> float:
    return max(0, deadline_s - time.monotonic())


def _ended_count(rollout: dict[str, Any]) -> int:
    return int(rollout["nodes"]["total"] - rollout["nodes"]["waiting"] - rollout["nodes"]["running"])


def ignore_ceph_hint(rollout: dict[str, Any]) -> str:
    """Say how to end a wait for an unhealthy Ceph cluster, which has no time limit."""
    command = f"better-compute rollouts resume {rollout['rollout_id']} --ignore-ceph"
    return f"`{command}` goes on even if Ceph is unhealthy, but VMs may hang"


def has_caught_up(rollout: dict[str, Any]) -> bool:
    """Return whether a rollout that follows a selector has processed each of its connected nodes.

    `away` counts the waiting nodes that are offline. `waits_for` says why no node is starting: it is empty if one can
    start, and `changed-nodes` or `ceph` while changed nodes, their VMs or their storage have yet to return.
    """
    nodes = rollout["nodes"]
    return (
        rollout.get("follows") is not None
        and rollout["waits_for"] not in {"", "changed-nodes", "ceph"}
        and not nodes["running"]
        and nodes["waiting"] == nodes["away"]
    )


def follow_own_rollout(client: ApiClient, rollout: dict[str, Any], *, quiet: bool) -> dict[str, Any]:
    """Follow a rollout that this command has begun or resumed, and return its final status. Ctrl-C pauses it."""
    # Only a rollout of commands has a `kind`, and only commands have output.
    live = None if quiet or not rollout["kind"] else LiveOutput(client)
    watch = RolloutWatch(client, rollout, live=live, steps=not quiet)
    nodes = rollout["nodes"]
    title = rollout["kind"] or ", ".join(rollout["sections"]) or rollout["type"]
    try:
        with signals.termination_interrupts(), RunProgress(nodes["total"], kind=title, quiet=quiet) as progress:
            watch.follow(progress)
    except KeyboardInterrupt:
        _pause(client, rollout["rollout_id"])
        raise typer.Exit(EXIT_INTERRUPTED) from None
    except Unavailable:
        output.note(f"stopped watching; the rollout continues: better-compute rollouts watch {rollout['rollout_id']}")
        raise
    return watch.rollout


def read_outcome(client: ApiClient, rollout: dict[str, Any], *, successes: bool = True) -> RolloutOutcome:
    """Return the outcome of a stopped rollout: its commands, and the nodes that got none.

    With `successes=False`, the outcome's `commands` omits the successful commands. The caller can stream those from the
    outcome's `results`, without holding them all in memory.
    """
    rollout_id = rollout["rollout_id"]

    def read() -> RolloutOutcome:
        node_by_command: dict[str, str] = {}
        succeeded: set[str] = set()
        not_asked: list[str] = []
        occupied: list[str] = []
        unable: dict[str, list[str]] = {}
        harmed: dict[str, list[str]] = {}
        for node in client.pages(f"{path_of('rollouts', rollout_id)}/nodes"):
            if node["state"] == "skipped" and node["reason"] == "in-use":
                occupied.append(node["node_id"])
            elif node["command_id"] is not None and node["state"] != "waiting":  # it was started
                node_by_command[node["command_id"]] = node["node_id"]
                if node["state"] == "succeeded":
                    succeeded.add(node["command_id"])
                elif node["reason"] in _HARM_REASONS:
                    harmed.setdefault(node["message"], []).append(node["node_id"])
            elif node["state"] == "failed":  # it never got a command
                unable.setdefault(node["message"], []).append(node["node_id"])
            else:
                not_asked.append(node["node_id"])
        results = BatchResults(client=client, batch_id=rollout_id, node_by_command=node_by_command, succeeded=succeeded)
        commands = list(results.whole() if successes else results.unsuccessful())
        return RolloutOutcome(rollout, commands, sorted(not_asked), unable, results, tuple(occupied), harmed)

    return retry_unavailable(read)


# The text for each `boot_step`, which is what a booting machine last fetched from its site agent (its boot server).
_BOOT_STEP_TEXTS: Final = {
    "dhcp": "got an IP address",
    "script": "loaded the boot script",
    "kernel": "loaded the kernel",
    "ramdisk": "loaded the ramdisk",
    "secret": "the ramdisk has started",
}


def describe_step(machine: dict[str, Any]) -> str:
    """Return a machine's step, and while it boots what it fetched last from its site agent."""
    step = machine.get("step") or ""
    boot_step = machine.get("boot_step")
    if not boot_step or step not in {"boot", ""}:
        return step
    attempt = f" (boot {machine['boots']})" if machine.get("boots", 0) > 1 else ""
    return f"boot, {_BOOT_STEP_TEXTS.get(boot_step, boot_step)}{attempt}"


def resume_hint(rollout: dict[str, Any]) -> str:
    """Return a hint on how to resume or cancel a stopped rollout."""
    rollout_id, nodes = rollout["rollout_id"], rollout["nodes"]
    # `pace_binding`: approvers signed the rollout's limits, so resuming cannot override its failure limit.
    if rollout.get("pace_binding") and rollout["reason"] in {"failures", "canary-failed", "no-canary"}:
        return (
            f"the other nodes need a new run and a new approval; `better-compute rollouts cancel {rollout_id}` ends it"
        )
    # After a failed canary, people must know that resuming is not a retry: it changes the remaining nodes.
    others = (
        f" with the {output.pluralize(nodes['waiting'], 'other node')} (--retry-failed includes failed nodes)"
        if nodes["failed"] and nodes["waiting"]
        else ""
    )
    return (
        f"`better-compute rollouts resume {rollout_id}` continues{others}, "
        f"`better-compute rollouts cancel {rollout_id}` ends it"
    )


def _pause(client: ApiClient, rollout_id: str) -> None:
    path = path_of("rollouts", rollout_id)
    try:
        rollout = client.post(f"{path}/pause", {}, retry_s=STOP_S)
    except Refused as refusal:  # the rollout has already stopped
        output.note(refusal.message)
    except Unavailable as error:
        output.note(f"the rollout continues ({error.message}): better-compute rollouts pause {rollout_id}")
    else:
        nodes = rollout["nodes"]
        output.note(
            f"paused: {output.pluralize(nodes['running'], 'node')} running, {nodes['waiting']} not asked; "
            + resume_hint(rollout)
        )
