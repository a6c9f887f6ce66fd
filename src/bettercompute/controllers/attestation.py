"""The attestation controller: verifies the nodes' signatures of command results and status reports.

Gateways store results without checking them. This controller verifies them with the certificates that the control plane
issued. A forged result stays stored, but it is flagged, counted in a metric and published as an event. A signature
includes the node's certificate, so a certificate that is missing after a restore of the database can be inserted again.
See docs/reference/threat-model.md, "Attested results".

In names, an *update* is a command's result, and *due* means that it has no verdict yet.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import structlog
from google.protobuf.message import DecodeError
from prometheus_client import CollectorRegistry, Counter

from bettercompute import telemetry
from bettercompute.delivery.commands import CommandState
from bettercompute.errors import Refused
from bettercompute.pki import attestation as rules
from bettercompute.pki import certificates, rotation
from bettercompute.pki.attestation import Attestation, AttestationVerdict
from bettercompute.pki.possession import VerifiedChain
from bettercompute.pki.rotation import Purpose
from bettercompute.protocol import messages
from bettercompute.protocol.envelopes import attested_report_input, command_update_input
from bettercompute.services.instances import hosts
from bettercompute.store import attestation, controller_runs, nodes, outbox, trust
from bettercompute.store import certificates as stored_certificates
from bettercompute.store.attestation import DueReport, DueUpdate, JudgedReport
from bettercompute.store.database import Database, Transaction
from bettercompute.world import World

log = structlog.get_logger("bettercompute.controllers.attestation")

NAME = "attestation"
# Also runs when a notification reports the end of a command, or a report of a host of instances.
INTERVAL_MS = 5_000
BATCH = 200


def verdict_counter(registry: CollectorRegistry | None) -> Counter:
    """Return the counter of signed results and reports."""
    return Counter(
        telemetry.METRIC_ATTESTATIONS,
        "Command results and status reports that nodes must sign, by kind and verdict.",
        ("what", "verdict"),
        registry=registry,
    )


class AttestationController:
    """Verifies a page of command results and a page of status reports in each run."""

    name = NAME
    interval_ms = INTERVAL_MS

    def __init__(
        self,
        database: Database,
        *,
        world: World,
        registry: CollectorRegistry | None = None,
        trust_domain: str | None = None,
    ) -> None:
        """Without `trust_domain`, certificates that are missing after a restore are not inserted again."""
        self._database = database
        self._world = world
        self._trust_domain = trust_domain
        self._verdicts = verdict_counter(registry)

    async def reconcile(self) -> bool:
        """Verify the results and reports that have no verdict. Return whether there may be more."""
        updates = await attestation.due_updates(self._database, page_size=BATCH)
        verdicts = {item.command_id: check_update(item) for item in updates}
        unverified = (item for item in updates if verdicts[item.command_id].attestation is not Attestation.VERIFIED)
        if await self._restore_certificates(unknown_in_updates(unverified)):
            # Read them again, because each row includes its node's stored certificates.
            updates = await attestation.due_updates(self._database, page_size=BATCH)
            verdicts = {item.command_id: check_update(item) for item in updates}
        if updates:
            await self._record_updates(updates, verdicts)
        reports = await attestation.due_reports(self._database, page_size=BATCH)
        if await self._restore_certificates(unknown_in_reports(reports)):
            reports = await attestation.due_reports(self._database, page_size=BATCH)
        if reports:
            await self._verify_reports(reports)
        return len(updates) == BATCH or len(reports) == BATCH

    async def _restore_certificates(self, unknown: Sequence[UnknownSigner]) -> bool:
        """Recover certificates that a database restore lost, from the signatures that include them.

        Return whether any was stored.
        """
        if not unknown or self._trust_domain is None:
            return False
        authorities = rotation.trusted(await trust.keys(self._database), Purpose.NODE_CA)
        roots = [certificates.load_certificate(key.public_der) for key in authorities]
        now_ms = await controller_runs.now_ms(self._database)
        restored = False
        for signer in unknown:
            certificate = rules.signer_certificate(
                signer.signature,
                signer.covered,
                node_id=signer.node_id,
                roots=roots,
                trust_domain=self._trust_domain,
                now_ms=now_ms,
            )
            if certificate is not None:
                restored |= await self._store_certificate(certificate)
        return restored

    async def _store_certificate(self, certificate: VerifiedChain) -> bool:
        """Return whether it was inserted. It is not if it is stored, or its node is unknown, quarantined or revoked."""

        async def work(transaction: Transaction) -> bool:
            node_id = certificate.identity.node_id
            if not await nodes.lock_session(transaction, node_id=node_id):
                return False
            node = await nodes.get(transaction, node_id=node_id)
            if node is None or node.quarantined_at_ms is not None or node.revoked_at_ms is not None:
                return False
            if await stored_certificates.find(transaction, serial=certificate.serial) is not None:
                return False
            await stored_certificates.insert_missing(
                transaction, certificate, identity_generation=node.identity_generation
            )
            return True

        try:
            return await self._database.retrying(work)
        except Refused as refused:
            log.warning("a certificate that a restore lost cannot be stored again", why=refused.message)
            return False

    async def _record_updates(self, due: list[DueUpdate], verdicts: Mapping[str, AttestationVerdict]) -> None:
        alerts = {
            item.command_id: self._alert(
                telemetry.EVENT_RESULT_NOT_ATTESTED,
                item.node_id,
                {"commandId": item.command_id, "kind": item.kind, **_verdict_fields(verdicts[item.command_id])},
            )
            for item in due
            if is_suspicious(verdicts[item.command_id].attestation, state=item.state)
        }
        record = partial(attestation.record_updates, verdicts=list(verdicts.items()))
        for command_id in await self._commit(record, alerts):
            self._verdicts.labels("command-update", verdicts[command_id].attestation.value).inc()

    async def _verify_reports(self, due: list[DueReport]) -> None:
        reports = {item.node_id: check_report(item) for item in due}
        # Alert only when a node's verdict becomes FORGED. Unsigned reports are normal: older daemons sign none.
        alerts = {
            node_id: self._alert(telemetry.EVENT_REPORT_NOT_ATTESTED, node_id, _verdict_fields(report.judged))
            for node_id, report in reports.items()
            if _is_newly_forged(report)
        }
        # A statement is the signed body of a node's newest verified report.
        statements = [report.statement for report in reports.values() if report.statement is not None]

        async def record(transaction: Transaction) -> frozenset[str]:
            await hosts.note_reports(transaction, statements)  # marks the hosts for the instances controller
            return await attestation.record_reports(transaction, list(reports.values()))

        for node_id in await self._commit(record, alerts):
            self._verdicts.labels("attested-report", reports[node_id].judged.attestation.value).inc()

    def _alert(self, event_type: str, node_id: str, details: Mapping[str, Any]) -> outbox.NewEvent:
        return outbox.NewEvent(
            id=self._world.ids.uuid7(), type=event_type, node_id=node_id, payload={"nodeId": node_id, **details}
        )

    async def _commit(
        self, record: Callable[[Transaction], Awaitable[frozenset[str]]], alerts: Mapping[str, outbox.NewEvent]
    ) -> frozenset[str]:
        """Record verdicts and publish their alerts in one transaction, so that a crash loses no alert.

        Return the ids that `record` has stored. `alerts` is keyed by the same ids.
        """

        async def work(transaction: Transaction) -> tuple[frozenset[str], list[outbox.NewEvent]]:
            recorded = await record(transaction)
            events = [event for key, event in alerts.items() if key in recorded]
            if events:
                await outbox.publish(transaction, events)
            return recorded, events

        recorded, events = await self._database.retrying(work)
        for event in events:
            log.warning("a signature of a node is missing or forged", type=event.type, **event.payload)
        return recorded


@dataclass(frozen=True, slots=True, kw_only=True)
class UnknownSigner:
    """A signature by a key that is missing among the node's stored certificates."""

    node_id: str
    signature: messages.Signature
    covered: bytes
    """The bytes that were signed."""


def unknown_in_updates(due: Iterable[DueUpdate]) -> list[UnknownSigner]:
    """Return the command results whose signer is not in the database."""
    found = []
    for item in due:
        if not item.signature:
            continue
        signed_bytes = command_update_input(command_id=item.command_id, state=item.state, result=item.result)
        if unknown := _unknown_signer(item.node_id, item.signature, signed_bytes, item.chains_pem):
            found.append(unknown)
    return found


def unknown_in_reports(due: Iterable[DueReport]) -> list[UnknownSigner]:
    """Return the status reports whose signer is not in the database."""
    found = []
    for item in due:
        try:
            attested = messages.StatusReport.FromString(item.report).attested
        except DecodeError:
            continue
        signature = attested.signature.SerializeToString()
        if not signature:
            continue
        if unknown := _unknown_signer(item.node_id, signature, attested_report_input(attested.body), item.chains_pem):
            found.append(unknown)
    return found


def _unknown_signer(
    node_id: str, signature: bytes, covered: bytes, chains_pem: Sequence[bytes]
) -> UnknownSigner | None:
    """Return the signer, if the signature includes a certificate and its key is in none of the stored chains."""
    try:
        parsed = messages.Signature.FromString(signature)
    except DecodeError:
        return None
    if not parsed.certificate_chain:
        return None
    stored_key_ids = map(certificates.spki_sha256, rules.public_keys(chains_pem))
    if parsed.kid in stored_key_ids:
        return None
    return UnknownSigner(node_id=node_id, signature=parsed, covered=covered)


def check_update(due: DueUpdate) -> AttestationVerdict:
    """Return the verdict on a command result. A command that was never sent needs no signature.

    `due.sent` is only the gateway's claim. So a success always needs a signature, even if it is recorded as unsent.
    """
    if not due.sent and due.state != CommandState.SUCCEEDED:
        return AttestationVerdict(Attestation.NONE)
    return rules.verify_update(
        command_id=due.command_id,
        state=due.state,
        result=due.result,
        signature=due.signature,
        keys=rules.public_keys(due.chains_pem),
    )


def is_suspicious(verdict: Attestation, *, state: int) -> bool:
    """Return whether a verdict raises an alert.

    A daemon signs every success, so an unsigned one is suspicious. An unsigned failure is not, because the control
    plane fails some commands itself.
    """
    return verdict is Attestation.FORGED or (verdict is Attestation.UNSIGNED and state == CommandState.SUCCEEDED)


def check_report(due: DueReport) -> JudgedReport:
    """Return the verdict on a status report, with its signed body if it is the node's newest verified report."""
    try:
        report = messages.StatusReport.FromString(due.report)
    except DecodeError:
        return JudgedReport(due=due, judged=AttestationVerdict(Attestation.FORGED, "the report does not decode"))
    verdict = rules.verify_report(
        report,
        node_id=due.node_id,
        newest_ms=due.newest_ms,
        now_ms=due.now_ms,
        keys=rules.public_keys(due.chains_pem),
    )
    if verdict.attestation is not Attestation.VERIFIED:
        return JudgedReport(due=due, judged=verdict)
    body = report.attested.body
    statement = messages.AttestedReportBody.FromString(body)
    at_ms = statement.at_ms
    if not rules.is_newest(at_ms, newest_ms=due.newest_ms, now_ms=due.now_ms):
        return JudgedReport(due=due, judged=verdict)
    return JudgedReport(due=due, judged=verdict, body=body, at_ms=at_ms, statement=statement)


def _is_newly_forged(report: JudgedReport) -> bool:
    previous_verdict = report.due.attestation
    return report.judged.attestation is Attestation.FORGED and previous_verdict != Attestation.FORGED


def _verdict_fields(verdict: AttestationVerdict) -> dict[str, Any]:
    return {"attestation": verdict.attestation.value, "reason": verdict.reason}
