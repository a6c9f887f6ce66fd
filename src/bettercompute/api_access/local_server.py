"""On the server itself, the command line finds the API and the administrator's token without configuration."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from bettercompute.api_access.connection import API_PORT, PinnedCertificate
from bettercompute.protocol.addresses import authority_of
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text import files

__all__ = ["find"]

_LOOPBACK_FOR_WILDCARD = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 - compared, not bound
_SOCKET_TABLES = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))
_LISTENING = "0A"  # the state TCP_LISTEN in those tables


def find(config: Path) -> tuple[str, str, Path | None] | None:
    """Return the API's address, the token and the certificate to trust, for the server that `config` configures.

    Returns None if this user cannot read the configuration or the administrator's token.

    The configuration is read without the server's validation, which takes longer to import than most commands take
    to run.
    """
    with suppress(OSError, ValueError, TypeError, AttributeError, RuntimeError):
        values = files.parse_toml(files.read(config))
        state = Path(values.get("state_dir", "/var/lib/better-compute")).expanduser()
        token, token_uid = _read_token(state / "operator-token")
        api = values.get("api", {})
        host, port = api.get("host", "127.0.0.1"), int(api.get("port", API_PORT))
        host = _LOOPBACK_FOR_WILDCARD.get(host, host)
        if not api.get("certificate"):
            _check_listener(port, trusted_uids={0, token_uid, state.stat().st_uid})
            return f"http://{authority_of(host, port)}", token, None
        # Pin the certificate instead of connecting to one of its names, which may be wildcards or another machine's.
        certificate = PinnedCertificate(api["certificate"]).expanduser()
        return f"https://{authority_of(host, port)}", token, certificate
    return None


def _read_token(path: Path) -> tuple[str, int]:
    """Return the token and the uid of its file's owner.

    Symlinks are refused. Otherwise the service's account could link to any file, and root would send it as a token.
    """
    with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW)) as file:
        return files.decode(file.read(files.TEXT_BYTES_MAX)).strip(), os.fstat(file.fileno()).st_uid


def _check_listener(port: int, *, trusted_uids: set[int]) -> None:
    """Refuse a port that another user took while the server was down: without TLS, that user gets the token."""
    uids = set()
    for table in _SOCKET_TABLES:
        with suppress(OSError), table.open(encoding="ascii") as lines:
            rows = (line.split() for line in lines)
            # Column 1 is the local address as `IP:PORT` in hex, column 3 the state, and column 7 the uid.
            uids |= {int(row[7]) for row in rows if row[3] == _LISTENING and row[1].endswith(f":{port:04X}")}
    if uids and not uids & trusted_uids:
        raise refuse(
            Reason.INVALID_CONFIG,
            f"the user with the id {min(uids)} listens on the API's port {port}, not the server, so no token is sent: "
            "end that program, and start the server",
        )


def server_name_from_certificate(certificate: Path) -> str | None:
    """Return the first name in a certificate, or None if it has a wildcard, which other machines may share."""
    from cryptography import x509

    from bettercompute.pki.certificates import names_of

    names = names_of(x509.load_pem_x509_certificate(certificate.read_bytes()))
    return None if any(name.startswith("*") for name in names) else next(iter(names), None)
