"""The commands of `bcd` other than `node` and `status`: join, rejoin, check the journal, reset the clock.

Each takes the lock of the state folder, so that it never changes the files of a running daemon. Only a re-join is
passed to the running daemon. See docs/install/daemon.md, "Commands" and docs/install/joining.md, "Renewal and return".
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

import structlog

from bettercompute import __version__
from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.identity import machine, tpm_tls
from bettercompute.daemon.identity.evidence import TPM
from bettercompute.daemon.identity.join import JoinSettings, attestor_of, join
from bettercompute.daemon.identity.join_attempt import Dial
from bettercompute.daemon.identity.store import IdentityStore, LoadedIdentity, MachineChange
from bettercompute.daemon.identity.tpm import Tpm
from bettercompute.daemon.identity.tpm_endorsement import read_certificate_file
from bettercompute.daemon.identity.tpm_key import TpmKey
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.journal.database import DATABASE_NAME, JournalDatabase
from bettercompute.daemon.journal.files import companion_files
from bettercompute.daemon.journal.records import LIMITS, JournalContents, JournalDamagedError
from bettercompute.daemon.state_folder import FolderLock, prepare_folder
from bettercompute.daemon.status import control
from bettercompute.daemon.status.control import Rejoined, RejoinRequest
from bettercompute.errors import Refused, Unavailable
from bettercompute.pki import join_token
from bettercompute.pki.identity_file import NewerIdentity
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.session.node.effects import StoreTime
from bettercompute.world import World

log = structlog.get_logger("bcd.join")

# The most that a journal check copies: a journal at its size limit plus a write-ahead log of the same size.
COPY_BYTES_MAX = 2 * LIMITS.max_bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinRequest:
    """The options of `bcd join` and `bcd rejoin`."""

    config: DaemonConfig
    token: str = field(repr=False)
    role: str
    node_id: str
    rejoin: bool
    """Join again even if this machine already has an identity."""
    environment: Mapping[str, str]
    world: World
    attestor: str = ""
    """Empty: the attestor that the token names."""
    evidence: bytes = field(default=b"", repr=False)
    """What the attestor needs in addition to the token."""
    dial: Dial | None = None


class JoinedBefore(Rejoined):
    """The identity that this machine already had: the token was not used."""


async def join_here(request: JoinRequest) -> Rejoined:
    """Join this machine, or have the daemon that runs on it join again, and return the node's identity.

    A machine that has joined keeps its identity, so that an image may run `bcd join` at every boot.
    """
    config = request.config
    if not request.rejoin:
        existing = await asyncio.to_thread(_existing_identity, request)
        if existing is not None and _is_from_another_machine(existing):
            log.warning(
                "this disk was copied from another machine: this machine joins as a new node",
                copy_of=existing.record.node_id,
            )
            request = replace(request, rejoin=True)
        elif existing is not None:
            if isinstance(existing.key, TpmKey):  # the key is lost if the board was replaced or the TPM cleared
                await asyncio.to_thread(existing.key.check)
            return JoinedBefore(**asdict(rejoined(existing)))  # `rejoined` only describes the identity
    try:
        with _locked(config.state_dir, make=True):
            identity = await join_with(
                IdentityStore(config.state_dir, tpm=Tpm(config.tpm_device)), request, root=HostRoot.live()
            )
    except Unavailable as error:
        if error.reason != FolderLock.HELD:
            raise
        # A running daemon holds the lock, so that daemon has to do the re-join.
        if not request.rejoin:
            raise Unavailable(
                f"{error.message}; use `bcd rejoin` to give it a new token", reason=error.reason
            ) from error
        handover = RejoinRequest(
            token=request.token,
            role=request.role,
            node_id=request.node_id,
            attestor=request.attestor,
            evidence_hex=request.evidence.hex(),
        )
        return await asyncio.to_thread(control.ask, config.state_dir, handover)
    return rejoined(identity)


def _is_from_another_machine(identity: LoadedIdentity) -> bool:
    """Return whether the machine id and the DMI UUID both differ from those that the identity was issued for."""
    return identity.machine_change(machine.read_machine(HostRoot.live())) is MachineChange.BOTH


def _existing_identity(request: JoinRequest) -> LoadedIdentity | None:
    """Return the identity on disk, if it comes from the token's control plane and fits the options."""
    try:
        identity = IdentityStore(request.config.state_dir, tpm=Tpm(request.config.tpm_device)).load()
    except NewerIdentity:
        raise
    except Refused:
        return None  # damaged: the new identity replaces it
    if identity is None:
        return None
    token = join_token.parse_token(request.token)
    same_control_plane = token.join_signing_key in identity.trust.content.join_signing_keys
    same_node = request.role == identity.record.role and request.node_id in ("", identity.record.node_id)
    return identity if same_control_plane and same_node else None


async def join_with(identities: IdentityStore, request: JoinRequest, *, root: HostRoot) -> LoadedIdentity:
    """Join, store the identity and return it. The caller holds the lock of the state folder."""
    config = request.config
    if attestor_of(request.attestor, join_token.parse_token(request.token)) == TPM:
        await asyncio.to_thread(tpm_tls.check, identities.tpm)
    settings = JoinSettings(
        token=request.token,
        daemon_version=__version__,
        role=request.role,
        node_id=request.node_id,
        attestor=request.attestor,
        evidence=request.evidence,
        tpm_certificate=read_certificate_file(config.tpm_certificate),
        metadata_url=config.cloud_metadata_url,
        hardware=machine.hardware_claims(root, boot_id=machine.read_boot_id(root, config.reboot.boot_id_file)),
        machine=machine.read_machine(root),
        gateway_url=config.gateway_url,
        server_name=config.gateway_server_name or None,
        environment=request.environment,
        websocket=config.websocket,
        rejoin=request.rejoin,
    )
    return await join(identities, settings, world=request.world, dial=request.dial)


def rejoined(identity: LoadedIdentity) -> Rejoined:
    """Return the node id, site and role of this identity."""
    record = identity.record
    return Rejoined(node_id=record.node_id, site=record.site, role=record.role)


def check_journal(state_dir: Path) -> dict[str, object]:
    """Read the whole journal and return a summary, or the damage that was found. Changes nothing."""
    with _locked(state_dir):
        path = state_dir / DATABASE_NAME
        if not any(companion.exists() for companion in companion_files(path)):
            raise refuse(Reason.INVALID_CONFIG, f"{path} does not exist: this node has not run yet")
        try:
            contents = _checked_copy(path)
        except JournalDamagedError as damage:
            return {"sound": False, "file": str(path), "why": str(damage)}
        unfinished = sum(1 for command in contents.commands if not command.done)
        return {
            "sound": True,
            "file": str(path),
            "journal_id": contents.meta.journal_id,
            "commands": contents.meta.commands,
            "unfinished_commands": unfinished,
            "results_not_acked": sum(1 for command in contents.commands if command.done and not command.acked),
            "events_not_acked": contents.meta.events,
            "bytes": path.stat().st_size,
        }


def _checked_copy(path: Path) -> JournalContents:
    """Read a copy of the journal, because opening and closing the original would checkpoint its WAL."""
    size_bytes = sum(companion.stat().st_size for companion in companion_files(path) if companion.exists())
    if size_bytes > COPY_BYTES_MAX:
        raise refuse(
            Reason.INVALID_CONFIG,
            f"{path} and the files beside it have {size_bytes} bytes, over the journal limit of {COPY_BYTES_MAX}: "
            "move them away, and find out what wrote them",
        )
    try:
        with tempfile.TemporaryDirectory(prefix="bcd-journal-") as folder:
            for companion in companion_files(path):
                if companion.exists():
                    shutil.copyfile(companion, Path(folder, companion.name))
            copy = JournalDatabase(Path(folder))
            try:
                return copy.check()
            finally:
                copy.close()
    except OSError as error:
        raise Unavailable(
            f"{path} cannot be copied for the check: {error}: make {path.parent} readable for this user, "
            f"and have {size_bytes} bytes free in {tempfile.gettempdir()} (or set TMPDIR elsewhere)",
            reason="journal-copy",
        ) from error


def reset_clock(state_dir: Path, *, world: World) -> tuple[int, int]:
    """Set the node's server time to the host's clock, even backwards. Return the time before and after.

    The node stores a lower bound of the control plane's time (a *time mark*) in both its identity and its journal. The
    mark otherwise only moves forward.
    """
    with _locked(state_dir):
        identities, now_ms = IdentityStore(state_dir), world.clock.now_ms()
        identity = identities.load()
        if identity is None:
            raise refuse(Reason.NOT_JOINED, f"{state_dir} holds no identity: there is no clock to reset")
        previous_ms = identity.record.server_time_mark_ms
        database = JournalDatabase(state_dir)
        if database.path.exists():
            try:
                _checked_copy(database.path)  # fails on a damaged journal before the original is opened
                previous_ms = max(previous_ms, database.check().meta.time_mark_ms)
                database.apply([StoreTime(now_ms, now_ms)])  # the time mark, and the last confirmed time
            except JournalDamagedError as damage:
                raise _damaged(database, damage) from damage
            finally:
                database.close()
        identities.reset_clock(server_time_ms=now_ms)
        return previous_ms, now_ms


def _damaged(database: JournalDatabase, damage: JournalDamagedError) -> Refused:
    return refuse(
        Reason.INVALID_CONFIG,
        f"{database.path} is damaged ({damage}): start `bcd node`, which sets it aside, and stop it",
    )


@contextmanager
def _locked(state_dir: Path, *, make: bool = False) -> Iterator[None]:
    if not make and not state_dir.exists():
        raise refuse(Reason.INVALID_CONFIG, f"state_dir {state_dir} does not exist: this node has not joined yet")
    prepare_folder(state_dir)
    lock = FolderLock.take(state_dir)
    try:
        yield
    finally:
        lock.release()
