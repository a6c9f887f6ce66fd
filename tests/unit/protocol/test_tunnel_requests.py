"""What may be asked of a tunnel."""

import json
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bettercompute.errors import Refused
from bettercompute.protocol.tunnel_requests import (
    ExecRequest,
    SshRequest,
    TcpRequest,
    TerminalSize,
    parse_request,
    request_fields,
)

TEXTS = st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]), max_size=20)
REQUESTS = st.one_of(
    st.builds(
        ExecRequest,
        why=TEXTS,
        argv=st.lists(TEXTS, max_size=4).map(tuple).filter(lambda argv: argv[:1] != ("",)),
        root=st.booleans(),
        directory=TEXTS,
        environment=st.dictionaries(st.from_regex(r"\A[A-Za-z_][A-Za-z0-9_]{0,9}\Z"), TEXTS, max_size=3),
        terminal=st.none() | st.builds(TerminalSize, st.integers(0, 65_535), st.integers(0, 65_535)),
    ),
    st.builds(TcpRequest, why=TEXTS, host=TEXTS.filter(bool), port=st.integers(1, 65_535)),
    st.builds(SshRequest, why=TEXTS, instance=TEXTS),
)


@given(REQUESTS)
@settings(max_examples=200)
def test_a_request_survives_its_way_through_json(request):
    assert parse_request(json.loads(json.dumps(request_fields(request)))) == request


@given(
    st.recursive(
        st.none() | st.booleans() | st.integers() | st.text(max_size=5),
        lambda inner: (
            st.lists(inner)
            | st.dictionaries(st.sampled_from(["op", "argv", "terminal", "environment", "port", "host", "rows"]), inner)
        ),
        max_leaves=12,
    )
)
@settings(max_examples=300)
def test_anything_else_is_refused(value):
    with suppress(Refused):
        assert parse_request(value)


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"op": "shell"}, "must be exec, tcp or ssh"),
        ({"op": "exec", "argv": "df -h"}, "must be a list of strings"),
        ({"op": "exec", "argv": [""]}, "the program first"),
        ({"op": "exec", "command": "df"}, "'command' is 'df': it is not a field"),
        ({"op": "exec", "environment": {"A=B": "c"}}, "must hold at most 64 variables"),
        ({"op": "exec", "terminal": {"rows": 40}}, "must be a size"),
        ({"op": "exec", "terminal": {"rows": True, "columns": 1}}, "must be a size"),
        ({"op": "exec", "directory": "/srv\0"}, "without NUL"),
        ({"op": "tcp", "port": 80}, "must be an address or a name"),
        ({"op": "tcp", "host": "::1"}, "must be a port"),
        ({"op": "tcp", "host": "::1", "port": "80"}, "must be a port"),
    ],
)
def test_the_sentence_names_field_value_and_rule(fields, said):
    with pytest.raises(Refused, match=said):
        parse_request(fields)
