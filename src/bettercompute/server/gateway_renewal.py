"""Renew the gateway's certificate in a key folder that has the serving CA's key.

The key stays, so a renewal replaces one file atomically: neither a crash nor a handshake finds half a pair. A new key
would protect nothing here, because the CA's key is stored beside it.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
from collections.abc import Iterator
from typing import Final

import structlog
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from bettercompute.pki import certificates, keyfiles
from bettercompute.pki.certificates import names_of
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.services.pki_setup import GATEWAY
from bettercompute.world import World

__all__ = ["GatewayRenewalController", "issuing_lock"]

_RENEWS_AT_SHARE: Final = 2 / 3

_log = structlog.get_logger("bettercompute.server.keys")


class GatewayRenewalController:
    """Renews `gateway.pem` for the same names. Several processes may run it on one folder."""

    name = "gateway-certificate"
    interval_ms = 60_000

    def __init__(self, folder: KeyFolder, *, world: World) -> None:
        self._folder = folder
        self._world = world

    async def reconcile(self) -> bool:
        """Renew the certificate if it is due."""
        if self._is_due():
            await asyncio.to_thread(self._renew)
        return False

    def _is_due(self) -> bool:
        folder, now_ms = self._folder, self._world.clock.now_ms()
        if not (folder.has(f"{keyfiles.SERVING_CA}.key") and folder.has(f"{GATEWAY}.pem")):
            return False
        # A clock outside the CA's life is wrong, or the CA has expired. No new certificate helps in either case. A
        # certificate from the future was made under a wrong clock, and is replaced.
        return _is_within(folder.certificate(keyfiles.SERVING_CA), share=1, now_ms=now_ms) and not _is_within(
            folder.certificate(GATEWAY), share=_RENEWS_AT_SHARE, now_ms=now_ms
        )

    def _renew(self) -> None:
        with issuing_lock(self._folder):
            if not self._is_due():  # another process was faster
                return
            serving_ca, current = self._folder.authority(keyfiles.SERVING_CA), self._folder.authority(GATEWAY)
            leaf = certificates.make_serving_leaf(
                serving_ca,
                public_key=current.key.public_key(),
                names=names_of(current.certificate),
                serial=self._world.ids.random_bytes(certificates.SERIAL_BYTES),
                now_ms=self._world.clock.now_ms(),
            )
            chain_pem = leaf.public_bytes(Encoding.PEM) + serving_ca.certificate.public_bytes(Encoding.PEM)
            self._folder.write_list(GATEWAY, chain_pem)
        _log.info(
            "renewed the gateway's certificate", names=names_of(leaf), not_after=leaf.not_valid_after_utc.isoformat()
        )


@contextlib.contextmanager
def issuing_lock(folder: KeyFolder) -> Iterator[None]:
    """Wait until no other process of this host writes the gateway's certificate, and keep the others waiting."""
    descriptor = os.open(folder.folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _is_within(certificate: x509.Certificate, *, share: float, now_ms: int) -> bool:
    """Return whether the time is within the first `share` of a certificate's life."""
    begins_ms = certificates.not_before_ms(certificate)
    return 0 <= now_ms - begins_ms < share * (certificates.not_after_ms(certificate) - begins_ms)
