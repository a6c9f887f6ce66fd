"""A host and its router as network namespaces. No interface leads out of them.

A namespace has no name: it lives as long as a file descriptor, a socket or a process holds it. So even a test that is
killed leaves nothing behind.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
import select
import shutil
import socket
import subprocess
import threading
from dataclasses import dataclass
from pathlib import Path

import pytest

CLONE_NEWNET = 0x40000000
OWN = "/proc/thread-self/ns/net"

UPLINK = "uplink"
ROUTER, HOST = "192.0.2.1", "192.0.2.10"
SECOND_HOST = "192.0.2.11"
ROUTER6, HOST6 = "2001:db8:1::1", "2001:db8:1::1:10"
# Addresses of the router that stand for the internet: the host reaches them only by its default routes.
FAR, FAR6 = "198.51.100.1", "2001:db8:ffff::1"
# The router sends these to the host.
ROUTED, ROUTED6 = "203.0.113.8/29", "2001:db8:100::/56"

_libc = ctypes.CDLL(None, use_errno=True)


def _call(function, *arguments):
    if function(*arguments):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


@contextlib.contextmanager
def _returning():
    before = os.open(OWN, os.O_RDONLY)
    try:
        yield
    finally:
        if Path(OWN).stat().st_ino != os.fstat(before).st_ino:
            _call(_libc.setns, before, CLONE_NEWNET)
        os.close(before)


def _usable_at_once(command):
    """Add `nodad` to a new IPv6 address. Even with `accept_dad` off, it is tentative until a kernel thread has run."""
    return f"{command} nodad" if re.match(r"address add \S*:", command) else command


class Namespace:
    """A network namespace with the kernel's default settings. Skips the test where none can be made."""

    def __init__(self):
        if os.geteuid() != 0:
            pytest.skip("network namespaces need root")
        for program in ("ip", "nft", "nsenter"):
            if not shutil.which(program):
                pytest.skip(f"{program} is not installed")
        with _returning():
            try:
                _call(_libc.unshare, CLONE_NEWNET)
            except OSError as error:
                pytest.skip(f"cannot make namespaces: {error}")
            self._descriptor = os.open(OWN, os.O_RDONLY)
        self.path = f"/proc/{os.getpid()}/fd/{self._descriptor}"
        # A new namespace inherits the machine's IPv4 settings.
        for scope in ("all", "default"):
            for name in ("forwarding", "rp_filter", "proxy_arp", "arp_ignore", "arp_filter"):
                self.set(f"ipv4/conf/{scope}/{name}", 0)
        self.set("ipv6/conf/default/accept_dad", 0)
        self.ip("link set lo up")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        os.close(self._descriptor)

    @contextlib.contextmanager
    def entered(self):
        """Move this thread into the namespace, and with it the sockets, threads and processes that it makes."""
        with _returning():
            _call(_libc.setns, self._descriptor, CLONE_NEWNET)
            yield

    def command(self, *argv):
        """Return a command line that runs in the namespace."""
        return ["nsenter", f"--net={self.path}", *map(str, argv)]

    def run(self, *argv, stdin=""):
        """Run a program in the namespace, and return its output."""
        with self.entered():
            done = subprocess.run(argv, input=stdin, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{argv}: {done.stderr}"
        return done.stdout

    def paste(self, *commands):
        """Run shell commands as a person would, who goes on only when their new IPv6 addresses are usable."""
        wait = 'while [ -n "$(ip -6 address show scope global tentative -dadfailed)" ]; do sleep 0.01; done'
        self.run("timeout", "60", "sh", "-ec", "\n".join([*commands, wait]))

    def ip(self, *commands):
        return self.run("ip", "-batch", "-", stdin="".join(f"{_usable_at_once(command)}\n" for command in commands))

    def get(self, setting):
        """Return a kernel setting below /proc/sys/net."""
        with self.entered():
            return Path("/proc/sys/net", setting).read_text().strip()

    def set(self, setting, value):
        with self.entered():
            Path("/proc/sys/net", setting).write_text(str(value))

    def socket(self, family=socket.AF_INET, kind=socket.SOCK_STREAM, protocol=0):
        """Return a socket of the namespace. Any thread may use it."""
        with self.entered():
            return socket.socket(family, kind, protocol)

    def connect(self, name, other, other_name):
        """Lay a cable from the interface `name` to the interface `other_name` of another namespace."""
        self.ip(f"link add {name} up type veth peer name {other_name} netns {other.path}")
        other.ip(f"link set {other_name} up")


@dataclass(frozen=True)
class Site:
    host: Namespace
    router: Namespace


@contextlib.contextmanager
def site():
    """Make a host whose default routes lead to a router. The router's bridge `segment` can take more machines."""
    with Namespace() as host, Namespace() as router:
        host.connect(UPLINK, router, "host")
        router.set("ipv4/ip_forward", 1)
        router.set("ipv6/conf/all/forwarding", 1)
        router.ip(
            "link add segment address 02:00:00:00:00:01 up type bridge mcast_snooping 0",
            "link set host master segment",
            f"address add {ROUTER}/24 dev segment",
            f"address add {ROUTER6}/64 dev segment",
            f"address add {FAR}/32 dev lo",
            f"address add {FAR6}/128 dev lo",
            f"route add {ROUTED} via {HOST}",
            f"route add {ROUTED6} via {HOST6}",
        )
        host.ip(
            f"address add {HOST}/24 dev {UPLINK}",
            f"address add {HOST6}/64 dev {UPLINK}",
            f"route add default via {ROUTER}",
            f"route add default via {ROUTER6}",
        )
        yield Site(host, router)


@contextlib.contextmanager
def second_host(site):
    """Make a further host on the router's segment. It has only IPv4."""
    with Namespace() as host:
        host.connect(UPLINK, site.router, "second")
        try:
            site.router.ip("link set second master segment")
            host.ip(f"address add {SECOND_HOST}/24 dev {UPLINK}", f"route add default via {ROUTER}")
            yield host
        finally:
            site.router.ip("link delete second")


@contextlib.contextmanager
def relay(port, network, *, to):
    """Pass connections to a port on the loopback of one namespace on to the same port in another."""
    stopped, threads = threading.Event(), []

    def carry(client):
        with client, to.socket() as server, contextlib.suppress(OSError):
            server.connect(("127.0.0.1", port))
            while not stopped.is_set():
                for source in select.select([client, server], [], [], 0.2)[0]:
                    if not (data := source.recv(1 << 16)):
                        return
                    (server if source is client else client).sendall(data)

    def accept():
        while not stopped.is_set():
            if select.select([listener], [], [], 0.2)[0]:
                threads.append(threading.Thread(target=carry, args=(listener.accept()[0],)))
                threads[-1].start()

    with network.socket() as listener:
        listener.bind(("127.0.0.1", port))
        listener.listen()
        threads.append(threading.Thread(target=accept))
        threads[0].start()
        try:
            yield
        finally:
            stopped.set()
            for thread in threads:
                thread.join()
