"""Start each guest's keeper in a systemd scope of its own, and learn about the guest from the keeper's folder.

A keeper is the small parent process of one guest's cloud-hypervisor (see keeper.py). bcd keeps no state in memory and
signals no process. The keepers' folders are below /run, so a reboot of the host removes them along with the guests.
`plan.entry` is the instance's spec, and `root` is the host's file system.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import os
import shutil
import socket
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances.cloud_hypervisor import keeper, vfio
from bettercompute.daemon.instances.cloud_hypervisor.landlock import LANDLOCK_ABI_MIN, landlock_abi
from bettercompute.daemon.instances.cloud_hypervisor.vm_config import vm_config
from bettercompute.daemon.instances.consoles import SERIAL_LOG, connect_console, read_serial_log
from bettercompute.daemon.instances.folders import checked_id, file_errors, folder_of, make_folder
from bettercompute.daemon.instances.passthrough import Card, cards_of
from bettercompute.daemon.instances.programs import ProgramFailed, run_program
from bettercompute.daemon.instances.runtime import Guest, GuestState, InstanceFailed, Plan, cpu_weight, shutdown_s
from bettercompute.daemon.inventory.findings import listed_numbers
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.pki.durable_files import LocalFiles

__all__ = ["CloudHypervisor"]

_GUESTS: Final = Path("/run/bcd-cloud-hypervisor")
_HYPERVISOR_LOG: Final = "cloud-hypervisor.log"
# Lists the PCI functions that were taken from the host's drivers.
_BORROWED: Final = "borrowed"
# Each log has two files of this size.
_LOG_BYTES: Final = 4 << 20
# Allocating, clearing and freeing the memory of a large guest takes minutes.
_TIMEOUT_S: Final = 600
_POLL_S: Final = 0.05
_WATCH_S: Final = 1.0
# When the host shuts down, the keeper gets SIGPWR and presses the power button. SIGTERM would cut the power.
_SCOPE: Final = (
    *("systemd-run", "--scope", "--quiet", "--collect", "--slice=machine.slice"),
    *("--property=KillSignal=SIGPWR", "--property=After=local-fs.target"),
)
# The keeper's other states, FAILED and OFF, mean `GuestState.OFF`.
_STATES: Final = {
    keeper.STARTING: GuestState.RUNNING,
    keeper.RUNNING: GuestState.RUNNING,
    keeper.SHUT_DOWN: GuestState.SHUT_DOWN,
    keeper.CRASHED: GuestState.CRASHED,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class _Status:
    state: str
    pid: int = 0
    problem: str = ""


class CloudHypervisor:
    """Implements `instances.runtime.Runtime` with Cloud Hypervisor."""

    def __init__(self, settings: InstancesSettings, root: Callable[[], HostRoot] = HostRoot.live) -> None:
        self._settings = settings
        self._root = root

    def has(self, allocation_id: str) -> bool:
        """Return whether `start` has made this guest, and no forced `stop` has removed it since."""
        return folder_of(_GUESTS, allocation_id).exists()

    async def start(self, plan: Plan) -> None:
        """Start the guest, unless it runs, and wait until it has its memory and devices."""
        allocation_id = plan.entry.allocation_id
        folder = folder_of(_GUESTS, allocation_id)
        with file_errors():
            if _status(folder).state not in (keeper.STARTING, keeper.RUNNING):
                await self.stop(allocation_id, force=True)  # clean up after an earlier keeper
                await self._launch(plan, folder)
            if not await _until(lambda: _status(folder).state != keeper.STARTING):
                await self.stop(allocation_id, force=True)
                raise self._start_failure(allocation_id, f"the guest has not booted within {_TIMEOUT_S} s")
            if (status := _status(folder)).state == keeper.FAILED:
                raise self._start_failure(allocation_id, status.problem)

    async def _launch(self, plan: Plan, folder: Path) -> None:
        spec, root = plan.entry, self._root()
        logs = folder_of(self._settings.folder, spec.allocation_id)
        gpus = await asyncio.to_thread(self._check_host_and_find_gpus, plan)
        await asyncio.to_thread(make_folder, logs)
        make_folder(_GUESTS, 0o700)
        make_folder(folder, 0o700)
        borrowed = [function for gpu in gpus for function in gpu.functions if not vfio.is_bound(root, function)]
        (folder / _BORROWED).write_text(" ".join(borrowed))
        await vfio.take(root, borrowed)  # binds them to vfio-pci; `stop` gives back those that the file lists
        keeper_settings = {
            "folder": str(folder),
            "serial_log": str(logs / SERIAL_LOG),
            "hypervisor_log": str(logs / _HYPERVISOR_LOG),
            "log_bytes": _LOG_BYTES,
            "cpus": listed_numbers(spec.placement.cpus),
            "config": vm_config(
                plan,
                firmware=self._settings.firmware,
                cards=gpus,
                landlock=landlock_abi() >= LANDLOCK_ABI_MIN,
                nested=self._settings.nested,
            ),
        }
        # The name is new each time, because systemd may not have noticed yet that the last scope is empty.
        unit = (f"--unit=bc-{spec.allocation_id}-{os.urandom(4).hex()}", f"--description=Instance {spec.name}")
        properties = (f"--property={text}" for text in (*_cpu_properties(plan), f"TimeoutStopSec={shutdown_s(spec)}"))
        try:
            await run_program(
                *(*_SCOPE, *unit, *properties, "--", sys.executable, "-I", "-S", keeper.__file__),
                stdin=json.dumps(keeper_settings).encode(),
            )
        except ProgramFailed as failure:
            fix = "cloud-hypervisor needs a host that runs systemd"
            raise InstanceFailed("start-failed", f"{failure.message}: {fix}") from None

    def _check_host_and_find_gpus(self, plan: Plan) -> tuple[Card, ...]:
        root, firmware = self._root(), self._settings.firmware
        if not root.exists("dev/kvm"):
            fix = "turn on virtualization in its firmware; cloud-hypervisor cannot emulate a CPU"
            raise InstanceFailed("no-kvm", f"the host has no /dev/kvm: {fix}")
        if not firmware.is_file():
            fix = "put Cloud Hypervisor's CLOUDHV.fd there, or name it by `firmware` under [instances]"
            raise InstanceFailed("no-firmware", f"the host has no file {firmware}: {fix}")
        return cards_of(root, plan.entry.device_ids)

    def _start_failure(self, allocation_id: str, problem: str) -> InstanceFailed:
        fix = f"see {folder_of(self._settings.folder, allocation_id) / _HYPERVISOR_LOG} on the host"
        # An old version rejects the keeper's `--no-shutdown`, and the error for a missing program quotes its name.
        if "--no-shutdown" in problem or "'cloud-hypervisor'" in problem:
            fix = "install Cloud Hypervisor 52 or later on the host"
        return InstanceFailed("start-failed", f"cloud-hypervisor: {problem}: {fix}")

    async def stop(self, allocation_id: str, *, force: bool) -> None:
        """Press the power button. With `force`, cut the power and give the GPUs back to the host; the logs stay."""
        folder = folder_of(_GUESTS, allocation_id)
        with file_errors():
            # Opening the pipe fails if the keeper has ended.
            with contextlib.suppress(OSError):
                pipe = os.open(folder / keeper.COMMANDS, os.O_WRONLY | os.O_NONBLOCK)
                try:
                    os.write(pipe, keeper.CUT_POWER if force else keeper.PRESS_BUTTON)
                finally:
                    os.close(pipe)
            if not force:
                return
            if not await _until(lambda: not _is_alive(folder)):
                fix = f"run `systemctl kill --signal=KILL 'bc-{allocation_id}-*'` on the host"
                raise InstanceFailed("host-error", f"the guest has not ended within {_TIMEOUT_S} s: {fix}")
            with contextlib.suppress(FileNotFoundError):
                await vfio.give_back(self._root(), (folder / _BORROWED).read_text().split())
            with contextlib.suppress(FileNotFoundError):
                shutil.rmtree(folder)

    async def limit(self, plan: Plan) -> None:
        """Set the guest's share of the CPUs. New disk limits and a new stop timeout apply only at the next start."""
        pattern = f"bc-{checked_id(plan.entry.allocation_id)}-*.scope"
        listed = await run_program("systemctl", "list-units", "--plain", "--no-legend", "--state=active", pattern)
        for line in listed.splitlines():
            await run_program("systemctl", "set-property", "--runtime", line.split()[0], *_cpu_properties(plan))

    async def look(self) -> Mapping[str, Guest]:
        """Return our guests. It reads only files, so a hung hypervisor delays no other guest."""
        with file_errors():
            return {
                name: Guest(state=_STATES.get(status.state, GuestState.OFF), cpu_ms=_cpu_ms(status.pid))
                for name, status in _statuses().items()
            }

    async def watch(self, changed: Callable[[], None]) -> None:
        """Call `changed` when a status differs from that of a second ago."""
        before = None
        while True:
            if (statuses := _statuses()) != before:
                changed()
            before = statuses
            await asyncio.sleep(_WATCH_S)

    async def open_console(self, allocation_id: str, name: Literal["serial", "vnc"]) -> socket.socket:
        """Connect to the guest's serial line, which ends an earlier connection."""
        if name == "vnc":
            raise InstanceFailed("no-vnc", "a guest of cloud-hypervisor has no screen: use `instances console`")
        return connect_console(folder_of(_GUESTS, allocation_id) / keeper.SERIAL, name)

    async def read_log(self, allocation_id: str, *, last_bytes: int) -> bytes:
        """Return the end of the serial log, which spans boots."""
        return await read_serial_log(folder_of(self._settings.folder, allocation_id), last_bytes)


def _cpu_properties(plan: Plan) -> tuple[str, ...]:
    """Return the properties of a scope that divide the CPUs. An empty `CPUQuota=` removes the limit."""
    percent = plan.entry.limits.cpu_percent
    return f"CPUWeight={cpu_weight(plan.entry.vcpus)}", f"CPUQuota={percent}%" if percent else "CPUQuota="


async def _until(condition: Callable[[], bool]) -> bool:
    """Poll until a condition holds. Return False if it does not within `_TIMEOUT_S`."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_TIMEOUT_S):
            while not condition():  # noqa: ASYNC110 - the keeper is not our child
                await asyncio.sleep(_POLL_S)
            return True
    return False


def _statuses() -> dict[str, _Status]:
    return {name: _status(_GUESTS / name) for name in LocalFiles().names(_GUESTS)}


def _status(folder: Path) -> _Status:
    """Return the status that the keeper has written, corrected for a keeper that died before it could update it."""
    is_alive = _is_alive(folder)  # First, because a keeper writes why its guest has ended and only then unlocks.
    try:
        written = json.loads((folder / keeper.STATUS).read_bytes())
    except FileNotFoundError:
        return _Status(state=keeper.STARTING if is_alive else keeper.OFF)
    if not is_alive and written["state"] == keeper.STARTING:
        return _Status(state=keeper.FAILED, problem="it was killed while it started")
    if not is_alive and written["state"] == keeper.RUNNING:
        return _Status(state=keeper.CRASHED)
    return _Status(state=written["state"], pid=written["pid"], problem=written["problem"])


def _is_alive(folder: Path) -> bool:
    """Return whether the keeper or its hypervisor runs. It tests their lock, because a pid may be reused."""
    try:
        with (folder / keeper.LOCK).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except FileNotFoundError:
        pass
    return False


def _cpu_ms(pid: int) -> int:
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return 0
    return (int(fields[11]) + int(fields[12])) * 1000 // os.sysconf("SC_CLK_TCK")  # utime and stime
