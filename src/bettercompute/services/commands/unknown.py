"""Errors for unknown command and batch ids."""

from __future__ import annotations

from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, refuse


def no_command(command_id: str) -> Refused:
    """Return the error for an unknown command id."""
    return refuse(Reason.NOT_FOUND, f"no command {command_id}: `commands list` shows the latest")


def no_batch(batch_id: str) -> Refused:
    """Return the error for an unknown batch id."""
    return refuse(Reason.NOT_FOUND, f"no batch {batch_id}: `commands list` shows the latest commands and their batches")
