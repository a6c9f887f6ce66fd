"""Guests with only a private NIC, whose host is their subnet's gateway. Two customers use the same subnet."""

import asyncio
import contextlib
import os
import socket
import struct
import time
from subprocess import DEVNULL

import pytest

from bettercompute.daemon.instances import dial
from bettercompute.daemon.instances.migration.wireguard import WireGuardLink
from bettercompute.daemon.instances.network import dhcp, tap_name
from bettercompute.daemon.instances.network.segments import HostSegments
from bettercompute.protocol import messages
from tests.hosts.dhcp_clients import CLIENTS, NETWORKD, OWN_FILES
from tests.hosts.dhcp_packets import offers, request
from tests.hosts.machine import need
from tests.hosts.namespaces import FAR, HOST, ROUTER
from tests.hosts.network_bench import A, Bench
from tests.hosts.pretended_guests import PATIENCE_S, Attempt, entry, passes
from tests.polling import poll_async

GATEWAY, OWN, OTHER = "10.0.0.1", "10.0.0.5", "10.0.0.6"
NUMBERS = {"acme": 7, "zeta": 8}
FLOATING = [{"name": "web", "network": "public", "prefix": f"{A}/32", "nat": True}]
# From <linux/in.h>.
IP_RECVERR, IP_MTU = 11, 14


class PrivateBench(Bench):
    def restart_daemon(self, **settings):
        super().restart_daemon(**settings)
        self.segments = HostSegments(WireGuardLink(self.folder / "key"))

    async def apply(self, *entries):
        await super().apply(*entries)
        section = messages.InstancesSection(instances=self.entries.values())
        for owner, number in NUMBERS.items():
            own = [key for key, one in self.entries.items() if one.owner == owner]
            section.segments.add(network_id=owner, number=number, allocation_ids=own)
        await self.segments.apply(list(self.entries.values()), section)

    async def boot(self, owner="acme", address=OWN, *, nic=(), further=(), hidden="", **fields):
        card = {"network_id": owner, "name": owner, "address": f"{address}/24", "gateway": GATEWAY, "router_id": "r"}
        hidden = hidden or f"10.213.0.{2 * len(self.entries) + 3}"
        fields |= {"private_only": True, "single_nic": True, "private_cards": [card | dict(nic), *further]}
        return await self.start(entry(hidden, nat=True, owner=owner, **fields))

    def loses(self, sender, receiver, address, **options):
        """Return whether a datagram is missing after later ones have passed each guest's host."""
        with Attempt(sender, receiver, address, **options) as attempt:
            attempt.send()
            for guest in self.guests * 2:
                passes(guest, self.host, "169.254.0.1", "icmp")
            return not attempt.arrived()


@pytest.fixture
def bench(tmp_path):
    with PrivateBench(tmp_path) as made:
        yield made


async def test_two_customers_with_one_address_leave_and_are_reached_apart(bench):
    web, twin = await bench.boot(floating_addresses=FLOATING), await bench.boot("zeta")
    member = await bench.boot(address=OTHER)

    for what in ("udp/7", "tcp/80"):
        assert passes(web, bench.router, FAR, what) == A
        assert passes(twin, bench.router, FAR, what) == HOST
        assert passes(bench.router, web, A, what, source=FAR, listens_at=OWN) == FAR
        assert passes(member, web, OWN, what) == OTHER
    assert passes(web, web, A, "tcp/81", listens_at=OWN) == A
    assert passes(twin, bench.host, GATEWAY, "icmp") == GATEWAY
    assert bench.loses(twin, member, OTHER)
    assert bench.loses(twin, web, web.entry.networks[0].addresses[0].partition("/")[0], listens_at=OWN)


async def test_the_subnet_may_contain_the_address_behind_nat(bench):
    guest = await bench.boot(address="10.213.0.2", hidden="10.213.0.3", nic={"gateway": "10.213.0.1"})
    assert passes(guest, bench.host, "10.213.0.1", "icmp") == "10.213.0.1"
    assert passes(guest, bench.router, FAR, "tcp/80") == HOST


async def test_large_packets_pass_both_ways(bench):
    guest, data = await bench.boot(floating_addresses=FLOATING), os.urandom(20_000)
    for sender, receiver, address, local in ((guest, bench.router, FAR, FAR), (bench.router, guest, A, OWN)):
        with Attempt(sender, receiver, address, "tcp/80", listens_at=local) as stream:
            stream.wait()
            stream.client.settimeout(PATIENCE_S)
            stream.client.sendall(data)
            assert stream.accepted.recv(len(data), socket.MSG_WAITALL) == data
        with Attempt(sender, receiver, address, listens_at=local) as fragments:
            fragments.client.sendto(data, (address, 7))
            assert fragments.arrived(within_s=PATIENCE_S)
            assert fragments.server.recv(1 << 16) == data


async def test_icmp_errors_reach_the_socket_that_they_are_about(bench):
    guest = await bench.boot(floating_addresses=FLOATING, nic={"mtu": 8000})
    for sender, address in ((guest, FAR), (bench.router, A)):
        with sender.socket(kind=socket.SOCK_DGRAM) as line, sender.socket(socket.AF_INET, socket.SOCK_RAW, 1) as raw:
            for each in (line, raw):
                each.settimeout(PATIENCE_S)
            line.connect((address, 9))
            line.send(b"anybody?")
            with pytest.raises(ConnectionRefusedError):
                line.recv(1)
            packet = raw.recv(999)
        for header in (packet[:20], packet[20:], packet[28:48]):
            assert sum(struct.unpack(f"!{len(header) // 2}H", header)) % 0xFFFF == 0

    with guest.socket(kind=socket.SOCK_DGRAM) as line:
        line.settimeout(PATIENCE_S)
        line.connect((FAR, 9))
        line.send(bytes(4000))
        with pytest.raises(OSError, match="too long"):
            line.recv(1)
        assert line.getsockopt(socket.IPPROTO_IP, IP_MTU) == 1500


async def test_without_a_router_only_its_host_and_the_customers_own_gateway_answer(bench):
    guest = await bench.boot(nic={"router_id": ""})
    with guest.socket() as server:
        server.bind((OWN, 22))
        server.listen()
        (await dial.connect(guest.entry, 22, tap=tap_name(guest.entry.allocation_id))).close()
    assert bench.loses(guest, bench.router, FAR)

    own_gateway = await bench.boot(address=GATEWAY, nic={"router_id": "", "gateway": ""})
    own_gateway.ip(f"address add {FAR}/32 dev lo")
    assert passes(guest, own_gateway, FAR) == OWN


async def test_members_are_reached_by_the_gateway_and_nobody_outside_passes_for_one(bench):
    guest = await bench.boot(floating_addresses=FLOATING, nic={"other_ranges": ["10.0.1.0/24"]})
    beside = await bench.boot(address="10.0.1.5", nic={"other_ranges": ["10.0.0.0/24"], "gateway": "10.0.1.1"})
    at_gateway = await bench.boot(address=GATEWAY, nic={"gateway": "10.0.0.254"})
    guest.ip("route delete 10.0.1.0/24")
    assert passes(guest, beside, "10.0.1.5", "tcp/80") == OWN
    assert passes(guest, at_gateway, GATEWAY, "tcp/80") == OWN
    guest.ip(f"neighbour replace {GATEWAY} lladdr 52:55:0a:00:00:01 dev eth0")
    assert passes(guest, bench.router, FAR, "tcp/80") == A

    bench.router.ip(f"address add {OTHER}/32 dev lo")
    assert passes(bench.router, guest, A, source=ROUTER, listens_at=OWN) == ROUTER
    assert bench.loses(bench.router, guest, A, source=OTHER, listens_at=OWN)


async def test_what_is_meant_for_a_subnet_of_its_other_network_stays_on_the_host(bench):
    second = {"network_id": "db", "name": "db", "slot": 1, "address": "10.1.0.5/24", "other_ranges": ["10.1.1.0/24"]}
    guest = await bench.boot(further=[second])
    bench.router.ip("address add 10.1.1.5/32 dev lo", "address add 10.1.2.5/32 dev lo")
    assert passes(guest, bench.router, "10.1.2.5") == HOST
    assert bench.loses(guest, bench.router, "10.1.1.5")


@pytest.mark.parametrize("client", ["dhclient", NETWORKD])
async def test_guests_with_one_address_lease_and_renew_it_beside_an_ordinary_guest(bench, monkeypatch, client):
    need("dnsmasq", client, "unshare")
    monkeypatch.setattr(dhcp, "_RENEW_S", 4)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(dhcp.serve, [], [])
        ordinary = await bench.start(entry(A, dhcp=True))
        twins = [await bench.boot(owner, dhcp=True) for owner in NUMBERS]
        for guest in twins:
            guest.ip("address flush dev eth0")
            command = guest.command("unshare", "--mount", "sh", "-ec", OWN_FILES + CLIENTS[client])
            process = await asyncio.create_subprocess_exec(*command, stdout=DEVNULL, stderr=DEVNULL)
            stack.push_async_callback(process.wait)
            stack.callback(process.kill)
        for guest in twins:
            await poll_async(lambda guest=guest: f"default via {GATEWAY}" in guest.run("ip", "route"))
            assert f"{OWN}/24" in guest.run("ip", "address")
            assert passes(guest, bench.router, FAR) == HOST
            with guest.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(3)) as wire:
                wire.settimeout(PATIENCE_S)
                deadline = time.monotonic() + PATIENCE_S
                while (packet := wire.recv(1_500))[16:24] != socket.inet_aton(OWN) + bytes([0, 67, 0, 68]):
                    assert time.monotonic() < deadline
            assert bytes([53, 1, 5]) in packet[268:], "the renewal is acknowledged"
        assert [offer[16:20] for offer in offers(ordinary, request())] == [socket.inet_aton(A)]


async def test_the_gateway_outlives_the_daemon_returns_after_a_flush_and_goes_with_its_guest(bench):
    guest, other = await bench.boot(), await bench.boot("zeta")
    bench.restart_daemon()
    await bench.apply()
    await bench.network.attach(guest.entry)
    assert passes(guest, bench.router, FAR) == HOST

    watching = asyncio.create_task(bench.network.watch())
    bench.host.run("nft", "flush ruleset")
    await poll_async(lambda: "table netdev" in bench.host.run("nft", "list tables"))
    watching.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await watching
    assert passes(guest, bench.router, FAR, "tcp/80") == HOST
    assert (await bench.network.traffic([guest.entry.allocation_id]))[guest.entry.allocation_id].received_bytes

    await bench.stop(guest)
    assert passes(other, bench.router, FAR, "tcp/80") == HOST
    await bench.stop(other)
    assert "bcgw" not in bench.host.run("ip", "link")
    assert "netdev" not in bench.host.run("nft", "list tables")
