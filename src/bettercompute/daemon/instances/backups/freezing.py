"""Freeze a guest's file systems for a moment, by its agent.

A frozen guest hangs at its first write, so the thaw must not depend on bcd or on a prompt agent. The file `frozen`
exists from before the freeze until a thaw was confirmed, and a process of its own keeps thawing for so long.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from asyncio.subprocess import DEVNULL
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bettercompute.daemon.instances.domain import AGENT_CHANNEL, NAME_PREFIX
from bettercompute.daemon.instances.programs import ProgramFailed
from bettercompute.daemon.instances.virsh import NOT_RUNNING, VIRSH, virsh

__all__ = ["Freeze", "frozen", "thaw_abandoned"]

_MARK: Final = "frozen"
# Without a limit, libvirt waits for ever for an agent that stalls. Such an agent still freezes when it wakes up.
_AGENT_S: Final = 10
_FROZEN_S_MAX: Final = 60
# It begins when its input ends, which it does with bcd. Its arguments are the mark, and the command that thaws.
_TIMER: Final = f"""
exec 3<&0
(
  mark=$1; shift
  timeout {_FROZEN_S_MAX} cat <&3
  while [ -e "$mark" ]; do
    if said=$(LC_ALL=C "$@" 2>&1) || echo "$said" | grep -Eq '{NOT_RUNNING}'; then rm -f "$mark"; else sleep 2; fi
  done
) &
"""


@dataclass(slots=True)
class Freeze:
    """The outcome of `frozen`."""

    has_held: bool = False
    """The file systems were frozen for the whole block. It is known when the block has ended."""


@contextlib.asynccontextmanager
async def frozen(folder: Path) -> AsyncIterator[Freeze]:
    """Freeze the guest of an allocation's folder for the block, if its agent answers."""
    domain, mark, freeze = NAME_PREFIX + folder.name, folder / _MARK, Freeze()
    connected = rf"name='{re.escape(AGENT_CHANNEL)}' state='connected'"
    if not re.search(connected, await virsh("dumpxml", domain)) or not _create(mark):
        yield freeze
        return
    async with _timer(mark):
        try:
            await virsh("guest-agent-timeout", domain, f"--timeout={_AGENT_S}")
            await virsh("domfsfreeze", domain)
        except ProgramFailed as failure:
            if "has been disabled" in failure.problem:  # the customer forbids it, and the thaw as well
                mark.unlink(missing_ok=True)
        else:
            try:
                yield freeze
            finally:
                with contextlib.suppress(ProgramFailed, FileNotFoundError):
                    await virsh("domfsthaw", domain)
                    mark.unlink()
                    freeze.has_held = True
            return
    yield freeze


async def thaw_abandoned(root: Path) -> None:
    """Thaw the guests whose timers have ended with an earlier bcd, as they do when systemd stops it."""
    for mark in await asyncio.to_thread(lambda: list(root.glob(f"*/{_MARK}"))):
        async with _timer(mark):
            pass


def _create(mark: Path) -> bool:
    """Return False if the last thaw is still unconfirmed, or the host's disk is full."""
    try:
        mark.touch(exist_ok=False)
    except OSError:
        return False
    return True


@contextlib.asynccontextmanager
async def _timer(mark: Path) -> AsyncIterator[None]:
    reader, writer = os.pipe()
    try:
        thaw = (*VIRSH, "domfsthaw", NAME_PREFIX + mark.parent.name)
        process = await asyncio.create_subprocess_exec(
            "sh",
            "-c",
            _TIMER,
            "thaw",
            mark,
            *thaw,
            stdin=reader,
            stdout=DEVNULL,
            stderr=DEVNULL,
            start_new_session=True,
        )
        await process.wait()
        yield
    finally:
        os.close(reader)
        os.close(writer)
