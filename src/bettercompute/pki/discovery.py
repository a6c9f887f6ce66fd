"""Discovery assertion: a site agent's signed statement that it served the boot script to a machine.

It contains the machine's MAC address and the SHA-256 of a secret in that script. Without the secret the assertion
proves nothing, so it may be sent in clear text. The signature includes the site agent's certificate chain. Only an
agent with role `site` can sign assertions, and only for its own site. See docs/install/joining.md, "Other proofs than a
token".
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.errors import Refused
from bettercompute.pki import possession, signatures
from bettercompute.pki.identity import ROLE_SITE, NodeIdentity
from bettercompute.pki.possession import VerifiedChain
from bettercompute.protocol import messages
from bettercompute.protocol.envelopes import discovery_assertion_input
from bettercompute.protocol.frames import decode_message
from bettercompute.protocol.limits import MAX_JOIN_BYTES, SHA256_BYTES
from bettercompute.protocol.statuses import Reason, refuse

# The longest validity of an assertion. A machine joins within minutes after it gets its boot script.
LIFETIME_MS_MAX = 3_600_000
CLOCK_SKEW_MS = 60_000
_MAC_ADDRESS = re.compile(r"[0-9a-f]{2}(?::[0-9a-f]{2}){5}", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class VerifiedAssertion:
    """A verified assertion with its signer and its machine."""

    shown: VerifiedChain
    """The site agent's certificate."""
    body: bytes
    """The serialized DiscoveryAssertion that was signed."""
    mac_address: str
    uuid: str
    """Empty: the firmware did not report it."""
    nonce_sha256: bytes
    """The SHA-256 of the secret in the boot script."""
    not_after_ms: int

    @property
    def site_agent(self) -> NodeIdentity:
        """Return the identity of the site agent."""
        return self.shown.identity


def sign_assertion(
    assertion: messages.site.DiscoveryAssertion, *, key: ec.EllipticCurvePrivateKey, chain_der: Sequence[bytes]
) -> bytes:
    """Sign an assertion with a site agent's key. The result is the evidence for the attestor `discovery`."""
    body = assertion.SerializeToString(deterministic=True)
    signature = signatures.sign(key, discovery_assertion_input(body), chain_der=chain_der)
    return messages.site.SignedDiscoveryAssertion(body=body, signature=signature).SerializeToString(deterministic=True)


def verify_assertion(
    evidence: bytes, *, roots: Sequence[x509.Certificate], trust_domain: str, now_ms: int
) -> VerifiedAssertion:
    """Verify an assertion under the node CA and return its content. Refuses with the reason."""
    signed = decode_message(messages.site.SignedDiscoveryAssertion, evidence, limit=MAX_JOIN_BYTES)
    agent_certificate = possession.verify_presented_chain(
        list(signed.signature.certificate_chain), roots=roots, trust_domain=trust_domain, now_ms=now_ms
    )
    signatures.verify(signed.signature, agent_certificate.public_key, discovery_assertion_input(signed.body))
    agent = agent_certificate.identity
    if agent.role != ROLE_SITE:
        raise _refused(f"node {agent.node_id} signed it, but its role is {agent.role}: only a site agent may sign")
    assertion = decode_message(messages.site.DiscoveryAssertion, signed.body, limit=MAX_JOIN_BYTES)
    if (assertion.site_node_id, assertion.site) != (agent.node_id, agent.site):
        raise _refused(
            f"it names {assertion.site_node_id[:64]!a} of site {assertion.site[:64]!a}, but {agent.node_id} of site "
            f"{agent.site} signed it"
        )
    _check_times(assertion, now_ms=now_ms)
    if _MAC_ADDRESS.fullmatch(assertion.mac_address) is None:
        raise _refused(
            f"{assertion.mac_address[:64]!a} is not a MAC address: write six pairs of lower-case hex, with colons"
        )
    if len(assertion.nonce_sha256) != SHA256_BYTES:
        raise _refused(f"the digest of its nonce has {len(assertion.nonce_sha256)} bytes, a SHA-256 has {SHA256_BYTES}")
    return VerifiedAssertion(
        shown=agent_certificate,
        body=signed.body,
        mac_address=assertion.mac_address,
        uuid=assertion.uuid.lower(),
        nonce_sha256=assertion.nonce_sha256,
        not_after_ms=assertion.not_after_ms,
    )


def _check_times(assertion: messages.site.DiscoveryAssertion, *, now_ms: int) -> None:
    if assertion.not_after_ms <= now_ms:
        raise _refused(f"it expired at {assertion.not_after_ms} ms (now: {now_ms} ms): boot the machine again")
    if assertion.issued_at_ms > now_ms + CLOCK_SKEW_MS:
        raise _refused(
            f"it is dated {assertion.issued_at_ms - now_ms} ms in the future: correct the site agent's clock"
        )
    if assertion.not_after_ms - assertion.issued_at_ms > LIFETIME_MS_MAX:
        raise _refused(
            f"it is valid for {assertion.not_after_ms - assertion.issued_at_ms} ms, the limit is {LIFETIME_MS_MAX}"
        )


def _refused(why: str) -> Refused:
    return refuse(Reason.ATTESTATION, f"the discovery assertion is refused: {why}")
