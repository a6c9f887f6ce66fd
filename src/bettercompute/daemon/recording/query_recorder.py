"""A recording of one task's queries ("questions") to the hardware, each with its answers in order, as JSON values.

A question is a string that names one query, such as a file read or a program run. A *replay* returns the recorded
answers instead of querying the hardware. *Tape* is another word for a `QueryRecorder`.
"""

from __future__ import annotations

import contextlib
import json
import threading
from collections import Counter
from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any, Final

from bettercompute.text.anonymizer import Anonymizer

__all__: list[str] = []

_BYTES_MAX: Final = 8 << 20


class QueryRecorder:
    """Records answers, or replays them if it is given `answers`. Any thread may use it."""

    def __init__(self, answers: Mapping[str, list[Any]] | None = None) -> None:
        self.is_replay = answers is not None
        self.identifiers: set[str] = set()
        """Values to anonymize that no field name reveals, such as the serial numbers in binary data."""
        self.lacking: set[str] = set()
        """The questions that did not fit into the tape, or that a replay did not find in it."""
        self.secrets = Anonymizer(b"")
        """Knows the command's secrets, and removes them from the questions."""
        self._answers = dict(answers or {})
        self._asked = Counter[str]()
        self._free_bytes = _BYTES_MAX
        self._lock = threading.Lock()

    def note(self, question: str, answer: Any) -> None:
        """Record an answer. A replay repeats a question's last answer, so an unchanged answer is not stored again."""
        question = self.secrets.without_secrets(question)
        with self._lock:
            answers = self._answers.get(question, [])
            times_asked = self._asked[question]
            self._asked[question] += 1
            if answers[-1:] == [answer]:
                return
            # First fill in the skipped repeats of the last answer, so that a replay changes at the same query.
            skipped_repeats = answers[-1:] * (times_asked - len(answers))
            added = [*skipped_repeats, answer]
            if (size_bytes := len(question) + len(json.dumps(added))) > self._free_bytes:
                self.lacking.add(question)
            else:
                self._free_bytes -= size_bytes
                self._answers[question] = answers + added

    def answer(self, question: str, *, absent: Any) -> Any:
        """Return the next answer. For a question that was never recorded, return `absent`."""
        question = self.secrets.without_secrets(question)
        with self._lock:
            if not (answers := self._answers.get(question)):
                self.lacking.add(question)
                return absent
            self._asked[question] += 1
            return answers[min(self._asked[question], len(answers)) - 1]

    def answers(self) -> dict[str, list[Any]]:
        """Return a copy of all answers, because a call that hangs may still add to the original."""
        with self._lock:
            return dict(self._answers)


CURRENT: Final = ContextVar[QueryRecorder | None]("tape", default=None)
"""The tape of the running task. The daemon's other tasks have none, so no customer data is recorded."""


def encode_bytes(data: bytes) -> Any:
    """Return data in its most readable form: text, `{"json": …}`, or `{"bytes": …}` with a character for each byte."""
    with contextlib.suppress(ValueError, RecursionError):
        if data.lstrip().startswith(b"{"):
            value = json.loads(data)
            json.dumps(value, allow_nan=False)  # raises for NaN and infinity, which are not valid JSON
            return {"json": value}
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"bytes": data.decode("latin-1")}


def decode_bytes(stored: Any) -> bytes:
    """Undo `encode_bytes`."""
    if isinstance(stored, str):
        return stored.encode()
    return json.dumps(stored["json"]).encode() if "json" in stored else str(stored["bytes"]).encode("latin-1")
