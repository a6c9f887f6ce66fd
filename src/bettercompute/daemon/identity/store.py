"""A node's identity on disk: certificates, key, gateway addresses, and high-water marks against replays.

STATE_DIR/identity.json                the certificate in use, gateway addresses, highest spec generation and time
STATE_DIR/identity.d/SERIAL/           node.key  node.pem (leaf first)  trust-bundle.bin  [serving-ca.pem]
STATE_DIR/identity.d/current           a symlink to SERIAL, for people and tools
STATE_DIR/identity.d/pending-join/     the key and the request of a Join that has not been answered yet
STATE_DIR/identity.d/pending-renew/    the same for a Renew
STATE_DIR/identity.d/pending-rejoin/   the same for a re-join with an expired certificate

identity.json names the folder that holds the identity's other files. One rename of identity.json changes the identity,
so a crash leaves either the old identity or the new one. A request and its key are on disk before the request is sent,
so that after a lost answer the same request can be sent again. See docs/install/daemon.md, "The state folder".
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from enum import Enum
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.daemon.identity.tpm import Tpm
from bettercompute.daemon.identity.tpm_key import TpmKey, read_key
from bettercompute.errors import Refused
from bettercompute.pki import certificates, durable_files, identity_file, keyfiles, trust
from bettercompute.pki.durable_files import DurableFiles, LocalFiles
from bettercompute.pki.identity import NodeIdentity, identity_of
from bettercompute.pki.identity_file import (
    CHAIN_FILE,
    IDENTITY_FILE,
    KEY_FILE,
    SERVING_CA_FILE,
    TRUST_FILE,
    IdentityRecord,
    NewerIdentity,
    damaged_error,
)
from bettercompute.pki.quorum import NO_APPROVERS, ApproverSet
from bettercompute.pki.trust import AcceptedTrust, Trust
from bettercompute.protocol.statuses import Reason, refuse

_FOLDER = "identity.d"
_CURRENT = "current"
_REQUEST_FILE = "node.csr"
_LABEL_FILE = "purpose"


class RequestPurpose(Enum):
    """The purpose of a pending request."""

    JOIN = "pending-join"
    RENEW = "pending-renew"
    REJOIN = "pending-rejoin"


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """The ids that distinguish this machine from a copy of its disk; None if unreadable."""

    machine_id: str | None = None
    dmi_uuid: str | None = None


class MachineChange(Enum):
    """The difference between this machine and the one on which the identity was issued."""

    NONE = "none"
    ONE = "one"
    """A reinstalled system or a new board: the daemon warns."""
    BOTH = "both"
    """Another machine: the daemon refuses to start without `--adopt`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PendingRequest:
    """A key and the certificate request for it, both on disk."""

    key: ec.EllipticCurvePrivateKey = field(repr=False)
    csr_der: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class Issued:
    """The verified answer to a request, from which an identity is made."""

    chain_der: tuple[bytes, ...]
    trust: Trust
    identity_generation: int
    gateway_urls: tuple[str, ...]
    server_time_ms: int
    serving_ca_pem: bytes | None = None
    answered_by: tuple[str, ...] = ()
    """The address that relayed the answer, if it is a gateway URL."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadedIdentity:
    """A complete identity: the record, the key, the certificate chain and the trust bundle."""

    record: IdentityRecord
    node: NodeIdentity
    key: ec.EllipticCurvePrivateKey = field(repr=False)
    chain_der: tuple[bytes, ...]
    trust: Trust

    @property
    def not_after_ms(self) -> int:
        """When the certificate expires."""
        return certificates.not_after_ms(certificates.load_certificate(self.chain_der[0]))

    @property
    def renew_at_ms(self) -> int:
        """Two thirds of the way from issuance to expiry; the caller adds its jitter."""
        leaf = certificates.load_certificate(self.chain_der[0])
        issued_ms = certificates.not_before_ms(leaf) + certificates.BACKDATE_MS
        return issued_ms + (certificates.not_after_ms(leaf) - issued_ms) * 2 // 3

    @property
    def chain_pem(self) -> bytes:
        """The certificate chain, for TLS."""
        return certificates.chain_to_pem(self.chain_der)

    @property
    def key_pem(self) -> bytes:
        """The private key, for TLS."""
        return keyfiles.key_to_pem(self.key)

    @property
    def in_tpm(self) -> bool:
        """Whether the key is in a TPM."""
        return isinstance(self.key, TpmKey)

    def machine_change(self, machine: Machine) -> MachineChange:
        """Compare this machine with the one on which the identity was issued. An unreadable id counts as unchanged."""
        pairs = ((self.record.machine_id, machine.machine_id), (self.record.dmi_uuid, machine.dmi_uuid))
        changed = sum(1 for stored, actual in pairs if stored is not None and actual is not None and stored != actual)
        return (MachineChange.NONE, MachineChange.ONE, MachineChange.BOTH)[changed]


class IdentityStore:
    """The identity under one state folder. Its methods block on fsync; they may be called from any thread."""

    def __init__(
        self,
        state_dir: Path,
        *,
        disk: DurableFiles | None = None,
        tpm: Tpm | None = None,
        first_approvers: ApproverSet = NO_APPROVERS,
    ) -> None:
        """`first_approvers` is the set that the first join must respect. Without one, a new node takes any set."""
        self.state_dir = state_dir
        self._first_approvers = first_approvers
        self.tpm = Tpm() if tpm is None else tpm
        self._folder = state_dir / _FOLDER
        self._disk: DurableFiles = LocalFiles() if disk is None else disk
        self._lock = threading.Lock()

    def load(self) -> LoadedIdentity | None:
        """Return the identity, or None when this node has not joined; refuse one that is damaged, naming the file."""
        with self._lock:
            return self._load()

    def settle(self) -> None:
        """At startup, clean up after a crash: repair the `current` link and delete what no identity uses."""
        with self._lock:
            identity = self._load()
            if identity is not None:
                self._relink_and_prune(identity.record.certificate_serial)

    def pending(self, purpose: RequestPurpose, *, label: str, in_tpm: bool = False) -> PendingRequest:
        """Return the pending request for `label` (a join token's hash or a certificate's serial), or store a new one.

        A request for another label is deleted, because its key may belong to another node by now. With `in_tpm`, the
        TPM makes the key.
        """
        with self._lock:
            folder = self._folder / purpose.value
            current = self._read_pending(folder, label=label)
            if current is not None and isinstance(current.key, TpmKey) is in_tpm:
                return current
            key = TpmKey(self.tpm, self.tpm.create_key()) if in_tpm else certificates.generate_key()
            csr_der = certificates.make_csr(key)
            durable_files.make_folders(self._disk, self._folder)
            durable_files.remove_folder_with_files(self._disk, folder)
            files = {KEY_FILE: keyfiles.key_to_pem(key), _REQUEST_FILE: csr_der, _LABEL_FILE: label.encode()}
            durable_files.place_folder(self._disk, folder, files)
            return PendingRequest(key=key, csr_der=csr_der)

    def drop_pending(self, purpose: RequestPurpose) -> None:
        """Delete a request that was permanently refused."""
        with self._lock:
            durable_files.remove_folder_with_files(self._disk, self._folder / purpose.value)

    def install(
        self,
        purpose: RequestPurpose,
        request: PendingRequest,
        issued: Issued,
        *,
        machine: Machine,
        replacing: str | None = None,
    ) -> LoadedIdentity:
        """Store the answer to a pending request as the identity, and delete the request.

        If `replacing` is given and is not the current certificate's serial, change nothing and raise CONFLICT.
        """
        with self._lock:
            current = self._load_or_none()
            if replacing is not None and (current is None or current.record.certificate_serial != replacing):
                raise refuse(Reason.CONFLICT, "this node was given another identity meanwhile: that one is kept")
            identity = _build_identity(request.key, issued, current=current, machine=machine)
            if current is None:
                approvers, _ = trust.enforced_approvers(self._first_approvers, identity.trust)
                identity = replace(identity, record=replace(identity.record, approvers=approvers))
            elif purpose is not RequestPurpose.JOIN:
                identity = replace(identity, record=_carry_addresses(identity.record, current.record))
            self._write_identity(identity, serving_ca_pem=issued.serving_ca_pem)
            durable_files.remove_folder_with_files(self._disk, self._folder / purpose.value)
            self._disk.sync_folder(self._folder)
            return identity

    def import_folder(self, folder: Path, *, machine: Machine) -> LoadedIdentity:
        """Take over the identity that `better-compute nodes provision` made in `folder`, if it is complete."""
        with self._lock:
            record = _read_record(self._disk, folder / IDENTITY_FILE)
            if record is None:
                raise damaged_error(
                    str(folder / IDENTITY_FILE), "there is no such file: was it made by `nodes provision`?"
                )
            imported = _read_identity(self._disk, folder, record, tpm=self.tpm)
            with_marks = _carry_marks(record, imported.node, self._load_or_none(), imported.trust)
            identity = replace(
                imported, record=replace(with_marks, machine_id=machine.machine_id, dmi_uuid=machine.dmi_uuid)
            )
            self._write_identity(identity, serving_ca_pem=self._disk.read(folder / SERVING_CA_FILE))
            return identity

    def raise_marks(self, *, applied_generation: int = 0, server_time_ms: int = 0) -> IdentityRecord:
        """Advance the high-water marks for the applied spec generation and server time. A lower value is ignored."""
        with self._lock:
            current = self._load_required().record
            raised = replace(
                current,
                applied_generation=max(current.applied_generation, applied_generation),
                server_time_mark_ms=max(current.server_time_mark_ms, server_time_ms),
            )
            self._write_record(raised, current=current)
            return raised

    def learn_gateways(self, urls: tuple[str, ...]) -> None:
        """Store the addresses that a gateway has listed."""
        with self._lock:
            current = self._load_required().record
            self._write_record(current.having_learned(urls), current=current)

    def reset_clock(self, *, server_time_ms: int) -> IdentityRecord:
        """Set the high-water mark of server time, even backwards. Only for `bcd clock reset`."""
        with self._lock:
            current = self._load_required().record
            record = replace(current, server_time_mark_ms=server_time_ms)
            self._write_record(record, current=current)
            return record

    def adopt(self, machine: Machine) -> IdentityRecord:
        """Bind the identity to this machine, by storing this machine's ids in it."""
        with self._lock:
            current = self._load_required().record
            adopted = replace(current, machine_id=machine.machine_id, dmi_uuid=machine.dmi_uuid)
            self._write_record(adopted, current=current)
            return adopted

    def take_trust(self, signed: bytes) -> AcceptedTrust | None:
        """Verify a relayed trust bundle against the current one and store it. Return None if it is not newer.

        The bundle's approver set is stored before the bundle. In the other order, a crash in between would lose the
        set, because a bundle that the node already has is not sent again.
        """
        with self._lock:
            current = self._load_required()
            accepted = trust.take(signed, held=current.trust, approvers=current.record.approvers)
            if accepted is not None:
                self._write_record(replace(current.record, approvers=accepted.approvers), current=current.record)
                folder = self._folder / current.record.certificate_serial
                durable_files.replace_file(self._disk, folder / TRUST_FILE, accepted.trust.signed)
            return accepted

    def _load(self) -> LoadedIdentity | None:
        record = _read_record(self._disk, self.state_dir / IDENTITY_FILE)
        if record is None:
            return None
        return _read_identity(self._disk, self._folder / record.certificate_serial, record, tpm=self.tpm)

    def _load_or_none(self) -> LoadedIdentity | None:
        """Return the current identity, or None if it is missing or damaged. For callers that will replace it."""
        try:
            return self._load()
        except NewerIdentity:
            raise
        except Refused:
            return None

    def _load_required(self) -> LoadedIdentity:
        identity = self._load()
        if identity is None:
            raise refuse(Reason.NOT_JOINED, f"{self.state_dir} holds no identity: join first, with `bcd join TOKEN`")
        return identity

    def _write_identity(self, identity: LoadedIdentity, *, serving_ca_pem: bytes | None) -> None:
        serial = identity.record.certificate_serial
        files = {KEY_FILE: identity.key_pem, CHAIN_FILE: identity.chain_pem, TRUST_FILE: identity.trust.signed}
        if serving_ca_pem is not None:
            files[SERVING_CA_FILE] = serving_ca_pem
        durable_files.make_folders(self._disk, self._folder)
        current = self._load_or_none()
        if current is None or current.record.certificate_serial != serial:
            # A folder of this name was left by a crash, or is damaged. No identity uses it.
            durable_files.remove_folder_with_files(self._disk, self._folder / serial)
            durable_files.place_folder(self._disk, self._folder / serial, files)
        durable_files.replace_file(self._disk, self.state_dir / IDENTITY_FILE, identity_file.encode(identity.record))
        self._relink_and_prune(serial)

    def _relink_and_prune(self, serial: str) -> None:
        if self._disk.link_target(self._folder / _CURRENT) != serial:
            durable_files.replace_link(self._disk, self._folder / _CURRENT, serial)
        in_use = {serial, _CURRENT, *(purpose.value for purpose in RequestPurpose)}
        for name in self._disk.names(self._folder):
            if name not in in_use:
                if self._disk.is_folder(self._folder / name):
                    durable_files.remove_folder_with_files(self._disk, self._folder / name)
                else:
                    self._disk.remove(self._folder / name)

    def _write_record(self, record: IdentityRecord, *, current: IdentityRecord) -> None:
        if record != current:
            durable_files.replace_file(self._disk, self.state_dir / IDENTITY_FILE, identity_file.encode(record))

    def _read_pending(self, folder: Path, *, label: str) -> PendingRequest | None:
        files = [self._disk.read(folder / name) for name in (KEY_FILE, _REQUEST_FILE, _LABEL_FILE)]
        key_pem, csr_der, stored_label = files
        if key_pem is None or csr_der is None or stored_label != label.encode():
            return None
        try:
            key = read_key(key_pem, name=str(folder / KEY_FILE), tpm=self.tpm)
            matches = certificates.check_csr(csr_der) == key.public_key()
            if isinstance(key, TpmKey):
                key.check()  # a request in a copied disk image belongs to another machine's TPM
        except Refused:
            return None
        return PendingRequest(key=key, csr_der=csr_der) if matches else None


def _build_identity(
    key: ec.EllipticCurvePrivateKey, issued: Issued, *, current: LoadedIdentity | None, machine: Machine
) -> LoadedIdentity:
    leaf = certificates.load_certificate(issued.chain_der[0])
    node = identity_of(leaf)
    assert leaf.public_key() == key.public_key(), "the keys were compared when the answer was verified"
    assert node.role is not None, "the roles were compared when the answer was verified"
    record = IdentityRecord(
        certificate_serial=certificates.serial_text(leaf),
        node_id=node.node_id,
        site=node.site,
        trust_domain=node.trust_domain,
        role=node.role,
        identity_generation=issued.identity_generation,
        gateway_urls=issued.gateway_urls,
        joined_urls=issued.answered_by,
        server_time_mark_ms=issued.server_time_ms,
        machine_id=machine.machine_id,
        dmi_uuid=machine.dmi_uuid,
    )
    newest_trust = issued.trust if current is None else trust.newer_of(current.trust, issued.trust)
    with_marks = _carry_marks(record, node, current, newest_trust)
    return LoadedIdentity(record=with_marks, node=node, key=key, chain_der=issued.chain_der, trust=newest_trust)


def _carry_addresses(record: IdentityRecord, current: IdentityRecord) -> IdentityRecord:
    """Return `record` with the addresses of the identity that it renews. Only a join with a token resets them."""
    return replace(
        record,
        # A provisioned identity, or one of an earlier release, does not say which address it joined by.
        joined_urls=current.joined_urls or current.gateway_urls[:1],
        learned_urls=current.learned_urls,
        former_urls=current.former_urls,
    )


def _carry_marks(
    record: IdentityRecord, node: NodeIdentity, current: LoadedIdentity | None, newest_trust: Trust
) -> IdentityRecord:
    """Return `record` with the previous identity's high-water marks if both belong to the same node.

    The approvers stay even under another node name. Otherwise an attacker who controls the control plane could replace
    them by forcing a re-join.
    """
    same_domain = current is not None and current.node.trust_domain == node.trust_domain
    approvers, _ = trust.enforced_approvers(
        current.record.approvers if current and same_domain else NO_APPROVERS, newest_trust
    )
    record = replace(record, approvers=approvers)
    if current is None or current.node.spiffe_id != node.spiffe_id:
        return record
    return replace(
        record,
        applied_generation=max(record.applied_generation, current.record.applied_generation),
        server_time_mark_ms=max(record.server_time_mark_ms, current.record.server_time_mark_ms),
    )


def _read_identity(disk: DurableFiles, folder: Path, record: IdentityRecord, *, tpm: Tpm) -> LoadedIdentity:
    """Read the files of an identity, and check that they are complete and belong together."""
    chain_pem, key_pem, trust_bundle = (
        _required_file(disk, folder / name) for name in (CHAIN_FILE, KEY_FILE, TRUST_FILE)
    )
    with _report_as_damaged(folder / CHAIN_FILE):
        chain_der = certificates.chain_from_pem(chain_pem)
        leaf = certificates.load_certificate(chain_der[0])
        node = identity_of(leaf)
    with _report_as_damaged(folder / KEY_FILE):
        key = read_key(key_pem, name=KEY_FILE, tpm=tpm)
    with _report_as_damaged(folder / TRUST_FILE):
        stored_trust = trust.read_own(trust_bundle)
    if leaf.public_key() != key.public_key():
        raise damaged_error(str(folder / KEY_FILE), f"it is not the key of {CHAIN_FILE}")
    expected = (record.certificate_serial, record.trust_domain, record.site, record.node_id, record.role)
    found = (certificates.serial_text(leaf), node.trust_domain, node.site, node.node_id, node.role)
    if expected != found:
        raise damaged_error(str(folder / CHAIN_FILE), f"it is not the certificate that {IDENTITY_FILE} describes")
    if stored_trust.content.trust_domain != node.trust_domain:
        raise damaged_error(str(folder / TRUST_FILE), f"it is not for the trust domain {node.trust_domain}")
    return LoadedIdentity(record=record, node=node, key=key, chain_der=chain_der, trust=stored_trust)


@contextlib.contextmanager
def _report_as_damaged(path: Path) -> Iterator[None]:
    """Add the file's name and the cure to an error about its content."""
    try:
        yield
    except Refused as refusal:
        raise damaged_error(str(path), refusal.message) from refusal


def _required_file(disk: DurableFiles, path: Path) -> bytes:
    data = _read(disk, path)
    if data is None:
        raise damaged_error(str(path), "there is no such file")
    return data


def _read_record(disk: DurableFiles, path: Path) -> IdentityRecord | None:
    data = _read(disk, path)
    return None if data is None else identity_file.parse(data, path=str(path))


def _read(disk: DurableFiles, path: Path) -> bytes | None:
    try:
        return disk.read(path)
    except OSError as error:
        raise damaged_error(str(path), error.strerror or "it cannot be read") from error
