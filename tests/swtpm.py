"""An emulated TPM 2.0 for tests, as it leaves the factory: with a certificate of a made-up manufacturer.

`swtpm` is a program of Debian's package of that name. Tests that need it are skipped where it is missing, and say so.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import functools
import json
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from bettercompute.daemon.identity import tpm
from bettercompute.daemon.identity.tpm import Tpm
from bettercompute.daemon.identity.tpm_key import TpmKey
from bettercompute.pki import certificates
from bettercompute.pki import tpm as pki_tpm
from bettercompute.pki.certificates import CertificateAuthority
from bettercompute.pki.tpm import with_size_prefix

WAIT_S = 30
_NV_DEFINE_SPACE, _NV_WRITE = 0x12A, 0x137
# Written and read by the owner or with the (empty) password of the place, without a lock after wrong ones.
_NV_ATTRIBUTES = 1 << 1 | 1 << 2 | 1 << 17 | 1 << 18 | 1 << 25
_BEGIN = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)
_END = dt.datetime(2090, 1, 1, tzinfo=dt.UTC)

needs_swtpm = pytest.mark.skipif(
    shutil.which("swtpm") is None, reason="swtpm is missing: apt install swtpm, which emulates a TPM"
)


def make_manufacturer(name: str = "Example TPMs") -> CertificateAuthority:
    """Make the authority of a manufacturer."""
    key = ec.generate_private_key(ec.SECP384R1())
    subject = x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, name)])
    builder = _certificate(subject, subject, key.public_key()).add_extension(
        x509.BasicConstraints(ca=True, path_length=None), critical=True
    )
    return CertificateAuthority(builder.sign(key, hashes.SHA384()), key)


def endorse(manufacturer: CertificateAuthority, key) -> bytes:
    """Certify an endorsement key, as manufacturers do: without a subject, the model in the alternative names."""
    model = x509.Name([x509.NameAttribute(x509.ObjectIdentifier("2.23.133.2.2"), "swtpm")])
    builder = (
        _certificate(x509.Name([]), manufacturer.certificate.subject, key)
        .add_extension(x509.SubjectAlternativeName([x509.DirectoryName(model)]), critical=True)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([x509.ObjectIdentifier("2.23.133.8.1")]), critical=False)
    )
    return builder.sign(manufacturer.key, hashes.SHA256()).public_bytes(Encoding.DER)


@functools.cache
def manufacturer() -> CertificateAuthority:
    return make_manufacturer()


@contextlib.contextmanager
def running(folder: Path, *, maker: CertificateAuthority | None = None, certified: bool = True) -> Iterator[Tpm]:
    """Run an emulated TPM, whose state is in `folder`, and give it its certificate."""
    folder.mkdir(parents=True, exist_ok=True)
    place = folder / "tpm.sock"
    place.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX) as listener, (folder / "swtpm.log").open("ab") as log:
        listener.bind(str(place))
        listener.listen()
        server = f"type=unixio,fd={listener.fileno()}"
        command = ["swtpm", "socket", "--tpm2", "--tpmstate", f"dir={folder}", "--server", server]
        process = subprocess.Popen(
            # tpm2-openssl expects the control channel beside the socket.
            [*command, "--ctrl", f"type=unixio,path={place}.ctrl", "--flags", "not-need-init,startup-clear"],
            pass_fds=[listener.fileno()],
            stdout=log,
            stderr=log,
        )
    try:
        made = Tpm(place)
        if certified and made.endorsement_certificate() is None:
            store(made, tpm.CERTIFICATE_INDEX, endorse(maker or manufacturer(), made.endorsement_key()))
        yield made
    finally:
        process.terminate()
        process.wait(WAIT_S)


def digest(made: Tpm) -> str:
    """Return what `bcd tpm show` prints."""
    return pki_tpm.endorsement_sha256(made.endorsement_key())


def _certificate(subject: x509.Name, issuer: x509.Name, key) -> x509.CertificateBuilder:
    return x509.CertificateBuilder(
        subject_name=subject,
        issuer_name=issuer,
        public_key=key,
        serial_number=x509.random_serial_number(),
        not_valid_before=_BEGIN,
        not_valid_after=_END,
    )


def store(made: Tpm, index: int, content: bytes, *, owner_only: bool = False) -> None:
    """Write an NV index, as a manufacturer does."""
    public = (
        tpm._uint32(index)
        + tpm._uint16(0x000B)
        + tpm._uint32(_NV_ATTRIBUTES & ~(owner_only << 18))
        + with_size_prefix(b"")
        + tpm._uint16(len(content))
    )
    with made._commands() as commands:
        commands.run(_NV_DEFINE_SPACE, [tpm.OWNER], with_size_prefix(b"") + with_size_prefix(public))
        for at in range(0, len(content), 512):
            data = with_size_prefix(content[at : at + 512]) + tpm._uint16(at)
            commands.run(_NV_WRITE, [index, index], data, sessions=[tpm._PASSWORD])


def record(folder: Path) -> dict[str, str]:
    """Return what a TPM says of a new key, in hex, and a credential that it has opened: tests/vectors/tpm.json."""
    with running(folder) as made:
        key = TpmKey(made, made.create_key())
        csr = certificates.make_csr(key)
        attestation = key.attest(csr)
        attester = pki_tpm.verify_key(attestation, csr_der=csr, public_key=key.public_key())
        secret, seed = bytes(range(32)), bytes(range(32, 64))
        credential, encrypted_seed = pki_tpm.make_credential(
            made.endorsement_key(), attestation_key=attester, secret=secret, seed=seed
        )
        assert made.open_credential(credential, encrypted_seed) == secret
        certificate = made.endorsement_certificate()
        assert certificate is not None
        found = {
            "csr": csr,
            "attestation": attestation.SerializeToString(deterministic=True),
            "endorsement_certificate": certificate,
            "manufacturer": manufacturer().certificate.public_bytes(Encoding.DER),
            "secret": secret,
            "seed": seed,
            "credential": credential,
        }
        return {name: value.hex() for name, value in found.items()}


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made_here:
        sys.stdout.write(json.dumps(record(Path(made_here)), indent=1) + "\n")
