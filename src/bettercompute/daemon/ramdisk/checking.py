"""Check the health of a machine's hardware, and put it under load. Nothing here writes to a disk.

`metal.smart` and `metal.burn_in` give the verdicts. Programs are looked up below the machine's root, so that a
simulated machine neither loads its host nor scans the host's disks.

A *burn-in* is the test under load. DCGM is NVIDIA's diagnostic suite, and an Xid is an error code that NVIDIA's driver
logs.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, NoReturn

from bettercompute.daemon.blocking import run_blocking
from bettercompute.daemon.device_settings import XidAction
from bettercompute.daemon.devices import xid_catalogue
from bettercompute.daemon.devices.kernel_log import xid_of
from bettercompute.daemon.handlers import HandlerCancelled, HandlerContext, HandlerFailed, ProgramOutcome
from bettercompute.daemon.instances.passthrough import lacks_nvswitches, nvswitches
from bettercompute.daemon.inventory.host import HostRoot, Unreadable
from bettercompute.daemon.ramdisk.erase_methods import choose_method
from bettercompute.daemon.ramdisk.machine import FoundDisk, Machine
from bettercompute.daemon.tasks import run_with_background
from bettercompute.metal import burn_in, checks, disk_choice, smart
from bettercompute.metal.checks import Check, Outcome
from bettercompute.protocol import messages
from bettercompute.protocol.kinds import MINUTE_MS
from bettercompute.text.quantities import format_duration

__all__: list[str] = []

_SMARTCTL: Final = "usr/sbin/smartctl"
_STRESS: Final = "usr/bin/stress-ng"
_FIO: Final = "usr/bin/fio"
_DMESG: Final = "usr/bin/dmesg"
_DCGMI: Final = "usr/bin/dcgmi"
_HOST_ENGINE: Final = "usr/bin/nv-hostengine"
_NVIDIA_SMI: Final = "usr/bin/nvidia-smi"
_FABRIC_MANAGER: Final = ("usr/bin/nv-fabricmanager", "-c", "/usr/share/nvidia/nvswitch/fabricmanager.cfg")
# This script also starts the subnet manager, which boards since the B200 need.
_FABRIC_SCRIPT: Final = ("usr/bin/nvidia-fabricmanager-start.sh", "--mode", "start")
_MODPROBE: Final = "usr/sbin/modprobe"
_EDAC: Final = "sys/devices/system/edac/mc"
_PCI: Final = "sys/bus/pci/devices"
_ENVIRONMENT: Final = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C"}
_OUTPUT_BYTES_MAX: Final = 4 << 20
_DEFAULT_TIMEOUT_MS: Final = 2 * MINUTE_MS
# How long a load program may take to exit after its run: freeing terabytes of memory takes minutes.
_WIND_DOWN_MS: Final = 15 * MINUTE_MS
_RETRIED_DISKS_MAX: Final = 5
_PRINT_INTERVAL_S: Final = 1
_PROGRESS_INTERVAL_MS: Final = 10 * MINUTE_MS
_FABRIC_TIMEOUT_MS: Final = 10 * MINUTE_MS
_DCGM_TIMEOUT_MS: Final = 90 * MINUTE_MS
_DRIVER_LINE: Final = re.compile(r"(?:NVRM|nvidia-nvswitch[0-9]+): .*")
_READY_POLLS: Final = 60
_READY_POLL_S: Final = 1
# Prefixes of "PCI-VENDOR PCI-CLASS": all of NVIDIA's GPUs, and AMD's GPUs without a display output.
_NVIDIA_GPUS: Final = ("0x10de 0x03",)
_AMD_GPUS: Final = ("0x1002 0x038", "0x1002 0x12")


async def check(
    context: HandlerContext, machine: Machine, payload: messages.MachineCheckPayload
) -> messages.MachineCheckResult:
    """Return a verdict for each part. A bad part gets a failed verdict, but the command succeeds."""
    machine.check_boot(payload.workflow_id)  # fails unless this workflow has booted the ramdisk
    # The serial console test: print a marker for the BMC's console to show. The command ends here, by a cancel.
    if payload.print_mark:
        await _print_until_cancelled(context, checks.console_mark(payload.workflow_id))
    tools = _Tools(context, machine.root)
    burn_in_ms = min(payload.burn_in_ms, checks.BURN_IN_MS_MAX)
    if burn_in_ms and not (machine.root.exists(_STRESS) and machine.root.exists(_FIO)):
        why = (
            "a simulated machine has none"
            if machine.pretend
            else f"the ramdisk lacks them: {checks.REBUILD_RAMDISK_FIX}"
        )
        raise HandlerFailed(checks.OLD_RAMDISK, f"a burn-in needs stress-ng and fio, and {why}")
    await context.progress("reading the disks' health")
    all_disks = await run_blocking(lambda: machine.other_disks(chosen=()))
    disks = [disk for disk in all_disks if disk_choice.built_in([disk.facts])]
    devices = await _smart_devices(tools, disks)
    health = await _health(tools, devices)
    verdicts = [smart.verdict(device.name, each) for device, each in zip(devices, health, strict=True)]
    verdicts += [await _check_purge(context, machine, disk) for disk in disks]
    # A `Check` has a name, a part (empty: the whole machine), an outcome, a reason code and a message.
    if not disks:
        fix = "check the cables, and create a volume if it has a RAID controller"
        verdicts.append(Check("smart", "", Outcome.FAILED, "no-disk", f"the ramdisk finds no built-in disk: {fix}"))
    if burn_in_ms:
        verdicts += await _burn_in(tools, disks, duration_ms=burn_in_ms)
        health_after = await _health(tools, devices)
        for device, before, after in zip(devices, health, health_after, strict=True):
            if verdict := smart.verdict_after_load(device.name, before=before, after=after):
                verdicts.append(verdict)
    else:
        verdicts.append(Check("burn-in", "", Outcome.SKIPPED, "not-asked", "--burn-in 2h puts the machine under load"))
    return messages.MachineCheckResult(checks=[messages.MachineCheck(**each._asdict()) for each in verdicts])


@dataclass(frozen=True, slots=True)
class _Tools:
    context: HandlerContext
    root: HostRoot

    async def run(
        self, program: str, *arguments: str, timeout_ms: int = _DEFAULT_TIMEOUT_MS, wrapper: Sequence[str] = ()
    ) -> ProgramOutcome:
        """Return how a program has ended. One that is missing ends with 127, as in a shell."""
        argv = [*wrapper, str(self.root.folder / program), *arguments]
        try:
            return await self.context.run_program(
                argv, environment=_ENVIRONMENT, timeout_ms=timeout_ms, limit_bytes=_OUTPUT_BYTES_MAX, keep_last=True
            )
        except OSError as error:
            return ProgramOutcome(127, b"", f"{program} cannot be started: {error.strerror}".encode())


class _SmartDevice(NamedTuple):
    name: str
    arguments: tuple[str, ...]
    """The arguments of smartctl that select this disk."""


async def _print_until_cancelled(context: HandlerContext, mark: str) -> NoReturn:
    """Print the mark to standard error, which the ramdisk copies to the screen and to each serial port."""
    while not context.cancelled.is_set():
        await run_blocking(partial(print, f"testing the serial console: {mark}", file=sys.stderr, flush=True))
        await asyncio.sleep(_PRINT_INTERVAL_S)
    raise HandlerCancelled


async def _smart_devices(tools: _Tools, disks: Sequence[FoundDisk]) -> list[_SmartDevice]:
    """Return the disks to query, including the member disks of hardware RAID volumes."""
    devices = [_SmartDevice(str(disk), (str(disk.path),)) for disk in disks]
    serials = {disk.facts.serial for disk in disks}
    for path, kind in smart.raid_members(_decoded((await tools.run(_SMARTCTL, "--json", "--scan")).stdout)):
        arguments = (f"--device={kind}", path)
        serial = smart.read(_decoded((await tools.run(_SMARTCTL, "--json", "--info", *arguments)).stdout)).serial
        if not serial or serial not in serials:  # a controller lists the disks that it passes through, too
            devices.append(_SmartDevice(f"{serial or path} ({kind})", arguments))
    return devices


async def _health(tools: _Tools, devices: Sequence[_SmartDevice]) -> list[smart.Health]:
    query = partial(tools.run, _SMARTCTL, "--json=o", "--all")
    outcomes = await asyncio.gather(*(query(*device.arguments) for device in devices))
    # A controller answers for one disk at a time, so a sound disk may have waited behind a dead one.
    timed_out = [index for index, outcome in enumerate(outcomes) if outcome.timed_out]
    for index in timed_out[:_RETRIED_DISKS_MAX]:
        outcomes[index] = await query(*devices[index].arguments)
    found = [smart.TIMED_OUT if outcome.timed_out else smart.read(_decoded(outcome.stdout)) for outcome in outcomes]
    for index, device in enumerate(devices):
        if found[index].is_scsi:  # query it again, with its log of pending defects
            with_defects = smart.read(_decoded((await query("--log=defects", *device.arguments)).stdout))
            if not with_defects.unknown:  # `unknown` says why a disk has reported no health
                found[index] = with_defects
    return found


async def _check_purge(context: HandlerContext, machine: Machine, disk: FoundDisk) -> Check:
    """Check that a disk can be purged: choose the method as a wipe does, without running it."""
    verdict = partial(Check, "purge", str(disk))
    if disk.facts.read_only:
        return verdict(Outcome.FAILED, "disk-read-only", "it is read-only, so no wipe can erase it: replace the disk")
    try:
        method = await choose_method(context, machine, disk, level=messages.WIPE_LEVEL_PURGE, spared=())
    except HandlerFailed as failure:
        if failure.reason != "erase-not-supported":
            return verdict(Outcome.SKIPPED, failure.reason, failure.message)
        # Keep only the cause, which ends the message of `erase_methods._not_supported`.
        return verdict(Outcome.WARNING, "no-purge", failure.message.rpartition("as asked; ")[2])
    if method.unlock is not None:
        return verdict(Outcome.FAILED, "disk-locked", "an ATA password locks it: wipe it at the level purge")
    return verdict(Outcome.OK, message=f"by {method.name}")


async def _burn_in(tools: _Tools, disks: Sequence[FoundDisk], *, duration_ms: int) -> list[Check]:
    async def load() -> list[Check]:
        reads = (_stress_disk(tools, disk, duration_ms) for disk in disks if disk.facts.size_bytes)
        return list(await asyncio.gather(_stress_cpus_and_memory(tools, duration_ms), *reads))

    log_before = await _kernel_log(tools)
    nvidia, amd = await run_blocking(lambda: (_gpus(tools.root, _NVIDIA_GPUS), _gpus(tools.root, _AMD_GPUS)))
    verdicts = await run_with_background(load(), _count_down(tools.context, duration_ms))
    # The GPUs are tested after the load of CPUs, memory and disks has ended.
    nvidia_verdict = await _test_gpus(tools, nvidia)
    nvidia_verdict = _fail_on_xid(nvidia_verdict, await _kernel_log(tools) or "")
    if nvidia or nvidia_verdict.outcome == Outcome.FAILED:  # the only GPU may have left the bus before the load
        verdicts.append(await _fail_if_off_bus(tools, nvidia_verdict, nvidia))
    if amd:
        amd_verdict = Check("burn-in", "AMD GPUs", Outcome.SKIPPED, "no-gpu-test", "only NVIDIA's GPUs are tested")
        verdicts.append(await _fail_if_off_bus(tools, amd_verdict, amd))
    verdicts.append(burn_in.ecc_verdict(await run_blocking(lambda: _ecc_errors(tools.root))))
    return [*verdicts, burn_in.log_verdict(before=log_before, after=await _kernel_log(tools))]


async def _count_down(context: HandlerContext, duration_ms: int) -> None:
    for left_ms in range(duration_ms, 0, -_PROGRESS_INTERVAL_MS):
        await context.progress(f"burn-in, {format_duration(left_ms)} left")
        await asyncio.sleep(min(left_ms, _PROGRESS_INTERVAL_MS) / 1000)


async def _stress_cpus_and_memory(tools: _Tools, duration_ms: int) -> Check:
    # All memory workers together use 85%. The rest of the memory is for the ramdisk, which has no swap.
    # A count of 0 starts one worker for each CPU.
    workers = ("--cpu", "0", "--vm", "0", "--vm-bytes", "85%", "--vm-keep", "--verify")
    outcome = await tools.run(
        *(_STRESS, *workers, "--temp-path", str(tools.context.state_dir), "--timeout", f"{duration_ms // 1000}s"),
        timeout_ms=duration_ms + _WIND_DOWN_MS,
        wrapper=("nice", "-n", "19"),  # the daemon must keep its session
    )
    return burn_in.stress_verdict(
        outcome.exit_code, _decoded(outcome.stdout + outcome.stderr), timed_out=outcome.timed_out
    )


async def _stress_disk(tools: _Tools, disk: FoundDisk, duration_ms: int) -> Check:
    job = ("--name=burn-in", f"--filename={disk.path}", "--rw=read", "--bs=1M", "--direct=1", "--ioengine=libaio")
    outcome = await tools.run(
        *(_FIO, "--readonly", "--output-format=json", *job, "--iodepth=8", "--time_based"),
        f"--runtime={duration_ms // 1000}",
        timeout_ms=duration_ms + _WIND_DOWN_MS,
    )
    return burn_in.disk_read_verdict(
        str(disk),
        outcome.exit_code,
        _decoded(outcome.stdout),
        errors=_decoded(outcome.stderr),
        timed_out=outcome.timed_out,
    )


async def _test_gpus(tools: _Tools, gpus: Mapping[str, str]) -> Check:
    if not gpus or not tools.root.exists(_DCGMI):
        why = "the ramdisk has no DCGM: build it with NVIDIA's driver and DCGM"
        return burn_in.untested_gpus_verdict("no-dcgm", why, gpus=gpus, log=await _kernel_log(tools) or "")
    await tools.context.progress(f"burn-in, DCGM's tests of level {burn_in.DCGM_LEVEL}")
    if obstacle := await _start_fabric(tools, gpus):
        return burn_in.untested_gpus_verdict(*obstacle, gpus=gpus, log=await _kernel_log(tools) or "")
    await tools.run(_NVIDIA_SMI, "--persistence-mode=1")  # without it, DCGM warns of every GPU

    async def serve() -> None:
        # The ramdisk has no systemd to start DCGM's host engine. If one runs already, this one exits at once.
        await tools.run(_HOST_ENGINE, "--no-daemon", timeout_ms=tools.context.timeout_ms)

    async def diagnose() -> ProgramOutcome:
        for _ in range(_READY_POLLS):
            if not (await tools.run(_DCGMI, "discovery", "--list")).exit_code:
                break
            await asyncio.sleep(_READY_POLL_S)
        return await tools.run(_DCGMI, "diag", "-r", str(burn_in.DCGM_LEVEL), "-j", timeout_ms=_DCGM_TIMEOUT_MS)

    outcome = await run_with_background(diagnose(), serve())
    return burn_in.gpu_verdict(
        _decoded(outcome.stdout),
        errors=_decoded(outcome.stderr),
        timed_out=outcome.timed_out,
        gpus=gpus,
        log=await _kernel_log(tools) or "",
    )


async def _fail_if_off_bus(tools: _Tools, verdict: Check, gpus: Mapping[str, str]) -> Check:
    """Fail the verdict if a GPU has left the bus. A hot-plug port removes it from sysfs, so no test would notice."""
    if gone := sorted(gpus.keys() - await run_blocking(lambda: _entries_or_empty(tools.root, _PCI))):
        message = f"{checks.join_first_sentences(gone)} has left the bus during the burn-in: reseat or replace that GPU"
        return verdict._replace(outcome=Outcome.FAILED, reason="gpu-dead", message=message)
    return verdict


def _fail_on_xid(verdict: Check, log: str) -> Check:
    """Fail a passed or skipped GPU verdict if the driver has logged an Xid error on which a node would act."""
    if verdict.outcome == Outcome.FAILED:
        return verdict
    # `xid_of` parses records of /dev/kmsg, so each line of dmesg gets a dummy record header.
    for xid in filter(None, (xid_of(f"0,0,;{line}".encode()) for line in _DRIVER_LINE.findall(log))):
        if xid.is_of_switch and xid_catalogue.is_fatal_for_switch(xid):
            message = f"SXid {xid.number} ({xid.text}) of the NVSwitch {xid.address}: reseat or replace its board"
        elif not xid.is_of_switch and xid_catalogue.action_of(xid, overrides={}) is not XidAction.IGNORE:
            message = f"{xid_catalogue.describe(xid)}: reseat or replace the GPU {xid.address}"
        else:
            continue
        return verdict._replace(outcome=Outcome.FAILED, reason="gpu-dead", message=f"the driver reports {message}")
    return verdict


async def _start_fabric(tools: _Tools, gpus: Mapping[str, str]) -> tuple[str, str] | None:
    """Start Fabric Manager, without which CUDA does not run on a board with NVSwitches.

    Return (reason code, message) if it cannot be started, and otherwise None.
    """
    if await run_blocking(lambda: nvswitches(tools.root)):
        command = _FABRIC_MANAGER
    elif await run_blocking(lambda: lacks_nvswitches(tools.root, gpus)):  # NVSwitches that are not PCI devices
        command = _FABRIC_SCRIPT
        await tools.run(_MODPROBE, "ib_umad")
    else:
        return None
    if not tools.root.exists(command[0]):
        return "no-fabric-manager", "they have NVSwitches: build the ramdisk with the driver's Fabric Manager"
    # The command returns once Fabric Manager's daemon runs, in a session of its own.
    outcome = await tools.run(*command, timeout_ms=_FABRIC_TIMEOUT_MS)
    if outcome.exit_code:
        last_output = burn_in.output_tail(_decoded(outcome.stdout + outcome.stderr))
        return (
            checks.INCOMPLETE,
            f"Fabric Manager has not started ({last_output}): check that it has the driver's version",
        )
    for _ in range(_READY_POLLS):  # the GPUs join the fabric only now
        if b"In Progress" not in (await tools.run(_NVIDIA_SMI, "--query")).stdout:
            break
        await asyncio.sleep(_READY_POLL_S)
    return None


async def _kernel_log(tools: _Tools) -> str | None:
    outcome = await tools.run(_DMESG)
    return None if outcome.exit_code else _decoded(outcome.stdout)


def _gpus(root: HostRoot, kinds: tuple[str, ...]) -> dict[str, str]:
    """Return the PCI device id (the model) of each GPU of these kinds, by its PCI address."""
    device_ids = {}
    for address in _entries_or_empty(root, _PCI):
        folder = f"{_PCI}/{address}"
        vendor, class_code = _text_or_empty(root, f"{folder}/vendor"), _text_or_empty(root, f"{folder}/class")
        if f"{vendor} {class_code}".startswith(kinds):
            device_ids[address] = _text_or_empty(root, f"{folder}/device")
    return device_ids


def _ecc_errors(root: HostRoot) -> Mapping[str, int] | None:
    """Return the errors of each memory module, or else of its controller. None: the machine counts no ECC errors."""

    def count(prefix: str) -> int:
        # EDAC counts corrected (ce) and uncorrected (ue) errors.
        return sum(
            int(text) for kind in ("ce", "ue") if (text := _text_or_empty(root, f"{prefix}{kind}_count")).isdecimal()
        )

    errors: dict[str, int] = {}
    controllers = [name for name in _entries_or_empty(root, _EDAC) if root.exists(f"{_EDAC}/{name}/ce_count")]
    for controller in controllers:
        folder = f"{_EDAC}/{controller}"
        errors_by_module = {
            _text_or_empty(root, f"{folder}/{name}/dimm_label") or f"{controller}/{name}": module_errors
            for name in _entries_or_empty(root, folder)
            if name.startswith(("dimm", "rank")) and (module_errors := count(f"{folder}/{name}/dimm_"))
        }
        errors |= errors_by_module or {f"the memory of controller {controller}": count(f"{folder}/")}
    return errors if controllers else None


def _entries_or_empty(root: HostRoot, path: str) -> list[str]:
    with contextlib.suppress(Unreadable):
        return root.entries(path)
    return []


def _text_or_empty(root: HostRoot, path: str) -> str:
    with contextlib.suppress(Unreadable):
        return root.text(path)
    return ""


def _decoded(output: bytes) -> str:
    return output.decode(errors="replace")
