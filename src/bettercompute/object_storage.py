"""The buckets and web servers that hold backups: their addresses, file names and headers. See docs/vms/stores.md.

A store is one such bucket or web server. With a signed store (S3 or signed HTTP), hosts get only signed URLs for single
files. With a plain HTTP store, all hosts share one password.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

__all__: list[str] = []

NAME_BYTES: Final = 16
CONFIGURED: Final = "configured"
"""The name of the store that `[instances] store_url` names."""
MANIFESTS: Final = "manifests/"

_FILE: Final = re.compile(rf"[0-9a-f]{{{2 * NAME_BYTES}}}\.img")
# A complete value of `Authorization`, such as `Bearer TOKEN`.
_HEADER: Final = re.compile(rb"[A-Za-z][A-Za-z0-9-]* [\x20-\x7e]+")
# `USER:PASSWORD`.
_LOGIN: Final = re.compile(rb"[^\x00-\x20:]+:[^\x00-\x1f]*")


class StoreKind(StrEnum):
    """How backup storage authenticates hosts."""

    S3 = "s3"
    SIGNED_HTTP = "signed-http"
    """nginx with `secure_link`."""
    HTTP = "http"
    """All hosts share one password, so only unguessable file names keep a host from reading another's backups."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Store:
    """A store that an operator has added, or the one in `[instances]` of the control plane's configuration."""

    url: str
    authorization: str = ""
    """A reference to its secret: S3's keys, the key that signs URLs, or the header `Authorization`. Empty: none."""
    name: str = CONFIGURED
    kind: StoreKind = StoreKind.HTTP
    region: str = ""
    recovery_key: str = ""
    """An age public key, whose private key can decrypt the backups without the database.

    Empty: backups are not encrypted, because their only keys would be in the database, and would be lost with it.
    """
    conditional: bool = False
    """It refuses a PUT for a file that exists."""

    @property
    def is_signed(self) -> bool:
        """Whether a host gets only signed URLs, and the control plane can list the store."""
        return self.kind is not StoreKind.HTTP

    def part_name(self, backup_id: str, number: int, part: int) -> str:
        """Return the file name of one part of the backup's disk `number`.

        A plain HTTP server may accept only names in the format of `file_name`, so there all three values are packed
        into one hexadecimal name.
        """
        if self.is_signed:
            return f"disks/{backup_id}-{number}-{part:08}.age"
        return f"{backup_id}{number:02x}{part:06x}.img"

    def manifest_name(self, backup_id: str) -> str:
        """Return the name of a backup's manifest."""
        # On a plain HTTP server, the manifest is named like the first part of a disk with the number 0xFF.
        return f"{MANIFESTS}{backup_id}.json" if self.is_signed else self.part_name(backup_id, 0xFF, 0)

    def url_of(self, file: str) -> str:
        """Return the address of a file."""
        return f"{self.url.rstrip('/')}/{file}"

    def holds(self, url: str) -> bool:
        """Return whether an address is that of a file in this store."""
        file = file_of(url)
        return bool(file) and url == self.url_of(file)


def file_name(random: bytes) -> str:
    """Return a name that nobody can guess, from `NAME_BYTES` random bytes."""
    return f"{random.hex()}.img"


def file_of(url: str) -> str:
    """Return the name at the end of an address. Empty: it is not in the format of `file_name`."""
    file = url.rpartition("/")[2]
    return file if _FILE.fullmatch(file) else ""


def header_of(secret: bytes) -> bytes | None:
    """Return the value of `Authorization` for a secret, which is that value or `USER:PASSWORD`. None: it is neither."""
    text = secret.removeprefix(b"\xef\xbb\xbf").strip(b"\r\n")  # an editor may have added a UTF-8 BOM
    if _LOGIN.fullmatch(text):
        return b"Basic " + base64.b64encode(text)
    return text.strip() if _HEADER.fullmatch(text.strip()) else None


def length_of(status: int, headers: Mapping[str, str]) -> int | None:
    """Return a file's length from the answer to a GET with `Range`, which a server may ignore. None: it has none."""
    total_length = headers.get("content-range", "").rpartition("/")[2]
    # A server that ignores the range answers 200 with the whole file. `rclone serve s3` answers 200 with the range.
    length_by_status = {200: total_length or headers.get("content-length", ""), 206: total_length, 416: total_length}
    text = length_by_status.get(status, "")
    return int(text) if re.fullmatch(r"[0-9]{1,19}", text) else None


def md5_of(content: bytes | memoryview) -> bytes:
    """Return the checksum of an upload. MD5 is the only one that every S3 service checks."""
    return hashlib.md5(content, usedforsecurity=False).digest()


def checksum_header(md5: bytes) -> dict[str, str]:
    """Return the header with which a store refuses an upload that was changed on its way. Object Lock requires it."""
    return {"content-md5": base64.b64encode(md5).decode()}


def no_store(status: int) -> str:
    """Return the error message for a server that does not answer 404 for a nonexistent file."""
    return (
        f"the server at `store_url` is no backup storage, because it answers {status} for a file that cannot exist: "
        "correct `store_url` under [instances], or let the server answer 404"
    )
