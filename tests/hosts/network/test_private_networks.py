"""Private networks between real network stacks, over wireguard-go. Namespaces stand for hosts and for guests."""

import asyncio
import contextlib
import itertools
import json
import socket
import struct
import subprocess
import time
import uuid

import pytest

from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances.migration import link_identity
from bettercompute.daemon.instances.migration.ports import VXLAN_PORT, WORDS_PORT, address_of, ends_of
from bettercompute.daemon.instances.migration.wireguard import WireGuardLink
from bettercompute.daemon.instances.network import HostNetwork, segments
from bettercompute.daemon.instances.network.segments import HostSegments
from bettercompute.daemon.instances.runtime import InstanceFailed, Tap
from bettercompute.protocol import messages
from bettercompute.vms.network import private_cards
from tests.hosts import namespaces, pretended_guests
from tests.hosts.machine import need
from tests.hosts.pretended_guests import PATIENCE_S, Attempt, passes
from tests.hosts.private_rack import NUMBERS, Rack

PORT = 7_000


@pytest.fixture
async def rack(tmp_path):
    need("wg", "wireguard-go", "bridge")
    with Rack(tmp_path) as made:
        try:
            yield made
        finally:
            await made.empty()


def arrivals(senders, receivers, send):
    """Return the pairs between which a datagram has passed. `send` sends its second argument from its first."""
    with contextlib.ExitStack() as stack:
        listeners = {name: stack.enter_context(one.socket(kind=socket.SOCK_DGRAM)) for name, one in receivers.items()}
        for listener in listeners.values():
            listener.bind(("", PORT))
            listener.settimeout(0.5)
        for name, sender in senders.items():
            send(sender, name.encode())
        found = set()
        for name, listener in listeners.items():
            with contextlib.suppress(TimeoutError):
                while True:
                    found.add((listener.recv(99).decode(), name))
        return {pair for pair in found if pair[0] != pair[1]}


def to_each(*addresses):
    def send(sender, data):
        with sender.socket(kind=socket.SOCK_DGRAM) as out:
            out.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
            for address in addresses:
                with contextlib.suppress(OSError):
                    out.sendto(data, (address, PORT))

    return send


async def test_two_customers_with_one_range_reach_only_their_own_guests(rack):
    a, b = rack.hosts
    places = itertools.product(NUMBERS, ((a, "10.0.0.1"), (b, "10.0.0.2"), (a, "10.0.0.3")))
    guests = {f"{owner} {address}": await rack.start(host, owner, address) for owner, (host, address) in places}
    for one, other in itertools.permutations(guests.values(), 2):
        if one.owner == other.owner:
            passes(one, other, other.address)
    for guest in guests.values():
        guest.ip("route add default dev eth0", f"neighbour add {a.address} lladdr ff:ff:ff:ff:ff:ff dev eth0")
    everybody = guests | {"a": a.network, "b": b.network, "router": rack.site.router}
    targets = ("10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.255", a.address, b.address, namespaces.ROUTER)
    with rack.site.router.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3)) as wire:
        found = arrivals(guests, everybody, to_each(*targets))
        wire.setblocking(False)
        seen = []
        with contextlib.suppress(BlockingIOError):
            while True:
                seen.append(wire.recv(2_000))
    assert found == {(one, other) for one, other in itertools.permutations(guests, 2) if one[:4] == other[:4]}
    assert (len(seen) > 4, [frame for frame in seen if b"acme" in frame]) == (True, [])
    assert not arrivals({"a": a.network, "router": rack.site.router}, guests, to_each(*targets))
    web, db = guests["acme 10.0.0.1"], guests["acme 10.0.0.2"]
    with web.socket(kind=socket.SOCK_DGRAM) as out, db.socket(kind=socket.SOCK_DGRAM) as listener:
        listener.bind(("", PORT))
        listener.settimeout(PATIENCE_S)
        out.sendto(largest := bytes(private_cards.MTU - 28), (db.address, PORT))
        assert listener.recv(2_000) == largest


async def test_a_private_connection_survives_a_move(rack):
    a, b = rack.hosts
    web, db = await rack.start(a, "acme", "10.0.0.1"), await rack.start(a, "acme", "10.0.0.2")
    with db.socket() as listener, web.socket() as client:
        listener.bind(("", PORT))
        listener.listen()
        client.settimeout(PATIENCE_S)
        client.connect((db.address, PORT))
        [card] = db.entry.private_cards
        b.entries.append(arriving := messages.InstanceSpec(allocation_id=str(uuid.uuid4()), private_cards=[card]))
        await rack.publish()
        db.move_to(b.network, Tap(name=private_cards.tap_name(arriving.allocation_id, card), mac_address=""))
        a.entries.remove(db.entry)
        await rack.publish()
        with listener.accept()[0] as server:
            for sender, receiver in ((client, server), (server, client)):
                sender.sendall(b"x")
                receiver.settimeout(PATIENCE_S)
                assert receiver.recv(1) == b"x"


async def test_a_guest_with_another_hardware_address_or_without_admission_reaches_nobody(rack):
    a, b = rack.hosts
    web, near, far = [await rack.start(host, "acme", f"10.0.0.{n}") for n, host in enumerate((a, a, b), 1)]
    others, broadcast = {"near": near, "far": far, "host": a.network}, to_each("10.0.0.255", "255.255.255.255")
    passes(web, far, far.address)
    web.ip("route add default dev eth0")
    assert arrivals({"web": web}, others, broadcast) == {("web", "near"), ("web", "far")}
    await rack.publish(unadmitted=[web.entry.allocation_id])
    assert not arrivals({"web": web}, others, broadcast)
    await rack.publish()
    passes(web, far, far.address)
    web.ip(f"link set eth0 address {private_cards.mac_address(far.entry.private_cards[0])}")
    assert not arrivals({"web": web}, others, broadcast)


async def test_root_on_a_linked_host_or_outside_sends_into_no_network_of_which_it_has_no_member(rack):
    a, b = rack.hosts
    acme, zeta = await rack.start(a, "acme", "10.0.0.1"), await rack.start(a, "zeta", "10.0.0.1")
    passes(await rack.start(b, "acme", "10.0.0.2"), acme, acme.address)
    inner = address_of(a.link.public_key)

    def into(number, to):
        def send(sender, data):
            header = (
                bytes.fromhex("45 00 00")
                + bytes([28 + len(data)])
                + bytes.fromhex("0000 0000 4011 0000 0a000009 0a0000ff")
            )
            total = sum(int.from_bytes(header[at : at + 2]) for at in range(0, 20, 2))
            packet = header[:10] + (~(total % 0xFFFF) & 0xFFFF).to_bytes(2) + header[12:]
            packet += PORT.to_bytes(2) * 2 + (8 + len(data)).to_bytes(2) + bytes(2) + data
            frame = bytes.fromhex("ffffffffffff 020000000009 0800") + packet
            with sender.socket(socket.AF_INET6, socket.SOCK_DGRAM) as out:
                out.sendto(bytes([8, 0, 0, 0]) + number.to_bytes(3) + b"\0" + frame, (str(to), VXLAN_PORT))

        return send

    guests = {"acme": acme, "zeta": zeta}
    assert arrivals({"b": b.network}, guests, into(7, inner)) == {("b", "acme")}
    for name, sender, number, to in (
        ("b", b.network, 8, inner),
        ("router", rack.site.router, 7, namespaces.HOST6),
        ("a", a.network, 7, "::1"),
    ):
        assert not arrivals({name: sender}, guests, into(number, to)), name


async def test_a_network_outlives_its_daemon_and_a_flush_and_leaves_nothing_behind(rack):
    a, b = rack.hosts
    before = a.network.run("sh", "-c", "ip -brief link; nft list ruleset")
    web, db = await rack.start(a, "acme", "10.0.0.1"), await rack.start(b, "acme", "10.0.0.2")
    passes(web, db, db.address)
    devices, rules = a.network.run("ip", "-oneline", "link"), a.network.run("nft", "--terse", "list ruleset")
    first, a.segments = a.wireguard, HostSegments(WireGuardLink(a.key))
    await rack.publish()
    assert a.network.run("ip", "-oneline", "link") == devices
    with a.machine.entered():
        watching = asyncio.create_task(a.segments.watch(lambda _: None))
        await asyncio.sleep(0)
        a.network.run("nft", "flush ruleset")
        async with asyncio.timeout(20):
            while sorted(a.network.run("nft", "--terse", "list ruleset").split()) != sorted(rules.split()):  # noqa: ASYNC110 - it is in the kernel
                await asyncio.sleep(0.1)
        async with a.segments._lock:
            watching.cancel()
            await asyncio.wait([watching])
    passes(web, db, db.address)
    await rack.empty()
    assert a.network.run("sh", "-c", "ip -brief link; nft list ruleset") == before
    with a.machine.entered():
        await first.keep(None)


async def test_a_firewall_that_drops_bridged_frames_is_named_with_a_fix_that_works(rack, tmp_path):
    host = rack.hosts[0]
    web, db = await rack.start(host, "acme", "10.0.0.1"), await rack.start(host, "acme", "10.0.0.2")
    try:
        host.network.set("bridge/bridge-nf-call-iptables", 1)
    except FileNotFoundError:
        pytest.skip("the module br_netfilter is not loaded")
    network = HostNetwork(InstancesSettings(folder=tmp_path), metadata_listen="")
    with host.network.entered():
        await network.apply([pretended_guests.entry("10.213.0.2", nat=True)])
        assert not await network.forwarding_blocked()
        rules = 'type filter hook forward priority 0; policy drop; iifname "bcvm*" accept; oifname "bcvm*" accept;'
        host.network.run("nft", f"table ip other {{ chain forward {{ {rules} }}; }}")
        assert not arrivals({"web": web}, {"db": db}, to_each(db.address))
        problem, _, cure = (await network.forwarding_blocked()).partition("; on the host, run: ")
        assert "other forward drops what the host forwards in the private networks" in problem
        host.network.run("sh", "-c", cure)
        assert not await network.forwarding_blocked()
    passes(web, db, db.address)
    assert "probe" not in host.network.run("ip", "link")


async def test_a_host_without_nics_gets_nothing(rack, monkeypatch):
    monkeypatch.setattr(subprocess, "Popen", None)
    with rack.hosts[0].machine.entered():
        await rack.hosts[0].segments.apply([messages.InstanceSpec(allocation_id="x")], messages.InstancesSection())
    monkeypatch.undo()
    assert not rack.hosts[0].segments._in_use.is_set()


def advertise_router(guest):
    """Offer a default route and a prefix for SLAAC."""
    prefix = struct.pack("!4B3I", 3, 4, 64, 0xC0, 1800, 1800, 0) + socket.inet_pton(socket.AF_INET6, "2001:db8:bad::")
    guest.ip("address replace fe80::bad/64 dev eth0 nodad")
    with guest.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as line:
        line.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
        line.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"eth0")
        line.sendto(struct.pack("!BBHBBHII", 134, 0, 0, 64, 8, 1800, 0, 0) + prefix, ("ff02::1", 0))


def learnt_by(host):
    """Return the host's routes, addresses and neighbours on the devices of private networks."""
    listed = host.network.run("sh", "-c", "ip -6 route show table all; ip -oneline address; ip neighbour")
    return [line for line in listed.splitlines() if any(name in line for name in ("bcbr", "bcvx", "bcpn"))]


async def test_without_rules_a_guest_neither_reaches_nor_teaches_a_host(rack):
    a, b = rack.hosts
    web, db = await rack.start(a, "acme", "10.0.0.1"), await rack.start(b, "acme", "10.0.0.2")
    passes(web, db, db.address)
    for host in rack.hosts:
        host.network.run("nft", "flush ruleset")
        host.network.set("ipv4/ip_forward", 1)
    advertise_router(web)
    web.ip("route add default dev eth0")
    others = {"a": a.network, "b": b.network, "router": rack.site.router}
    send = to_each(a.address, b.address, namespaces.ROUTER, "255.255.255.255")
    assert not arrivals({"web": web}, others, send)
    # A bridge hands up frames to its own address, and a port those to the address of LLDP.
    for receiver in ("fe:ff:ff:ff:ff:ff", "01:80:c2:00:00:0e"):
        web.ip(*(f"neighbour replace {one} lladdr {receiver} dev eth0" for one in (a.address, namespaces.ROUTER)))
        assert not arrivals({"web": web}, {"a": a.network, "router": rack.site.router}, send)
    passes(web, db, db.address)
    assert (learnt_by(a), learnt_by(b)) == ([], [])


@pytest.mark.parametrize("has_spec", [True, False])
async def test_a_host_forgets_at_the_upgrade_what_a_guest_has_taught_it(rack, has_spec):
    host = rack.hosts[0]
    web = await rack.start(host, "acme", "10.0.0.1")
    for name, value in (("disable_ipv6", 0), ("accept_ra", 2), ("autoconf", 1)):
        host.network.set(f"ipv6/conf/bcbr000007/{name}", value)
    host.network.set("ipv4/conf/bcbr000007/rp_filter", 0)
    host.network.ip("link set bcbr000007 arp on")
    host.network.run("nft", "flush ruleset")
    web.ip("route add default dev eth0")
    async with asyncio.timeout(PATIENCE_S):
        while not all(word in str(learnt_by(host)) for word in ("default via", "2001:db8:bad", web.address)):
            advertise_router(web)
            to_each(host.address)(web, b"")
            await asyncio.sleep(0.1)
    host.segments = HostSegments(host.wireguard)
    if has_spec:
        await rack.publish()
    else:
        with host.machine.entered():
            await host.segments.apply(host.entries, messages.InstancesSection())
    assert learnt_by(host) == []


def narrow(rack):
    """Give the uplinks an MTU of 1,400, and drop fragments between them."""
    for host in rack.hosts:
        host.network.ip("link set uplink mtu 1400")
    rule = "type filter hook prerouting priority -400; ip frag-off & 0x3fff != 0 drop;"
    rack.site.router.run("nft", f"table bridge path {{ chain fragments {{ {rule} }}; }}")


def carries_full_packets(sender, receiver, mtu):
    with Attempt(sender, receiver, receiver.address) as attempt:
        attempt._payload = bytes(mtu - 28)
        return attempt.wait() == sender.address


async def test_a_link_that_loses_full_packets_is_named_and_the_hosts_own_mtu_works(rack, monkeypatch):
    a, b = rack.hosts
    narrow(rack)
    with a.machine.entered():
        mtu = private_cards.default_mtu(link_identity.own_link(InstancesSettings(), a.machine.folder).mtu)
    web, db = [await rack.start(host, "acme", f"10.0.0.{n}", mtu=mtu) for n, host in enumerate((a, b), 1)]
    assert (mtu, carries_full_packets(web, db, mtu)) == (1_242, True)
    with a.machine.entered():
        assert not await a.segments._too_narrow()
    for number, host in enumerate((a, b), 1):
        await rack.start(host, "zeta", f"10.0.0.{number}")
    monkeypatch.setattr(segments, "_CHECK_EVERY_S", 0.2)
    reports = asyncio.Queue()
    with a.machine.entered():
        watching = asyncio.create_task(a.segments.watch(reports.put_nowait))
        async with asyncio.timeout(PATIENCE_S):
            while not (problem := await reports.get()):
                pass
        async with a.segments._lock:
            watching.cancel()
            await asyncio.wait([watching])
    assert problem.startswith("the link to b loses the full-size packets of private networks with the MTU 1350: ")


async def test_a_network_carries_jumbo_frames(rack):
    web, db = [await rack.start(host, "acme", f"10.0.0.{n}", mtu=8_800) for n, host in enumerate(rack.hosts, 1)]
    assert carries_full_packets(web, db, 8_800)


async def test_a_live_migration_sends_no_fragments_over_a_small_uplink(rack):
    a, b = rack.hosts
    narrow(rack)
    leaving = messages.LiveMove(move_id="move", peer=b.link)
    arriving = messages.LiveMove(move_id="move", peer=a.link, incoming=True)

    @contextlib.asynccontextmanager
    async def linked(host, move):
        stack = contextlib.AsyncExitStack()
        with host.machine.entered():
            await stack.enter_async_context(host.wireguard.to_peer(move))
        try:
            yield host.network.socket(socket.AF_INET6)
        finally:
            with host.machine.entered():
                await stack.aclose()

    async with linked(b, arriving) as listener, linked(a, leaving) as client:
        with listener, client:
            listener.bind((str(ends_of(arriving).own), WORDS_PORT))
            listener.listen()
            client.settimeout(PATIENCE_S)
            client.connect(listener.getsockname())
            client.sendall(memory := bytes(10_000))
            with listener.accept()[0] as server, server.makefile("rb") as received:
                server.settimeout(PATIENCE_S)
                assert received.read(len(memory)) == memory


async def test_unknown_unicast_is_limited_like_a_broadcast_and_known_unicast_is_not(rack):
    a, b = rack.hosts
    web, stopped, db = [await rack.start(host, "acme", f"10.0.0.{n}") for n, host in enumerate((a, a, b), 1)]
    passes(web, db, db.address)
    stopped.turn_off()
    a.network.ip(f"link set {stopped.tap} down")  # the kernel takes up to a second to notice the lost carrier
    await rack.start(a, "zeta", "10.0.0.1")  # which replaces the rules
    # The queue holds all frames, so that only the rules drop any.
    web.ip("link set eth0 txqueuelen 10000")

    def counted(device, way):
        return json.loads(a.network.run("ip", "-json", "-stats", "link", "show", device))[0]["stats64"][way]["packets"]

    def is_limited(mac_address, *, frames=2_000):
        before, taken, began = counted("bcvx000007", "tx"), counted(web.tap, "rx"), time.monotonic()
        with web.socket(socket.AF_PACKET, socket.SOCK_RAW) as line:
            for _ in range(frames):
                line.sendto(bytes.fromhex(f"{mac_address} 52550a000001 88b5") + bytes(50), ("eth0", 0))
        while counted(web.tap, "rx") < taken + frames:
            assert time.monotonic() < began + PATIENCE_S
        sent = counted("bcvx000007", "tx") - before
        # Each kind has a burst of 400, of which the guests' own ARP and IPv6 may have used a few.
        assert sent >= 380, f"frames to {mac_address} are dropped below the limit"
        return sent < frames * 0.99 and sent <= 420 + 200 * (time.monotonic() - began)

    assert not is_limited("52550a000003")
    for mac_address in ("52550a000009", "52550a000002", "01005e000012", "ffffffffffff"):
        assert is_limited(mac_address), mac_address


async def test_a_renumbered_host_is_followed_until_it_states_another_endpoint(rack):
    a, b = rack.hosts
    web, db = await rack.start(a, "acme", "10.0.0.1"), await rack.start(b, "acme", "10.0.0.2")
    passes(web, db, db.address)
    # Its keepalives would correct what the test looks for.
    b.network.ip("link set uplink down")
    with a.machine.entered():
        key = a.network.run("wg", "show", "bclink", "peers").strip()
        a.network.run("wg", "set", "bclink", "peer", key, "endpoint", "192.0.2.77:51871")
        for stated, used in ((b.link.endpoint, "192.0.2.77:51871"), ("192.0.2.88:51871", "192.0.2.88:51871")):
            await a.wireguard.keep([messages.HostLink(public_key=b.link.public_key, endpoint=stated)])
            assert a.network.run("wg", "show", "bclink", "endpoints").split()[1] == used


async def test_a_taken_port_is_named_and_another_works_also_where_ipv6_is_disabled(rack):
    a, b = rack.hosts
    for host in rack.hosts:
        host.network.set("ipv6/conf/all/disable_ipv6", 1)
    with a.network.socket(kind=socket.SOCK_DGRAM) as cilium:
        cilium.bind(("", 51_871))
        with a.machine.entered():
            with pytest.raises(InstanceFailed, match=r"UDP port 51871 .*: set another `link_port`"):
                await a.wireguard.keep([b.link])
            await a.wireguard.keep(None)
            a.link = link_identity.own_link(InstancesSettings(link_port=51_900), a.machine.folder)
        a.segments = HostSegments(WireGuardLink(a.key, port=51_900))
        web, db = await rack.start(a, "acme", "10.0.0.1"), await rack.start(b, "acme", "10.0.0.2")
        passes(db, web, web.address)
    assert a.link.endpoint == f"{a.address}:51900"
