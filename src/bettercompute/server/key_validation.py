"""Check the files of a key folder: whether a server could load them, and whether they match its database.

The check does not depend on which files existed earlier. A key that nothing needs, such as a root that was taken
offline, may be missing.

A pair is a private key (`.key`) with its certificate or public key (`.pem`). Each of the two files is a half. A key's
digest is the SHA-256 of its public key, so both halves have the same digest. During a rotation a pair has up to three
stages (current, next, previous), each with its own file name suffix. The sealing keys encrypt the stored secrets, and
share one file.
"""

from __future__ import annotations

import codecs
import contextlib
import functools
import hashlib
import os
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeAlias

from cryptography import x509

from bettercompute.pki import certificates, keyfiles
from bettercompute.pki.rotation import KeyStage, Purpose, TrustedKey
from bettercompute.server.keys import OFFLINE_KEYS, ROOT_KEY_NAMES
from bettercompute.services import rotation_files
from bettercompute.services.keys import NEXT_SUFFIX, PREVIOUS_SUFFIX
from bettercompute.services.pki_setup import GATEWAY
from bettercompute.services.secrets import sealing
from bettercompute.services.secrets.sealing import SealingKey
from bettercompute.store import secrets, trust
from bettercompute.store.database import Queries

__all__: list[str] = []

Files: TypeAlias = Mapping[str, bytes]

_SUFFIXES: Final = {KeyStage.CURRENT: "", KeyStage.NEXT: NEXT_SUFFIX, KeyStage.PREVIOUS: PREVIOUS_SUFFIX}
_PAIRS: Final = (*ROOT_KEY_NAMES, keyfiles.WORKER, GATEWAY)
# Until they are retired, the previous join keys still sign trust bundles and decrypt older tokens, and some nodes still
# have certificates from the previous node CA.
_USED_UNTIL_RETIRED: Final = frozenset({Purpose.JOIN_SIGNING, Purpose.NODE_CA})
# For each file of a pair: its names in all stages of a rotation, the one in use first.
_STAGE_NAMES: Final = {
    f"{pair}{suffix}.{extension}": [f"{pair}{other}.{extension}" for other in _SUFFIXES.values()]
    for pair in _PAIRS
    for suffix in _SUFFIXES.values()
    for extension in ("key", "pem")
}


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyRequirements:
    """What a database and its server need of the key folder."""

    trusted: Sequence[TrustedKey] = ()
    sealing_key_ids: frozenset[str] = frozenset()
    """The ids of the keys that encrypt the stored secrets."""
    files: Collection[str] = ()
    """The worker and gateway key files that the server's roles need. The database does not record these."""

    @classmethod
    async def of(cls, queries: Queries, *, files: Collection[str]) -> KeyRequirements:
        """Read the requirements from a database."""
        return cls(trusted=await trust.keys(queries), sealing_key_ids=await secrets.used_keys(queries), files=files)


def files_of_roles(folder: Path) -> list[str]:
    """Return the worker and gateway key files that exist.

    Call it just after a start: the server could not have started without the files that its roles need.
    """
    names = (f"{pair}.{extension}" for pair in (keyfiles.WORKER, GATEWAY) for extension in ("key", "pem"))
    return [name for name in names if os.access(folder / name, os.F_OK)]


def find_faulty_files(files: Files, needs: KeyRequirements) -> set[str]:
    """Return the names of the unusable files, and also of those that do not match the other half of their pair."""
    return find_unusable_files(files, needs) | _files_lacking_keys(files, _other_halves(files, needs))


def find_unusable_files(files: Files, needs: KeyRequirements) -> set[str]:
    """Return the names of the files that are damaged, or lack a key that the database or a role needs."""
    damaged = {name for name, data in files.items() if not is_loadable(name, data)}
    missing = {name for name in needs.files if name in _STAGE_NAMES and not _digests_at_any_stage(files, name)}
    found = damaged | missing
    found |= _files_lacking_keys(files, _trusted_halves(needs))
    found |= _files_lacking_keys(files, _worker_halves(files, needs))
    if needs.sealing_key_ids - sealing_keys(files).keys():
        found.add(sealing.FILE)
    return found


def read_keys(folder: Path) -> Files:
    """Return the keys and certificates of a folder that this process may read."""
    files = {}
    for name in (*_STAGE_NAMES, sealing.FILE):
        with contextlib.suppress(OSError):
            files[name] = (folder / name).read_bytes()
    return files


def find_removed_root_keys(before: Files, after: Files) -> Files:
    """Return the private root keys that may be stored offline, and are in `before` but no longer in `after`."""
    roots = (
        name for name in before if name in _STAGE_NAMES and name.startswith(OFFLINE_KEYS) and name.endswith(".key")
    )
    # A key whose content is in `after` under another name was only renamed by a rotation.
    return {name: before[name] for name in roots if name not in after and before[name] not in after.values()}


def find_key_file_name(name: str, data: bytes, files: Files) -> str | None:
    """Return the `.key` name that matches this private key's certificate. None: `files` has no such certificate."""
    for candidate in _STAGE_NAMES[name]:
        pem = candidate.removesuffix(".key") + ".pem"
        certified = _digest_of(pem, files[pem]) if pem in files else None
        if certified is not None and certified == _digest_of(name, data):
            return candidate
    return None


def count_rotation_mismatches(files: Files, needs: KeyRequirements) -> int:
    """Return in how many places the folder is at another stage of a rotation than the database."""
    stored = {(key.purpose, key.stage): key.key_sha256 for key in needs.trusted}
    mismatches = 0
    for purpose in {key.purpose for key in needs.trusted}:
        for stage, suffix in _SUFFIXES.items():
            name = f"{purpose}{suffix}.pem"
            if _digest_of(name, files.get(name, b"")) != stored.get((purpose, stage)):
                mismatches += 1
    return mismatches


def is_loadable(name: str, data: bytes) -> bool:
    """Return whether a server could load a file. True for a file that no server reads."""
    if name == sealing.FILE:
        lines = _lines(data)
        return bool(lines) and all(map(_sealing_key, lines))
    return name not in _STAGE_NAMES or _digest_of(name, data) is not None


def names_in_rotation(name: str) -> Sequence[str]:
    """Return the names that a file's content can have had, its own first."""
    return sorted(_STAGE_NAMES.get(name, [name]), key=lambda other: other != name)


def is_rotation_only(name: str) -> bool:
    """Return whether a file exists only during a rotation."""
    current_name = _STAGE_NAMES.get(name, [name])[0]
    return name != current_name


def sealing_keys(files: Files) -> dict[str, SealingKey]:
    """Return the intact sealing keys by their ids, in the order of the file."""
    return {key.key_id: key for key in map(_sealing_key, _lines(files.get(sealing.FILE, b""))) if key}


def _files_lacking_keys(files: Files, wanted: Iterable[tuple[str, str]]) -> set[str]:
    """Return the files that lack their key. `wanted` holds pairs of file name and key digest."""
    return {name for name, key_sha256 in wanted if key_sha256 not in _digests_at_any_stage(files, name)}


def _required_keys(needs: KeyRequirements) -> Iterator[tuple[TrustedKey, str]]:
    """Yield the database's keys that the folder must have, with the suffixes of their usual files."""
    for key in needs.trusted:
        is_out_of_use = key.stage is KeyStage.PREVIOUS and key.purpose not in _USED_UNTIL_RETIRED
        if key.stage in _SUFFIXES and not is_out_of_use:
            yield key, _SUFFIXES[key.stage]


def _trusted_halves(needs: KeyRequirements) -> Iterator[tuple[str, str]]:
    """Yield the usual file and the digest of each half of the database's keys."""
    for key, suffix in _required_keys(needs):
        # A join-signing key has a companion, the join-encryption key, which is a second pair of files.
        digests = [key.key_sha256]
        if key.companion_der:
            digests.append(hashlib.sha256(key.companion_der).hexdigest())
        for pair, key_sha256 in zip(rotation_files.NAMES[key.purpose], digests, strict=False):
            yield f"{pair}{suffix}.pem", key_sha256
            if pair not in OFFLINE_KEYS:
                yield f"{pair}{suffix}.key", key_sha256


def _worker_halves(files: Files, needs: KeyRequirements) -> Iterator[tuple[str, str]]:
    """Yield the file name and digest of the worker key that each command root in use has certified.

    If a root has certified none, yield an empty digest, so that the file counts as lacking.
    """
    if not any(name.startswith(keyfiles.WORKER) for name in needs.files):
        return
    loadable = [
        name for name in _STAGE_NAMES[f"{keyfiles.WORKER}.pem"] if name in files and is_loadable(name, files[name])
    ]
    leaves = [x509.load_pem_x509_certificates(files[name])[0] for name in loadable]
    for root, suffix in _required_keys(needs):
        if root.purpose is Purpose.COMMAND_ROOT:
            issuer = certificates.load_certificate(root.public_der)
            stem = keyfiles.WORKER + suffix
            leaf = next((leaf for leaf in leaves if certificates.is_issued(leaf, by=issuer)), None)
            if leaf is not None:
                yield f"{stem}.key", certificates.spki_sha256(leaf)
            else:
                yield f"{stem}.pem", ""
                if f"{stem}.key" not in files:
                    yield f"{stem}.key", ""


def _other_halves(files: Files, needs: KeyRequirements) -> Iterator[tuple[str, str]]:
    """Yield the file names and digests that make the two halves of each pair in use agree.

    The key that either half holds is required of both. An offline root may lack its `.key` file.
    """
    pairs = [(pair, "") for pair in _PAIRS]
    pairs += [(pair, suffix) for key, suffix in _required_keys(needs) for pair in rotation_files.NAMES[key.purpose]]
    for pair, suffix in pairs:
        key, pem = f"{pair}{suffix}.key", f"{pair}{suffix}.pem"
        digests = (_digest_of(name, files.get(name, b"")) for name in (key, pem))
        for key_sha256 in filter(None, digests):
            yield pem, key_sha256
            if pair not in OFFLINE_KEYS or key in files:
                yield key, key_sha256


def _digests_at_any_stage(files: Files, name: str) -> set[str]:
    """Return the key digests under all rotation names of a file, because processes find a key by its content."""
    return set(filter(None, (_digest_of(candidate, files.get(candidate, b"")) for candidate in _STAGE_NAMES[name])))


# Takes a file's name and content, and returns the digest of its key. None: the file cannot be loaded.
_digest_of: Final = functools.lru_cache(maxsize=128)(keyfiles.key_sha256_of)


def _sealing_key(line: bytes) -> SealingKey | None:
    with contextlib.suppress(ValueError):
        return SealingKey.of(line)
    return None


def _lines(data: bytes) -> list[bytes]:
    lines = (line.strip() for line in data.removeprefix(codecs.BOM_UTF8).splitlines())
    return [line for line in lines if line and not line.startswith(b"#")]
