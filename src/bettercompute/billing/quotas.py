"""How much a customer may hold. See docs/customers/accounts.md."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quantities import format_size
from bettercompute.text.quoting import shown

__all__ = ["DEFAULTS", "Holding", "Quotas", "changed", "check", "is_limited", "show", "word_for"]

Quotas = Mapping[str, int | None]
"""A customer's limits, keyed by the field names of `Holding`. None: no limit."""


class Holding(NamedTuple):
    """A customer's quota usage, or what a request adds to it."""

    instances: int = 0
    vcpus: int = 0
    memory_bytes: int = 0
    disk_bytes: int = 0
    addresses: int = 0
    gpus: int = 0
    snapshots: int = 0
    backups: int = 0
    networks: int = 0
    floating: int = 0
    """Floating IP addresses and prefixes."""
    ports: int = 0
    """Public ports."""

    def less(self, other: Holding) -> Holding:
        """Return this holding minus `other`, field by field."""
        return Holding(*(value - other_value for value, other_value in zip(self, other, strict=True)))


# By default these resources have no limit, and all others have a quota of 0.
_UNLIMITED: Final = ("instances", "vcpus", "memory_bytes", "disk_bytes", "addresses")
DEFAULTS: Final[Quotas] = {name: None if name in _UNLIMITED else 0 for name in Holding._fields}

# A size quota below this is refused, because its unit was probably forgotten.
_BYTES_MIN: Final = 1 << 20


def word_for(name: str) -> str:
    """Return what `--quota` calls a quota."""
    return name.removesuffix("_bytes")


def show(name: str, value: int | None) -> str:
    """Format a limit or a usage for a message."""
    if value is None:
        return "no limit"
    return format_size(value) if value and name.endswith("_bytes") else f"{value:,}"


def changed(quotas: Quotas, asked: Quotas) -> dict[str, int | None]:
    """Return the quotas with the requested changes. Refuses invalid ones."""
    for name, limit in asked.items():
        if name not in DEFAULTS:
            raise refuse(Reason.BAD_REQUEST, f"there is no quota {shown(name)}: there are {', '.join(DEFAULTS)}")
        is_size = name.endswith("_bytes")
        if limit is not None and (limit < 0 or (is_size and 0 < limit < _BYTES_MIN)):
            fix = "a size with its unit, such as 64GiB" if is_size else "0 or more"
            raise refuse(Reason.BAD_REQUEST, f"the quota {word_for(name)} cannot be {limit}: give {fix}")
    return {**DEFAULTS, **quotas, **asked}


def is_limited(quotas: Quotas, more: Holding) -> bool:
    """Return whether a request asks for more of something that has a limit."""
    return any(requested > 0 and quotas[name] is not None for name, requested in more._asdict().items())


def check(quotas: Quotas, held: Holding, more: Holding, *, customer: str, included: Holding | None = None) -> None:
    """Refuse a request that exceeds a quota. A resource that it does not increase may already be over its limit.

    `held` is the current usage, and `more` is what the request adds. `included` is what a shop has sold together with
    the instance, such as snapshots. It is used up before any quota, and here it only changes the message.
    """
    for name, used, requested in zip(Holding._fields, held, more, strict=True):
        if requested > 0 and (limit := quotas[name]) is not None and used + requested > limit:
            word = word_for(name)
            problem = (
                f"the quota {word} of {customer} is {show(name, limit)}, with {show(name, used)} in use, and this "
                f"needs {show(name, requested)} more"
            )
            if included is not None and (count := getattr(included, name)):
                used_up = f"the {word} that this instance's order includes ({count}) are used up"
                problem = f"{used_up}; {problem}" if limit else f"{used_up}, and {customer} has no quota for more"
            raise refuse(
                Reason.OVER_QUOTA,
                problem,
                fix=f"raise it with `better-compute customers set {customer} --quota {word}=N`, or add --over-quota",
                customer_fix="give something up, or contact support to raise it",
            )
