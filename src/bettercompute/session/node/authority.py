"""The signature and the approvals that a daemon requires of a command.

The gateway only relays commands. The trust bundle names the roots that may sign them and the people who must approve
them. A command without a valid signature or a required approval is rejected before it is written to the journal. See
docs/reference/threat-model.md, "Signed commands and specs" and docs/operate/approvals.md.
"""

from __future__ import annotations

from dataclasses import dataclass

from bettercompute.errors import Refused
from bettercompute.pki import intent, quorum
from bettercompute.pki.quorum import NO_APPROVERS, Approval, ApproverSet, UnbatchedRuns
from bettercompute.pki.trust import CommandRoot, TrustContent
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import CommandKind
from bettercompute.protocol.statuses import Reason


@dataclass(frozen=True, slots=True)
class CommandRefusal:
    """The reason to reject a command."""

    reason: messages.CommandRejectReason.ValueType
    message: str


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandAuthority:
    """The roots that may sign commands for this daemon, and the approvers of destructive ones."""

    command_roots: tuple[CommandRoot, ...] = ()
    """Empty: signing is off."""
    approvers: ApproverSet = NO_APPROVERS

    @staticmethod
    def of(content: TrustContent, approvers: ApproverSet) -> CommandAuthority:
        """Return the authority of the bundle in force, with the approver set that the daemon enforces."""
        return CommandAuthority(command_roots=content.command_roots, approvers=approvers)


UNRESTRICTED = CommandAuthority()
"""No signature or approval is required: any gateway with a session may send commands."""


def check_signature(
    frame: messages.Command, body: messages.CommandBody, authority: CommandAuthority, *, server_time_ms: int
) -> CommandRefusal | None:
    """Return the refusal of a command with a bad signature; None if it is valid or not required."""
    try:
        intent.check_command(frame, body, roots=authority.command_roots, now_ms=server_time_ms)
    except Refused as refused:
        kind_denied = refused.reason == Reason.ACCESS_DENIED
        reason = (
            messages.COMMAND_REJECT_REASON_KIND_NOT_ALLOWED
            if kind_denied
            else messages.COMMAND_REJECT_REASON_BAD_SIGNATURE
        )
        return CommandRefusal(reason, refused.message)
    return None


def check_approval(
    frame: messages.Command,
    body: messages.CommandBody,
    kind: CommandKind,
    authority: CommandAuthority,
    *,
    trust_domain: str,
    unbatched: UnbatchedRuns,
    server_time_ms: int,
    now_ms: int,
) -> CommandRefusal | Approval:
    """Return the approval that allows a command to start, or the refusal of one that lacks it."""
    try:
        return quorum.check_approval(
            frame,
            body,
            kind,
            approvers=authority.approvers,
            trust_domain=trust_domain,
            unbatched=unbatched,
            server_time_ms=server_time_ms,
            monotonic_ms=now_ms,
        )
    except Refused as refused:
        return CommandRefusal(messages.COMMAND_REJECT_REASON_APPROVAL_REQUIRED, refused.message)
