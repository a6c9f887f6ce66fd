"""A host's probe, the agent's check and an erasure-coded data pool on real Ceph."""

import base64
import json
import struct
import subprocess
import uuid
from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.daemon.instances.storage import ceph as hosts_ceph
from bettercompute.daemon.instances.storage.probes import _image_of
from bettercompute.daemon.storage import probes
from bettercompute.pki import pool_keys
from bettercompute.protocol import messages, pool_probes
from tests.ceph import contract
from tests.ceph.cluster import ceph_cluster, needs_ceph
from tests.e2e.conftest import until
from tests.hosts import namespaces
from tests.hosts.namespaces import HOST, ROUTER

pytestmark = [needs_ceph, pytest.mark.long]
SECOND_ADDRESS = "192.0.2.20"


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(hosts_ceph, "_PRIVATE", tmp_path / "private")
    with namespaces.site() as made:
        yield made


def add_erasure_coded_pool(ceph, name):
    """Two more OSDs hold its three chunks."""
    for number in ("1", "2"):
        (folder := ceph.folder / f"chunks-{number}").mkdir()
        osd = str(uuid.uuid4())
        ceph.run("ceph", "osd", "create", osd)
        rights = ("mon", "allow profile osd", "osd", "allow *")
        ceph.run("ceph", "auth", "get-or-create", f"osd.{number}", *rights, "-o", f"{folder}.keyring")
        argv = ("ceph-osd", "-c", ceph.config, "-i", number, "--osd-data", folder, "--keyring", f"{folder}.keyring")
        ceph.run(*argv, "--mkfs", "--osd-uuid", osd, "--no-mon-config")
        command = ceph.network.command("setpriv", "--pdeathsig", "KILL", *argv, "-f")
        ceph.daemons[folder.name] = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    until(lambda: "3 up" in ceph.run("ceph", "osd", "stat"), what="the OSDs", timeout_s=300, pause_s_max=3)
    ceph.run("ceph", "osd", "erasure-code-profile", "set", name, "k=2", "m=1", "crush-failure-domain=osd")
    ceph.run("ceph", "osd", "pool", "create", name, "1", "1", "erasure", name)
    ceph.run("ceph", "osd", "pool", "set", name, "allow_ec_overwrites", "true")


async def probe_of(ceph, cluster, address):
    private, status = ec.generate_private_key(ec.SECP256R1()), messages.StorageStatusResult()
    wanted = [messages.StorageProbe(address=address)]
    payload = messages.StorageStatusPayload(probes=wanted, seal_to=pool_keys.recipient(private.public_key()))
    await probes.converge(cluster, payload, status)
    [made] = status.probes
    pool = messages.HostPool(ceph_pool=ceph.pool, monitors=ceph.monitors, address=address, probe_image_id=made.image_id)
    return _image_of(pool, pool_keys.unseal([private], made.sealed_key, user=pool_probes.user(made.image_id)).encode())


async def test_a_probe_names_a_wrong_route_and_a_key_that_the_client_cannot_read(site, tmp_path):
    host = hosts_ceph.Ceph()
    site.host.ip(f"address add {SECOND_ADDRESS}/24 dev uplink")
    with ceph_cluster(site.router, tmp_path / "ceph") as ceph:
        async with ceph.connected() as cluster:
            image = await probe_of(ceph, cluster, SECOND_ADDRESS)
        with site.host.entered():
            assert f"reaches Ceph from {HOST}" in await host.probe(image, SECOND_ADDRESS)
            site.host.ip(f"route add {ROUTER}/32 dev uplink src {SECOND_ADDRESS}")
            assert await host.probe(image, SECOND_ADDRESS) == ""

            aes256k = base64.b64encode(struct.pack("<HIIH", 2, 1, 0, 32) + bytes(range(32)))
            problem, again = [await host.probe(replace(image, key=aes256k), SECOND_ADDRESS) for _ in range(2)]
        assert f"client {ceph.run('rados', '--version').split()[2]} " in problem
        assert "install a client as new as the cluster" in problem
        assert (aes256k[-12:].decode() in problem, again) == (False, problem)


async def test_an_agent_that_reaches_ceph_from_several_addresses_passes_its_check(site, tmp_path):
    with ceph_cluster(site.router, tmp_path / "ceph") as ceph:
        # Its configuration has it announce one address, and its route gives it another.
        for address in (SECOND_ADDRESS, "192.0.2.21"):
            site.host.ip(f"address add {address}/24 dev uplink")
        site.host.ip(f"route add {ROUTER}/32 dev uplink src {SECOND_ADDRESS}")
        ceph.network = site.host
        async with ceph.connected() as cluster:
            assert [one.message for one in await cluster.check() if one.outcome == "failed"] == []


@pytest.mark.parametrize("listing_ms", [60_000, 0], ids=["small pool", "large pool"])
async def test_an_image_in_an_erasure_coded_pool_is_written_reverted_and_removed(
    site, tmp_path, monkeypatch, listing_ms
):
    monkeypatch.setattr("bettercompute.daemon.storage.ceph._LISTING_MS", listing_ms)
    host = hosts_ceph.Ceph()
    with ceph_cluster(site.router, tmp_path / "ceph", store="bluestore") as ceph:
        add_erasure_coded_pool(ceph, "data")
        ceph.run("rbd", "config", "pool", "set", ceph.pool, "rbd_default_data_pool", "data")
        async with ceph.connected() as cluster:
            assert [one.message for one in await cluster.check() if one.outcome == "failed"] == []
            assert (await cluster.describe()).fullness == "ok"
            for steps in (contract.keeps_probes_apart_from_disks, contract.repeats_every_step):
                await steps(cluster)
            image, stored = await probe_of(ceph, cluster, HOST), await cluster.probe_image(HOST)
            number = await cluster.create_snapshot(stored, "blank")
            assert await cluster.programs.call("find_dependents", image_ids=[stored.id]) == {}
            with site.host.entered():
                assert (await host.probe(image, HOST), await host.is_blank(image)) == ("", False)
                await host.save(image, "firmware", b"variables")
                async with host.opened(image) as access:
                    assert json.loads(await access.run("rbd", "diff", "--format=json", "--from-snap=blank", image.name))
                    await access.run("rbd", "snap", "rollback", "--no-progress", f"{image.name}@blank")
                assert (await host.is_blank(image), await host.probe(image, HOST)) == (True, "")
            assert stored.id in ceph.run("rados", "-p", "data", "ls")

            ceph.run("rados", "-p", ceph.pool, "rmomapkey", f"rbd_header.{stored.id}", "data_pool_id")
            await cluster.remove_images({stored: [number]}, sizes_bytes={stored: pool_probes.SIZE_BYTES})
        for pool in ("data", ceph.pool):
            until(lambda pool=pool: stored.id not in ceph.run("rados", "-p", pool, "ls"), what="the objects to go")
