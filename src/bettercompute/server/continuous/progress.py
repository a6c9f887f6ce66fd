"""Report the progress of a long job to the operator."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

__all__: list[str] = []

EVERY_S: Final = 5


class Progress:
    """Reports a message at most every few seconds, so that a short job prints nothing."""

    def __init__(self, note: Callable[[str], None]) -> None:
        self._note = note
        self._due_s = time.monotonic() + EVERY_S

    def say(self, sentence: str) -> None:
        """Report the message if one is due."""
        if time.monotonic() >= self._due_s:
            self._due_s = time.monotonic() + EVERY_S
            self._note(sentence)
