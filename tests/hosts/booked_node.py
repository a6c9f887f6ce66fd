"""The section `devices` as a service of a booted systemd: `python -m tests.hosts.booked_node FOLDER`.

It obeys the file `spec` of the folder, and writes what it would sign to `statement`. The GPUs are stand-ins.
"""

import asyncio
import os
import sys
from dataclasses import replace
from pathlib import Path

from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.devices.local import local_ports
from bettercompute.daemon.devices.ports import Timing
from bettercompute.protocol import messages
from bettercompute.system import system_world
from tests.hosts import gpu_stand_in
from tests.unit.daemon.devices.devices_bench import Daemon


async def serve(folder):
    os.open(folder / "dev/nvidia2", os.O_RDONLY)  # so only its pid keeps it from being signalled
    root = gpu_stand_in.root_of(folder)
    ports = local_ports(
        DaemonConfig(state_dir=folder / "state"),
        node_id="n1",
        root=lambda: root,
        run_program=gpu_stand_in.programs(),
        joins_cluster=lambda: True,
    )
    daemon = Daemon(replace(ports, timing=Timing(grace_s=1, retry_s_max=2)), system_world().clock)
    await daemon.start(stop_for_reset=("monitor.service", "not-installed.service"))
    while True:
        entries = messages.DevicesSection.FromString((folder / "spec").read_bytes()).assignments
        if list(entries) != list(daemon.spec.values()):
            daemon.publish(*entries)
        (folder / "statement.new").write_bytes(daemon.statement().SerializeToString())
        (folder / "statement.new").replace(folder / "statement")
        await asyncio.sleep(0.2)


if __name__ == "__main__":
    assert Path("/run/systemd/container").read_text() == "systemd-nspawn\n", "it must not touch a real machine"
    asyncio.run(serve(Path(sys.argv[1])))
