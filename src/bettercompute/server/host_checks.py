"""Read this host's certificates and free disk space for `doctor`."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING

from cryptography import x509

from bettercompute.errors import BetterComputeError
from bettercompute.object_storage import Store
from bettercompute.pki import certificates, expiry, keyfiles
from bettercompute.pki.certificates import names_of
from bettercompute.pki.identity import UNREADABLE
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.pki.rotation import KeyStage, Purpose, TrustedKey
from bettercompute.server import key_validation
from bettercompute.server.config import ServerConfig
from bettercompute.server.continuous.settings import read_status
from bettercompute.server.last_backup import unsaved
from bettercompute.services.doctor.finding import DiskSpace, DoctorContext
from bettercompute.services.secrets import sealing
from bettercompute.services.store_client import StoreClient
from bettercompute.store import dsn as database_address
from bettercompute.store.database import Database
from bettercompute.store.leases import HeldCertificates
from bettercompute.transport.tls import ServerSecrets
from bettercompute.world import World

if TYPE_CHECKING:
    from bettercompute.services.doctor.service import DoctorService

# The file name suffixes to check: the current key, and the next one during a rotation.
SLOTS = ("", "-next")


def make_doctor(
    config: ServerConfig,
    *,
    database: Database,
    dsn: str,
    signs: bool | None = None,
    world: World,
    gateway_urls: tuple[str, ...] = (),
    store_client: StoreClient | None = None,
    open_store: Callable[[Store], StoreClient] | None = None,
) -> DoctorService:
    """Return the `doctor` of this installation, with the facts of this host.

    `signs` says whether command signing is on. None: it is on only if the configuration says `true`.
    """
    # Late, because a gateway process imports this module, and the doctor knows every product.
    from bettercompute.services.doctor.service import DoctorService

    signing = config.pki.command_signing is True if signs is None else signs
    return DoctorService(
        DoctorContext(
            database=database,
            dsn=dsn,
            world=world,
            authorities=lambda: held_authorities(config, signs=signing),
            disk=lambda: _disk_space(config),
            gateway_urls=gateway_urls,
            store_client=store_client,
            open_store=open_store,
            backup_store=config.instances.store,
            # Since when the embedded database has changes that are in no backup.
            unsaved=lambda: unsaved(config),
            archive=lambda: read_status(config),
            unusable_keys=make_unusable_key_finder(config.pki_path, signs=signing),
        )
    )


def make_unusable_key_finder(folder: Path, *, signs: bool) -> Callable[..., list[str]]:
    """Return a function that names the key files without which this process could not work, or start again.

    The files present at startup show which roles the process has. Two things are not checked: the next key of a
    rotation, which may not be copied yet, and a gateway's CA, which the gateway reports itself.
    """
    files_at_start = key_validation.read_keys(folder)
    # The worker key signs commands under the command root. Only an API process has the join-signing key.
    purposes = {Purpose.COMMAND_ROOT} if signs and f"{keyfiles.WORKER}.key" in files_at_start else set()
    needed_files = [name for name in key_validation.files_of_roles(folder) if name in files_at_start]
    is_api = f"{keyfiles.JOIN_SIGNING}.key" in files_at_start
    opens_secrets = is_api or sealing.FILE in files_at_start
    if is_api:
        purposes |= {Purpose.JOIN_SIGNING, Purpose.NODE_CA}
        needed_files += [f"{keyfiles.SERVING_CA}.pem", f"{keyfiles.COMMAND_ROOT}.pem"]

    def unusable(trusted: Sequence[TrustedKey], sealing_key_ids: frozenset[str] = frozenset()) -> list[str]:
        """Check the folder as it is now against the keys that the database trusts, or has sealed secrets with."""
        used = [key for key in trusted if key.purpose in purposes and key.stage is not KeyStage.NEXT]
        needs = key_validation.KeyRequirements(
            trusted=used, sealing_key_ids=sealing_key_ids if opens_secrets else frozenset(), files=needed_files
        )
        return sorted(key_validation.find_unusable_files(key_validation.read_keys(folder), needs))

    return unusable


def held_certificates(load: Callable[[], ServerSecrets]) -> Callable[[], HeldCertificates | None]:
    """Return a function that describes a gateway's certificate and CAs, or returns None if it cannot read them."""
    cached: tuple[ServerSecrets, HeldCertificates] | None = None

    def current() -> HeldCertificates | None:
        nonlocal cached
        try:
            secrets = load()
            if cached is None or cached[0] is not secrets:
                cached = secrets, _describe(secrets)
        except BetterComputeError, OSError:
            return None
        return cached[1]

    return current


def _describe(secrets: ServerSecrets) -> HeldCertificates:
    leaf, *issuers = map(certificates.load_certificate, certificates.chain_from_pem(secrets.certificate_chain_pem))
    node_cas = map(certificates.load_certificate, certificates.chain_from_pem(secrets.client_ca_pem))
    return HeldCertificates(
        serving_not_after_ms=certificates.not_after_ms(leaf),
        serving_ca_sha256=certificates.spki_sha256(issuers[-1]) if issuers else None,
        node_cas_sha256=tuple(map(certificates.spki_sha256, node_cas)),
        serving_names=names_of(leaf),
    )


def held_authorities(config: ServerConfig, *, signs: bool) -> Mapping[str, x509.Certificate]:
    """Return this host's CA and leaf certificates, by their names in `pki.expiry`."""
    folder = KeyFolder(config.pki_path)
    unused = set() if signs else {expiry.COMMAND_ROOT, expiry.WORKER}
    if not config.internal.host:  # then only gateways use the gateway certificate, and each reports its own
        unused.add(expiry.GATEWAY)
    stems = [kind.name + slot for kind in expiry.IN_KEY_FOLDER if kind not in unused for slot in SLOTS]
    by_name = {stem: folder.certificate(stem) for stem in stems if folder.path(f"{stem}.pem").is_file()}
    dsn_files = database_address.read(config.database.dsn).files if config.database.dsn else {}
    # Certificates outside the key folder. A kind is named after the DSN parameter or dotted setting that has its path.
    for kind in (*expiry.CONFIGURED, *expiry.IN_DSN):
        path = dsn_files.get(kind.name) if kind in expiry.IN_DSN else attrgetter(kind.name)(config)
        if path:
            # A worker may have no access to the files in a shared configuration. The roles that use them report damaged
            # ones.
            with contextlib.suppress(OSError, *UNREADABLE):
                found = x509.load_pem_x509_certificates(Path(path).read_bytes())
                # A list of CAs often keeps expired ones beside their successors.
                by_name[kind.name] = max(found, key=certificates.not_after_ms) if kind.lists_cas else found[0]
    return by_name


def _disk_space(config: ServerConfig) -> DiskSpace:
    # A process that is only a worker may never have made its state folder.
    folder = config.state_path.absolute()
    nearest_existing = next(path for path in (folder, *folder.parents) if path.exists())
    usage = shutil.disk_usage(nearest_existing)
    return DiskSpace(path=str(config.state_path), total_bytes=usage.total, free_bytes=usage.free)
