"""A simulated machine's boot loop: from the network if it gets a script, else from a disk, else it tries again.

What it boots is one process, whose id is in the file `pid` of its folder. Killing that process is a power cut: the
machine loses its memory and starts over. It stays off while its folder has a file `off`. With a file
`disk-first` it tries its disks before the network, unless its BMC overrides that.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import re
import uuid
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NoReturn

import httpx

from bettercompute.errors import BetterComputeError
from bettercompute.metal.boot_file import BOOT_FILE, BootFile
from bettercompute.metal.boot_script import folder_of
from bettercompute.server.dev import RESTART_PAUSE_MAX_S, start_module, stop_process
from bettercompute.testing.rack import programs
from bettercompute.testing.rack.hardware import PretendMachine
from bettercompute.testing.rack.machine_bmc import MachineBmc

__all__ = ["power_on"]

_POLL_S: Final = 0.5
_SECTOR_BYTES: Final = 512
_BOOT_CODE_BYTES: Final = 440
_BOOT_SIGNATURE: Final = b"\x55\xaa"
# Matches an iPXE line `kernel URL ARGUMENTS` or `initrd URL`, and captures the URL and the arguments.
_LOAD: Final = re.compile(r"^(?:kernel|initrd) (\S+) ?([^|\n]*)", re.MULTILINE)
# Captures the start sector of each partition in the output of `sgdisk --print`.
_PARTITION_START: Final = re.compile(rb"^ +\d+ +(\d+) +\d+ ", re.MULTILINE)
# As long as the iPXE script itself keeps retrying.
_SCRIPT_RETRY_S: Final = 120.0


@dataclass(frozen=True, slots=True, kw_only=True)
class _Installed:
    """What cloud-init would find on a disk."""

    instance_id: str
    hostname: str
    join_string: bytes = field(repr=False)


async def power_on(bmc: MachineBmc, http: httpx.AsyncClient) -> NoReturn:
    """Run the BMC's machine until this is cancelled. The base URL of `http` is the site agent's."""
    machine = bmc.machine
    machine.off_file.unlink(missing_ok=True)
    # Remove a pid file left by a killed dev stack, or the BMC could kill an unrelated process with that id.
    machine.pid_file.unlink(missing_ok=True)
    while True:
        machine.lose_memory()
        if machine.off_file.exists():
            await asyncio.sleep(_POLL_S)
        else:
            await bmc.supply(_boot(bmc, http))  # runs until the boot ends or the BMC cuts the power


async def _boot(bmc: MachineBmc, http: httpx.AsyncClient) -> None:
    """Try network and disks in turn, and run the first that boots."""
    machine = bmc.machine
    bmc_wants_network_boot = bmc.take_override()  # this uses up a one-time boot override
    tries_disks_first = not bmc_wants_network_boot and (machine.folder / "disk-first").exists()
    if tries_disks_first and await _boot_disk(machine):
        return
    while not machine.off_file.exists():
        if (loaded := await _load_ramdisk(machine, http)) is not None:
            exit_mode = await _run_ramdisk(machine, *loaded)
            if exit_mode == "power-off":
                machine.off_file.touch()
            elif exit_mode == "kexec":  # the ramdisk starts the installed system without a reboot
                await _boot_disk(machine)
            return  # `power_on` starts over, unless the machine is off
        if await _boot_disk(machine):
            return
        await asyncio.sleep(_POLL_S)


async def _load_ramdisk(machine: PretendMachine, http: httpx.AsyncClient) -> tuple[BootFile, str] | None:
    """Fetch the script and all that it names, as iPXE does. Return the boot file and the kernel's command line."""

    async def fetch(url: str) -> httpx.Response:
        return (await http.get(f"{folder_of(machine.mac_address)}/{url}")).raise_for_status()

    now = asyncio.get_running_loop().time
    # Until a script has arrived, the first error ends the attempt. From then on, errors are retried for a while.
    retry_until_s: float | None = None
    while True:
        try:
            script = await fetch(f"script?uuid={machine.read_uuid()}")
            loads = _LOAD.findall(script.text)
            if retry_until_s is None:
                retry_until_s = now() + _SCRIPT_RETRY_S
            files = [(await fetch(url)).content for url, _ in loads]
        except httpx.HTTPError:
            if retry_until_s is None or now() > retry_until_s:
                return None
            await asyncio.sleep(_POLL_S)
        else:
            # The script loads the kernel first, and the initramfs with the boot file last.
            _kernel_url, command_line = loads[0]
            return BootFile.from_initramfs(files[-1]), command_line.strip()


async def _run_ramdisk(machine: PretendMachine, boot: BootFile, command_line: str) -> str:
    """Run `bcd ramdisk`, and return its exit mode, such as `kexec`. Empty: the power was cut."""
    machine.lose_memory()
    machine.start_kernel(hostname="ramdisk", machine_id=uuid.uuid4().hex, command_line=command_line)
    machine.write({BOOT_FILE: boot.encode().decode()})
    await _run_service(machine, "bettercompute.cli.bcd", "ramdisk", "--root", str(machine.folder))
    exit_mode_file = machine.folder / "run/left"
    return exit_mode_file.read_text(encoding="utf-8").strip() if exit_mode_file.exists() else ""


async def _boot_disk(machine: PretendMachine) -> bool:
    """Run the system on the first disk that boots, until it ends. Return False if there is none."""
    for disk in machine.disks:
        if _has_boot_code(disk.path) and (installed := await asyncio.to_thread(_read_cidata, disk.path)):
            # Nothing here can mount the disk image, so the installed system keeps its files in a separate folder.
            machine_id = hashlib.sha256(installed.instance_id.encode()).hexdigest()[:32]
            home = machine.folder / "systems" / machine_id
            machine.lose_memory()
            machine.start_kernel(hostname=installed.hostname, machine_id=machine_id, command_line="root=LABEL=root")
            home.mkdir(mode=0o700, parents=True, exist_ok=True)
            (home / "bcd-join").write_bytes(installed.join_string)
            await _run_service(machine, "bettercompute.cli.machines.pretend_system", str(machine.folder), str(home))
            return True
    return False


def _has_boot_code(disk: Path) -> bool:
    try:
        with disk.open("rb") as file:
            first = file.read(_SECTOR_BYTES)
    except FileNotFoundError:
        return False
    return first.endswith(_BOOT_SIGNATURE) and any(first[:_BOOT_CODE_BYTES])


def _read_cidata(disk: Path) -> _Installed | None:
    """Read cloud-init's data from the last partition. None: it has no credential for bcd.

    It uses sgdisk and mcopy, which are independent of the code that wrote the partition.
    """
    try:
        partition_table = programs.run("sgdisk", "--print", disk)
        last_start_sector = max(map(int, _PARTITION_START.findall(partition_table)), default=0)
        meta_data, join_string = (
            programs.run("mcopy", "-i", f"{disk}@@{last_start_sector * _SECTOR_BYTES}", f"::{name}", "-")
            for name in ("meta-data", "bcd-join")
        )
    except BetterComputeError:
        return None
    facts = json.loads(meta_data)
    return _Installed(instance_id=facts["instance-id"], hostname=facts["local-hostname"], join_string=join_string)


async def _run_service(machine: PretendMachine, module: str, *arguments: str) -> None:
    """Run a module until it succeeds or is killed. One that fails is started again, as init would."""
    pid_file = machine.pid_file
    pause_s = _POLL_S
    while True:
        process = await start_module(module, *arguments, log_path=machine.folder / "console.log")
        try:
            machine.write({pid_file.name: str(process.pid)})
            # A negative status means that a signal has killed it, which counts as a power cut.
            if await process.wait() <= 0:
                return
        finally:
            pid_file.unlink(missing_ok=True)
            await stop_process(process)
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, RESTART_PAUSE_MAX_S)
