"""Two customers use the same subnet, with real guests on two hosts. One's guests are Debian with cloud-init."""

import contextlib
import os
import socket
import subprocess

import pytest

from tests.e2e.conftest import until
from tests.hosts import debian, small_linux
from tests.hosts.debian_guests import BOOT_S, SIZES, ssh
from tests.hosts.greeting_guest import INIT, SILENCE_S
from tests.hosts.linux_disks import make_disk
from tests.hosts.machine import need
from tests.hosts.provider import WAIT, two_hosts

pytestmark = [pytest.mark.long, pytest.mark.timeout(3 * BOOT_S)]

WEB, DNS = "10.0.0.11", "10.0.0.53"
FLOATING = {"acme": "192.0.2.100", "zeta": "192.0.2.110"}
SERVERS = {
    "web": """#!/bin/sh
systemd-run systemd-socket-activate --listen 80 --accept --inetd cat
""",
    "dns": f"""#!/bin/sh
echo '10.0.0.99 db.example.org' >>/etc/hosts
echo DNSStubListenerExtra={DNS} >>/etc/systemd/resolved.conf
systemctl restart systemd-resolved
""",
}


@pytest.fixture
def provider(machine, machine_site, images, tmp_path):
    need(*small_linux.PROGRAMS, *debian.PROGRAMS, "dnsmasq", "ssh", "ssh-keygen")
    make_disk(tmp_path / "small", small_linux.files(init=INIT), "cryptomgr.notests")
    urls = {"small": images.add(tmp_path / "small").url, "debian": images.add(debian.image()).url}
    with two_hosts(machine, machine_site, tmp_path, None) as (provider, _):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", provider.folder / "key"], check=True)
        for name, url in urls.items():
            provider.run("images", "add", name, "--url", url)
        for owner, address in FLOATING.items():
            provider.run("networks", "add", f"for-{owner}", "--range", f"{address}-{address[:-1]}1")
            provider.run("customers", "add", owner, "--quota=networks=1", "--quota=floating=1")
            subnet = ("--private", "--owner", owner)
            provider.run("networks", "add", "lan", *subnet, "--range", "10.0.0.0/24", "--nameserver", DNS)
            provider.run("networks", "set", "lan", *subnet, "--gateway", "10.0.0.1")
            provider.run("routers", "add", "out", "--network", "lan", "--owner", owner)
        yield provider


def order(provider):
    """Order acme's two servers on different hosts, and zeta's beside the one that has its address."""
    first, second = "host-1", "host-2"
    for name, address, node in (("web", WEB, first), ("dns", DNS, second)):
        (provider.folder / name).write_text(SERVERS[name])
        files = ("--ssh-key", provider.folder / "key.pub", "--user-data", provider.folder / name)
        place = ("--owner", "acme", "--private-only", "--join", f"lan={address}", "--node", node)
        provider.run("instances", "create", name, "--image", "debian", *SIZES, *files, *place, *WAIT)
    place = ("--owner", "zeta", "--private-only", "--join", f"lan={WEB}", "--node", first)
    provider.run("instances", "create", "twin", "--image", "small", *SIZES, "--dhcp", *place, *WAIT)
    addresses = {}
    for owner, name in (("acme", "web"), ("zeta", "twin")):
        added = provider.json("addresses", "add", f"ip-{name}", "--network", f"for-{owner}", "--owner", owner)
        provider.run("addresses", "assign", f"ip-{name}", name, "--nat", *WAIT)
        addresses[name] = added["address"]
    return addresses


def test_each_guest_is_what_the_api_shows_and_reaches_only_its_own_customer(provider, machine_site):
    def connection(name, port):
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            client = stack.enter_context(machine_site.router.socket())
            client.settimeout(SILENCE_S)
            client.connect((addresses[name], port))
            client.settimeout(BOOT_S)
            stack.pop_all()
            return client
        return None

    def in_twin(command):
        shell.sendall(f'echo "$({command})"\n'.encode())
        return answers.readline().strip()

    def check_web():
        data = os.urandom(60_000)
        echo.sendall(data)
        with echo.makefile("rb") as echoed:
            assert echoed.read(len(data)) == data
        ask = "resolvectl query --cache=no --legend=no -4 db.example.org || true"
        until(lambda: "10.0.0.99" in ssh(provider, "web", ask), what="the member's answer", timeout_s=BOOT_S)
        assert " 0% packet loss" in ssh(provider, "web", f"sudo ping -c 1 -W 60 -s 8000 {DNS}")

    addresses = order(provider)
    shell = until(lambda: connection("twin", 82), what="the small guest's boot", timeout_s=BOOT_S)
    echo = until(lambda: connection("web", 80), what="Debian's boot", timeout_s=BOOT_S)
    with shell, echo, shell.makefile() as answers:
        assert f"via 10.0.0.1 dev eth0 src {WEB}" in ssh(provider, "web", "ip route get 198.51.100.1")
        assert ssh(provider, "web", "ls /sys/class/net").split() == ["eth0", "lo"]
        assert in_twin("ip route get 198.51.100.1 | head -1").split()[2:7:4] == ["10.0.0.1", WEB]
        check_web()
        assert in_twin(f"ping -c 1 -W {SILENCE_S} {DNS} >/dev/null || echo nobody") == "nobody"
        with machine_site.router.socket() as listener:
            listener.bind(("192.0.2.1", 8080))
            listener.listen()
            listener.settimeout(BOOT_S)
            shell.sendall(b"head -c 60000 /dev/zero | nc 192.0.2.1 8080 &\n")
            upload, (source, _) = listener.accept()
            with upload:
                assert (source, len(upload.recv(60_000, socket.MSG_WAITALL))) == (addresses["twin"], 60_000)

        provider.run("instances", "move", "web", "--live", *WAIT)
        assert provider.show("web")["node_id"] == provider.show("dns")["node_id"]
        check_web()  # through the connection from before
        until(lambda: connection("web", 80), what="a new connection", timeout_s=BOOT_S).close()
