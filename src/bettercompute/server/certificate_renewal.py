"""Renew each certificate in a key folder, if the folder also has the private key of its issuer.

The keys stay, so a renewal replaces one file atomically, and the public keys that nodes have pinned stay valid. A new
key would protect nothing here, because the issuer's key is stored beside it.
See docs/operate/certificates.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
from collections.abc import Iterator

import structlog
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from bettercompute.errors import Refused
from bettercompute.pki import certificates, expiry
from bettercompute.pki.expiry import CertificateKind
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.keys import NEXT_SUFFIX
from bettercompute.services.pki_setup import GATEWAY
from bettercompute.world import World

__all__: list[str] = []

_log = structlog.get_logger("bettercompute.server.keys")


class CertificateRenewalController:
    """A `controllers.loop.Controller` that renews due certificates. Several processes may run it on one folder."""

    name = "certificates"
    interval_ms = 60_000

    def __init__(self, folder: KeyFolder, *, world: World) -> None:
        self._folder = folder
        self._world = world

    async def reconcile(self) -> bool:
        """Renew what is due. Return False, because no work is ever left for an immediate next run."""
        for stem, outcome in (await asyncio.to_thread(renew, self._folder, world=self._world)).items():
            if isinstance(outcome, Refused):
                _log.warning("a certificate was not renewed", certificate=stem, why=outcome.message)
            else:
                _log.info("renewed a certificate", certificate=stem, not_after=outcome.not_valid_after_utc.isoformat())
        return False


def list_certificates(folder: KeyFolder) -> dict[str, CertificateKind]:
    """Return the folder's current certificates and those of a prepared rotation, by file name without `.pem`."""
    stems = {kind.name + slot: kind for kind in expiry.IN_KEY_FOLDER for slot in ("", NEXT_SUFFIX)}
    return {stem: kind for stem, kind in stems.items() if folder.has(f"{stem}.pem")}


def renew(folder: KeyFolder, *, world: World, force: bool = False) -> dict[str, x509.Certificate | Refused]:
    """Renew what is due, or with `force` all. Return each new certificate, or the reason why it could not be made."""
    outcomes: dict[str, x509.Certificate | Refused] = {}
    for stem, kind in list_certificates(folder).items():
        try:
            with issuing_lock(folder):
                if (renewed := _renew(folder, stem, kind, world=world, force=force)) is not None:
                    outcomes[stem] = renewed
        except Refused as refused:
            outcomes[stem] = refused
        except OSError as error:
            problem = f"{folder.path(f'{stem}.pem')} cannot be written: {error.strerror}"
            outcomes[stem] = refuse(Reason.INVALID_CONFIG, problem)
    return outcomes


def _renew(
    folder: KeyFolder, stem: str, kind: CertificateKind, *, world: World, force: bool
) -> x509.Certificate | None:
    """Renew the certificate in the file `STEM.pem`. None: it is not due, or its issuer cannot renew it here and now."""
    # A certificate of a prepared rotation has `NEXT_SUFFIX`, and so does its issuer.
    issuer_stem = kind.issuer + stem.removeprefix(kind.name)
    now_ms = world.clock.now_ms()
    if not folder.has(f"{issuer_stem}.key"):
        return None
    current, *others = folder.certificates(stem)
    # A certificate is due in the last third of its life. One from the future was made under a wrong clock, and is too.
    is_due = not _is_valid(current, now_ms=now_ms, for_ms=kind.lifetime_ms // 3)
    # A CA is renewed years before it expires. So if the issuer is not valid now, the clock is probably wrong, and only
    # an operator's `force` renews the certificate.
    if not (force or (is_due and _is_valid(folder.certificate(issuer_stem), now_ms=now_ms))):
        return None
    issuer = folder.authority(issuer_stem)
    serial = world.ids.random_bytes(certificates.SERIAL_BYTES)
    if kind.name == GATEWAY:
        # Issue a fresh certificate instead of extending the old one. Nodes accept any server time within its validity
        # period, so that period must not grow. Also, a rotation may have changed its CA.
        public_key, names = folder.authority(stem).key.public_key(), certificates.names_of(current)
        renewed = certificates.make_serving_leaf(
            issuer, public_key=public_key, names=names, serial=serial, now_ms=now_ms
        )
    elif certificates.is_issued(current, by=issuer.certificate):
        renewed = certificates.extend(current, issuer, serial=serial, now_ms=now_ms, lifetime_ms=kind.lifetime_ms)
    else:
        raise refuse(
            Reason.INVALID_CONFIG,
            f"{folder.path(f'{stem}.pem')} was not issued by {issuer_stem}.pem: repeat the last stage of the rotation, "
            "or restore both from your backup",
        )
    # A leaf's file has its chain. A CA's file lists the other CA during a rotation.
    is_ca = stem == issuer_stem
    chain = [renewed, *(others if is_ca else [issuer.certificate])]
    folder.write_list(stem, b"".join(certificate.public_bytes(Encoding.PEM) for certificate in chain))
    return renewed


@contextlib.contextmanager
def issuing_lock(folder: KeyFolder) -> Iterator[None]:
    """Wait until no other process of this host replaces a certificate, and keep the others waiting."""
    descriptor = os.open(folder.folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _is_valid(certificate: x509.Certificate, *, now_ms: int, for_ms: int = 0) -> bool:
    return certificates.not_before_ms(certificate) <= now_ms < certificates.not_after_ms(certificate) - for_ms
