"""Amounts are read and written exactly, or refused with the cure."""

from decimal import Decimal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bettercompute.billing.amounts import AMOUNT_MAX, format_amount, parse_amount


@given(st.integers(0, AMOUNT_MAX))
def test_what_is_written_is_read_back_and_is_the_same_decimal(millionths):
    text = format_amount(millionths)
    assert parse_amount(text) == millionths == Decimal(text).scaleb(6)
    assert Decimal(format_amount(-millionths)) == -Decimal(text)


@given(st.text(alphabet="0123456789.,-+e \u00a0_\u0661", max_size=12))
def test_a_text_is_refused_or_means_what_decimal_says(text):
    try:
        millionths = parse_amount(text)
    except ValueError:
        return
    assert millionths == Decimal(text.strip()).scaleb(6)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("1,500", "ambiguous with its comma: write 1500 or 1.500"),
        ("0,008", "write 0.008"),
        ("1,50", "write 1.50"),
        ("-1", "negative: write 0 or more"),
        ("\u22121", "negative"),
        ("1e3", "is not an amount"),
        ("\u20ac5", "is not an amount"),
        ("1.000,50", "is not an amount"),
        ("", "is not an amount"),
        ("0.0000001", "more than 6 decimals"),
        ("1000000001", "write a smaller amount"),
    ],
)
def test_a_doubtful_amount_is_refused_with_the_fix(text, says):
    with pytest.raises(ValueError, match=says):
        parse_amount(text)
