"""A site as an operator sets it up: a control plane, a site agent, two images, and the command line."""

import contextlib
import json
import os
import subprocess

from bettercompute.cli import better_compute
from tests.e2e.conftest import BCD, BETTER_COMPUTE, run_here, until
from tests.hosts.image_server import serve_images
from tests.rack import builds
from tests.rack.guest import Guest
from tests.rack.networks import SERVER

AGENT = "site-agent"


class Site:
    """The thread that uses it must be in `network`. Each program has a log in `folder`."""

    def __init__(self, folder, network, stack):
        self.folder, self.network, self._stack = folder, network, stack
        self._agent = None
        config = folder / "server.toml"
        config.write_text(f'state_dir = "{folder}/server"\n')
        self._environment = {"BETTER_COMPUTE_API": "http://127.0.0.1:8420"}
        self.run("pki", "init", "--config", config)
        self.run("pki", "issue-gateway", "--san", SERVER, "--config", config)
        self._start("server", *BETTER_COMPUTE, "serve", "--config", config)
        token = folder / "server/operator-token"
        self._environment["BETTER_COMPUTE_TOKEN"] = until(lambda: token.exists() and token.read_text(), what="a token")
        until(lambda: self.run("nodes", "list", check=False).returncode == 0, what="the API")

        images = stack.enter_context(serve_images(network.socket(), "127.0.0.1"))
        images.answers |= {"/ramdisk": builds.ramdisk(), "/debian": builds.image()}
        self.run("images", "add", "ramdisk", "--url", f"{images.url}/ramdisk", "--format", "ramdisk")
        self.run("images", "add", "debian", "--url", f"{images.url}/debian", "--mdadm")

    def run(self, *arguments, check=True):
        """Run `better-compute`."""
        arguments = map(str, arguments)
        return run_here(better_compute.main, "better-compute", *arguments, environment=self._environment, check=check)

    def read(self, *arguments):
        """Return the objects that a command prints with `--json`."""
        return [json.loads(line) for line in self.run(*arguments, "--json").stdout.splitlines()]

    def exec(self, node, script, *, check=True):
        """Return what a script prints that runs as root on a node."""
        command = (*BETTER_COMPUTE, "exec", "--root", "--no-input", node, "--", "sh", "-ec", script)
        environment = os.environ | self._environment
        return subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=check).stdout.strip()

    def add_agent(self, *networks):
        """Join and start the site agent, with these entries of `[[boot.networks]]`."""
        tables = "".join(
            "[[boot.networks]]\n" + "".join(f'{key} = "{value}"\n' for key, value in network.items())
            for network in networks
        )
        (self.folder / "agent.toml").write_text(
            f'state_dir = "{self.folder}/agent"\nvolatile_state = true\n[reboot]\nallowed = false\n'
            f'[log]\nlevel = "debug"\n[logs]\nallow_http = true\nallow_networks = ["127.0.0.1/32"]\n'
            f'[boot]\ninterface = "rack"\n{tables}'
        )
        token = self.run("token", "create", "--role", "site", "--node-id", AGENT).stdout
        join = (*BCD, "join", "--role", "site", "--config", self.folder / "agent.toml")
        subprocess.run(join, input=token, text=True, check=True)
        self.start_agent()
        until(lambda: self.node(AGENT)["state"] == "connected", what="the site agent")

    def start_agent(self):
        self._agent = self._start("agent", *BCD, "site", "--config", self.folder / "agent.toml")

    def kill_agent(self):
        self._agent.kill()
        self._agent.wait()

    def rack_guest(self, network=None, **hardware):
        """Return a guest that is plugged in and switched off."""
        guest = Guest(self.folder / "guest", network or self.network, name="rack7-u12", **hardware)
        self._stack.callback(guest.remove)
        return guest

    def add(self, guest, *options):
        self.run("machines", "add", guest.name, "--mac", guest.macs[0], "--serial", guest.serial, *options)

    def machine(self, guest):
        """Return the guest's row of `machines list`."""
        return next(row for row in self.read("machines", "list") if row["name"] == guest.name)

    def node(self, name):
        return self.read("nodes", "show", name)[0]

    def begin(self, action, guest, *options):
        """Begin a workflow, and return the `better-compute` that waits for it."""
        return self._start(action, *BETTER_COMPUTE, "machines", action, guest.name, *options)

    def press_power(self, guest, command):
        """Switch the guest on when its workflow waits for that, as a person does where there is no BMC."""
        guest.power_off()
        until(lambda: command.poll() is not None or self.machine(guest)["step"] == "boot", what="the step boot")
        assert command.poll() is None, "the workflow has ended before its machine booted"
        guest.power_on()

    def finish(self, guest, command):
        """Wait for a workflow, and return the exit code of its command."""
        guest.until(lambda: command.poll() is not None, what="the end of the workflow")
        return command.returncode

    def carry_out(self, action, guest, *options):
        """Take a guest that is off through a workflow that must succeed."""
        command = self.begin(action, guest, *options)
        self.press_power(guest, command)
        assert self.finish(guest, command) == 0, self.machine(guest)

    def power_cycle(self, guest):
        """Cut the power, and wait until the installed system is connected again."""
        before = self._boot_id(guest)
        guest.power_on()
        guest.until(lambda: self._boot_id(guest) not in (before, None), what="the node after its restart")
        # A node whose disk is older than its last session ends its first one.
        guest.until(lambda: self.exec(guest.name, "echo up", check=False) == "up", what="a program on the node")

    def _boot_id(self, guest):
        node = self.node(guest.name)
        return node["session"]["boot_id"] if node["state"] == "connected" else None

    def _start(self, name, *command):
        with (self.folder / f"{name}.log").open("ab") as log:
            environment = os.environ | self._environment
            process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self._stack.enter_context(process)
        self._stack.callback(process.terminate)
        return process


@contextlib.contextmanager
def running_site(folder, network):
    with network.entered(), contextlib.ExitStack() as stack:
        try:
            yield Site(folder, network, stack)
        finally:
            # pytest shows this if the test has failed.
            for log in sorted(folder.glob("*.log")) + sorted(folder.glob("guest/*.log")):
                print(f"--- {log}", *log.read_text(errors="replace").splitlines()[-25:], sep="\n")  # noqa: T201
