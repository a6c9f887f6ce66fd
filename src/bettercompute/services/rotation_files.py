"""The key files of a rotation: create the next key, move it into place, then remove the previous one.

Every step consists of renames and whole-file writes, each durable before the next, and may be repeated from the start.
Processes identify keys by content, not by file name (`services.keys`), so a crash between two renames does no harm.
A file that is in the way is set aside, so no step overwrites a key. See docs/operate/rotation.md.

A key's *purpose* is its role, such as the node CA. NAME stands for a base name in `NAMES`. The key in use is in
NAME.key and NAME.pem, and the other stages are in NAME-next.* and NAME-previous.*. A *stem* is such a file name without
its extension. A private key is *offline* if the operator keeps its file outside the folder.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Collection, Mapping

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from bettercompute.errors import Refused
from bettercompute.pki import certificates, keyfiles, rotation
from bettercompute.pki.certificates import CertificateAuthority
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.pki.rotation import KeyStage, Purpose, RotationStep, TrustedKey
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.services.keys import NEXT_SUFFIX, PREVIOUS_SUFFIX, of_certificate, of_pair
from bettercompute.services.pki_setup import GATEWAY
from bettercompute.world import World

# The base names of each purpose's files. The first is the key that the database tracks. Its .pem is renamed last.
NAMES = {
    Purpose.COMMAND_ROOT: (keyfiles.COMMAND_ROOT, keyfiles.WORKER),
    Purpose.JOIN_SIGNING: (keyfiles.JOIN_SIGNING, keyfiles.JOIN_ENCRYPTION),
    Purpose.SERVING_CA: (keyfiles.SERVING_CA,),
    Purpose.NODE_CA: (keyfiles.NODE_CA,),
}
# For these purposes, gateways trust every CA in NAME.pem. During a rotation it lists both.
LISTED = frozenset({Purpose.SERVING_CA, Purpose.NODE_CA})
_ASIDE = ".aside-"

assert GATEWAY not in {name for names in NAMES.values() for name in names}, "a gateway's leaf is not rotated here"


def require_keys(folder: KeyFolder, purpose: Purpose) -> None:
    """Refuse a folder that has no key of this purpose in any stage, and say why."""
    main = NAMES[purpose][0]
    if not any(_pair_sha256(folder, main + suffix) for suffix in ("", NEXT_SUFFIX, PREVIOUS_SUFFIX)):
        _sha256_of(folder, purpose, main)  # raises the refusal that names the missing or damaged file


def rename_to_match_database(
    folder: KeyFolder, purpose: Purpose, stages: Mapping[str, KeyStage], *, before: RotationStep
) -> None:
    """Rename the files so that NAME is the key that the database uses, because the steps find keys by file name.

    `stages` has the stage of each key in the database, by digest. `before` is the step that is about to run.

    The database is ahead of the folder after a switch that was interrupted or run elsewhere. It is behind if a restore
    has lost a switch. The key of that lost switch then becomes the next key again, because gateways and nodes may
    already depend on it.
    """
    main = NAMES[purpose][0]
    current = [key_sha256 for key_sha256, stage in stages.items() if stage is KeyStage.CURRENT]
    if _pair_sha256(folder, main + NEXT_SUFFIX) in current:  # the database is ahead
        put_in_place(folder, purpose)
    elif _pair_sha256(folder, main + PREVIOUS_SUFFIX) in current and before is not RotationStep.RETIRE:
        _shift(folder, purpose, incoming_suffix=PREVIOUS_SUFFIX, outgoing_suffix=NEXT_SUFFIX)  # undoes the lost switch
    if before is RotationStep.PREPARE:
        # The last rotation must be finished, because `prepare` rewrites NAME.pem without the previous CA.
        rotation.require_finished(purpose, stages)
        if current and (in_folder := _pair_sha256(folder, main)) and in_folder not in stages:
            problem = f"the database does not know {folder.path(main)}, and this folder lacks the {purpose} in use"
            raise refuse(Reason.CONFLICT, f"{problem}: restore both from the same backup")


def prepare(folder: KeyFolder, purpose: Purpose, *, world: World) -> TrustedKey:
    """Create the next key of a purpose, unless an earlier attempt did, and return its public part."""
    match purpose:
        case Purpose.COMMAND_ROOT:
            return of_certificate(purpose, _next_root(folder, world=world).certificate)
        case Purpose.JOIN_SIGNING:
            if _file_key_sha256(folder, f"{keyfiles.JOIN_ENCRYPTION}{NEXT_SUFFIX}.key") is None:
                # The next encryption key is missing. The database may have paired the next signing key with it, so
                # both keys are replaced.
                _set_aside(folder, f"{purpose}{NEXT_SUFFIX}.key")
            signing, encryption = (_next_key(folder, name) for name in NAMES[purpose])
            return of_pair(signing.public_key(), encryption.public_key())
        case Purpose.SERVING_CA | Purpose.NODE_CA:
            new = _next_ca_of_gateway(folder, purpose) or _next_authority(folder, purpose, world=world).certificate
            _write_list(folder, purpose, in_use=folder.certificate(purpose), other=new)
            return of_certificate(purpose, new)


def next_key_sha256(folder: KeyFolder, purpose: Purpose) -> str:
    """Return the digest of the key to switch to: NAME-next, or NAME if it was already renamed."""
    name = NAMES[purpose][0]
    return _pair_sha256(folder, name + NEXT_SUFFIX) or _sha256_of(folder, purpose, name)


def put_in_place(folder: KeyFolder, purpose: Purpose) -> None:
    """After the switch, rename NAME to NAME-previous and NAME-next to NAME."""
    if _pair_sha256(folder, NAMES[purpose][0] + NEXT_SUFFIX):
        _shift(folder, purpose, incoming_suffix=NEXT_SUFFIX, outgoing_suffix=PREVIOUS_SUFFIX)


def files_set_aside(folder: KeyFolder) -> list[str]:
    """Return the files that were in the way of a step. No process reads them."""
    return sorted(path.name for path in folder.folder.glob(f"*{_ASIDE}*"))


def drop_previous(folder: KeyFolder, purpose: Purpose, *, trusted: Collection[str] = ()) -> None:
    """Remove the previous key after it was retired. Refuse if its digest is among the `trusted` ones."""
    main = NAMES[purpose][0]
    stem = main + PREVIOUS_SUFFIX
    if _pair_sha256(folder, stem) in trusted:
        problem = f"the database still trusts {folder.path(stem)}, so this folder is of a later time than the database"
        raise refuse(Reason.CONFLICT, f"{problem}: repeat the rotation from `--stage prepare`")
    if trusted and _pair_sha256(folder, main) not in trusted:
        problem = f"{folder.path(main)} is not the {purpose} in use"
        raise refuse(Reason.CONFLICT, f"{problem}, so no file is removed: copy the current key folder here")
    if purpose in LISTED and folder.has(f"{purpose}{PREVIOUS_SUFFIX}.pem"):
        folder.write_list(purpose, folder.certificate(purpose).public_bytes(Encoding.PEM))
    for name in NAMES[purpose]:
        for extension in ("key", "pem"):
            folder.remove(f"{name}{PREVIOUS_SUFFIX}.{extension}")


def _sha256_of(folder: KeyFolder, purpose: Purpose, stem: str) -> str:
    if purpose is Purpose.JOIN_SIGNING:
        return certificates.spki_sha256(folder.key(stem).public_key())
    return certificates.spki_sha256(folder.certificate(stem))


def _file_key_sha256(folder: KeyFolder, file_name: str) -> str | None:
    """Return the digest of a file's key. None: it is missing or damaged."""
    return keyfiles.key_sha256_of(file_name, folder.read_file(file_name) or b"")


def _pair_sha256(folder: KeyFolder, stem: str) -> str | None:
    """Return the digest of a key pair from either of its files, because one may be lost or offline."""
    return _file_key_sha256(folder, f"{stem}.pem") or _file_key_sha256(folder, f"{stem}.key")


def _shift(folder: KeyFolder, purpose: Purpose, *, incoming_suffix: str, outgoing_suffix: str) -> None:
    """Rename NAME to NAME+`outgoing_suffix`, and NAME+`incoming_suffix` to NAME."""
    for name in reversed(NAMES[purpose]):
        if (new_sha256 := _pair_sha256(folder, name + incoming_suffix)) is None:
            continue
        for extension in ("key", "pem"):
            if extension == "pem" and purpose in LISTED:
                _shift_list(
                    folder, purpose, new_sha256, incoming_suffix=incoming_suffix, outgoing_suffix=outgoing_suffix
                )
                continue
            current = f"{name}.{extension}"
            incoming = f"{name}{incoming_suffix}.{extension}"
            outgoing = f"{name}{outgoing_suffix}.{extension}"
            # Move the old file away even if its replacement is offline. Otherwise the .key and the .pem would not
            # match.
            if folder.has(current) and _file_key_sha256(folder, current) != new_sha256:
                _set_aside(folder, outgoing, unless=folder.read_file(current))
                folder.move(current, outgoing)
            if folder.has(incoming):
                folder.move(incoming, current)


def _next_ca_of_gateway(folder: KeyFolder, purpose: Purpose) -> x509.Certificate | None:
    """Return the next CA if it has issued the gateway's certificate. It must stay, even if its key is offline."""
    stem = purpose + NEXT_SUFFIX
    with contextlib.suppress(Refused):
        leaf, issuer = folder.certificate(GATEWAY), folder.certificate(stem)
        if certificates.is_issued(leaf, by=issuer):
            if _file_key_sha256(folder, f"{stem}.key") != certificates.spki_sha256(issuer):
                _set_aside(folder, f"{stem}.key")
            return issuer
    return None


def _set_aside(folder: KeyFolder, file_name: str, *, unless: bytes | None = None) -> None:
    """Rename a file that is in the way, unless its content is `unless`.

    The new name contains a hash of the content, so no different file is overwritten.
    """
    if (data := folder.read_file(file_name)) and data != unless:
        folder.move(file_name, f"{file_name}{_ASIDE}{hashlib.sha256(data).hexdigest()[:16]}")


def _next_root(folder: KeyFolder, *, world: World) -> CertificateAuthority:
    """Return the next command root, with a worker key that it certifies."""
    root = _next_authority(folder, Purpose.COMMAND_ROOT, world=world)
    stem = keyfiles.WORKER + NEXT_SUFFIX
    now_ms = world.clock.now_ms()
    try:
        chain_der = certificates.chain_from_pem(folder.pem(stem))
        leaf = certificates.verify_chain(
            chain_der, roots=[root.certificate], use=certificates.Use.INTENT, now_ms=now_ms
        )
        if leaf.public_key() == folder.key(stem).public_key():
            return root
    except Refused:
        pass  # missing, or incomplete after a crash
    worker = certificates.generate_key()
    leaf = certificates.make_worker_leaf(
        root,
        public_key=worker.public_key(),
        serial=world.ids.random_bytes(certificates.SERIAL_BYTES),
        now_ms=now_ms,
    )
    _set_aside(folder, f"{stem}.key")
    folder.write_chain(stem, worker, _pem(leaf) + _pem(root.certificate))
    return root


def _next_authority(folder: KeyFolder, purpose: Purpose, *, world: World) -> CertificateAuthority:
    stem = purpose + NEXT_SUFFIX
    try:
        return folder.authority(stem)
    except Refused:
        pass  # missing, or incomplete after a crash
    make = {
        Purpose.COMMAND_ROOT: certificates.make_command_root,
        Purpose.SERVING_CA: certificates.make_serving_ca,
        Purpose.NODE_CA: certificates.make_node_ca,
    }[purpose]
    authority = make(serial=world.ids.random_bytes(certificates.SERIAL_BYTES), now_ms=world.clock.now_ms())
    for extension in ("key", "pem"):  # keep both: the .pem may be valid, with its private key offline
        _set_aside(folder, f"{stem}.{extension}")
    folder.write_authority(stem, authority)
    return authority


def _next_key(folder: KeyFolder, name: str) -> ec.EllipticCurvePrivateKey:
    stem = name + NEXT_SUFFIX
    try:
        return folder.key(stem)
    except Refused:
        key = certificates.generate_key()
        _set_aside(folder, f"{stem}.key")
        folder.write_key(stem, key)
        return key


def _write_list(folder: KeyFolder, purpose: Purpose, *, in_use: x509.Certificate, other: x509.Certificate) -> None:
    folder.write_list(purpose, _pem(in_use) + _pem(other))


def _shift_list(
    folder: KeyFolder, purpose: Purpose, new_sha256: str, *, incoming_suffix: str, outgoing_suffix: str
) -> None:
    """Like `_shift`, for a NAME.pem that lists two CAs: put the incoming CA first and the outgoing one second."""
    listed = folder.certificates(purpose)
    # If the incoming certificate's own file is lost, use its copy in the list.
    copies = [certificate for certificate in listed if certificates.spki_sha256(certificate) == new_sha256]
    is_lost = _file_key_sha256(folder, f"{purpose}{incoming_suffix}.pem") is None
    old = listed[0]
    new = copies[0] if copies and is_lost else folder.certificate(purpose + incoming_suffix)
    if old.public_key() != new.public_key():  # they are equal if an interrupted attempt has rewritten the list
        _set_aside(folder, f"{purpose}{outgoing_suffix}.pem", unless=_pem(old))
        folder.write_list(purpose + outgoing_suffix, _pem(old))
        _write_list(folder, purpose, in_use=new, other=old)
    folder.remove(f"{purpose}{incoming_suffix}.pem")


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(Encoding.PEM)
