"""Floating addresses and published ports, against the real kernel. Namespaces stand for hosts and for guests."""

import contextlib
import uuid
from ipaddress import ip_network

import pytest

from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances.network import HostNetwork
from bettercompute.vms.network.floating import address_in, guest_command
from tests.hosts.address_entries import FLOATING, FLOATING6, floating, later, published, reaches, trouble
from tests.hosts.namespaces import FAR, FAR6, HOST, ROUTER, UPLINK, second_host
from tests.hosts.network_bench import A6, B6, NAT_A, NAT_B, A, B, Bench, C
from tests.hosts.pretended_guests import PATIENCE_S, Attempt, PretendedGuest, entry, passes

ON_SECOND = "192.0.2.102"


@pytest.fixture
def bench(tmp_path):
    with Bench(tmp_path) as made:
        yield made


class Second(contextlib.ExitStack):
    """Another host of the segment, with one guest that is ready for the floating address."""

    async def start(self, bench):
        self.host = self.enter_context(second_host(bench))
        self.network = HostNetwork(InstancesSettings(folder=bench.folder / "second"), metadata_listen="")
        self.entry = entry(ON_SECOND)
        with self.host.entered():
            passes(self.host, bench.router, ROUTER)
            await self.network.apply([self.entry])
            self.guest = self.enter_context(
                PretendedGuest(self.host, await self.network.attach(self.entry), self.entry)
            )
        self.guest.ip(f"address add {FLOATING}/32 dev eth0")

    async def give(self, *prefixes):
        self.entry = later(self.entry, floating_addresses=floating(*prefixes))
        with self.host.entered():
            await self.network.apply([self.entry])


@pytest.fixture
async def second(bench):
    with Second() as made:
        await made.start(bench)
        yield made


async def serving(bench, address=A, **options):
    guest = await bench.start(entry(address, floating_addresses=floating(f"{FLOATING}/32"), **options))
    guest.ip(f"address add {FLOATING}/32 dev eth0")
    return guest


@pytest.mark.parametrize(("address", "nat"), [(A, False), (NAT_A, True)])
async def test_an_address_changes_hosts_while_both_guests_run(bench, second, address, nat):
    web = await serving(bench, address, nat=nat)
    # Without a route, only our rules answer for its gateway, also when it asks from the floating address.
    bench.host.ip(f"route add blackhole {address.rpartition('.')[0]}.0/24")
    assert passes(web, bench.router, FAR, source=FLOATING) == FLOATING
    assert passes(bench.router, web, FLOATING, "tcp/80") == ROUTER
    assert passes(web, bench.router, FAR) == (HOST if nat else A)
    await bench.apply(later(web.entry, floating_addresses=[]))
    assert FLOATING not in bench.host.run("sh", "-c", "ip route; ip neighbour show proxy; nft list ruleset")
    assert bench.dropped(web, bench.router, FAR, source=FLOATING)
    await second.give(f"{FLOATING}/32")
    passes(bench.router, second.guest, FLOATING, "tcp/80")


@pytest.mark.long
async def test_a_host_that_returns_leaves_an_address_that_was_forced_away(bench, second):
    web = await serving(bench)
    passes(bench.router, web, FLOATING)
    bench.router.ip("link set host down")
    await bench.network.forwarding_blocked()
    await second.give(f"{FLOATING}/32")
    passes(bench.router, second.guest, FLOATING)
    bench.router.ip("link set host up")
    passes(bench.host, bench.router, ROUTER)
    await bench.network.forwarding_blocked()
    assert "address-in-use: the machine" in trouble(bench.network, web)
    await bench.stop(web)
    bench.restart_daemon()
    web = await serving(bench, allocation_id=web.entry.allocation_id)
    assert FLOATING not in bench.host.run("sh", "-c", "ip route; ip neighbour show proxy")
    assert f"answers for {FLOATING}" in trouble(bench.network, web)
    passes(bench.router, web, A)
    await second.give()
    await bench.network.forwarding_blocked()
    passes(bench.router, web, FLOATING)
    assert trouble(bench.network, web) is None


async def test_an_address_passes_between_guests_of_one_host_under_their_own_rules(bench):
    prefixes = floating(f"{C}/32", f"{FLOATING6}/64")
    old, new = await bench.start(entry(A, A6, floating_addresses=prefixes), entry("203.0.113.12", B6, allow=["udp/9"]))
    for guest in (old, new):
        guest.ip(f"address add {C}/32 dev eth0", *(f"address add {FLOATING6}{n}/128 dev eth0" for n in (1, 5)))
    for address in (C, f"{FLOATING6}1", f"{FLOATING6}5"):
        passes(bench.router, old, address)
    assert bench.dropped(new, bench.router, FAR6, source=f"{FLOATING6}1")
    await bench.apply(later(new.entry, floating_addresses=prefixes))  # forced: the older entry still has them
    for address, far in ((C, FAR), (f"{FLOATING6}1", FAR6)):
        passes(bench.router, new, address, "udp/9")
        assert bench.dropped(bench.router, new, address)
        assert bench.dropped(old, bench.router, far, source=address)


@pytest.mark.long
@pytest.mark.parametrize("case", ["recovered", "assigned while stopped", "not contested", "after the host's boot"])
async def test_a_guest_that_starts_takes_an_address_from_another_host_only_if_just_told_to(bench, second, case):
    await second.give(f"{FLOATING}/32")
    passes(bench.router, second.guest, FLOATING)
    stopped = entry(A)
    if case != "after the host's boot":
        await bench.apply(*([stopped] if case == "assigned while stopped" else []))
    marks = [] if case == "not contested" else [f"{FLOATING}/32"]
    web = await bench.start(later(stopped, floating_addresses=floating(f"{FLOATING}/32"), contested_prefixes=marks))
    web.ip(f"address add {FLOATING}/32 dev eth0")
    if case in ("recovered", "assigned while stopped"):
        assert trouble(bench.network, web) is None
        passes(bench.router, web, FLOATING, "tcp/80")
    else:
        assert f"answers for {FLOATING}" in trouble(bench.network, web)
        passes(bench.router, second.guest, FLOATING, "tcp/80")


async def test_an_address_follows_a_guest_that_arrives_by_a_live_move(bench, second):
    web = await serving(bench, "192.0.2.104")
    passes(bench.router, web, FLOATING)
    arriving = later(web.entry, allocation_id=str(uuid.uuid4()), move={"incoming": True})
    with second.host.entered():
        await second.network.apply([second.entry, arriving])
        tap = await second.network.expect(arriving, queues=1)
    passes(bench.router, web, FLOATING)
    web.move_to(second.host, tap)
    await bench.network.detach(web.entry)
    with second.host.entered():
        await second.network.take_over(arriving, [])
        await second.network.forwarding_blocked()
    assert FLOATING in second.host.run("ip", "neighbour", "show", "proxy")
    passes(bench.router, web, FLOATING)


@pytest.mark.parametrize("address", [ROUTER, HOST, B])
async def test_a_guest_runs_without_an_address_that_is_the_routers_the_hosts_or_a_neighbours(bench, address):
    await bench.start(entry(B))
    web = await bench.start(entry(A, floating_addresses=floating(f"{address}/32")))
    assert trouble(bench.network, web).startswith("address-in-use")
    passes(web, bench.router, FAR)
    web.ip(f"address add {address}/32 dev eth0")
    with Attempt(web, bench.router, FAR, source=address) as forged:
        forged.send()
        passes(web, bench.router, FAR, "udp/8")
        assert not forged.arrived()


async def test_a_floating_address_may_be_the_last_before_the_broadcast_address(bench):
    last, broadcast = "192.0.2.254", "192.0.2.255"
    web = await bench.start(entry(A, floating_addresses=floating(f"{last}/32", f"{broadcast}/32")))
    assert trouble(bench.network, web).startswith(f"address-in-use: {broadcast}")
    web.ip(f"address add {last}/32 dev eth0")
    passes(bench.router, web, last, "tcp/80")


async def test_a_published_port_answers_from_outside_from_a_neighbour_and_from_its_own_guest(bench):
    db, neighbour = await bench.start(entry(NAT_A, nat=True, ports=[published(20_000)]), entry(NAT_B, nat=True))
    passes(db, bench.router, FAR)
    seen = [reaches(client, db, 20_000) for client in (bench.router, neighbour, db, bench.host)]
    assert seen == [ROUTER, NAT_B, HOST, HOST]
    assert reaches(neighbour, db, 22, address=NAT_A) is None
    assert reaches(bench.router, db, 20_001) is None
    for options, expected in (
        ({"allow": ["tcp/80"]}, [ROUTER, NAT_B]),
        ({"allow": [f"tcp/22@{ROUTER}/32"]}, [ROUTER, None]),
        ({"ssh_host_only": True}, [None, None]),
    ):
        await bench.change(db, ports=[published(20_000)], **options)
        assert [reaches(client, db, 20_000) for client in (bench.router, neighbour)] == expected, options


async def test_unpublishing_ends_its_connections_and_a_restart_of_the_daemon_does_not(bench):
    ports = [published(20_000), published(20_000, 53, "udp")]
    db = await bench.start(entry(NAT_A, nat=True, ports=ports))
    with Attempt(bench.router, db, NAT_A, "udp/53") as flow, db.socket() as listener, bench.router.socket() as client:
        flow._to = (HOST, 20_000)
        flow.wait()
        flow.server.sendto(b"answer", (ROUTER, flow.client.getsockname()[1]))
        listener.bind(("", 22))
        listener.listen()
        client.connect((HOST, 20_000))
        bench.restart_daemon()
        await bench.apply()
        await bench.change(db, ports=ports[:1])
        with listener.accept()[0] as server:
            server.sendall(b"x")
            client.settimeout(PATIENCE_S)
            assert client.recv(1) == b"x"
        while flow.arrived():
            flow.server.recv(99)
        flow.send()
        passes(bench.host, db, NAT_A, "icmp")
        assert not flow.arrived(within_s=0.3)


async def test_a_host_keeps_a_port_on_which_it_listens(bench):
    with bench.host.socket() as sshd:
        sshd.bind(("", 2_222))
        sshd.listen()
        db = await bench.start(entry(NAT_A, nat=True, ports=[published(2_222), published(20_000, 80)]))
        assert "port-in-use: something else on the host has the port tcp/2222: end that" in trouble(bench.network, db)
        assert (reaches(bench.router, db, 2_222), reaches(bench.router, db, 20_000, guest_port=80)) == (None, ROUTER)
    await bench.network.forwarding_blocked()
    assert (reaches(bench.router, db, 2_222), trouble(bench.network, db)) == (ROUTER, None)


async def test_behind_a_translating_router_the_uplinks_address_counts_and_no_other(bench):
    db = await bench.start(entry(NAT_A, nat=True, ports=[published(443, address=FAR)]))
    assert reaches(bench.router, db, 443) == ROUTER
    assert passes(db, bench.router, FAR, "tcp/443") == HOST


async def test_what_comes_for_a_stopped_guest_does_not_leave_again(bench):
    db = await bench.start(entry(NAT_A, nat=True, ports=[published(20_000, 7, "udp")]))
    await bench.stop(db)
    bench.router.ip(f"address add {NAT_A}/32 dev lo")
    with Attempt(bench.router, bench.router, NAT_A) as attempt:
        bench.router.set("ipv4/conf/all/accept_local", 1)
        attempt.client.sendto(b"x", (HOST, 20_000))
        assert not attempt.arrived(within_s=0.5)


async def test_a_host_that_denies_a_power_gives_none_of_it(bench):
    settings = InstancesSettings(folder=bench.folder)
    bench.network = HostNetwork(settings, metadata_listen="", denial=lambda power: f"this host denies {power}")
    db = await serving(bench, NAT_A, nat=True, ports=[published(20_000)], dhcp=True)
    assert trouble(bench.network, db) == "not-allowed: this host denies instances.ports"
    found = bench.host.run("sh", "-c", f"ip address; ip neighbour show proxy dev {UPLINK}; nft list ruleset")
    assert not any(word in found for word in (FLOATING, "20000", "dhcp", "169.254.0.1"))


@pytest.mark.parametrize(
    ("own", "prefix", "peer"),
    [(A, f"{FLOATING}/32", FAR), (A6, f"{FLOATING6}/64", FAR6), (A6, "2001:db8:1::77/128", FAR6)],
)
async def test_a_guest_that_ran_the_printed_command_still_connects_from_its_first_address(bench, own, prefix, peer):
    guest = await bench.start(entry(own, floating_addresses=floating(prefix)))
    guest.paste(guest_command(ip_network(prefix)))
    passes(bench.router, guest, str(address_in(ip_network(prefix))), "tcp/80")
    assert passes(guest, bench.router, peer, "tcp/80") == own
    await bench.apply(later(guest.entry, floating_addresses=[]))
    assert passes(guest, bench.router, peer, "tcp/81") == own
