"""The parts of a node that few hosts use. Each is imported only once it is configured, so an idle bcd stays small."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from bettercompute.daemon.config import DaemonConfig
from bettercompute.protocol import messages

__all__ = ["Offer", "OptionalPart", "OptionalParts", "PartKind"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """What a part adds to Hello, the first message of a session."""

    capabilities: Sequence[str] = ()
    drivers: Sequence[messages.DriverManifest] = ()


class OptionalPart(Protocol):
    """A part that runs from the moment it is configured until the node closes."""

    async def start(self, config: DaemonConfig) -> None:
        """Apply this configuration.

        This is called again after each reload, even if the part is no longer configured.
        """
        ...

    async def close(self) -> None:
        """End the part's tasks."""
        ...

    def advertised(self) -> Offer:
        """Return what the next Hello says about the part."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class PartKind:
    """When a part is needed, and how it is imported and made."""

    configured: Callable[[DaemonConfig], bool]
    make: Callable[[], OptionalPart]
    early: bool = False
    """It needs no session, and starts before the first inventory so that its offer is ready for the first Hello."""


class OptionalParts:
    """The optional parts of one node."""

    def __init__(self, *kinds: PartKind) -> None:
        self._kinds = kinds
        self._running: dict[PartKind, OptionalPart] = {}

    async def start(self, config: DaemonConfig, *, early_only: bool = False) -> None:
        """Make the parts that are configured, and pass the configuration to all that run."""
        for kind in self._kinds:
            if early_only and not kind.early:
                continue
            if kind not in self._running and kind.configured(config):
                self._running[kind] = kind.make()
            if kind in self._running:
                await self._running[kind].start(config)

    async def close(self) -> None:
        """Close the parts, the last kind first: it may use an earlier one."""
        for kind in reversed(self._kinds):
            if kind in self._running:
                await self._running[kind].close()

    def advertised(self) -> Offer:
        """Return the offers of all parts together."""
        offers = [self._running[kind].advertised() for kind in self._kinds if kind in self._running]
        return Offer(
            capabilities=[name for offer in offers for name in offer.capabilities],
            drivers=[manifest for offer in offers for manifest in offer.drivers],
        )
