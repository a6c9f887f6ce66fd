"""A simulated node of Proxmox VE in a folder. `programs.py` has its programs, and says how they behave.

A guest is a status, unless `add_vm` gets a command line of QEMU: then `qm` starts that and presses its power button.
"""

import io
import json
import os
import shlex
import subprocess
import sys
import uuid
from pathlib import Path

import pycdlib

from tests.proxmox import programs

MIB = 1 << 20
SEED = {"meta-data": b"instance-id: 5c1f\n", "user-data": b"#cloud-config\nhostname: web\n", "network-config": b"{}\n"}


def iso(files, *, label="cidata"):
    """Return a cloud-init drive as `genisoimage -R` makes it."""
    image, result = pycdlib.PyCdlib(), io.BytesIO()
    image.new(interchange_level=3, rock_ridge="1.09", vol_ident=label)
    folders = {Path(): ""}
    for number, (path, data) in enumerate(files.items()):
        for folder in reversed(Path(path).parents):
            if folder not in folders:
                folders[folder] = f"{folders[folder.parent]}/D{len(folders)}"
                image.add_directory(folders[folder], rr_name=folder.name)
        image.add_fp(io.BytesIO(data), len(data), f"{folders[Path(path).parent]}/F{number}.;1", rr_name=Path(path).name)
    image.write_fp(result)
    image.close()
    return result.getvalue()


class Node:
    def __init__(self, folder):
        self.folder = folder
        for name in ("bin", "dev", "images"):
            (folder / name).mkdir(parents=True)
        state = {"vms": {}, "volumes": {}, "other_guests": [], "calls": [], "faults": []}
        (folder / "state.json").write_text(json.dumps(state))
        for name in programs.PROGRAMS:
            words = (sys.executable, "-IS", programs.__file__, str(folder), name)
            (folder / "bin" / name).write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
            (folder / "bin" / name).chmod(0o755)
        self.environment = {"PATH": f"{folder / 'bin'}:{os.environ['PATH']}", "XDG_STATE_HOME": str(folder / "state")}

    @property
    def state(self):
        return json.loads((self.folder / "state.json").read_text())

    def vm(self, vmid):
        return self.state["vms"][str(vmid)]

    def changes(self):
        """Return the calls so far that change a VM."""
        return [
            call for call in self.state["calls"] if call.startswith(("qm set", "qm shutdown", "qm start", "qm unl"))
        ]

    def add_volume(self, name, data=b"", *, size_bytes=4 * MIB):
        """Return the file of a new volume. On a storage with `lvm` in its name, its device comes and goes."""
        storage, _, own = name.partition(":")
        folder, _, leaf = own.rpartition("/")
        # A linked clone is named TEMPLATE/BASE/VMID/FILE.
        file = self.folder / "images" / (folder.rpartition("/")[2] or storage) / leaf
        file.parent.mkdir(exist_ok=True)
        with file.open("wb") as disk:
            disk.write(data)
            disk.truncate(max(size_bytes, len(data)))
        path = self.folder / "dev" / leaf if "lvm" in storage else file
        with programs.changing(self.folder) as state:
            state["volumes"][name] = {"file": str(file), "path": str(path)}
        return file

    def add_vm(self, vmid, config=None, *, running=True, qemu=(), **more):
        """Make a VM with a NIC and what `config` has. `more` are the other values of the record below.

        `guest` is `obeys`, `deaf`, or `late`: off only after `qm shutdown` has failed. `last_words` are written to a
        file at the shutdown. `ha` is the state that high availability wants. `answers` are those of `pvesh`,
        by their paths below the VM.
        """
        config = {
            "name": f"web-{vmid}",
            "memory": "64",
            "scsihw": "virtio-scsi-pci",
            "net0": f"virtio=BC:24:11:00:{vmid >> 8:02X}:{vmid & 255:02X},bridge=vmbr0,firewall=1",
            "smbios1": f"uuid={uuid.UUID(int=vmid, version=4)}",
            "onboot": "1",
            **(config or {}),
        }
        vm = {"config": config, "pending": {}, "snapshots": [], "firewall": False, "ha": None, "guest": "obeys"}
        vm |= {"answers": {}, "last_words": None, "status": "stopped", "busy_calls": 0, "qemu": list(map(str, qemu))}
        with programs.changing(self.folder) as state:
            state["vms"][str(vmid)] = vm = vm | {"monitor": str(self.folder / f"{vmid}.qmp")} | more
            if running:
                programs.start(state, vmid, vm)
        self._write_config(f"pve1/qemu-server/{vmid}.conf", config)

    def change(self, vmid, **values):
        with programs.changing(self.folder) as state:
            state["vms"][str(vmid)].update(values)

    def add_other_guest(self, vmid, *, kind, node, config=None, status=None):
        """Add a container, or a VM of another node. Without a `status`, its node does not answer."""
        with programs.changing(self.folder) as state:
            state["other_guests"].append({"vmid": vmid, "type": kind, "node": node, "status": status})
        self._write_config(f"{node}/{'qemu-server' if kind == 'qemu' else kind}/{vmid}.conf", config or {})

    def _write_config(self, name, config):
        """Write a guest's first configuration into `nodes`, which stands for /etc/pve/nodes."""
        file = self.folder / "nodes" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("".join(f"{key}: {value}\n" for key, value in config.items()))

    def at(self, *calls, action):
        """Act once at the last of these calls, each given by its beginning.

        The actions are `kill before` and `kill after` (the caller, by SIGKILL), `fail`, `lose the answer` and `start`.
        """
        with programs.changing(self.folder) as state:
            state["faults"].append({"calls": list(calls), "action": action})

    def run(self, command):
        subprocess.run(shlex.split(command), env=os.environ | self.environment, check=True, capture_output=True)

    def close(self):
        """End the real guests."""
        for vm in self.state["vms"].values():
            if vm["qemu"]:
                programs.monitor(vm, "quit")
