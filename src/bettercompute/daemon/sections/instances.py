"""The section `instances`. A worker carries it out in the background, and each instance reports its own state."""

from __future__ import annotations

from collections.abc import Callable

from bettercompute.daemon.sections import SectionFailed
from bettercompute.protocol import messages

__all__ = ["InstancesSection"]


class InstancesSection:
    """Converges at once unless no guest can be hosted, so that one slow or failed guest blocks no spec."""

    def __init__(self, *, refusal: Callable[[], SectionFailed | None]) -> None:
        self.problem: Callable[[], SectionFailed | None] = _no_runtime
        self._refusal = refusal

    def converge(self, spec: messages.NodeSpec) -> str:
        """Raise `SectionFailed` if the section has guests and this node cannot host them."""
        has_guests = any(instance.runtime and instance.changed_at_ms for instance in spec.instances.instances)
        if has_guests and (problem := self._refusal() or self.problem()) is not None:
            raise problem
        return ""


def _no_runtime() -> SectionFailed:
    return SectionFailed("no-runtime", "this node has no runtime: install libvirt or set `[instances] runtime`")
