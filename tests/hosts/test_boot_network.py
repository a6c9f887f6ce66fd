"""A site agent with the real dnsmasq, in network namespaces. The test plays the firmware, and the DHCP relay."""

import asyncio
import contextlib
import itertools
import random
import shutil
import socket
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest
import structlog

from bettercompute.daemon.boot_settings import BootSettings, parse_networks
from bettercompute.daemon.config import load
from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.site import part
from bettercompute.daemon.site.host import search_path
from bettercompute.metal.boot_file import BootFile, GivenAddress
from bettercompute.metal.boot_script import folder_of
from tests.hosts.namespaces import Namespace
from tests.node_programs import started_by
from tests.unit.daemon.fake_gateway import join
from tests.unit.daemon.site.site_bench import FILES, LEASE_MS, MAC, OTHER_MAC, archive, site_bench, source, until
from tests.unit.metal.dhcp_samples import UUID, firmware, request

pytestmark = pytest.mark.skipif(
    not all(shutil.which(program, path=search_path()) for program in ("dnsmasq", "qemu-img", "zstd")),
    reason="dnsmasq, qemu-img or zstd is not installed",
)

AGENT, RACK, RELAY, PROXIED_RELAY = "192.0.2.1", "192.0.2.2", "198.51.100.1", "203.0.113.1"
LOCAL = {"cidr": "192.0.2.0/24", "range": "192.0.2.100-192.0.2.199", "router": RACK, "dns": ["192.0.2.53"]}
ROUTED = {"cidr": "198.51.100.0/24", "range": "198.51.100.100-198.51.100.199"}
SCRIPT = f"http://{AGENT}:8680/boot/${{netX/mac:hexhyp}}/script?uuid=${{uuid}}"
IPXE, OVMF = Path("/usr/lib/ipxe"), Path("/usr/share/ovmf/OVMF.fd")
# A machine that always has a lease. dnsmasq answers in order, so its answer shows that an earlier request got none.
WITNESS = "52:54:00:aa:bb:ff"
FOREVER = b"\xff" * 4


@dataclass
class Answer:
    address: str
    server: str
    file: str
    options: dict


def parsed(message):
    options, rest = {}, message[240:]
    while rest[0] != 255:
        options[rest[0]], rest = rest[2 : 2 + rest[1]], rest[2 + rest[1] :]
    address, server = socket.inet_ntoa(message[16:20]), socket.inet_ntoa(message[20:24])
    return Answer(address, server, message[108:236].rstrip(b"\0").decode(), options)


class Rack:
    """The other end of the agent's cable."""

    def __init__(self, network):
        self.network, self._xids = network, itertools.count(1)

    def socket(self, port):
        line = self.network.socket(socket.AF_INET, socket.SOCK_DGRAM)
        line.setblocking(False)
        line.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        line.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"cable")
        line.bind(("", port))
        return line

    async def ask(self, mac, options, *, relay=None):
        """Return the answer to a request, or None."""
        through = {"relay": socket.inet_aton(relay)} if relay else {}
        to, xid, found = (AGENT if relay else "255.255.255.255", 67), next(self._xids), None
        with self.socket(67 if relay else 68) as line:
            line.sendto(request(mac, options, xid=xid, **through), to)
            line.sendto(request(WITNESS, firmware(), xid=0, **through), to)
            async with asyncio.timeout(30):
                while (message := await asyncio.get_running_loop().sock_recv(line, 2048))[4:8] != bytes(4):
                    found = parsed(message) if message[4:8] == xid.to_bytes(4) else found
        return found

    async def until(self, mac, *, answered):
        async with asyncio.timeout(30):
            while (await self.ask(mac, firmware()) is not None) != answered:
                pass

    async def exchange(self, message, *, port, own_port=0):
        with self.socket(own_port) as line:
            line.sendto(message, (AGENT, port))
            async with asyncio.timeout(30):
                return await asyncio.get_running_loop().sock_recv(line, 2048)

    async def tftp(self, name):
        """Return the first block of a file, or None for an error."""
        answer = await self.exchange(b"\0\1" + name.encode() + b"\0octet\0", port=69)
        return answer[4:] if answer.startswith(b"\0\3") else None


@pytest.fixture
def host():
    with Namespace() as network:
        yield network


@pytest.fixture
def rack(host):
    with Namespace() as network:
        host.connect("boot", network, "cable")
        host.ip(f"address add {AGENT}/24 dev boot", f"route add default via {RACK}")
        network.ip(*(f"address add {address}/24 dev cable" for address in (RACK, RELAY, PROXIED_RELAY)))
        yield Rack(network)


@contextlib.asynccontextmanager
async def serving(host, folder, *networks):
    """Run an agent at which `MAC` has a lease. This thread, and so dnsmasq, is in the host's namespace meanwhile."""
    folder = folder / 'a "state", #1'
    with host.entered():
        async with site_bench(folder, BootSettings(interface="boot", networks=parse_networks(networks))) as site:
            assert site.conditions.shown() == ()
            await site.prepare()
            site.lease(MAC, WITNESS)
            await site.start()  # dnsmasq then has the witness from its first moment
            yield site


async def test_only_firmware_with_a_lease_is_answered_and_every_system_gets_an_address(host, rack, tmp_path):
    async with serving(host, tmp_path, LOCAL, ROUTED) as site:
        for options, file in ((firmware(), "undionly.kpxe"), (firmware(7), "ipxe.efi"), (firmware(ipxe=True), SCRIPT)):
            for relay, network in ((None, "192.0.2."), (RELAY, "198.51.100.")):
                answer = await rack.ask(MAC, options, relay=relay)
                assert (answer.file, answer.server, answer.address.startswith(network)) == (file, AGENT, True)
                assert await rack.ask(OTHER_MAC, options, relay=relay) is None
        assert await rack.ask(MAC, firmware(11)) is None
        await until(lambda: site.steps()[MAC] == ("dhcp", 0) and site.report().discovered)
        [unknown] = site.report().discovered
        assert (unknown.mac_address, unknown.uuid, unknown.architecture) == (OTHER_MAC, UUID, 0)

        system = await rack.ask(OTHER_MAC, {55: b"\x01\x03\x06"})
        assert (system.file, system.options[51]) == ("", FOREVER)
        assert [socket.inet_ntoa(system.options[code]) for code in (3, 6)] == [RACK, "192.0.2.53"]
        assert socket.inet_ntoa((await rack.ask(OTHER_MAC, {55: b"\x03"}, relay=RELAY)).options[3]) == RELAY

        site.lease(OTHER_MAC, WITNESS)
        await rack.until(MAC, answered=False)
        await rack.until(OTHER_MAC, answered=True)


@pytest.mark.parametrize("network", [LOCAL, {"cidr": LOCAL["cidr"]}])
async def test_only_a_machine_with_secure_boot_is_offered_shim(host, rack, tmp_path, network):
    async def loader(mac):
        if "range" in network:
            return (await rack.ask(mac, firmware(7))).file
        again = request(mac, {53: b"\x03", **firmware(7)}, client=socket.inet_aton(RACK))
        return parsed(await rack.exchange(again, port=4011, own_port=4011)).file

    async with serving(host, tmp_path, network) as site:
        assert not (await site.prepare()).signed_loaders
        site.ramdisk = source(site.images, archive(FILES | {"shimx64.efi": b"shim", "grubx64.efi": b"grub"}), "ramdisk")
        assert (await site.prepare()).signed_loaders
        site.lease(OTHER_MAC, WITNESS)
        site.spec.boot_entries[0].grub_script = "boot"
        await rack.until(OTHER_MAC, answered=True)
        assert [await loader(mac) for mac in (OTHER_MAC, WITNESS)] == ["shimx64.efi", "ipxe.efi"]
        assert [await rack.tftp(name) for name in ("shimx64.efi", "grubx64.efi")] == [b"shim", b"grub"]
        assert f"(http,{AGENT}:8680)".encode() in await rack.tftp("grub/grub.cfg")


async def test_an_address_stays_taken_for_good_and_moves_with_the_file_of_addresses(host, rack, tmp_path):
    wish = {50: socket.inet_aton("192.0.2.150")}
    async with serving(host, tmp_path / "old", LOCAL) as site:
        assert (await rack.ask(MAC, {53: b"\x03", **wish})).address == "192.0.2.150"
        addresses = site.config.state_dir / "dnsmasq/addresses"
        await until(lambda: addresses.read_text().startswith(f"0 {MAC} 192.0.2.150 "))  # 0: it does not expire
    copy = tmp_path / "new" / addresses.relative_to(tmp_path / "old")
    copy.parent.mkdir(parents=True)
    shutil.copy(addresses, copy)
    async with serving(host, tmp_path / "new", LOCAL):
        assert (await rack.ask(OTHER_MAC, wish)).address != "192.0.2.150"
        assert (await rack.ask(MAC, {})).address == "192.0.2.150"


@pytest.mark.usefixtures("rack")
@pytest.mark.parametrize("is_restored", [False, True])
async def test_an_agent_that_has_lost_the_address_of_a_deployed_machine_boots_no_other(host, tmp_path, is_restored):
    with host.entered():
        async with site_bench(tmp_path, BootSettings(interface="boot", networks=parse_networks([LOCAL]))) as site:
            addresses = site.config.state_dir / "dnsmasq/addresses"
            for _ in range(2):
                with pytest.raises(HandlerFailed, match=f"deployed machine {MAC} again"):
                    await site.prepare(deployed_mac_addresses=[MAC])
                await site.part.close()
                addresses.write_text(f"0 {OTHER_MAC} 192.0.2.151 * *\n")  # a copy that is too old
                await site.start()
            if is_restored:
                await site.part.close()
                addresses.write_text(f"0 {MAC} 192.0.2.150 * *\n")
                await site.start()
            else:
                addresses.with_suffix(".unchecked").unlink()
            await site.prepare(deployed_mac_addresses=[MAC])
            await site.prepare(deployed_mac_addresses=[MAC, WITNESS])  # another agent has deployed that one since


async def test_a_machine_is_told_an_address_from_the_range_as_its_own(host, rack, tmp_path):
    def given(peer):
        for name in ("script", "secret"):
            with rack.network.socket() as line:
                line.bind((peer, 0))
                line.connect((AGENT, 8680))
                line.sendall(f"GET {folder_of(MAC)}/{name} HTTP/1.0\r\n\r\n".encode())
                answer = b"".join(iter(lambda: line.recv(1 << 16), b""))
        return BootFile.from_initramfs(answer.partition(b"\r\n\r\n")[2]).given_address

    rack.network.ip("address add 192.0.2.100/24 dev cable", "address add 198.51.100.199/24 dev cable")
    async with serving(host, tmp_path, {**LOCAL, "router": ""}, {**ROUTED, "router": RELAY}):
        assert [await asyncio.to_thread(given, peer) for peer in ("192.0.2.100", "198.51.100.199", RACK)] == [
            GivenAddress(address="192.0.2.100/24", router=AGENT, dns=("192.0.2.53",)),
            GivenAddress(address="198.51.100.199/24", router=RELAY),
            None,
        ]


async def test_beside_another_dhcp_server_it_gives_boot_answers_and_no_address(host, rack, tmp_path):
    async with serving(host, tmp_path, {"cidr": "192.0.2.0/24"}, {"cidr": "203.0.113.0/24"}, ROUTED):
        for relay in (None, PROXIED_RELAY):
            for options, file in (
                (firmware(), "undionly.kpxe"),
                (firmware(ipxe=True), SCRIPT),
                (firmware(7, ipxe=True), SCRIPT),
            ):
                answer = await rack.ask(MAC, options, relay=relay)
                assert (answer.file, answer.server, answer.address) == (file, AGENT, "0.0.0.0")
                assert await rack.ask(OTHER_MAC, options, relay=relay) is None
            for of_a_system in ({}, {53: b"\x03", 50: socket.inet_aton("192.0.2.77")}):
                assert await rack.ask(MAC, of_a_system, relay=relay) is None
        # UEFI is sent on to the port of the boot service.
        assert (await rack.ask(MAC, firmware(7))).server == AGENT
        again = request(MAC, {53: b"\x03", **firmware(7)}, client=socket.inet_aton(RACK))
        assert parsed(await rack.exchange(again, port=4011, own_port=4011)).file == "ipxe.efi"
        assert (await rack.ask(MAC, firmware(7), relay=RELAY)).file == "ipxe.efi"


@pytest.mark.long
@pytest.mark.skipif(not (IPXE / "ipxe.efi").exists() or not OVMF.exists(), reason="ipxe or ovmf is not installed")
@pytest.mark.parametrize("uefi", [False, True])
async def test_real_firmware_boots_beside_another_dhcp_server_and_starts_over(host, rack, tmp_path, uefi):
    rack.network.ip(
        "address flush dev cable",
        "link add switch up type bridge",
        "tuntap add guest mode tap",
        *(f"link set {port} up master switch" for port in ("cable", "guest")),
        f"address add {RACK}/24 dev switch",
    )
    other_server = (
        *("dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--port=0", "--leasefile-ro", "--no-ping"),
        "--dhcp-range=192.0.2.100,192.0.2.199",
    )
    guest = (
        *("qemu-system-x86_64", "-nographic", "-m", "256", "-boot", "n", *(("-bios", OVMF) if uefi else ())),
        *("-netdev", "tap,id=net,ifname=guest,script=no,downscript=no", "-device", "virtio-rng"),
        *("-device", f"virtio-net-pci,netdev=net,mac={MAC},bootindex=0" + (",romfile=" if uefi else "")),
    )
    files = {name: (IPXE / name).read_bytes() for name in ("undionly.kpxe", "ipxe.efi")}
    # Any file will do that iPXE takes for a kernel.
    files["kernel"] = (IPXE / ("ipxe.efi" if uefi else "ipxe.lkrn")).read_bytes()
    async with serving(host, tmp_path, {"cidr": "192.0.2.0/24"}) as site:
        site.ramdisk = source(site.images, archive(FILES | files), "ramdisk")
        await site.prepare()
        site.lease(MAC)
        site.broker = [site.broker(), b"the first is no join string"].pop
        with contextlib.ExitStack() as stack:
            for argv in (other_server, guest):
                process = subprocess.Popen(rack.network.command(*argv), stdin=subprocess.DEVNULL)  # noqa: ASYNC220
                stack.enter_context(process)
                stack.callback(process.kill)
            await until(lambda: site.steps()[MAC][1], timeout_s=600)


async def test_tftp_serves_ipxe_and_nothing_else(host, rack, tmp_path):
    async with serving(host, tmp_path, LOCAL) as site:
        for name in ("undionly.kpxe", "ipxe.efi"):
            assert await rack.tftp(name) == FILES[name]
        for name in ("kernel", "../hosts", f"{site.config.state_dir}/dnsmasq/hosts"):
            assert await rack.tftp(name) is None


async def test_a_relay_of_a_network_that_is_not_listed_is_named(host, rack, tmp_path):
    async with serving(host, tmp_path, {"cidr": "192.0.2.0/24"}):
        with structlog.testing.capture_logs() as logs, rack.socket(0) as line:
            line.sendto(request(MAC, firmware(), relay=socket.inet_aton(RELAY)), (AGENT, 67))
            [warning] = await until(lambda: [entry for entry in logs if entry["log_level"] == "warning"])
    assert warning["dnsmasq"].endswith(f"no address range available for DHCP request via {RELAY}")


async def test_a_lease_expires_without_the_control_plane(host, rack, tmp_path, monkeypatch):
    monkeypatch.setattr(part, "_EXPIRY_CHECK_S", 0.01)
    async with serving(host, tmp_path, LOCAL) as site:
        site.spec.boot_entries[1].not_after_ms += LEASE_MS
        site.clock.now += LEASE_MS
        await rack.until(MAC, answered=False)


def dnsmasq_of(process):
    return next((child for child in started_by(process) if child.name() == "dnsmasq"), None)


async def test_malformed_packets_stop_nothing_and_a_dead_dnsmasq_is_replaced(host, rack, tmp_path, monkeypatch):
    monkeypatch.setattr(part, "_RETRY_S", 0.01)
    good, dice = request(OTHER_MAC, firmware(), xid=2**31), random.Random(31)
    async with serving(host, tmp_path, LOCAL) as site:
        first = dnsmasq_of(psutil.Process())
        for _ in range(10):
            with rack.socket(0) as line:
                for at in dice.sample(range(len(good)), 15):
                    line.sendto(good[:at], (AGENT, 67))
                    line.sendto(good[:at] + dice.randbytes(3) + good[at + 3 :], (AGENT, 67))
            assert (await rack.ask(MAC, firmware())).file == "undionly.kpxe"
        assert (dnsmasq_of(psutil.Process()), site.conditions.shown()) == (first, ())
        first.kill()
        await until(lambda: dnsmasq_of(psutil.Process()) not in (None, first) and not site.conditions.shown())
        assert (await rack.ask(MAC, firmware())).file == "undionly.kpxe"


async def test_an_interface_that_comes_late_is_waited_for(host, tmp_path, monkeypatch):
    monkeypatch.setattr(part, "_RETRY_S", 0.01)
    with host.entered():
        async with site_bench(tmp_path, BootSettings(interface="boot", networks=parse_networks([LOCAL]))) as site:
            assert site.conditions.shown()[0].message.startswith("the interface boot does not exist")
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other_server:
                other_server.bind(("", 67))
                host.ip("link add boot up type bridge", f"address add {AGENT}/24 dev boot")
                await until(lambda: "DHCP server socket: Address already in use" in site.conditions.shown()[0].message)
            await until(lambda: not site.conditions.shown())


async def test_dnsmasq_dies_with_a_killed_agent(host, rack, tmp_path):
    path = tmp_path / "bcd.toml"
    path.write_text(
        f'state_dir = "{tmp_path}/state"\n[instances]\nruntime = "none"\n'
        '[boot]\ninterface = "boot"\n[[boot.networks]]\ncidr = "192.0.2.0/24"\n'
    )
    join(load(path), role="site", gateway_urls=("https://127.0.0.1:1",))
    command = host.command(sys.executable, "-m", "bettercompute.cli.bcd", "site", "--config", path)
    with subprocess.Popen(command, stderr=subprocess.PIPE) as agent:  # noqa: ASYNC220 - nothing else runs
        try:
            assert any(b"serving machines" in line for line in agent.stderr)
            dnsmasq = dnsmasq_of(psutil.Process(agent.pid))
            assert await rack.tftp("nothing") is None
        finally:
            agent.kill()
    await until(lambda: not dnsmasq.is_running() or dnsmasq.status() == psutil.STATUS_ZOMBIE)
