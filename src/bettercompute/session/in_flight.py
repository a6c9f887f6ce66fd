"""Records of the commands that are in flight when a node reconnects, and of their outcomes."""

from __future__ import annotations

from dataclasses import dataclass

from bettercompute.delivery.commands import CommandState


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandInFlight:
    """A command of the node that is dispatched, acked or running."""

    command_id: str
    kind: str
    lane: int
    seq: int
    state: CommandState
    attempt: int
    sent_boot_id: str
    """The boot to which it was last sent."""
    cancel_requested: bool
    body: bytes
    signature: bytes = b""
    batch_approval: bytes = b""
    batch_proof: bytes = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandEnd:
    """A final state that `session.resume` gave a command. It is written only while the command is in flight."""

    command_id: str
    state: CommandState
    reason: str
    message: str
