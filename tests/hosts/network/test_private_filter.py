"""Filtered private NICs and firewalls as sources, with real packets between namespaces."""

import asyncio
import copy
import json
import socket
import struct
import uuid

import pytest

from bettercompute.daemon.instances.network import private_filter, segment_rules
from bettercompute.daemon.instances.runtime import Tap
from bettercompute.protocol import messages
from bettercompute.vms.network import private_cards, rules
from tests.hosts.machine import need
from tests.hosts.namespaces import FAR, FAR6
from tests.hosts.network_bench import A6, A, B, bench
from tests.hosts.pretended_guests import PATIENCE_S, Attempt, entry, passes
from tests.hosts.private_rack import Rack

__all__ = ["bench"]  # fixtures
OPEN = "udp/9"
GRE = 47


@pytest.fixture
async def rack(tmp_path):
    need("wg", "wireguard-go", "bridge")
    with Rack(tmp_path) as made:
        try:
            yield made
        finally:
            await made.empty()


def allow(guest, *inbound, out=("all",)):
    policy = messages.NetworkPolicy(ingress=rules.ingress([OPEN, *inbound]), egress=rules.egress(["tcp/25"], out))
    guest.entry.network_policy.CopyFrom(policy)


def dropped(sender, receiver, what, *, address="", **options):
    """Return whether a packet has not arrived when later ones have gone there and back."""
    with Attempt(sender, receiver, address or receiver.address, what, **options) as attempt:
        attempt.send()
        for one, other in ((sender, receiver), (receiver, sender)) * 2:
            passes(one, other, other.address, OPEN)
        return not attempt.arrived()


def carries(sender, receiver, data=b"x"):
    receiver.settimeout(PATIENCE_S)
    sender.send(data)
    while not receiver.recv(9_000).endswith(data):
        pass  # an earlier attempt, which was repeated


async def test_a_filtered_nic_admits_the_members_in_its_own_network_and_answers(rack):
    a, b = rack.hosts
    db, web, other = [
        await rack.start(host, "acme", f"10.0.0.{n}", filtered=True) for n, host in enumerate((a, b, a), 1)
    ]
    db2, twin = [await rack.start(a, "zeta", f"10.0.0.{n}", filtered=True) for n in (1, 2)]
    for guest in (db, db2):
        allow(guest, "tcp/5432@firewall:web", "udp/53@firewall:web", "icmp/8@firewall4:web", "tcp/80@::/0")
    allow(web)
    rack.sources = [{"name": "web", "network_id": "acme", "prefixes": ["10.0.0.2/32"]}]
    await rack.publish()
    for what in ("tcp/5432", "udp/53", "icmp"):
        passes(web, db, db.address, what)
        assert [dropped(*pair, what) for pair in ((other, db), (twin, db2), (db, web))] == [True] * 3, what
    assert dropped(web, db, "tcp/80")

    with Attempt(web, db, db.address, "udp/53") as question:
        question.wait()
        rack.sources[0]["prefixes"] = ["10.0.0.3/32"]
        allow(web, "tcp/443")
        await rack.publish()
        question.server.connect((web.address, question.client.getsockname()[1]))
        carries(question.server, question.client, bytes(4_000))  # in fragments, and after both hosts have new rules
    passes(other, db, db.address, "tcp/5432")
    assert dropped(web, db, "tcp/5432")


async def test_a_filtered_nic_sends_only_from_its_addresses_and_what_its_rules_let_out(rack):
    host = rack.hosts[0]
    web, db = [await rack.start(host, "acme", f"10.0.0.{n}") for n in (1, 2)]
    web.ip("address add 10.0.0.8/24 dev eth0", "address add 10.0.0.9/24 dev eth0")
    for number, guest in enumerate((web, db), 1):
        guest.ip(f"address add fd00::{number}/64 dev eth0 nodad")
    unfiltered = host.network.run("nft", "list ruleset")
    allow(web, "udp/53", out=[OPEN, "udp/7", "tcp/25", f"ip/{GRE}"])
    await rack.publish()
    assert host.network.run("nft", "list ruleset") == unfiltered
    passes(web, db, "fd00::2", OPEN)
    passes(web, db, db.address, OPEN, source="10.0.0.9")

    web.entry.private_cards[0].MergeFrom(messages.PrivateCard(filtered=True, allowed_addresses=["10.0.0.8/32"]))
    await rack.publish()
    passes(web, db, db.address, "tcp/25", source="10.0.0.8")
    assert dropped(web, db, "udp/7", source="10.0.0.9")
    assert dropped(web, db, "udp/7", address="fd00::2")
    assert dropped(db, web, "udp/53", address="fd00::1")
    assert dropped(web, db, "tcp/80")
    db.ip("neighbour flush dev eth0")
    assert dropped(db, web, "udp/53", address="10.0.0.9"), "it has answered ARP for another address"
    with Attempt(db, web, web.address, "udp/53") as question:
        question.wait()
        question.server.connect((db.address, question.client.getsockname()[1]))
        carries(question.server, question.client)
    with (
        web.socket(socket.AF_INET, socket.SOCK_RAW, GRE) as near,
        db.socket(socket.AF_INET, socket.SOCK_RAW, GRE) as far,
    ):
        near.connect((db.address, 0))
        far.connect((web.address, 0))
        far.send(b"unasked")
        passes(db, web, web.address, OPEN)
        carries(near, far)
        far.send(b"answer")
        near.settimeout(PATIENCE_S)
        assert near.recv(99).endswith(b"answer")


async def test_a_connection_outlives_its_rule_and_gets_no_segment_from_a_neighbour(rack):
    web, db, other = [await rack.start(rack.hosts[0], "acme", f"10.0.0.{n}", filtered=True) for n in (1, 2, 3)]
    allow(db, f"tcp/5432@{web.address}")
    await rack.publish()
    with Attempt(web, db, db.address, "tcp/5432") as connection:
        connection.wait()
        allow(db)
        await rack.publish()
        passes(other, db, db.address, OPEN)
        other.ip(f"address add {web.address}/32 dev lo")
        reset_and_ack = 0x14
        segment = struct.pack("!HH8xBB6x", connection.client.getsockname()[1], 5432, 5 << 4, reset_and_ack)
        with db.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP) as listener:
            for source in (web.address, other.address):
                with other.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP) as sender:
                    sender.bind((source, 0))
                    sender.sendto(segment, (db.address, 0))
            listener.settimeout(PATIENCE_S)
            assert listener.recvfrom(99)[1][0] == other.address
        carries(connection.client, connection.accepted)
    assert dropped(web, db, "tcp/5432")


async def test_a_connection_through_a_filtered_nic_survives_a_migration(rack):
    a, b = rack.hosts
    web, db = [await rack.start(a, "acme", f"10.0.0.{n}", filtered=True) for n in (1, 2)]
    allow(web)
    await rack.publish()
    with Attempt(web, db, db.address, "tcp/5432") as connection:
        connection.wait()
        b.entries.append(arriving := copy.deepcopy(web.entry))
        arriving.allocation_id = str(uuid.uuid4())
        await rack.publish()
        tap = private_cards.tap_name(arriving.allocation_id, arriving.private_cards[0])
        web.move_to(b.network, Tap(name=tap, mac_address=""))
        a.entries.remove(web.entry)
        await rack.publish()
        carries(connection.accepted, connection.client)
        carries(connection.client, connection.accepted)
    assert dropped(db, web, "tcp/22")
    assert private_cards.tap_name(web.entry.allocation_id, arriving.private_cards[0]) not in a.network.run(
        "nft", "list ruleset"
    )


def tap_of(guest):
    return private_cards.tap_name(guest.entry.allocation_id, guest.entry.private_cards[0])


def idle_times(host, guest, port):
    """Return the timeouts of the sets in which a guest's flows to a port are."""
    listed = json.loads(host.network.run("nft", "--json", "list ruleset bridge"))["nftables"]
    sets = [one["set"] for one in listed if tap_of(guest) in one.get("set", {}).get("name", "")]
    return {
        one["timeout"] for one in sets if any(port in flow["elem"]["val"]["concat"] for flow in one.get("elem", ()))
    }


async def trouble_of(host, guest):
    looked = asyncio.Event()
    with host.machine.entered():
        watching = asyncio.create_task(host.segments.watch(lambda _: looked.set()))
        await looked.wait()
        async with host.segments._lock:
            watching.cancel()
            await asyncio.wait([watching])
    trouble = host.segments.trouble_of(guest.entry.allocation_id)
    return trouble and trouble.reason


def answer(question, asker):
    question.server.connect((asker.address, question.client.getsockname()[1]))
    carries(question.server, question.client)


def one_way(sender, receiver, ports):
    with sender.socket(kind=socket.SOCK_DGRAM) as line:
        for port in ports:
            line.sendto(b"x", (receiver.address, port))
    passes(sender, receiver, receiver.address, OPEN)


@pytest.mark.parametrize("out", ["all", "udp/1-999"])
async def test_a_udp_flow_is_remembered_for_30_seconds_until_it_is_answered(rack, out):
    host = rack.hosts[0]
    web, dns = [await rack.start(host, "acme", f"10.0.0.{n}", filtered=True) for n in (1, 2)]
    allow(web, out=[out])
    await rack.publish()
    with Attempt(web, dns, dns.address, "udp/53") as question:
        question.wait()
        question.wait()
        assert idle_times(host, web, 53) == {30}
        answer(question, web)
        question.wait()
        assert 180 in idle_times(host, web, 53)


async def test_a_nic_that_cannot_remember_a_flow_says_so_and_its_limit_can_be_raised(rack, monkeypatch):
    monkeypatch.setattr(private_filter, "_UNANSWERED_MAX", 20)
    host = rack.hosts[0]
    web, dns = [await rack.start(host, "acme", f"10.0.0.{n}", filtered=True) for n in (1, 2)]
    allow(web)
    await rack.publish()
    with Attempt(web, dns, dns.address, "udp/53") as question:
        question.wait()
        assert await trouble_of(host, web) is None
        one_way(web, dns, range(100, 130))
        answer(question, web)
    allow(web, "tcp/80")
    await rack.publish()
    assert [await trouble_of(host, guest) for guest in (web, dns)] == ["connection-limit", None]

    web.entry.limits.connections = 100
    await rack.publish()
    one_way(web, dns, range(100, 130))
    with Attempt(web, dns, dns.address, "udp/53") as question:
        question.wait()
        answer(question, web)


async def test_other_members_cannot_use_up_the_flows_of_a_nic(rack, monkeypatch):
    monkeypatch.setattr(private_filter, "_UNANSWERED_MAX", 20)
    host = rack.hosts[0]
    web, dns = [await rack.start(host, "acme", f"10.0.0.{n}", filtered=True) for n in (1, 2)]
    allow(web, "udp/100-200", out=["udp/53"])
    await rack.publish()
    one_way(dns, web, range(100, 130))
    with Attempt(web, dns, dns.address, "udp/53") as question:
        question.wait()
        answer(question, web)
    assert await trouble_of(host, web) == "connection-limit"


async def test_the_flows_of_0_5_0_outlive_the_upgrade_and_keep_no_new_one_out(rack):
    host = rack.hosts[0]
    web, dns = [await rack.start(host, "acme", f"10.0.0.{n}", filtered=True) for n in (1, 2)]
    with Attempt(web, dns, dns.address, "udp/53") as old, Attempt(web, dns, dns.address, "udp/54") as new:
        old.wait()
        flow = f"{web.address} . {old.client.getsockname()[1]} . {dns.address} . 53"
        kind = "ipv4_addr . inet_service . ipv4_addr . inet_service; flags dynamic, timeout; timeout 3m"
        # The size stands for the 65,535 flows that fill it.
        full = f"set udp_{tap_of(web)} {{ type {kind}; size 1; elements = {{ {flow} }}; }}"
        table = f"table bridge {segment_rules.TABLE}"
        host.network.run("nft", f"delete {table}; {table} {{ {full}; }}")
        allow(web)
        await rack.publish()
        answer(old, web)
        new.wait()
        answer(new, web)
        assert idle_times(host, web, 54) == {30}


async def test_a_first_nic_follows_the_members_of_its_owners_firewall(bench):
    spec = entry(A, A6, owner="acme")
    spec.network_policy.ingress.extend(rules.ingress(["udp/53@firewall:web", "udp/54@firewall6:web"]))
    db, web = await bench.start(spec, entry(B))

    async def members(*prefixes, owner="acme"):
        bench.network.set_sources([messages.FirewallSource(owner=owner, name="web", prefixes=prefixes)])
        await bench.apply()

    await members(B, FAR, FAR6)
    passes(web, db, A, "udp/53")
    passes(bench.router, db, A, "udp/53", source=FAR)
    passes(bench.router, db, A6, "udp/54", source=FAR6)
    assert bench.dropped(web, db, A, "udp/54")
    await members(FAR)
    assert bench.dropped(web, db, A, "udp/53")
    await members(B, owner="zeta")
    assert bench.dropped(web, db, A, "udp/53")
