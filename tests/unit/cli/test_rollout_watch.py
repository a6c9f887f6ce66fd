"""The summary of a rollout that has stopped."""

from types import SimpleNamespace

from bettercompute.cli.rollout_watch import read_outcome


def test_a_node_that_failed_without_a_command_counts_once():
    nodes = [
        {"node_id": "n1", "state": "failed", "command_id": None, "message": "offline"},
        {"node_id": "n2", "state": "waiting", "command_id": None, "message": ""},
    ]
    outcome = read_outcome(SimpleNamespace(pages=lambda _: nodes), {"rollout_id": "r1"})
    assert (outcome.unable, outcome.not_asked) == ({"offline": ["n1"]}, ["n2"])
