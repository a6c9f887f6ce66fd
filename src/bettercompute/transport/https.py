"""TLS contexts and error messages for HTTPS servers other than gateways, such as the API or a log store.

Clients verify a gateway by a pin. They verify other servers like a web site: with the host's trusted CAs, or with those
in a file. Every certificate that curl accepts is accepted here.
"""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from pathlib import Path

from bettercompute.errors import Refused
from bettercompute.pki.web_trust import as_lenient_as_curl
from bettercompute.protocol.statuses import Reason, refuse

# X509_V_ERR_* numbers of OpenSSL.
_NAME_MISMATCH = frozenset({62, 64})
_UNKNOWN_AUTHORITY = frozenset({2, 18, 19, 20, 21})
_EXPIRED = 10
_NOT_YET_VALID = 9
# X509_V_FLAG_NO_CHECK_TIME, which `ssl` has no name for.
_NO_CHECK_TIME = 0x200000
_PEM_MARKER = "-----BEGIN"
_PEM_FOOTER = "-----END CERTIFICATE-----"
# OpenSSL's errors for an answer that is not TLS.
_NOT_TLS = frozenset({"WRONG_VERSION_NUMBER", "HTTP_REQUEST", "PACKET_LENGTH_TOO_LONG", "RECORD_LAYER_FAILURE"})
# Where Debian, Red Hat and SUSE keep their CAs. The OpenSSL that is bundled with bcd searches none of these paths.
_BUNDLES = (
    Path("/etc/ssl/certs/ca-certificates.crt"),
    Path("/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem"),
    Path("/etc/ssl/ca-bundle.pem"),
)


def context_for(ca_file: Path | None, environment: Mapping[str, str]) -> ssl.SSLContext:
    """Return a context that trusts only the CAs in `ca_file` (PEM or DER), or by default those of this host.

    OpenSSL itself reads SSL_CERT_FILE and SSL_CERT_DIR. Raises `Refused` for a file without a certificate.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    cert_file = environment.get("SSL_CERT_FILE")
    if ca_file is not None:
        _trust_ca_file(context, ca_file, "the CA file")
    elif cert_file or environment.get("SSL_CERT_DIR") or _machine_has_authorities():
        context.load_default_certs()
        if cert_file:
            # OpenSSL ignores an unreadable file. Then every server's certificate would seem to be invalid.
            _trust_ca_file(context, Path(cert_file), "SSL_CERT_FILE")
    elif bundle := next((path for path in _BUNDLES if path.is_file() and path.stat().st_size), None):
        _trust_ca_file(context, bundle, "this machine's CA bundle")
    else:
        # Some containers have no CAs, so use Mozilla's list.
        import certifi

        context.load_verify_locations(cafile=certifi.where())
    return as_lenient_as_curl(context)


def pinned_context(certificate: Path) -> ssl.SSLContext:
    """Return a context that trusts only the first certificate of a PEM file, whatever its names and dates."""
    context = as_lenient_as_curl(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    context.check_hostname = False
    context.verify_flags |= _NO_CHECK_TIME
    try:
        # Not the chain behind it: those CAs also sign other people's certificates.
        first, footer, _ = _pem(certificate.read_bytes()).partition(_PEM_FOOTER)
        context.load_verify_locations(cadata=first + footer)
    except OSError, ValueError:
        raise _refuse(
            f"no certificate can be read from {certificate}: check its permissions, and that it is PEM"
        ) from None
    return context


def quick_context(environment: Mapping[str, str]) -> ssl.SSLContext | None:
    """Return a context for the host's folder of CAs. None: it has none, or SSL_CERT_FILE names the CAs.

    OpenSSL reads from the folder only the CA that it needs, while parsing the host's bundle takes 50 ms. The default of
    `context_for` trusts both, so a certificate that fails here must be tried with that context too.
    """
    folder = ssl.get_default_verify_paths().capath
    # OpenSSL finds a CA by a file name that is its hash.
    if environment.get("SSL_CERT_FILE") or not folder or not any(Path(folder).glob("*.0")):
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(capath=folder)
    return as_lenient_as_curl(context)


def explain(error: BaseException, *, cure: str) -> str | None:
    """Return what is wrong with a server's TLS. None: the error is not about TLS. `cure` says how to trust a CA.

    `error` may be another library's exception: its chain of causes is searched for an `ssl` error.
    """
    cause = error
    while not isinstance(cause, ssl.SSLError):
        underlying = cause.__cause__ or cause.__context__
        if underlying is None:
            return None
        cause = underlying
    if isinstance(cause, ssl.SSLEOFError | ssl.SSLZeroReturnError):
        return None  # the connection has closed, as a load balancer closes it while it has no server
    if not isinstance(cause, ssl.SSLCertVerificationError):
        if cause.reason in _NOT_TLS:
            return "it does not speak TLS on this port: write http:// if that is intended, or use another port"
        return f"TLS failed: {(cause.reason or str(cause)).lower().replace('_', ' ')}"
    if cause.verify_code in _UNKNOWN_AUTHORITY:
        return f"its certificate comes from an authority that this machine does not know: {cure}"
    if cause.verify_code in _NAME_MISMATCH:
        return f"its certificate is for another name ({cause.verify_message.rstrip('.')}): use a name that it has"
    if cause.verify_code == _EXPIRED:
        return "its certificate has expired: renew it there, or set this machine's clock"
    if cause.verify_code == _NOT_YET_VALID:
        return "its certificate is not valid yet: set this machine's clock, or the one that issued it"
    return f"its certificate is not trusted: {cause.verify_message}"


def _trust_ca_file(context: ssl.SSLContext, path: Path, what: str) -> None:
    """Add the CAs of a file to the context. Refuse a file without any."""
    try:
        content = path.read_bytes()
    except OSError as error:
        raise _refuse(f"{what}, {path}, cannot be read: {error.strerror}") from None
    try:
        context.load_verify_locations(cadata=_pem(content) or content)
    except ssl.SSLError, ValueError:
        raise _refuse(f"{what}, {path}, contains no certificate: it must be PEM or DER") from None


def _pem(content: bytes) -> str:
    """Return the PEM text of a file, or an empty string. Windows may have saved it as UTF-16."""
    encoding = "ascii" if _PEM_MARKER.encode() in content else "utf-16"
    text = content.decode(encoding, "ignore")
    # Files may contain comments in any language between the certificates.
    return text.encode("ascii", "ignore").decode() if _PEM_MARKER in text else ""


def _refuse(sentence: str) -> Refused:
    return refuse(Reason.INVALID_CONFIG, sentence)


def _machine_has_authorities() -> bool:
    paths = ssl.get_default_verify_paths()
    if paths.cafile:
        return True
    try:
        return bool(paths.capath) and any(Path(paths.capath).iterdir())
    except OSError:
        return False
