"""Replace secrets in a program's output by `***`, even if a secret spans two chunks.

It catches accidents such as `env` and `set -x`, in the forms that shells print. A program can still print a secret in
another encoding. Each line of a secret is matched separately, because terminals and logs change line ends.

A *form* is one byte string to mask: a secret or one of its lines, as a shell may print it. Its *head* is its first
`LINE_BYTES_MIN` bytes, by which the forms are indexed.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from bettercompute.text.shell_forms import echoed_forms, quoted_forms

MASK: Final = b"***"
# Masking shorter lines would also hit ordinary words.
LINE_BYTES_MIN: Final = 8
# With more heads than this, looking up each substring of the text is faster than one search per head.
_SEARCHES_MAX: Final = 200


class SecretMask:
    """Masks one stream. Output that may be the beginning of a secret waits for the next chunk."""

    def __init__(self, secrets: Iterable[bytes]) -> None:
        self._by_head: dict[bytes, list[bytes]] = {}
        for form in {form for secret in secrets for form in _forms(secret)}:
            self._by_head.setdefault(form[:LINE_BYTES_MIN], []).append(form)
        self._head_prefixes = {head[:size] for head in self._by_head for size in range(1, LINE_BYTES_MIN)}
        self._held_back = b""

    def feed(self, piece: bytes) -> bytes:
        """Return the masked output that can be released now."""
        if not self._by_head:
            return piece
        text = self._held_back + piece
        forms = self._candidates(text)
        # Hold back the end of the text if it is the beginning of a head, or of a form whose head is complete.
        partial_form_starts = [_partial_match_start(form, text) for form in forms]
        safe_end = min([self._partial_head_start(text), *partial_form_starts])
        safe_end = _end_outside_secrets(forms, text, safe_end)
        self._held_back = text[safe_end:]
        return _masked(forms, text[:safe_end])

    def finish(self) -> bytes:
        """Return the output that was held back, at the end of the stream."""
        rest, self._held_back = self._held_back, b""
        return _masked(self._candidates(rest), rest)

    def _partial_head_start(self, text: bytes) -> int:
        """Return where an unfinished head begins at the end of the text; the text's length if there is none."""
        for size in range(min(LINE_BYTES_MIN - 1, len(text)), 0, -1):
            if text[-size:] in self._head_prefixes:
                return len(text) - size
        return len(text)

    def _candidates(self, text: bytes) -> list[bytes]:
        """Return the forms whose first bytes are in the text, longest first."""
        if len(self._by_head) <= _SEARCHES_MAX:
            heads = {head for head in self._by_head if head in text}
        else:
            heads = self._by_head.keys() & (text[start : start + LINE_BYTES_MIN] for start in range(len(text)))
        return sorted((form for head in heads for form in self._by_head[head]), key=lambda form: (-len(form), form))


def _forms(secret: bytes) -> set[bytes]:
    """Return every byte string to mask for a secret: its lines, as shells may print them."""
    parts = set(secret.splitlines())
    if any(0 < len(line.strip()) < LINE_BYTES_MIN for line in parts):
        # A short line is masked only together with the others.
        parts.add(secret.rstrip(b"\r\n"))
    forms: set[bytes] = set()
    for part in parts:
        if len(part) >= LINE_BYTES_MIN:
            echoed = echoed_forms(part)
            # `echo` may turn an escape such as \n into a line break, so mask the resulting lines too.
            echoed_lines = {line for form in echoed for line in form.splitlines()}
            forms |= echoed | quoted_forms(part) | echoed_lines
    return {form for form in forms if len(form) >= LINE_BYTES_MIN}


def _end_outside_secrets(forms: list[bytes], text: bytes, end: int) -> int:
    """Move `end` back until a cut there splits no complete secret, whose two halves would both go unmasked."""
    # Bound the search, because a secret like 00000000 overlaps itself endlessly in a run of zeros.
    earliest = end - sum(map(len, forms))
    while end > earliest and (secret_start := _split_secret_start(forms, text, end)) is not None:
        end = secret_start
    return end


def _split_secret_start(forms: list[bytes], text: bytes, end: int) -> int | None:
    """Return the start of a secret that a cut at `end` would split, or None."""
    if end == len(text):
        return None
    for form in forms:
        # A match within these bounds has at least one byte on each side of the cut.
        found = text.find(form, max(0, end - len(form) + 1), end + len(form) - 1)
        if found >= 0:
            return found
    return None


def _masked(forms: list[bytes], text: bytes) -> bytes:
    for form in forms:
        text = text.replace(form, MASK)
    return text


def _partial_match_start(form: bytes, text: bytes) -> int:
    """Return where an unfinished `form` begins at the end of the text; the text's length if there is none."""
    head = form[:LINE_BYTES_MIN]
    start = text.find(head, max(0, len(text) - len(form) + 1))
    while start >= 0:
        if form.startswith(text[start:]):
            return start
        start = text.find(head, start + 1)
    return len(text)
