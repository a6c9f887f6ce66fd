"""Signed intent: sign commands and specs with a worker key, and verify them on a node.

The signature covers the stored bytes, so a gateway can only withhold a command and not change it. A worker key has a
certificate from a command root in the trust bundle. Each root can be limited to some command kinds and to a period. If
the bundle has no roots, signing is off. See docs/reference/threat-model.md, "Signed commands and specs".
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from bettercompute.errors import Refused
from bettercompute.pki import certificates, signatures
from bettercompute.pki.trust import CommandRoot
from bettercompute.protocol import messages
from bettercompute.protocol.envelopes import command_input, desired_state_input, secret_value_input
from bettercompute.protocol.statuses import Reason, refuse

DESIRED_STATE = "desired-state"
"""The entry for specs in a root's `allowed_kinds`."""


@dataclass(frozen=True, slots=True)
class IntentSigner:
    """A worker key with its certificate chain to a command root."""

    key: ec.EllipticCurvePrivateKey = field(repr=False)
    chain_der: tuple[bytes, ...]
    root_sha256: str
    """SHA-256 of the command root's public key, in hex. It is stored with each signature."""
    _kid: str = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        # Computing it takes half as long as a signature, and a run makes thousands.
        object.__setattr__(self, "_kid", certificates.spki_sha256(self.key.public_key()))

    def sign_command(self, body: bytes) -> bytes:
        """Return the serialized Signature of a stored CommandBody."""
        return self._sign(command_input(body))

    def sign_desired_state(self, body: bytes) -> bytes:
        """Return the serialized Signature of a stored DesiredStateBody."""
        return self._sign(desired_state_input(body))

    def sign_secret(self, request: messages.SecretRequest, value: bytes) -> bytes:
        """Return the serialized Signature of a secret's value, bound to the request for it."""
        return self._sign(secret_value_input(ref=request.ref, epk=request.epk, value=value))

    def _sign(self, signing_input: bytes) -> bytes:
        value = signatures.sign_raw(self.key, signing_input)
        signature = messages.Signature(value=value, kid=self._kid, certificate_chain=self.chain_der)
        return signature.SerializeToString(deterministic=True)


def make_signer(
    *, key: ec.EllipticCurvePrivateKey, leaf: x509.Certificate, root: x509.Certificate, now_ms: int
) -> IntentSigner:
    """Return the signer for a worker key. Refuse a key whose signatures nodes would reject, with INVALID_CONFIG."""
    chain_der = (leaf.public_bytes(Encoding.DER),)
    if leaf.public_key() != key.public_key():
        raise refuse(Reason.INVALID_CONFIG, "the worker certificate does not match the worker key: create both again")
    try:
        certificates.verify_chain(chain_der, roots=[root], use=certificates.Use.INTENT, now_ms=now_ms)
    except Refused as refused:
        raise refuse(Reason.INVALID_CONFIG, f"the worker key cannot sign: {refused.message}") from refused
    return IntentSigner(key, chain_der, certificates.spki_sha256(root))


def check_command(
    command: messages.Command, body: messages.CommandBody, *, roots: Sequence[CommandRoot], now_ms: int
) -> None:
    """Refuse a command without a valid signature (BAD_PROOF), or of a kind that its root forbids (ACCESS_DENIED).

    The command must have been signed within the root's validity period. A signer could backdate it, so the root must
    still be valid at `now_ms`. The signer's chain must also be valid at `now_ms`. This rarely rejects a genuine
    command, because commands are delivered within days.
    """
    if roots:
        _check(
            command.signature if command.HasField("signature") else None,
            command_input(command.body),
            roots=roots,
            subject=body.kind,
            signed_at_ms=body.issued_at_ms,
            valid_at_ms=now_ms,
            now_ms=now_ms,
        )


def check_desired_state(
    desired: messages.DesiredState, body: messages.DesiredStateBody, *, roots: Sequence[CommandRoot], now_ms: int
) -> None:
    """Refuse a desired state without a valid signature.

    Its chain must have been valid when it was signed. It need not be valid today, because a spec can be in force for
    years, longer than a worker certificate. To revoke a leaked key, set the root's `not_after_ms` or remove the root
    from the bundle.
    """
    if roots:
        _check(
            desired.signature if desired.HasField("signature") else None,
            desired_state_input(desired.body),
            roots=roots,
            subject=DESIRED_STATE,
            signed_at_ms=body.issued_at_ms,
            valid_at_ms=body.issued_at_ms,
            now_ms=now_ms,
        )


def check_secret(
    request: messages.SecretRequest,
    value: bytes,
    signature: messages.Signature,
    *,
    kind: str,
    roots: Sequence[CommandRoot],
    now_ms: int,
) -> None:
    """Refuse a secret's value unless its signer may also sign the kind of command that uses the secret.

    A gateway or a proxy sees the public key in the request and can encrypt any value to it. Without this check, either
    could control the input of a signed script.
    """
    if not roots:
        raise refuse(Reason.BAD_PROOF, "this node knows no command root")
    _check(
        signature,
        secret_value_input(ref=request.ref, epk=request.epk, value=value),
        roots=roots,
        subject=kind,
        signed_at_ms=now_ms,
        valid_at_ms=now_ms,
        now_ms=now_ms,
    )


def _check(
    signature: messages.Signature | None,
    signing_input: bytes,
    *,
    roots: Sequence[CommandRoot],
    subject: str,
    signed_at_ms: int,
    valid_at_ms: int,
    now_ms: int,
) -> None:
    if signature is None:
        raise refuse(Reason.BAD_PROOF, "it is not signed, and this node accepts only signed commands and specs")
    issuers: list[CommandRoot] = []
    last_error: Refused | None = None
    for root in roots:
        try:
            signatures.verify_chained(
                signature,
                signing_input,
                roots=[root.certificate],
                use=certificates.Use.INTENT,
                now_ms=valid_at_ms,
            )
        except Refused as refused:
            last_error = refused
        else:
            issuers.append(root)
    if not issuers:
        assert last_error is not None, "there was at least one root"
        raise refuse(Reason.BAD_PROOF, last_error.message) from last_error
    latest_ms = max(signed_at_ms, now_ms)
    valid_roots = [root for root in issuers if root.not_before_ms <= signed_at_ms and _expiry_ms(root) > latest_ms]
    if not valid_roots:
        raise refuse(
            Reason.BAD_PROOF,
            f"it was signed at {signed_at_ms} ms and received at {now_ms} ms, outside its root's validity period",
        )
    if not any(not root.allowed_kinds or subject in root.allowed_kinds for root in valid_roots):
        raise refuse(Reason.ACCESS_DENIED, f"the root that signed it may not sign {subject}")


def _expiry_ms(root: CommandRoot) -> float:
    return root.not_after_ms or float("inf")
