"""Replace secrets in a program's output by `***`, even if a secret spans two chunks.

It catches accidents such as `env` and `set -x`. A program can still print a secret in another encoding. Each line
of a secret is matched separately, because terminals and logs change line ends.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

MASK: Final = b"***"
# Masking shorter lines would also hit ordinary words.
LINE_BYTES_MIN: Final = 8


class SecretMask:
    """Masks one stream. Output that may be the beginning of a secret waits for the next piece."""

    def __init__(self, secrets: Iterable[bytes]) -> None:
        lines = {line for secret in secrets for line in secret.splitlines() if len(line) >= LINE_BYTES_MIN}
        self._lines = sorted(lines, key=len, reverse=True)
        self._held_back = b""

    def feed(self, piece: bytes) -> bytes:
        """Return the masked output that can be released now."""
        if not self._lines:
            return piece
        text = self._held_back + piece
        safe_end = min(_partial_match_start(line, text) for line in self._lines)
        # Never split a complete secret. Bound the search, because one like 00000000 overlaps itself endlessly in a run
        # of zeros.
        earliest = safe_end - sum(map(len, self._lines))
        while safe_end > earliest and (cut := self._split_secret_start(text, safe_end)) is not None:
            safe_end = cut
        self._held_back = text[safe_end:]
        return self._masked(text[:safe_end])

    def finish(self) -> bytes:
        """Return the output that was held back, at the end of the stream."""
        rest, self._held_back = self._held_back, b""
        return self._masked(rest)

    def _split_secret_start(self, text: bytes, end: int) -> int | None:
        """Return the start of a secret that extends past `end`."""
        if end == len(text):
            return None
        for line in self._lines:
            found = text.find(line, max(0, end - len(line) + 1), end + len(line) - 1)
            if found >= 0:
                return found
        return None

    def _masked(self, text: bytes) -> bytes:
        for line in self._lines:
            text = text.replace(line, MASK)
        return text


def _partial_match_start(line: bytes, text: bytes) -> int:
    """Return where an unfinished `line` begins at the end of the text; the text's length if there is none."""
    head = line[:LINE_BYTES_MIN]
    start = text.find(head, max(0, len(text) - len(line) + 1))
    while start >= 0:
        if line.startswith(text[start:]):
            return start
        start = text.find(head, start + 1)
    shorter = (size for size in range(LINE_BYTES_MIN - 1, 0, -1) if text.endswith(head[:size]))
    return len(text) - next(shorter, 0)
