"""Failures of QEMU's guest agent to freeze or thaw file systems or set the clock, and how a host reports them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from bettercompute.protocol import messages
from bettercompute.vms.guest import agent_use

__all__: list[str] = []

_FROZEN: Final = (
    "the guest agent has not confirmed a thaw, so the guest may be unable to write: if it hangs, run "
    "`instances restart --force`"
)
_FREEZE_FAILED: Final = (
    "a freeze of its file systems has failed, so backups and snapshots are now crash-consistent: fix the guest and run "
    "`instances set --freeze`, or accept that with `--no-freeze`"
)
_CLOCK_BEHIND: Final = "the guest was paused, and its agent has not set its clock: set it in the guest, or restart it"


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentFaults:
    """The uses of a guest's agent that have failed."""

    freeze_failed_for_ms: int | None = None
    """The value of the spec's `freeze_on_at_ms` at the last failed freeze or thaw on this host. None: none has failed.

    `freeze_on_at_ms` is when a user last turned freezing on. A failure from before that no longer counts.
    """
    is_frozen: bool = False
    """The agent has confirmed no thaw since that failure."""
    is_clock_behind: bool = False

    def add_to(self, status: messages.InstanceStatus, spec: messages.InstanceSpec, *, may_replace: bool) -> None:
        """Write the faults into a status.

        The status's `reason` and `message` are changed only if `may_replace` is true. Even then, an existing reason is
        overwritten only if the guest is frozen.
        """
        status.freeze_failed = agent_use.is_freeze_blocked_by_failure(spec, self.freeze_failed_for_ms)
        if status.state != messages.INSTANCE_STATE_RUNNING or not may_replace:
            return
        if self.is_frozen:
            status.reason, status.message = agent_use.GUEST_FROZEN, _FROZEN
        elif self.is_clock_behind and not status.reason:
            status.reason, status.message = agent_use.CLOCK_BEHIND, _CLOCK_BEHIND
        elif status.freeze_failed and not status.reason:
            status.reason, status.message = agent_use.FREEZE_FAILED, _FREEZE_FAILED
