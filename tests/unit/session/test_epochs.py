"""Epochs rise over restores, and fences compare the whole session."""

from __future__ import annotations

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from bettercompute.session import epochs
from bettercompute.session.epochs import EpochFence


@pytest.mark.parametrize(
    ("row", "last", "epoch", "behind"),
    [
        (0, 0, 1, False),
        (7, 3, 8, False),
        (7, 7, 8, False),
        (7, 9, 10, True),
        (7, 1_000_007, 1_000_008, True),
        (7, 1_000_008, 8, True),
        (7, 2**63 - 1, 8, True),
    ],
)
def test_epochs_rise_also_after_a_restore(row, last, epoch, *, behind):
    assert epochs.next_epoch(row_epoch=row, last_epoch=last) == epochs.NextEpoch(epoch, behind)


@pytest.mark.parametrize(
    ("row", "last", "behind"),
    [(7, 6, False), (7, 7, False), (7, 8, True), (7, 1_000_007, True), (7, 1_000_008, False)],
)
def test_a_row_is_behind_only_what_is_later_and_credible(row, last, *, behind):
    """Equal is not behind: a restored row switches the search for forks off."""
    assert epochs.is_behind(row_epoch=row, last_epoch=last) is behind


@pytest.mark.parametrize(
    ("told", "kept"), [(-1, 5), (0, 5), (1, 1), (4, 4), (2**63 - 1, 2**63 - 1), (2**63, 5)], ids=str
)
def test_a_daemon_keeps_the_epoch_it_is_told_if_it_can_be_one(told, kept):
    assert epochs.epoch_after_welcome(5, told=told) == kept
    assert epochs.is_possible(told) is (kept == told)


@pytest.mark.parametrize(
    ("epoch", "session_id", "gateway_id", "holds"),
    [(3, "s", "g", True), (4, "s", "g", False), (3, "t", "g", False), (3, "s", "h", False), (3, "s", "", False)],
)
def test_a_fence_compares_all_three(epoch, session_id, gateway_id, *, holds):
    fence = epochs.EpochFence(node_id="n", session_epoch=3, session_id="s", gateway_id="g")
    assert epochs.holds(fence, row_epoch=epoch, row_session_id=session_id, row_gateway_id=gateway_id) is holds


def test_zombies_are_what_a_chunk_did_not_match():
    assert epochs.zombies(["a", "b", "c"], matched={"b"}) == ("a", "c")


STEPS = settings(max_examples=40, stateful_step_count=40)


class Epochs(RuleBasedStateMachine):
    """One row, gateways that write by their fences, restored backups: for the daemon, epochs rise all the same."""

    def __init__(self):
        super().__init__()
        self.row = EpochFence("n", 0, "", "")
        self.last_epoch = 0
        self.given = []
        self.backups = [self.row]
        self.fences = []

    @rule(gateway=st.sampled_from("abc"))
    def hello(self, gateway):
        following = epochs.next_epoch(row_epoch=self.row.session_epoch, last_epoch=self.last_epoch)
        assert following.behind == (self.last_epoch > self.row.session_epoch)
        assert following.epoch > max(self.row.session_epoch, self.last_epoch)
        self.given.append(following.epoch)
        self.row = EpochFence("n", following.epoch, f"s{len(self.given)}", gateway)
        self.fences.append(self.row)

    @precondition(lambda self: self.given)
    @rule()
    def welcome(self):
        kept = epochs.epoch_after_welcome(self.last_epoch, told=self.given[-1])
        assert kept == self.given[-1]
        self.last_epoch = kept

    @rule(told=st.sampled_from([0, -1, 2**63]))
    def nonsense(self, told):
        assert epochs.epoch_after_welcome(self.last_epoch, told=told) == self.last_epoch

    @rule()
    def back_up(self):
        self.backups.append(self.row)

    @rule(data=st.data())
    def restore(self, data):
        self.row = data.draw(st.sampled_from(self.backups))

    @precondition(lambda self: self.fences)
    @rule(data=st.data())
    def write(self, data):
        """Only the fence of the session that the row names matches it."""
        fence = data.draw(st.sampled_from(self.fences))
        row = self.row
        matches = epochs.holds(
            fence, row_epoch=row.session_epoch, row_session_id=row.session_id, row_gateway_id=row.gateway_id
        )
        assert matches == (fence == row)
        assert epochs.zombies(["n"], matched={"n"} if matches else set()) == (() if matches else ("n",))

    @invariant()
    def no_session_is_named_twice(self):
        assert len({(fence.session_epoch, fence.session_id) for fence in self.fences}) == len(self.fences)


TestEpochs = Epochs.TestCase
TestEpochs.settings = STEPS
