"""The section `devices`. It is carried out in the background, and each assignment reports its own state."""

from __future__ import annotations

from collections.abc import Callable

from bettercompute.daemon.sections import SectionFailed
from bettercompute.protocol import messages

__all__ = ["DevicesSection"]


class DevicesSection:
    """Converges at once unless the assignments are refused, so that a GPU whose cleaning fails blocks no spec."""

    def __init__(self, *, refusal: Callable[[], SectionFailed | None], signed: Callable[[], bool]) -> None:
        self._refusal = refusal
        self._signed = signed

    def converge(self, spec: messages.NodeSpec) -> str:
        """Raise `SectionFailed` if the section has assignments that this node refuses."""
        entries = spec.devices.assignments
        if not entries:
            return ""
        if not all(entry.changed_at_ms > 0 for entry in entries):
            fix = "remove it, and use `better-compute bookings create`"
            raise SectionFailed("bad-value", f"an assignment without `changed_at_ms` is not carried out: {fix}")
        if (refusal := self._refusal()) is not None:
            raise refusal
        if not self._signed():
            raise SectionFailed("unsigned", "assignments require a signed spec: set `pki.command_signing`")
        return ""
