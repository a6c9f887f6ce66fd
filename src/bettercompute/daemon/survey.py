"""Assess a host as a newly started daemon would, read-only, so that it is safe beside running instances.

A *recording* holds the answers of a real host, so that tests can *replay* them without the hardware. The *tape* stores
or replays these answers. The *verdicts* are what the daemon concludes from them.

A survey depends on nothing but the hardware's answers, so a replay must come to the same verdicts. In that it differs
from the command `better-compute capacity check`, which also uses what the daemon remembers, and boots guests.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from bettercompute.daemon.blocking import run_blocking
from bettercompute.daemon.devices import setup
from bettercompute.daemon.devices.driver import Driver
from bettercompute.daemon.devices.health import Health, address_of
from bettercompute.daemon.devices.nvidia import NvidiaGpus
from bettercompute.daemon.devices.ports import DeviceFailed, Ports
from bettercompute.daemon.devices.records import FileRecords
from bettercompute.daemon.devices.systemd import SystemdUnits
from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.handlers._record_replay import recording_host_root
from bettercompute.daemon.handlers._recorded import RecordingStep, message_to_full_dict
from bettercompute.daemon.instances import passthrough
from bettercompute.daemon.inventory.canonical import SECTION_CLASSES
from bettercompute.daemon.inventory.collection import collect_all
from bettercompute.daemon.inventory.findings import Findings
from bettercompute.daemon.inventory.gpu_holders import module_holding
from bettercompute.daemon.inventory.gpus import is_virtual_function
from bettercompute.daemon.inventory.host import HostRoot
from bettercompute.daemon.inventory.places import PCI
from bettercompute.daemon.recording.query_recorder import QueryRecorder, decode_bytes, encode_bytes
from bettercompute.errors import Unavailable

__all__: list[str] = []

_SURVEY_S: Final = 240.0
_KERNEL_LOG: Final = "dev/kmsg"
# A line of /dev/kmsg that comes from the kernel itself (priority 0 to 7), and from a GPU, VFIO or IOMMU driver.
_DRIVER_RECORD: Final = re.compile(rb"^[0-7],[^;\n]*;(?:NVRM|nvidia|vfio-pci|DMAR|AMD-Vi).*", re.MULTILINE)
_RECORDS_MAX: Final = 200_000
_KEPT_RECORDS_MAX: Final = 1_000
# Each record in the copy of the kernel log is padded to this size. The daemon reads the log in chunks whose size is a
# multiple of it, so no chunk ends inside a record.
_RECORD_BYTES: Final = 1_024


async def survey(host: HostRoot, tape: QueryRecorder | None = None) -> RecordingStep:
    """Return the step `survey` of a recording, also if the hardware hangs."""
    step = RecordingStep("survey", tape=tape)
    with contextlib.suppress(HandlerFailed), step.running():
        try:
            with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
                async with asyncio.timeout(_SURVEY_S):
                    # `root` reads through `step.tape`, which `step.running()` has put into a context variable.
                    # With `only_kept` it returns each answer as the tape keeps it, without private data, so a live
                    # survey sees only what its replay will see.
                    # Files that the daemon opens directly bypass the tape, so `root.folder` gets copies of them.
                    root = replace(recording_host_root(host, only_kept=True), folder=Path(folder))
                    await run_blocking(partial(_copy_device_files, host, root, step.tape))
                    await _add_verdicts(root, step.verdicts)
        except (OSError, Unavailable, DeviceFailed) as error:
            raise HandlerFailed(getattr(error, "reason", "host-error"), str(error) or "it took too long") from None
    return step


async def _add_verdicts(root: HostRoot, verdicts: dict[str, Any]) -> None:
    for name, section in (await run_blocking(partial(collect_all, root))).items():
        verdicts[name] = message_to_full_dict(SECTION_CLASSES[name].FromString(section.body))
    for version_field in ("daemon_version", "daemon_commit"):  # a replay by another build would differ in these
        verdicts["software"].pop(version_field)
    verdicts["setup"] = [warning.reason for warning in await run_blocking(partial(setup.remarks, root))]
    # The device code's interfaces to the host. No program can run, and `joins_cluster` always returns False.
    ports = Ports(
        gpus=NvidiaGpus(lambda: root, run_program=_no_program, path=""),
        units=SystemdUnits(root.folder, root=lambda: root, run_program=_no_program, path="", joins_cluster=bool),
        records=FileRecords(root.folder / "records"),
    )
    async with contextlib.AsyncExitStack() as stack:
        driver = Driver(ports.gpus, ports.timing)  # runs the calls to the GPU driver
        stack.push_async_callback(driver.close)
        devices = await driver.look()
        health = Health(ports, driver)
        # A device's `no_passthrough` is a sentence with the reason. The verdict says only whether there is a reason.
        verdicts["devices"] = [
            message_to_full_dict(device) | {"no_passthrough": bool(device.no_passthrough)} for device in devices
        ]
        addresses = sorted(set(map(address_of, devices)))
        # `in_guests` says whether guests could be given these GPUs. No guest is started for it.
        verdicts["in_guests"] = await run_blocking(partial(_passthrough_verdicts, root, addresses))
        verdicts["health"] = {}
        for address, reading in (await health.check(addresses)).items():
            fault = health.fault_of(address)
            fault_fields = (
                {"fault": fault.reason, "usable": fault.usable, "message": fault.message} if fault else {"fault": ""}
            )
            # `parts` are the UUIDs of the GPU's MIG instances.
            verdicts["health"][address] = asdict(reading) | {"parts": sorted(reading.parts or ())} | fault_fields


def _passthrough_verdicts(root: HostRoot, addresses: list[str]) -> dict[str, Any]:
    """Return the verdicts on passing the GPUs at these PCI addresses through to VMs."""
    return {
        "lacks_iommu": bool(passthrough.why_no_passthrough(root)),
        "nvswitches": passthrough.nvswitches(root),
        "one_gpu_lacks_nvswitches": passthrough.lacks_nvswitches(root, addresses[:1]),
        "all_gpus_lack_nvswitches": passthrough.lacks_nvswitches(root, addresses),
        "held_by_a_module": [address for address in addresses if module_holding(root, address)],
    }


async def _no_program(*_: Any, **__: Any) -> Any:
    raise FileNotFoundError


def _copy_device_files(host: HostRoot, root: HostRoot, tape: QueryRecorder) -> None:
    """Record or replay the files that the daemon opens directly, and write copies below the survey's folder."""
    functions = Findings(root).entries(PCI, expected=False)
    # For an SR-IOV virtual function, also copy the config space of the physical function that `physfn` links to.
    functions += [f"{address}/physfn" for address in functions if is_virtual_function(root, address)]
    readers = {f"{PCI}/{function}/config": _config_header for function in functions}
    readers[_KERNEL_LOG] = _driver_records
    for path, read in readers.items():
        if tape.is_replay:
            stored = tape.answer(f"open {path}", absent=None)
        else:
            stored = None
            with contextlib.suppress(OSError):
                stored = read(host.folder / path)
            tape.note(f"open {path}", stored)
        if stored is not None:
            _write_copy(root.folder, path, stored)


def _write_copy(folder: Path, path: str, stored: Any) -> None:
    """Write a recorded file below `folder`. `stored` is the lines of the kernel log, or a file's encoded bytes."""
    file = folder / path
    if not file.resolve().is_relative_to(folder.resolve()):  # in a replay, the path comes from the recording
        return
    file.parent.mkdir(parents=True, exist_ok=True)
    if isinstance(stored, list):
        file.write_bytes(b"".join(line.encode()[: _RECORD_BYTES - 1].ljust(_RECORD_BYTES, b"\n") for line in stored))
    else:
        file.write_bytes(decode_bytes(stored))


def _config_header(path: Path) -> Any:
    """Return only the header of a PCI config space: the capabilities after it have the device's serial number."""
    with path.open("rb", buffering=0) as file:
        return encode_bytes(file.read(64))


def _driver_records(path: Path) -> list[str]:
    """Return the kernel's records about GPUs and the IOMMU, without the names of customers' programs."""
    lines = _DRIVER_RECORD.findall(b"".join(_records(path)))[-_KEPT_RECORDS_MAX:]
    return [re.sub(r"name=.*?(?=, |$)", "name=...", line.decode(errors="replace")) for line in lines]


def _records(path: Path) -> Iterator[bytes]:
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC), "rb", buffering=0) as log:
        for _ in range(_RECORDS_MAX):
            with contextlib.suppress(BrokenPipeError):  # the kernel has overwritten records
                if not (record := log.read(8 << 10)):
                    return
                yield record
