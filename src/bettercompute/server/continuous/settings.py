"""The settings and the status of the continuous backup, as files in the state folder.

The continuous backup keeps uploading the embedded database to a target (a folder or a bucket), in files called chunks.
The files of this module are not part of any backup. So a restored server, which may be only a restore drill, writes to
no target until an operator enables the backup again.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final, TypeVar

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from bettercompute.errors import Refused
from bettercompute.pki import durable_files
from bettercompute.pki.durable_files import LocalFiles
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server.config import ServerConfig
from bettercompute.services.doctor.finding import ArchiveStatus

__all__: list[str] = []

_SETTINGS: Final = "settings.json"
_STATUS: Final = "status.json"
_SERVER: Final = "server"
_SIGNING_KEY: Final = "signing.key"
_FAULT: Final = "fault"
# Keeps `keep_days` and `interval_s` while the backup is off.
_LAST_RETENTION_AND_INTERVAL: Final = "times"
_DEFAULT_KEEP_DAYS: Final = 7
_DEFAULT_INTERVAL_S: Final = 10

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The options of `db continuous enable`."""

    target: str
    enabled_ms: int
    """When these settings were enabled, in Unix time."""
    keep_days: int
    interval_s: int
    region: str = ""
    login: str = field(default="", repr=False)
    """The S3 keys of a bucket, as ACCESS_KEY:SECRET_KEY."""
    recovery_key: str = ""
    """An age recipient. Empty: the chunks are not encrypted."""
    config_path: str = ""
    """The server's configuration file, to be backed up too. Empty: none was given."""
    mount_point: str = ""
    """Where the target's file system was mounted at `enable`. Empty: a bucket, the root file system, or unknown."""


def folder_of(config: ServerConfig) -> Path:
    """Return the folder of these files."""
    return config.state_path.absolute() / "continuous-backup"


def read(config: ServerConfig) -> Settings | None:
    """Return the settings. None: the backup is off."""
    return _read(folder_of(config) / _SETTINGS, Settings)


def last_retention_and_interval(config: ServerConfig) -> tuple[int, int]:
    """Return the last `keep_days` and `interval_s`, or the defaults.

    If `enable` fell back to the default for an omitted option, it could shorten the retention and delete backups.
    """
    with contextlib.suppress(Refused):
        if before := read(config):
            return before.keep_days, before.interval_s
    with contextlib.suppress(ValueError):  # the file is missing or damaged
        content = LocalFiles().read(folder_of(config) / _LAST_RETENTION_AND_INTERVAL) or b""
        keep_days, interval_s = map(int, content.split())
        return keep_days, interval_s
    return _DEFAULT_KEEP_DAYS, _DEFAULT_INTERVAL_S


def is_on(config: ServerConfig) -> bool:
    """Return whether there are settings, even damaged ones."""
    return os.access(folder_of(config) / _SETTINGS, os.F_OK)


def write(config: ServerConfig, settings: Settings) -> None:
    """Turn the backup on, or change it. A running server applies the change within a second."""
    signing_key(config)  # create the key before the server sees the settings, or it might create another
    LocalFiles().remove(folder_of(config) / _STATUS)
    _write(folder_of(config) / _SETTINGS, json.dumps(asdict(settings)))


def remove(config: ServerConfig) -> None:
    """Turn the backup off."""
    if is_on(config):
        keep_days, interval_s = last_retention_and_interval(config)
        _write(folder_of(config) / _LAST_RETENTION_AND_INTERVAL, f"{keep_days} {interval_s}")
    for name in (_SETTINGS, _STATUS):
        LocalFiles().remove(folder_of(config) / name)


def extend_keep_days(config: ServerConfig, days: int) -> None:
    """Raise the `keep_days` that `last_retention_and_interval` returns while the backup is off."""
    keep_days, interval_s = last_retention_and_interval(config)
    _write(folder_of(config) / _LAST_RETENTION_AND_INTERVAL, f"{max(keep_days, days)} {interval_s}")


def server_name(config: ServerConfig) -> str:
    """Return the name of this server's folder in the target. The server writes and deletes only there."""
    return _read_or_create_random(folder_of(config) / _SERVER, size_bytes=4)


def signing_key(config: ServerConfig) -> Ed25519PrivateKey:
    """Return the key with which this server signs its chunks."""
    secret = _read_or_create_random(folder_of(config) / _SIGNING_KEY, size_bytes=32)
    return Ed25519PrivateKey.from_private_bytes(bytes.fromhex(secret))


def signer(config: ServerConfig) -> str:
    """Return the public half of the signing key, as `--signer` takes it."""
    return signing_key(config).public_key().public_bytes_raw().hex()


def _read_or_create_random(path: Path, *, size_bytes: int) -> str:
    """Return the random hex string in a file, and create the file at the first call."""
    if not path.exists():
        _write(path, secrets.token_hex(size_bytes))
    return path.read_text(encoding="ascii").strip()


def read_status(config: ServerConfig) -> ArchiveStatus | None:
    """Return the status. None: the backup is off, and not because of a restore."""
    settings = read(config)
    status = _read(folder_of(config) / _STATUS, ArchiveStatus)
    if settings is None:
        return status if status is not None and status.is_off_since_restore else None
    # A status with another `enabled_ms` describes earlier settings.
    if status is None or status.enabled_ms != settings.enabled_ms:
        return ArchiveStatus(enabled_ms=settings.enabled_ms)
    return status


def write_status(config: ServerConfig, status: ArchiveStatus) -> None:
    """Leave the status for `doctor`."""
    _write(folder_of(config) / _STATUS, json.dumps(asdict(status)))


def record_off_after_restore(config: ServerConfig) -> bool:
    """Make `doctor` warn that the continuous backup is off after a restore. Return whether the warning applies."""
    # With `database.dsn` the database is external, and the continuous backup does not apply.
    if is_off := not (config.database.dsn or is_on(config)):
        write_status(config, ArchiveStatus(is_off_since_restore=True))
    return is_off


def record_fault(config: ServerConfig, sentence: str) -> None:
    """Tell the running server of a fault that a command has found."""
    _write(folder_of(config) / _FAULT, sentence)


def pop_fault(config: ServerConfig) -> str:
    """Remove and return the fault that `record_fault` has stored, or return an empty string."""
    path = folder_of(config) / _FAULT
    if (content := LocalFiles().read(path)) is None:
        return ""
    LocalFiles().remove(path)
    return content.decode(errors="replace")


def _read(path: Path, kind: type[T]) -> T | None:
    if (content := LocalFiles().read(path)) is None:
        return None
    try:
        return kind(**json.loads(content))
    except ValueError, TypeError:
        raise refuse(Reason.INVALID_CONFIG, f"{path} is damaged: run `db continuous enable` again") from None


def _write(path: Path, text: str) -> None:
    durable_files.make_folders(LocalFiles(), path.parent)
    durable_files.replace_file(LocalFiles(), path, text.encode())
