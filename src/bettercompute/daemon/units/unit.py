"""The `Unit` interface, and the parts of the daemon that it runs with."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from bettercompute.daemon.handlers import ProgramRunner
from bettercompute.daemon.journal.journal import Journal
from bettercompute.protocol import messages
from bettercompute.world import World


@dataclass(frozen=True, slots=True, kw_only=True)
class UnitParts:
    """The parts of the daemon that units need."""

    world: World
    node_id: str
    root: Path
    journal: Journal
    run_program: ProgramRunner
    secret: Callable[[str, str], Awaitable[bytes]]
    """Takes a secret reference and the unit's name, and returns the secret. Raises `HandlerFailed`."""
    load: Callable[[], messages.NodeLoad]
    pressure: Callable[[], messages.HostPressure]
    conditions: Callable[[], list[messages.Condition]]


class Unit(Protocol):
    """Applies one field of the spec's `host` section, such as `k8s_join`."""

    async def apply(self, host: messages.HostSection) -> None:
        """Make one attempt. Raises `SectionFailed` or `HandlerFailed`."""
        ...

    def pause_s(self, host: messages.HostSection, *, failures: int) -> float:
        """Return the time until the next attempt, after this many failures in a row."""
        ...
