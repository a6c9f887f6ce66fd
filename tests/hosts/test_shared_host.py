"""What guests and the host's other users must not do to each other, and what a guest is billed for."""

import errno
import json
from pathlib import Path

import pytest

from bettercompute.daemon.instances.usage import Meter
from tests.hosts import network_bench
from tests.hosts.namespaces import FAR, HOST, HOST6, ROUTED, ROUTER, ROUTER6, UPLINK, Namespace
from tests.hosts.network_bench import A6, NAT_A, A, B, both_ways, flood, talk
from tests.hosts.pretended_guests import Attempt, entry, passes

bench = network_bench.bench


def link_bytes(bench, name, direction):
    return json.loads(bench.host.run("ip", "-s", "-json", "link", "show", name))[0]["stats64"][direction]["bytes"]


def send(bench, guest, count, *, port=7, size=1000):
    """Send datagrams, and return when the host has dealt with all of them."""
    with Attempt(guest, bench.router, FAR, f"udp/{port}") as attempt:
        for number in range(count):
            attempt.client.sendto(bytes(size), (FAR, port))
            if number % 200 == 199:
                passes(bench.host, guest, A, "icmp")
        passes(bench.host, guest, A, "icmp")


async def sent(bench, guest):
    return (await bench.network.traffic([guest.entry.allocation_id]))[guest.entry.allocation_id].sent_bytes


@pytest.mark.parametrize("dropper", ["rule", "limit", "other firewall"])
async def test_what_the_host_drops_is_not_counted(bench, dropper):
    options = {"rule": {"deny_out": ["udp/9"]}, "limit": {"bandwidth": 8}}.get(dropper, {})
    guest = await bench.start(entry(A, **options))
    both_ways(bench, guest, A)
    if dropper == "other firewall":
        bench.host.run(
            "nft", "table ip own { chain c { type filter hook postrouting priority 500; udp dport 9 drop; }; }"
        )
    # What the host sends for itself is no guest's traffic.
    bench.host.ip(f"link set {UPLINK} multicast off")
    bench.host.set(f"ipv6/conf/{UPLINK}/disable_ipv6", 1)
    counted, left = await sent(bench, guest), link_bytes(bench, UPLINK, "tx")
    send(bench, guest, 1000, size=100)
    send(bench, guest, 1000, port=9)
    left = link_bytes(bench, UPLINK, "tx") - left
    assert left > 100_000
    assert await sent(bench, guest) - counted == pytest.approx(left, rel=0.01)


async def test_the_sum_goes_on_over_an_upgrade_new_rules_a_restart_and_a_flush(bench):
    guest = await bench.start(entry(A, deny_out=["udp/9"]))
    both_ways(bench, guest, A)
    # The release before had neither this table nor the alias, and read the tap.
    bench.host.run("nft", "delete table inet bcvm_ledger")
    bench.host.run("ip", "link", "set", guest.tap, "alias", "")
    send(bench, guest, 300, port=9)
    meter = Meter(sent_reading=link_bytes(bench, guest.tap, "rx"))

    async def restart():
        bench.restart_daemon()
        await bench.apply()

    async def new_rules():
        await bench.change(guest, deny_out=["udp/9-20"], connections=500)

    async def flush():
        bench.host.run("nft", "flush ruleset")
        assert await sent(bench, guest) == meter.sent_reading
        await bench.network.forwarding_blocked()

    async def flush_while_stopped():
        bench.host.run("nft", "flush ruleset")
        await restart()

    for rounds, event in enumerate((restart, new_rules, restart, flush, flush_while_stopped), 1):
        # A flush loses what was sent since the last reading.
        if event in (flush, flush_while_stopped):
            await event()
        send(bench, guest, 100)
        if event in (restart, new_rules):
            await event()
        send(bench, guest, 100, port=9)
        meter = meter.with_traffic(received_bytes=0, sent_bytes=await sent(bench, guest))
        assert meter.sent_bytes == pytest.approx(rounds * 100 * 1042, rel=0.01), event

    await bench.stop(guest)
    assert await sent(bench, await bench.start(guest.entry)) < 1000


def tracked(address):
    return sum(f"={address} " in line for line in Path("/proc/thread-self/net/nf_conntrack").read_text().splitlines())


@pytest.mark.parametrize("direction", ["in", "out", "host"])
async def test_a_flood_takes_no_more_connections_than_the_guests_bound(bench, direction):
    guest, neighbour = await bench.start(entry(A, connections=200), entry(B))
    with Attempt(bench.router, guest, A, "tcp/22") as earlier:
        earlier.wait()
        for port, count in ((80, 2000), (81, 4000)):
            flood(bench, guest, direction, count)
            # A change of rules gives no new allowance.
            await bench.change(neighbour, allow=[f"tcp/80-{port}"])
        # The host's own 15 are not bound, and the earlier one counts only among those that came in.
        assert 150 < tracked(A) <= 200 + 15 + (direction != "in")
        talk(earlier)
    both_ways(bench, neighbour, B)


@pytest.mark.long
@pytest.mark.parametrize("direction", ["in", "out"])
async def test_a_flood_larger_than_the_hosts_table_leaves_room_for_all_others(bench, direction):
    size = int(bench.host.get("netfilter/nf_conntrack_max"))
    guest, neighbour = await bench.start(entry(A, allow=["all"]), entry(B, allow=["all"]))
    both_ways(bench, guest, A)
    flood(bench, guest, direction, size + 10_000)
    assert size // 16 < int(bench.host.get("netfilter/nf_conntrack_count")) < size // 4
    both_ways(bench, neighbour, B)
    passes(bench.router, bench.host, HOST, "tcp/22")


@pytest.mark.parametrize("kind", ["blackhole", "unreachable", "prohibit"])
async def test_a_guest_finds_its_gateway_whatever_the_hosts_routes_are(bench, kind):
    bench.host.ip(f"route add {kind} {ROUTED}")
    guest = await bench.start(entry(B))
    both_ways(bench, guest, B)
    assert passes(bench.host, guest, B, "tcp/22") == HOST


async def test_a_tap_of_the_last_release_gets_its_gateway(bench):
    guest = await bench.start(entry(B))
    bench.host.ip(f"address flush dev {guest.tap}", f"route add blackhole {ROUTED}")
    bench.host.set(f"ipv4/conf/{guest.tap}/arp_ignore", 3)
    bench.restart_daemon()
    await bench.apply()
    both_ways(bench, guest, B)


@pytest.mark.skipif(not Path("/proc/sys/net/bridge").exists(), reason="br_netfilter is not loaded")
async def test_bridged_guests_of_other_programs_keep_their_network(bench):
    bench.host.ip(
        "link add br0 address 02:00:00:00:00:02 up type bridge mcast_snooping 0",
        f"address flush dev {UPLINK}",
        f"link set {UPLINK} master br0",
        f"address add {HOST}/24 dev br0",
        f"address add {HOST6}/64 dev br0",
        *(f"route replace default via {each} dev br0" for each in (ROUTER, ROUTER6)),
    )
    bench.router.ip("neighbour flush all")
    other = bench.enter_context(Namespace())
    bench.host.connect("vnet0", other, "eth0")
    bench.host.ip("link set vnet0 master br0")
    other.ip("address add 192.0.2.77/24 dev eth0", "address add 2001:db8:1::77/64 dev eth0")
    bench.host.set("ipv4/conf/all/send_redirects", 0)
    bench.host.set("ipv4/conf/br0/send_redirects", 0)
    other.ip(f"route add {FAR} via {HOST}")
    guest = await bench.start(entry(A, A6))
    for address in (ROUTER, ROUTER6):
        passes(other, bench.router, address, "tcp/80")
    both_ways(bench, guest, A)
    assert await bench.network.forwarding_blocked() == ""
    # The host has not become a router for them.
    bench.dropped_by_our_rules((other, bench.router, FAR, "udp/7", ""))


async def test_a_full_file_system_stops_no_change_and_no_removal(bench, monkeypatch):
    guest, nat = await bench.start(entry(A, A6), entry(NAT_A, nat=True))
    write_text = Path.write_text

    def full(path, text):
        if path.is_relative_to(bench.folder):
            write_text(path, "")
            raise OSError(errno.ENOSPC, "No space left on device")
        return write_text(path, text)

    monkeypatch.setattr(Path, "write_text", full)
    # A new interface has settings that would be written down.
    bench.private_network()
    bench.host.set("ipv6/conf/private/accept_ra", 1)
    await bench.change(guest, allow=["tcp/80"])
    assert bench.dropped(bench.router, guest, A, "tcp/81")
    for each in (guest, nat):
        await bench.stop(each)
        del bench.entries[each.entry.allocation_id]
        await bench.apply()
    assert bench.host.run("nft", "list ruleset") == ""
    assert [bench.host.get(f"ipv6/conf/{name}") for name in ("all/forwarding", "private/accept_ra")] == ["0", "1"]
    assert [path.name for path in bench.folder.iterdir()] == ["nat-leases.json"], "only the history of NAT stays"
