"""The node's conditions (named problems, such as `JournalFull`) and its status report, sent on each change.

Unless the spec sets an interval, no report is sent on a timer, so that an idle fleet does not write to the database of
its control plane. The report also contains the host's pressure (PSI and CPU steal), and a large change in that triggers
one. See docs/install/daemon.md, "Conditions".
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import structlog

from bettercompute.daemon.inventory.pressure import PressureMeter
from bettercompute.daemon.journal.records import JOURNAL_DISK_FULL, JOURNAL_FULL, JournalHealth
from bettercompute.daemon.status.server import ConditionStatus
from bettercompute.protocol import messages
from bettercompute.protocol.limits import MAX_CONDITIONS, MAX_SENTENCE_CHARS
from bettercompute.session.node.clock import STORE_EVERY_MS
from bettercompute.session.node.inputs import JournalRoom, StatusChanged

log = structlog.get_logger("bcd")

# The change of the pressure, in percentage points, that causes a report.
PRESSURE_JUMP_PERCENT = 20.0
PRESSURE_INTERVAL_S = 60.0
# The node stores its time every `STORE_EVERY_MS`, so a restart can set its time back by that much. The control plane
# would then ignore the first report as outdated, so it is repeated after this delay.
REPEAT_AFTER_S = 2 * STORE_EVERY_MS / 1000


@dataclass(slots=True)
class _ActiveCondition:
    reason: str
    message: str
    since_ms: int


class Conditions:
    """The current conditions. Raising and clearing them is logged, and `changed` is called after each change."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self.changed: Callable[[], None] = lambda: None
        self._now_ms = now_ms
        self._active: dict[str, _ActiveCondition] = {}

    def set(self, name: str, *, holds: bool, reason: str = "", message: str = "") -> None:
        """Raise or clear a condition. Changing its reason or message does not change its start time."""
        condition = self._active.get(name)
        if not holds:
            if condition is None:
                return
            del self._active[name]
            log.info("condition ended", condition=name)
        elif condition is None:
            if len(self._active) >= MAX_CONDITIONS:
                return  # a report holds no more; bcd defines fewer conditions than that
            self._active[name] = _ActiveCondition(reason, message[:MAX_SENTENCE_CHARS], self._now_ms())
            log.warning("condition began", condition=name, why=message or reason)
        elif (condition.reason, condition.message) != (reason, message[:MAX_SENTENCE_CHARS]):
            condition.reason, condition.message = reason, message[:MAX_SENTENCE_CHARS]
        else:
            return
        self.changed()

    def reported(self) -> list[messages.Condition]:
        """Return the active conditions, as a status report carries them."""
        return [
            messages.Condition(
                type=name,
                status=messages.CONDITION_STATUS_TRUE,
                reason=condition.reason,
                message=condition.message,
                since_ms=condition.since_ms,
            )
            for name, condition in sorted(self._active.items())
        ]

    def shown(self) -> tuple[ConditionStatus, ...]:
        """Return the active conditions, as `bcd status` shows them."""
        return tuple(
            ConditionStatus(type=name, reason=condition.reason, message=condition.message)
            for name, condition in sorted(self._active.items())
        )


class StatusReporter:
    """Makes one status report for all changes in one turn of the event loop."""

    def __init__(
        self,
        conditions: Conditions,
        *,
        meter: PressureMeter,
        sections: Callable[[], Iterable[messages.SectionState]],
        now_ms: Callable[[], int],
        report: Callable[[StatusChanged | JournalRoom], None],
        add: Callable[[messages.StatusReport], None] = lambda _: None,
    ) -> None:
        """`add` fills in what optional parts of the node report."""
        self._add_optional_parts = add
        self._conditions = conditions
        self._meter = meter
        self._pressure = meter.read()
        self._sections = sections
        self._now_ms = now_ms
        self._submit = report
        self._due = False
        conditions.changed = self.report_soon

    def report_soon(self) -> None:
        """Report at the end of this turn of the loop."""
        if not self._due:
            self._due = True
            asyncio.get_running_loop().call_soon(self._report)

    def journal_health(self, health: JournalHealth) -> None:
        """Raise or clear the conditions about a full journal, and tell the gateway session whether it is full."""
        for name in (JOURNAL_FULL, JOURNAL_DISK_FULL):
            self._conditions.set(name, holds=name == health.condition, reason="no-room", message=health.message)
        self._submit(JournalRoom(full=not health.accepting))

    async def run(self) -> None:
        """Make the reports that need a timer, until cancelled: one after the start, and one per jump in pressure."""
        await asyncio.gather(self._repeat_after_start(), self.watch_pressure())

    async def _repeat_after_start(self) -> None:
        """Report once more, in case the first report was ignored as outdated. See `REPEAT_AFTER_S`."""
        await asyncio.sleep(REPEAT_AFTER_S)
        self.report_soon()

    async def watch_pressure(self) -> None:
        """Check the host's pressure each minute, and report a jump."""
        while True:
            await asyncio.sleep(PRESSURE_INTERVAL_S)
            pressure = self._meter.read()
            if pressure_jumped(self._pressure, pressure):
                self._pressure = pressure
                self.report_soon()

    def _report(self) -> None:
        self._due = False
        report = messages.StatusReport(
            sections=self._sections(),
            conditions=self._conditions.reported(),
            pressure=self._pressure,
            at_ms=self._now_ms(),
        )
        self._add_optional_parts(report)
        self._submit(StatusChanged(report))


def pressure_jumped(before: messages.HostPressure, now: messages.HostPressure) -> bool:
    """Return whether the pressure has changed enough since the last report for another one."""
    return any(
        abs(getattr(now, name) - getattr(before, name)) >= PRESSURE_JUMP_PERCENT
        for name in ("cpu_some_avg10", "memory_some_avg10", "io_some_avg10", "cpu_steal")
    )
