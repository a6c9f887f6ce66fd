"""Runs each unit (a field of the spec's `host` section) in its own task, because one may take minutes."""

from __future__ import annotations

import asyncio
import contextlib
import importlib
from collections.abc import Callable

import structlog

from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.sections import SectionFailed, SectionPending
from bettercompute.daemon.units.unit import Unit, UnitParts
from bettercompute.delivery.spec_values import unit_faults
from bettercompute.protocol import messages

# The largest random change of a pause, as a fraction.
# The nodes of a rollout must not reach a Kubernetes cluster or a metrics receiver all at once.
JITTER = 0.1

log = structlog.get_logger("bcd.host")


class UnitRunner:
    """Runs the `UNIT` of the module `units.<name>`. Calls `on_change` when `problem` has changed."""

    def __init__(self, name: str, parts: UnitParts, *, on_change: Callable[[], None]) -> None:
        self.problem: SectionFailed | None = None
        self._name = name
        self._qualified_name = f"host.{name}"
        self._given: messages.HostSection | None = None
        """The last argument of `set_desired`, even if its values are invalid."""
        self._unit: Unit = importlib.import_module(f"{__package__}.{name}").UNIT(parts)
        self._dice = parts.world.dice
        self._on_change = on_change
        self._desired: messages.HostSection | None = None
        """What `_run` applies. None: the spec lacks this unit, or its values are invalid."""
        self._new_spec = asyncio.Event()
        self._task = asyncio.create_task(self._run(), name=f"host.{name}")

    def set_desired(self, host: messages.HostSection | None) -> None:
        """Set the unit's desired state. None: the new generation lacks this unit. A running attempt continues.

        A unit whose settings are the same keeps its schedule. If it has failed, any change of `host` makes it try
        again: the operator may have removed the cause.
        """
        before = self._given
        self._given = host
        if host == before:
            return
        failed = self.problem is not None and not isinstance(self.problem, SectionPending)
        if not failed and getattr(host, self._name, None) == getattr(before, self._name, None):
            return
        if host is not None and (errors := unit_faults(host, self._name)):
            self._desired = None
            self.problem = SectionFailed(
                "bad-value", "; ".join(fault.sentence() for fault in errors[:3]), unit=self._qualified_name
            )
        else:
            self._desired = host
            self.problem = (
                None if host is None else SectionPending(f"{self._name} is being applied", unit=self._qualified_name)
            )
        self._new_spec.set()

    async def close(self) -> None:
        """End the unit and its program."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        failures = 0
        while True:
            self._new_spec.clear()
            host = self._desired
            pause_s = None  # with nothing to apply, only a new spec ends the pause
            if host is not None:
                problem = await self._attempt(host)
                # If a new spec has arrived during the attempt, this result is outdated.
                if not self._new_spec.is_set() and str(problem) != str(self.problem):
                    self.problem = problem
                    self._on_change()
                failures = 0 if problem is None else failures + 1
                pause_s = self._unit.pause_s(host, failures=failures) * self._dice.uniform(1 - JITTER, 1 + JITTER)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._new_spec.wait()
                failures = 0  # reached only if a new spec has ended the pause

    async def _attempt(self, host: messages.HostSection) -> SectionFailed | None:
        try:
            await self._unit.apply(host)
        except (SectionFailed, HandlerFailed) as failure:
            return SectionFailed(failure.reason, f"{self._name}: {failure.message}", unit=self._qualified_name)
        except Exception as error:
            log.exception("a unit failed", unit=self._name)
            return SectionFailed(
                "section-fault",
                f"{self._name}: {type(error).__name__}; check the log of bcd",
                unit=self._qualified_name,
            )
        return None
