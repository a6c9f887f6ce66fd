"""Tell a user who is waiting for commands that dispatch is paused, by whom and why.

Dispatch is the sending of commands to nodes. An operator can pause it for one kind of command, or for all.
"""

from __future__ import annotations

import time
from typing import Any, Final

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient
from bettercompute.errors import BetterComputeError

__all__ = ["PauseNotice", "describe_pause"]

# The polling interval. Most commands finish before the first poll, and so cause no extra request.
_EVERY_S: Final = 2.0


class PauseNotice:
    """Prints each pause that holds back one kind of command, and its end, once."""

    def __init__(self, client: ApiClient, *, kind: str) -> None:
        self._client = client
        self._kind = kind
        self._checked_at = time.monotonic()
        self._known_pauses: set[tuple[str | None, str]] = set()
        """The kind and the start time of each current pause. The kind is None for a pause of all kinds."""

    def poll(self) -> bool:
        """Call `check` if the polling interval has passed, and return whether the kind is paused."""
        return self.check() if time.monotonic() >= self._checked_at + _EVERY_S else bool(self._known_pauses)

    def check(self) -> bool:
        """Print what has changed, and return whether the kind is paused."""
        self._checked_at = time.monotonic()
        try:
            pauses = self._client.get("/v1/dispatch", kind=self._kind)["pauses"]
        except BetterComputeError:  # an older control plane, or one that restarts: the wait goes on
            return bool(self._known_pauses)
        current = {(pause["kind"], pause["paused_at"]): pause for pause in pauses}
        for key, pause in current.items():
            if key not in self._known_pauses:
                output.note(describe_pause(pause))
        if self._known_pauses and not current:
            output.note("dispatch is resumed")
        self._known_pauses = set(current)
        return bool(current)


def describe_pause(pause: dict[str, Any]) -> str:
    """Return a pause as one line, with the command that lifts it."""
    option = f" --kind {pause['kind']}" if pause["kind"] else ""
    return output.one_line(f"{pause['text']}; `better-compute dispatch resume{option}` lifts it")
