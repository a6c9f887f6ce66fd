"""Flows of UDP through the host of a `Bench`."""

import socket

from tests.hosts.pretended_guests import PATIENCE_S, Attempt

# As libvirt's or Docker's: with it the kernel tracks connections while our rules are missing.
OTHER_NAT = (
    "table ip other { chain out { type nat hook postrouting priority 100; ip saddr 192.168.122.2 masquerade; }; }"
)


def udp(bench, place, port=0, address=""):
    line = bench.enter_context(place.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM))
    line.bind((address, port))
    line.settimeout(PATIENCE_S)
    return line


def answered(bench, *way):
    """Return a flow of UDP that has had a reply."""
    flow = bench.enter_context(Attempt(*way))
    flow.wait()
    flow.send()
    flow.server.settimeout(PATIENCE_S)
    flow.server.sendto(b"reply", flow.server.recvfrom(99)[1])
    flow.client.settimeout(PATIENCE_S)
    assert flow.client.recv(9) == b"reply"
    return flow


def goes_on(bench, flow):
    while flow.arrived():
        flow.server.recv(99)
    flow.send()
    for guest in bench.guests * 2:
        with Attempt(bench.host, guest, guest.entry.networks[0].addresses[0].partition("/")[0], "icmp") as ping:
            ping.wait()
    return flow.arrived()


async def restart(bench):
    bench.restart_daemon()
    await bench.apply()
