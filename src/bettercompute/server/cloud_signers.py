"""The certificates that verify cloud identity documents. Reread for each join, because Google rotates keys often."""

from __future__ import annotations

import structlog
from cryptography import x509

from bettercompute.errors import Refused
from bettercompute.pki.cloud_documents import Cloud
from bettercompute.server.config import CloudSection
from bettercompute.server.keys import read_certificates

_log = structlog.get_logger("bettercompute.server")


class CloudSignerFiles:
    """The certificate files named under [cloud]. The constructor raises `Refused` if one is unreadable."""

    def __init__(self, section: CloudSection) -> None:
        self._paths = {Cloud.AWS: section.aws_certificates, Cloud.GCP: section.gcp_certificates}
        self._last = {cloud: self._read(cloud) for cloud in Cloud}

    def current(self, cloud: Cloud) -> list[x509.Certificate]:
        """Return the certificates in a cloud's file, or the last good ones if it is unreadable, as during a rewrite."""
        try:
            self._last[cloud] = self._read(cloud)
        except Refused as refusal:
            _log.warning(
                "the cloud's certificate file cannot be read; the previous certificates stay in use",
                why=refusal.message,
            )
        return self._last[cloud]

    def _read(self, cloud: Cloud) -> list[x509.Certificate]:
        found = read_certificates(self._paths[cloud], key=f"cloud.{cloud}_certificates", skip_damaged=False)
        return [certificate for certificate in found if isinstance(certificate, x509.Certificate)]
