"""Remove secrets from messages, whatever a library or a user put into them."""

from __future__ import annotations

import re

_TOKEN = re.compile(r"\b(bc[a-z]\d_)[\w-]{4,}", re.ASCII)
_BEARER = re.compile(r"\b(bearer|authorization: basic)(\s+)(?!tokens?\b)[^\s'\",;]{8,}", re.IGNORECASE)
# Up to the last @, because a password may contain an unescaped @ or a slash.
_URL_CREDENTIALS = re.compile(r"(://)[^\s'\"]*@")
# Parameters of a URL or of a PostgreSQL connection string.
_SECRET_PARAMETER = re.compile(
    r"\b((?:[\w-]*[_-])?(?:password|passwd|secret|token|signature|credential|api[_-]?key)=)(?:'[^']*'|[^&\s'\"]+)",
    re.IGNORECASE,
)


def redacted(text: str) -> str:
    """Return `text` with `...` instead of each recognisable token, password and signature."""
    text = _TOKEN.sub(r"\1...", text)
    text = _BEARER.sub(r"\1\2...", text)
    text = _URL_CREDENTIALS.sub(r"\1...@", text)
    return _SECRET_PARAMETER.sub(r"\1...", text)
