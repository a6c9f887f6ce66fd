"""A guest reaches the metadata service through its tap, and is known by its own address."""

import asyncio
import json

from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances.network import HostNetwork
from bettercompute.daemon.metadata import PATH, MetadataService
from bettercompute.daemon.session.workload_tokens import WorkloadToken
from bettercompute.daemon.spec.instances import instance_at
from bettercompute.protocol import messages
from tests.hosts.namespaces import site
from tests.hosts.pretended_guests import PATIENCE_S, PretendedGuest, entry

# It exists only in the namespaces of this test.
ADDRESS = "169.254.169.254"


def test_each_of_two_guests_in_one_subnet_gets_its_own_token(tmp_path):
    running = messages.INSTANCE_STATE_RUNNING
    specs = [entry(f"10.213.0.{n}", nat=True, instance_id=f"i-{n}", state=running) for n in (2, 3)]
    section = messages.InstancesSection(instances=specs)

    async def token(instance_id, _):
        return WorkloadToken(token=instance_id, expires_at_ms=0, error="")

    def ask(guest):
        with guest.socket() as connection:
            connection.settimeout(PATIENCE_S)
            connection.connect((ADDRESS, 80))
            connection.sendall(f"GET {PATH} HTTP/1.1\r\nHost: {ADDRESS}\r\nMetadata: true\r\n\r\n".encode())
            with connection.makefile("rb") as answer:
                return json.loads(answer.read().partition(b"\r\n\r\n")[2])["token"]

    async def run(host):
        service = MetadataService(instance_at=lambda address: instance_at(section, address), token=token)
        await service.start(f"{ADDRESS}:80")
        try:
            network = HostNetwork(InstancesSettings(folder=tmp_path), metadata_listen=f"{ADDRESS}:80")
            await network.apply(specs)
            for spec in specs:
                with PretendedGuest(host, await network.attach(spec), spec) as guest:
                    assert await asyncio.to_thread(ask, guest) == spec.instance_id
        finally:
            await service.close()

    with site() as made, made.host.entered():
        asyncio.run(run(made.host))
