"""Parses limits.conf(5) into the resource limits of one account.

A line is `<domain> <type> <item> <value>`. The domain selects accounts: a user, an `@group`, a range of ids, or `*`.
The type selects the *side* of the limit: `soft`, `hard`, or `-` for both.
"""

from __future__ import annotations

import re
import resource
from collections.abc import Mapping
from dataclasses import dataclass
from enum import IntEnum
from typing import Final, NamedTuple

__all__ = ["Account", "Limit", "parse_limits"]

_RLIMIT_LOCKS: Final = 10  # Python's `resource` lacks this constant
# Item -> (resource, factor that converts the file's unit to the kernel's, such as KiB to bytes).
_ITEMS: Final[Mapping[str, tuple[int, int]]] = {
    "as": (resource.RLIMIT_AS, 1024),
    "core": (resource.RLIMIT_CORE, 1024),
    "cpu": (resource.RLIMIT_CPU, 60),
    "data": (resource.RLIMIT_DATA, 1024),
    "fsize": (resource.RLIMIT_FSIZE, 1024),
    "locks": (_RLIMIT_LOCKS, 1),
    "memlock": (resource.RLIMIT_MEMLOCK, 1024),
    "msgqueue": (resource.RLIMIT_MSGQUEUE, 1),
    "nice": (resource.RLIMIT_NICE, 1),
    "nofile": (resource.RLIMIT_NOFILE, 1),
    "nproc": (resource.RLIMIT_NPROC, 1),
    "rss": (resource.RLIMIT_RSS, 1024),
    "rtprio": (resource.RLIMIT_RTPRIO, 1),
    "rttime": (resource.RLIMIT_RTTIME, 1),
    "sigpending": (resource.RLIMIT_SIGPENDING, 1),
    "stack": (resource.RLIMIT_STACK, 1024),
}
_SIDES: Final[Mapping[str, tuple[str, ...]]] = {"soft": ("soft",), "hard": ("hard",), "-": ("soft", "hard")}
_UNLIMITED: Final = frozenset({"unlimited", "infinity", "-1"})
_INFINITE: Final = 2**63  # this and any larger value mean that there is no limit
_NUMBER: Final = re.compile(r"-?\d{1,30}", re.ASCII)
# A range of uids, `FIRST:LAST`, or of gids, `@FIRST:LAST`. Either number may be missing.
_RANGE: Final = re.compile(r"(@?)(\d{0,10}):(\d{0,10})", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class Account:
    """The facts of a user that the domain of a line can match."""

    name: str
    uid: int
    gid: int
    groups: Mapping[int, str]
    """The name of each of its groups, including `gid`."""


class Limit(NamedTuple):
    """A limit in the kernel's units, or `RLIM_INFINITY`. None: that side stays as it is."""

    resource: int
    soft: int | None
    hard: int | None


class _Rank(IntEnum):
    """A line overrides the earlier lines of the same or a lower rank."""

    NO_MATCH = 0
    EVERYONE = 1
    GROUP = 2
    USER = 3


def parse_limits(
    text: str, account: Account, *, root_by_name_only: bool, files_max: int
) -> tuple[tuple[Limit, ...], int | None]:
    """Return the account's limits, and its nice value if one is set. `files_max` is the kernel's bound on `nofile`.

    With `root_by_name_only`, lines for `*` and for groups do not apply to root.
    """
    # Both are keyed by (item, side). The item `priority` is no resource limit, so its side is "".
    values: dict[tuple[str, str], int] = {}
    ranks: dict[tuple[str, str], _Rank] = {}
    for line in text.split("\n"):
        domain, *fields = line.partition("#")[0].split() or [""]
        rank = _rank(domain, account)
        is_root_exempt = root_by_name_only and account.uid == 0 and rank is not _Rank.USER
        if rank is _Rank.NO_MATCH or is_root_exempt:
            continue
        if fields == ["-"] and rank is not _Rank.EVERYONE:  # exempts the domain from all limits
            return (), None
        if len(fields) < 3:
            continue
        sides, item, word = (field.lower() for field in fields[:3])
        if (value := _value(item, word, files_max=files_max)) is None:
            continue
        for side in _SIDES.get(sides, ()):
            key = (item, "" if item == "priority" else side)
            if rank < ranks.get(key, _Rank.NO_MATCH):
                break  # as in pam_limits, a line that is outranked for the soft limit does not set the hard one either
            ranks[key], values[key] = rank, value
    return _limits_of(values), values.get(("priority", ""))


def _limits_of(values: Mapping[tuple[str, str], int]) -> tuple[Limit, ...]:
    """Join the soft and the hard value of each item into one limit."""
    limits = []
    for item, (code, _) in _ITEMS.items():
        soft, hard = values.get((item, "soft")), values.get((item, "hard"))
        if soft is not None or hard is not None:
            limits.append(Limit(code, soft, hard))
    return tuple(limits)


def _rank(domain: str, account: Account) -> _Rank:
    if domain == "*":
        return _Rank.EVERYONE
    if span := _RANGE.fullmatch(domain):
        of_groups, first, last = span.groups()
        number = account.gid if of_groups else account.uid
        if first:  # `FIRST:` has no upper bound
            matches = int(first) <= number <= int(last or number)
        else:  # `:N` is exactly N, and it also matches a supplementary group
            matches = bool(last) and int(last) in (account.groups if of_groups else {number})
    elif domain.startswith("@"):
        matches = domain[1:] in account.groups.values()
    else:
        matches = domain == account.name
    if not matches:
        return _Rank.NO_MATCH
    return _Rank.GROUP if domain.startswith("@") else _Rank.USER


def _value(item: str, word: str, *, files_max: int) -> int | None:
    """Return a value in the kernel's units. None: the item is unknown, or the value invalid."""
    digits = _NUMBER.match(word)  # pam_limits also ignores what follows the digits
    if item in {"nice", "priority"}:
        if digits is None:
            return None
        nice = max(-20, min(19, int(digits[0])))
        return nice if item == "priority" else 20 - nice  # RLIMIT_NICE counts from 1 (nice 19) to 40 (nice -20)
    if item not in _ITEMS:
        return None
    if word in _UNLIMITED:
        value = _INFINITE
    elif digits and int(digits[0]) >= 0:
        _, unit_factor = _ITEMS[item]
        value = int(digits[0]) * unit_factor
    else:
        return None
    if item == "nofile":
        return min(value, files_max)
    return value if value < _INFINITE else resource.RLIM_INFINITY
