"""The keys that the control plane's services hold, read from the folder that `pki init` made.

During a rotation the folder holds two keys for one purpose: NAME, and NAME-next or NAME-previous. The database
(`pki.rotation`), not the file name, says which is in use, and `in_use` puts that one first. So the folder also works
after a switch whose files have not been renamed yet, or only in part.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Protocol

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from bettercompute.errors import Unavailable
from bettercompute.pki import certificates, keyfiles, rotation
from bettercompute.pki.certificates import CertificateAuthority
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.pki.rotation import KeyStage, Purpose, TrustedKey, in_stage
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.store import trust as stored_trust
from bettercompute.store.database import Queries

NEXT_SUFFIX = "-next"
PREVIOUS_SUFFIX = "-previous"


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceKeys:
    """The keys with which JoinService signs node certificates, answers and trust bundles, and decrypts join tokens.

    For each purpose, the key in use comes first. A *trust bundle* tells nodes which public keys to trust.
    """

    node_cas: tuple[CertificateAuthority, ...] = field(repr=False)
    join_signing_keys: tuple[ec.EllipticCurvePrivateKey, ...] = field(repr=False)
    join_encryption_keys: tuple[ec.EllipticCurvePrivateKey, ...] = field(repr=False)
    serving_cas: tuple[x509.Certificate, ...]
    command_roots: tuple[x509.Certificate, ...]
    older_signing: ec.EllipticCurvePrivateKey | None = field(default=None, repr=False)
    """The join-signing key that every node knows: during a rotation, the previous one until it is retired."""

    @property
    def node_ca(self) -> CertificateAuthority:
        """The CA that issues node certificates."""
        return self.node_cas[0]

    @property
    def join_signing(self) -> ec.EllipticCurvePrivateKey:
        """The signing key that new join tokens pin."""
        return self.join_signing_keys[0]

    @property
    def join_encryption(self) -> ec.EllipticCurvePrivateKey:
        """The key to which new join tokens are sealed."""
        return self.join_encryption_keys[0]

    @property
    def serving_ca(self) -> x509.Certificate:
        """The CA that issues gateways' certificates."""
        return self.serving_cas[0]

    @property
    def command_root(self) -> x509.Certificate:
        """The root that certifies the worker key in use."""
        return self.command_roots[0]

    @property
    def serving_ca_pin(self) -> str:
        """The SHA-256 of the serving CA's public key, in hex."""
        return certificates.spki_sha256(self.serving_ca)

    @property
    def serving_ca_pem(self) -> bytes:
        """All serving CA certificates as PEM, for clients that cannot pin a key."""
        return b"".join(authority.public_bytes(Encoding.PEM) for authority in self.serving_cas)

    def by_purpose(self) -> tuple[tuple[TrustedKey, ...], ...]:
        """Return the public keys grouped by purpose, each group starting with the key whose file has no suffix."""
        pairs = zip(self.join_signing_keys, self.join_encryption_keys, strict=False)
        return (
            tuple(of_certificate(Purpose.COMMAND_ROOT, root) for root in self.command_roots),
            tuple(of_pair(signing.public_key(), encryption.public_key()) for signing, encryption in pairs),
            tuple(of_certificate(Purpose.SERVING_CA, ca) for ca in self.serving_cas),
            tuple(of_certificate(Purpose.NODE_CA, ca.certificate) for ca in self.node_cas),
        )

    def in_use(self, keys: Sequence[TrustedKey]) -> ServiceKeys:
        """Return only the trusted keys, with the current ones first.

        Raises Unavailable if another process has switched to a key that this folder lacks.
        """
        # The folder's private keys, indexed as the database identifies them.
        node_cas = {certificates.spki_sha256(ca.certificate): ca for ca in self.node_cas}
        signing = {certificates.spki_sha256(key.public_key()): key for key in self.join_signing_keys}
        encryption = {_spki(key.public_key()): key for key in self.join_encryption_keys}
        pairs = _available(
            rotation.trusted(keys, Purpose.JOIN_SIGNING), is_present=lambda key: key.key_sha256 in signing
        )
        # The join keys are stored as a pair: `companion_der` is the encryption key that belongs to the signing key.
        pairs = _available(pairs, is_present=lambda key: key.companion_der in encryption)
        cas = _available(rotation.trusted(keys, Purpose.NODE_CA), is_present=lambda key: key.key_sha256 in node_cas)
        return replace(
            self,
            # For a purpose of which the database lists no trusted key, keep the folder's keys.
            node_cas=tuple(node_cas[key.key_sha256] for key in cas) or self.node_cas,
            join_signing_keys=tuple(signing[key.key_sha256] for key in pairs) or self.join_signing_keys,
            join_encryption_keys=tuple(encryption[key.companion_der] for key in pairs) or self.join_encryption_keys,
            older_signing=self.bundle_key(keys),
        )

    def answering(self, sealed_to: ec.EllipticCurvePublicKey | None) -> ec.EllipticCurvePrivateKey:
        """Return the key that signs a join response: the one paired with `sealed_to`, the token's encryption key.

        A caller without a token knows the keys from a trust bundle, which may be old, so the older key signs.
        """
        if sealed_to is not None:
            for signing, encryption in zip(self.join_signing_keys, self.join_encryption_keys, strict=False):
                if encryption.public_key() == sealed_to:
                    return signing
        return self.older_signing or self.join_signing

    def held(self) -> ServiceKeys:
        """Return self, so that keys that are never rotated also satisfy `KeySource`."""
        return self

    def read(self) -> ServiceKeys:
        """Return self, as `held` does."""
        return self

    async def refresh(self, _: Queries) -> None:
        """Do nothing, because these keys never change."""

    def bundle_key(self, keys: Sequence[TrustedKey]) -> ec.EllipticCurvePrivateKey:
        """Return the key that signs trust bundles and renewals: the previous one until it is retired.

        A node that has been offline since before the rotation knows only that key.
        """
        for stage in (KeyStage.PREVIOUS, KeyStage.CURRENT):
            if staged := in_stage(keys, Purpose.JOIN_SIGNING, stage):
                return self._signing_key_with(staged[0].key_sha256)
        return self.join_signing

    def _signing_key_with(self, key_sha256: str) -> ec.EllipticCurvePrivateKey:
        for private_key in self.join_signing_keys:
            if certificates.spki_sha256(private_key.public_key()) == key_sha256:
                return private_key
        raise _missing_key(Purpose.JOIN_SIGNING, key_sha256)


class KeySource(Protocol):
    """Where a service finds the keys in use."""

    def held(self) -> ServiceKeys:
        """Return the keys as they were in use at the last refresh."""
        ...

    def read(self) -> ServiceKeys:
        """Return all keys that are available now, in use or not."""
        ...

    async def refresh(self, queries: Queries) -> None:
        """Reload which keys are in use. Raises Unavailable if this process lacks one of them."""
        ...


class KeyRing:
    """The keys of a folder, ordered by which ones the database says are in use. Satisfies `KeySource`.

    The files are reread only when the folder changes, as it does during a rotation.
    """

    def __init__(self, folder: KeyFolder) -> None:
        """Refuses with INVALID_CONFIG if the folder lacks a key."""
        self._folder = folder
        self._changed_ns = self._folder_mtime_ns()
        self._all_keys = load_service_keys(folder)
        self._keys = self._all_keys  # until the first `refresh` selects those in use

    def held(self) -> ServiceKeys:
        """Return the keys as they were in use at the last refresh."""
        return self._keys

    def read(self) -> ServiceKeys:
        """Return the keys of the folder as it is now, files without a suffix first."""
        changed_ns = self._folder_mtime_ns()
        if changed_ns != self._changed_ns:
            self._all_keys, self._changed_ns = load_service_keys(self._folder), changed_ns
        return self._all_keys

    async def refresh(self, queries: Queries) -> None:
        """Reload which keys are in use. Raises Unavailable if this process lacks one of them."""
        trusted = await stored_trust.keys(queries)
        self._keys = self.read().in_use(trusted)

    def _folder_mtime_ns(self) -> int:
        return self._folder.folder.stat().st_mtime_ns


def of_certificate(purpose: Purpose, certificate: x509.Certificate) -> TrustedKey:
    """Convert a CA or root certificate into its stored form."""
    return TrustedKey(
        purpose=purpose,
        key_sha256=certificates.spki_sha256(certificate),
        public_der=certificate.public_bytes(Encoding.DER),
        stage=KeyStage.NEXT,
    )


def of_pair(signing: ec.EllipticCurvePublicKey, encryption: ec.EllipticCurvePublicKey) -> TrustedKey:
    """Convert the two join keys into their stored form."""
    return TrustedKey(
        purpose=Purpose.JOIN_SIGNING,
        key_sha256=certificates.spki_sha256(signing),
        public_der=_spki(signing),
        companion_der=_spki(encryption),
        stage=KeyStage.NEXT,
    )


def load_service_keys(folder: KeyFolder) -> ServiceKeys:
    """Read the keys. Refuses with INVALID_CONFIG, naming the file, if one is missing or damaged."""
    return ServiceKeys(
        node_cas=authorities(folder, keyfiles.NODE_CA),
        join_signing_keys=private_keys(folder, keyfiles.JOIN_SIGNING),
        join_encryption_keys=private_keys(folder, keyfiles.JOIN_ENCRYPTION),
        serving_cas=held_certificates(folder, keyfiles.SERVING_CA),
        command_roots=held_certificates(folder, keyfiles.COMMAND_ROOT),
    )


def held_certificates(folder: KeyFolder, name: str) -> tuple[x509.Certificate, ...]:
    """Return the certificates in NAME, NAME-next and NAME-previous. Refuses if none of these files exists."""
    return tuple(folder.certificate(stem) for stem in _existing_stems(folder, name, "pem"))


def private_keys(folder: KeyFolder, name: str) -> tuple[ec.EllipticCurvePrivateKey, ...]:
    """Return the keys in NAME, NAME-next and NAME-previous. Refuses if none of these files exists."""
    return tuple(folder.key(stem) for stem in _existing_stems(folder, name, "key"))


def authorities(folder: KeyFolder, name: str) -> tuple[CertificateAuthority, ...]:
    """Pair the keys in NAME, NAME-next and NAME-previous with their certificates, regardless of file name."""
    keys = private_keys(folder, name)
    found = [
        CertificateAuthority(certificate, key)
        for certificate in held_certificates(folder, name)
        for key in keys
        if key.public_key() == certificate.public_key()
    ]
    if not found:
        raise refuse(
            Reason.INVALID_CONFIG,
            f"{folder.path(f'{name}.key')} cannot be used: it is not the key of {name}.pem",
        )
    return tuple(found)


def _existing_stems(folder: KeyFolder, name: str, extension: str) -> list[str]:
    stems = (name, name + NEXT_SUFFIX, name + PREVIOUS_SUFFIX)
    existing = [stem for stem in stems if folder.has(f"{stem}.{extension}")]
    return existing or [name]  # if there is none, reading NAME raises the refusal that names the file


def _available(trusted: Sequence[TrustedKey], *, is_present: Callable[[TrustedKey], bool]) -> tuple[TrustedKey, ...]:
    """Return the trusted keys that this process has, in order. The key in use must be among them."""
    if trusted and not is_present(trusted[0]):
        raise _missing_key(trusted[0].purpose, trusted[0].key_sha256)
    return tuple(key for key in trusted if is_present(key))


def _missing_key(purpose: Purpose, key_sha256: str) -> Unavailable:
    return Unavailable(
        f"this process's key folder lacks the {purpose} that is in use ({key_sha256[:16]}): while keys are rotated, "
        "copy the files of the folder in which the rotation was prepared; otherwise these keys belong to another "
        "installation, and you must restore the right ones"
    )


def _spki(key: ec.EllipticCurvePublicKey) -> bytes:
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
