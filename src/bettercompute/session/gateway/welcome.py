"""Build the frames that answer a committed Hello, in wire order, and the later frames that carry work.

The order is: Welcome, an Ack for the results that came with Hello, the full desired state when one is due, commands in
seq order, cancels. See docs/internals/sessions.md, "Welcome".
"""

from __future__ import annotations

from bettercompute.delivery import desired_state
from bettercompute.delivery.commands import OutgoingCommand
from bettercompute.delivery.desired_state import Offer, StoredSpec
from bettercompute.protocol import messages
from bettercompute.session.gateway.hello_records import HelloPlan


def opening_frames(
    plan: HelloPlan,
    *,
    offered: Offer | None,
    trust: messages.SignedTrustBundle | None,
    server_time_ms: int,
    gateway_urls: tuple[str, ...] = (),
) -> tuple[messages.ServerFrame, ...]:
    """Return the answer to a committed Hello."""
    welcome = messages.Welcome(
        session_id=plan.row.session_id,
        epoch=plan.row.session_epoch,
        protocol_version=plan.protocol_version,
        upgrade_required=plan.upgrade_required,
        heartbeat_interval_ms=plan.row.heartbeat_interval_ms,
        lane_credits=[
            messages.LaneCredits(lane=messages.Lane.ValueType(lane), credits=granted)
            for lane, granted in sorted(plan.lane_credits.items())
        ],
        acked_event_seq=plan.row.acked_event_seq,
        request_sections=plan.request_sections,
        server_time_ms=server_time_ms,
        trust=trust if plan.send_trust else None,
        gateway_id=plan.row.gateway_id,
        gateway_capabilities=plan.gateway_capabilities,
        new_journal=plan.new_journal,
        gateway_urls=gateway_urls,
    )
    frames = [messages.ServerFrame(welcome=welcome)]
    if plan.results:
        acked = [fact.command_id for fact in plan.results]
        frames.append(messages.ServerFrame(ack=messages.Ack(command_ids=acked)))
    if offered is not None:
        frames.append(desired_frame(offered))
    frames += map(command_frame, plan.replay.resent)
    frames += map(cancel_frame, plan.replay.cancels)
    return tuple(frames)


def spec_to_offer(plan: HelloPlan, spec: StoredSpec | None) -> Offer | None:
    """Return the full desired state that follows Welcome, when one is due and this session may carry it."""
    if spec is None or not plan.send_spec:
        return None
    return desired_state.offer(
        spec,
        offered_generation=0,
        applied_generation=plan.applied_generation,
        requested=False,
        full_only=True,
        signed_only=plan.row.signed_only,
    )


def command_frame(command: OutgoingCommand) -> messages.ServerFrame:
    """Return the frame of a command: its stored bytes, never re-encoded."""
    outer = messages.ServerFrame()
    frame = outer.command  # filled in place: a message that is passed to another is copied
    frame.body, frame.attempt = command.body, command.attempt
    if command.seen is not None:
        frame.seen = messages.CommandState.ValueType(command.seen)
    if command.signature:
        frame.signature.MergeFromString(command.signature)
    if command.batch_approval:
        frame.batch_approval.MergeFromString(command.batch_approval)
    if command.batch_proof:
        frame.batch_proof.MergeFromString(command.batch_proof)
    return outer


def cancel_frame(command_id: str, *, reason: str = "") -> messages.ServerFrame:
    """Return the frame that asks the daemon to cancel a command."""
    return messages.ServerFrame(cancel=messages.Cancel(command_id=command_id, reason=reason))


def desired_frame(offered: Offer) -> messages.ServerFrame:
    """Return the frame of a desired state: its stored bytes, never re-encoded."""
    frame = messages.DesiredState(body=offered.body)
    if offered.signature:
        frame.signature.MergeFromString(offered.signature)
    return messages.ServerFrame(desired=frame)
