"""Two real guests behind a router, ordered through OpenStack's API. One has a floating IP."""

import contextlib

import httpx
import pytest

from bettercompute.openstack import external_network
from bettercompute.openstack.image_views import image_id
from tests.e2e.conftest import until
from tests.hosts import small_linux
from tests.hosts.greeting_guest import INIT, SILENCE_S
from tests.hosts.linux_disks import make_disk
from tests.hosts.machine import need
from tests.hosts.provider import WAIT, Provider, two_hosts
from tests.openstack.customer import path_of

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

PRIVATE = {"web": "10.0.0.11", "db": "10.0.0.12"}
PATIENCE_S = 600
DOWNLOAD_BYTES = 2_000_000


class Cloud(Provider):
    settings = "[api]\nopenstack = true\n"

    def ask(self, method, path, body):
        with self.machine.network.entered(), httpx.Client(trust_env=False, timeout=PATIENCE_S) as client:
            url = self.stack.ready["api"] + path_of(path)
            answer = client.request(method, url, json=body, headers={"x-auth-token": self.token})
        assert answer.is_success, answer.text
        return answer.json()

    def add(self, kind, **fields):
        return self.ask("POST", f"network/{kind.replace('_', '-')}s", {kind: fields})[kind]

    def allow(self, group, port, **source):
        ports = {"protocol": "tcp", "port_range_min": port, "port_range_max": port}
        self.add("security_group_rule", security_group_id=group, direction="ingress", **ports, **source)


@pytest.fixture
def cloud(machine, machine_site, images, tmp_path):
    need(*small_linux.PROGRAMS, "mformat", "mcopy", "syslinux", "dnsmasq")
    linux = small_linux.files(init=INIT)
    with two_hosts(machine, machine_site, tmp_path, None, kind=Cloud) as (cloud, _):
        for name in PRIVATE:
            make_disk(tmp_path / name, linux, "cryptomgr.notests")
            cloud.run("images", "add", name, "--url", images.add(tmp_path / name).url)
        cloud.run("networks", "add", "internet", "--range", "192.0.2.100-192.0.2.120")
        sizes = ("--vcpus", 1, "--memory", "256MiB", "--disk", "1GiB", "--traffic", "1GB")
        cloud.run("plans", "add", "small", *sizes, "--network", "internet", "--monthly", 5)
        quotas = (f"--quota={one}" for one in ("instances=2", "networks=1", "floating=1"))
        cloud.run("customers", "add", "acme", "--plans", "small", *quotas)
        rights = ("--role", "operator", "--owner", "acme", "--self-service")
        cloud.token = cloud.json("api-tokens", "create", "tools", *rights)["token"]
        yield cloud


def build(cloud):
    """Order everything, the floating IP before its server, and return that address."""
    network = cloud.add("network", name="lan")["id"]
    subnet = cloud.add("subnet", network_id=network, cidr="10.0.0.0/24")["id"]
    router = cloud.add("router", external_gateway_info={"network_id": external_network.ID})["id"]
    cloud.ask("PUT", f"network/routers/{router}/add_router_interface", {"subnet_id": subnet})
    groups = {name: cloud.add("security_group", name=name)["id"] for name in PRIVATE}
    cloud.allow(groups["web"], 80)
    cloud.allow(groups["web"], 82)
    cloud.allow(groups["db"], 80, remote_group_id=groups["web"])
    ports = {
        name: cloud.add("port", network_id=network, fixed_ips=[{"ip_address": own}], security_groups=[groups[name]])
        for name, own in PRIVATE.items()
    }
    floating = cloud.add("floatingip", floating_network_id=external_network.ID, port_id=ports["web"]["id"])
    for name, port in ports.items():
        order = {"name": name, "flavorRef": "small", "imageRef": image_id(name), "networks": [{"port": port["id"]}]}
        cloud.ask("POST", "compute/servers", {"server": order})
        cloud.run("instances", "set", name, "--dhcp", *WAIT)  # this guest has no cloud-init
    return floating["floating_ip_address"]


def test_a_guest_behind_a_router_answers_at_its_floating_ip_also_after_a_live_migration(cloud, machine_site):
    def greets(port):
        with machine_site.router.socket() as client, contextlib.suppress(OSError):
            client.settimeout(SILENCE_S)
            client.connect((address, port))
            return client.recv(5) == b"hello"
        return False

    def run(command):
        shell.sendall(f'echo "$({command})"\n'.encode())
        return answers.readline().strip()

    def check_both_paths():
        to_db = f"</dev/null nc -w {SILENCE_S} {PRIVATE['db']}"
        until(lambda: greets(80) and run(f"{to_db} 80") == "hello", what="the open ports", timeout_s=PATIENCE_S)
        assert (greets(81), run(f"{to_db} 81")) == (False, "")

    def billed_bytes():
        return cloud.json("ledger", "costs", "--owner", "acme")["traffic_pool"]["sent_bytes"]

    address = build(cloud)
    until(lambda: greets(80), what="the boot", timeout_s=PATIENCE_S)
    with machine_site.router.socket() as shell, shell.makefile() as answers:
        shell.settimeout(PATIENCE_S)
        shell.connect((address, 82))
        assert run(f"ip address | grep -c {address}") == "0"
        check_both_paths()
        assert len(run(f"head -c {DOWNLOAD_BYTES} /dev/zero | tr -c x x")) == DOWNLOAD_BYTES

        first_host = cloud.show("web")["node_id"]
        cloud.run("instances", "move", "web", "--live", *WAIT)
        assert cloud.show("web")["node_id"] != first_host
        check_both_paths()  # through the connection from before

    cloud.run("addresses", "block", address, "--why", "flood", *WAIT)
    assert not greets(80)
    cloud.run("addresses", "unblock", address, *WAIT)
    until(lambda: greets(80), what="the end of the null route")
    until(lambda: billed_bytes() >= DOWNLOAD_BYTES, what="the traffic in the ledger", timeout_s=PATIENCE_S)
    assert billed_bytes() < 2 * DOWNLOAD_BYTES
