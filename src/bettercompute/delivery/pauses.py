"""Which commands a pause of dispatch holds back, and the sentence that says so. See docs/operate/kill-switch.md."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

from bettercompute.protocol.kinds import BMC_CONSOLE_KIND, OUTPUT_KIND, SNAPSHOT_KIND
from bettercompute.text.quantities import describe_time_left
from bettercompute.text.quoting import printable

__all__ = ["ALL_KINDS", "PASSING_KINDS", "Pause", "holding", "is_paused"]

ALL_KINDS: Final = ""
PASSING_KINDS: Final = (BMC_CONSOLE_KIND, OUTPUT_KIND, SNAPSHOT_KIND)
"""Only a pause that names one of these holds it back. Operators need the first two to see what went wrong, and a guest
that a move has stopped would stay down without the third."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pause:
    """A pause that is in force. Times are by the database's clock."""

    kind: str
    paused_by: str
    reason: str
    paused_at_ms: int
    ends_at_ms: int | None
    """None: until an operator resumes."""
    now_ms: int

    @property
    def sentence(self) -> str:
        """Return who paused what and why. It names no time, so it stays true while it is stored."""
        what = f"dispatch of {self.kind}" if self.kind else "dispatch"
        return f"{what} is paused by {self.paused_by} ({printable(self.reason)})"

    @property
    def sentence_with_times(self) -> str:
        """Return the sentence with the age of the pause, and its end if it has one."""
        end = "" if self.ends_at_ms is None else f", ends in {describe_time_left(self.ends_at_ms - self.now_ms)}"
        return f"{self.sentence}, began {describe_time_left(self.now_ms - self.paused_at_ms)} ago{end}"

    @property
    def resume_command(self) -> str:
        """Return the command line that lifts it."""
        return "better-compute dispatch resume" + (f" --kind {self.kind}" if self.kind else "")


def is_paused(kind: str, paused_kinds: Collection[str]) -> bool:
    """Return whether pauses of these kinds hold back a command. The statement `delivery.dispatch` has the same rule."""
    return kind in paused_kinds or (ALL_KINDS in paused_kinds and kind not in PASSING_KINDS)


def holding(pauses: Iterable[Pause], kinds: Collection[str]) -> tuple[Pause, ...]:
    """Return the pauses that hold back any of these kinds."""
    return tuple(pause for pause in pauses if any(is_paused(kind, (pause.kind,)) for kind in kinds))
