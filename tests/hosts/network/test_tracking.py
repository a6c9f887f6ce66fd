"""Connection tracking: who needs it, what each guest may take of it, and which connections end when rules return."""

import re
import select
import time
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace

import pytest

from bettercompute.daemon.instances.network import tracking
from bettercompute.protocol import messages
from tests.hosts import network_bench
from tests.hosts.address_entries import FLOATING, floating, published, trouble
from tests.hosts.flows import OTHER_NAT, answered, goes_on, restart, udp
from tests.hosts.namespaces import FAR, FAR6, HOST, ROUTER, UPLINK
from tests.hosts.network_bench import A6, B6, NAT_A, NAT_B, A, B, C, both_ways, flood, talk
from tests.hosts.pretended_guests import PATIENCE_S, Attempt, entry, passes

bench = network_bench.bench


def tracked(address):
    """Return the protocol and the target port of each tracked connection of an address, as in `udp/7`."""
    lines = Path("/proc/thread-self/net/nf_conntrack").read_text().splitlines()
    own = [line for line in lines if f"={ip_address(address).exploded} " in line]
    return {f"{line.split()[2]}/{port[1]}" for line in own if (port := re.search(r"dport=(\d+)", line))}


# Rules that were missing


async def test_a_client_that_sends_while_the_host_boots_reaches_its_published_port(bench):
    bench.host.run("nft", OTHER_NAT)
    client = udp(bench, bench.router, address=FAR)
    client.sendto(b"early", (HOST, 20_000))
    passes(bench.router, bench.host, HOST, "udp/8")
    guest = await bench.start(entry(NAT_A, nat=True, ports=[published(20_000, 7, "udp")]))
    with Attempt(bench.router, guest, NAT_A) as flow:
        flow.client, flow._to = client, (HOST, 20_000)
        assert flow.wait() == FAR
    assert "udp/8" in tracked(HOST)


@pytest.mark.parametrize("by", ["watch", "restart"])
async def test_exactly_the_connections_that_got_past_missing_rules_end(bench, by):
    guest, nat = await bench.start(entry(A, A6, allow=["udp/1-9"]), entry(NAT_A, nat=True))
    bench.router.ip(f"route add {NAT_A} via {HOST}")
    under_earlier_rules = answered(bench, bench.router, guest, A, "udp/2")
    await bench.change(guest, allow=[f"udp/1@{ROUTER}"], deny_out=["udp/25"])
    handed_over = messages.TrackedConnection(
        protocol=17, source=ip_address(A).packed, source_port=9, target=bytes([198, 51, 100, 9]), target_port=25
    )
    handed_over.timeout_ms = 600_000
    await bench.network.take_over(guest.entry, [handed_over])

    bench.host.run("nft", f"flush ruleset; {OTHER_NAT}")
    refused = [
        answered(bench, *way)
        for way in (
            (bench.router, guest, A, "udp/3"),
            (bench.router, guest, A6, "udp/3"),
            (guest, bench.router, FAR6, "udp/25"),
            (bench.router, nat, NAT_A, "udp/4"),
            (guest, nat, NAT_A, "udp/5"),
        )
    ]
    untranslated = answered(bench, nat, bench.router, FAR, "udp/6")
    for way in (
        (bench.router, guest, A, "udp/1"),
        (guest, bench.router, FAR, "udp/26"),
        (bench.host, guest, A, "udp/27"),
        (bench.host, bench.router, FAR, "udp/28"),
    ):
        answered(bench, *way)

    await (restart(bench) if by == "restart" else bench.network._load_rules())
    assert tracked(A) == {"udp/1", "udp/2", "udp/25", "udp/26", "udp/27"}
    assert "udp/28" in tracked(HOST)
    assert [flow._to for flow in refused if goes_on(bench, flow)] == []
    assert goes_on(bench, under_earlier_rules)
    assert untranslated.wait() == HOST


async def test_an_answer_does_not_open_a_refused_connection_again(bench):
    guest = await bench.start(entry(A, A6, allow=["tcp/80"]))
    bench.host.run("nft", f"flush ruleset; {OTHER_NAT}; table ip6 other {{ chain any {{ ct state new accept; }}; }}")
    sessions = [bench.enter_context(Attempt(bench.router, guest, address, "tcp/22")) for address in (A, A6)]
    for session in sessions:
        session.wait()
    flow = answered(bench, bench.router, guest, A, "udp/3")
    await bench.network._load_rules()
    await bench.change(guest, allow=["tcp/81"])

    for session in sessions:
        session.accepted.sendall(b"x")
    flow.server.sendto(b"x", (ROUTER, flow.client.getsockname()[1]))
    for address in (FAR, FAR6):
        passes(guest, bench.router, address)
    assert select.select([each.client for each in (*sessions, flow)], [], [], 0)[0] == []
    assert not goes_on(bench, flow)

    await bench.change(guest, allow=["udp/3"])
    flow.server.sendto(b"x", (flow.wait(), flow.client.getsockname()[1]))
    assert flow.client.recv(1) == b"x"


async def test_an_upgrade_cuts_no_connection(bench):
    guest = await bench.start(entry(A, allow=["udp/1"]))
    # The rules of an earlier release, which label nothing.
    rules = bench.host.run("nft", "list ruleset")
    rules = re.sub(r".*ct label.*|(?<=comment \")\w+", "", rules).replace("udp dport 1 ", "udp dport 2 ")
    bench.host.run("nft", "-f", "-", stdin="flush ruleset\n" + rules.replace('comment ""', 'comment "earlier"'))
    flow = answered(bench, bench.router, guest, A, "udp/2")
    for _ in range(2):
        await restart(bench)
        assert goes_on(bench, flow)


# Guests without rules


async def test_a_public_guest_without_rules_is_tracked_only_with_its_host_and_with_tracked_guests(bench):
    guest, other, ruled, nat = await bench.start(
        entry(A, A6),
        entry(B, B6),
        entry(C, allow=["tcp/3"]),
        entry(NAT_A, nat=True, ports=[published(20_000, 5)], floating_addresses=floating(f"{FLOATING}/32")),
    )
    nat.ip(f"address add {FLOATING}/32 dev eth0")
    for address in (A, A6):
        both_ways(bench, guest, address)
    for way in ((guest, other, B), (guest, other, B6), (guest, nat, FLOATING), (bench.router, nat, FLOATING)):
        passes(*way, "tcp/1")
    assert tracked(A) == tracked(A6) == tracked(FLOATING) == set()

    for way in ((ruled, guest, A, "tcp/2"), (guest, ruled, C, "tcp/3"), (nat, guest, A, "tcp/4")):
        passes(*way)
    for address in (A, A6):
        passes(bench.host, guest, address, "tcp/22")
    with nat.socket() as server, guest.socket() as client:
        server.bind(("", 5))
        server.listen()
        client.settimeout(PATIENCE_S)
        client.connect((HOST, 20_000))
    assert bench.dropped(guest, ruled, C, "tcp/4")


async def test_a_guest_that_cannot_start_takes_tracking_from_nobody(bench):
    guest = await bench.start(entry(A, allow=["tcp/80"]))
    await bench.apply(entry(A), entry(HOST))
    passes(guest, bench.router, FAR, "tcp/81")
    passes(bench.router, bench.host, HOST, "udp/8")
    assert "udp/8" in tracked(HOST)


async def test_first_rules_cut_no_tcp_connection_and_admit_no_new_one(bench, monkeypatch):
    guest = await bench.start(entry(A, allow=["all"]))
    with Attempt(guest, bench.router, FAR, "tcp/25") as outgoing, Attempt(guest, bench.router, FAR, "tcp/26") as idle:
        outgoing.wait()
        idle.wait()
        await bench.change(guest)
        assert tracked(A) == set()
        talk(outgoing)
        await bench.change(guest, allow=["tcp/80"], deny_out=["tcp/25"])
        # The far end sends first, to a port that is closed.
        outgoing.accepted.sendall(b"x")
        outgoing.client.settimeout(PATIENCE_S)
        assert outgoing.client.recv(1) == b"x"
        assert bench.dropped(bench.router, guest, A, "tcp/81")

        later = time.monotonic() + tracking._PICK_UP_S
        monkeypatch.setattr(tracking, "time", SimpleNamespace(monotonic=lambda: later))
        await bench.network._repair()
        talk(outgoing)
        idle.accepted.sendall(b"x")
        passes(bench.router, guest, A, "tcp/80")
        with pytest.raises(BlockingIOError):
            idle.client.recv(1)


async def test_a_firewall_that_needs_states_gets_them(bench):
    guest = await bench.start(entry(A))
    stateful = "type filter hook forward priority 0; policy drop; ct state new, established accept;"
    bench.host.run("nft", f"table inet own {{ chain main {{ {stateful} }}; }}")
    assert await bench.network.forwarding_blocked() == ""
    both_ways(bench, guest, A)
    await restart(bench)
    both_ways(bench, guest, A)
    bench.host.run("nft", "delete table inet own")
    assert await bench.network.forwarding_blocked() == ""
    both_ways(bench, guest, A)
    assert tracked(A) == set()


# Limits


async def test_strangers_cannot_use_up_a_guests_own_connections_and_its_status_says_that_they_try(bench):
    guest, neighbour = await bench.start(entry(A, connections=200), entry(B, connections=200))
    ids = [each.entry.allocation_id for each in (guest, neighbour)]
    flood(bench, guest, "in", 2000)
    server = udp(bench, bench.router, 53, FAR)
    passes(guest, bench.router, FAR)
    for _ in range(30):
        udp(bench, guest).sendto(b"?", (FAR, 53))
    assert [server.recv(1) for _ in range(30)] == [b"?"] * 30

    await bench.network.traffic(ids)
    assert trouble(bench.network, guest).startswith("connection-limit: its limit of connections has refused new ones")
    assert trouble(bench.network, neighbour) is None
    await bench.stop(guest)
    guest = await bench.start(guest.entry)
    await bench.network.traffic(ids)
    assert trouble(bench.network, guest) is None


# Source ports


async def test_only_its_holder_leaves_from_a_published_port(bench):
    holder, neighbour = await bench.start(entry(NAT_A, nat=True), entry(NAT_B, nat=True))
    for each in (holder, neighbour):
        passes(each, bench.router, FAR, "tcp/80")
    [first] = [
        one.first_port for one in bench.network.nat.leases() if one.allocation_id == neighbour.entry.allocation_id
    ]
    taken, spared = first + 100, first + 200
    server = udp(bench, bench.router, 27_011, FAR)
    lines = {port: udp(bench, neighbour, port) for port in (27_015, taken, spared)}

    def public_port(port):
        lines[port].sendto(b"x", (FAR, 27_011))
        return server.recvfrom(1)[1][1]

    assert (public_port(taken), public_port(spared)) == (taken, spared)
    assert public_port(27_015) >= first
    await bench.change(holder, ports=[published(27_015, 7, "udp"), published(taken, 8, "udp")])
    assert public_port(taken) > taken
    assert public_port(spared) == spared
    udp(bench, holder, 8).sendto(b"x", (FAR, 27_011))
    assert server.recvfrom(1)[1] == (HOST, taken)


# What the host answers and drops


@pytest.mark.parametrize("address", [B, FLOATING])
async def test_what_comes_for_a_stopped_guest_does_not_go_back_to_the_router(bench, address):
    bench.host.set("ipv4/ip_forward", 1)
    running, stopped = await bench.start(entry(A), entry(B, floating_addresses=floating(f"{FLOATING}/32")))
    await bench.stop(stopped)
    await bench.network._repair()
    sender = bench.neighbour("192.0.2.51")
    for name in ("all", UPLINK):
        sender.set(f"ipv4/conf/{name}/accept_redirects", 0)
    sender.ip(f"route add {address} via {HOST}")
    bench.router.ip(f"address add {address} dev lo")
    passes(bench.router, running, A)
    bench.dropped_by_our_rules((sender, bench.router, address, "udp/7", ""))


async def test_a_guests_gateway_answers_ping(bench):
    guests = await bench.start(entry(A), entry(B, deny_out=["all"]), entry(NAT_A, nat=True), entry(NAT_B, nat=True))
    for guest, gateway in zip(guests, ("203.0.113.8", C, NAT_B, NAT_A), strict=True):
        assert passes(guest, bench.host, gateway, "icmp") == gateway
