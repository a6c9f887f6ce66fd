"""The frames of shared tunnels decode to what was encoded, and other bytes are refused."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bettercompute.errors import Refused
from bettercompute.protocol.stream_frames import FrameKind, decode_frames, encode_header, encode_reset, encode_window

IDS = st.integers(0, 2**64 - 1)
FRAMES = st.one_of(
    st.tuples(st.sampled_from([FrameKind.OPEN, FrameKind.BLOCKED, FrameKind.END]), IDS, st.just(b"")),
    st.tuples(st.sampled_from([FrameKind.DATA, FrameKind.RESET]), IDS, st.binary(min_size=1, max_size=40)),
    st.tuples(st.just(FrameKind.WINDOW), IDS, st.binary(min_size=4, max_size=4)),
)


def encoded(frames):
    return b"".join(encode_header(kind, stream_id, len(payload)) + payload for kind, stream_id, payload in frames)


def decoded(message):
    return [(frame.kind, frame.stream_id, bytes(frame.payload)) for frame in decode_frames(message)]


@given(st.lists(FRAMES, min_size=1, max_size=5), st.integers(1, 10))
def test_whole_frames_decode_and_a_cut_one_is_refused(frames, cut_bytes):
    assert decoded(encoded(frames)) == frames
    with pytest.raises(Refused, match="cut off"):
        decode_frames(encoded(frames)[:-cut_bytes])


@given(st.lists(FRAMES, min_size=1, max_size=3), st.integers(0), st.integers(0, 255))
def test_an_altered_message_is_refused_or_means_exactly_its_bytes(frames, position, byte):
    message = bytearray(encoded(frames))
    message[position % len(message)] = byte
    try:
        found = decoded(bytes(message))
    except Refused:
        return
    assert encoded(found) == message


@given(st.binary(max_size=20).map(lambda data: data.decode(errors="surrogateescape")))
def test_the_message_of_a_reset_cannot_steer_a_terminal(text):
    (frame,) = decode_frames(encode_reset(1, reason="lost", message="\x1b[2J" + text * 100))
    reason, message = frame.cause
    assert (reason, message[:4], message.isprintable()) == ("lost", "?[2J", True)


def test_the_bytes_are_those_of_the_manual():
    assert encode_window(2, credit_bytes=65_536).hex(" ") == "03 00 00 00 00 00 00 00 02 00 04 00 01 00 00"
