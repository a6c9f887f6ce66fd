"""Tell a user who is waiting for commands that dispatch is paused, by whom and why."""

from __future__ import annotations

import time
from typing import Any, Final

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient
from bettercompute.errors import BetterComputeError

__all__ = ["PauseNotice", "describe_pause"]

# Most runs end sooner, and so need no extra request.
_EVERY_S: Final = 2.0


class PauseNotice:
    """Prints each pause that holds back one kind of command, and its end, once."""

    def __init__(self, client: ApiClient, *, kind: str) -> None:
        self._client = client
        self._kind = kind
        self._asked_at = time.monotonic()
        self._known: set[tuple[str | None, str]] = set()

    def poll(self) -> bool:
        """Like `check`, for a loop: it asks the API only now and then."""
        return self.check() if time.monotonic() >= self._asked_at + _EVERY_S else bool(self._known)

    def check(self) -> bool:
        """Print what has changed, and return whether the kind is paused."""
        self._asked_at = time.monotonic()
        try:
            pauses = self._client.get("/v1/dispatch", kind=self._kind)["pauses"]
        except BetterComputeError:  # an older control plane, or one that restarts: the wait goes on
            return bool(self._known)
        current = {(pause["kind"], pause["paused_at"]): pause for pause in pauses}
        for key, pause in current.items():
            if key not in self._known:
                output.note(describe_pause(pause))
        if self._known and not current:
            output.note("dispatch is resumed")
        self._known = set(current)
        return bool(current)


def describe_pause(pause: dict[str, Any]) -> str:
    """Return a pause as one line, with the command that lifts it."""
    option = f" --kind {pause['kind']}" if pause["kind"] else ""
    return output.one_line(f"{pause['text']}; `better-compute dispatch resume{option}` lifts it")
