"""A tunnel reaches its guest through the tap, and never the host or a machine behind the uplink."""

import asyncio
import socket

import pytest

from bettercompute.daemon.instance_settings import InstancesSettings
from bettercompute.daemon.instances import dial
from bettercompute.daemon.instances.network import HostNetwork, tap_name
from bettercompute.daemon.instances.runtime import InstanceFailed
from tests.hosts.namespaces import FAR, HOST, HOST6, site
from tests.hosts.pretended_guests import PretendedGuest, entry, family_of


def listening(namespace, address):
    server = namespace.socket(family_of(address))
    server.bind((address, 22))
    server.listen()
    return server


@pytest.mark.parametrize("address", ["10.213.0.2", "2001:db8:100:1::1"])
def test_the_host_reaches_a_guest_whatever_its_rules_close(tmp_path, address):
    spec = entry(address, nat=":" not in address, allow=["tcp/80"], deny_out=["all"], ssh_host_only=True)

    async def attach():
        network = HostNetwork(InstancesSettings(folder=tmp_path), metadata_listen="")
        await network.apply([spec])
        return await network.attach(spec)

    with site() as made, made.host.entered():
        tap = asyncio.run(attach())
        with PretendedGuest(made.host, tap, spec) as guest, listening(guest, address):
            with asyncio.run(dial.connect(spec, 22, tap=tap_name(spec.allocation_id))) as connection:
                assert connection.getpeername()[:2] == (address, 22)
            with pytest.raises(ConnectionRefusedError):
                asyncio.run(dial.connect(spec, 23, tap=tap.name))


def test_no_entry_leads_to_the_host_or_through_the_uplink(monkeypatch):
    monkeypatch.setattr(dial, "_CONNECT_S", 0.1)
    with site() as made, made.host.entered(), listening(made.host, "::"), listening(made.router, FAR):
        made.host.ip("tuntap add tap0 mode tap", "link set tap0 up")
        for address in (HOST, HOST6, "127.0.0.1", "::1", "::", "169.254.169.254", f"::ffff:{HOST}"):
            with pytest.raises(InstanceFailed, match="is an address of the host"):
                asyncio.run(dial.connect(entry(address), 22, tap="tap0"))
        socket.create_connection((FAR, 22)).close()
        with pytest.raises(InstanceFailed, match="has no tap"):
            asyncio.run(dial.connect(entry(FAR), 22, tap="tap1"))
        with pytest.raises(OSError):  # it times out, or the tap has no route
            asyncio.run(dial.connect(entry(FAR), 22, tap="tap0"))
