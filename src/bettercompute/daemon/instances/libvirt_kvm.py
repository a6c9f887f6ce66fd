"""The runtime `libvirt-kvm`. It calls virsh, because libvirt's Python binding has no wheel and must match the host.

Domains are persistent, so that libvirt remembers why one has ended, and are defined again at each start. They are
always addressed by `domain_uuid`, so no command can reach a domain that somebody else has made.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import re
import socket
import time
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Literal

from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances.domain import NAME_PREFIX, domain_uuid, domain_xml
from bettercompute.daemon.instances.folders import checked_id, file_errors, folder_of, make_folder
from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.daemon.instances.runtime import Guest, GuestState, InstanceFailed, Plan, RuntimeDown
from bettercompute.pki.durable_files import LocalFiles

__all__ = ["LibvirtKvm"]

# The URI reaches libvirtd and the modular virtqemud alike, and starts them where systemd holds their sockets.
_VIRSH = ("virsh", "--quiet", "--connect", "qemu:///system")
_KVM = Path("/dev/kvm")
# Not in the instance's folder, whose path may be too long for a socket.
_SERIAL_SOCKETS = Path("/run/bcd-instances")
_SERIAL_LOG = "serial.log"
_DEFINITION = "domain.xml"

# Allocating and clearing the memory of a large guest takes minutes.
_START_TIMEOUT_S = 600
# `virsh event` ends by itself, so that none stays for long after a daemon was killed.
_EVENTS_S = 600
_RECONNECT_S = 2
_RESUME_S = 30

# libvirt's virDomainState, and the reasons for two of its values.
_PAUSED, _SHUT_OFF, _CRASHED = 3, 5, 6
_PAUSED_BY_IO_ERROR = 5
_ENDED = {1: GuestState.SHUT_DOWN, 3: GuestState.CRASHED}

_DOWN = re.compile(r"failed to connect to the hypervisor|Disconnected from|End of file while reading|client socket is")
_NOT_RUNNING = "failed to get domain|Domain not found|domain is not running"


class LibvirtKvm:
    """Runs guests with the host's libvirt and QEMU. See `Runtime`."""

    def __init__(self, settings: InstancesSettings) -> None:
        self._settings = settings
        self._ours: dict[str, bool] = {}
        """For each domain with our prefix, by allocation id: whether it also has our UUID."""
        self._resume_at = 0.0

    async def start(self, plan: Plan) -> None:
        """Define the domain and start it, unless it runs."""
        allocation_id = plan.entry.allocation_id
        definition = await asyncio.to_thread(self._write_definition, plan)
        try:
            await _virsh("define", os.fspath(definition))
            self._ours[allocation_id] = True
            # libvirt-guests may have saved the guest's memory at a shutdown. That does not fit disks that have changed.
            start = ("start", domain_uuid(allocation_id), "--force-boot")
            await _virsh(*start, unless="already (active|running)", timeout_s=_START_TIMEOUT_S)
        except ProgramFailed as failure:
            raise _start_failure(failure.problem, self._settings.folder) from None

    def _write_definition(self, plan: Plan) -> Path:
        if self._settings.accelerator == "kvm" and not _KVM.exists():
            raise _no_kvm(f"the host has no {_KVM}")
        folder = folder_of(self._settings.folder, plan.entry.allocation_id)
        with file_errors():
            make_folder(folder)
            # libvirtd creates the socket and hands it to QEMU, so only root needs to get in.
            make_folder(_SERIAL_SOCKETS, 0o700)
            xml = domain_xml(
                plan,
                accelerator=self._settings.accelerator,
                serial_socket=_SERIAL_SOCKETS / plan.entry.allocation_id,
                serial_log=folder / _SERIAL_LOG,
                direct_io=_has_direct_io(plan.disks[0].path),
            )
            LocalFiles().write_synced(folder / _DEFINITION, xml.encode())
        return folder / _DEFINITION

    async def stop(self, allocation_id: str, *, force: bool) -> None:
        """Press the power button. With `force`, cut the power and remove the domain; its serial log stays."""
        domain = domain_uuid(allocation_id)
        if not force:
            await _virsh("shutdown", domain, "--mode", "acpi", unless=_NOT_RUNNING)
            return
        await _virsh("destroy", domain, unless=_NOT_RUNNING)
        await _virsh("undefine", domain, "--keep-nvram", "--managed-save", unless=_NOT_RUNNING)
        with file_errors():
            (_SERIAL_SOCKETS / checked_id(allocation_id)).unlink(missing_ok=True)

    async def limit(self, plan: Plan) -> None:
        """Set the limits of each disk of the running guest. Zero removes a limit."""
        limits = plan.entry.limits
        for disk in plan.disks:
            await _virsh(
                *("blkdeviotune", domain_uuid(plan.entry.allocation_id), os.fspath(disk.path), "--live"),
                *(f"--total-iops-sec={limits.disk_iops}", f"--total-bytes-sec={limits.disk_bytes_per_second}"),
                unless=f"{_NOT_RUNNING}|not found in (the )?domain",
            )

    async def look(self) -> Mapping[str, Guest]:
        """Return our guests. It takes one call of virsh, and a second only when an unknown name has appeared."""
        try:
            statistics = _parse_statistics(await _virsh("domstats", "--state", "--cpu-total", "--nowait"))
            if statistics.keys() - self._ours.keys():
                listed = set((await _virsh("list", "--all", "--uuid")).split())
                # The verdict of a `start` in the meantime is the better one.
                self._ours = {name: domain_uuid(name) in listed for name in statistics} | {
                    name: True for name in statistics if self._ours.get(name)
                }
        except ProgramFailed as failure:
            raise _down(failure) from None
        ours = {name: values for name, values in statistics.items() if self._ours.get(name)}
        await self._resume_stalled(ours)
        return {name: _guest(values) for name, values in ours.items()}

    async def _resume_stalled(self, statistics: Mapping[str, Mapping[str, int]]) -> None:
        """QEMU pauses a guest whose write finds the host's disk full, and repeats the write when it is resumed."""
        stalled = [
            name
            for name, values in statistics.items()
            if (values.get("state.state"), values.get("state.reason")) == (_PAUSED, _PAUSED_BY_IO_ERROR)
        ]
        if stalled and time.monotonic() >= self._resume_at:
            self._resume_at = time.monotonic() + _RESUME_S
            for name in stalled:
                with contextlib.suppress(ProgramFailed):
                    await _virsh("resume", domain_uuid(name))

    async def watch(self, changed: Callable[[], None]) -> None:
        """Call `changed` at each event of a domain's life, and when libvirt goes or comes back."""
        while True:
            with contextlib.suppress(OSError):
                process = await asyncio.create_subprocess_exec(
                    *(*_VIRSH, "event", "--event", "lifecycle", "--loop", f"--timeout={_EVENTS_S}"),
                    stdin=DEVNULL,
                    stdout=PIPE,
                    stderr=DEVNULL,
                )
                try:
                    changed()
                    while process.stdout is not None and await process.stdout.read(1 << 16):
                        changed()
                finally:
                    with contextlib.suppress(ProcessLookupError):
                        process.kill()
                    await process.communicate()
            changed()
            await asyncio.sleep(_RECONNECT_S)

    async def open_console(self, allocation_id: str, name: Literal["serial", "vnc"]) -> socket.socket:
        """Connect to the guest's serial line, which works without libvirtd, or to its screen."""
        path = os.fspath(_SERIAL_SOCKETS / checked_id(allocation_id))
        if name == "vnc":
            xml = await _virsh("dumpxml", domain_uuid(allocation_id), unless=_NOT_RUNNING)
            found = re.search(r"<listen type='socket' socket='([^']+)'", xml)
            path = found[1] if found else ""
        try:
            return _connect(path)
        except BlockingIOError:
            raise InstanceFailed("console-busy", f"the {name} console is in use: close it and try again") from None
        except OSError:
            raise InstanceFailed("not-running", "the guest does not run: start it") from None

    async def read_log(self, allocation_id: str, *, last_bytes: int) -> bytes:
        """Return the end of the serial log, which spans boots."""
        with file_errors():
            path = folder_of(self._settings.folder, allocation_id) / _SERIAL_LOG
            return await asyncio.to_thread(_read_end, path, last_bytes)


async def _virsh(*arguments: str, unless: str = "", timeout_s: float = 60) -> str:
    """Run one command. An error that matches `unless` means that there was nothing to do."""
    try:
        return await run_program(*_VIRSH, *arguments, timeout_s=timeout_s)
    except ProgramFailed as failure:
        if _DOWN.search(failure.problem):
            raise _down(failure) from None
        if unless and re.search(unless, failure.problem):
            return ""
        raise


def _down(failure: ProgramFailed) -> RuntimeDown:
    return RuntimeDown(f"libvirt does not answer: start libvirtd or virtqemud on the host ({failure.message})")


def _no_kvm(why: str) -> InstanceFailed:
    return InstanceFailed(
        "no-kvm", f'{why}: turn on virtualization in its firmware, or set accelerator = "tcg" under [instances]'
    )


def _start_failure(problem: str, folder: Path) -> InstanceFailed:
    problem = problem.replace("error: ", "")
    if re.search(r"virt type 'kvm'|domaintype=kvm|failed to initialize kvm|access KVM kernel module", problem):
        return _no_kvm(f"QEMU cannot use KVM on the host ({problem})")
    cure = "see the domain's log in /var/log/libvirt/qemu on the host"
    if "Permission denied" in problem:
        cure = f"let QEMU's user pass through every folder above {folder}, and look for denials of AppArmor or SELinux"
    elif "firmware" in problem:
        cure = "install the package ovmf or edk2-ovmf on the host"
    elif "already exists with uuid" in problem:
        cure = "rename the host's other domain of that name"
    return InstanceFailed("start-failed", f"{problem}: {cure}")


def _parse_statistics(text: str) -> dict[str, dict[str, int]]:
    """Return the numbers of each domain that has our prefix, by the rest of its name."""
    domains = re.findall(rf"^Domain: '{NAME_PREFIX}(.*)'\n((?:  .*\n)*)", text + "\n", re.MULTILINE)
    return {name: {key: int(value) for key, value in re.findall(r"(\S+)=([0-9]+)\n", lines)} for name, lines in domains}


def _guest(values: Mapping[str, int]) -> Guest:
    state = GuestState.RUNNING
    if values.get("state.state") == _SHUT_OFF:
        state = _ENDED.get(values.get("state.reason", 0), GuestState.OFF)
    elif values.get("state.state") == _CRASHED:
        state = GuestState.CRASHED
    return Guest(state=state, cpu_ms=values.get("cpu.time", 0) // 1_000_000)


def _has_direct_io(path: Path) -> bool:
    try:
        os.close(os.open(path, os.O_RDONLY | os.O_DIRECT))
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return False
    return True


def _connect(path: str) -> socket.socket:
    """Follow no link: QEMU can write where its VNC socket is, and must not lead root to another socket."""
    descriptor = os.open(path, os.O_PATH | os.O_NOFOLLOW)
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.setblocking(False)
        connection.connect(f"/proc/self/fd/{descriptor}")
    except OSError:
        connection.close()
        raise
    finally:
        os.close(descriptor)
    return connection


def _read_end(log: Path, last_bytes: int) -> bytes:
    end = b""
    for path in (log, log.with_name(f"{log.name}.0")):  # virtlogd may just have begun a new file.
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            wanted = last_bytes - len(end)
            file.seek(max(0, file.seek(0, os.SEEK_END) - wanted))
            end = file.read(wanted) + end
    return end
