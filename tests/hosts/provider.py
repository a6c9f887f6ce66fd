"""The real control plane and a real `bcd` around a host with libvirt, driven through the command line."""

import contextlib
import json
import shutil
import subprocess
from pathlib import Path

from bettercompute.daemon.instance_settings import InstancesSettings
from tests.e2e.conftest import BCD, BETTER_COMPUTE, READY_S, dev_stack
from tests.e2e.test_roles import connected

NODE = "host-1"
WAIT = ("--wait", "5m")


class Provider:
    """The control plane and the commands share the host's network namespace, so they meet on its loopback."""

    def __init__(self, machine, folder):
        self.machine, self.folder = machine, folder
        self._control_plane = contextlib.ExitStack()
        self._bcd = None

    def begin(self):
        self.start_control_plane()
        self.run("nodes", "provision", NODE, "--out", self.folder / "identity")
        (self.folder / "bcd.toml").write_text(
            f'state_dir = "{self.folder}/state"\nidentity_import = "{self.folder}/identity"\n'
            '[reboot]\nallowed = false\n[logs]\nallow_http = true\n[instances]\naccelerator = "tcg"\n'
        )
        self.start_bcd()
        with self.machine.network.entered():
            connected(self.stack.client, NODE)
        self.run("capacity", "enable", NODE, "--keep-memory", "0B", "--keep-disk", "0B", *WAIT)

    def end(self):
        self.kill_bcd()
        self.stop_control_plane()

    def start_control_plane(self):
        with self.machine.network.entered():
            self.stack = self._control_plane.enter_context(dev_stack("--dir", str(self.folder / "dev")))

    def stop_control_plane(self):
        self._control_plane.close()

    def start_bcd(self):
        command = self.machine.command(*BCD, "node", "--config", self.folder / "bcd.toml")
        with (self.folder / "bcd.log").open("ab") as log:
            self._bcd = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, umask=0o077)

    def kill_bcd(self):
        if self._bcd is not None:
            self._bcd.kill()
            self._bcd.wait(READY_S)

    def run(self, *arguments, check=True):
        """Run `better-compute` in this process."""
        with self.machine.network.entered():
            done = self.stack.run(*map(str, arguments), check=False)
        assert not check or done.returncode == 0, f"{done}\n{(self.folder / 'bcd.log').read_text()[-3000:]}"
        return done

    def json(self, *arguments):
        return json.loads(self.run(*arguments, "--json").stdout)

    def show(self, name):
        return self.json("instances", "show", name)

    @contextlib.contextmanager
    def started(self, *arguments):
        """Run `better-compute` as a process with pipes, until the block ends."""
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        command = self.machine.network.command(*BETTER_COMPUTE, *arguments)
        with subprocess.Popen(command, env=self.stack.environment, bufsize=0, **pipes) as process:
            try:
                yield process
            finally:
                process.kill()

    def path(self, *names):
        """Return a path below the folder of instances."""
        return self.machine.path(Path(InstancesSettings().folder, *names))


@contextlib.contextmanager
def providing(machine, folder):
    provider = Provider(machine, folder)
    try:
        provider.begin()
        yield provider
    finally:
        provider.end()
        machine.reboot()  # The next provider must find no guest and no tap of this one.
        shutil.rmtree(provider.path(), ignore_errors=True)
