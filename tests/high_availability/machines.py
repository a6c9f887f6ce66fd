"""Machines on one switch that can lose their power: each has its own network, processes, host name, /etc and /var/lib.

A machine's first process reads a pipe from the test, so even a test that is killed leaves nothing running.
"""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.hosts.namespaces import Namespace

UNSHARE = ("unshare", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc")
# The manual asks for a newer Patroni than Debian 12's. That package still provides the commands and the libraries.
PATRONI = Path(__file__).resolve().parents[2] / "build/patroni/patroni"
BOOT = """
mount -t overlay overlay -o lowerdir=/etc,upperdir=$PWD/etc,workdir=$PWD/work /etc
mount --bind lib /var/lib
mount -t tmpfs -o mode=755 tmpfs /run
mount -t tmpfs tmpfs /dev/shm
# Patroni must never arm the watchdog of the host, and the host's log is not ours.
for device in /dev/watchdog /dev/log; do [ ! -e $device ] || mount --bind /dev/null $device; done
mount --bind "$1" /usr/lib/python3/dist-packages/patroni
hostname $0
install -d -o postgres /run/postgresql /var/lib/postgresql
install -d -o etcd /var/lib/etcd
install -d /var/lib/haproxy
echo up
# With this signal ignored, the kernel reaps orphans.
exec env --ignore-signal=CHLD cat
"""


class Machine:
    """`disk` outlives a loss of power. Commands run in `folder`."""

    def __init__(self, name, address, *, switch, disk, folder):
        self.name, self.address, self.disk = name, address, disk
        self.hardware_address = f"02:00:00:00:00:{int(address.rpartition('.')[2]):02x}"
        self._switch, self._folder = switch, folder
        self._environment = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "HOME": "/var/lib"}
        self._power = contextlib.ExitStack()
        self._services = []
        for part in ("etc", "work", "lib"):
            (disk / part).mkdir(parents=True)
            (disk / part).chmod(0o755)

    def boot(self):
        """Start with a new network stack, which knows no connection and no address of the last life."""
        self.network = self._power.enter_context(Namespace())
        self._switch.connect(self.name, self.network, "eth0")
        self._switch.ip(f"link set {self.name} master switch")
        self.network.ip(f"link set eth0 address {self.hardware_address}", f"address add {self.address}/24 dev eth0")
        first = self._power.enter_context(
            subprocess.Popen(
                self.network.command(*UNSHARE, "sh", "-ec", BOOT, self.name, str(PATRONI)),
                cwd=self.disk,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
        )
        if (said := first.stdout.readline()) != "up\n":
            pytest.skip(f"cannot make namespaces: {said}")
        self._init = next(
            int(status.parent.name) for status in Path("/proc").glob("[0-9]*/status") if _is_child(status, first.pid)
        )
        self._power.callback(self._unplug)

    def _unplug(self):
        # The cable goes first, so that no peer learns of the death from a closing connection.
        self._switch.ip(f"link delete {self.name}")
        os.kill(self._init, signal.SIGKILL)
        while self._services:
            service = self._services.pop()
            service.send_signal(signal.SIGCONT)  # nsenter stops when its child does
            service.wait()

    def cut_power(self):
        self._power.close()

    def _inside(self, script):
        spaces = ("--net", "--mount", "--uts", "--ipc", "--pid")
        return ["nsenter", f"--target={self._init}", *spaces, "sh", "-ec", f"cd {self._folder}\n{script}"]

    def run(self, script, *, stdin="", check=True):
        """Run a shell script as root, and return its output."""
        done = subprocess.run(
            self._inside(script), input=stdin, env=self._environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0 or not check, f"{self.name}: {script}: {done.stdout}{done.stderr}"
        return done.stdout

    def start(self, name, command, *, user="root", environment_file="/dev/null"):
        """Start a service, with its output in NAME.log on the disk."""
        become = f"setpriv --reuid {user} --regid {user} --init-groups"
        script = f"cd /; set -a; . {environment_file}; exec {become} {command}"
        with (self.disk / f"{name}.log").open("a") as log:
            self._services.append(
                subprocess.Popen(
                    self._inside(script), env=self._environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
                )
            )


def _is_child(status, parent):
    with contextlib.suppress(OSError):
        return f"\nPPid:\t{parent}\n" in status.read_text()
    return False
