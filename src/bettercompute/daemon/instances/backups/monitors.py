"""QEMU's monitor for the disks of an instance, whether its guest runs or not.

A running guest's monitor is reached through libvirt. For a stopped guest, qemu-storage-daemon opens the disks and
provides the monitor. So the same QMP commands handle bitmaps and snapshots in both cases.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Protocol

from bettercompute.daemon.instances.backups.pipes import launch
from bettercompute.daemon.instances.folders import disk_full
from bettercompute.daemon.instances.libvirt.virsh import virsh
from bettercompute.daemon.instances.programs import ProgramFailed
from bettercompute.daemon.instances.runtime import InstanceFailed

__all__ = ["PREFIX", "GuestMonitor", "Monitor", "Node", "StorageDaemon", "keep_bitmaps", "nodes_of", "storage_daemon"]

PREFIX: Final = "bc-"
"""The name prefix of our bitmaps and snapshots. Those of other programs are left alone."""

# Removing a snapshot of a large disk takes minutes.
_ANSWER_S: Final = 3_600


class Monitor(Protocol):
    """Takes QMP commands."""

    async def ask(self, command: str, arguments: dict[str, Any]) -> Any:
        """Return the answer, or raise `InstanceFailed`."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """A QEMU block node: a qcow2 file that QEMU has open."""

    name: str
    bitmaps: dict[str, int | None]
    """Our dirty bitmaps, each with its dirty bytes. None: the bitmap has missed writes, as after a crash."""
    snapshots: frozenset[str]


class GuestMonitor:
    """The monitor of a running guest."""

    def __init__(self, domain: str) -> None:
        self._domain = domain

    async def ask(self, command: str, arguments: dict[str, Any]) -> Any:
        """Return the answer, or raise `InstanceFailed`."""
        request = json.dumps({"execute": command, "arguments": arguments})
        return _result_of(json.loads(await virsh("qemu-monitor-command", self._domain, request, timeout_s=_ANSWER_S)))


class StorageDaemon:
    """The monitor of a stopped guest's disks."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._ended_jobs: list[dict[str, Any]] = []

    async def ask(self, command: str, arguments: dict[str, Any]) -> Any:
        """Return the answer, or raise `InstanceFailed`."""
        assert self._process.stdin is not None
        with contextlib.suppress(ConnectionError, RuntimeError):  # it has exited, and its stderr says why
            self._process.stdin.write(json.dumps({"execute": command, "arguments": arguments}).encode() + b"\n")
        async with asyncio.timeout(_ANSWER_S):
            message = await self._read()
            while "return" not in message and "error" not in message:  # skip the greeting and events
                message = await self._read()
        return _result_of(message)

    async def open(self, path: Path, *, name: str) -> None:
        """Open a qcow2 file, but no backing file that it names."""
        file = {"driver": "file", "filename": str(path), "discard": "unmap"}
        await self.ask("blockdev-add", {"driver": "qcow2", "node-name": name, "file": file, "backing": None})

    async def copy_changes(self, node: Node, *, bitmap: str, target: Path) -> None:
        """Copy the clusters that a bitmap marks into an empty qcow2 file. The bitmap stays as it is."""
        name = f"{node.name}-changes"
        await self.open(target, name=name)
        source = {"device": node.name, "sync": "bitmap", "bitmap": bitmap, "bitmap-mode": "never"}
        await self.ask("blockdev-backup", {"job-id": f"copy-{node.name}", "target": name, **source})
        while not self._ended_jobs:
            await self._read()
        if problem := self._ended_jobs.pop().get("error"):
            raise _failure(problem)
        await self.ask("blockdev-del", {"node-name": name})

    async def _read(self) -> dict[str, Any]:
        """Return the next QMP message. A job's end is also kept in `_ended_jobs`, since `ask` skips events."""
        assert self._process.stdout is not None
        assert self._process.stderr is not None
        if not (line := await self._process.stdout.readline()):
            stderr = (await self._process.stderr.read()).decode(errors="replace").strip()
            raise ProgramFailed("qemu-storage-daemon", stderr or "it has ended")
        message: dict[str, Any] = json.loads(line)
        if message.get("event") == "BLOCK_JOB_COMPLETED":
            self._ended_jobs.append(message["data"])
        return message


@contextlib.asynccontextmanager
async def storage_daemon(disks: Sequence[Path]) -> AsyncIterator[StorageDaemon]:
    """Open the disks of a stopped guest until the block ends."""
    argv = ("qemu-storage-daemon", "--chardev", "stdio,id=qmp", "--monitor", "chardev=qmp")
    async with launch(argv, stdin=PIPE, stdout=PIPE) as process:
        daemon = StorageDaemon(process)
        await daemon.ask("qmp_capabilities", {})
        for number, path in enumerate(disks):
            await daemon.open(path, name=f"disk{number}")
        yield daemon
        # Close the files explicitly: that stores their bitmaps, and may take longer than the grace period after
        # SIGTERM.
        for number in range(len(disks)):
            await daemon.ask("blockdev-del", {"node-name": f"disk{number}"})


async def nodes_of(monitor: Monitor, disks: Sequence[Path]) -> list[Node]:
    """Return the node of each disk."""
    known = [node for node in await monitor.ask("query-named-block-nodes", {"flat": True}) if node["drv"] == "qcow2"]
    nodes = []
    for path in disks:
        # Match a substring: for a file that was opened with options, QEMU reports JSON that contains the path.
        found = next((node for node in known if f"/{path.parent.name}/{path.name}" in node["file"]), None)
        if found is None:
            raise InstanceFailed(
                "not-made", "the guest does not have this disk yet: restart the instance, and try again"
            )
        bitmaps = {
            bitmap["name"]: None if _has_missed_writes(bitmap) else bitmap["count"]
            for bitmap in found.get("dirty-bitmaps", ())
            if bitmap.get("name", "").startswith(PREFIX)
        }
        snapshots = frozenset(snapshot["name"] for snapshot in found["image"].get("snapshots", ()))
        nodes.append(Node(name=found["node-name"], bitmaps=bitmaps, snapshots=snapshots))
    return nodes


async def keep_bitmaps(monitor: Monitor, nodes: Sequence[Node], *, only: str = "", also: Collection[str] = ()) -> None:
    """Remove our bitmaps, except `only` and those in `also`. A bitmap that has missed writes is always removed."""
    for node in nodes:
        for name, changed_bytes in node.bitmaps.items():
            if changed_bytes is None or name not in (only, *also):
                await monitor.ask("block-dirty-bitmap-remove", {"node": node.name, "name": name})


def _has_missed_writes(bitmap: dict[str, Any]) -> bool:
    return not bitmap["recording"] or bool(bitmap.get("inconsistent"))


def _result_of(message: dict[str, Any]) -> Any:
    if "error" in message:
        raise _failure(message["error"]["desc"])
    return message["return"]


def _failure(problem: str) -> InstanceFailed:
    return disk_full() if "No space left on device" in problem else ProgramFailed("QEMU", problem)
