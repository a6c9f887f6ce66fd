"""Set the clock of a guest after a pause, through its agent. NTP would take days to make up for an hour.

Each poll records the paused guests, whatever has paused them. The file `was-paused` survives a restart of bcd.
A guest's `name` is its allocation id.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog

from bettercompute.daemon.instances.guest import guest_agent
from bettercompute.daemon.instances.libvirt.domain import NAME_PREFIX
from bettercompute.daemon.instances.libvirt.virsh import NOT_RUNNING, virsh
from bettercompute.daemon.instances.programs import ProgramFailed
from bettercompute.daemon.instances.runtime import RuntimeDown
from bettercompute.daemon.tasks import wait_for_event

__all__: list[str] = []

_log = structlog.get_logger("bcd.instances")

_MARK: Final = "was-paused"
# virsh reads and sets whole seconds. A smaller lag is left to NTP, which is more exact.
_BEHIND_S_MIN: Final = 3
_ANSWER_S: Final = 5
_RETRY_S_MIN, _RETRY_S_MAX = 5, 600
# An agent may be busy for a moment, and libvirt connects to it only after a migration has ended.
_TOLERATED_TRIES: Final = 3
# A stalled agent holds one of libvirt's few threads.
_AT_ONCE_MAX: Final = 4


@dataclass(slots=True)
class _Correction:
    """A pending correction of one guest's clock."""

    tries: int = 0
    """How often the guest's agent has failed so far."""
    retry_at: float = 0.0
    """In seconds of `time.monotonic`."""


class GuestClocks:
    """The guests below a folder whose clocks may be behind."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._pending: dict[str, _Correction] = {}
        self._executing: set[str] = set()
        """The guests that run and are not paused. Only their agents can answer."""
        self._wake = asyncio.Event()

    def see(self, running: Collection[str], *, paused: Collection[str]) -> None:
        """Record the running guests of a poll, and which of them are paused."""
        for name in self._pending.keys() - running:
            self.forget(name)
        for name in paused:
            self._pending[name] = _Correction()
            with contextlib.suppress(OSError):  # the host's disk may be full
                (self._root / name / _MARK).touch()
        executing = set(running).difference(paused)
        if self._executing != executing:
            self._executing = executing
            self._wake.set()

    def is_behind(self, name: str) -> bool:
        """Return whether a guest's agent keeps failing to set its clock."""
        return name in self._pending and self._pending[name].tries >= _TOLERATED_TRIES

    def forget(self, name: str) -> None:
        """Stop tracking a guest's clock. A guest that boots reads the time from its host."""
        self._pending.pop(name, None)
        with contextlib.suppress(OSError):
            (self._root / name / _MARK).unlink()

    async def run(self, changed: Callable[[], None]) -> None:
        """Set the clocks until cancelled. `changed` is called when `is_behind` may have changed."""
        for mark in await asyncio.to_thread(lambda: list(self._root.glob(f"*/{_MARK}"))):
            self._pending.setdefault(mark.parent.name, _Correction())
        while True:
            waiting = sorted((self._pending[name].retry_at, name) for name in self._pending if name in self._executing)
            ready = [name for retry_at, name in waiting if retry_at <= time.monotonic()]
            if ready:
                await asyncio.gather(
                    *(self._try_correction(name, self._pending[name]) for name in ready[:_AT_ONCE_MAX])
                )
                changed()
            elif waiting:
                next_retry_at, _ = waiting[0]
                await wait_for_event(self._wake, timeout_s=next_retry_at - time.monotonic())
            else:
                await wait_for_event(self._wake, timeout_s=None)

    async def _try_correction(self, name: str, correction: _Correction) -> None:
        """Try once to set a clock. Each early return leaves the guest to be tried again at `retry_at`."""
        backoff_s = min(_RETRY_S_MIN << min(correction.tries, 16), _RETRY_S_MAX)
        correction.retry_at = time.monotonic() + backoff_s
        try:
            await _catch_up(NAME_PREFIX + name)
        except RuntimeDown:
            return
        except ProgramFailed as failure:
            if re.search(NOT_RUNNING, failure.problem):  # libvirt also says that of a guest that is paused again
                return
            correction.tries += 1
            # A guest need not have an agent, and may forbid the command. That is no fault, so stop after a few tries.
            is_absent_or_forbidden = re.search(f"{guest_agent.NO_AGENT}|{guest_agent.FORBIDDEN}", failure.problem)
            if not is_absent_or_forbidden:
                _log.warning("the clock of a guest could not be set", allocation_id=name, why=failure.problem)
                return
            if correction.tries < _TOLERATED_TRIES:
                return
        # The clock is right, or we give up. But if the guest was paused again meanwhile, `see` has stored a new
        # `_Correction`, which must stay.
        if self._pending.get(name) is correction:
            self.forget(name)


async def _catch_up(domain: str) -> None:
    """Set a guest's clock if it is behind. Setting it back would upset programs more than a wrong time does."""
    await virsh("guest-agent-timeout", domain, f"--timeout={_ANSWER_S}")
    if not await _clock_lags(domain):
        return
    try:
        await virsh("domtime", domain, "--now")
    except ProgramFailed as failure:
        if re.search(guest_agent.UNSUPPORTED, failure.problem):
            await _run_date(domain)
        if await _clock_lags(domain):  # an agent also fails if it could set only the system's clock, and not the RTC
            raise


async def _run_date(domain: str) -> None:
    """Run `date` in the guest. Older agents need /sbin/hwclock to set the time, which Ubuntu 24.04 and others lack."""
    command = {"execute": "guest-exec", "arguments": {"path": "/bin/date", "arg": ["-u", "-s", f"@{time.time():.0f}"]}}
    await virsh("qemu-agent-command", f"--timeout={_ANSWER_S}", f"--cmd={json.dumps(command)}", domain)


async def _clock_lags(domain: str) -> bool:
    asked_s = time.time()
    found = re.search("-?[0-9]+", await virsh("domtime", domain))
    return found is None or asked_s - int(found[0]) >= _BEHIND_S_MIN
