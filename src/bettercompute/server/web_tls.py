"""TLS for listeners that browsers and proxies dial, with a certificate that the operator provides."""

from __future__ import annotations

import errno
import ssl
from codecs import BOM_UTF8
from collections.abc import Callable
from pathlib import Path

from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server.internal_tls import ALPN, listener_tls
from bettercompute.transport.calls import TlsIdentity
from bettercompute.transport.tls import ServerSecrets, load_identity

__all__ = ["configured_tls", "web_tls"]


def configured_tls(section: str, *, certificate: str, key: str) -> ssl.SSLContext:
    """Return a context that serves the pair named under `[section]`. Raises `Refused` if it cannot be used now.

    The files are read at each handshake. A later pair that cannot be used leaves the previous one in use.
    """

    def load() -> ServerSecrets:
        chain_pem, key_pem = (Path(name).read_bytes().removeprefix(BOM_UTF8) for name in (certificate, key))
        if b"ENCRYPTED" in key_pem:  # OpenSSL would ask the terminal for the passphrase, and block the process
            raise OSError(errno.EINVAL, "the key has a passphrase, which `openssl pkey -in KEY -out NEW` removes")
        return ServerSecrets(chain_pem, key_pem, client_ca_pem=b"")

    try:
        return web_tls(load)
    except OSError as error:  # includes ssl.SSLError
        raise refuse(
            Reason.INVALID_CONFIG,
            f"{section}: {certificate} and {key} cannot be used: {_cause(error)}; name a certificate and its key, both "
            f"in PEM, as certificate and key under [{section}]",
        ) from None


def web_tls(load: Callable[[], ServerSecrets]) -> ssl.SSLContext:
    """Return an ordinary web server's TLS context, because many proxies do not support TLS 1.3."""
    return listener_tls(load, _context)


def _context(secrets: ServerSecrets) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.num_tickets = 0
    context.set_alpn_protocols([ALPN])
    load_identity(context, TlsIdentity(secrets.certificate_chain_pem, secrets.private_key_pem))
    return context


def _cause(error: OSError) -> str:
    if not isinstance(error, ssl.SSLError):
        return f"{error.filename}: {error.strerror}" if error.filename else str(error.strerror)
    if error.reason in {"KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED"}:
        return "the key does not belong to the first certificate of the file"
    return error.reason.lower().replace("_", " ") if error.reason else "one of them is incomplete or is not PEM"
