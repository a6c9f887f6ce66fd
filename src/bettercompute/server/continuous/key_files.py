"""Notice lost key files, and give a restore the keys that its database needs.

The newest saved keys may be the wrong ones: some were deleted by mistake, or changed after the time that is wanted.
Then earlier pieces complete them.
"""

from __future__ import annotations

import codecs
import contextlib
import hashlib
import io
import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from bettercompute.pki import durable_files
from bettercompute.pki.durable_files import LocalFiles
from bettercompute.server import backup_file
from bettercompute.server.backup_file import KEYS

__all__: list[str] = []

_SECRETS: Final = "secrets.key"
# No rotation removes these, and none can be kept offline.
_LASTING: Final = (
    *("serving-ca.pem", "command-root.pem", "node-ca.pem", "node-ca.key"),
    *("join-signing.key", "join-encryption.key", _SECRETS),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyFiles:
    """A backup file without a database."""

    parts: Mapping[str, bytes]
    facts: Mapping[str, Any] = field(default_factory=dict)
    """Its manifest. `changed_ms` has the time of each key file, and of their folder."""

    @classmethod
    def read(cls, path: Path) -> KeyFiles:
        """Read and check a file."""
        with backup_file.open_backup(path) as saved:
            facts = {name: value for name, value in saved.manifest.items() if name != "parts"}
            return cls(parts={name: saved.read(name) for name in saved.names()}, facts=facts)

    @property
    def lost(self) -> list[str]:
        """The key files that had vanished from the server."""
        return list(self.facts.get("lost", ()))

    def packed(self, *, now_ms: int) -> bytes:
        """Return the file."""
        file = io.BytesIO()
        writer = backup_file.BackupWriter(file, now_s=now_ms // 1000)
        for name, data in self.parts.items():
            writer.add(name, data)
        writer.finish(self.facts)
        return file.getvalue()

    def completed_by(self, earlier: KeyFiles) -> KeyFiles:
        """Return these with what they have lost."""
        lost = {KEYS + name: earlier.parts[KEYS + name] for name in self.lost if KEYS + name in earlier.parts}
        parts = {**earlier.parts, **{name: data for name, data in self.parts.items() if data}, **lost}
        return KeyFiles(parts=_with_secrets_keys(parts, of=self), facts={**self.facts, "lost": earlier.lost})

    def before(self, later: range, earlier: KeyFiles) -> KeyFiles:
        """Return these without the changes at the `later` times."""
        changed = {name for name, at_ms in self.facts.get("changed_ms", {}).items() if at_ms in later}
        removed = earlier.parts.keys() - self.parts.keys() if KEYS in changed else set()
        undone = {name: data for name, data in earlier.parts.items() if name in changed | removed}
        parts = _with_secrets_keys(_with_secrets_keys({**self.parts, **undone}, of=self), of=earlier)
        return replace(self, parts=parts)


def _with_secrets_keys(parts: dict[str, bytes], *, of: KeyFiles) -> dict[str, bytes]:
    """Add further lines to the secrets' keys. Only the first encrypts, and a secret may need any."""
    own = _lines(parts.get(KEYS + _SECRETS, b""))
    further = [line for line in _lines(of.parts.get(KEYS + _SECRETS, b"")) if line not in own]
    return parts | {KEYS + _SECRETS: b"\n".join([*own, *further, b""])} if further else parts


def times_of(folder: Path, names: Iterable[str]) -> dict[str, int]:
    """Return when the key files among these parts, and their folder, were last changed."""
    times = {}
    for name in (KEYS, *(name for name in names if name.startswith(KEYS))):
        with contextlib.suppress(OSError):
            times[name] = (folder / name.removeprefix(KEYS)).stat().st_mtime_ns // 1_000_000
    return times


def note_losses(path: Path, parts: Mapping[str, bytes]) -> list[str]:
    """Return the key files that the server has had and lost. `path` remembers them across restarts.

    A lost one stays lost until it is back: the first new secret would make another `secrets.key` in its place.
    """
    known: dict[str, list[Any]] = {}
    with contextlib.suppress(OSError, ValueError):
        known = json.loads(path.read_bytes())
    found = {}
    for name in _LASTING:
        data, (digest, was_lost) = parts.get(KEYS + name), known.get(name, ("", False))
        if data and (not was_lost or digest in _digests(name, data)):
            found[name] = [_digests(name, data)[0], False]
        elif digest:
            found[name] = [digest, True]
    if found != known:
        with contextlib.suppress(OSError):  # a full disk must not stop the log
            durable_files.replace_file(LocalFiles(), path, json.dumps(found).encode())
    return [name for name, (_, is_lost) in found.items() if is_lost]


def _digests(name: str, data: bytes) -> list[str]:
    keys = _lines(data) if name == _SECRETS else []
    return [hashlib.sha256(key).hexdigest() for key in keys or [data]]


def _lines(data: bytes) -> list[bytes]:
    lines = (line.strip() for line in data.removeprefix(codecs.BOM_UTF8).splitlines())
    return [line for line in lines if line and not line.startswith(b"#")]
