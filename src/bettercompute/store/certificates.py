"""Node certificates and their revocation. Hello records the first use of each certificate.

Hello is the first message of a node's session. A node's *identity generation* numbers its identities: renewed
certificates share one. `allowed_kinds` are the kinds of command that a certificate permits.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass

from bettercompute.pki import certificates as pki_certificates
from bettercompute.pki.possession import VerifiedChain
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import channels
from bettercompute.store.database import Queries, Row, Transaction

NEW_TOKEN = "join again with a new token"  # noqa: S105 - a hint, not a secret


@dataclass(frozen=True, slots=True, kw_only=True)
class NewCertificate:
    """A certificate to issue. A repeated request must get `chain` again, byte for byte."""

    serial: str
    """Hexadecimal, lower case."""
    node_id: str
    identity_generation: int
    csr_sha256: bytes
    chain: bytes
    not_before_ms: int
    not_after_ms: int
    allowed_kinds: tuple[str, ...] | None = None
    """None: every kind that the node's role allows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredCertificate:
    """A row of node_certs."""

    serial: str
    node_id: str
    identity_generation: int
    csr_sha256: bytes
    chain: bytes
    not_before_ms: int
    not_after_ms: int
    issued_at_ms: int
    allowed_kinds: tuple[str, ...] | None
    first_used_at_ms: int | None
    superseded_at_ms: int | None
    revoked_at_ms: int | None
    revocation_reason: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class RevokedCertificate:
    """A revoked certificate that has not expired yet."""

    serial: str
    node_id: str
    revoked_at_ms: int
    revocation_reason: str
    revocation_notice: bytes | None
    """The serialized `RevocationNotice` without its serials. None: `revocation_reason` is enough."""


async def insert(transaction: Transaction, certificate: NewCertificate, *, issued_at_ms: int | None = None) -> None:
    """Insert a certificate before the node gets it. `issued_at_ms` is for one that was issued before a restore."""
    await transaction.execute(
        "certificates.insert",
        serial=certificate.serial,
        node_id=certificate.node_id,
        identity_generation=certificate.identity_generation,
        csr_sha256=certificate.csr_sha256,
        chain=certificate.chain,
        not_before_ms=certificate.not_before_ms,
        not_after_ms=certificate.not_after_ms,
        issued_at_ms=issued_at_ms,
        allowed_kinds=None if certificate.allowed_kinds is None else list(certificate.allowed_kinds),
    )


async def insert_missing(
    transaction: Transaction, presented: VerifiedChain, *, identity_generation: int
) -> StoredCertificate:
    """Insert a certificate that a restore removed from the database. Refuse one that was replaced earlier.

    The node has proven that it holds the private key. The certificate becomes part of the node's current identity and
    gets the allowed kinds of the newest certificate. The caller holds the lock on the node's session row
    (`nodes.lock_session`) and has checked that the database lacks this serial.
    """
    node_id = presented.identity.node_id
    problem = f"certificate {presented.serial} of node {node_id} is not on record, and older than"
    recorded = await of_node(transaction, node_id=node_id)
    current = [certificate for certificate in recorded if certificate.identity_generation == identity_generation]
    predates_identity = bool(current) and presented.not_before_ms < min(stored.not_before_ms for stored in current)
    if predates_identity:
        raise refuse(Reason.OLD_GENERATION, f"{problem} the node's current identity: {NEW_TOKEN}")
    used = [certificate for certificate in current if certificate.first_used_at_ms is not None]
    has_used_newer = any(certificate.not_before_ms > presented.not_before_ms for certificate in used)
    if has_used_newer:
        raise refuse(Reason.SUPERSEDED_CERTIFICATE, f"{problem} one that the node has used: {NEW_TOKEN}")
    new = NewCertificate(
        serial=presented.serial,
        node_id=node_id,
        identity_generation=identity_generation,
        # The certificate request is lost with the row. This digest matches no request.
        csr_sha256=hashlib.sha256(presented.chain_der[0]).digest(),
        chain=pki_certificates.chain_to_pem(presented.chain_der),
        not_before_ms=presented.not_before_ms,
        not_after_ms=presented.not_after_ms,
        allowed_kinds=recorded[0].allowed_kinds if recorded else None,
    )
    # The validity of a certificate begins `BACKDATE_MS` before it is issued.
    await insert(transaction, new, issued_at_ms=presented.not_before_ms + pki_certificates.BACKDATE_MS)
    found = await find(transaction, serial=presented.serial)
    assert found is not None, "it was inserted above"
    return found


async def find(queries: Queries, *, serial: str) -> StoredCertificate | None:
    """Return the certificate with this serial."""
    row = await queries.fetch_one("certificates.find", serial=serial)
    return None if row is None else _certificate(row)


async def renewal_ages_ms(queries: Queries, *, node_id: str, within_ms: int, page_size: int) -> list[int]:
    """Return the ages of the certificates that the node got by renewal in this time, the newest first."""
    rows = await queries.fetch("certificates.renewal_ages", node_id=node_id, within_ms=within_ms, page_size=page_size)
    return [row["age_ms"] for row in rows]


async def find_by_request(queries: Queries, *, node_id: str, csr_sha256: bytes) -> StoredCertificate | None:
    """Return the certificate that answered this request of the node, or None."""
    row = await queries.fetch_one("certificates.find_by_request", node_id=node_id, csr_sha256=csr_sha256)
    return None if row is None else _certificate(row)


async def of_node(queries: Queries, *, node_id: str, page_size: int = 100) -> list[StoredCertificate]:
    """Return the node's certificates, newest first."""
    return await of_nodes(queries, node_ids=[node_id], page_size=page_size)


async def of_nodes(queries: Queries, *, node_ids: Sequence[str], page_size: int = 100) -> list[StoredCertificate]:
    """Return up to `page_size` certificates of each node, newest first."""
    rows = await queries.fetch("certificates.of_node", node_ids=list(node_ids), page_size=page_size)
    return [_certificate(row) for row in rows]


async def revoke_generation(
    transaction: Transaction, *, node_id: str, identity_generation: int, reason: str, notice: bytes | None = None
) -> tuple[str, ...]:
    """Revoke every certificate of one identity, notify the gateways, and return the serials.

    This includes expired certificates, because a node can still re-join with them for a while. `notice` is the
    serialized `RevocationNotice`; None: `reason` is enough. The caller holds the lock on the node's session row
    (`nodes.lock_session`), as Renew does, so that no certificate is issued at the same time.
    """
    rows = await transaction.fetch(
        "certificates.revoke_generation",
        node_id=node_id,
        identity_generation=identity_generation,
        reason=reason,
        notice=notice,
    )
    if rows:
        await transaction.execute(
            "certificates.notify_revoked", channel=channels.REVOCATIONS, payloads=channels.payloads([node_id])
        )
    return tuple(sorted(row["serial"] for row in rows))


async def supersede(transaction: Transaction, *, node_id: str, serials: Sequence[str]) -> None:
    """Mark unused certificates as superseded. The caller has locked the session row (`nodes.lock_session`)."""
    if serials:
        await transaction.execute("certificates.supersede", node_id=node_id, serials=list(serials))


async def withdraw(transaction: Transaction, *, serial: str) -> None:
    """Delete an unused certificate, so that its request can get a new one.

    The caller holds the lock on the node's session row (`nodes.lock_session`).
    """
    await transaction.execute("certificates.withdraw", serial=serial)


async def revoked_since(queries: Queries, *, since_ms: int) -> list[RevokedCertificate]:
    """Return the unexpired certificates revoked since a time of the database's clock. 0: all of them."""
    rows = await queries.fetch("certificates.revoked_since", since_ms=since_ms)
    return [RevokedCertificate(**{name: row[name] for name in RevokedCertificate.__dataclass_fields__}) for row in rows]


def _certificate(row: Row) -> StoredCertificate:
    kinds = row["allowed_kinds"]
    return StoredCertificate(
        **{name: row[name] for name in StoredCertificate.__dataclass_fields__ if name != "allowed_kinds"},
        allowed_kinds=None if kinds is None else tuple(kinds),
    )
