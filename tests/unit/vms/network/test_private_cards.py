"""Ranges and addresses of private networks."""

import contextlib
from ipaddress import IPv4Network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bettercompute.errors import Refused
from bettercompute.vms.network.private_cards import choose_address, parse_range


@given(st.text(max_size=20) | st.from_regex(r"(10|192|8)\.(0|168)\.[0-9]{1,3}\.0/[0-9]{1,2}", fullmatch=True))
def test_a_range_is_private_and_of_a_usable_size_or_refused(text):
    with contextlib.suppress(Refused):
        found = parse_range(text)
        assert (found.is_global, 8 <= found.num_addresses <= 65_536, str(found)) == (False, True, text.strip())


@pytest.mark.parametrize(("text", "cure"), [("10.0.0.5/24", "write 10.0.0.0/24"), ("8.8.8.0/24", "within 10.0.0.0/8")])
def test_a_wrong_range_is_refused_with_its_fix(text, cure):
    with pytest.raises(Refused, match=cure):
        parse_range(text)


def test_each_address_is_given_once():
    taken = []
    for _ in range(6):
        taken.append(choose_address(IPv4Network("10.0.0.8/29"), "", taken=taken, name="n"))
    assert taken == [f"10.0.0.{last}" for last in range(9, 15)]
    with pytest.raises(Refused, match="no free address"):
        choose_address(IPv4Network("10.0.0.8/29"), "", taken=taken, name="n")
