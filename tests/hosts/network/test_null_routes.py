"""Blocked addresses, against the real kernel. Namespaces stand for hosts and for guests."""

import pytest

from bettercompute.daemon.instances import dial
from bettercompute.daemon.instances.network import tap_name
from bettercompute.protocol import messages
from tests.hosts.namespaces import FAR, FAR6, HOST, ROUTER
from tests.hosts.network_bench import A6, B6, A, B, Bench, C, until
from tests.hosts.pretended_guests import entry, passes
from tests.hosts.routed_racks import RoutedRacks, eventually

PREFIX6, WITHIN6 = "2001:db8:100:1::/64", "2001:db8:100:1::5"
FLOATING6 = "2001:db8:100:7::1"


@pytest.fixture
def bench(tmp_path):
    with Bench(tmp_path) as made:
        yield made


def blocked(spec, *prefixes):
    copy = messages.InstanceSpec.FromString(spec.SerializeToString())
    copy.ClearField("blocks")
    for prefix in prefixes:
        copy.blocks.add(prefix=prefix, reason="flood", since_ms=1, changed_at_ms=1)
    return copy


def blackholes(bench):
    listed = bench.host.run("sh", "-c", "for v in 4 6; do ip -$v route show type blackhole protocol 203; done")
    return {line.split()[1] for line in listed.splitlines()}


def leftovers(bench):
    listed = bench.host.run("sh", "-c", "for v in 4 6; do ip -$v rule; ip -$v route show table all; done")
    return [line for line in listed.splitlines() if "blackhole" in line or "20300" in line]


def assert_cut_off(bench, guest, *addresses):
    for address in addresses:
        assert bench.dropped(bench.router, guest, address), address
        assert bench.dropped(guest, bench.router, FAR6 if ":" in address else FAR, source=address), address


async def test_nothing_passes_from_or_to_a_blocked_address_but_the_hosts_own_connections(bench):
    further = [{"name": "more", "network": "public", "prefix": one} for one in (f"{C}/32", "2001:db8:100:7::/64")]
    spec = entry(A, A6, floating_addresses=further)
    web, other = await bench.start(spec, entry(B, B6))
    web.ip(f"address add {C}/32 dev eth0", *(f"address add {one}/128 dev eth0" for one in (WITHIN6, FLOATING6)))
    for address in (A, A6, WITHIN6):
        passes(bench.router, web, address)
    await bench.apply(blocked(spec, f"{A}/32", PREFIX6))
    assert bench.network.null_routed(spec.allocation_id) == [PREFIX6, f"{A}/32"]
    web.ip("neighbour flush all")
    bench.host.ip("neighbour flush all")
    assert_cut_off(bench, web, A, A6, WITHIN6)
    assert bench.dropped(other, web, A)
    assert bench.dropped(web, other, B6, source=A6)
    for address, far in ((C, FAR), (FLOATING6, FAR6)):
        passes(bench.router, web, address, "tcp/80")
        assert passes(web, bench.router, far, source=address) == address
    passes(bench.router, other, B)
    with web.socket() as listener:
        listener.bind((A, 22))
        listener.listen()
        with await dial.connect(spec, 22, tap=tap_name(spec.allocation_id)) as connection:
            assert connection.getpeername() == (A, 22)
    assert await bench.network.forwarding_blocked() == ""

    bench.host.run("nft", "flush ruleset")
    assert_cut_off(bench, web, A, A6, WITHIN6)

    await bench.apply(blocked(spec, f"{C}/32"))
    await bench.network.forwarding_blocked()
    assert_cut_off(bench, web, C)
    for address in (A, A6, WITHIN6):
        passes(bench.router, web, address)
    await bench.apply(spec)
    assert (bench.network.null_routed(spec.allocation_id), leftovers(bench)) == ([], [])
    assert passes(web, bench.router, FAR, source=C) == C


@pytest.mark.long
async def test_a_block_holds_without_a_guest_and_across_restarts(bench):
    further = [{"name": "more", "network": "public", "prefix": f"{C}/32"}]
    spec = blocked(entry(A, A6, floating_addresses=further), f"{A}/32", PREFIX6)
    await bench.apply(spec)  # as after a boot of the host
    assert blackholes(bench) == {A, A6, PREFIX6}
    web = await bench.start(spec)
    web.ip(f"address add {C}/32 dev eth0")
    assert_cut_off(bench, web, A, A6)
    passes(bench.router, web, C)
    await bench.stop(web)
    assert blackholes(bench) == {A, A6, PREFIX6}

    bench.restart_daemon()
    web = await bench.start(spec)
    assert len(bench.network.null_routed(spec.allocation_id)) == 2
    async with bench.watching():
        bench.host.ip(f"route delete blackhole {A} metric 1")
        await until(lambda: A in blackholes(bench))
    assert_cut_off(bench, web, A, A6)

    bench.restart_daemon()
    await bench.apply(blocked(spec))  # lifted while the daemon was down
    assert leftovers(bench) == []
    passes(bench.router, web, A)


async def test_the_host_null_routes_neither_itself_nor_its_router_and_does_not_confirm_that(bench):
    spec = blocked(entry(A), f"{HOST}/32", f"{ROUTER}/32", f"{B}/32")
    await bench.apply(spec)
    assert (blackholes(bench), bench.network.null_routed(spec.allocation_id)) == ({B}, [f"{B}/32"])
    bench.entries.clear()
    await bench.apply()
    assert leftovers(bench) == []


async def test_a_host_without_guests_keeps_its_null_routes_and_removes_those_of_an_earlier_daemon(bench):
    blocks = list(blocked(entry(A), f"{A}/32", f"{ROUTER}/32").blocks)
    bench.network.announce(blocks)
    await bench.apply()
    assert (blackholes(bench), bench.network.announced()) == ({A}, blocks[:1])
    async with bench.watching():
        bench.host.ip(f"route delete blackhole {A} metric 1")
        await until(lambda: A in blackholes(bench))
    bench.restart_daemon()
    await bench.apply()
    assert leftovers(bench) == []


@pytest.mark.parametrize("frr", [False, pytest.param(True, marks=pytest.mark.long)])
async def test_the_spine_hears_of_a_block_also_while_the_guest_is_stopped_and_from_another_rack(tmp_path, frr):
    with RoutedRacks(tmp_path, frr=frr) as racks:
        host, spec, prefixes = racks.hosts[0], entry(A, A6), [f"{A}/32", PREFIX6]

        def null_routed():
            return list(filter(racks.spine.is_null_routed, prefixes))

        await host.apply(blocked(spec, *prefixes))
        eventually(null_routed, prefixes)
        web = await host.start(blocked(spec, *prefixes))
        await host.apply(blocked(spec, PREFIX6))
        eventually(null_routed, [PREFIX6])
        passes(racks.spine, web, A, source=FAR)
        await host.apply(spec)
        eventually(null_routed, [])
        passes(racks.spine, web, A6, source=FAR6)

        other = racks.hosts[1]
        for announced in (prefixes, []):
            other.network.announce(blocked(spec, *announced).blocks)
            await other.apply()
            eventually(null_routed, announced)
