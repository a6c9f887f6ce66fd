"""Decide on a Hello: turn the facts read under the lock on the node's session row into a plan or a refusal.

The plan holds every write of the transaction and everything that the session begins with. See
docs/internals/sessions.md, "Hello".
"""

from __future__ import annotations

from operator import attrgetter

from bettercompute.delivery import desired_state, events, inventory
from bettercompute.delivery.commands import TERMINAL
from bettercompute.delivery.facts import CommandFact, command_fact
from bettercompute.protocol import capabilities, messages
from bettercompute.protocol.drivers import methods_by_driver
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.versions import Negotiated, ProtocolRange, negotiate
from bettercompute.session import epochs, node_locks, resume
from bettercompute.session.gateway import duplicates, hello_events
from bettercompute.session.gateway.hello_events import JournalComparison
from bettercompute.session.gateway.hello_records import (
    HelloFacts,
    HelloPlan,
    HelloRefusal,
    MissingEvents,
    RefusalWrites,
    RowValues,
    SessionRow,
)
from bettercompute.session.gateway.replay import replay

ROLLED_BACK = "rolled-back:"
"""Prefix of a stored journal id: the control plane is ahead of that journal and waits for a new id."""
INTEGER_MAX = 2**31 - 1
"""The largest value of the column for `proto_max`. A higher version is stored as this value."""


def decide(facts: HelloFacts, hello: messages.Hello) -> HelloPlan | HelloRefusal:
    """Return the plan of a Hello, or its refusal. The Hello has passed `admission.check_hello` and validation."""
    if facts.node.revocation is not None:
        return HelloRefusal(node_locks.refuse_revoked(hello.node_id, facts.node.revocation))
    refusal = _refused_certificate(facts)
    if refusal is not None:
        return refusal
    row = facts.row
    if row is None:
        return HelloRefusal(
            refuse(
                Reason.NOT_JOINED,
                f"node {hello.node_id} has not joined here: join it with a token (`better-compute join-tokens create`)",
            )
        )
    if (refusal := _refused_customer(facts)) is not None:
        return refusal
    lock = node_locks.in_force(facts.node.lock, now_ms=facts.now_ms)
    if lock is not None:
        return HelloRefusal(
            node_locks.refuse_locked(hello.node_id, lock, now_ms=facts.now_ms, drawn=facts.gateway.drawn)
        )
    verdict = duplicates.detect_duplicate(
        row,
        duplicates.HelloIdentity(
            boot_id=hello.boot_id,
            hello_nonce=hello.hello_nonce,
            previous_hello_nonce=hello.previous_hello_nonce,
            epoch_behind=epochs.is_behind(row_epoch=row.session_epoch, last_epoch=hello.last_epoch),
        ),
        facts.gateway,
        now_ms=facts.now_ms,
    )
    if verdict.quarantine:
        return hello_events.quarantined(facts, row, hello, verdict)
    return _plan(facts, row, hello, verdict)


def _refused_customer(facts: HelloFacts) -> HelloRefusal | None:
    """Return the refusal of a customer's machine that has the id of one of our nodes, whose work it would get.

    A restored database lists our old node again, and accepts the certificates that were issued after its backup.
    """
    if not facts.certificate.tenant_controlled or facts.node.tenant_controlled:
        return None
    node_id = facts.certificate.node_id
    message = (
        f"a customer controls this machine, but node {node_id} is recorded as the provider's own: run `better-compute "
        f"nodes forget {node_id}`, and join it with a new token"
    )
    return HelloRefusal(refuse(Reason.NOT_JOINED, message))


def _refused_certificate(facts: HelloFacts) -> HelloRefusal | None:
    """Return the refusal of a certificate that is revoked, superseded, of an older identity, or expired.

    TLS checks expiry with the host's clock, but an open session expires by the database's clock. So the database's
    clock is used here too.
    """
    certificate = facts.certificate
    subject = f"certificate {certificate.serial} of node {certificate.node_id}"
    if certificate.recorded:
        if certificate.revocation_reason is not None:
            quarantined = certificate.revocation_reason == hello_events.QUARANTINE_REASON
            return HelloRefusal(
                refuse(
                    Reason.QUARANTINED if quarantined else Reason.REVOKED,
                    f"{subject} is revoked ({certificate.revocation_reason}): re-join the machine with a new join "
                    "token",
                )
            )
        if certificate.generation < facts.node.identity_generation:
            return HelloRefusal(
                refuse(
                    Reason.OLD_GENERATION,
                    f"{subject} belongs to identity generation {certificate.generation}, the node is at "
                    f"{facts.node.identity_generation}: it has re-joined since, so this identity is no longer valid",
                )
            )
        if certificate.superseded:
            return HelloRefusal(
                refuse(
                    Reason.SUPERSEDED_CERTIFICATE,
                    f"{subject} is superseded: a newer one of the same identity has been used; a machine with the old "
                    "one is a copy, or lost its renewal: re-join it",
                ),
                RefusalWrites(events=(hello_events.superseded_certificate(facts),)),
            )
    expired_ms = facts.now_ms - certificate.not_after_ms
    if expired_ms >= 0:
        message = f"{subject} expired {expired_ms} ms ago by the database's clock: renew it, or re-join the machine"
        return HelloRefusal(refuse(Reason.CERTIFICATE_EXPIRED, message))
    return None


# The plan


def _plan(facts: HelloFacts, row: SessionRow, hello: messages.Hello, verdict: duplicates.DuplicateVerdict) -> HelloPlan:
    gateway = facts.gateway
    journal = _compare_journal(row, hello, forked=verdict.forked)
    negotiated = negotiate(
        ProtocolRange(min=gateway.protocol_min, max=gateway.protocol_max),
        proto_min=hello.proto_min,
        proto_max=hello.proto_max,
    )
    epoch = epochs.next_epoch(row_epoch=row.session_epoch, last_epoch=hello.last_epoch)
    results = _results(hello, authenticated_only=gateway.signed_only)
    result_ids = frozenset(map(attrgetter("command_id"), results))
    replayed = replay(
        facts,
        _reconnect_facts(facts, row, hello, verdict, journal, results=result_ids | frozenset(hello.done_ids)),
        stored=result_ids,
        upgrade_only=negotiated.upgrade_required,
        withheld=journal.rolled_back,
    )
    reported_hashes = dict(hello.inventory_hashes)
    observed_generation = desired_state.known_at_hello(
        generation=facts.node.spec_generation,
        spec_sha256=facts.node.spec_sha256,
        observed_generation=hello.observed_generation,
        held_sha256=hello.spec_sha256,
    )
    daemon_spec_ahead = max(observed_generation, hello.applied_generation) > facts.node.spec_generation
    spec_due = desired_state.due_at_welcome(
        generation=facts.node.spec_generation,
        has_spec=facts.node.spec_generation > 0,
        applied_generation=hello.applied_generation,
        spec_sha256=hello.spec_sha256,
    )
    gap = journal.cursor.gap
    return HelloPlan(
        node_id=facts.certificate.node_id,
        row=_row_values(facts, hello, verdict, journal, epoch=epoch.epoch, negotiated=negotiated),
        first_use=facts.certificate.recorded and not facts.certificate.used,
        results=results,
        replay=replayed,
        events=hello_events.events_to_publish(facts, row, hello, verdict, journal, epoch),
        capability_labels=capabilities.labels(
            hello.capabilities, drivers=[(driver.name, driver.version) for driver in hello.drivers]
        ),
        inventory_hashes=reported_hashes,
        conditions=hello_events.conditions(facts, verdict),
        event_gap=None if gap is None else MissingEvents(*gap),
        wake_nodes=daemon_spec_ahead or verdict.boot_changed or journal.changed,
        protocol_version=negotiated.protocol_version,
        upgrade_required=negotiated.upgrade_required,
        new_journal=journal.rolled_back,
        send_trust=gateway.trust_version > hello.trust_version,
        send_spec=spec_due and not negotiated.upgrade_required and not journal.rolled_back,
        request_sections=inventory.sections_to_request(stored=facts.inventory_hashes or {}, reported=reported_hashes),
        allowed_kinds=facts.certificate.allowed_kinds,
        tenant_controlled=facts.certificate.tenant_controlled,
        certificate_left_ms=facts.certificate.not_after_ms - facts.now_ms,
        next_event_seq=journal.cursor.acked_seq + 1,
        observed_generation=observed_generation,
        applied_generation=hello.applied_generation,
        lane_credits=gateway.lane_credits,
        gateway_capabilities=gateway.capabilities,
    )


def _compare_journal(row: SessionRow, hello: messages.Hello, *, forked: bool) -> JournalComparison:
    """Compare the daemon's journal with the session row.

    The journal was rolled back if the Hello's nonces do not match (`forked`), or if more events were acked than it has.
    The row then keeps the id with the `ROLLED_BACK` prefix, and the next Hello with the same id counts as rolled back
    even if its nonce matches. Otherwise a lost Welcome would leave the old journal in use.
    """
    same_journal = row.journal_id == hello.journal_id
    rolled_back = (
        forked
        or row.journal_id == ROLLED_BACK + hello.journal_id
        or (same_journal and row.acked_event_seq > hello.last_event_seq)
    )
    if rolled_back:
        return JournalComparison(changed=True, rolled_back=True, cursor=events.Cursor(acked_seq=0, gap=None))
    cursor = events.cursor_at_hello(
        row_acked_seq=row.acked_event_seq if same_journal else 0,
        first_unacked_seq=hello.first_unacked_event_seq,
        last_seq=hello.last_event_seq,
    )
    return JournalComparison(changed=bool(row.journal_id) and not same_journal, rolled_back=False, cursor=cursor)


def _results(hello: messages.Hello, *, authenticated_only: bool) -> tuple[CommandFact, ...]:
    """Return the results in a Hello as facts, skipping those without a terminal state."""
    results = []
    for update in hello.done_results:
        fact = command_fact(update, authenticated=not authenticated_only)
        if fact is not None and fact.state in TERMINAL:
            results.append(fact)
    return tuple(results)


def _row_values(
    facts: HelloFacts,
    hello: messages.Hello,
    verdict: duplicates.DuplicateVerdict,
    journal: JournalComparison,
    *,
    epoch: int,
    negotiated: Negotiated,
) -> RowValues:
    has_approver_set = bool(hello.approver_set_sha256)
    return RowValues(
        gateway_id=facts.gateway.gateway_id,
        session_id=facts.gateway.session_id,
        session_epoch=epoch,
        boot_id=hello.boot_id,
        recent_boots=verdict.recent_boots,
        journal_id=ROLLED_BACK + hello.journal_id if journal.rolled_back else hello.journal_id,
        hello_nonce=hello.hello_nonce,
        role=hello.role,
        daemon_version=hello.daemon_version,
        proto_max=min(hello.proto_max, INTEGER_MAX),
        trust_version=hello.trust_version,
        capabilities=capabilities.normalise(hello.capabilities),
        driver_methods=methods_by_driver(hello.drivers),
        approver_set_epoch=hello.approver_set_epoch if has_approver_set else None,
        approver_set_sha256=hello.approver_set_sha256 if has_approver_set else None,
        acked_event_seq=journal.cursor.acked_seq,
        cert_serial=facts.certificate.serial,
        upgrade_only=negotiated.upgrade_required,
        signed_only=facts.gateway.signed_only,
        heartbeat_interval_ms=facts.gateway.heartbeat_interval_ms,
        duplicate_hellos=verdict.alternations,
        duplicate_since_ms=verdict.since_ms,
        peer_address=facts.gateway.peer_address,
    )


def _reconnect_facts(
    facts: HelloFacts,
    row: SessionRow,
    hello: messages.Hello,
    verdict: duplicates.DuplicateVerdict,
    journal: JournalComparison,
    *,
    results: frozenset[str],
) -> resume.Reconnect:
    return resume.Reconnect(
        boot_id=hello.boot_id,
        role=hello.role,
        previous_role=row.role,
        daemon_version=hello.daemon_version,
        journal_changed=journal.changed,
        boot_changed=verdict.boot_changed,
        # A Hello that a proxy could have forged proves no success. Its claims of a lost journal or a reboot still
        # count: to fail a command in error does less harm than to run it twice.
        doubtful=verdict.duplicate or verdict.forked or not facts.gateway.hello_proven,
        proven=True,
        running=frozenset(hello.running_command_ids),
        results=results,
        allowed_kinds=facts.certificate.allowed_kinds,
    )
