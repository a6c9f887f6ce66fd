"""Many names in little space, which may be pasted back."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bettercompute.cli.node_names import fold, unfold

NAMES = st.builds(
    "{}{}{}".format,
    st.sampled_from(["web-", "rack7-u", "gpu", "", "a.b-"]),
    st.integers(0, 30).flatmap(lambda number: st.sampled_from([str(number), f"{number:03}", f"{number:02}", ""])),
    st.sampled_from(["", ".dc1.example.com", "-x", "n"]),
).filter(bool)


@pytest.mark.parametrize(
    ("names", "folded"),
    [
        (["web-1"], "web-1"),
        (["web", "web1", "web2", "web3"], "web, web[1-3]"),
        (["web-2", "web-1"], "web-1, web-2"),
        (["web-1", "web-2", "web-3", "web-10", "db"], "db, web-[1-3,10]"),
        ([f"n{number:03}.dc1.example.com" for number in range(98, 103)], "n[098-102].dc1.example.com"),
        (["rack7-u1", "rack7-u2", "rack7-u3", "rack8-u1"], "rack7-u[1-3], rack8-u1"),
        (["0b1e-7a", "93c4-1f", "77aa-0c"], "0b1e-7a, 77aa-0c, 93c4-1f"),
    ],
)
def test_names_that_differ_in_a_number_stand_together(names, folded):
    assert fold(names) == folded


@given(st.lists(NAMES, max_size=40))
def test_folded_names_mean_the_same_nodes(names):
    assert sorted(unfold(fold(names))) == sorted(set(names))


@pytest.mark.parametrize(
    ("text", "names"),
    [
        (" web-1, web-2\tdb\n", ["web-1", "web-2", "db"]),
        ("web-[1-3, 7].example.com,db", [f"web-{number}.example.com" for number in (1, 2, 3, 7)] + ["db"]),
        ("web-[x]", ["web-[x]"]),
        ("", []),
    ],
)
def test_names_are_read_as_people_write_them(text, names):
    assert unfold(text) == names


@pytest.mark.parametrize("text", ["web-[3-1]", "web-[1-999999999]", "web-[1,,2]", "web-[1-]"])
def test_a_range_that_cannot_be_meant_is_named(text):
    with pytest.raises(ValueError, match=r"is not a range of nodes: write web-\[1-40,42\]"):
        unfold(text)
