"""The certificates of clouds follow their files."""

from __future__ import annotations

import json

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from bettercompute.errors import Refused
from bettercompute.pki.cloud_documents import Cloud
from bettercompute.server.cloud_signers import CloudSignerFiles
from bettercompute.server.config import CloudSection
from tests.clouds import signer


def test_new_certificates_need_no_restart(tmp_path):
    path, both = tmp_path / "google", [signer()[0], signer("other")[0]]
    section, pems = CloudSection(gcp_certificates=str(path)), [one.public_bytes(Encoding.PEM).decode() for one in both]
    with pytest.raises(Refused, match=r"cloud\.gcp_certificates = .* cannot be read"):
        CloudSignerFiles(section)
    path.write_text(pems[0])
    files = CloudSignerFiles(section)
    path.write_text("")
    assert (files.current(Cloud.GCP), files.current(Cloud.AWS)) == (both[:1], [])
    path.write_text(json.dumps(dict(enumerate(pems))).replace("=", r"\u003d"))
    assert files.current(Cloud.GCP) == both
