"""Documents of made-up clouds: what is read from them, and that no change goes unnoticed."""

from __future__ import annotations

import base64
import shutil
import subprocess
from contextlib import suppress

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from hypothesis import given
from hypothesis import strategies as st

from bettercompute.errors import Refused
from bettercompute.pki import cloud_documents, cms
from bettercompute.pki.cloud_documents import Cloud, Document, Instance
from tests.clouds import ACCOUNTS, INSTANCES, Machine, signer

AUDIENCE = cloud_documents.audience(b"csr")


def verify(document: Document) -> Instance:
    signers = [signer("weak", 1024)[0], signer("other")[0], signer()[0]]
    return cloud_documents.verify(document, signers=signers, csr_der=b"csr")


@given(cloud=st.sampled_from(Cloud), at=st.integers(0, 10_000), put=st.text("AQgw9_/.=", max_size=2))
def test_a_changed_document_is_refused_or_says_the_same(cloud, at, put):
    document = Machine(cloud, 5000).document(AUDIENCE)
    said = Instance(account=f"{cloud}:{ACCOUNTS[cloud]}", instance_id=INSTANCES[cloud], expires_at_ms=3_605_000)
    assert verify(document) == said
    at %= len(document.text)
    with suppress(Refused):
        assert verify(Document(cloud, document.text[:at] + put + document.text[at + 1 :])) == said


@pytest.mark.foreign
@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is missing")
def test_a_message_with_indefinite_lengths_as_aws_writes_it(tmp_path):
    (certificate, key), pem = signer(), tmp_path / "signer.pem"
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    pem.write_bytes(certificate.public_bytes(Encoding.PEM) + private)
    document = Machine(Cloud.AWS, 0).document("", padding="in several parts " * 300)
    command = ["openssl", "smime", "-sign", "-stream", "-binary", "-nodetach", "-outform", "DER", "-signer", pem]
    content = cms.parse(base64.b64decode(document.text)).content
    signed = subprocess.run(command, input=content, capture_output=True, check=True).stdout
    text = base64.b64encode(signed).decode()
    assert text.startswith("MIAGCSqGSIb3DQEHAqCAMIACAQExDzANBglghkgBZQMEAgEFADCABgkqhkiG9w0BBwGggCSA")
    assert verify(Document(Cloud.AWS, text)) == verify(document)


@pytest.mark.parametrize("data", [b"", b"\x30\x80" * 2000, b"\x30\x80\x04\x00", b"\x04\x80\0\0", b"\x30\x84\xff"])
def test_messages_without_an_end(data):
    with pytest.raises(ValueError):
        cms.parse(data)


@pytest.mark.parametrize(
    ("cloud", "changes", "why"),
    [
        (Cloud.GCP, {"iss": "https://example.com"}, "was not issued by"),
        (Cloud.GCP, {"aud": [AUDIENCE, "another"]}, "for another certificate request"),
        (Cloud.GCP, {"google": {}}, "does not describe an instance on gcp"),
        (Cloud.GCP, {"exp": None}, "does not describe an instance on gcp"),
        (Cloud.AWS, {"pendingTime": "today"}, "does not describe an instance on aws"),
        (Cloud.AWS, {"instanceId": "a/b"}, "node id"),
    ],
)
def test_signed_documents_that_name_no_instance(cloud, changes, why):
    with pytest.raises(Refused, match=why):
        verify(Machine(cloud, 0).document(AUDIENCE, **changes))


def test_a_short_key_counts_as_unknown():
    with pytest.raises(Refused, match="RSA-2048 certificates of aws"):
        verify(Machine(Cloud.AWS, 0, signer=signer("weak", 1024)).document(""))


def test_accounts_as_people_write_them():
    assert cloud_documents.parse_account(" AWS: 1234-5678-9012\r\n") == "aws:123456789012"
    assert cloud_documents.parse_account("gcp:example.com:My-Project") == "gcp:example.com:my-project"
    for text in ("", "123456789012", "aws:123", "gcp:123456789012", "azure:example"):
        with pytest.raises(Refused, match="write aws:123456789012"):
            cloud_documents.parse_account(text)
