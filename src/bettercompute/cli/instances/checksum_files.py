"""Find a file's hash in a checksum file, such as SHA256SUMS.

A line is `HASH  NAME` or `HASH *NAME` (GNU), `SHA256 (NAME) = HASH` (BSD and OpenSSL), or a bare hash. Other lines are
skipped, because publishers add comments, sizes and weaker hashes. A PGP signature is not checked.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text import files
from bettercompute.text.quoting import shown

__all__: list[str] = []

_ALGORITHMS_BY_HEX_LENGTH: Final = {64: "sha256", 128: "sha512"}
_HASH: Final = r"(?P<hash>[0-9a-f]{128}|[0-9a-f]{64})"
# The BSD form. Its algorithm name is checked, because SHA-3 and BLAKE2 hashes have the same lengths.
# In both forms, a line begins with a backslash if its file name contains escapes.
_TAGGED: Final = re.compile(rf"\\?SHA2?-?(?:256|512) ?\((?P<name>.*)\) ?= ?{_HASH}", re.IGNORECASE)
# The GNU form, or a bare hash. The hash may have a prefix such as `sha256:`.
_PLAIN: Final = re.compile(rf"\\?(?:sha(?:256|512):)?{_HASH}(?: \*?(?P<name>.*))?", re.IGNORECASE)
# An MD5 or SHA-1 hash.
_WEAK: Final = re.compile(r"\b(?:[0-9a-f]{32}|[0-9a-f]{40})\b", re.IGNORECASE)
_SIGNED: Final = "-----BEGIN PGP SIGNED MESSAGE-----"
_SIGNATURE: Final = "-----BEGIN PGP SIGNATURE-----"


@dataclass(frozen=True, slots=True)
class Checksum:
    """A SHA-256 or a SHA-512. Its length says which."""

    hex: str
    """In lower case."""

    @property
    def algorithm(self) -> str:
        """The name that `hashlib` knows."""
        return _ALGORITHMS_BY_HEX_LENGTH[len(self.hex)]


def find_checksum(data: bytes, file_name: str, *, relative_path: str = "") -> Checksum:
    """Return the strongest hash that a checksum file has for a file. Raises `Refused`.

    `relative_path` leads from the checksum file's folder to the file, and decides between files of the same name.
    """
    try:
        text = files.decode(data)
    except ValueError:
        raise _refuse("is not a text file: give a file such as SHA256SUMS, not the image or a signature") from None
    listed = set(_entries(text))
    if not listed:
        raise _refuse(_why_empty(text))
    names = {name for name, _ in listed}
    wanted = {relative_path} if relative_path and relative_path in names else _matching_names(names, file_name)
    if not wanted:
        raise _refuse(
            f"has no line for {shown(file_name)} among its {len(names):,} files: take it from the image's own folder, "
            "and keep the image's published name"
        )
    hashes = sorted({digits for name, digits in listed if name in wanted}, key=len)
    # Two hashes of the same length have the same algorithm, so they contradict each other.
    if len({len(digits) for digits in hashes}) < len(hashes):
        raise _refuse(f"has different hashes for {shown(file_name)}: give the right one with --sha256 or --sha512")
    return Checksum(hashes[-1])  # the longest is the strongest


def _matching_names(names: set[str], file_name: str) -> set[str]:
    """Return the listed names that stand for the file: its exact name, or else that name in any folder."""
    # If only one image is listed, accept it whatever its name: a URL with `latest` may be listed as a dated build.
    if len(names) == 1:
        return names
    if file_name in names:
        return {file_name}
    return {name for name in names if name.rpartition("/")[2] == file_name}


def _entries(text: str) -> Iterator[tuple[str, str]]:
    """Yield names and hashes. A bare hash has the empty name."""
    if _SIGNED in text:  # text outside the signed part may not be the publisher's (RFC 9580, section 7)
        text = text.partition(_SIGNED)[2]
    for line in text.partition(_SIGNATURE)[0].split("\n"):
        # PGP's cleartext format may escape a line with a leading `- `.
        words = " ".join(line.split()).removeprefix("- ")
        if found := _TAGGED.fullmatch(words) or _PLAIN.fullmatch(words):
            yield (found["name"] or "").removeprefix("./"), found["hash"].lower()


def _why_empty(text: str) -> str:
    if text.lstrip().startswith("<"):
        return "is a web page: use the link to the file itself"
    if _WEAK.search(text):
        return "has only MD5 or SHA-1 hashes, which can be forged: use one with SHA-256 or SHA-512"
    return "has no line with a SHA-256 or SHA-512: give a file such as SHA256SUMS, as `sha256sum` writes it"


def _refuse(predicate: str) -> Refused:
    return refuse(Reason.BAD_REQUEST, f"the checksum file {predicate}")
