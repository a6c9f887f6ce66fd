"""The portal's commands for a floating IP, in a guest with the real NetworkManager."""

import json
import subprocess
from importlib.resources import files
from ipaddress import ip_network

import pytest

from bettercompute.vms.network.floating import address_in, guest_command
from tests.hosts import network_manager
from tests.hosts.address_entries import FLOATING, FLOATING6, floating, later
from tests.hosts.machine import need
from tests.hosts.namespaces import FAR, ROUTER6
from tests.hosts.network_bench import A6, A, Bench
from tests.hosts.pretended_guests import entry, passes

pytestmark = pytest.mark.long

# Linux prefers the source address that shares the longest prefix with the destination. Here that is the floating IP.
NEAR6 = "2001:db8:100:6::1"
PROFILE = (
    "nmcli connection add type ethernet con-name 'cloud-init eth0' ifname eth0 "
    f"ipv4.method manual ipv4.addresses {A}/31 ipv4.gateway 203.0.113.8 "
    f"ipv6.method manual ipv6.addresses {A6}/64 ipv6.gateway fe80::1"
)
RECONFIGURATIONS = ("nmcli device reapply eth0", "nmcli connection up 'cloud-init eth0'")


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    return network_manager.unpack(tmp_path_factory.mktemp("network-manager"))


@pytest.fixture
def bench(tmp_path, environment):  # the download comes first, because a bench has no way out
    with Bench(tmp_path) as made:
        yield made


def portal_commands(prefix):
    need("node")
    module = files("bettercompute.console") / "web/portal/guest_commands.js"
    shown = {"address": str(address_in(prefix)), "guest_command": guest_command(prefix)}
    script = f"{module.read_text()}\nconsole.log(addressCommands({json.dumps(shown)}, 'floating-shop').nmcli)"
    return subprocess.check_output(("node", "--input-type=module"), input=script, text=True)


@pytest.mark.parametrize(
    ("own", "text", "peer", "is_in_profile"),
    [
        (A, f"{FLOATING}/32", FAR, False),
        (A6, f"{FLOATING6}/64", NEAR6, False),
        (A6, "2001:db8:1::77/128", ROUTER6, False),
        (A6, f"{FLOATING6}/64", NEAR6, True),  # as the portal of earlier releases advised
    ],
)
async def test_a_guest_answers_at_its_floating_ip_and_connects_from_its_first_address(
    bench, tmp_path, environment, own, text, peer, is_in_profile
):
    prefix, ports = ip_network(text), (f"tcp/{port}" for port in range(80, 100))
    bench.router.ip(f"address add {NEAR6}/128 dev lo")
    spec = entry(A, A6, floating_addresses=floating(text))
    guest = network_manager.ethernet_guest(bench, await bench.start(spec))
    system = network_manager.NetworkManager(guest, tmp_path / "guest", environment)

    def check():
        system.wait_until_connected()
        passes(bench.router, guest, str(address_in(prefix)), next(ports))
        assert passes(guest, bench.router, peer, next(ports)) == own

    with system.booted():
        system.run(PROFILE)
        system.wait_until_connected()
        if is_in_profile:
            system.run(f"nmcli connection modify 'cloud-init eth0' +ipv6.addresses {address_in(prefix)}/128")
            system.run("nmcli device reapply eth0")
        for command in (portal_commands(prefix), portal_commands(prefix), *RECONFIGURATIONS):
            system.run(command)
            check()
    with system.booted():
        check()
        await bench.apply(later(spec, floating_addresses=[]))
        assert passes(guest, bench.router, peer, next(ports)) == own
