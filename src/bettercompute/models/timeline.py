"""The history of a node or an instance."""

from __future__ import annotations

from typing import Any, Literal

from bettercompute.models.model import Model, Time

__all__ = ["Source", "TimelineEntry"]

Source = Literal["event", "command", "audit", "node"]


class TimelineEntry(Model):
    """Something that happened to a node."""

    at: Time | None
    """When it happened. Events that the node reported use the node's clock."""
    source: Source
    """`event`: an event of the control plane. `node`: an event that the node reported."""
    type: str
    """The type of the event, the kind of the command, or the action of the audit entry."""
    text: str
    """A readable description."""
    details: dict[str, Any]
    """More facts. Their keys depend on `source` and `type`."""
