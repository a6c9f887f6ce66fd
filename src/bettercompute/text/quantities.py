"""Parse durations and sizes for command lines, configurations and requests.

Both parsers raise `ValueError` with examples. They use only integers, which avoids floating-point errors.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

DURATION_FORMS: Final = "write 90s, 5m, 24h or 7d, also 1h30m"
SIZE_FORMS: Final = "write 500KB, 10MiB or 2GiB"

BIT_UNITS: Final = {"g": 10**9, "m": 10**6, "k": 10**3}
SECOND_MS: Final = 1_000
_MINUTE_MS: Final = 60_000
_HOUR_MS: Final = 3_600_000
_DAY_MS: Final = 86_400_000

# There is no unit for months, because their lengths differ.
_DURATION_UNITS: Final[Mapping[str, int]] = MappingProxyType(
    dict.fromkeys(("ms", "msec", "msecs", "millisecond", "milliseconds"), 1)
    | dict.fromkeys(("s", "sec", "secs", "second", "seconds"), SECOND_MS)
    | dict.fromkeys(("m", "min", "mins", "minute", "minutes"), _MINUTE_MS)
    | dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), _HOUR_MS)
    | dict.fromkeys(("d", "day", "days"), _DAY_MS)
    | dict.fromkeys(("w", "week", "weeks"), 7 * _DAY_MS)
)
# The unit of a trailing bare number: 1h30 is 1h30m, and 5m30 is 5m30s. After other units it would be ambiguous.
_NEXT_SMALLER: Final[Mapping[int, int]] = MappingProxyType({_HOUR_MS: _MINUTE_MS, _MINUTE_MS: SECOND_MS})

_FIELD_UNITS: Final[Mapping[str, int]] = MappingProxyType({"ms": 1, "s": SECOND_MS, "days": _DAY_MS})

# `10M` means 10 MiB, as for `dd`, `qemu` and systemd.
_SIZE_UNITS: Final[Mapping[str, int]] = MappingProxyType(
    dict.fromkeys(("", "b", "byte", "bytes"), 1)
    | {f"{letter}b": 1_000**power for power, letter in enumerate("kmgt", start=1)}
    | {f"{letter}{end}": 1_024**power for power, letter in enumerate("kmgt", start=1) for end in ("", "i", "ib")}
)

# A number with its unit.
# Only ASCII digits. `\s` includes the non-breaking space that word processors put before a unit.
_PART = re.compile(r"\s*(?P<whole>[0-9]{1,12})(?:\.(?P<fraction>[0-9]{1,9}))?\s*(?P<unit>[a-zA-Z]*)")
# An ISO 8601 duration in lower case, such as p1dt2h.
_ISO = re.compile(
    r"p(?:(?P<w>[0-9.]+)w)?(?:(?P<d>[0-9.]+)d)?(?:t(?:(?P<h>[0-9.]+)h)?(?:(?P<m>[0-9.]+)m)?(?:(?P<s>[0-9.]+)s)?)?",
)


def parse_duration_ms(text: str, *, bare_ms: int = SECOND_MS) -> int:
    """Return a duration in milliseconds. A number without a unit is multiplied by `bare_ms`.

    Raises `ValueError` with the valid forms.
    """
    plain = text.strip()
    iso = _ISO.fullmatch(plain.lower())
    if iso is not None:  # p1dt2h becomes "1d 2h"
        plain = " ".join(f"{number}{unit}" for unit, number in iso.groupdict().items() if number)
    total_ms, position, previous_unit_ms = 0, 0, 0
    while position < len(plain):
        part = _PART.match(plain, position)
        if part is None:
            break
        if part["unit"]:
            unit_ms = _DURATION_UNITS.get(part["unit"].lower(), 0)
        elif previous_unit_ms:  # a bare number after a unit, as in 1h30
            unit_ms = _NEXT_SMALLER.get(previous_unit_ms, 0)
        else:  # a bare number at the start
            unit_ms = bare_ms
        # Stop at an unknown unit (0), or at one that is not smaller than the previous one. The rest is refused below.
        if not unit_ms or (previous_unit_ms and unit_ms >= previous_unit_ms):
            break
        total_ms += _scaled(part, unit_ms)
        position = part.end()
        previous_unit_ms = unit_ms
    if not plain or position < len(plain):
        raise ValueError(f"{text!r} is not a duration; {DURATION_FORMS}")
    return total_ms


def parse_size_bytes(text: str) -> int:
    """Return a size in bytes. A number without a unit is in bytes. Raises `ValueError` with the valid forms."""
    part = _PART.fullmatch(text.strip())
    unit_bytes = _SIZE_UNITS.get(part["unit"].lower()) if part is not None else None
    if part is None or unit_bytes is None:
        raise ValueError(f"{text!r} is not a size; {SIZE_FORMS}")
    return _scaled(part, unit_bytes)


def format_size(size_bytes: int) -> str:
    """Return a size for people, such as `48 GiB` or `1.5 TiB`."""
    for name, unit in (("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if size_bytes >= unit:
            return f"{size_bytes / unit:,.1f}".removesuffix(".0") + f" {name}"
    return f"{size_bytes} B"


def format_traffic(size_bytes: int) -> str:
    """Return an amount of traffic in the decimal units in which it is sold, such as `1.5 TB`."""
    for name, unit in (("TB", 10**12), ("GB", 10**9), ("MB", 10**6), ("KB", 10**3)):
        if size_bytes >= unit:
            return f"{size_bytes / unit:,.2f}".rstrip("0").removesuffix(".") + f" {name}"
    return f"{size_bytes} B"


def format_bit_rate(bits_per_second: int) -> str:
    """Return a rate as `--bandwidth` takes it."""
    fitting_units = ((letter, unit) for letter, unit in BIT_UNITS.items() if bits_per_second >= unit)
    letter, unit = next(fitting_units, ("k", 1_000))
    return f"{bits_per_second / unit:g}{letter.upper()}bit"


def format_duration(duration_ms: int) -> str:
    """Return a duration in the largest unit without a fraction. `parse_duration_ms` can read it."""
    for name, unit_ms in (("d", _DAY_MS), ("h", _HOUR_MS), ("m", _MINUTE_MS), ("s", SECOND_MS)):
        if duration_ms and duration_ms % unit_ms == 0:
            return f"{duration_ms // unit_ms}{name}"
    return f"{duration_ms}ms"


def format_period(duration_ms: int) -> str:
    """Return a measured duration, rounded up to a second: `42s`, `4m 10s`, `1d 2h 5s`."""
    left_ms = duration_ms + SECOND_MS - 1  # rounds up, because the loop drops what is left below a second
    parts = []
    for name, unit_ms in (("d", _DAY_MS), ("h", _HOUR_MS), ("m", _MINUTE_MS), ("s", SECOND_MS)):
        count, left_ms = divmod(left_ms, unit_ms)
        if count:
            parts.append(f"{count}{name}")
    return " ".join(parts) or "0s"


def format_age(age_ms: int | None) -> str:
    """Return an age in the largest unit that fits at least twice: `42s`, `3m`, `5h`, `2d`; a dash for None."""
    if age_ms is None:
        return "-"
    for name, unit_ms in (("d", _DAY_MS), ("h", _HOUR_MS), ("m", _MINUTE_MS)):
        if age_ms >= 2 * unit_ms:
            return f"{age_ms // unit_ms}{name}"
    return f"{max(age_ms, 0) // SECOND_MS}s"


def describe_time_left(left_ms: int) -> str:
    """Return a remaining time, rounded for people: `45 s`, `8 h 3 min`, `80 days`."""
    seconds = -(-max(0, left_ms) // SECOND_MS)  # rounds up
    if seconds < 600:
        return f"{seconds} s"
    if left_ms >= 2 * _DAY_MS:
        return f"{left_ms // _DAY_MS} days"
    # The nearest minute: a lock of one hour that was set a moment ago is "1 h", not "59 min".
    hours, minutes = divmod(round(left_ms / _MINUTE_MS), 60)
    return " ".join(f"{count} {unit}" for count, unit in ((hours, "h"), (minutes, "min")) if count)


def parse_for_field(name: str, text: str) -> int | None:
    """Convert `text` to the unit that the field's name ends in: `5s` for `delay_ms` is 5000.

    A bare number is already in that unit. Return None if the name has no unit, or the text is not a whole number of
    that unit. Then the field's own parser reports the error.
    """
    try:
        if name.endswith("_bytes"):
            return parse_size_bytes(text)
        unit_ms = _FIELD_UNITS.get(name.rpartition("_")[2])
        is_rate = "_per_" in name  # such as `handshakes_per_s`
        if unit_ms is None or is_rate:
            return None
        duration_ms = parse_duration_ms(text, bare_ms=unit_ms)
    except ValueError:
        return None
    return duration_ms // unit_ms if duration_ms % unit_ms == 0 else None


def _scaled(part: re.Match[str], unit: int) -> int:
    """Return a match of `_PART`, times `unit`, as a whole number of milliseconds or bytes.

    Fractions are rounded up, so that a small value does not become 0.
    """
    fraction = part["fraction"] or ""
    scale: int = 10 ** len(fraction)
    digits = int(part["whole"] + fraction)  # 1.25 is the digits 125 with the scale 100
    return -(-digits * unit // scale)
