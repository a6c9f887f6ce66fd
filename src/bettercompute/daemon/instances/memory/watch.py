"""Measure a host's memory, judge the measurements, and trigger a report when they have changed enough.

A verdict is the result of one check of the host. A report is the host's signed status for the control plane. A host is
watched while it is polled regularly. `keep_bytes` is the RAM that is not for sale.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from typing import Final, Protocol, runtime_checkable

from bettercompute.daemon.instances.examination import Verdict
from bettercompute.daemon.instances.memory import rules
from bettercompute.daemon.instances.memory.facts import MemoryFacts
from bettercompute.daemon.tasks import wait_for_event
from bettercompute.protocol import messages
from bettercompute.vms import lacks

__all__: list[str] = []

# Guests fill gigabytes in seconds.
_POLL_S: Final = 5.0
# A report is due when the unused RAM has changed by more than one hundredth of all RAM.
_DRIFT_PARTS: Final = 100


@runtime_checkable
class Measurable(Protocol):
    """A host that can measure its memory."""

    async def measure_memory(
        self, overcommit: messages.MemoryOvercommit | None, running: Collection[str]
    ) -> MemoryFacts:
        """Measure the host and these guests. With `overcommit`, also protect the guests from the OOM killer."""
        ...


class MemoryWatch:
    """Polls the memory of a host that has an overcommit ratio, or whose running guests exceed its RAM.

    The second case matters because a database restore can lose the ratio.

    Any other host is measured only on request, and triggers a report only if its swap size changes.
    """

    def __init__(
        self,
        *,
        section: Callable[[], messages.InstancesSection],
        running: Callable[[], Mapping[str, int]],
        judged: Callable[[list[Verdict]], None],
        changed: Callable[[], None],
    ) -> None:
        """Take the callbacks through which the watch reads the host's state and announces its results.

        `section` returns the instances' part of the node's spec. `running` returns, by allocation, the maximum memory
        of each guest that has a process. `judged` receives the verdicts. `changed` is called when a report is due.
        """
        self._section = section
        self._running = running
        self._on_verdicts = judged
        self._on_report_due = changed
        self._host: Measurable | None = None
        self._ram_bytes = 0
        self._facts: MemoryFacts | None = None
        self._last_reported_facts: MemoryFacts | None = None
        self._ratio_and_keep_bytes: tuple[float, int] | None = None
        self._is_watched = False
        self._is_low = False
        self._measurement_due = asyncio.Event()
        self._measuring = asyncio.Lock()

    def backed_bytes(self) -> int | None:
        """Return the memory that the running guests may have together. None: the host does not overcommit."""
        if self._facts is None or (overcommit := self._overcommit) is None:
            return None
        return rules.guest_memory_limit_bytes(self._facts, overcommit, ram_bytes=self._ram_bytes)

    async def follow(self, hosting: object, room: messages.HostRoom) -> None:
        """Set the host to measure and its RAM, and measure it now unless `run` is polling it.

        This applies no OOM protection. Only `run` does, so that a slow systemd delays neither reports nor guests.
        """
        self._host = hosting if isinstance(hosting, Measurable) else None
        self._ram_bytes = room.memory_bytes - sum(pages.size_bytes * pages.count for pages in room.huge_pages)
        if self._facts is None or not self._is_watched:
            await self._measure(overcommit=None)

    def spec_changed(self) -> None:
        """Judge a changed ratio at once, so that no report carries the verdict for the old ratio."""
        overcommit = self._overcommit
        settings = None if overcommit is None else (overcommit.ratio, overcommit.keep_bytes)
        if self._ratio_and_keep_bytes != settings:
            self._ratio_and_keep_bytes = settings
            self._judge()
            self._measurement_due.set()

    def add_to(self, body: messages.AttestedReportBody) -> None:
        """Fill in the figures of the host and of its guests."""
        if (facts := self._facts) is None:
            return
        self._last_reported_facts = facts
        self._judge()  # after a restart, the running guests were not known at the measurement
        body.room.memory.CopyFrom(
            messages.HostMemory(
                available_bytes=facts.available_bytes,
                swap_bytes=facts.swap_bytes,
                swap_used_bytes=facts.swap_used_bytes,
                pressure_percent=facts.pressure_percent,
            )
        )
        if not facts.guest_bytes:
            return
        for status in body.instances:
            if status.allocation_id in facts.guest_bytes:
                status.memory_used_bytes = facts.guest_bytes[status.allocation_id]

    async def run(self) -> None:
        """Measure a watched host until cancelled."""
        while True:
            await wait_for_event(self._measurement_due, timeout_s=_POLL_S if self._is_watched else None)
            await self._measure(self._overcommit)

    @property
    def _overcommit(self) -> messages.MemoryOvercommit | None:
        overcommit = self._section().memory_overcommit
        return overcommit if overcommit.ratio > 1 else None

    async def _measure(self, overcommit: messages.MemoryOvercommit | None) -> None:
        async with self._measuring:
            running = self._running() if self._is_watched else ()  # only a watched host measures each guest
            self._facts = None if self._host is None else await self._host.measure_memory(overcommit, running)
        self._judge()
        facts, reported = self._facts, self._last_reported_facts
        if facts is not None and reported is not None and self._needs_report(facts, reported):
            self._on_report_due()

    def _judge(self) -> None:
        """Start or stop polling as needed, and announce the verdicts on the last measurement."""
        facts, ram_bytes, overcommit = self._facts, self._ram_bytes, self._overcommit
        keep_bytes = 0 if overcommit is None else overcommit.keep_bytes
        is_oversubscribed = facts is not None and sum(self._running().values()) > ram_bytes - keep_bytes
        is_watched = overcommit is not None or is_oversubscribed
        if self._is_watched != is_watched:
            self._is_watched = is_watched
            self._measurement_due.set()
        verdicts = []
        if facts is not None and overcommit is not None:
            verdicts.append(rules.evaluate_overcommit(facts, overcommit, ram_bytes=ram_bytes))
        if facts is not None and is_watched:
            verdicts.append(
                rules.evaluate_ram_usage(
                    facts, ram_bytes=ram_bytes, is_oversubscribed=is_oversubscribed, was_low=self._is_low
                )
            )
        self._is_low = any(verdict.reason == lacks.MEMORY_LOW for verdict in verdicts)
        self._on_verdicts(verdicts)

    def _needs_report(self, facts: MemoryFacts, reported: MemoryFacts) -> bool:
        drift_bytes = abs(rules.unused_bytes(facts) - rules.unused_bytes(reported))
        has_drifted = self._is_watched and drift_bytes > self._ram_bytes // _DRIFT_PARTS
        has_other_guests = facts.guest_bytes.keys() != reported.guest_bytes.keys()
        return has_drifted or has_other_guests or facts.swap_bytes != reported.swap_bytes
