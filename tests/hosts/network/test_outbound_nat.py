"""From where guests behind NAT leave, and how strangers on their own host see them, against the real kernel."""

import socket

import pytest

from bettercompute.protocol import messages
from tests.hosts.address_entries import FLOATING, floating, later, published
from tests.hosts.flows import OTHER_NAT, answered, goes_on, restart, udp
from tests.hosts.namespaces import FAR, FAR6, HOST, HOST6, ROUTER, UPLINK
from tests.hosts.network_bench import A6, NAT_A, ON_SEGMENT, A, B, bench, state_of, talk
from tests.hosts.pretended_guests import PATIENCE_S, Attempt, entry, passes, rule

__all__ = ["bench"]

NAT_C, NAT_D, NAT6 = "10.213.0.4", "10.213.0.6", "fd00:213::1:1"
TRANSLATED = floating(f"{FLOATING}/32", nat=True)
ROUTER_NIC = {"network_id": "n", "name": "lan", "address": "10.0.1.2/24", "router_id": "r"}
BLOCK = {"prefix": f"{FLOATING}/32", "reason": "abuse", "since_ms": 1, "changed_at_ms": 1}


def behind_router(address, **fields):
    return entry(address, nat=True, private_only=True, private_cards=[ROUTER_NIC], **fields)


def captured(sender, receiver, address, what="tcp/80", **options):
    """Return the address and the port from which a connection arrives."""
    with Attempt(sender, receiver, address, what, **options) as attempt:
        attempt.wait()
        return attempt.accepted.getpeername()[:2]


def holders(bench, address, port):
    """Return the allocations that the host's report names for a packet."""
    return [
        one.allocation_id
        for one in bench.network.nat.leases()
        if address in (one.nat_address, *one.host_addresses) and one.first_port <= port <= one.last_port
        if not one.until_ms
    ]


# Source ports


async def test_every_packet_names_its_guest_also_after_a_restart(bench):
    guests = await bench.start(entry(NAT_A, f"{NAT6}/112", nat=True), behind_router(NAT_C, owner="zeta"))
    for _ in range(2):
        for guest, address in ((guests[0], FAR), (guests[0], FAR6), (guests[1], FAR)):
            assert holders(bench, *captured(guest, bench.router, address)) == [guest.entry.allocation_id]
        before, bench.entries = bench.network.nat.leases(), dict(reversed(bench.entries.items()))
        await restart(bench)
        assert bench.network.nat.leases() == before
    with bench.router.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as capture:
        capture.settimeout(PATIENCE_S)
        passes(guests[1], bench.router, FAR, "icmp")
        assert holders(bench, HOST, int.from_bytes(capture.recv(99)[24:26])) == [guests[1].entry.allocation_id]


async def test_an_outbound_rule_is_about_the_address_that_was_called_also_on_the_same_host(bench):
    spec = behind_router(NAT_C)
    spec.network_policy.egress.extend([rule("udp/7@10.0.0.0/8"), rule(f"udp/8@{FLOATING}/32")])
    sender, stranger = await bench.start(spec, behind_router(NAT_D, owner="zeta", floating_addresses=TRANSLATED))
    assert passes(sender, stranger, FLOATING, "udp/8", listens_at=NAT_D) == HOST
    assert bench.dropped(sender, stranger, FLOATING, "udp/7", listens_at=NAT_D)


async def test_a_guest_that_uses_up_its_ports_takes_none_from_another(bench):
    bench.restart_daemon(nat_ports_per_instance=64)
    busy, quiet = await bench.start(entry(NAT_A, nat=True), entry(NAT_C, nat=True))
    server = udp(bench, bench.router, 53, FAR)
    for guest in (busy, quiet):
        passes(guest, bench.router, FAR)
    for _ in range(150):
        udp(bench, busy).sendto(b"b", (FAR, 53))
    passes(busy, bench.router, FAR, "udp/8")
    for _ in range(20):
        udp(bench, quiet).sendto(b"q", (FAR, 53))
    seen = []
    while seen.count(b"q") < 20:
        seen.append(server.recv(1))
    assert seen.count(b"b") <= 64


async def test_connections_go_on_when_their_guest_gets_other_ports(bench):
    guest = await bench.start(entry(NAT_A, nat=True))
    with Attempt(guest, bench.router, FAR, "tcp/80") as older:
        older.wait()
        bench.restart_daemon(nat_addresses=(ON_SEGMENT,))
        await bench.apply()
        talk(older)
        assert passes(guest, bench.router, FAR) == ON_SEGMENT


# Addresses that are not the host's


@pytest.mark.parametrize("address", [ON_SEGMENT, "203.0.113.13"])
async def test_guests_leave_from_an_address_that_is_not_the_hosts(bench, address):
    before = state_of(bench.host)
    bench.restart_daemon(nat_addresses=(address,))
    guest, public = await bench.start(behind_router(NAT_A), entry(A, owner="zeta"))
    for receiver, target in ((bench.router, FAR), (public, A)):
        source = captured(guest, receiver, target)
        assert (source[0], holders(bench, *source)) == (address, [guest.entry.allocation_id])
    assert bench.proxies() >= {(address, UPLINK)}
    assert f"{address} dev bcvmnat scope link metric 1024" in bench.host.run("ip", "route", "show", "protocol", "203")
    assert bench.dropped(bench.router, bench.host, address, listens_at="0.0.0.0")
    assert (await bench.network.forwarding_blocked(), bench.network.nat.problem()) == ("", "")

    for each in (guest, public):
        await bench.stop(each)
    await bench.network.apply([])
    assert state_of(bench.host) == before


async def test_a_flow_does_not_stay_at_an_address_that_the_host_has_given_up(bench):
    bench.restart_daemon(nat_addresses=(ON_SEGMENT,))
    flow = answered(bench, await bench.start(entry(NAT_A, nat=True)), bench.router, FAR)
    await restart(bench)
    assert (flow.wait(), bench.proxies()) == (HOST, set())
    assert "bcvmnat" not in bench.host.run("ip", "link")


async def test_an_address_that_is_anothers_is_not_taken_and_the_hosts_is_no_substitute(bench):
    bench.restart_daemon(nat_addresses=(ROUTER,))
    guest = await bench.start(entry(NAT_A, nat=True))
    assert f"because {ROUTER} is the host's router" in bench.network.nat.problem()
    assert bench.dropped(guest, bench.router, FAR)
    assert bench.proxies() == set()


async def test_a_second_address_of_the_host_will_do(bench):
    bench.host.ip(f"address add {ON_SEGMENT}/24 dev {UPLINK}")
    bench.restart_daemon(nat_addresses=(ON_SEGMENT,))
    assert passes(await bench.start(entry(NAT_A, nat=True)), bench.router, FAR) == ON_SEGMENT
    [lease] = bench.network.nat.leases()
    assert (lease.nat_address, lease.host_addresses, lease.first_port) == ("", [ON_SEGMENT], 32_768)


# Strangers


@pytest.mark.parametrize(
    "sender", [behind_router(NAT_A, owner="acme"), entry(NAT_A, nat=True, owner="zeta")], ids=["private-only", "zeta's"]
)
async def test_a_stranger_is_seen_and_judged_by_its_public_address(bench, sender):
    allow = ["tcp/80", f"tcp/81@{HOST}/32", "tcp/5432@10.0.0.0/8", f"tcp/5433@{NAT_A}/32", "tcp/25"]
    stranger, public, hidden, routed = await bench.start(
        sender,
        entry(A, owner="acme", allow=allow),
        entry(NAT_C, nat=True, owner="acme", allow=allow, ports=[published(port, port) for port in (80, 81, 5432)]),
        behind_router(NAT_D, owner="acme", allow=allow, floating_addresses=TRANSLATED),
    )
    for receiver, address, own in ((public, A, A), (hidden, HOST, NAT_C), (routed, FLOATING, NAT_D)):
        for what in ("tcp/80", "tcp/81"):
            source = captured(stranger, receiver, address, what, listens_at=own)
            assert (source[0], holders(bench, *source)) == (HOST, [sender.allocation_id])
        for what in ("tcp/5432", "tcp/5433"):
            assert bench.dropped(stranger, receiver, address, what, listens_at=own), (address, what)
    assert bench.dropped(stranger, hidden, NAT_C, "tcp/80")
    assert bench.dropped(stranger, public, A, "tcp/25") == sender.private_only
    assert passes(hidden, public, A, "tcp/5432") == NAT_C
    assert passes(hidden, routed, FLOATING, "tcp/80", listens_at=NAT_D) == HOST
    assert bench.dropped(hidden, routed, FLOATING, "tcp/5432", listens_at=NAT_D)


async def test_it_is_the_same_for_ipv6_and_for_a_public_stranger(bench):
    hidden, public = await bench.start(
        entry(NAT_A, f"{NAT6}/112", nat=True, owner="zeta", allow=["all"]),
        entry(A, A6, owner="acme", allow=[f"tcp/80@{HOST6}/128", "tcp/81@fc00::/7"]),
    )
    assert passes(hidden, public, A6, "tcp/80") == HOST6
    assert bench.dropped(hidden, public, A6, "tcp/81")
    for address in (NAT_A, NAT6):
        assert bench.dropped(public, hidden, address)


async def test_a_member_of_a_firewall_is_known_by_its_floating_address_only(bench):
    spec = entry(A, allow=["udp/7@0.0.0.0/32"])
    spec.network_policy.ingress[-1].firewall = "web"
    members = [f"{one}/32" for one in (NAT_A, NAT_C, FLOATING)]
    bench.network.set_sources([messages.FirewallSource(name="web", prefixes=members)])
    web, known, unknown = await bench.start(
        spec, behind_router(NAT_A, floating_addresses=TRANSLATED), behind_router(NAT_C)
    )
    assert passes(known, web, A) == FLOATING
    assert bench.dropped(unknown, web, A)


async def test_a_private_address_of_the_host_admits_no_stranger_either(bench):
    bench.restart_daemon(nat_addresses=("10.9.0.5",))
    stranger, public = await bench.start(behind_router(NAT_A), entry(A, allow=["udp/7", "udp/8@10.0.0.0/8"]))
    assert passes(stranger, public, A) == "10.9.0.5"
    assert bench.dropped(stranger, public, A, "udp/8")


async def test_what_a_stranger_has_opened_while_the_rules_were_missing_is_put_right(bench):
    stranger, public, hidden = await bench.start(
        entry(NAT_A, nat=True, owner="zeta"),
        entry(B, allow=["udp/7", "udp/8@10.0.0.0/8"]),
        entry(NAT_C, nat=True, allow=["all"]),
    )
    bench.host.run("nft", f"flush ruleset; {OTHER_NAT}")
    allowed = answered(bench, stranger, public, B, "udp/7")
    refused = [answered(bench, stranger, public, B, "udp/8"), answered(bench, stranger, hidden, NAT_C, "udp/9")]
    await restart(bench)
    assert [flow._to for flow in refused if goes_on(bench, flow)] == []
    assert allowed.wait() == HOST


# Null routes and floating addresses


@pytest.mark.parametrize("restarts", [False, pytest.param(True, marks=pytest.mark.long)])
async def test_a_guest_that_carries_a_block_has_no_way_out_by_nat(bench, restarts):
    guest, stranger = await bench.start(
        entry(NAT_A, f"{NAT6}/112", nat=True, ports=[published(20_000, 53, "udp")]), entry(B, owner="zeta")
    )
    older = [answered(bench, guest, bench.router, FAR, "udp/9"), answered(bench, guest, stranger, B, "udp/9")]
    if restarts:
        bench.restart_daemon()
    await bench.apply(later(guest.entry, blocks=[BLOCK]))
    assert [flow._to for flow in older if goes_on(bench, flow)] == []
    for receiver, address in ((bench.router, FAR), (bench.router, FAR6), (stranger, B)):
        assert bench.dropped(guest, receiver, address, "tcp/22"), address
    with Attempt(guest, bench.router, FAR) as from_published:
        from_published.client.bind((NAT_A, 53))
        assert not goes_on(bench, from_published)
    assert await bench.network.forwarding_blocked() == ""
    await bench.apply(guest.entry)
    assert older[0].wait() == HOST


async def test_a_tunnel_changes_to_the_floating_address_and_tcp_goes_on(bench):
    guest = await bench.start(behind_router(NAT_A))
    tunnel = answered(bench, guest, bench.router, FAR, "udp/4500")
    with Attempt(guest, bench.router, FAR, "tcp/80") as stream:
        stream.wait()
        await bench.apply(later(guest.entry, floating_addresses=TRANSLATED))
        while tunnel.arrived():
            tunnel.server.recv(99)
        assert tunnel.wait() == FLOATING
        talk(stream)
