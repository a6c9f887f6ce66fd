"""Counts of frames that a daemon refused, by kind of content and reason.

A gateway that alters, invents or repeats commands does not succeed, but operators must be able to see the attempts.
Status reports and `bcd status` show the counts of this process. No rule depends on them.
See docs/reference/threat-model.md, "What a compromised gateway can do".
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum

from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_RELAY_REFUSALS
from bettercompute.session.fast_replace import fast_replace
from bettercompute.session.node.state import DaemonSession

OTHER = "other"
"""Replaces both kind and reason once the table is full. The daemon's own reasons never fill it."""


class Relayed(StrEnum):
    """The kinds of content that a gateway relays or sends."""

    WELCOME = "welcome"
    COMMAND = "command"
    CANCEL = "cancel"
    DESIRED_STATE = "desired-state"
    TRUST_BUNDLE = "trust-bundle"
    APPROVER_SET = "approver-set"
    IDENTITY = "identity"
    """The answer to a renewal."""
    FRAME = "frame"
    TICKET = "ticket"
    """The ticket of a tunnel, which was not opened."""


def count_refusal(state: DaemonSession, what: Relayed, reason: str) -> DaemonSession:
    """Return the state after one more refusal; the next heartbeat reports it."""
    key = (what.value, reason)
    if key not in state.refused and len(state.refused) >= MAX_RELAY_REFUSALS - 1:
        key = (OTHER, OTHER)
    refused = {**state.refused, key: state.refused.get(key, 0) + 1}
    return fast_replace(state, refused=refused, refused_reported=False)


def reported(refused: Mapping[tuple[str, str], int]) -> list[messages.RelayRefusal]:
    """Return the counts as a status report carries them."""
    return [
        messages.RelayRefusal(what=what, reason=reason, count=count)
        for (what, reason), count in sorted(refused.items())
    ]
