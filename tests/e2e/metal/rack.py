"""`dev --machines` as an operator uses it, and what a test can do to its machines, its site agent and its worker."""

import contextlib
import hashlib
import json
import os
import random
import shlex
import shutil
import signal
import subprocess
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

from bettercompute.cli import bcd
from bettercompute.errors import Refused
from bettercompute.metal.boot_script import folder_of
from bettercompute.testing.rack import programs
from bettercompute.text.files import toml_string
from tests.e2e.conftest import BETTER_COMPUTE, WAIT_S, Stack, dev_stack, run_here, until

MIB = 1 << 20
AGENT = "site-agent"
ROOT_PARTITION = slice(MIB, 13 * MIB)
BOOT_CODE = slice(0, 440)
HELD_AFTER_BYTES = 6 * MIB

# The stack without its worker, which must be killed alone, and with every line of its log.
DEV_WITHOUT_WORKER = """
from bettercompute.cli import better_compute
from bettercompute.server import app, dev, logs
dev.ALL_ROLES = app.ALL_ROLES - {app.ServerRole.WORKER}
logs.configure = lambda level, configure=logs.configure: configure(level="debug")
better_compute.main()
"""
# Stands before the real zstd. While the file `hold` exists, a ramdisk gets only the beginning of its image.
# The site agent passes, because it writes the option as -d. The check before a wipe reads too little to be held.
HOLDING_ZSTD = """#!/bin/bash
[ "$1" = --decompress ] && [ -e {hold} ] || exec {zstd} "$@"
exec {zstd} "$@" > >(
  exec 3>&1
  [ "$(head -c {bytes} | tee /dev/fd/3 | wc -c)" = {bytes} ] || exit
  touch {hold}.reached; while [ -e {hold} ]; do sleep 0.05; done; cat
)
"""


def missing_programs():
    try:
        programs.check_programs()
    except Refused as refusal:
        return refusal.message
    return ""


def require_programs():
    if why := missing_programs():
        pytest.skip(why)


def lines_of(done):
    return [json.loads(line) for line in done.stdout.splitlines()]


def power(stack, name, action="status", *options, check=True):
    return stack.run("machines", "power", name, action, *options, check=check)


def status_of(config):
    """Return what `bcd status` says. It says nothing while the daemon starts."""
    arguments = ["status", "--json", "--config", str(config)]
    return json.loads(until(lambda: run_here(lambda: bcd.run(arguments)).stdout, what=f"the status for {config}"))


@dataclass(frozen=True)
class Machine:
    stack: Stack
    listed: dict
    """Its entry in the ready line."""

    @property
    def name(self):
        return self.listed["name"]

    @property
    def folder(self):
        return Path(self.listed["folder"])

    @property
    def disks(self):
        return [Path(disk["path"]) for disk in self.listed["disks"]]

    def run(self, action, *options, check=True):
        """Run `machines inspect`, `deploy` or `wipe` on it."""
        return self.stack.run("machines", action, self.name, "--yes", *options, check=check)

    def deploy(self, *options, image="noise", check=True):
        return self.run("deploy", "--image", image, "--disk", "smallest", *options, check=check)

    def shown(self):
        return self.stack.client.get(f"/v1/machines/{self.name}")

    def node(self):
        return self.stack.client.get(f"/v1/nodes/{self.name}")

    def installation(self):
        """Return the machine id of the system that is connected. Each deployment has its own."""
        node = self.node()
        on_machine = (self.folder / "proc/sys/kernel/random/boot_id").read_text().strip()
        assert (node["state"], node["session"]["boot_id"]) == ("connected", on_machine)
        return (self.folder / "etc/machine-id").read_text().strip()

    def pid(self):
        """Return the process that it runs, or None."""
        with contextlib.suppress(FileNotFoundError, ValueError):
            return int((self.folder / "pid").read_text())

    def ramdisk_pid(self):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            pid = self.pid()
            return pid if b"\0ramdisk\0--root\0" in Path(f"/proc/{pid}/cmdline").read_bytes() else None

    def stay_off(self):
        """Keep it from starting again when what it runs ends."""
        (self.folder / "off").touch()

    def switch_on(self):
        (self.folder / "off").unlink(missing_ok=True)

    def cut_power(self):
        if pid := self.pid():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            until(lambda: self.pid() != pid, what=f"the end of what {self.name} ran")

    def power(self, action="status", *options, check=True):
        return power(self.stack, self.name, action, *options, check=check)

    def ask_bmc(self):
        """Return its power state and whether an override is set, as its BMC says without the product."""
        login = self.listed["bmc_user"], (self.folder / "bmc/password").read_text()
        url = self.listed["bmc"].removeprefix("redfish+")
        with httpx.Client(base_url=url, auth=login, verify=False, trust_env=False, timeout=WAIT_S) as bmc:
            path = bmc.get("/redfish/v1/Systems").json()["Members"][-1]["@odata.id"]
            system, settings = bmc.get(path).json(), bmc.get(f"{path}/Settings").json()
        enabled = {body.get("Boot", {}).get("BootSourceOverrideEnabled", "Disabled") for body in (system, settings)}
        return system["PowerState"], "no override" if enabled == {"Disabled"} else "override"

    def first_bytes(self, count, *, disk=0):
        with self.disks[disk].open("rb") as file:
            return file.read(count)

    def has_image(self, image):
        written = self.first_bytes(len(image))
        return all(written[part] == image[part] for part in (BOOT_CODE, ROOT_PARTITION))

    def digests(self):
        return [digest_of(disk) for disk in self.disks]


def digest_of(disk):
    """Return a SHA-256 of a disk's content. It skips the holes, which would take seconds."""
    size = disk.stat().st_size
    digest = hashlib.sha256(b"%d" % size)
    with disk.open("rb", buffering=0) as file, contextlib.suppress(OSError):  # ENXIO: no more data
        while file.tell() < size:
            start = file.seek(file.tell(), os.SEEK_DATA)
            digest.update(b"%d" % start + file.read(MIB))
    return digest.hexdigest()


class Rack:
    """A stack that tests share. Each takes machines of its own, and the others are off."""

    def __init__(self, stack, folder):
        self.stack, self.folder = stack, folder
        self.state_dir = Path(stack.ready["state_dir"])
        self.agent_config = self.state_dir / "nodes" / AGENT / "config.toml"
        self.worker = None
        self.unused = [Machine(stack, listed) for listed in stack.ready["machines"]]
        for machine in self.unused:
            machine.stay_off()
        self.image = self._add_noise()

    def _add_noise(self):
        """Add the image `noise`, which is `demo` with a root of random bytes, and return its content."""
        raw = self.state_dir / "rack/images/noise"
        programs.run("qemu-img", "convert", "-O", "raw", raw.with_name("demo"), raw)
        image = bytearray(raw.read_bytes())
        image[2 * MIB : ROOT_PARTITION.stop] = random.Random(0).randbytes(ROOT_PARTITION.stop - 2 * MIB)
        self.add_image("noise", image)
        return bytes(image)

    def add_image(self, name, content):
        """Serve an image and add it. Return its file."""
        path = self.state_dir / "rack/images" / name
        path.write_bytes(content)
        [demo] = [image for image in self.stack.client.pages("/v1/images") if image["name"] == "demo"]
        self.stack.run("images", "add", name, "--url", demo["url"].removesuffix("demo") + name)
        return path

    @contextlib.contextmanager
    def inspected(self, *options):
        machine = self.unused.pop(0)
        self.stack.run("machines", "add", machine.name, "--mac", machine.listed["mac"], *options)
        machine.switch_on()
        try:
            machine.run("inspect")
            yield machine
        finally:
            machine.stay_off()
            machine.cut_power()

    @contextlib.contextmanager
    def with_bmc(self):
        """Yield an inspected machine that is off, and that only its BMC can make boot from the network."""
        machine = self.unused.pop(0)
        (machine.folder / "disk-first").touch()
        self.add_row({key: machine.listed[key] for key in ("name", "mac", "bmc", "bmc_user", "bmc_password")})
        try:
            machine.run("inspect")
            yield machine
        finally:
            machine.stay_off()
            machine.cut_power()

    def add_row(self, row, *options):
        """Add a supplier's list of one machine."""
        listing = self.folder / "list.csv"
        listing.write_text(f"{','.join(row)}\n{','.join(row.values())}\n")
        return self.stack.run("machines", "add", "--file", str(listing), *options)

    def kill_agent(self):
        """Kill the site agent, which the stack starts again."""
        os.kill(status_of(self.agent_config)["pid"], signal.SIGKILL)

    def start_worker(self):
        config = self.folder / "worker.toml"
        dsn = self.stack.ready["database"]
        config.write_text(f"state_dir = {toml_string(str(self.state_dir))}\n[database]\ndsn = {toml_string(dsn)}\n")
        command = [*BETTER_COMPUTE, "serve", "--role", "worker", "--log-level", "debug", "--config", config]
        with (self.folder / "worker.log").open("ab") as log:
            self.worker = subprocess.Popen(command, stderr=log)

    def kill_worker(self):
        self.worker.kill()
        self.worker.wait(WAIT_S)

    def has_lease(self, machine):
        """Return whether the site agent is told to boot the machine, or does."""
        spec = self.stack.client.get(f"/v1/nodes/{AGENT}/spec")["spec"]
        address = tomllib.loads(self.agent_config.read_text())["boot"]["listen"]
        answer = httpx.get(f"http://{address}{folder_of(machine.listed['mac'])}/kernel", trust_env=False)
        return machine.listed["mac"] in json.dumps(spec) or answer.status_code != 404

    @contextlib.contextmanager
    def holding_images(self):
        """Stop each deployment in the middle of its image. Yield a function that says whether one has got there."""
        hold, reached = self.folder / "hold", self.folder / "hold.reached"
        reached.unlink(missing_ok=True)
        hold.touch()
        try:
            yield reached.exists
        finally:
            hold.unlink()

    def finish(self, rollout, *, check=True):
        """Follow a rollout that was begun with `--detach` to its end."""
        rollout_id = rollout.stdout.strip()
        try:
            until(lambda: self.stack.client.get(f"/v1/rollouts/{rollout_id}")["ended_at"], what="the rollout's end")
        except AssertionError as error:
            raise AssertionError(self.stack.run("rollouts", "nodes", rollout_id).stdout) from error
        return self.stack.run("rollouts", "watch", rollout_id, check=check)


@contextlib.contextmanager
def shared_rack(folder, *, machines):
    require_programs()
    (folder / "bin").mkdir()
    zstd = folder / "bin/zstd"
    zstd.write_text(
        HOLDING_ZSTD.format(hold=shlex.quote(str(folder / "hold")), zstd=shutil.which("zstd"), bytes=HELD_AFTER_BYTES)
    )
    zstd.chmod(0o755)
    with (
        (folder / "stack.log").open("wb") as log,
        dev_stack(
            *("--machines", str(machines), "--dir", str(folder / "dev")),
            program=(sys.executable, "-c", DEV_WITHOUT_WORKER),
            env=os.environ | {"PATH": f"{zstd.parent}:{os.environ['PATH']}"},
            stderr=log,
        ) as stack,
    ):
        rack = Rack(stack, folder)
        rack.start_worker()
        try:
            yield rack
        finally:
            rack.kill_worker()
