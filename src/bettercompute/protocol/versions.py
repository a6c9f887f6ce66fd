"""Negotiate the protocol version (docs/internals/protocol.md, "Versions and capabilities").

Both sides use the highest version that both support. If there is none, the daemon gets `upgrade_required` and only
`daemon.upgrade` commands. So a fleet can be upgraded over any number of releases without manual work on the machines.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from bettercompute.errors import Refused
from bettercompute.protocol.statuses import STATUS_OF, Reason

UPGRADE_KIND = "daemon.upgrade"
DOWNGRADE_KIND = "daemon.downgrade"
RELEASE_KINDS = frozenset({UPGRADE_KIND, DOWNGRADE_KIND})
"""The kinds that replace `bcd`."""


class InvalidConfig(Refused):
    """An invalid configuration value. It is refused before anything starts."""

    def __init__(self, message: str) -> None:
        super().__init__(message, status=STATUS_OF[Reason.INVALID_CONFIG], reason=Reason.INVALID_CONFIG)


@dataclass(frozen=True, slots=True)
class ProtocolRange:
    """The versions that a gateway or daemon supports, with both ends included.

    Raises:
        InvalidConfig: a limit is not a whole number, the minimum is below 1, or the maximum is below the minimum.
    """

    min: int
    max: int

    def __post_init__(self) -> None:
        for name, bound in (("min", self.min), ("max", self.max)):
            # In Python a bool is an int, but it is not a valid version.
            if type(bound) is not int:
                raise InvalidConfig(f"protocol {name} is {bound!r}: it must be a whole number")
        if self.min < 1:
            raise InvalidConfig(f"protocol min is {self.min}: versions begin at 1")
        if self.max < self.min:
            raise InvalidConfig(f"protocol max is {self.max}, below min {self.min}: swap or widen them")


# The versions that this release supports on both sides.
PROTOCOL_VERSION = ProtocolRange(min=1, max=1)


@dataclass(frozen=True, slots=True)
class Negotiated:
    """The outcome of version negotiation, which is sent in Welcome."""

    protocol_version: int
    upgrade_required: bool


def negotiate(gateway: ProtocolRange, *, proto_min: int, proto_max: int) -> Negotiated:
    """Return the highest common version.

    The daemon's range may be empty or outdated, for example 0 to 0. Then there is no common version.
    """
    highest = min(gateway.max, proto_max)
    if highest >= max(gateway.min, proto_min):
        return Negotiated(protocol_version=highest, upgrade_required=False)
    return Negotiated(protocol_version=gateway.min, upgrade_required=True)


VERSION_CHARS_MAX = 64
_RELEASE = re.compile(
    r"(?P<numbers>\d{1,9}(\.\d{1,9}){0,5})((?P<stage>a|b|rc)(?P<stage_number>\d{1,9}))?"
    r"(\.post(?P<post>\d{1,9}))?(\.dev(?P<dev>\d{1,9}))?",
    re.ASCII,
)
_STAGES = ("dev", "a", "b", "rc", "final")


def release_order(version: str) -> tuple[object, ...]:
    """Return a key that sorts versions of `bcd` as Python packages are sorted: 1.0.dev1, 1.0a1, 1.0rc1, 1.0, 1.0.post1.

    Raises:
        ValueError: the text is not a valid version.
    """
    found = _RELEASE.fullmatch(version)
    if found is None or len(version) > VERSION_CHARS_MAX:
        raise ValueError(f"{version[:VERSION_CHARS_MAX]!r} is not a version such as 1.4.2 or 1.5.0rc1")
    numbers = [int(number) for number in found["numbers"].split(".")]
    while len(numbers) > 1 and numbers[-1] == 0:
        numbers.pop()
    is_dev, post = found["dev"] is not None, int(found["post"] or -1)
    stage = found["stage"] or ("dev" if is_dev and post < 0 else "final")
    # A development version comes before the version that it leads to.
    dev_order = (0, int(found["dev"])) if is_dev else (1, 0)
    return (*numbers, -1), _STAGES.index(stage), int(found["stage_number"] or 0), post, dev_order


def is_older(version: str, *, than: str) -> bool:
    """Return whether a version is older than another. A text that is not a version is neither older nor newer."""
    try:
        return release_order(version) < release_order(than)
    except ValueError:
        return False
