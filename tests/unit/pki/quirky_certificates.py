"""Certificate chains of a made-up manufacturer, with the quirks that those of real TPMs have."""

import datetime as dt
import ssl

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from bettercompute.pki import ber, certificates

_ECDSA_SHA256 = bytes.fromhex("06082a8648ce3d040302")
_MAKER = x509.NameAttribute(NameOID.ORGANIZATION_NAME, "Example TPMs")
_SORTED = b"\x30\x11\x06\x03\x55\x04\x03\x0c\x0aIssuing CA", b"\x30\x13\x06\x03\x55\x04\x0a\x0c\x0cExample TPMs"
_CONSTRAINTS = bytes.fromhex("0603551d13 0101")

# What each quirk replaces in the fields of a certificate, before it is signed.
QUIRKS = {
    "critical-policies": (b"", b""),  # STMicroelectronics, Intel
    "unsorted-name": (b"".join(_SORTED), b"".join(reversed(_SORTED))),  # Nuvoton
    "spelled-default": (_CONSTRAINTS + b"\xff", _CONSTRAINTS + b"\0"),  # Intel: critical FALSE
    "algorithm-parameters": (b"\x30\x0a" + _ECDSA_SHA256, b"\x30\x0c" + _ECDSA_SHA256 + b"\x05\0"),  # Intel's root
}


def quirky_chain(quirk, key, *, issuer_is_ca=True, issuer_until=2090, root_path_length=1, issuer_extension=None):
    """Return the certificates of `key`, of its issuer and of the root."""
    root_key, issuer_key = certificates.generate_key(), certificates.generate_key()
    root = x509.Name([_MAKER])
    issuer = x509.Name(
        [x509.RelativeDistinguishedName([x509.NameAttribute(NameOID.COMMON_NAME, "Issuing CA"), _MAKER])]
    )
    extensions = [x509.BasicConstraints(issuer_is_ca, None), *filter(None, [issuer_extension])]
    if quirk == "critical-policies":
        extensions.append(
            x509.CertificatePolicies([x509.PolicyInformation(x509.ObjectIdentifier("2.5.29.32.0"), None)])
        )
    return (
        _issue(quirk, x509.Name([]), key, issuer, issuer_key, [x509.BasicConstraints(False, None)]),
        _issue(quirk, issuer, issuer_key.public_key(), root, root_key, extensions, until=issuer_until),
        _issue(quirk, root, root_key.public_key(), root, root_key, [x509.BasicConstraints(True, root_path_length)]),
    )


def pem(*entries):
    return "".join(map(ssl.DER_cert_to_PEM_cert, entries))


def _issue(quirk, subject, key, issuer, signer, extensions, *, until=2090):
    begin, end = (dt.datetime(year, 1, 1, tzinfo=dt.UTC) for year in (2020, until))
    builder = x509.CertificateBuilder(issuer, subject, key, x509.random_serial_number(), begin, end)
    for extension in extensions:
        builder = builder.add_extension(extension, critical=True)
    strict = ber.read(builder.sign(signer, hashes.SHA256()).tbs_certificate_bytes, depth_max=8)
    fields = [field.encoded.replace(*QUIRKS[quirk]) for field in strict.children]
    signed = _sequence(*fields)
    signature = b"\0" + signer.sign(signed, ec.ECDSA(hashes.SHA256()))
    return _sequence(signed, fields[2], bytes([0x03, len(signature)]), signature)


def _sequence(*parts):
    content = b"".join(parts)
    length = len(content).to_bytes(1 if len(content) < 256 else 2, "big")
    return bytes([0x30, 0x80 + len(length)]) + length + content
