"""Certificates as manufacturers of TPMs issue them are believed, and forged or wrongly chained ones are not.

BC_TPM_CERTIFICATES may name a folder with real ones: `MAKER-ek.pem` and `MAKER-roots.pem` for each manufacturer.
"""

import contextlib
import os
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import rsa
from hypothesis import given
from hypothesis import strategies as st
from structlog.testing import capture_logs

from bettercompute.errors import Refused
from bettercompute.pki import tpm
from bettercompute.pki.lenient_certificates import split, summarize
from bettercompute.server.keys import read_certificates
from tests.unit.pki.quirky_certificates import QUIRKS, pem, quirky_chain

NOW_MS = 1_767_225_600_000  # 2026-01-01
KEY = rsa.generate_private_key(65537, 2048).public_key()
CHAIN = quirky_chain("unsorted-name", KEY)
FOLDER = os.environ.get("BC_TPM_CERTIFICATES")
REAL = sorted(Path(FOLDER).glob("*-ek.pem")) if FOLDER else []
NO_FOLDER = pytest.param(None, marks=pytest.mark.skip(reason="BC_TPM_CERTIFICATES names no folder"))


@pytest.fixture(params=[*QUIRKS, *(REAL or [NO_FOLDER])], ids=lambda param: getattr(param, "name", param))
def maker(request, tmp_path):
    """An endorsement certificate, and the roots as the control plane reads them."""
    if isinstance(request.param, Path):
        [leaf] = split(request.param.read_bytes())
        file = request.param.with_name(request.param.name.replace("-ek.", "-roots."))
    else:
        leaf, *authorities = quirky_chain(request.param, KEY)
        file = tmp_path / "roots.pem"
        file.write_text(pem(*authorities))
    return leaf, read_certificates(str(file), key="tpm.roots")


def verify(*chain, roots):
    return tpm.verify_endorsement(chain, roots=roots, now_ms=NOW_MS)


def modulus(key):
    return key.public_numbers().n.to_bytes(256, "big")


def test_a_chip_is_believed(maker):
    leaf, roots = maker
    assert split(leaf.ljust(1600, b"\xff")) == [leaf]
    assert modulus(verify(leaf, roots=roots)) in summarize(leaf).key_der


def test_its_certificate_with_another_key_or_signature_is_not(maker):
    leaf, roots = maker
    genuine = modulus(verify(leaf, roots=roots))
    for forged in (
        leaf.replace(genuine, genuine[:-2] + bytes([genuine[-2] ^ 1, 1])),
        leaf[:-1] + bytes([leaf[-1] ^ 1]),
    ):
        with pytest.raises(Refused, match="certificate signature failure"):
            verify(forged, roots=roots)


def test_a_machine_cannot_bring_its_own_root(maker):
    _, roots = maker
    with pytest.raises(Refused, match="does not chain to a listed manufacturer"):
        verify(*quirky_chain("unsorted-name", KEY), roots=roots)


def test_the_signature_covers_the_bytes_as_they_are():
    leaf, issuer, _ = CHAIN
    with pytest.raises(ValueError, match="InvalidSetOrdering"):
        x509.load_der_x509_certificate(leaf)
    assert verify(leaf, roots=[issuer]) == KEY
    with pytest.raises(Refused, match="certificate signature failure"):
        verify(leaf.replace(*reversed(QUIRKS["unsorted-name"])), roots=[issuer])


def test_the_machine_may_send_the_issuers_and_a_damaged_one_is_ignored():
    leaf, issuer, root = CHAIN
    assert verify(leaf, root, b"damaged", issuer, roots=[root]) == KEY
    with pytest.raises(Refused, match=r"issued by 'O=Example TPMs\+CN=Issuing CA'.*unable to get local issuer"):
        verify(leaf, roots=[root])


@pytest.mark.parametrize(
    ("fault", "why"),
    [
        ({"issuer_is_ca": False}, "invalid CA certificate"),
        ({"issuer_until": 2025}, "Issuing CA.* is valid only from 2020-01-01 to 2025-01-01"),
        ({"root_path_length": 0}, "path length constraint exceeded"),
        ({"issuer_extension": x509.UnrecognizedExtension(x509.ObjectIdentifier("2.999"), b"")}, "unhandled critical"),
        ({"issuer_extension": x509.KeyUsage(True, *[False] * 8)}, "invalid CA|certificate signing"),
    ],
)
def test_an_issuer_that_may_not_issue(fault, why):
    leaf, issuer, root = quirky_chain("unsorted-name", KEY, **fault)
    with pytest.raises(Refused, match=why):
        verify(leaf, issuer, roots=[root])


def test_a_damaged_root_is_named_and_the_others_count(tmp_path):
    leaf, issuer, root = CHAIN
    file = tmp_path / "roots.pem"
    file.write_text(pem(root[:-9], issuer))
    with capture_logs() as logged:
        assert verify(leaf, roots=read_certificates(str(file), key="tpm.roots")) == KEY
    [line] = logged
    assert "certificate 1 of 2 cannot be read and is skipped: download it again" in line["event"]
    with pytest.raises(Refused, match="certificate 1 of 2 cannot be read"):
        read_certificates(str(file), key="cloud.gcp_certificates", skip_damaged=False)


@given(st.integers(0, len(CHAIN[0]) - 1), st.binary(max_size=3))
def test_no_change_of_a_certificate_gives_another_key_or_a_crash(offset, replacement):
    leaf, issuer, _ = CHAIN
    with contextlib.suppress(Refused):
        assert verify(leaf[:offset] + replacement + leaf[offset + 1 :], roots=[issuer]) == KEY
