"""The reconcilers of the spec's sections, one per file. A section without one is reported as unsupported.

To add one, write a class with `converge`, and construct it in `daemon/spec/node_spec.py`. See
docs/internals/extending.md, "A spec section".
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from bettercompute.delivery.spec_values import faults
from bettercompute.protocol import messages


class SectionFailed(Exception):
    """A section could not be reconciled: a short stable reason and a message.

    `unit` names the unit that it is about, such as `host.telemetry`. `causes` are the problems of single units.
    """

    def __init__(self, reason: str, message: str, *, unit: str = "", causes: Sequence[SectionFailed] = ()) -> None:
        super().__init__(message)
        self.reason = reason
        self.message = message
        self.unit = unit
        self.causes = causes


class SectionPending(SectionFailed):
    """A section is not reconciled yet, and work on it continues in the background."""

    def __init__(self, message: str, *, unit: str = "", causes: Sequence[SectionFailed] = ()) -> None:
        super().__init__("", message, unit=unit, causes=causes)


class SpecSection(Protocol):
    """Reconciles one section. It runs in a thread, so it may block."""

    def converge(self, spec: messages.NodeSpec) -> str:
        """Apply the section and check the result. Return a message for people, or an empty text.

        It is called periodically, and changes nothing if the host is as desired. If the spec has no such section, it
        restores the host's own configuration. Raises `SectionFailed`.
        """
        ...


def require_valid(spec: messages.NodeSpec, section: str) -> None:
    """Raise `SectionFailed` for values that this daemon does not accept, even if the control plane did."""
    errors = faults(spec, section)
    if errors:
        raise SectionFailed("bad-value", "; ".join(fault.sentence() for fault in errors[:3]))
