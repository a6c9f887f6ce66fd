"""Amounts of money and quantities, as whole millionths. None of them is ever a float."""

from __future__ import annotations

import re
from typing import Final

__all__ = ["AMOUNT_MAX", "MILLION", "format_amount", "parse_amount"]

MILLION: Final = 1_000_000
AMOUNT_MAX: Final = 1_000_000_000 * MILLION

_DECIMALS_MAX: Final = 6
# The whole part and the decimals, as in `5`, `1.50` or `.5`. The lookahead requires at least one digit.
_NUMBER: Final = re.compile(r"(?=\.?[0-9])([0-9]{0,30})(?:\.([0-9]{1,30}))?")
_WITH_COMMA: Final = re.compile(r"([0-9]{1,12}),([0-9]{1,12})")


def parse_amount(text: str) -> int:
    """Return the millionths in a text such as `1.50`. Raises `ValueError` with the fix."""
    plain = text.strip()
    if plain.startswith(("-", "\N{MINUS SIGN}")):
        raise ValueError("it is negative: write 0 or more; `ledger credit` gives money back")
    if (comma := _WITH_COMMA.fullmatch(plain)) is not None:
        whole, rest = comma.groups()
        # `1,500` means 1500 in one country and 1.5 in the next, so suggest both readings.
        thousands = f"{whole}{rest} or " if len(rest) == 3 and int(whole) else ""
        raise ValueError(f"it is ambiguous with its comma: write {thousands}{whole}.{rest}")
    if (number := _NUMBER.fullmatch(plain)) is None:
        raise ValueError("it is not an amount: write digits and at most one point, such as 5 or 0.008")
    decimals = (number[2] or "").rstrip("0")
    if len(decimals) > _DECIMALS_MAX:
        raise ValueError(f"it has more than {_DECIMALS_MAX} decimals: round it")
    millionths = int(number[1] + decimals.ljust(_DECIMALS_MAX, "0"))
    if millionths > AMOUNT_MAX:
        raise ValueError(f"it is more than {AMOUNT_MAX // MILLION}: write a smaller amount")
    return millionths


def format_amount(millionths: int) -> str:
    """Return millionths exactly, with at least two decimals: `5.00`, `0.008`, `-2.50`."""
    whole, rest = divmod(abs(millionths), MILLION)
    decimals = f"{rest:06}".rstrip("0").ljust(2, "0")
    return f"{'-' if millionths < 0 else ''}{whole}.{decimals}"
