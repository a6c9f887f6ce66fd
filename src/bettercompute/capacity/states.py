"""The state of an instance, which follows from what is wanted and what its host has signed.

See docs/instance-states.md.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Final

from bettercompute.protocol import messages

__all__ = ["NOTHING", "State", "state_of"]

NOTHING: Final = messages.INSTANCE_STATE_UNSPECIFIED
"""The host has not reported on the current entry."""


class State(StrEnum):
    """What users see of an instance."""

    STARTING = "starting"
    RUNNING = "running"
    OFF = "off"
    """The guest has turned itself off."""
    STOPPING = "stopping"
    STOPPED = "stopped"
    FAILED = "failed"
    LOST = "lost"
    """The host had its disk, and has it no more."""
    DELETING = "deleting"
    DELETED = "deleted"


# By the wanted state: the state until the host has carried it out, and the states for the other reports.
_STATES: Final[Mapping[int, tuple[State, Mapping[int, State]]]] = {
    messages.INSTANCE_STATE_RUNNING: (
        State.STARTING,
        {
            messages.INSTANCE_STATE_RUNNING: State.RUNNING,
            messages.INSTANCE_STATE_STOPPED: State.OFF,
            messages.INSTANCE_STATE_FAILED: State.FAILED,
            messages.INSTANCE_STATE_DELETED: State.LOST,
        },
    ),
    messages.INSTANCE_STATE_STOPPED: (
        State.STOPPING,
        {
            messages.INSTANCE_STATE_STOPPED: State.STOPPED,
            messages.INSTANCE_STATE_FAILED: State.FAILED,
            messages.INSTANCE_STATE_DELETED: State.LOST,
        },
    ),
    messages.INSTANCE_STATE_DELETED: (State.DELETING, {messages.INSTANCE_STATE_DELETED: State.DELETED}),
}


def state_of(*, wanted: int, reported: int) -> State:
    """Return the state for two values of `InstanceState`. A report that this release does not know is as none."""
    underway, settled = _STATES[wanted]
    return settled.get(reported, underway)
