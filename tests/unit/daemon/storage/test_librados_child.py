"""What a monitor prints is not always JSON."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bettercompute.daemon.storage.librados_child import _parse_answer


@given(name=st.text() | st.sampled_from(["inf", 'a":nan,', "-inf\\"]), score=st.sampled_from(["inf", "-inf", "-nan"]))
def test_a_score_that_is_no_number_costs_no_other_value(name, score):
    printed = f'{{"pool_name":{json.dumps(name)},"score_acting":{score},"size":3}}'
    assert _parse_answer(printed.encode()) == {"pool_name": name, "score_acting": None, "size": 3}


def test_an_answer_that_is_cut_off_is_still_an_error():
    with pytest.raises(json.JSONDecodeError):
        _parse_answer(b'{"score_acting":inf,"si')
