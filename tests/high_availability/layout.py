"""The reference layout of docs/install/high-availability.md, made of its files and of Debian's programs.

The page's own `install` commands put the files in place. There is no systemd here: services are started as Debian's
units start them. The control plane runs as root, because the tests' Python may be where no other user can read it.
"""

import contextlib
import functools
import json
import shutil
from pathlib import Path

import pytest

from tests.e2e.manual import pages
from tests.high_availability.machines import PATRONI, Machine
from tests.hosts.namespaces import Namespace
from tests.polling import poll

EXAMPLES = pages.ROOT / "docs/examples/high-availability"
NAME, SHARED_ADDRESS = "compute.example.com", "192.0.2.10"
ADDRESSES = {
    "server1": "192.0.2.11",
    "server2": "192.0.2.12",
    "db1": "192.0.2.21",
    "db2": "192.0.2.22",
    "nodes": "192.0.2.100",
}
SERVERS, DATABASES, ETCD_MEMBERS = ("server1", "server2"), ("db1", "db2"), ("db1", "db2", "server1")
# The page's sections, and the machines that each is for.
SECTIONS = {
    "Start etcd": ETCD_MEMBERS,
    "Start PostgreSQL": DATABASES,
    "Start the servers": SERVERS,
    "Start the balancers": SERVERS,
}
PROGRAMS = (
    "etcd",
    "etcdctl",
    "patroni",
    "haproxy",
    "keepalived",
    "openssl",
    "pgrep",
    "/usr/lib/postgresql/15/bin/postgres",
)
STATE = "/var/lib/better-compute"
BOUND_S = 180


until = functools.partial(poll, timeout_s=BOUND_S, pause_s_max=1)


class Layout:
    def __init__(self, folder, switch):
        self.files = Path(shutil.copytree(EXAMPLES, folder / "files"))
        self.machines = {
            name: Machine(name, address, switch=switch, disk=folder / name, folder=self.files)
            for name, address in ADDRESSES.items()
        }

    def install(self):
        """Take the page's steps."""
        self.install_files()
        self.start_databases()
        self._start_servers()

    def install_files(self):
        server1, server2 = (self.machines[name] for name in SERVERS)
        for machine in self.machines.values():
            machine.boot()
            machine.run(f"echo {SHARED_ADDRESS} {NAME} >> /etc/hosts")
        server1.run("./make-certificates")
        for server in (server1, server2):
            server.run("id better-compute || useradd --system --no-log-init --user-group better-compute")
        for step in pages.steps("high-availability.md"):
            if step.command.startswith("install "):
                for name in SECTIONS[step.heading]:
                    self.machines[name].run(step.command)

    def start_databases(self):
        for name in ETCD_MEMBERS:
            self.start_etcd(self.machines[name])
        for name in DATABASES:
            self._start_patroni(self.machines[name])
        primary, _ = self.database_machines()
        primary.run(
            "runuser -u postgres -- psql -v ON_ERROR_STOP=1",
            stdin="""CREATE ROLE "better-compute" LOGIN PASSWORD 'CHANGE-ME-database';
                     CREATE DATABASE "better-compute" OWNER "better-compute";""",
        )

    def _start_servers(self):
        server1, server2 = (self.machines[name] for name in SERVERS)
        for command in ("db migrate", "pki init", f"pki issue-gateway --san {NAME}"):
            server1.run(f"better-compute {command}")
        server2.run(f"mkdir -p {STATE}; cp -a {server1.disk}/lib/better-compute/pki {STATE}/")
        for server in (server1, server2):
            self._start_server(server)
        self.token = server1.run(f"cat {STATE}/operator-token").strip()

    def start_etcd(self, machine):
        machine.start("etcd", "/usr/bin/etcd", user="etcd", environment_file="/etc/default/etcd")

    def _start_patroni(self, machine):
        command = "/usr/bin/patroni /etc/patroni/config.yml"
        machine.start("patroni", command, user="postgres", environment_file="/etc/patroni_env.conf")

    def start_balancer(self, machine):
        machine.start("haproxy", "haproxy -W -db -f /etc/haproxy/haproxy.cfg")
        machine.start("keepalived", "keepalived --dont-fork --log-console --no-syslog")

    def _start_server(self, machine):
        self.start_balancer(machine)
        machine.start("better-compute", "better-compute serve --config /etc/better-compute/config.toml")
        until(lambda: self._get(machine, ":8420/readyz"), what=f"{machine.name} to be ready")

    def _get(self, machine, port_and_path):
        url = f"https://{machine.address}{port_and_path}"
        return self.machines["nodes"].run(f"curl --fail --max-time 5 --cacert tls/ca.pem {url}", check=False)

    def power_on(self, machine):
        """Give a machine its power back, and start its services."""
        machine.boot()
        if machine.name in ETCD_MEMBERS:
            self.start_etcd(machine)
        if machine.name in SERVERS:
            self._start_server(machine)
        else:
            self._start_patroni(machine)

    def restart(self, machine):
        """Give a machine its power back, and wait until the layout can bear the next failure."""
        self.power_on(machine)
        if machine.name in DATABASES:
            until(lambda: self._get(machine, ":8008/synchronous"), what=f"{machine.name} to be the standby")

    def database_machines(self):
        """Return the primary and the standby, once that is synchronous."""

        def by_role():
            members = json.loads(self._get(self.machines["db1"], ":8008/cluster") or "{}").get("members", ())
            roles = {member["role"]: self.machines[member["name"]] for member in members}
            return roles.keys() == {"leader", "sync_standby"} and (roles["leader"], roles["sync_standby"])

        return until(by_role, what="a primary with a synchronous standby")

    def address_holders(self):
        """Return the servers that have the shared address."""
        servers = [self.machines[name] for name in SERVERS]
        return [server for server in servers if f" {SHARED_ADDRESS}/" in server.network.ip("address")]

    def server_machines(self):
        """Return the server with the shared address, and the other."""
        servers = [self.machines[name] for name in SERVERS]
        [holder] = self.address_holders()
        servers.remove(holder)
        return holder, servers[0]

    def operate(self, arguments, *, api=NAME):
        """Run an operator's command, by default through the balancer, and return its output."""
        access = f"BETTER_COMPUTE_API=https://{api} BETTER_COMPUTE_TOKEN={self.token} SSL_CERT_FILE=tls/ca.pem"
        return self.machines["nodes"].run(f"{access} better-compute {arguments}")


@contextlib.contextmanager
def prepared(folder):
    """Yield the layout with its machines switched off."""
    for program in (*PROGRAMS, "curl"):
        if not shutil.which(program):
            pytest.skip(f"{program} is not installed")
    if not PATRONI.exists():
        pytest.skip("Patroni is not unpacked: run `make build/patroni/.unpacked`")
    with Namespace() as switch, contextlib.ExitStack() as stack:
        switch.ip("link add switch up type bridge mcast_snooping 0")
        layout = Layout(folder, switch)
        for machine in layout.machines.values():
            stack.callback(machine.cut_power)
        yield layout


@contextlib.contextmanager
def running(folder):
    with prepared(folder) as layout:
        layout.install()
        yield layout
