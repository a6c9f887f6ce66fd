"""An HGX H100 below a folder: its PCI bus, NVML, `nvidia-smi`, and the services that such a machine runs.

It refuses what nvidia-smi's manual and the reports of owners say that the driver refuses:

- No reset while a process other than Fabric Manager has the GPU open, in persistence mode, or with nvidia_drm.
- Without Fabric Manager, the GPUs behind NVSwitches are reset only all together, and do not join the fabric again.
- ECC and MIG mode change only with a reset and outlast it, and MIG mode not at all while there are parts.
- A reset erases the count of errors, the power limit and the compute mode, and carries out a pending repair of memory.

All state is in files, because it serves several processes: `python hgx.py FOLDER PROGRAM ARGUMENTS` is `nvidia-smi` or
`systemctl`. A file in `gpus/ADDRESS/` makes something go wrong: `hangs`, `crashes`, `lost`, `remap-failed`,
`uncorrected`, `link-down`, `braked`, `capped`, `narrow`, `refuses-reset`, `reset-hangs`, `requires-reset`,
`remap-pending`, `remaps-used-up`, `sram-threshold`, `serial-unreadable`. `field-N` has the value of NVML's field N.
`pids/PID` names the device on which NVML lists a process. `slow_nvml` makes any call slow.
"""

# ruff: noqa: N802, T201 - the functions have NVML's names, and the programs print

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

ADDRESSES = tuple(f"0000:{bus}:00.0" for bus in ("1b", "2a", "3c", "5d", "9a", "ab", "ba", "db"))
SWITCHES = tuple(f"0000:0{bus}:00.0" for bus in (7, 8, 9))
FABRIC_MANAGER, EXPORTER = "nvidia-fabricmanager.service", "dcgm-exporter.service"
MODEL = "NVIDIA H100 80GB HBM3"

_PROGRAMS = {FABRIC_MANAGER: "nv-fabricmanager", EXPORTER: "dcgm-exporter"}
_AFTER_RESET = {"PowerManagementLimit": 700_000, "ComputeMode": 0}
_PYNVML = """
import importlib.machinery, importlib.util, sys
spec = importlib.machinery.PathFinder.find_spec("pynvml", [path for path in sys.path if path != {modules!r}])
real = sys.modules["pynvml"] = importlib.util.module_from_spec(spec)
spec.loader.exec_module(real)
sys.path.append({here!r})
import hgx
nvml = hgx.Nvml(hgx.Hgx({folder!r}))
vars(real).update({{name: getattr(nvml, name) for name in hgx.FUNCTIONS}})
"""


def uuid_of(address):
    return f"GPU-{ADDRESSES.index(address) + 1}"


class Hgx:
    """The machine. `modules` is a folder whose `pynvml` is this machine's."""

    def __init__(self, folder):
        self.folder = Path(folder)
        self.modules = self.folder / "modules"

    def install(self, *, programs, count=8, switches=True, services=True):
        """Make its files, and put nvidia-smi into a folder of programs. Without `services` nothing runs on it."""
        for name in ("dev", "pids", "units", "modules", "bin", "proc"):
            (self.folder / name).mkdir(parents=True)
        for name in ("resets", "systemctl.log", "dev/kmsg", *(["dev/nvidia-nvswitchctl"] if switches else [])):
            (self.folder / name).touch()
        for minor, address in enumerate(ADDRESSES[:count]):
            (self.folder / f"dev/nvidia{minor}").touch()
            self.gpu(address).mkdir(parents=True)
            modes = {"EccMode": 1, "MigMode": 0, "PersistenceMode": 0, "pending": {}, "parts": [], "fabric_reads": 0}
            self.save(address, modes | _AFTER_RESET)
            self._add_to_bus(address, "0x030200", "nvidia", numa_node=minor // 4)
        for address in SWITCHES if switches else ():
            self._add_to_bus(address, "0x068000", "nvidia-nvswitch", numa_node=0)
        values = {"modules": str(self.modules), "here": str(Path(__file__).parent), "folder": str(self.folder)}
        (self.modules / "pynvml.py").write_text(_PYNVML.format(**values))
        programs.mkdir(parents=True, exist_ok=True)
        for name in ("nvidia-smi", *(["systemctl"] if services else [])):
            (programs / name).write_text(
                f'#!/bin/sh\nexec "{sys.executable}" -S "{__file__}" "{self.folder}" {name} "$@"\n'
            )
            (programs / name).chmod(0o755)
        if services:
            for name in ("run/systemd/system", "etc/systemd/system"):
                (self.folder / name).mkdir(parents=True)
            self.systemctl("start", FABRIC_MANAGER, EXPORTER)
            for address in self.addresses():
                self.change(address, PersistenceMode=1)
        return self

    def power_off(self):
        for name in _PROGRAMS:
            self._stop(name)
        for file in self.folder.glob("gpus/*/*hangs"):
            file.unlink()

    def gpu(self, address):
        return self.folder / "gpus" / address

    def has(self, address, name):
        return (self.gpu(address) / name).exists()

    def addresses(self):
        """Return the GPUs that NVIDIA's driver has."""
        links = {address: self.folder / "sys/bus/pci/devices" / address / "driver" for address in ADDRESSES}
        return [address for address, link in links.items() if link.is_symlink() and link.readlink().name == "nvidia"]

    def state(self, address):
        return json.loads((self.gpu(address) / "state").read_text())

    def save(self, address, state):
        new = self.gpu(address) / f"state.{os.getpid()}.{time.monotonic_ns()}"
        new.write_text(json.dumps(state))
        new.replace(self.gpu(address) / "state")

    def change(self, address, **values):
        self.save(address, self.state(address) | values)

    def resets(self):
        return (self.folder / "resets").read_text().split()

    def services(self):
        """Return the pid of each that runs."""
        files = (file for file in (self.folder / "units").iterdir() if file.name in _PROGRAMS)
        return {file.name: int(file.read_text()) for file in files}

    def log(self, text, *, priority=4):
        with (self.folder / "dev/kmsg").open("r+") as file:
            sequence = len(file.readlines())
            file.write(f"{priority},{sequence},{sequence}000,-;{text}\n")

    def log_xid(self, address, number):
        self.log(f"NVRM: Xid (PCI:{address[:-2]}): {number}, pid=4711, name=python, as the driver says")

    def nvidia_smi(self, verb, ids):
        assert verb == "--gpu-reset"
        names = {name: address for address in self.addresses() for name in (address, uuid_of(address))}
        if not (gpus := [names[name] for name in ids.removeprefix("--id=").split(",") if name in names]):
            print("No devices were found")
            return 6
        has_drm = (self.folder / "sys/module/nvidia_drm").exists()
        is_tied = self._has_switches() and FABRIC_MANAGER not in self.services() and gpus != self.addresses()
        for address in gpus:
            while self.has(address, "reset-hangs"):
                time.sleep(0.1)  # it hangs until a test removes the file
            is_used = has_drm or self.state(address)["PersistenceMode"] or self._openers(address)
            if is_tied or is_used or self.has(address, "refuses-reset") or self.has(address, "lost"):
                why = "Its NVLink peers must be reset with it" if is_tied else "In use by another client"
                print(f"The following GPUs could not be reset:\n  GPU 0000{address}: {why}")
                return 255
        for address in gpus:
            for name in ("uncorrected", "requires-reset", "remap-pending", "field-31", "field-230"):
                (self.gpu(address) / name).unlink(missing_ok=True)
            self.change(address, **self.state(address)["pending"], **_AFTER_RESET, pending={}, parts=[], fabric_reads=2)
        with (self.folder / "resets").open("a") as file:
            file.write(",".join(gpus) + "\n")
        print("All done.")
        return 0

    def systemctl(self, *words):
        with (self.folder / "systemctl.log").open("a") as file:
            file.write(" ".join(words) + "\n")
        verb, *units = (word for word in words if not word.startswith("-"))
        for name in units:
            is_active = (self.folder / "units" / name).exists()
            if verb == "is-active":
                print("active" if is_active else "inactive")
            elif verb == "start" and not is_active:
                (self.folder / "units" / name).write_text(str(self._start(name)))
            elif verb == "stop":
                self._stop(name)
        return 0

    def _start(self, unit):
        """Start a service that has every GPU open, and return its pid."""
        if unit not in _PROGRAMS:
            return 0
        program = self.folder / "bin" / _PROGRAMS[unit]
        if not program.exists():
            program.symlink_to("/bin/sleep")
        files = (self.folder / f"dev/nvidia{ADDRESSES.index(address)}" for address in self.addresses())
        opened = " ".join(f'{{fd}}<"{file}"' for file in files)
        script = f'exec {opened}; "{program}" 900 </dev/null >/dev/null 2>&1 & echo $!'
        pid = int(subprocess.check_output(["/bin/bash", "-c", script], start_new_session=True))
        while Path(f"/proc/{pid}/comm").read_text().strip() == "bash":
            time.sleep(0.005)  # it is no child of ours, so it cannot be waited for
        return pid

    def _stop(self, unit):
        if pid := self.services().get(unit):
            os.kill(pid, signal.SIGKILL)
            while _runs(pid):
                time.sleep(0.005)  # it is no child of ours, so it cannot be waited for
        (self.folder / "units" / unit).unlink(missing_ok=True)

    def _openers(self, address):
        device, found = str(self.folder / f"dev/nvidia{ADDRESSES.index(address)}"), set()
        for file in Path("/proc").glob("[0-9]*/fd"):
            with contextlib.suppress(OSError):
                if any(str(link.readlink()) == device for link in file.iterdir()):
                    found.add(int(file.parent.name))
        return found - {self.services().get(FABRIC_MANAGER)}

    def _has_switches(self):
        return (self.folder / "dev/nvidia-nvswitchctl").exists()

    def _add_to_bus(self, address, kind, driver, *, numa_node):
        (pci := self.folder / "sys/bus/pci/devices" / address).mkdir(parents=True)
        device = "0x22a3" if address in SWITCHES else "0x2330"
        for name, text in {"vendor": "0x10de", "device": device, "class": kind, "numa_node": numa_node}.items():
            (pci / name).write_text(f"{text}\n")
        (pci / "config").write_bytes(b"\xde\x10")
        (pci / "driver").symlink_to(f"../../drivers/{driver}")


class Nvml:
    """Has the names of the module `pynvml`. A handle is an address, or the UUID of a part."""

    def __init__(self, machine):
        import pynvml

        self._machine, self._real = machine, pynvml

    def __getattr__(self, name):
        kind, _, setting = name.removeprefix("nvmlDevice").partition("et")
        if setting in _SETTINGS:
            return lambda *arguments: (self._get if kind == "G" else self._set)(setting, *arguments)
        if name in _UNSUPPORTED:
            return self._unsupported
        assert not name.startswith("nvmlDevice"), f"the stand-in lacks {name}"
        return getattr(self._real, name)

    def nvmlInit(self):
        if (error := self._machine.folder / "init-error").exists():
            self._fail(error.read_text())
        if not self._machine.addresses():
            self._fail("DRIVER_NOT_LOADED")

    def nvmlShutdown(self):
        pass

    def nvmlSystemGetDriverVersion(self):
        return "570.158.01"

    nvmlSystemGetNVMLVersion = nvmlSystemGetDriverVersion  # noqa: N815 - NVML's name

    def nvmlSystemGetCudaDriverVersion(self):
        return 12080

    def nvmlDeviceGetCount(self):
        return len(self._machine.addresses())

    def nvmlDeviceGetHandleByIndex(self, index):
        return self.nvmlDeviceGetHandleByPciBusId(self._machine.addresses()[index])

    def nvmlDeviceGetHandleByUUID(self, uuid):
        return self.nvmlDeviceGetHandleByPciBusId(next((one for one in ADDRESSES if uuid_of(one) == uuid), ""))

    def nvmlDeviceGetHandleByPciBusId(self, address):
        if address not in self._machine.addresses():
            self._fail("NOT_FOUND")
        while self._machine.has(address, "hangs"):
            time.sleep(0.05)  # it hangs until a test removes the file
        if self._machine.has(address, "crashes"):
            os.kill(os.getpid(), signal.SIGKILL)
        return self._fail("GPU_IS_LOST") if self._machine.has(address, "lost") else address

    def nvmlDeviceGetIndex(self, gpu):
        return self._machine.addresses().index(gpu)

    def nvmlDeviceGetMinorNumber(self, gpu):
        return ADDRESSES.index(gpu)

    def nvmlDeviceGetPciInfo(self, gpu):
        return self._real.nvmlPciInfo_t(busId=f"0000{gpu.upper()}".encode())

    def nvmlDeviceGetUUID(self, gpu):
        return uuid_of(gpu) if gpu in ADDRESSES else gpu

    def nvmlDeviceGetName(self, gpu):
        return MODEL if gpu in ADDRESSES else f"{MODEL} MIG 3g.40gb"

    def nvmlDeviceGetMemoryInfo(self, gpu):
        return SimpleNamespace(total=(80 if gpu in ADDRESSES else 40) << 30, used=0)

    def nvmlDeviceGetMaxMigDeviceCount(self, _gpu):
        return 7

    def nvmlDeviceGetMigDeviceHandleByIndex(self, gpu, index):
        return [*self._machine.state(gpu)["parts"], *[None] * 7][index] or self._fail("NOT_FOUND")

    def nvmlDeviceGetRemappedRows(self, gpu):
        self._require_no_reset(gpu)
        failed, pending, used_up = (
            int(self._machine.has(gpu, name)) for name in ("remap-failed", "remap-pending", "remaps-used-up")
        )
        return 0, 8 * failed + pending + 512 * used_up, pending, failed

    def nvmlDeviceGetSramEccErrorStatus(self, gpu, status):
        if status._obj.version != self._real.nvmlEccSramErrorStatus_v1:
            self._fail("ARGUMENT_VERSION_MISMATCH")
        status._obj.bThresholdExceeded = self._machine.has(gpu, "sram-threshold")

    def nvmlDeviceGetFieldValues(self, gpu, fields):
        """The call succeeds also for a field that the GPU lacks, whose value is then undefined."""
        values = (self._real.c_nvmlFieldValue_t * len(fields))()
        for one, field in zip(values, fields, strict=True):
            one.fieldId, one.nvmlReturn, one.value.uiVal = field, self._real.NVML_ERROR_NOT_SUPPORTED, 0xDEAD
            with contextlib.suppress(FileNotFoundError):
                one.value.uiVal, one.nvmlReturn = int((self._machine.gpu(gpu) / f"field-{field}").read_text()), 0
        return values

    def nvmlDeviceGetSerial(self, gpu):
        if gpu in ADDRESSES and self._machine.has(gpu, "serial-unreadable"):
            self._fail("CORRUPTED_INFOROM")
        return f"165000000000{ADDRESSES.index(gpu)}" if gpu in ADDRESSES else self._unsupported()

    def nvmlDeviceGetTotalEccErrors(self, gpu, kind, _since):
        is_uncorrected = kind == self._real.NVML_MEMORY_ERROR_TYPE_UNCORRECTED
        return int(self._machine.has(gpu, "uncorrected")) if is_uncorrected else 57

    def nvmlDeviceGetCurrentClocksEventReasons(self, gpu):
        """`capped`: a customer has lowered its clocks and its power limit."""
        return 0x88 * self._machine.has(gpu, "braked") | 0x26 * self._machine.has(gpu, "capped")

    def nvmlDeviceGetCurrPcieLinkWidth(self, gpu):
        return 8 if self._machine.has(gpu, "narrow") else 16

    def nvmlDeviceGetMaxPcieLinkWidth(self, _gpu):
        """It is the card's, whatever its slot has."""
        return 16

    def nvmlDeviceGetPerformanceState(self, _gpu):
        return 0

    def nvmlDeviceGetNvLinkState(self, gpu, link):
        if link >= 18:
            self._fail("INVALID_ARGUMENT")
        return int(not (self._machine.state(gpu)["MigMode"] or (link == 5 and self._machine.has(gpu, "link-down"))))

    def nvmlDeviceGetNvLinkRemotePciInfo(self, gpu, _link):
        """Without NVSwitches, each two neighbours have a bridge."""
        peer = SWITCHES[0] if self._machine._has_switches() else ADDRESSES[ADDRESSES.index(gpu) ^ 1]
        return self.nvmlDeviceGetPciInfo(peer)

    def nvmlDeviceGetGpuFabricInfo(self, gpu, info):
        if self._machine._has_switches():
            waits = self._machine.state(gpu)["fabric_reads"]
            if waits and FABRIC_MANAGER in self._machine.services():
                self._machine.change(gpu, fabric_reads=waits - 1)
            info._obj.state = 2 if waits else 3

    def nvmlDeviceGetComputeRunningProcesses(self, gpu):
        self._require_no_reset(gpu)
        uuids = {uuid_of(gpu), *self._machine.state(gpu)["parts"]} if gpu in ADDRESSES else {gpu}
        files = (self._machine.folder / "pids").iterdir()
        pids = [int(file.name) for file in files if file.read_text().strip() in uuids]
        return [SimpleNamespace(pid=pid, usedGpuMemory=1 << 20) for pid in pids if _runs(pid)]

    def nvmlDeviceGetGraphicsRunningProcesses(self, _gpu):
        return []

    def _get(self, setting, gpu):
        state = self._machine.state(gpu)
        waits = setting in ("EccMode", "MigMode")
        return [state[setting], state["pending"].get(setting, state[setting])] if waits else state[setting]

    def _set(self, setting, gpu, value):
        state = self._machine.state(gpu)
        if setting == "MigMode" and state["parts"]:
            self._fail("IN_USE")
        (state["pending"] if setting in ("EccMode", "MigMode") else state)[setting] = value
        self._machine.save(gpu, state)

    def _require_no_reset(self, gpu):
        if self._machine.has(gpu, "requires-reset"):
            self._fail("RESET_REQUIRED")

    def _unsupported(self, *_):
        self._fail("NOT_SUPPORTED")

    def _fail(self, name):
        raise self._real.NVMLError(getattr(self._real, f"NVML_ERROR_{name}"))


_SETTINGS = ("EccMode", "MigMode", "PersistenceMode", *_AFTER_RESET)
_UNSUPPORTED = [
    f"nvmlDeviceGet{name}"
    for name in (
        *("BoardPartNumber", "VbiosVersion", "CudaComputeCapability", "PowerManagementDefaultLimit"),
        *("Temperature", "PowerUsage", "EnforcedPowerLimit", "UtilizationRates", "CurrentClocksThrottleReasons"),
    )
]
FUNCTIONS = (
    *(name for name in vars(Nvml) if name.startswith("nvml")),
    *(f"nvmlDevice{verb}{name}" for verb in ("Get", "Set") for name in _SETTINGS),
    *_UNSUPPORTED,
)


def _runs(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


if __name__ == "__main__":
    sys.exit(getattr(Hgx(sys.argv[1]), sys.argv[2].replace("-", "_"))(*sys.argv[3:]))
