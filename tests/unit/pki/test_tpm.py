"""What a TPM says of its keys: byte vectors of swtpm, and every refusal."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from bettercompute.errors import Refused
from bettercompute.pki import certificates, tpm
from bettercompute.pki.tpm import Attribute
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason
from tests import swtpm
from tests.unit.pki.tpm_statements import ATTESTS, SIGNS, attested, public_area

NOW_MS = 1_900_000_000_000
VECTORS = {
    name: bytes.fromhex(value)
    for name, value in json.loads((Path(__file__).parents[2] / "vectors" / "tpm.json").read_text()).items()
}
KEY, ATTESTER, OTHER = (certificates.generate_key() for _ in range(3))
CSR = certificates.make_csr(KEY)


def verify(attestation: messages.KeyAttestation, *, csr: bytes = CSR) -> tpm.PublicArea:
    return tpm.verify_key(attestation, csr_der=csr, public_key=certificates.check_csr(csr))


def test_what_swtpm_said_is_understood():
    attestation = messages.KeyAttestation.FromString(VECTORS["attestation"])
    attester = verify(attestation, csr=VECTORS["csr"])
    root = x509.load_der_x509_certificate(VECTORS["manufacturer"])
    endorsement = tpm.verify_endorsement([VECTORS["endorsement_certificate"]], roots=[root], now_ms=NOW_MS)
    credential, encrypted_seed = tpm.make_credential(
        endorsement, attestation_key=attester, secret=VECTORS["secret"], seed=VECTORS["seed"]
    )
    assert credential == VECTORS["credential"], "swtpm has opened this one"
    assert len(encrypted_seed) == 256


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"attributes": SIGNS & ~Attribute.FIXED_TPM}, "its node key may leave the TPM"),
        ({"attributes": SIGNS & ~Attribute.FIXED_PARENT}, "its node key may leave the TPM"),
        ({"attributes": SIGNS & ~Attribute.SENSITIVE_DATA_ORIGIN}, "was not made in it"),
        ({"attester_attributes": ATTESTS & ~Attribute.FIXED_TPM}, "its attestation key may leave the TPM"),
        ({"attester_attributes": SIGNS}, "is not restricted"),
        ({"attester_attributes": ATTESTS | Attribute.DECRYPT}, "is not restricted"),
        ({"magic": 0}, "the TPM has not made it"),
        ({"certified": b"another"}, "its certification is for another key"),
    ],
)
def test_what_a_key_must_be(changes, why):
    verify(attested(CSR, KEY.public_key(), ATTESTER))
    with pytest.raises(Refused, match=why) as caught:
        verify(attested(CSR, KEY.public_key(), ATTESTER, **changes))
    assert caught.value.reason == Reason.ATTESTATION


def test_a_certification_is_for_one_request_and_its_key():
    with pytest.raises(Refused, match="for another certificate request"):
        verify(attested(b"another", KEY.public_key(), ATTESTER))
    with pytest.raises(Refused, match="for another key than the certificate request's"):
        verify(attested(CSR, OTHER.public_key(), ATTESTER))
    forged = attested(CSR, KEY.public_key(), OTHER)
    forged.attestation_public = public_area(ATTESTER.public_key(), ATTESTS)
    with pytest.raises(Refused, match="is not signed by its attestation key"):
        verify(forged)


def test_an_endorsement_certificate_leads_to_a_listed_manufacturer():
    maker, stranger = swtpm.make_manufacturer(), swtpm.make_manufacturer("Strangers")
    key = x509.load_der_x509_certificate(VECTORS["endorsement_certificate"]).public_key()
    good, bad = swtpm.endorse(maker, key), swtpm.endorse(stranger, key)
    roots = [maker.certificate]
    assert tpm.verify_endorsement([good], roots=roots, now_ms=NOW_MS) == key
    with pytest.raises(Refused, match="valid only from 2020-01-01 to 2090-01-01"):
        tpm.verify_endorsement([good], roots=roots, now_ms=3 * NOW_MS)
    for chain, why in (
        ([bad], r"does not lead to a listed manufacturer \(issued by 'O=Strangers'\)"),
        ([bad, stranger.certificate.public_bytes(Encoding.DER)], "does not lead to a listed manufacturer"),
        ([], "shows 0 endorsement certificates"),
        ([b"\x30"], "cannot be read"),
        ([swtpm.endorse(maker, KEY.public_key())], "is not an RSA key of 2048 bits"),
    ):
        with pytest.raises(Refused, match=why) as caught:
            tpm.verify_endorsement(chain, roots=roots, now_ms=NOW_MS)
        assert caught.value.reason == Reason.ATTESTATION
    with pytest.raises(Refused, match="no manufacturer is trusted here"):
        tpm.verify_endorsement([good], roots=[], now_ms=NOW_MS)
