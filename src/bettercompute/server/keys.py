"""Load and check the key folder of the control plane's processes, and create the first API token.

The serving CA issues the gateways' TLS certificates, and the node CA issues the nodes' certificates. The command root
certifies the worker key, which signs commands to nodes. The two join keys sign and decrypt the messages of a join.
"""

from __future__ import annotations

import os
import pwd
import shlex
import socket
from collections.abc import Callable
from pathlib import Path

import structlog
from cryptography import x509

from bettercompute.errors import Refused, Unavailable
from bettercompute.pki import certificates, durable_files, expiry, keyfiles, lenient_certificates
from bettercompute.pki.certificates import Use, names_of
from bettercompute.pki.durable_files import LocalFiles
from bettercompute.pki.identity import UNREADABLE
from bettercompute.pki.intent import IntentSigner, make_signer
from bettercompute.pki.join_token import check_gateway_url
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.pki.lenient_certificates import AnyCertificate
from bettercompute.protocol.addresses import is_host
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server.config import ServerConfig
from bettercompute.services.keys import NEXT_SUFFIX, PREVIOUS_SUFFIX, authorities, held_certificates
from bettercompute.services.pki_setup import GATEWAY
from bettercompute.store import api_tokens, audit
from bettercompute.store.api_tokens import Login
from bettercompute.store.clock import SteadyTime
from bettercompute.store.database import Database, Queries
from bettercompute.store.signing import Signing
from bettercompute.transport.tls import ServerSecrets
from bettercompute.world import World

OPERATOR_TOKEN_FILE = "operator-token"  # noqa: S105 - a file's name
OPERATOR_NAME = "operator"

# A process's own certificate and key, and the CA that it trusts for other processes.
SERVING_FILES = (f"{GATEWAY}.pem", f"{GATEWAY}.key", f"{keyfiles.SERVING_CA}.pem")
# The files of a gateway whose join service runs elsewhere.
GATEWAY_FILES = (*SERVING_FILES, f"{keyfiles.NODE_CA}.pem")

# A worker process on a host of its own needs only these.
SIGNING_FILES = (f"{keyfiles.WORKER}.key", f"{keyfiles.WORKER}.pem", f"{keyfiles.COMMAND_ROOT}.pem")

# JoinService needs all of these. If one were replaced, every node would have to join again.
ROOT_KEY_NAMES = (
    keyfiles.SERVING_CA,
    keyfiles.NODE_CA,
    keyfiles.COMMAND_ROOT,
    keyfiles.JOIN_SIGNING,
    keyfiles.JOIN_ENCRYPTION,
)
# These keys are needed only to issue certificates, and may be stored offline.
OFFLINE_KEYS = (keyfiles.SERVING_CA, keyfiles.COMMAND_ROOT)

_REREAD_WORKER_MS = 60_000

_log = structlog.get_logger("bettercompute.server.keys")


def read_certificates(path: str, *, key: str, skip_damaged: bool = True) -> list[AnyCertificate]:
    """Read a PEM or DER certificate file. An empty `path` gives none. `key` is the configuration key, for errors.

    A damaged certificate is logged and skipped, so that only the machines that need it are affected. Without
    `skip_damaged` the whole file is refused.
    """
    if not path:
        return []
    try:
        data = Path(path).read_bytes()
    except OSError as error:
        raise refuse(Reason.INVALID_CONFIG, f"{key} = {path!r}: it cannot be read: {error.strerror}") from None
    entries = lenient_certificates.split(data)
    if not entries:
        raise refuse(Reason.INVALID_CONFIG, f"{key} = {path!r}: it is not a PEM or DER certificate file")
    found = []
    for number, der in enumerate(entries, start=1):
        try:
            found.append(_load_leniently(der))
        except ValueError:
            damage = f"{key} = {path!r}: certificate {number} of {len(entries)} cannot be read"
            fix = "download it again from its issuer, or remove it"
            if not skip_damaged:
                raise refuse(Reason.INVALID_CONFIG, f"{damage}: {fix}") from None
            _log.warning(f"{damage} and is skipped: {fix}")
    return found


def _load_leniently(der: bytes) -> AnyCertificate:
    try:
        return x509.load_der_x509_certificate(der)
    except UNREADABLE:
        # Imported late, because few files need it.
        from bettercompute.pki import openssl_chains

        # Only OpenSSL can read this certificate, so its bytes stand for it. A damaged one raises ValueError.
        openssl_chains.load(der)
        return der


def check_installation(folder: KeyFolder, *, with_gateway: bool, options: str) -> None:
    """Refuse a key folder with which a control plane cannot start. The message names the next command to run.

    `with_gateway`: the gateway's certificate is also needed. `options` is appended to the suggested command to select
    this folder, for example ` --config FILE`.
    """
    _check_readable(folder.folder, folder.folder)
    if not folder.names():
        check_writable(folder.folder)
        raise refuse(
            Reason.INVALID_CONFIG,
            f"{folder.folder} contains no keys yet: run `better-compute pki init{options}` first",
        )
    needed = [f"{name}.pem" for name in ROOT_KEY_NAMES]
    needed += [f"{name}.key" for name in ROOT_KEY_NAMES if name not in OFFLINE_KEYS]
    missing = [name for name in needed if not _has_with_any_suffix(folder, name)]
    if missing:
        raise refuse(
            Reason.INVALID_CONFIG,
            f"{folder.folder} lacks {', '.join(missing)}: restore them from your backup of the folder; "
            "new ones would lock out every node that joined",
        )
    serving = [f"{GATEWAY}.pem", f"{GATEWAY}.key"] if with_gateway else []
    if not all(map(folder.has, serving)):
        raise refuse(
            Reason.INVALID_CONFIG,
            f"{folder.folder} contains no gateway certificate yet: run `better-compute pki issue-gateway --san "
            f"{socket.gethostname()}{options}`, with the name that nodes dial after --san",
        )
    for name in (*needed, *serving):
        if folder.has(name):
            _check_readable(folder.path(name), folder.folder)
    if not with_gateway:
        return
    leaf = folder.authority(GATEWAY).certificate
    if not any(certificates.is_issued(leaf, by=ca) for ca in _serving_cas(folder)):
        names = " ".join(f"--san {name}" for name in names_of(leaf)) or "--san NAME"
        raise refuse(
            Reason.INVALID_CONFIG,
            f"{folder.path(serving[0])} was issued by another installation's CA, and no node would trust it: run "
            f"`better-compute pki issue-gateway {names}{options}`",
        )


def check_writable(folder: Path) -> None:
    """Refuse a folder that this user cannot write to, and say how to fix it."""
    nearest = next(path for path in (folder, *folder.parents) if os.access(path, os.F_OK))
    if os.access(nearest, os.W_OK | os.X_OK):
        return
    raise refuse(
        Reason.INVALID_CONFIG,
        f"{_user_name(os.geteuid())} may not write to {nearest}, where {folder} would be: run this as root or as the "
        "service's user, or pass --config with a different state_dir",
    )


def _check_readable(path: Path, folder: Path) -> None:
    """Refuse a key file or folder that this user cannot read, and name its owner. Ignore a missing one."""
    user = _user_name(os.geteuid())
    try:
        owner = _user_name(path.stat().st_uid)
    except FileNotFoundError:
        return
    except PermissionError:
        owner = "another user"
    else:
        if os.access(path, os.R_OK | (os.X_OK if path == folder else 0)):
            return
    raise refuse(
        Reason.INVALID_CONFIG,
        f"{path} belongs to {owner}, and {user} cannot read it: run this as its owner, or give the folder to {user}: "
        f"run `chown -R {user} {shlex.quote(str(folder))}` as root",
    )


def _has_with_any_suffix(folder: KeyFolder, file_name: str) -> bool:
    """Return whether a file exists, possibly with the suffix of a rotation."""
    name, _, extension = file_name.rpartition(".")
    return any(folder.has(f"{name}{suffix}.{extension}") for suffix in ("", NEXT_SUFFIX, PREVIOUS_SUFFIX))


def _serving_cas(folder: KeyFolder) -> list[x509.Certificate]:
    """Return every serving CA in the folder. A rotation adds one to the usual file, or in a file with a suffix."""
    return [*folder.certificates(keyfiles.SERVING_CA), *held_certificates(folder, keyfiles.SERVING_CA)]


def _user_name(user_id: int) -> str:
    try:
        return pwd.getpwuid(user_id).pw_name
    except KeyError:
        return str(user_id)


def check_serving_files(folder: KeyFolder, *, files: tuple[str, ...], what: str, now_ms: int) -> None:
    """Refuse with INVALID_CONFIG if one of `files` is missing or invalid. `what` names the part that needs them."""
    missing = [name for name in files if not folder.path(name).is_file()]
    if missing:
        raise refuse(
            Reason.INVALID_CONFIG,
            f"{what} needs {', '.join(files)} in {folder.folder}, which lacks {', '.join(missing)}: where the CAs' "
            f"keys are, run `better-compute pki issue-gateway --san NAME --out DIR` and copy DIR to {folder.folder}",
        )
    leaf = folder.authority(GATEWAY).certificate
    serving_cas = folder.certificates(keyfiles.SERVING_CA)
    try:
        chain_der = certificates.chain_from_pem(folder.pem(GATEWAY))
        certificates.verify_chain(chain_der, roots=serving_cas, use=Use.SERVER, now_ms=now_ms)
    except Refused as error:
        raise refuse(
            Reason.INVALID_CONFIG,
            f"{folder.path(SERVING_FILES[0])} cannot be used with the {SERVING_FILES[2]} beside it: {error.message}; "
            f"issue a new one for {', '.join(names_of(leaf)) or 'the name that nodes dial'}: {expiry.GATEWAY.fix}",
        ) from error
    # Load the node CA only so that a damaged file is refused.
    if f"{keyfiles.NODE_CA}.pem" in files:
        folder.certificate(keyfiles.NODE_CA)


def warn_about_unneeded_keys(folder: KeyFolder) -> None:
    """Log the keys in a gateway's folder that it does not need. A stolen host would reveal them."""
    unneeded = sorted(set(folder.names()) - {GATEWAY})
    if unneeded:
        _log.warning("this gateway needs none of these keys: remove them", folder=str(folder.folder), keys=unneeded)


def serving_secrets(folder: KeyFolder, *, peers_ca: str = keyfiles.NODE_CA) -> Callable[[], ServerSecrets]:
    """Return a function that loads the current serving certificate, its key and the CA of the peers.

    It is called for each connection. It checks only the modification times, and reads the files again after a change.
    """
    names = (f"{GATEWAY}.pem", f"{GATEWAY}.key", f"{peers_ca}.pem")
    # The files' modification times, and what was loaded from them.
    cached: tuple[tuple[int, ...], ServerSecrets] | None = None

    def load() -> ServerSecrets:
        nonlocal cached
        # If the folder disappears for a moment, a gateway can continue with the keys in memory.
        try:
            times = tuple(folder.path(name).stat().st_mtime_ns for name in names)
        except OSError:
            if cached is None:
                raise
            return cached[1]
        if cached is None or cached[0] != times:
            secrets = ServerSecrets(
                certificate_chain_pem=folder.pem(GATEWAY),
                private_key_pem=keyfiles.key_to_pem(folder.key(GATEWAY)),
                client_ca_pem=folder.pem(peers_ca),
            )
            cached = times, secrets
        return cached[1]

    return load


def worker_signing(folder: KeyFolder, *, world: World) -> Signing:
    """Return a `Signing` that can sign under each command root whose worker key is in this folder.

    Renewals and rotations change the files while the process runs. So they are read again after a minute, and when an
    unknown root is requested. Refuses with INVALID_CONFIG if no worker key can sign.
    """
    missing = [name for name in SIGNING_FILES if not _has_with_any_suffix(folder, name)]
    if missing:
        raise refuse(
            Reason.INVALID_CONFIG,
            f"this process signs commands and specs, but {folder.folder} lacks {', '.join(missing)}: copy "
            f"{', '.join(SIGNING_FILES)} there from the key folder of an API process",
        )
    time = SteadyTime(world.clock)
    read_at_ms = time.now_ms()
    cached = _worker_signers(folder, now_ms=read_at_ms)

    def signer_for(root_sha256: str) -> IntentSigner | None:
        nonlocal read_at_ms
        now_ms = time.now_ms()
        signer, until_ms = cached.get(root_sha256, (None, 0))
        was_read_lately = abs(now_ms - read_at_ms) < _REREAD_WORKER_MS
        if now_ms < until_ms and was_read_lately:
            return signer
        read_at_ms = now_ms
        try:
            cached.update(_worker_signers(folder, now_ms=now_ms))
        except Refused, OSError:
            # The files may be half copied. A key that is already in memory goes on signing meanwhile.
            if signer is None:
                raise
        signer, until_ms = cached.get(root_sha256, (None, 0))
        if signer is not None and now_ms >= until_ms:
            raise Unavailable(f"nothing can be signed, because the worker certificate has expired: {expiry.WORKER.fix}")
        return signer

    return Signing(signer_for)


def _worker_signers(folder: KeyFolder, *, now_ms: int) -> dict[str, tuple[IntentSigner, int]]:
    """Return a signer and the time at which its chain expires, by the SHA-256 of each command root."""
    signers: dict[str, tuple[IntentSigner, int]] = {}
    problem = "the worker key cannot sign: the command root beside it has not issued its certificate"
    for worker in authorities(folder, keyfiles.WORKER):
        for root in held_certificates(folder, keyfiles.COMMAND_ROOT):
            if not certificates.is_issued(worker.certificate, by=root):
                continue
            try:
                signer = make_signer(key=worker.key, leaf=worker.certificate, root=root, now_ms=now_ms)
            except Refused as refused:
                kind = expiry.COMMAND_ROOT if certificates.not_after_ms(root) < now_ms else expiry.WORKER
                problem = f"{refused.message}; if this host's clock is right, {kind.fix}"
            else:
                until_ms = min(map(certificates.not_after_ms, (worker.certificate, root)))
                # A copied folder can keep worker-next.pem beside the same key's renewed certificate.
                _, best_until_ms = signers.get(signer.root_sha256, (None, 0))
                if until_ms >= best_until_ms:
                    signers[signer.root_sha256] = signer, until_ms
    if not signers:
        raise refuse(Reason.INVALID_CONFIG, problem)
    return signers


def advertised_url(config: ServerConfig, folder: KeyFolder, *, gateway_is_here: bool) -> str:
    """Return the URL that nodes dial: the configured one, or one built from the serving certificate and the port.

    Raises `Refused` if neither is available.
    """
    if config.gateway.advertise_url:
        try:
            return check_gateway_url(config.gateway.advertise_url)
        except Refused as error:
            raise refuse(Reason.INVALID_CONFIG, f"gateway.advertise_url: {error.message}") from None
    if config.internal.host and not gateway_is_here:
        raise refuse(
            Reason.INVALID_CONFIG,
            "gateway.advertise_url is empty, and the gateways run elsewhere ([internal] host is set): set it to the "
            "URL that nodes should dial",
        )
    names = names_of(folder.certificate(GATEWAY))
    name = next((name for name in names if is_host(name)), None)
    if names and name is None:
        raise refuse(
            Reason.INVALID_CONFIG,
            f"the serving certificate is for {', '.join(names)}, and nodes cannot dial that: set "
            "gateway.advertise_url to the URL that nodes should dial, as in https://gw1.example.com:8443",
        )
    if name is None or config.gateway.port == 0:
        raise refuse(
            Reason.INVALID_CONFIG,
            "gateway.advertise_url is empty, and gateway.port is 0 or the serving certificate has no name: "
            "set advertise_url to the URL that nodes should dial",
        )
    host = f"[{name}]" if ":" in name else name
    return check_gateway_url(f"https://{host}:{config.gateway.port}")


async def ensure_operator_token(database: Database, *, state_dir: Path, world: World) -> str | None:
    """Return the first administrator's token, which is stored in `state_dir/operator-token`.

    It is created if the installation has no API token yet. None: API tokens exist, but the file does not.

    A revoked or unknown token in the file is replaced, so revoking it and restarting rotates it. To retire it for good,
    delete the file as well.
    """
    path = state_dir / OPERATOR_TOKEN_FILE
    disk = LocalFiles()
    saved = disk.read(path)
    if saved is not None:
        token = saved.decode().strip()
        if await api_tokens.find(database, sha256=api_tokens.sha256_of(token)) is not None:
            return token
    if saved is None and await api_tokens.list_all(database):
        return None
    # Create the folder before the token: once the database has a token, no later start makes another one.
    durable_files.make_folders(disk, state_dir)
    name = OPERATOR_NAME if saved is None else f"{OPERATOR_NAME}-{world.ids.uuid7()}"
    new_token = await _create_admin_token(database, name=name, created_by="serve", world=world)
    if new_token is None:  # another server, which is starting at the same time, has just created it
        return None
    durable_files.replace_file(disk, path, f"{new_token}\n".encode())
    _log.info("created the first administrator's token", file=str(path))
    return new_token


async def recover_admin_token(dsn: str, *, world: World) -> tuple[str, str]:
    """Create an administrator's token with database access alone. Return its name and its secret."""
    name = f"recovered-{world.ids.random_bytes(4).hex()}"
    actor = "recover"
    database = await Database.open(dsn, dice=world.dice, application_name="better-compute recover", pool_size=1)
    try:
        async with database.transaction() as transaction:
            token = await _create_admin_token(transaction, name=name, created_by=actor, world=world)
            assert token is not None, "the name is random"
            entry = audit.NewEntry(
                id=world.ids.uuid7(),
                actor=actor,
                action="api-token.create",
                target=f"api-token/{name}",
                outcome="done",
                details={"role": "admin"},
            )
            await audit.record(transaction, entry)
    finally:
        await database.close()
    return name, token


async def _create_admin_token(queries: Queries, *, name: str, created_by: str, world: World) -> str | None:
    """Return the secret. None: the name is taken."""
    token = api_tokens.TOKEN_PREFIX + world.ids.random_bytes(24).hex()
    created = await api_tokens.create(
        queries,
        token_id=world.ids.uuid7(),
        name=name,
        sha256=api_tokens.sha256_of(token),
        role="admin",
        created_by=created_by,
        login=Login.ROOT,
    )
    return token if created else None
