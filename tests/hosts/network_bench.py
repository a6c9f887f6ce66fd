"""A host's guest network on the real kernel, with a namespace for each guest."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import re
import socket
from pathlib import Path

import pytest

from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances.network import HostNetwork, neighbours, tap_name
from bettercompute.daemon.instances.network import host as host_module
from bettercompute.daemon.instances.runtime import InstanceFailed
from tests.hosts.namespaces import FAR, FAR6, HOST, ROUTER, ROUTER6, UPLINK, Namespace, site
from tests.hosts.pretended_guests import PATIENCE_S, Attempt, PretendedGuest, entry, passes
from tests.polling import poll_async

A, B, C = "203.0.113.9", "203.0.113.10", "203.0.113.11"
A6, B6 = "2001:db8:100:1::1", "2001:db8:100:2::1"
NAT_A, NAT_B = "10.213.0.2", "10.213.0.3"
ON_SEGMENT, ON_SEGMENT6 = "192.0.2.50", "2001:db8:1::5:1"
PRIVATE, PRIVATE6 = "172.16.0.2", "fd00:16::2"


class Bench(contextlib.ExitStack):
    """A host with its router, and the part of the worker."""

    def __init__(self, folder):
        super().__init__()
        made = self.enter_context(site())
        self.host, self.router = made.host, made.router
        self.enter_context(self.host.entered())
        # The kernel brings a link into service up to a second after its carrier.
        passes(self.host, self.router, ROUTER)
        self.folder = folder
        self.entries, self.guests = {}, []
        self.restart_daemon()

    def restart_daemon(self, *, metadata_listen="", resolver_files=(), **settings):
        settings = InstancesSettings(folder=self.folder, **settings)
        self.network = HostNetwork(settings, metadata_listen=metadata_listen, resolver_files=resolver_files)

    async def apply(self, *entries):
        self.entries |= {each.allocation_id: each for each in entries}
        await self.network.apply(list(self.entries.values()))

    async def start(self, *entries):
        await self.apply(*entries)
        taps = await asyncio.gather(*map(self.network.attach, entries))
        guests = [self.enter_context(PretendedGuest(self.host, *pair)) for pair in zip(taps, entries, strict=True)]
        self.guests += guests
        return guests if len(guests) > 1 else guests[0]

    async def change(self, guest, **options):
        network = guest.entry.networks[0]
        await self.apply(entry(*network.addresses, nat=network.nat, allocation_id=guest.entry.allocation_id, **options))

    async def stop(self, guest):
        guest.turn_off()
        self.guests.remove(guest)
        await self.network.detach(guest.entry)

    async def refusal(self, spec):
        await self.apply(spec)
        with pytest.raises(InstanceFailed) as caught:
            await self.network.attach(spec)
        assert tap_name(spec.allocation_id) not in self.host.run("ip", "link")
        return f"{caught.value.reason}: {caught.value.message}"

    def neighbour(self, *addresses):
        """Return another machine on the host's segment."""
        machine = self.enter_context(Namespace())
        port = f"port{machine.path.rpartition('/')[2]}"
        machine.connect(UPLINK, self.router, port)
        self.router.ip(f"link set {port} master segment")
        machine.ip(*(f"address add {each}/{64 if ':' in each else 24} dev {UPLINK}" for each in addresses))
        for each in addresses:
            passes(machine, self.router, ROUTER6 if ":" in each else ROUTER)
        return machine

    def private_network(self):
        """Return a machine behind a second interface of the host, which it takes for its router."""
        machine = self.enter_context(Namespace())
        self.host.connect("private", machine, "eth0")
        self.host.ip("address add 172.16.0.1/24 dev private", "address add fd00:16::1/64 dev private")
        machine.ip(f"address add {PRIVATE}/24 dev eth0", f"address add {PRIVATE6}/64 dev eth0")
        machine.ip("route add default via 172.16.0.1", "route add default via fd00:16::1")
        for each in (PRIVATE, PRIVATE6):
            passes(self.host, machine, each)
        return machine

    def dropped(self, *arguments, **options):
        """Return whether a packet has not arrived when later ones have gone to and from every guest."""
        with Attempt(*arguments, **options) as attempt:
            attempt.send()
            for guest in self.guests * 2:
                with Attempt(self.host, guest, guest.entry.networks[0].addresses[0].partition("/")[0], "icmp") as ping:
                    ping.wait()
            return not attempt.arrived()

    def dropped_by_our_rules(self, *packets):
        """Show that each packet passes without our rules, and not with them."""
        rules = self.host.run("nft", "list ruleset")
        self.host.run("nft", "flush ruleset")
        for *arguments, source in packets:
            passes(*arguments, source=source)
        self.host.run("nft", "-f", "-", stdin=rules)
        assert [packet[2:] for packet in packets if not self.dropped(*packet[:-1], source=packet[-1])] == []

    def proxies(self):
        return {
            (each["dst"], each["dev"]) for each in json.loads(self.host.run("ip", "-j", "neighbour", "show", "proxy"))
        }

    @contextlib.asynccontextmanager
    async def watching(self):
        task = asyncio.create_task(self.network.watch())
        try:
            yield
        finally:
            # Between two repairs, so that the test finds none half done.
            async with self.network._lock:
                task.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await task


@pytest.fixture
def bench(tmp_path, monkeypatch):
    # Only the tests of the probe wait for answers.
    monkeypatch.setattr(neighbours, "_ANSWER_WAIT_S", 0)
    monkeypatch.setattr(host_module, "_ROUTING_PAUSE_S", 0)
    with Bench(tmp_path / "instances") as made:
        yield made


until = functools.partial(poll_async, timeout_s=PATIENCE_S, pause_s_max=0.02)


def far(address):
    return FAR6 if ":" in address else FAR


def both_ways(bench, guest, address):
    assert passes(guest, bench.router, far(address), "tcp/80", source=address) == address
    assert passes(bench.router, guest, address, "tcp/80", source=far(address)) == far(address)


def state_of(host):
    """Return the rules, interfaces, routes and kernel settings of a host."""
    settings = {}
    for version in ("ipv4", "ipv6"):
        for path in Path("/proc/sys/net", version).glob("*/*/*"):
            with contextlib.suppress(OSError):
                settings[str(path)] = path.read_text()
    listings = [("nft", "list ruleset"), ("ip", "-brief", "address"), ("ip", "neighbour", "show", "proxy")]
    # The kernel adds link-local addresses and their routes in its own time.
    listings += [("ip", "-4", "route", "show", "table", "all"), ("ip", "-6", "route", "show", "protocol", "203")]
    said = {
        argv: re.sub(r"fe80::\S+| UP | DOWN |LOWERLAYERDOWN|linkdown", "", host.run(*argv)).split() for argv in listings
    }
    return settings | said


# Rules


def talk(connection):
    for sender, receiver in ((connection.client, connection.accepted), (connection.accepted, connection.client)):
        sender.settimeout(PATIENCE_S)
        receiver.settimeout(PATIENCE_S)
        sender.sendall(b"x")
        assert receiver.recv(1) == b"x"


def flood(bench, guest, direction, count):
    """Send datagrams or pings of which each is a new connection."""
    sender, target = {"in": (bench.router, A), "out": (guest, FAR), "host": (guest, HOST)}[direction]
    protocol = socket.IPPROTO_ICMP if direction == "host" else socket.IPPROTO_UDP
    with sender.socket(socket.AF_INET, socket.SOCK_RAW, protocol) as line:
        for number in range(count):
            high, low = divmod(number, 60_000)
            ping = b"\x08\x00" + (0xF7FF - low).to_bytes(2) + low.to_bytes(2) + bytes(2)
            datagram = (1000 + high).to_bytes(2) + (1 + low).to_bytes(2) + b"\x00\x08\x00\x00"
            line.sendto(ping if direction == "host" else datagram, (target, 0))
            if number % 400 == 399:
                passes(bench.host, guest, A, "udp/7")
