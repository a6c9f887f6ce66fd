"""The real control plane and a real `bcd` around a host with libvirt, driven through the command line."""

import contextlib
import json
import shutil
import subprocess
import tempfile
from pathlib import Path
from urllib.parse import urlsplit

from bettercompute.daemon.instance_settings import InstancesSettings
from tests.e2e.conftest import BCD, BETTER_COMPUTE, READY_S, dev_stack
from tests.e2e.role_processes import connected
from tests.hosts import namespaces
from tests.hosts.machine import Machine, need
from tests.nginx_store import PASSWORD

NODE = "host-1"
WAIT = ("--wait", "5m")


class Host:
    """A machine with its `bcd`."""

    def __init__(self, node_id, machine, folder):
        self.node_id, self.machine, self.folder = node_id, machine, folder
        self.bcd, self.program = None, BCD

    def start_bcd(self):
        command = self.machine.command(*self.program, "node", "--config", self.folder / "bcd.toml")
        with (self.folder / "bcd.log").open("ab") as log:
            self.bcd = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, umask=0o077)

    def kill_bcd(self):
        if self.bcd is not None:
            self.bcd.kill()
            self.bcd.wait(READY_S)

    def path(self, *names):
        """Return a path below the folder of instances."""
        return self.machine.path(Path(InstancesSettings().folder, *names))


class Provider(Host):
    """The control plane and the commands share the first host's network namespace, so they meet on its loopback."""

    settings = ""
    """Further sections of the control plane's configuration."""

    def __init__(self, machine, folder, store=None):
        super().__init__(NODE, machine, folder)
        self.store = store
        self._control_plane = contextlib.ExitStack()

    def begin(self):
        self.start_control_plane()
        if self.store is not None:
            self.set_store_password(PASSWORD)
        self.enable(self)

    def enable(self, host):
        self.join(host)
        self.run("capacity", "enable", host.node_id, "--keep-memory", "0B", "--keep-disk", "0B", *WAIT)

    def join(self, host):
        self.run("nodes", "provision", host.node_id, "--out", host.folder / "identity")
        (host.folder / "bcd.toml").write_text(
            f'state_dir = "{host.folder}/state"\nidentity_import = "{host.folder}/identity"\n'
            '[reboot]\nallowed = false\n[logs]\nallow_http = true\n[instances]\naccelerator = "tcg"\n'
        )
        host.start_bcd()
        with self.machine.network.entered():
            connected(self.stack.client, host.node_id)

    def set_store_password(self, password):
        with tempfile.NamedTemporaryFile("w") as file:
            print(f"hosts:{password}", file=file, flush=True)
            self.run("secrets", "set", "store", "--file", file.name)

    @contextlib.contextmanager
    def second_host(self, site, node_id="host-2"):
        """Put another machine on the router's segment."""
        folder = self.folder / node_id
        host = Host(node_id, Machine(folder / "machine"), folder)
        port = urlsplit(self.stack.ready["gateway"]).port
        with namespaces.second_host(site) as network, namespaces.relay(port, network, to=self.machine.network):
            try:
                host.machine.power_on(network)
                self.enable(host)
                yield host
            finally:
                host.kill_bcd()
                # A bcd that dies with its link up leaves wireguard-go, which ends only with its interface.
                subprocess.run(network.command("ip", "link", "delete", "bclink"), capture_output=True, check=False)
                host.machine.power_off()
                host.machine.erase()

    def end(self):
        self.kill_bcd()
        self.stop_control_plane()

    def start_control_plane(self):
        options, settings = ["--dir", str(self.folder / "dev")], self.settings
        if self.store is not None:
            settings += f'[instances]\nstore_url = "{self.store.url}"\nstore_authorization = "secret://store"\n'
        if settings:
            (self.folder / "config.toml").write_text(settings)
            options += ["--config", str(self.folder / "config.toml")]
        with self.machine.network.entered():
            self.stack = self._control_plane.enter_context(dev_stack(*options))

    def stop_control_plane(self):
        self._control_plane.close()

    def run(self, *arguments, check=True):
        """Run `better-compute` in this process."""
        with self.machine.network.entered():
            done = self.stack.run(*map(str, arguments), check=False)
        assert not check or done.returncode == 0, f"{done}\n{(self.folder / 'bcd.log').read_text()[-3000:]}"
        return done

    def json(self, *arguments):
        return json.loads(self.run(*arguments, "--json").stdout)

    def why_closed(self, host):
        return self.json("capacity", "show", host.node_id)["reason"]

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


@contextlib.contextmanager
def providing(machine, folder, store=None, *, kind=Provider):
    provider = kind(machine, folder, store)
    try:
        provider.begin()
        yield provider
    finally:
        provider.end()
        machine.reboot()  # The next provider must find no guest and no tap of this one.
        shutil.rmtree(provider.path(), ignore_errors=True)


@contextlib.contextmanager
def two_hosts(machine, site, folder, store, *, kind=Provider):
    """Yield a provider and its second host, which can make backups and both kinds of migration."""
    need("wg", "wireguard-go", "ss", "age", "zstd", "nbdcopy", "qemu-nbd", "qemu-storage-daemon")
    with providing(machine, folder, store, kind=kind) as provider, provider.second_host(site) as second:
        yield provider, second
