"""Invariants of rollouts: each node gets its command once, the limits hold, and the newest decision stands.

They check the commands and what nodes have started, not the controller's own records. They expect a database that loses
no commit, and an operator who does not retry failed nodes.

A rollout applies a command or a spec change to many nodes. Each node's step is a row of `workflows`, called `node`
here, whose `subject` is the node id. A decision is a rollout or an operator's edit that sets a node's spec. A failure
is forgiven when the operator resumes the rollout.

The `Ledger` is the simulation's copy of the committed rows. `FrameRules` watches the messages to and from nodes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from bettercompute.delivery.commands import CommandState
from bettercompute.testing.sim.interceptors import FrameRules
from bettercompute.testing.sim.invariants import TERMINAL_FROM, Violations
from bettercompute.testing.sim.ledger import Ledger, RowChange, Values

# The reason that a spec has in its history if an operator has set it to overrule the rollouts.
OVERRULED = "overrules the rollouts"


class RolloutRules:
    """Checks each transaction that starts work on a node or ends a rollout."""

    def __init__(self, ledger: Ledger, violations: Violations, frames: FrameRules) -> None:
        self._ledger = ledger
        self._violations = violations
        self._frames = frames
        self.cut_off: set[tuple[str, str]] = set()
        """The rollout and the node, for each node that is cut off now because of its step."""
        self._newest_decision: dict[str, str] = {}
        """For each node, the `why` that a spec from the newest decision has in `node_specs`."""

    def judge(self, client: str, changes: Sequence[RowChange]) -> None:
        """Check one transaction. `client` is the name of the process."""
        for change in changes:
            if change.new is None:
                continue
            if change.table == "commands" and change.old is None:
                rollout = self._ledger.row("rollouts", change.new["batch_id"])
                if rollout is not None:
                    for rule, text in self._check_dispatch(rollout, change.new):
                        self._violations.add(
                            rule, f"{client} dispatched to {change.new['node_id']} for {rollout}: {text}"
                        )
            elif change.table == "workflows" and change.old is None:
                self._note_spec_decision(change.new)
            elif change.table == "node_specs" and change.old is None:
                self._check_spec(client, change.new)
            elif change.table == "rollouts" and change.became("ended_at"):
                for rule, text in self._check_end(change.new):
                    self._violations.add(rule, f"{client} ended {change.new}: {text}")

    def unsettled(self) -> Iterator[tuple[str, str]]:
        """Yield the rollouts that are not over, each as a rule and a sentence."""
        for rollout in self._ledger.rows["rollouts"].values():
            if rollout["ended_at"] is None:
                yield "every rollout ends", f"{rollout}: {Counter(node['state'] for node in self._nodes(rollout))}"

    def _note_spec_decision(self, node: Values) -> None:
        rollout = self._ledger.row("rollouts", node["rollout_id"])
        if rollout is not None and rollout["type"] == "spec":
            self._newest_decision[node["subject"]] = f"rollout {node['rollout_id']}"

    def _check_spec(self, client: str, spec: Values) -> None:
        """Check that a published spec comes from the newest decision, because all decisions set the same section."""
        node_id, why = spec["node_id"], spec["why"]
        if why == OVERRULED:
            self._newest_decision[node_id] = why
        elif why.startswith("rollout ") and why != self._newest_decision.get(node_id):
            text = f"{client} published {spec}, but the newest decision is: {self._newest_decision.get(node_id)}"
            self._violations.add("no node ends on a withdrawn value", text)

    def _lost_nodes(self, rollout: Values) -> list[str]:
        """Return the unforgiven nodes that the rollout has cut off and that the database does not show as connected."""
        return [
            node["subject"]
            for node in self._nodes(rollout)
            if (rollout["rollout_id"], node["subject"]) in self.cut_off
            and not node["forgiven"]
            and (self._ledger.row("nodes", node["subject"]) or {}).get("state") != "connected"
        ]

    def _check_dispatch(self, rollout: Values, command: Values) -> Iterator[tuple[str, str]]:
        if rollout["state"] != "running":
            yield "only a running rollout dispatches", f"it is {rollout['state']}"
        failed = [node["subject"] for node in self._nodes(rollout) if _counts_as_failure(node)]
        if len(failed) > rollout["failures_max"]:
            yield "one failure too many halts a rollout", f"{failed} have failed"
        active = [row["node_id"] for row in self._commands(rollout) if _is_active(row)]
        if len(active) > rollout["at_once"]:
            yield "the concurrency limit is never exceeded", f"{active} are active"
        # A node that the change has cut off must hold its slot or count as a failure, so both limits together bound
        # the lost nodes. The active ones count too, because each may be lost next.
        elif len(lost := self._lost_nodes(rollout)) + len(active) > rollout["at_once"] + rollout["failures_max"]:
            yield "no rollout loses more nodes than its limits allow", f"{lost} are lost, and {active} are active"
        if len(attempts := self._attempts(rollout, command["node_id"])) > 1:
            yield "no node gets the command twice", str(attempts)

    def _check_end(self, rollout: Values) -> Iterator[tuple[str, str]]:
        # `met` counts the situations that the simulation has covered.
        self._frames.met[f"rollout-{rollout['state']}"] += 1
        self._frames.met.update("rollout-turn-missed" for row in self._commands(rollout) if self._is_replaceable(row))
        if rollout["type"] == "spec":
            superseded = [node for node in self._nodes(rollout) if node["reason"] == "superseded"]
            self._frames.met.update("rollout-superseded" for _ in superseded)
            return  # a spec rollout sends no commands
        for node in self._nodes(rollout):
            attempts = self._attempts(rollout, node["subject"])
            if len(attempts) > 1:  # a command that seemed to have expired has begun after all
                yield "no node gets the command twice", str(attempts)
            elif not attempts and node["reason"] != "node-forgotten":
                yield "every node gets the command", str(node)
            elif node["state"] == "succeeded" and attempts[0]["state"] != CommandState.SUCCEEDED:
                yield "a node has succeeded only if its command has", f"{node}: {attempts}"

    def _attempts(self, rollout: Values, node_id: str) -> list[Values]:
        """Return the rollout's commands for a node, without the expired ones that it may replace."""
        return [row for row in self._commands(rollout) if row["node_id"] == node_id and not self._is_replaceable(row)]

    def _is_replaceable(self, command: Values) -> bool:
        """Return whether a command expired and may be sent again: it never began, or may safely run once more."""
        has_expired = command["state"] == CommandState.EXPIRED or command["reason"] == "rejected-expired"
        return has_expired and (
            not self._frames.has_begun(command["id"])
            or self._frames.may_run_again(command["node_id"], command["id"], command["kind"])
        )

    def _commands(self, rollout: Values) -> list[Values]:
        return [row for row in self._ledger.rows["commands"].values() if row["batch_id"] == rollout["rollout_id"]]

    def _nodes(self, rollout: Values) -> list[Values]:
        return [row for row in self._ledger.rows["workflows"].values() if row["rollout_id"] == rollout["rollout_id"]]


def _is_active(command: Values) -> bool:
    """Return whether a command occupies a concurrency slot. The cancelled command of an abandoned node does not."""
    return command["state"] < TERMINAL_FROM and command["cancel_requested_at"] is None


def _counts_as_failure(node: Values) -> bool:
    """Return whether a node counts against the failure limit. Resuming a rollout forgives earlier failures."""
    return node["state"] == "failed" and not node["forgiven"]
