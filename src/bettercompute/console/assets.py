"""The portal's scripts and style sheets: compressed, and under a URL that changes whenever one of them does.

Browsers can therefore keep them for ever. The version is a hash of the content, so all API servers of a release agree
on it. The content stays in memory, so an upgrade that replaces the files cannot change what a version means.
"""

from __future__ import annotations

import gzip
import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from starlette.responses import Response

__all__: list[str] = []

_TYPES: Final = {".js": "text/javascript", ".mjs": "text/javascript", ".css": "text/css"}
_HEADERS: Final = {
    "cache-control": "max-age=31536000, immutable",
    "vary": "accept-encoding",
    "x-content-type-options": "nosniff",
}
# JSDoc at the start of a line, which is a sixth of the compressed bytes.
_DOC_COMMENT: Final = re.compile(rb"^ */\*\*\s.*?\*/", re.MULTILINE | re.DOTALL)
# Matches `gzip` in `Accept-Encoding`, unless `q=0` refuses it (RFC 9110, 12.4.2).
_ACCEPTS_GZIP: Final = re.compile(r"\bgzip\b(?!\s*;\s*q=0(\.0*)?\s*(,|$))", re.IGNORECASE)


@dataclass(frozen=True, slots=True, kw_only=True)
class Assets:
    """The files of one version, by their paths in the web folder."""

    version: str
    compressed: Mapping[str, bytes]

    def response(self, name: str, *, accept_encoding: str) -> Response:
        """Return a file with headers that let the browser cache it for ever."""
        body, media_type = self.compressed[name], _TYPES[Path(name).suffix]
        if _ACCEPTS_GZIP.search(accept_encoding):
            return Response(body, media_type=media_type, headers=_HEADERS | {"content-encoding": "gzip"})
        return Response(gzip.decompress(body), media_type=media_type, headers=_HEADERS)


def read_assets(folder: Path) -> Assets:
    """Read and compress the scripts and style sheets below a folder."""
    digest = hashlib.sha256()
    compressed = {}
    for path in sorted(file for file in folder.rglob("*") if file.suffix in _TYPES):
        name, content = path.relative_to(folder).as_posix(), path.read_bytes()
        if not name.startswith("terminal/"):  # this folder has third-party code, which keeps its licence notices
            # The line breaks stay, so that a stack trace names the lines of the source.
            content = _DOC_COMMENT.sub(lambda comment: b"\n" * comment[0].count(b"\n"), content)
        digest.update(f"{name} {len(content)}\n".encode() + content)
        compressed[name] = gzip.compress(content, compresslevel=6, mtime=0)
    return Assets(version=digest.hexdigest()[:16], compressed=compressed)
