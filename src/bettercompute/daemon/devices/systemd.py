"""The slices, the kubelet and the monitors of this machine, through systemd.

Limits and masks are files in /etc/systemd/system, so they are in force at a boot before Docker starts any container.
`systemctl daemon-reload` takes the GPUs from containers that were started with `--gpus`, so it runs only if a unit that
systemd has loaded must change.

Each GPU booking has a slice for its programs. Monitors are services such as DCGM, which keep the GPUs open.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import signal
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Final

from bettercompute.daemon.devices import setup
from bettercompute.daemon.devices.ports import DeviceFailed
from bettercompute.daemon.devices.slices import slice_unit
from bettercompute.daemon.handlers import ProgramRunner
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.inventory.room import host_room
from bettercompute.pki.durable_files import LocalFiles, replace_link
from bettercompute.protocol import capabilities, messages
from bettercompute.text.quoting import printable

__all__ = ["SystemdUnits"]

_UNITS: Final = "etc/systemd/system"
_MASK: Final = "/dev/null"
_KUBELET: Final = "kubelet.service"
_PODS: Final = "kubepods.slice"
_KUBELET_CONFIG: Final = "etc/kubernetes/kubelet.conf"
# This drop-in keeps the kubelet from starting: its condition is that the drop-in itself does not exist. A mask would
# replace a kubelet.service that the operator has written into the same folder.
_KUBELET_DROP_IN: Final = f"{_KUBELET}.d/90-bcd-no-booking.conf"
_DROP_IN_TEXT: Final = (
    "# Written by bcd: the kubelet runs only during a booking with the binding `kubernetes`.\n"
    f"[Unit]\nConditionPathExists=!/{_UNITS}/{_KUBELET_DROP_IN}\n"
)
# Where systemd tracks processes: with cgroup v2, in the hybrid layout, and with cgroup v1.
_HIERARCHIES: Final = ("sys/fs/cgroup", "sys/fs/cgroup/unified", "sys/fs/cgroup/systemd")
_SYSTEMCTL_MS: Final = 120_000
_GRACE_S: Final = 10.0
_POLL_S: Final = 0.1


class SystemdUnits:
    """Implements `Units` with systemctl. Without systemd or root, it advertises no limits and creates no slices."""

    def __init__(
        self,
        folder: Path,
        *,
        root: Callable[[], HostRoot],
        run_program: ProgramRunner,
        path: str,
        joins_cluster: Callable[[], bool],
    ) -> None:
        """`folder` is the host's root. `joins_cluster` returns whether the spec has `host.k8s_join`."""
        self._folder = folder
        self._units = folder / _UNITS
        self._root = root
        self._run_program = run_program
        self._path = path
        self._joins_cluster = joins_cluster
        self._files = LocalFiles()

    async def describe(self) -> tuple[messages.HostRoom, Sequence[str]]:
        """Return CPUs, memory, `in_cluster` and warnings, and the capabilities that this host enforces."""
        return await asyncio.to_thread(self._describe, joins_cluster=self._joins_cluster())

    async def stale_cdi(self, uuids: Collection[str]) -> Mapping[str, str]:
        """Return the devices that no container could get with the CDI specification, each with the reason."""
        return await asyncio.to_thread(setup.stale_cdi, self._folder, uuids)

    async def cluster(self) -> str:
        """Return the hash of the kubelet's configuration, which names its cluster and the cluster's CA."""
        return hashlib.sha256(await asyncio.to_thread(self._read, self._folder / _KUBELET_CONFIG)).hexdigest()

    async def open_slice(self, name: str, limits: messages.ResourceLimits, files: Sequence[str] = ()) -> None:
        """Write the slice's unit, and start it."""
        if not self._can_manage_units():
            return
        text = slice_unit(limits, files)
        if await asyncio.to_thread(self._read, self._units / name) != text.encode():
            await self._change_files(lambda: self._write_unit_file(name, text))
        # Ask systemd even if the file was up to date: an earlier bcd may have been killed right after writing it.
        state = await self._show(name, "ActiveState", "FragmentPath", "NeedDaemonReload")
        if state.get("NeedDaemonReload") == "yes" or _was_loaded_without_file(state):
            await self._systemctl("daemon-reload")
        await self._systemctl("start", name)

    async def close_slice(self, name: str) -> None:
        """Mask the slice and end its processes.

        systemd notices the mask without a reload, unless a unit that keeps restarting keeps the slice loaded.
        """
        if not self._can_manage_units():
            return
        await self._change_files(lambda: replace_link(self._files, self._units / name, _MASK))
        with contextlib.suppress(DeviceFailed):
            await self._end_processes(name)
        if (await self._show(name, "LoadState")).get("LoadState") == "loaded":
            await self._systemctl("daemon-reload")
        # Again, now that the mask is in force and no unit can restart in the slice. This time a failure counts.
        await self._end_processes(name)

    async def forget_slice(self, name: str) -> None:
        """Remove a mask. systemd forgets it at its next reload."""
        await asyncio.to_thread(self._unmask, name)

    async def start_kubelet(self) -> None:
        """Undo `stop_kubelet`, and start the kubelet."""

        def unblock() -> None:
            self._unmask(_PODS)
            self._files.remove(self._units / _KUBELET_DROP_IN)

        is_blocked = bool(await asyncio.to_thread(self._read, self._units / _KUBELET_DROP_IN))
        # A stopped kubelet needs the reload even if the drop-in is gone, because systemd may still have it loaded.
        if is_blocked or not await self.running([_KUBELET]):
            await self._change_files(unblock)
            await self._systemctl("daemon-reload")
        await self._systemctl("start", _KUBELET)

    async def stop_kubelet(self) -> None:
        """Stop the kubelet, and then its pods, which would run on without it."""
        await self._change_files(lambda: self._write_unit_file(_KUBELET_DROP_IN, _DROP_IN_TEXT))
        await self._systemctl("daemon-reload")
        await self._stop_if_running(_KUBELET)
        await self.close_slice(_PODS)
        # The kubelet has made the slice a transient unit, whose file overrides the mask until the slice has stopped.
        await self._stop_if_running(_PODS)
        await self._systemctl("daemon-reload")

    async def running(self, units: Sequence[str]) -> Sequence[str]:
        """Return the units that are active or activating. A unit that is not installed is inactive."""
        if not self._can_manage_units():
            return ()
        states = (await self._systemctl("is-active", *units, check=False)).split()
        if len(states) != len(units):
            raise DeviceFailed(f"systemctl does not tell the states of {', '.join(units)}: check `stop_for_reset`")
        return [name for name, state in zip(units, states, strict=True) if state not in {"inactive", "failed"}]

    async def stop(self, units: Sequence[str]) -> None:
        """Return once the units have stopped."""
        await self._systemctl("stop", *units)

    async def start(self, units: Sequence[str]) -> None:
        """Start the units without waiting, because bcd may be stopping."""
        await self._systemctl("start", "--no-block", *units)

    def _can_manage_units(self) -> bool:
        return (self._folder / "run/systemd/system").is_dir() and os.access(self._units, os.W_OK)

    def _describe(self, *, joins_cluster: bool) -> tuple[messages.HostRoom, Sequence[str]]:
        room = host_room(self._root())
        room.in_cluster = joins_cluster and os.access(self._folder / _KUBELET_CONFIG, os.F_OK)
        supported = [capabilities.BINDING_KUBERNETES, capabilities.DEVICES_LIMITS] if self._can_manage_units() else []
        if setup.cdi_specification(self._folder):
            supported.append(capabilities.CDI)
        # The problems that would keep bookings from beginning or ending.
        room.lacks.extend(setup.remarks(self._root()))
        return room, sorted([*supported, capabilities.DEVICES_INSTANCES])

    def _read(self, path: Path) -> bytes:
        try:
            return path.read_bytes()
        except OSError:
            return b""

    async def _show(self, name: str, *properties: str) -> dict[str, str]:
        lines = (await self._systemctl("show", f"--property={','.join(properties)}", name)).splitlines()
        return {key: value for key, _, value in (line.partition("=") for line in lines)}

    def _write_unit_file(self, name: str, text: str) -> None:
        path = self._units / name
        path.parent.mkdir(exist_ok=True)
        temporary = path.with_name(f".{path.name}.new")
        self._files.write_synced(temporary, text.encode())
        # The umask of bcd's unit is 0077, and systemd warns of unit files that not everybody can read.
        temporary.chmod(0o644)
        if path.parent != self._units:
            path.parent.chmod(0o755)
        self._files.rename(temporary, path)
        self._files.sync_folder(path.parent)

    def _unmask(self, name: str) -> None:
        if self._files.link_target(self._units / name) == _MASK:
            self._files.remove(self._units / name)

    async def _change_files(self, write: Callable[[], None]) -> None:
        try:
            await asyncio.to_thread(write)
        except OSError as error:
            raise DeviceFailed(f"bcd cannot change {self._units}: {error.strerror}") from None

    async def _stop_if_running(self, name: str, *options: str) -> None:
        # systemctl refuses to stop a unit that it has not loaded.
        if await self.running([name]):
            await self._systemctl("stop", *options, name)

    async def _end_processes(self, name: str) -> None:
        """Stop a slice, and kill what is left after a grace period. systemd ends only processes of units it knows."""
        await self._stop_if_running(name, "--no-block")
        loop = asyncio.get_running_loop()
        kill_at = loop.time() + _GRACE_S
        give_up_at = kill_at + _GRACE_S
        while pids := await asyncio.to_thread(self._members, name, kill=loop.time() >= kill_at):
            if loop.time() >= give_up_at:
                fix = "check the kernel log, and reboot the node if it does not end"
                raise DeviceFailed(f"pid {min(pids)} in {name} outlives SIGKILL: {fix}", reason="device-not-clean")
            await asyncio.sleep(_POLL_S)

    def _members(self, name: str, *, kill: bool) -> set[int]:
        """Return the pids in a slice's cgroup and all cgroups below it. With `kill`, also send them SIGKILL."""
        # systemd nests `a-b.slice` in `a.slice`.
        parent = f"{name.partition('-')[0]}.slice" if "-" in name else ""
        found: set[int] = set()
        for group in (self._folder / hierarchy / parent / name for hierarchy in _HIERARCHIES):
            if kill and (group / "cgroup.kill").exists():
                with contextlib.suppress(OSError):
                    (group / "cgroup.kill").write_bytes(b"1")  # it also stops a fork bomb
            for folder, _, _ in os.walk(group):
                with contextlib.suppress(OSError):  # the group has gone meanwhile
                    found.update(map(int, Path(folder, "cgroup.procs").read_bytes().split()))
        if kill:
            for pid in found - {0, 1, os.getpid()}:
                with contextlib.suppress(OSError):
                    os.kill(pid, signal.SIGKILL)
        return found

    async def _systemctl(self, *words: str, check: bool = True) -> str:
        try:
            outcome = await self._run_program(
                ["systemctl", *words],
                environment={"PATH": self._path, "LANG": "C.UTF-8"},
                timeout_ms=_SYSTEMCTL_MS,
                limit_bytes=4 << 10,
            )
        except OSError as error:
            raise DeviceFailed(f"systemctl cannot be started: {error.strerror}") from None
        if outcome.timed_out or (check and outcome.exit_code):
            detail = "it took too long" if outcome.timed_out else printable(outcome.stderr.decode(errors="replace"))
            raise DeviceFailed(f"`systemctl {' '.join(words)}` failed: {detail}")
        return outcome.stdout.decode(errors="replace")


def _was_loaded_without_file(state: Mapping[str, str]) -> bool:
    """Return whether systemd has started a slice before its unit file was written."""
    return state.get("ActiveState") == "active" and not state["FragmentPath"]
