"""How many messages from its gateway a node has refused, according to its last status report."""

from __future__ import annotations

from google.protobuf.message import DecodeError

from bettercompute.models.nodes import RefusalShape
from bettercompute.protocol import messages


def refusals_of(report: bytes) -> list[RefusalShape]:
    """Return the refusal counts in a serialized StatusReport. An undecodable report has none."""
    try:
        refusals = messages.StatusReport.FromString(report).refusals
    except DecodeError:
        return []
    return [RefusalShape(what=item.what, reason=item.reason, count=item.count) for item in refusals]
