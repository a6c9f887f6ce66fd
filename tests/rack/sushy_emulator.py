"""Runs sushy-emulator in front of a `Chassis`, with the Python of sushy's own environment.

Its own drivers need libvirt or OpenStack, so this gives its fake driver a real machine.
"""

import subprocess
import sys
from pathlib import Path

import bcrypt
from sushy_tools.emulator import main as emulator
from sushy_tools.emulator.resources.systems import fakedriver

FOLDER, UUID, MAC, USER, PASSWORD, PORT = Path(sys.argv[1]), *sys.argv[2:]


def chassis(*words):
    return subprocess.check_output([FOLDER / "chassis", *words], text=True).strip()


class Driver(fakedriver.FakeDriver):
    def get_power_state(self, _):
        return "On" if chassis("get", "power") == "power:1" else "Off"

    def set_power_state(self, _, state):
        chassis("set", "power", {"On": "1", "ForceOff": "0", "GracefulShutdown": "0"}[state])

    def get_boot_device(self, _):
        return "Pxe" if chassis("get", "boot") == "boot:pxe" else "Hdd"

    def set_boot_device(self, _, target):
        chassis("set", "boot", "pxe" if target == "Pxe" else "none")


if __name__ == "__main__":
    fakedriver.FakeDriver = Driver
    (FOLDER / "accounts").write_text(f"{USER}:{bcrypt.hashpw(PASSWORD.encode(), bcrypt.gensalt(4)).decode()}\n")
    emulator.app.configure(
        extra_config={
            "SUSHY_EMULATOR_AUTH_FILE": str(FOLDER / "accounts"),
            "SUSHY_EMULATOR_STATE_DIR": str(FOLDER / "sushy"),
            "SUSHY_EMULATOR_FAKE_SYSTEMS": [{"uuid": UUID, "name": "guest", "nics": [{"mac": MAC}]}],
        }
    )
    pem = str(FOLDER / "bmc.pem")
    sys.argv[1:] = ["--fake", "--interface", "127.0.0.1", "--port", PORT, "--ssl-certificate", pem, "--ssl-key", pem]
    emulator.main()
