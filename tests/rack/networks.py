"""The networks of a rack. Each namespace with machines has a bridge `rack`, and no interface leads out of them."""

import contextlib
import fcntl
import os
import select
import struct
import subprocess
import threading

from tests.hosts.namespaces import Namespace

SERVER, NEIGHBOUR = "192.0.2.1", "192.0.2.2"
"""Control plane and site agent have the first address. A DHCP server or a router beside them has the second."""
FAR_ROUTER = "198.51.100.1"
VLAN_ID, VLAN_ROUTER = 7, "203.0.113.1"

# Entries of the agent's `[[boot.networks]]`.
WITH_ADDRESSES = {"cidr": "192.0.2.0/24", "range": "192.0.2.100-192.0.2.199", "router": SERVER}
WITHOUT_ADDRESSES = {"cidr": "192.0.2.0/24"}
ROUTED = {"cidr": "198.51.100.0/24", "range": "198.51.100.100-198.51.100.199", "router": FAR_ROUTER}

TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x0002, 0x1000


@contextlib.contextmanager
def boot_network():
    with Namespace() as network:
        _add_bridge(network, SERVER)
        yield network


@contextlib.contextmanager
def dhcp_server(network):
    """Run the site's own DHCP server, which knows nothing of booting."""
    with _neighbour(network) as host, _dnsmasq(host, "--dhcp-range=192.0.2.20,192.0.2.99", "--leasefile-ro"):
        yield


@contextlib.contextmanager
def routed_rack(network):
    """Yield a further rack, whose switch routes and relays DHCP."""
    with _neighbour(network) as switch:
        _add_bridge(switch, FAR_ROUTER)
        switch.set("ipv4/ip_forward", 1)
        network.ip(f"route add {ROUTED['cidr']} via {NEIGHBOUR}")
        with _dnsmasq(switch, f"--dhcp-relay={FAR_ROUTER},{SERVER}"):
            yield switch


@contextlib.contextmanager
def vlan(network):
    """Put a router into a VLAN of the rack."""
    with _tap(network, "trunk") as trunk, _tap(network, "access") as access:
        network.ip("link set trunk master rack", f"address add {VLAN_ROUTER}/24 dev access")
        with _tagging(trunk, access, native=threading.Event()):
            yield


@contextlib.contextmanager
def tagged_rack(network):
    """Yield a further rack that has the boot network as a tagged VLAN, and an event that makes it untagged meanwhile.

    A server's firmware is set to tag its frames. That of a guest cannot be.
    """
    with Namespace() as rack, _tap(rack, "trunk") as trunk, _tap(network, "access") as access:
        rack.ip("link add rack up type bridge", "link set trunk master rack")
        network.ip("link set access master rack")
        with _tagging(trunk, access, native=(native := threading.Event())):
            yield rack, native


@contextlib.contextmanager
def _tagging(trunk, access, *, native):
    """A thread tags the frames, because not every kernel has 802.1Q."""
    tag, stopped = struct.pack("!HH", 0x8100, VLAN_ID), threading.Event()

    def carry():
        while not stopped.is_set():
            for source in select.select([trunk, access], [], [], 0.2)[0]:
                frame = os.read(source, 1 << 16)
                if native.is_set():
                    os.write(trunk if source == access else access, frame)
                elif source == access:
                    os.write(trunk, frame[:12] + tag + frame[12:])
                elif frame[12:16] == tag:
                    os.write(access, frame[:12] + frame[16:])

    thread = threading.Thread(target=carry)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


def _add_bridge(network, address):
    # Without an address of its own, a bridge takes that of the port that was added last.
    network.ip("link add rack address 02:00:00:00:00:01 up type bridge", f"address add {address}/24 dev rack")


@contextlib.contextmanager
def _neighbour(network):
    with Namespace() as host:
        host.connect("uplink", network, "neighbour")
        network.ip("link set neighbour master rack")
        host.ip(f"address add {NEIGHBOUR}/24 dev uplink")
        yield host


@contextlib.contextmanager
def _dnsmasq(host, *options):
    command = host.command("dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--port=0", *options)
    with subprocess.Popen(command) as process:
        try:
            yield
        finally:
            process.terminate()


@contextlib.contextmanager
def _tap(network, name):
    with network.entered():
        descriptor = os.open("/dev/net/tun", os.O_RDWR)
    try:
        fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
        network.ip(f"link set {name} up")
        yield descriptor
    finally:
        os.close(descriptor)
