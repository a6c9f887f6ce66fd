"""Keys in this machine's TPM: make them, sign with them, and prove that the TPM has them.

A node needs only a few commands (TPM 2.0 Library Specification, part 3), and this module sends them directly to the
kernel's device. The library tpm2-pytss is not used because it has no wheels: each node would need a compiler and the
headers of tpm2-tss to install it.

The parent of each stored key is the storage key of the owner hierarchy. Storage key, endorsement key and attestation
key are primary keys: the TPM derives them from its seeds when they are needed, so they are never stored on disk. See
docs/install/joining.md, "Machines with a TPM".
"""

from __future__ import annotations

import hashlib
import itertools
import os
import socket
import stat
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from cryptography.hazmat.primitives.asymmetric import rsa

from bettercompute.errors import Refused
from bettercompute.pki import lenient_certificates
from bettercompute.pki.tpm import BOUND_TO_TPM, CURVE_P256, Algorithm, Attribute, Reader, with_size_prefix
from bettercompute.protocol import messages
from bettercompute.protocol.statuses import Reason, refuse

DEFAULT_DEVICE = Path("/dev/tpmrm0")
TIMEOUT_S = 30.0  # a TPM may take seconds to make an RSA key

# Where manufacturers put the certificate of the RSA endorsement key (TCG EK Credential Profile, 2.2.1.4).
CERTIFICATE_INDEX = 0x01C00002
_NONCE_INDEX = 0x01C00003
_TEMPLATE_INDEX = 0x01C00004
# The same for the "high range" (2.2.1.5), which has no nonce.
_HIGH_CERTIFICATE_INDEX = 0x01C00012
_HIGH_TEMPLATE_INDEX = 0x01C00013
# The issuers' certificates, one after the other. A certificate may continue in the next index.
_CHAIN_INDICES = range(0x01C00100, 0x01C00200)

OWNER = 0x40000001
ENDORSEMENT = 0x4000000B
_NULL_HANDLE = 0x40000007
_PASSWORD = 0x40000009  # TPM_RS_PW, the handle of the password session

_TAG_NO_SESSIONS = 0x8001  # TPM_ST_NO_SESSIONS
_TAG_SESSIONS = 0x8002  # TPM_ST_SESSIONS
_HASH_CHECK = 0x8024  # TPM_ST_HASHCHECK
_POLICY_SESSION = 0x01
_HEADER_BYTES = 10
_RESPONSE_BYTES_MAX = 4096
_RETRYABLE = frozenset({0x908, 0x90A, 0x922})  # TPM_RC_YIELDED, TPM_RC_TESTING, TPM_RC_RETRY
_ATTEMPTS_MAX = 5
_NV_PART_BYTES = 512  # every TPM can read this much at once
_NV_OWNER_READ, _NV_AUTH_READ, _NV_WRITTEN = 1 << 17, 1 << 18, 1 << 29  # TPMA_NV
_MODULUS_BYTES = 256

_ACTIVATE_CREDENTIAL = 0x147
_CERTIFY = 0x148
_CREATE = 0x153
_CREATE_PRIMARY = 0x131
_FLUSH_CONTEXT = 0x165
_LOAD = 0x157
_NV_READ = 0x14E
_NV_READ_PUBLIC = 0x169
_POLICY_SECRET = 0x151
_SIGN = 0x15D
_START_AUTH_SESSION = 0x176


def _uint16(*numbers: int) -> bytes:
    return b"".join(number.to_bytes(2, "big") for number in numbers)


def _uint32(*numbers: int) -> bytes:
    return b"".join(number.to_bytes(4, "big") for number in numbers)


_NO_AUTHORIZATION_VALUE = with_size_prefix(with_size_prefix(b"") + with_size_prefix(b""))
_NO_PCRS = _uint32(0)
_AES_128_CFB = _uint16(Algorithm.AES, 128, Algorithm.CFB)


def _signing_key_template(attributes: Attribute) -> bytes:
    return (
        _uint16(Algorithm.ECC, Algorithm.SHA256)
        + _uint32(
            BOUND_TO_TPM | Attribute.USER_WITH_AUTH | Attribute.NO_DICTIONARY_ATTACK | Attribute.SIGN | attributes
        )
        + with_size_prefix(b"")
        + _uint16(Algorithm.NULL, Algorithm.ECDSA, Algorithm.SHA256, CURVE_P256, Algorithm.NULL)
        + with_size_prefix(b"")
        + with_size_prefix(b"")
    )


_NODE_KEY = _signing_key_template(Attribute(0))
_ATTESTATION_KEY = _signing_key_template(Attribute.RESTRICTED)
# The template that tpm2-openssl uses for a key's parent. With any other, tpm2-openssl could not load the node key.
_STORAGE_KEY = (
    _uint16(Algorithm.ECC, Algorithm.SHA256)
    + _uint32(
        BOUND_TO_TPM
        | Attribute.USER_WITH_AUTH
        | Attribute.NO_DICTIONARY_ATTACK
        | Attribute.RESTRICTED
        | Attribute.DECRYPT
    )
    + with_size_prefix(b"")
    + _AES_128_CFB
    + _uint16(Algorithm.NULL, CURVE_P256, Algorithm.NULL)
    + with_size_prefix(b"")
    + with_size_prefix(b"")
)
# Template L-1 of the TCG EK Credential Profile. The manufacturer's certificate is for the key of this template. Its
# policy is PolicySecret of the endorsement hierarchy.
_ENDORSEMENT_KEY = (
    _uint16(Algorithm.RSA, Algorithm.SHA256)
    + _uint32(BOUND_TO_TPM | Attribute.ADMIN_WITH_POLICY | Attribute.RESTRICTED | Attribute.DECRYPT)
    + with_size_prefix(bytes.fromhex("837197674484b3f81a90cc8d46a5d724fd52d76e06520b64f2a1da1b331469aa"))
    + _AES_128_CFB
    + _uint16(Algorithm.NULL, 2048)
    + _uint32(0)
    + with_size_prefix(bytes(_MODULUS_BYTES))
)
# Template H-1, for a certificate in the high range. Its policy is the profile's PolicyB.
_HIGH_ENDORSEMENT_KEY = (
    _uint16(Algorithm.RSA, Algorithm.SHA256)
    + _uint32(
        BOUND_TO_TPM | Attribute.USER_WITH_AUTH | Attribute.ADMIN_WITH_POLICY | Attribute.RESTRICTED | Attribute.DECRYPT
    )
    + with_size_prefix(bytes.fromhex("ca3d0a99a2b93906f7a3342414efcfb3a385d44cd1fd459089d19b5071c0b7a0"))
    + _AES_128_CFB
    + _uint16(Algorithm.NULL, 2048)
    + _uint32(0)
    + with_size_prefix(b"")
)


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyBlob:
    """A key as it is stored outside the TPM: only this TPM can use the private part, which is encrypted."""

    public: bytes
    """The public area (TPMT_PUBLIC)."""
    private: bytes


class Tpm:
    """The TPM of this machine. Its methods block, and may be called from any thread."""

    def __init__(self, device: Path = DEFAULT_DEVICE) -> None:
        self.device = device
        self._lock = threading.Lock()

    def create_key(self) -> KeyBlob:
        """Make a P-256 signing key."""
        with self._commands() as commands, commands.primary(OWNER, _STORAGE_KEY) as parent:
            reader = commands.run(
                _CREATE,
                [parent.handle],
                _NO_AUTHORIZATION_VALUE + with_size_prefix(_NODE_KEY) + with_size_prefix(b"") + _NO_PCRS,
            )
            private = reader.sized()
            return KeyBlob(private=private, public=reader.sized())

    def sign(self, key: KeyBlob, digest: bytes) -> tuple[int, int]:
        """Sign a SHA-256 digest and return r and s."""
        no_ticket = _uint16(_HASH_CHECK) + _uint32(_NULL_HANDLE) + with_size_prefix(b"")
        with self._commands() as commands, commands.loaded(key) as handle:
            reader = commands.run(_SIGN, [handle], with_size_prefix(digest) + _uint16(Algorithm.NULL) + no_ticket)
            reader.expect(Algorithm.ECDSA, Algorithm.SHA256)
            return int.from_bytes(reader.sized(), "big"), int.from_bytes(reader.sized(), "big")

    def attest(self, key: KeyBlob, *, csr_der: bytes) -> messages.KeyAttestation:
        """Have the attestation key certify a key for one certificate request."""
        with (
            self._commands() as commands,
            commands.loaded(key) as handle,
            commands.primary(ENDORSEMENT, _ATTESTATION_KEY) as attester,
        ):
            extra = with_size_prefix(hashlib.sha256(csr_der).digest())
            reader = commands.run(_CERTIFY, [handle, attester.handle], extra + _uint16(Algorithm.NULL))
            certification = reader.sized()
            return messages.KeyAttestation(
                attestation_public=attester.public,
                key_public=key.public,
                certification=certification,
                signature=reader.rest(),
            )

    def open_credential(self, credential: bytes, encrypted_seed: bytes) -> bytes:
        """Decrypt a credential that was made for this TPM's endorsement key and attestation key."""
        with (
            self._commands() as commands,
            commands.primary(ENDORSEMENT, _ATTESTATION_KEY) as attester,
            commands.primary(ENDORSEMENT, _endorsement_template(commands)) as endorsement,
            commands.endorsement_policy() as session,
        ):
            takes_password = Attribute.USER_WITH_AUTH in Attribute(int.from_bytes(endorsement.public[4:8], "big"))
            reader = commands.run(
                _ACTIVATE_CREDENTIAL,
                [attester.handle, endorsement.handle],
                with_size_prefix(credential) + with_size_prefix(encrypted_seed),
                sessions=[_PASSWORD, _PASSWORD if takes_password else session],
            )
            return reader.sized()

    def endorsement_key(self) -> rsa.RSAPublicKey:
        """Return the RSA endorsement key."""
        with self._commands() as commands, commands.primary(ENDORSEMENT, _endorsement_template(commands)) as key:
            modulus = int.from_bytes(key.public[-_MODULUS_BYTES:], "big")
            return rsa.RSAPublicNumbers(e=65537, n=modulus).public_key()

    def endorsement_certificate(self) -> bytes | None:
        """Return the manufacturer's certificate in DER. None: the TPM holds none."""
        with self._commands() as commands:
            data = commands.read_index(CERTIFICATE_INDEX) or commands.read_index(_HIGH_CERTIFICATE_INDEX)
        return _without_padding(data)

    def endorsement_chain(self) -> list[bytes]:
        """Return the manufacturer's certificate and those of its issuers that the TPM holds, in DER."""
        certificate = self.endorsement_certificate()
        if certificate is None:
            return []
        with self._commands() as commands:
            issuers = b"".join(itertools.takewhile(bool, map(commands.read_index, _CHAIN_INDICES)))
        return [certificate, *lenient_certificates.split(issuers)]

    @contextmanager
    def _commands(self) -> Iterator[_Commands]:
        with self._lock, _open_channel(self.device) as channel:
            yield _Commands(channel, self.device)


@dataclass(frozen=True, slots=True)
class _Primary:
    handle: int
    public: bytes


class _Channel(Protocol):
    def exchange(self, command: bytes) -> bytes: ...


class _Commands:
    """The commands on one open device."""

    def __init__(self, channel: _Channel, device: Path) -> None:
        self._channel = channel
        self._device = device

    def run(self, code: int, handles: list[int], parameters: bytes, *, sessions: list[int] | None = None) -> Reader:
        """Run a command and return a reader of its answer. Without `sessions`, each handle has an empty password."""
        _, reader = self._run(code, handles, parameters, sessions=sessions)
        return reader

    def read_index(self, index: int) -> bytes:
        """Return the content of an NV index. Empty: there is none, or only the firmware may read it."""
        try:
            public = Reader(self.run(_NV_READ_PUBLIC, [index], b"", sessions=[]).sized())
        except Refused:
            return b""
        public.take(4 + 2)  # index, name algorithm
        attributes = public.uint32()
        public.sized()  # the policy for its use
        size_bytes = public.uint16()
        if not (attributes & _NV_WRITTEN and attributes & (_NV_AUTH_READ | _NV_OWNER_READ)):
            return b""
        handles = [index if attributes & _NV_AUTH_READ else OWNER, index]
        data = b""
        for offset in range(0, size_bytes, _NV_PART_BYTES):
            part = _uint16(min(_NV_PART_BYTES, size_bytes - offset), offset)
            data += self.run(_NV_READ, handles, part, sessions=[_PASSWORD]).sized()
        return data

    @contextmanager
    def primary(self, hierarchy: int, template: bytes) -> Iterator[_Primary]:
        """Provide a primary key."""
        parameters = _NO_AUTHORIZATION_VALUE + with_size_prefix(template) + with_size_prefix(b"") + _NO_PCRS
        handle, reader = self._run(_CREATE_PRIMARY, [hierarchy], parameters, returns_handle=True)
        with self._flush_on_exit(handle):
            yield _Primary(handle, reader.sized())

    @contextmanager
    def loaded(self, key: KeyBlob) -> Iterator[int]:
        """Provide the handle of a stored key."""
        with self.primary(OWNER, _STORAGE_KEY) as parent:
            parameters = with_size_prefix(key.private) + with_size_prefix(key.public)
            handle, _ = self._run(_LOAD, [parent.handle], parameters, returns_handle=True)
        with self._flush_on_exit(handle):
            yield handle

    @contextmanager
    def endorsement_policy(self) -> Iterator[int]:
        """Provide a session that may use the endorsement key."""
        nonce = with_size_prefix(os.urandom(16))
        parameters = (
            nonce + with_size_prefix(b"") + bytes([_POLICY_SESSION]) + _uint16(Algorithm.NULL, Algorithm.SHA256)
        )
        session, _ = self._run(
            _START_AUTH_SESSION, [_NULL_HANDLE, _NULL_HANDLE], parameters, sessions=[], returns_handle=True
        )
        with self._flush_on_exit(session):
            self.run(
                _POLICY_SECRET,
                [ENDORSEMENT, session],
                with_size_prefix(b"") * 3 + _uint32(0),
                sessions=[_PASSWORD],
            )
            yield session

    @contextmanager
    def _flush_on_exit(self, handle: int) -> Iterator[None]:
        try:
            yield
        finally:
            with suppress(Refused):  # the TPM itself flushes a session after its use
                self.run(_FLUSH_CONTEXT, [], _uint32(handle), sessions=[])

    def _run(
        self,
        code: int,
        handles: list[int],
        parameters: bytes,
        *,
        sessions: list[int] | None = None,
        returns_handle: bool = False,
    ) -> tuple[int, Reader]:
        auth_sessions = [_PASSWORD] * len(handles) if sessions is None else sessions
        # For each session: its handle, no nonce, no attributes, no HMAC.
        authorization = b"".join(
            _uint32(session) + with_size_prefix(b"") + b"\0" + with_size_prefix(b"") for session in auth_sessions
        )
        if auth_sessions:
            authorization = _uint32(len(authorization)) + authorization
        body = _uint32(*handles) + authorization + parameters
        tag = _TAG_SESSIONS if auth_sessions else _TAG_NO_SESSIONS
        command = _uint16(tag) + _uint32(_HEADER_BYTES + len(body), code) + body
        try:
            response = self._exchange(command)
        except OSError as error:
            raise unusable(f"{self._device} does not answer: {error.strerror or error}") from error
        reader = Reader(response)
        try:
            tag, _, result = reader.uint16(), reader.uint32(), reader.uint32()
            if result:
                raise unusable(f"{self._device} refuses command {code:#x} with code {result:#x}{_explain_code(result)}")
            handle = reader.uint32() if returns_handle else 0
            if tag == _TAG_SESSIONS:
                return handle, Reader(reader.take(reader.uint32()))
        except ValueError as error:
            raise unusable(f"{self._device} sent an invalid TPM 2.0 response: {error}") from error
        return handle, reader

    def _exchange(self, command: bytes) -> bytes:
        for _ in range(_ATTEMPTS_MAX - 1):
            response = self._channel.exchange(command)
            if int.from_bytes(response[6:_HEADER_BYTES], "big") not in _RETRYABLE:
                return response
        return self._channel.exchange(command)


class _DeviceFile:
    """The kernel's device: one write is a command, one read its response."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def exchange(self, command: bytes) -> bytes:
        os.write(self._descriptor, command)
        return os.read(self._descriptor, _RESPONSE_BYTES_MAX)


class _Socket:
    """The socket of swtpm. Each command reconnects: swtpm serves one client at a time, and OpenSSL needs it too."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def exchange(self, command: bytes) -> bytes:
        with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as answer:
            connection.settimeout(TIMEOUT_S)
            connection.connect(str(self._path))
            connection.sendall(command)
            connection.shutdown(socket.SHUT_WR)
            return answer.read(_RESPONSE_BYTES_MAX)


@contextmanager
def _open_channel(device: Path) -> Iterator[_Channel]:
    try:
        mode = device.stat().st_mode
        if stat.S_ISSOCK(mode):
            yield _Socket(device)
            return
        if not stat.S_ISCHR(mode):  # a command would overwrite the start of a file or a disk
            raise unusable(f"{device} is not a TPM device: set `device` under [tpm] to one, such as {DEFAULT_DEVICE}")
        descriptor = os.open(device, os.O_RDWR | os.O_CLOEXEC)
    except FileNotFoundError:
        raise unusable(f"there is no {device}: enable TPM 2.0 in the firmware, or set `device` under [tpm]") from None
    except OSError as error:
        raise unusable(f"{device} cannot be opened: {error.strerror}; run bcd as root, or grant it access") from None
    try:
        yield _DeviceFile(descriptor)
    finally:
        os.close(descriptor)


def unusable(why: str) -> Refused:
    """Return the refusal to use this machine's TPM."""
    return refuse(Reason.TPM_UNUSABLE, f"this machine's TPM cannot be used: {why}")


def _explain_code(result: int) -> str:
    """Explain the codes that an operator can do something about."""
    if result & 0xFF in {0x8E, 0xA2}:  # TPM_RC_AUTH_FAIL, TPM_RC_BAD_AUTH
        return ": a hierarchy has a password; bcd needs the owner and endorsement hierarchies without one"
    if result & 0xFF == 0xDF:  # TPM_RC_INTEGRITY of a parameter
        return ": the key was made by another TPM, or this one was cleared; run `bcd rejoin` with a new token"
    return ""


def _without_padding(data: bytes) -> bytes | None:
    """Return the certificate at the start of `data`: some manufacturers append padding."""
    return next(iter(lenient_certificates.split(data)), None)


def _endorsement_template(commands: _Commands) -> bytes:
    """Return the template of the key that the manufacturer has certified (TCG EK Credential Profile, 2.2.1.9)."""
    if commands.read_index(_HIGH_CERTIFICATE_INDEX) and not commands.read_index(CERTIFICATE_INDEX):
        template, nonce = commands.read_index(_HIGH_TEMPLATE_INDEX) or _HIGH_ENDORSEMENT_KEY, b""
    else:
        template, nonce = commands.read_index(_TEMPLATE_INDEX) or _ENDORSEMENT_KEY, commands.read_index(_NONCE_INDEX)
    reader = Reader(template)
    try:
        reader.expect(Algorithm.RSA, Algorithm.SHA256)
        reader.uint32()  # its attributes
        reader.sized()  # the policy for its use
        reader.expect(Algorithm.AES, 128, Algorithm.CFB, Algorithm.NULL, 2048)
        reader.uint32()  # the exponent
        rest = reader.rest()
        unique = Reader(rest).sized()  # padding may follow
    except ValueError as error:
        raise unusable(
            f"its template for the endorsement key is not for RSA-2048 with SHA-256 and AES-128 ({error}): "
            "join with an ordinary token"
        ) from None
    return template.removesuffix(rest) + with_size_prefix(nonce.ljust(_MODULUS_BYTES, b"\0") if nonce else unique)
