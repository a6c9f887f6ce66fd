"""A runtime as a driver: it runs QEMU without libvirt.

It shows the methods and is not meant for customers: QEMU runs as root without confinement, the serial log has no limit,
and the firmware is always BIOS. Its service needs `KillMode=process`, so that guests outlive it.
"""

import base64
import contextlib
import fcntl
import json
import os
import socket
import subprocess
from pathlib import Path
from typing import Any

from bettercompute import driver

STATES = {"shutdown": "shut-down", "guest-panicked": "crashed", "internal-error": "crashed"}


class Qemu:
    """Keeps the sockets and the log of each guest in a folder."""

    def __init__(self, folder: Path, accelerator: str = "kvm") -> None:
        self._folder, self._accelerator = folder, accelerator

    def start(self, plan: dict[str, Any]) -> None:
        """Start the guest, unless it runs. `-no-shutdown` keeps QEMU, and so the reason, when the guest has ended."""
        path = self._folder / plan["allocation_id"]
        if self._state(path.name) == "running":
            return
        self.stop(path.name, force=True)
        command = ["qemu-system-x86_64", "-daemonize", "-no-shutdown", "-nodefaults", "-vga", "std"]
        command += ["-machine", "q35", "-accel", self._accelerator, "-cpu", "max", "-pidfile", f"{path}.pid"]
        command += ["-smp", str(plan["vcpus"]), "-m", f"{plan['memory_bytes']}B"]
        command += ["-qmp", f"unix:{path}.qmp,server=on,wait=off", "-vnc", f"unix:{path}.vnc", "-serial", "chardev:s"]
        command += ["-chardev", f"socket,id=s,path={path}.serial,server=on,wait=off,logfile={path}.log,logappend=on"]
        for number, disk in enumerate(plan["disks"]):
            limits = f"throttling.iops-total={plan['disk_iops']},throttling.bps-total={plan['disk_bytes_per_second']}"
            file = f"file={disk['path']},format={disk['format']},readonly={'on' if disk['read_only'] else 'off'}"
            command += ["-drive", f"if=none,id=d{number},{file},{limits}"]
            command += ["-device", f"virtio-blk,drive=d{number},serial={disk['serial']},bootindex={number}"]
        if tap := plan["tap"]:
            command += ["-netdev", f"tap,id=n,ifname={tap['name']},script=no,downscript=no"]
            command += ["-device", f"virtio-net,netdev=n,mac={tap['mac_address']}"]
        started = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        if started.returncode:
            raise driver.Failed("start-failed", started.stderr)

    def stop(self, allocation_id: str, force: bool) -> None:
        """Press the power button, or end QEMU."""
        with contextlib.suppress(FileNotFoundError), (self._folder / f"{allocation_id}.pid").open("r+") as pid_file:
            self._ask(allocation_id, "quit" if force else "system_powerdown")
            if force:
                fcntl.lockf(pid_file, fcntl.LOCK_EX)  # QEMU holds this lock until it has ended

    def look(self) -> dict[str, Any]:
        """Return the state of each guest."""
        states = {path.stem: self._state(path.stem) for path in self._folder.glob("*.qmp")}
        return {"guests": {key: {"state": state} for key, state in states.items() if state}}

    def console(self, allocation_id: str, name: str) -> dict[str, str]:
        """Name the socket of `serial` or `vnc`."""
        return {"socket": f"{self._folder / allocation_id}.{name}"}

    def log(self, allocation_id: str, last_bytes: int) -> dict[str, str]:
        """Return the end of the serial log."""
        with contextlib.suppress(FileNotFoundError), (self._folder / f"{allocation_id}.log").open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - last_bytes))
            return {"base64": base64.b64encode(file.read(last_bytes)).decode()}
        return {"base64": ""}

    def _state(self, allocation_id: str) -> str | None:
        answer = self._ask(allocation_id, "query-status")
        return None if answer is None else STATES.get(answer["status"], "running")

    def _ask(self, allocation_id: str, command: str) -> Any:
        """Run one command of QEMU's monitor. None: QEMU is gone."""
        with contextlib.suppress(FileNotFoundError, ConnectionError), socket.socket(socket.AF_UNIX) as monitor:
            monitor.connect(f"{self._folder / allocation_id}.qmp")
            monitor.sendall(b'{"execute": "qmp_capabilities"}' + json.dumps({"execute": command, "id": 1}).encode())
            with monitor.makefile() as lines:
                for answer in map(json.loads, lines):
                    if "id" in answer:
                        return answer.get("return")
        return None


if __name__ == "__main__":
    run = Path("/run/qemu-driver")
    run.mkdir(mode=0o700, exist_ok=True)
    driver.serve(Qemu(run), socket=run / "driver.sock", name="qemu", version="1.0", kind="runtime")
