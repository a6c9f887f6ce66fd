"""Remove secrets from messages, whatever a library or a user put into them."""

from __future__ import annotations

import re

# One of our own tokens. Its prefix (`bc`, a letter, a digit and `_`) is kept.
_TOKEN = re.compile(r"\b(bc[a-z]\d_)[\w-]{4,}", re.ASCII)
# The credentials of an HTTP Authorization header, but not the words "bearer token" in a sentence.
_BEARER = re.compile(r"\b(bearer|authorization: basic)(\s+)(?!tokens?\b)[^\s'\",;]{8,}", re.IGNORECASE)
# A password may contain quotes, so only the double quote that ends a JSON string ends a URL.
_URL_AFTER_SCHEME = re.compile(r"""(?<=://)(?:[^\s"]|"(?![,:}\]]))++""")
# Parameters of a URL or of a PostgreSQL connection string, and environment variables. The name may have any prefix, as
# in X-Amz-Signature and PGPASSWORD. An unclosed quote is searched to the end only once, so the time is linear.
_SECRET_PARAMETER = re.compile(
    r"""
    (?: password | passwd | secret | token | signature | credential | (?:api|access|secret)[_-]?key ) =
    (?P<value>
        "{3} .*? "{3} | '{3} .*? '{3}
      | " (?: [^"\\] | \\. )*+ " | ' (?: [^'\\] | \\. )*+ '
      | " [^"]*+ " | ' [^']*+ '                       # as a shell quotes: a backslash escapes nothing
      | (?: [^&\s'"] | ['"] (?! [\s,:;.)}\]] | $ ) )++  # unquoted: up to a quote that closes the surrounding text
    )
    """,
    re.IGNORECASE | re.VERBOSE | re.DOTALL,
)


def redacted(text: str) -> str:
    """Return `text` with `...` instead of each recognisable token, password and signature."""
    text = _TOKEN.sub(r"\1...", text)
    text = _BEARER.sub(r"\1\2...", text)
    # Find both kinds before either is removed. They can overlap, as in `://host?password=a@b`, and the removal of one
    # would then leave a part of the other.
    spans = [parameter.span("value") for parameter in _SECRET_PARAMETER.finditer(text)]
    for url in _URL_AFTER_SCHEME.finditer(text):
        # Up to the last @, because a password may contain an unescaped @ or a slash.
        at = text.rfind("@", *url.span())
        if at >= 0:
            spans.append((url.start(), at))
    return _without_spans(text, spans)


def _without_spans(text: str, spans: list[tuple[int, int]]) -> str:
    """Return `text` with `...` instead of each (start, end). Overlapping spans become one."""
    kept, position = [], 0
    for start, end in sorted(spans):
        if start > position:
            kept.append(text[position:start])
        position = max(position, end)
    return "...".join([*kept, text[position:]])
