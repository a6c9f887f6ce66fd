"""Made-up clouds: documents that a key of the test signs, and a metadata service on 127.0.0.1."""

from __future__ import annotations

import base64
import contextlib
import datetime as dt
import functools
import json
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qs, urlsplit

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, pkcs7
from joserfc import jwt
from joserfc.jwk import RSAKey

from bettercompute.pki.cloud_documents import Cloud, Document

ACCOUNTS = {Cloud.AWS: "123456789012", Cloud.GCP: "example-project"}
INSTANCES = {Cloud.AWS: "i-0123456789abcdef0", Cloud.GCP: "1234567890123456789"}


@functools.cache
def signer(name: str = "cloud", bits: int = 2048) -> tuple[x509.Certificate, rsa.RSAPrivateKey]:
    key, subject = rsa.generate_private_key(65537, bits), x509.Name.from_rfc4514_string(f"O={name}")
    begin, end = (dt.datetime(year, 1, 1, tzinfo=dt.UTC) for year in (2020, 2090))
    return x509.CertificateBuilder(subject, subject, key.public_key(), 1, begin, end).sign(key, hashes.SHA256()), key


@dataclass(frozen=True)
class Machine:
    """An instance, and what its cloud says of it."""

    cloud: Cloud
    started_ms: int
    account: str = ""
    instance_id: str = ""
    signer: tuple[x509.Certificate, rsa.RSAPrivateKey] = field(default_factory=signer)

    def document(self, audience: str, **changes: object) -> Document:
        account, instance_id = self.account or ACCOUNTS[self.cloud], self.instance_id or INSTANCES[self.cloud]
        if self.cloud is Cloud.GCP:
            claims = {
                "iss": "https://accounts.google.com",
                "aud": audience,
                "exp": self.started_ms // 1000 + 3600,
                "google": {"compute_engine": {"project_id": account, "instance_id": instance_id}},
            }
            key = RSAKey.import_key(self.signer[1])
            return Document(self.cloud, jwt.encode({"alg": "RS256"}, claims | changes, key))
        started = dt.datetime.fromtimestamp(self.started_ms / 1000, dt.UTC)
        content = {"accountId": account, "instanceId": instance_id, "pendingTime": f"{started:%Y-%m-%dT%H:%M:%SZ}"}
        builder = pkcs7.PKCS7SignatureBuilder(json.dumps(content | changes).encode())
        signed = builder.add_signer(*self.signer, hashes.SHA256()).sign(Encoding.DER, [pkcs7.PKCS7Options.NoCerts])
        return Document(self.cloud, base64.b64encode(signed).decode())


@contextlib.contextmanager
def metadata_service(machine: Machine, *faults: tuple[int, bytes]) -> Iterator[str]:
    """Provide the URL of the machine's metadata service. It answers with `faults` before it gives the document."""
    left = list(faults)

    class Handler(BaseHTTPRequestHandler):
        def do_PUT(self) -> None:
            good = self.path == "/latest/api/token" and "X-aws-ec2-metadata-token-ttl-seconds" in self.headers
            self.answer(200 if good else 400, b"session==")

        def do_GET(self) -> None:
            url = urlsplit(self.path)
            query = parse_qs(url.query)
            if machine.cloud is Cloud.GCP:
                path = "/computeMetadata/v1/instance/service-accounts/default/identity"
                allowed = self.headers["Metadata-Flavor"] == "Google" and query["format"] == ["full"]
            else:
                path = "/latest/dynamic/instance-identity/rsa2048"
                allowed = self.headers["X-aws-ec2-metadata-token"] == "session=="
            if url.path != path or not allowed:
                self.answer(401, b"")
            elif left:
                self.answer(*left.pop(0))
            elif machine.cloud is Cloud.GCP:
                self.answer(200, machine.document(*query["audience"]).text.encode())
            else:
                self.answer(200, base64.encodebytes(base64.b64decode(machine.document("").text)))

        def answer(self, status: int, body: bytes) -> None:
            self.send_response_only(status)
            if machine.cloud is Cloud.GCP:
                self.send_header("Metadata-Flavor", "Google")
            self.end_headers()
            self.wfile.write(body)

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()
