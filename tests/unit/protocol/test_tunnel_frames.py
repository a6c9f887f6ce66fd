"""The command line's frames are those of the generated code."""

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bettercompute.errors import Refused
from bettercompute.protocol import messages, tunnel_frames
from bettercompute.protocol.tunnel_frames import Closed, Data, InputEnd, Opened

TEXTS = st.text(st.characters(exclude_categories=["Cs"]), max_size=300)
SIZES = st.integers(0, 65_535)


@given(st.binary(max_size=300))
def test_data_of_the_client_arrives(data):
    frame = messages.TunnelFrame.FromString(tunnel_frames.encode_data(data))
    assert frame == messages.TunnelFrame(data=messages.TunnelData(data=data))


def test_a_large_chunk_arrives():
    data = bytes(range(256)) * 256
    assert messages.TunnelFrame.FromString(tunnel_frames.encode_data(data)).data.data == data


@given(SIZES, SIZES)
def test_a_size_of_the_client_arrives(rows, columns):
    frame = messages.TunnelFrame.FromString(tunnel_frames.encode_resize(rows, columns))
    assert frame == messages.TunnelFrame(resize=messages.TunnelResize(rows=rows, columns=columns))


def test_the_offer_of_larger_frames_is_otherwise_a_sign_of_life():
    frame = messages.TunnelFrame.FromString(tunnel_frames.encode_output_limit(1 << 18))
    assert (frame.output_bytes_max, frame.WhichOneof("frame")) == (1 << 18, None)


def test_signs_of_the_client_arrive():
    assert messages.TunnelFrame.FromString(tunnel_frames.ALIVE).WhichOneof("frame") is None
    assert messages.TunnelFrame.FromString(tunnel_frames.INPUT_END).WhichOneof("frame") == "input_end"


@given(st.binary(max_size=300), st.integers(0, 2**32 - 1))
def test_data_of_the_node_is_read(data, channel):
    frame = messages.TunnelFrame(data=messages.TunnelData(channel=channel, data=data))
    assert tunnel_frames.decode_frame(frame.SerializeToString()) == Data(memoryview(data), channel)


@given(st.integers(-(2**31), 2**31 - 1), TEXTS, TEXTS)
def test_an_end_is_read(exit_code, reason, message):
    frame = messages.TunnelFrame(closed=messages.TunnelClosed(exit_code=exit_code, reason=reason, message=message))
    assert tunnel_frames.decode_frame(frame.SerializeToString()) == Closed(exit_code, reason, message)


def test_the_other_frames_of_the_node_are_read():
    opened = messages.TunnelFrame(opened=messages.TunnelOpened(tunnel_id="t", key="k", input_bytes_max=1 << 18))
    assert tunnel_frames.decode_frame(opened.SerializeToString()) == Opened("t", 1 << 18)
    ended = messages.TunnelFrame(input_end=messages.TunnelInputEnd())
    assert tunnel_frames.decode_frame(ended.SerializeToString()) == InputEnd()
    assert tunnel_frames.decode_frame(b"") is None


@given(st.binary(max_size=60))
def test_other_bytes_are_refused_or_skipped(data):
    with suppress(Refused):
        tunnel_frames.decode_frame(data)


@pytest.mark.parametrize(
    "data", [b"\x12", b"\x12\x05ab", b"\xff" * 11, b"\x0b", b"\x0a\x03\x0a\x01\xff", b"\x12\x02\x10\x01"]
)
def test_a_broken_frame_is_refused(data):
    with pytest.raises(Refused, match="invalid tunnel frame"):
        tunnel_frames.decode_frame(data)
