"""The life of a tunnel."""

import itertools

import pytest

from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.session.tunnels import TRANSITIONS, TunnelEvent, TunnelState, after_client, after_node

DATA = messages.TunnelFrame(data=messages.TunnelData(data=b"x"))
INPUT_END = messages.TunnelFrame(input_end=messages.TunnelInputEnd())
OPENED = messages.TunnelFrame(opened=messages.TunnelOpened())
CLOSED = messages.TunnelFrame(closed=messages.TunnelClosed())
ENDED = {TunnelState.CLOSED, TunnelState.LOST}


def test_every_life_can_end_and_an_end_is_final():
    for state in TunnelState:
        assert TRANSITIONS[state, TunnelEvent.CUT] in ENDED
    for (state, _), following in TRANSITIONS.items():
        assert state not in ENDED or following is state


def test_only_the_nodes_last_frame_is_an_orderly_end():
    closing = {event for (state, event), following in TRANSITIONS.items() if following is TunnelState.CLOSED != state}
    assert closing == {TunnelEvent.CLOSE}


def test_nothing_goes_either_way_before_the_node_has_opened():
    for after, frame in ((after_client, DATA), (after_client, INPUT_END), (after_node, DATA), (after_node, CLOSED)):
        with pytest.raises(Refused, match="the node was asked"):
            after(TunnelState.OPENING, frame)


def test_the_halves_end_in_any_order():
    for order in itertools.permutations((after_client, after_node)):
        state = after_node(TunnelState.OPENING, OPENED)
        for after in order:
            state = after(after(state, DATA), INPUT_END)
            with pytest.raises(Refused):
                after(state, DATA)
        assert after_node(state, CLOSED) is TunnelState.CLOSED


def test_an_end_does_not_speak_for_the_other():
    for after, frame in ((after_client, OPENED), (after_client, CLOSED), (after_node, messages.TunnelFrame())):
        with pytest.raises(Refused):
            after(TunnelState.OPEN, frame)
