"""Freeze a guest's file systems for a moment by its agent, or pause the guest.

A frozen guest hangs at its first write, so the thaw must not depend on bcd or on a quick agent. The file `frozen`
exists from before the freeze until a thaw is confirmed, and a separate process retries the thaw meanwhile. A pause
uses the file `paused`.

The file `frozen` contains the spec's `freeze_on_at_ms`, the time when a user last turned freezing on. When a freeze or
a thaw fails, `freeze-failed` becomes a hard link to `frozen`. The guest is then not frozen again until a user turns
freezing on again, which gives the spec a later time.

The files `frozen` and `paused` are called marks, and the process that retries the thaw is called the timer.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from asyncio.subprocess import DEVNULL
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog

from bettercompute.daemon.instances.folders import disk_full, file_errors
from bettercompute.daemon.instances.guest.agent_faults import AgentFaults
from bettercompute.daemon.instances.guest.guest_agent import FORBIDDEN, NO_AGENT, UNSUPPORTED
from bettercompute.daemon.instances.libvirt.domain import AGENT_CHANNEL, NAME_PREFIX
from bettercompute.daemon.instances.libvirt.virsh import NOT_RUNNING, VIRSH, virsh
from bettercompute.daemon.instances.programs import ProgramFailed
from bettercompute.daemon.instances.records import FileRecords
from bettercompute.protocol import messages
from bettercompute.vms.guest import agent_use
from bettercompute.vms.guest.guest_options import boots_windows

__all__ = ["Freeze", "frozen", "paused", "thaw_abandoned"]

_log = structlog.get_logger("bcd.instances")

_FREEZE_MARK: Final = "frozen"
_FAILURE_FILE: Final = "freeze-failed"
_PAUSE_MARK: Final = "paused"
_UNDO_COMMANDS: Final = {_FREEZE_MARK: "domfsthaw", _PAUSE_MARK: "resume"}
# Matches the errors after which the guest is certainly not frozen.
_NOT_BEGUN: Final = f"{FORBIDDEN}|{UNSUPPORTED}|{NO_AGENT}|{NOT_RUNNING}|cannot acquire state change lock"
# Windows holds writes for ten seconds at most, and its agent then fails the thaw.
_THAWED_ITSELF: Final = "fsfreeze is limited up to"
# Without a limit, libvirt waits for ever for an agent that stalls. Such an agent still freezes when it wakes up.
_AGENT_S: Final = 10
# Windows needs longer, because it first lets its programs prepare. The guest can still write during that time.
_WINDOWS_AGENT_S: Final = 40
_FROZEN_S_MAX: Final = 60
_WATCH_S: Final = 1
# The thaw script. It starts work when its stdin closes, as when bcd dies. Arguments: mark, command, domain, and virsh.
# It reads stdin as descriptor 3, because the shell gives a background job /dev/null. It retries until the mark is gone:
# - If the thaw works, or the guest has stopped, it removes the mark.
# - After any other error of a thaw, it records the failure, unless Windows has thawed itself.
_TIMER_SCRIPT: Final = f"""
exec 3<&0
(
  mark=$1 undo=$2 domain=$3; shift 3
  export LC_ALL=C
  timeout {_FROZEN_S_MAX} cat <&3
  while [ -e "$mark" ]; do
    if said=$("$@" "$undo" "$domain" 2>&1) || echo "$said" | grep -q 'already running'; then
      rm -f "$mark"
    elif echo "$said" | grep -Eq '{NOT_RUNNING}'; then
      # libvirt also says that of a paused guest, which is still frozen.
      if "$@" domstate "$domain" 2>&1 | grep -Eq 'shut off|crashed|{NOT_RUNNING}'; then rm -f "$mark"; else sleep 2; fi
    else
      [ "$undo" = resume ] || echo "$said" | grep -q '{_THAWED_ITSELF}' || ln -f "$mark" "${{mark%/*}}/{_FAILURE_FILE}"
      sleep 2
    fi
  done
) &
"""


@dataclass(slots=True)
class Freeze:
    """The outcome of `frozen` or `paused`."""

    has_held: bool = False
    """The guest was frozen or paused for the whole block. It is known when the block has ended."""
    has_begun: bool = False
    """The guest was frozen or paused when the block began."""


@contextlib.asynccontextmanager
async def frozen(folder: Path) -> AsyncIterator[Freeze]:
    """Freeze the guest of an allocation's folder for the block, if its spec allows that and its agent answers."""
    domain = NAME_PREFIX + folder.name
    mark = folder / _FREEZE_MARK
    freeze = Freeze()
    spec = await _spec_of(folder)
    has_mark = False
    if _is_freeze_allowed(spec, folder) and await _is_agent_connected(domain):
        has_mark = _create_mark(mark, spec)
    if not has_mark:
        yield freeze
        return
    async with _thaw_timer(mark):
        if await _freeze(domain, mark, limit_s=_WINDOWS_AGENT_S if boots_windows(spec) else _AGENT_S):
            freeze.has_begun = True
            try:
                yield freeze
            finally:
                freeze.has_held = await _thaw(domain, mark)
            return
    yield freeze  # the freeze has failed, so the block runs without it


def _is_freeze_allowed(spec: messages.InstanceSpec, folder: Path) -> bool:
    if spec.freeze != agent_use.ON:
        return False
    return not agent_use.is_freeze_blocked_by_failure(spec, _freeze_on_at_ms_of_failure(folder))


async def _is_agent_connected(domain: str) -> bool:
    connected = rf"name='{re.escape(AGENT_CHANNEL)}' state='connected'"
    return re.search(connected, await virsh("dumpxml", domain)) is not None


async def _freeze(domain: str, mark: Path, *, limit_s: int) -> bool:
    """Return whether the guest is frozen. After a failure its state is unknown, so the mark stays for the timer."""
    try:
        await virsh("guest-agent-timeout", domain, f"--timeout={limit_s}")
        await virsh("domfsfreeze", domain, timeout_s=60 + limit_s)
    except ProgramFailed as failure:
        if re.search(_NOT_BEGUN, failure.problem):
            await asyncio.to_thread(mark.unlink, missing_ok=True)
        else:
            _log_and_record_failure(mark, failure)
        return False
    return True


async def _thaw(domain: str, mark: Path) -> bool:
    """Return whether the guest was frozen until now."""
    try:
        await virsh("domfsthaw", domain)
        await asyncio.to_thread(mark.unlink)
    except FileNotFoundError:  # the timer has already thawed the guest and removed the mark
        return False
    except ProgramFailed as failure:
        if not re.search(f"{NOT_RUNNING}|{_THAWED_ITSELF}", failure.problem):
            _log_and_record_failure(mark, failure)
        return False
    return True


@contextlib.asynccontextmanager
async def paused(folder: Path) -> AsyncIterator[Freeze]:
    """Pause the guest of an allocation's folder for the block. QEMU first completes its writes."""
    domain = NAME_PREFIX + folder.name
    mark = folder / _PAUSE_MARK
    pause = Freeze(has_begun=True)
    with file_errors():
        mark.touch()
    async with _thaw_timer(mark):
        await virsh("suspend", domain, timeout_s=_AGENT_S)
        try:
            yield pause
        finally:
            with contextlib.suppress(ProgramFailed, FileNotFoundError):
                await virsh("resume", domain)  # it fails if the guest was already resumed
                mark.unlink()
                pause.has_held = True


async def thaw_abandoned(root: Path) -> None:
    """Thaw the guests whose timers have ended with an earlier bcd, as they do when systemd stops it."""
    for mark in await asyncio.to_thread(lambda: [path for name in _UNDO_COMMANDS for path in root.glob(f"*/{name}")]):
        async with _thaw_timer(mark):
            pass  # the timer starts to thaw when the block ends


async def retry_thaw_after_migration(folder: Path) -> None:
    """Retry the unconfirmed thaw of a guest that was live-migrated here. Fails if the host's disk is full."""
    mark = folder / _FREEZE_MARK
    spec = await _spec_of(folder)
    is_created = _create_mark(mark, spec)
    if not is_created and not may_be_frozen(folder):
        raise disk_full()
    # The control plane turns freezing off after a failure. While it is on, the thaw may be unconfirmed only because
    # the guest was paused, so no failure is recorded.
    if spec.freeze != agent_use.ON:
        _record_failure(mark)
    async with _thaw_timer(mark):
        pass  # the timer starts to thaw when the block ends


def may_be_frozen(folder: Path) -> bool:
    """Return whether a freeze has no confirmed thaw. That need not be a failure: a paused guest cannot answer."""
    return (folder / _FREEZE_MARK).exists()


def cancel_pending_thaw(folder: Path) -> None:
    """Stop thawing a stopped guest, whose next boot may have no agent to confirm it. A recorded failure stays."""
    (folder / _FREEZE_MARK).unlink(missing_ok=True)


def faults_of(folder: Path) -> AgentFaults:
    """Return the failures of a guest's freezes and thaws."""
    if (failed_for_ms := _freeze_on_at_ms_of_failure(folder)) is None:
        return AgentFaults()
    try:
        # They are the same file if the failure belongs to the freeze whose thaw is still unconfirmed.
        is_frozen = (folder / _FREEZE_MARK).samefile(folder / _FAILURE_FILE)
    except OSError:
        is_frozen = False
    return AgentFaults(freeze_failed_for_ms=failed_for_ms, is_frozen=is_frozen)


class ThawWatch:
    """Polls the results of the thaw timers, which are separate processes that only change files."""

    def __init__(self) -> None:
        self._unconfirmed: dict[Path, AgentFaults] = {}

    def look(self, folder: Path) -> AgentFaults:
        """Return `faults_of` a guest, and watch them for as long as its thaw is unconfirmed."""
        is_unconfirmed, faults = may_be_frozen(folder), faults_of(folder)
        if is_unconfirmed or faults.is_frozen:
            self._unconfirmed[folder] = faults
        return faults

    async def run(self, changed: Callable[[], None]) -> None:
        """Call `changed` when a watched guest's faults change, until cancelled."""
        while True:
            await asyncio.sleep(_WATCH_S)
            watched, self._unconfirmed = self._unconfirmed, {}
            # `look` puts each guest whose thaw is still unconfirmed back into `_unconfirmed`.
            current = {folder: self.look(folder) for folder in watched}
            if current != watched:
                changed()


async def _spec_of(folder: Path) -> messages.InstanceSpec:
    with file_errors():
        record = await FileRecords(folder.parent).read(folder.name)
    return messages.InstanceSpec() if record is None else record.entry


def _freeze_on_at_ms_of_failure(folder: Path) -> int | None:
    """Return the `freeze_on_at_ms` that was in force when a freeze or thaw last failed, or None if none has."""
    try:
        text = (folder / _FAILURE_FILE).read_bytes()
    except OSError:
        return None
    return int(text) if text.isdigit() else 0  # the marks of 0.5.0 are empty


def _log_and_record_failure(mark: Path, failure: ProgramFailed) -> None:
    _log.warning("a guest is not frozen again", allocation_id=mark.parent.name, why=failure.problem)
    _record_failure(mark)


def _record_failure(mark: Path) -> None:
    with contextlib.suppress(OSError):
        mark.with_name(_FAILURE_FILE).unlink(missing_ok=True)
        mark.with_name(_FAILURE_FILE).hardlink_to(mark)


def _create_mark(mark: Path, spec: messages.InstanceSpec) -> bool:
    """Create the mark. Return False if the last thaw is still unconfirmed, or the host's disk is full."""
    try:
        with mark.open("x") as file:
            file.write(str(spec.freeze_on_at_ms))
    except OSError as error:
        if not isinstance(error, FileExistsError):
            mark.unlink(missing_ok=True)
        return False
    return True


@contextlib.asynccontextmanager
async def _thaw_timer(mark: Path) -> AsyncIterator[None]:
    """Start the timer. It acts on a remaining mark when the block ends, bcd dies, or `_FROZEN_S_MAX` has passed."""
    reader, writer = os.pipe()
    try:
        command_domain_and_virsh = (_UNDO_COMMANDS[mark.name], NAME_PREFIX + mark.parent.name, *VIRSH)
        process = await asyncio.create_subprocess_exec(
            "sh",
            "-c",
            _TIMER_SCRIPT,
            "thaw",  # the script's $0
            mark,
            *command_domain_and_virsh,
            stdin=reader,
            stdout=DEVNULL,
            stderr=DEVNULL,
            start_new_session=True,
        )
        await process.wait()  # the shell exits at once, and leaves the timer in the background
        yield
    finally:
        os.close(reader)
        os.close(writer)
