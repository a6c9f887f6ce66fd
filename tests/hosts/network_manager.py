"""Debian's NetworkManager in a simulated guest, with its own /etc, /run, /var, D-Bus and host name.

The packages are only unpacked: an installed NetworkManager would take over this machine's interfaces.
"""

import contextlib
import json
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.e2e.conftest import until
from tests.hosts.machine import need
from tests.hosts.namespaces import Namespace

BUS = """<busconfig>
<type>system</type><listen>unix:path=/run/dbus/system_bus_socket</listen>
<policy context="default"><allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy>
</busconfig>"""
SETTINGS = "[main]\nplugins=keyfile\ndns=none\nauth-polkit=false\nno-auto-default=*\n"
# With a read-only /sys, NetworkManager does not wait for udev. All processes end with the pipe from the test.
BOOT = """
mount -t tmpfs run /run && mkdir /run/dbus
mount -n --bind "$1/etc" /etc
mount -n -t tmpfs var /var && ln -s /run /var/run && mkdir -p /var/lib/NetworkManager
umount -n -l /sys && mount -n -t sysfs -o ro sys /sys
dbus-daemon --config-file=/etc/bus.conf --fork
nm-dispatcher --persist >&2 &
until dbus-send --system --print-reply --dest=org.freedesktop.nm_dispatcher / org.freedesktop.DBus.Peer.Ping >&2
do kill -0 $!; sleep 0.1; done
NetworkManager --debug >&2 &
echo booted
cat
"""


def unpack(folder):
    """Unpack NetworkManager, and the libraries that this machine lacks. Return the environment that runs it."""
    need("apt-get", "dbus-daemon", "dbus-send", "unshare")
    (folder / "partial").mkdir()
    options = ("--download-only", "--reinstall", "--yes", "--no-install-recommends", "-oDebug::NoLocking=1")
    command = ("apt-get", "install", *options, f"-oDir::Cache::archives={folder}", "network-manager")
    if (done := subprocess.run(command, capture_output=True, text=True, check=False)).returncode:
        pytest.skip(f"cannot download NetworkManager: {done.stderr}")
    for package in folder.glob("*.deb"):
        subprocess.run(("dpkg-deb", "--extract", package, folder), check=True)
    programs = {path.parent for name in ("NetworkManager", "nmcli", "nm-dispatcher") for path in folder.rglob(name)}
    return {
        "PATH": ":".join((*map(str, programs), "/usr/sbin:/usr/bin:/sbin:/bin")),
        "LD_LIBRARY_PATH": ":".join(map(str, folder.glob("**/lib/*-linux-gnu"))),
    }


def ethernet_guest(bench, guest):
    """Return a namespace that takes a simulated guest's place, because NetworkManager does not manage a tap."""
    inside = bench.enter_context(Namespace())
    guest.connect("port", inside, "eth0")
    inside.ip(f"link set eth0 address {json.loads(guest.run('ip', '-json', 'link', 'show', 'eth0'))[0]['address']}")
    guest.set("ipv6/conf/all/disable_ipv6", 1)
    guest.ip("address flush dev eth0", "link set eth0 address 02:00:00:00:00:99")
    guest.ip("link add wire up type bridge mcast_snooping 0", "link set eth0 master wire", "link set port master wire")
    return inside


class NetworkManager:
    """What is in `folder` outlives a boot, as on a disk."""

    def __init__(self, guest, folder, environment):
        self._guest, self._folder, self._environment = guest, folder, environment
        (folder / "etc/NetworkManager/system-connections").mkdir(parents=True)
        (folder / "etc/NetworkManager/NetworkManager.conf").write_text(SETTINGS)
        (folder / "etc/bus.conf").write_text(BUS)
        (folder / "etc/machine-id").write_text("1" * 32 + "\n")
        for name in ("passwd", "group"):
            shutil.copy(Path("/etc", name), folder / "etc")

    @contextlib.contextmanager
    def booted(self):
        """Start from a kernel that has no IP addresses."""
        self._guest.ip("link set eth0 down", "address flush dev eth0", "address flush dev lo scope global")
        unshare = ("unshare", "--mount", "--uts", "--pid", "--mount-proc", "--fork", "--kill-child")
        command = self._guest.command(*unshare, "sh", "-ec", BOOT, "boot", self._folder)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with (
            (self._folder / "log").open("ab") as log,
            subprocess.Popen(command, env=self._environment, stderr=log, **pipes) as self._first,
        ):
            assert self._first.stdout.readline() == b"booted\n", (self._folder / "log").read_text()
            until(lambda: self.run("nmcli -g RUNNING general || true") == "running", what="NetworkManager")
            yield

    def run(self, script):
        """Run shell commands in the guest, as root."""
        own = f"/proc/{self._first.pid}/ns"
        command = self._guest.command(f"--mount={own}/mnt", f"--pid={own}/pid_for_children", "sh", "-ec")
        script = f'sudo() {{ "$@"; }}\n{script}'
        done = subprocess.run([*command, script], env=self._environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{script}: {done.stderr}"
        return done.stdout.strip()

    def wait_until_connected(self):
        def is_connected():
            state = self.run("nmcli -g GENERAL.STATE device show eth0")
            return state.startswith("100") and not self.run("ip -6 address show tentative")

        until(is_connected, what="eth0")
