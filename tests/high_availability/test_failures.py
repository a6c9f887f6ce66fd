"""Each machine of the reference layout loses its power in turn, while 50 nodes work. `-s` shows the times."""

import asyncio
import contextlib
import itertools
import ssl
import time
from collections import Counter
from dataclasses import dataclass

import httpx
import pytest
from cryptography import x509

from bettercompute.cli.client import ApiClient
from bettercompute.cli.provisioning import write_identity
from bettercompute.delivery.commands import CommandState
from bettercompute.pki import certificates, identity_file, keyfiles, signatures
from bettercompute.protocol.envelopes import command_update_input
from bettercompute.system import system_world
from bettercompute.testing.fake_daemon import FakeDaemon
from bettercompute.testing.fake_dial import over_tls
from bettercompute.testing.profiles import Answer, FakeBehaviour
from bettercompute.transport.limits import HOST_LIMITS
from bettercompute.transport.streams import DialTarget, TlsIdentity
from tests.high_availability.layout import BOUND_S, NAME, SERVERS, SHARED_ADDRESS, running, until

pytestmark = pytest.mark.long

REAL_NODES = [f"real-{number}" for number in range(3)]
FAKE_NODES = [f"fake-{number}" for number in range(47)]
NODES = REAL_NODES + FAKE_NODES
# A command takes a second, so that every failure meets some that are running.
SCRIPT = 'echo "$0" >> /var/lib/runs; sleep 1'
POLL_S = 2
# Each node gets a command this often, so that two processors can bear the whole layout.
PERIOD_S = 6
REQUEST_TIMEOUT_S = 10


@dataclass(frozen=True)
class Finished:
    node_id: str
    asked_at: float
    seen_at: float


class Work:
    """For each node, one command after the other, through the balancer. A request is repeated until it is answered."""

    def __init__(self, client):
        self._client = client
        self.acknowledged = {}
        """The id of each command, by the name that its script writes down."""
        self.finished = []
        self.ending = False

    async def _request(self, method, path, **options):
        while True:
            with contextlib.suppress(httpx.TransportError):
                response = await self._client.request(method, path, extensions={"sni_hostname": NAME}, **options)
                if response.status_code != httpx.codes.SERVICE_UNAVAILABLE:
                    assert response.is_success, response.text
                    return response.json()
            await asyncio.sleep(1)

    async def keep_busy(self, node_id):
        await asyncio.sleep(PERIOD_S * NODES.index(node_id) / len(NODES))
        for number in itertools.count():
            if self.ending:
                return
            asked_at = time.monotonic()
            name = f"{node_id}-{number}"
            wanted = {"kind": "script.run", "nodes": [node_id], "payload": {"argv": ["/bin/sh", "-c", SCRIPT, name]}}
            key = {"idempotency-key": name}
            [command] = (await self._request("POST", "/v1/commands", json=wanted, headers=key))["commands"]
            self.acknowledged[name] = command["id"]
            while not command.get("finished_at"):
                await asyncio.sleep(POLL_S)
                command = await self._request("GET", f"/v1/commands/{command['id']}")
            assert command["state"] == "succeeded", command
            self.finished.append(Finished(node_id, asked_at, time.monotonic()))
            await asyncio.sleep(asked_at + PERIOD_S - time.monotonic())

    async def until_all_work(self):
        """Return the seconds until every node has finished a command that was asked for after this call."""
        since = time.monotonic()
        while waiting := set(NODES) - {one.node_id for one in self.finished if one.asked_at > since}:
            assert time.monotonic() - since < BOUND_S, f"no work is done on {sorted(waiting)}"
            await asyncio.sleep(0.2)
        return time.monotonic() - since


def start_real_node(layout, node_id):
    machine, config = layout.machines["nodes"], f"/etc/{node_id}.toml"
    machine.run(f"cat > {config}", stdin=f'state_dir = "/var/lib/{node_id}"\n[access]\nuser = "root"\nroot = true\n')
    machine.run(f"bcd join --config {config}", stdin=layout.operate(f"token create --node-id {node_id}"))
    machine.start(node_id, f"bcd node --config {config}")


def fake_node(client, folder, runs):
    write_identity(client, node_id=folder.name, site=None, role="node", out=folder)
    serving_ca = (folder / identity_file.SERVING_CA_FILE).read_bytes()
    key_pem = (folder / identity_file.KEY_FILE).read_bytes()
    target = DialTarget(
        url=f"https://{SHARED_ADDRESS}:8443",
        server_name=NAME,
        serving_ca_spki_sha256=bytes.fromhex(certificates.spki_sha256(x509.load_pem_x509_certificate(serving_ca))),
        serving_ca_pem=serving_ca,
        identity=TlsIdentity((folder / identity_file.CHAIN_FILE).read_bytes(), key_pem),
    )
    world = system_world()
    levers = FakeBehaviour(answer=Answer(delay_ms=1000))
    daemon = FakeDaemon(folder.name, dial=over_tls(target, world=world), world=world, levers=levers)
    daemon.commands.on_begin = lambda body: runs.append(body.command_id)

    def sign(_kind, update):
        covered = command_update_input(command_id=update.command_id, state=update.state, result=update.result)
        update.signature.CopyFrom(signatures.sign(key, covered))

    key = keyfiles.key_from_pem(key_pem, name=folder.name)
    daemon.commands.sign = sign
    return daemon


async def fail_each_machine(layout, fakes):
    """Return the work, and the seconds that each failure stopped it for."""
    victims = {
        "the server without the shared address": lambda: layout.server_machines()[1],
        "the server with the shared address": lambda: layout.server_machines()[0],
        "the primary": lambda: layout.database_machines()[0],
        "the standby": lambda: layout.database_machines()[1],
    }
    client = httpx.AsyncClient(
        base_url=f"https://{SHARED_ADDRESS}",
        headers={"authorization": f"Bearer {layout.token}"},
        verify=ssl.create_default_context(cafile=layout.files / "tls/ca.pem"),
        timeout=REQUEST_TIMEOUT_S,
        trust_env=False,
    )
    work, stopped_s = Work(client), {}
    async with client, asyncio.TaskGroup() as group:
        daemons = [group.create_task(fake.run()) for fake in fakes]
        streams = [group.create_task(work.keep_busy(node_id)) for node_id in NODES]
        await work.until_all_work()
        for name, find in victims.items():
            machine = await asyncio.to_thread(find)
            await asyncio.to_thread(machine.cut_power)
            stopped_s[name] = await work.until_all_work()
            print(f"{name} ({machine.name}): every node works again after {stopped_s[name]:.0f} s")  # noqa: T201
            await asyncio.to_thread(layout.restart, machine)
            await work.until_all_work()
        work.ending = True
        await asyncio.gather(*streams)
        for daemon in daemons:
            daemon.cancel()
    # A TLS connection closes with a round trip, or is aborted after `close_ms`. The loop must outlive both.
    await asyncio.sleep(2 * HOST_LIMITS.close_ms / 1000)
    return work, stopped_s


def check_both_servers_serve(layout):
    """Each has the keys of secrets, and opens a tunnel to a node whichever of them holds it."""
    for name in SERVERS:
        api = f"{layout.machines[name].address}:8420"
        layout.operate(f"secrets set from-{name} --file /etc/hosts", api=api)
        assert layout.operate(f"exec {REAL_NODES[0]} -- hostname", api=api) == "nodes\n"


def test_no_command_is_lost_or_repeated_and_work_goes_on(tmp_path, record_property):
    with running(tmp_path) as layout, layout.machines["nodes"].network.entered():
        nodes, runs = layout.machines["nodes"], []
        until(lambda: nodes.run(f"curl --fail --cacert tls/ca.pem https://{NAME}/readyz", check=False), what="HAProxy")
        for node_id in REAL_NODES:
            start_real_node(layout, node_id)
        address = f"https://{layout.machines['server1'].address}:8420"
        client = ApiClient(address=address, token=layout.token, ca_file=layout.files / "tls/ca.pem")
        with contextlib.closing(client):
            fakes = [fake_node(client, tmp_path / "fakes" / node_id, runs) for node_id in FAKE_NODES]

        work, stopped_s = asyncio.run(fail_each_machine(layout, fakes))

        check_both_servers_serve(layout)
        assert "Sync Standby" in layout.machines["db1"].run("patronictl -c /etc/patroni/config.yml list")
        once = Counter(set(work.acknowledged.values()))
        runs += [work.acknowledged[name] for name in nodes.run("cat /var/lib/runs").split()]
        assert Counter(runs) == once
        query = f"SELECT id FROM commands WHERE kind = 'script.run' AND state = {CommandState.SUCCEEDED:d}"
        stored = layout.database_machines()[0].run("runuser -u postgres -- psql -At better-compute", stdin=query)
        assert Counter(stored.split()) == once
        slowest_s = max(one.seen_at - one.asked_at for one in work.finished)
        print(f"{len(once)} commands; the slowest took {slowest_s:.0f} s")  # noqa: T201
        record_property("machine_failure_pause_s", max(slowest_s, *stopped_s.values()))
