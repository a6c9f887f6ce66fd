"""The installation's settings for joining nodes, and the trust bundle that updates nodes that have joined.

The *trust bundle* is the signed list of the keys that nodes trust: the roots that sign commands, the keys for joining,
the CAs of the gateways' certificates, and the approvers' keys.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_der_public_key

from bettercompute.errors import Refused, Unavailable
from bettercompute.pki import certificates, rotation, trust
from bettercompute.pki.quorum import NO_APPROVERS
from bettercompute.pki.rotation import Purpose, TrustedKey
from bettercompute.pki.trust import CommandRoot, TrustContent
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.keys import ServiceKeys
from bettercompute.store import approvers as stored_approvers
from bettercompute.store import trust as stored_trust
from bettercompute.store.approvers import StoredSet
from bettercompute.store.database import Database, Queries, Transaction
from bettercompute.store.trust import StoredBundle
from bettercompute.world import World

# Recorded as the author of key changes that a process makes at startup.
STARTED_BY = "start"
# The purposes whose keys every trust bundle lists. Command roots are listed only if the installation signs commands.
IN_EVERY_BUNDLE = (Purpose.JOIN_SIGNING, Purpose.SERVING_CA)


@dataclass(frozen=True, slots=True, kw_only=True)
class Installation:
    """The settings that go into node certificates, join responses and trust bundles."""

    trust_domain: str
    gateway_urls: tuple[str, ...]
    command_signing: bool = False
    """Nodes get the command-signing root, and then accept only signed commands and specs."""
    node_lifetime_ms: int = certificates.NODE_LIFETIME_MS


async def signs_commands(queries: Queries, configured: Literal["auto"] | bool) -> bool:
    """Return whether this installation signs commands and specs, by `pki.command_signing`.

    "auto" follows the newest trust bundle, and a new installation signs. It never turns signing on for an existing
    installation, because nodes would then reject the unsigned commands that are already queued.
    """
    if configured != "auto":
        return configured
    bundle = await stored_trust.current(queries)
    return bundle is None or bool(trust.read_own(bundle.signed_bundle).content.command_roots)


async def publish_trust(
    database: Database, *, keys: ServiceKeys, installation: Installation, world: World
) -> StoredBundle:
    """Initialize the installation with these keys, or resume an existing one, and publish its trust bundle.

    Starting only ever adds trusted keys. Only an operator's rotation step removes one (`pki.rotation`).
    """

    async def work(transaction: Transaction) -> StoredBundle:
        await stored_trust.lock(transaction)
        await _check_trust_domain(transaction, installation.trust_domain)
        # `keys` are the files in this server's key folder. Merge their public keys into those that the database trusts.
        before = await stored_trust.keys(transaction)
        after = before
        for local_keys in keys.by_purpose():
            after = rotation.adopt(after, local_keys)
        await stored_trust.store_keys(transaction, before=before, after=after, changed_by=STARTED_BY)
        await stored_trust.replace_certificates(transaction, _renewed(after, keys))
        return await publish(transaction, keys=keys, installation=installation, now_ms=world.clock.now_ms())

    return await database.retrying(work)


async def _check_trust_domain(queries: Queries, configured: str) -> None:
    """Refuse a change of the trust domain that would lock the nodes out: their certificates name the old one."""
    published = await stored_trust.current(queries)
    if published is None or trust.read_own(published.signed_bundle).content.trust_domain == configured:
        return
    # The newest bundle may itself come from a server with a wrong setting, so going back must stay possible.
    joined_with = await stored_trust.bundle_at_last_join(queries)
    if joined_with is not None and (of_nodes := trust.read_own(joined_with).content.trust_domain) != configured:
        raise refuse(
            Reason.CONFLICT,
            f"pki.trust_domain is {configured}, but the nodes have joined {of_nodes} and would be refused",
            fix=f'set trust_domain = "{of_nodes}" under [pki]; it can change only after `nodes forget` of every node',
        )


async def publish_renewed(database: Database, *, keys: ServiceKeys, installation: Installation, world: World) -> None:
    """Publish the renewed certificates of trusted keys, if there are any. The set of trusted keys stays."""

    async def work(transaction: Transaction) -> None:
        await stored_trust.lock(transaction)
        await stored_trust.replace_certificates(transaction, _renewed(await stored_trust.keys(transaction), keys))
        await publish(transaction, keys=keys, installation=installation, now_ms=world.clock.now_ms())

    if _renewed(await stored_trust.keys(database), keys):  # look first, so that the usual call takes no lock
        await database.retrying(work)


def _renewed(trusted: Sequence[TrustedKey], keys: ServiceKeys) -> list[TrustedKey]:
    """Return the trusted keys whose certificate in this server's key folder expires later than the database's.

    Each server renews the certificates in its own folder.
    """

    def not_after_ms(key: TrustedKey) -> int:
        return certificates.not_after_ms(certificates.load_certificate(key.public_der))

    # A join-signing key is a bare public key, which has no certificate to expire.
    stored_expiry_ms = {key.key_sha256: not_after_ms(key) for key in trusted if key.purpose is not Purpose.JOIN_SIGNING}
    local_keys = [key for group in keys.by_purpose() for key in group if key.key_sha256 in stored_expiry_ms]
    return [key for key in local_keys if not_after_ms(key) > stored_expiry_ms[key.key_sha256]]


async def publish(
    transaction: Transaction, *, keys: ServiceKeys, installation: Installation, now_ms: int
) -> StoredBundle:
    """Publish the database's trusted keys as a bundle, unless it is unchanged. Call it under `store.trust.lock`.

    Refuses with CONFLICT, and stores nothing, if daemons would reject the bundle, for example for its size.
    """
    trusted = await stored_trust.keys(transaction)
    approvers = await stored_approvers.current(transaction)
    content = bundle_content(trusted, approvers, installation=installation)
    key = keys.bundle_key(trusted)

    def sign(version: int) -> bytes:
        try:
            return trust.sign(content, version=version, key=key, now_ms=now_ms).signed
        except Refused as refused:
            raise refuse(Reason.CONFLICT, f"this cannot be published: {refused.message}") from refused

    purposes = (*IN_EVERY_BUNDLE, *((Purpose.COMMAND_ROOT,) if installation.command_signing else ()))
    return await stored_trust.publish(
        transaction, content_sha256=trust.content_sha256(content), sign=sign, purposes=purposes
    )


def bundle_content(
    keys: Sequence[TrustedKey], approvers: StoredSet | None, *, installation: Installation
) -> TrustContent:
    """Return the content of a bundle with these keys and this approver set.

    Roots and pins are sorted by key, not by which is in use. So the switch step of a rotation neither changes the
    bundle nor makes nodes reconnect.
    """
    roots = _sorted_by_key(rotation.trusted(keys, Purpose.COMMAND_ROOT)) if installation.command_signing else ()
    join_keys = rotation.trusted(keys, Purpose.JOIN_SIGNING)
    return TrustContent(
        trust_domain=installation.trust_domain,
        command_roots=tuple(CommandRoot(certificate=x509.load_der_x509_certificate(root.public_der)) for root in roots),
        join_signing_keys=tuple(_public_key(key.public_der) for key in join_keys),
        # A join-signing key's companion is the encryption key that is rotated together with it.
        join_encryption_keys=tuple(_public_key(key.companion_der) for key in join_keys),
        serving_ca_pins=tuple(key.key_sha256 for key in _sorted_by_key(rotation.trusted(keys, Purpose.SERVING_CA))),
        approvers=NO_APPROVERS if approvers is None else approvers.approvers,
        approver_signatures=() if approvers is None else approvers.signatures,
    )


def _sorted_by_key(keys: Sequence[TrustedKey]) -> list[TrustedKey]:
    return sorted(keys, key=lambda key: key.key_sha256)


def _public_key(spki_der: bytes) -> ec.EllipticCurvePublicKey:
    key = load_der_public_key(spki_der)
    assert isinstance(key, ec.EllipticCurvePublicKey), "it was checked before it was stored"
    return key


async def required_trust(queries: Queries) -> StoredBundle:
    """Return the latest trust bundle. Raises Unavailable if there is none yet."""
    bundle = await stored_trust.current(queries)
    if bundle is None:
        raise Unavailable("no trust bundle is published yet: the control plane is starting", reason=Reason.STARTING)
    return bundle
