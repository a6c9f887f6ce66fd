"""BMCs that others have written, in front of a guest. The thread must be in the rack's namespace."""

import contextlib
import socket
import subprocess
from pathlib import Path

from bettercompute.testing.rack.bmc import new_certificate
from tests.e2e.conftest import until
from tests.hosts.ipmi_sim import PASSWORD, USER, Chassis, ipmi_sim
from tests.rack.builds import SUSHY_PYTHON

SUSHY_PORT = 8000


@contextlib.contextmanager
def bmc_of(guest, protocol):
    """Yield the address of the guest's BMC, which speaks `ipmi` or `redfish`, and its `Chassis`."""
    with Chassis(guest.folder, guest) as chassis:
        if protocol == "ipmi":
            identity = {"machine_uuid": guest.uuid, "serial": guest.serial}
            bmc = ipmi_sim(guest.folder, chassis, console_log=guest.folder / "console.log", **identity)
        else:
            bmc = _sushy_emulator(guest)
        with bmc as url:
            yield url, chassis


@contextlib.contextmanager
def _sushy_emulator(guest):
    def listens():
        assert process.poll() is None, "sushy-emulator has ended"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", SUSHY_PORT)) == 0

    (guest.folder / "bmc.pem").write_bytes(new_certificate())
    script = Path(__file__).with_name("sushy_emulator.py")
    command = (SUSHY_PYTHON, "-I", script, guest.folder, guest.uuid, guest.macs[0], USER, PASSWORD, str(SUSHY_PORT))
    with (guest.folder / "sushy.log").open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            until(listens, what="sushy-emulator")
            yield f"redfish+https://127.0.0.1:{SUSHY_PORT}"
        finally:
            process.kill()
