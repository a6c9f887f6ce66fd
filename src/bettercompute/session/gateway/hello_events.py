"""The events and conditions of a Hello, and the quarantine of a duplicate identity.

See docs/internals/sessions.md, "Hello" and "Duplicate identities".
"""

from __future__ import annotations

from dataclasses import dataclass

from bettercompute import telemetry
from bettercompute.delivery import events
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.session import epochs
from bettercompute.session.gateway import duplicates
from bettercompute.session.gateway.hello_records import (
    ConditionChange,
    HelloEvent,
    HelloFacts,
    HelloRefusal,
    IdentityRevocation,
    RefusalWrites,
    SessionRow,
)
from bettercompute.session.revocation_notices import notice_text

QUARANTINE_REASON = "duplicate-identity"


@dataclass(frozen=True, slots=True, kw_only=True)
class JournalComparison:
    """The daemon's journal compared with the one recorded in the node's session row."""

    changed: bool
    """It is another journal, or an earlier state of the same one."""
    rolled_back: bool
    """It is an earlier state of the same journal: the daemon must take a new id."""
    cursor: events.Cursor


def events_to_publish(
    facts: HelloFacts,
    row: SessionRow,
    hello: messages.Hello,
    verdict: duplicates.DuplicateVerdict,
    journal: JournalComparison,
    epoch: epochs.NextEpoch,
) -> tuple[HelloEvent, ...]:
    """Return the events of a Hello that commits."""
    node_id = facts.certificate.node_id
    attributes: dict[str, object] = {
        "nodeId": node_id,
        "gatewayId": facts.gateway.gateway_id,
        "sessionId": facts.gateway.session_id,
        "epoch": epoch.epoch,
        "bootId": hello.boot_id,
        "journalChanged": journal.changed,
        "bootChanged": verdict.boot_changed,
        "duplicateIdentity": verdict.duplicate,
        "epochBehind": epoch.behind,
        "newJournal": journal.rolled_back,
    }
    if journal.cursor.gap is not None:
        attributes["eventGap"] = list(journal.cursor.gap)
    connected = HelloEvent(name=telemetry.EVENT_NODE_CONNECTED, node_id=node_id, attributes=attributes)
    if not verdict.duplicate:
        return (connected,)
    return (connected, _duplicate_event(facts, row, hello, verdict))


def superseded_certificate(facts: HelloFacts) -> HelloEvent:
    """Return the event of a Hello with a certificate that a newer one has superseded."""
    certificate = facts.certificate
    return HelloEvent(
        name=telemetry.EVENT_SUPERSEDED_CERTIFICATE,
        node_id=certificate.node_id,
        attributes={
            "nodeId": certificate.node_id,
            "serial": certificate.serial,
            "gatewayId": facts.gateway.gateway_id,
            "address": facts.gateway.peer_address,
        },
    )


def _duplicate_event(
    facts: HelloFacts, row: SessionRow, hello: messages.Hello, verdict: duplicates.DuplicateVerdict
) -> HelloEvent:
    node_id = facts.certificate.node_id
    return HelloEvent(
        name=telemetry.EVENT_DUPLICATE_SESSION,
        node_id=node_id,
        attributes={
            "nodeId": node_id,
            "gatewayId": facts.gateway.gateway_id,
            "previousBootId": row.boot_id,
            "bootId": hello.boot_id,
            "alternations": verdict.alternations,
            "windowSeconds": facts.gateway.duplicate_window_ms // 1000,
            "quarantined": verdict.quarantine,
        },
    )


def conditions(facts: HelloFacts, verdict: duplicates.DuplicateVerdict) -> tuple[ConditionChange, ...]:
    """Raise the conditions that this Hello proves; clear them after a window without a suspicious takeover."""
    changes: list[ConditionChange] = []
    if verdict.duplicate:
        times = "once" if verdict.alternations == 1 else f"{verdict.alternations} times"
        message = f"another machine or boot took over the live session, {times} within the window"
        changes.append(_duplicate_condition(message))
    if verdict.reboot_loop:
        message = (
            f"{verdict.alternations} boots took over a live session within the window, and no boot id was repeated"
        )
        changes.append(ConditionChange(type=duplicates.REBOOT_LOOP, holds=True, reason="reboot-loop", message=message))
    if verdict.alternations == 0 and facts.node.conditions:
        clearable = (duplicates.DUPLICATE_IDENTITY, duplicates.REBOOT_LOOP)
        changes += [ConditionChange(type=name, holds=False) for name in clearable if name in facts.node.conditions]
    return tuple(changes)


def _duplicate_condition(message: str) -> ConditionChange:
    return ConditionChange(type=duplicates.DUPLICATE_IDENTITY, holds=True, reason=QUARANTINE_REASON, message=message)


def quarantined(
    facts: HelloFacts, row: SessionRow, hello: messages.Hello, verdict: duplicates.DuplicateVerdict
) -> HelloRefusal:
    """Refuse the Hello that trips the quarantine. The revocation and events are committed, but no new epoch."""
    node_id = facts.certificate.node_id
    notice = messages.RevocationNotice(
        reason=QUARANTINE_REASON,
        message=f"certificate quarantined: duplicate identity: two machines claim to be {node_id}, "
        f"{verdict.alternations} alternations; all certificates of this identity are revoked",
        cure=duplicates.CURE,
        claimants=(
            messages.IdentityClaimant(boot_id=row.boot_id, address=row.peer_address, seen_at_ms=row.last_seen_ms or 0),
            messages.IdentityClaimant(
                boot_id=hello.boot_id, address=facts.gateway.peer_address, seen_at_ms=facts.now_ms
            ),
        ),
    )
    message = notice_text(notice)
    quarantined = HelloEvent(
        name=telemetry.EVENT_NODE_QUARANTINED,
        node_id=node_id,
        attributes={"nodeId": node_id, "reason": QUARANTINE_REASON, "alternations": verdict.alternations},
    )
    writes = RefusalWrites(
        events=(_duplicate_event(facts, row, hello, verdict), quarantined),
        revoke=IdentityRevocation(node_id=node_id, generation=facts.node.identity_generation, reason=QUARANTINE_REASON),
        reset_duplicates=True,
        conditions=(_duplicate_condition(message),),
        notice=notice,
    )
    return HelloRefusal(refuse(Reason.QUARANTINED, message), writes)
