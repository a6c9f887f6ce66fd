"""A FakeDaemon hosts instances for a real control plane."""

import asyncio
from dataclasses import replace

from bettercompute.daemon.identity.store import IdentityStore
from bettercompute.protocol.capabilities import INSTANCE_VOLUMES
from bettercompute.testing.fake_daemon import FakeDaemon
from bettercompute.testing.fake_dial import over_tls
from bettercompute.testing.memory_host import MemoryHost
from bettercompute.testing.profiles import N_MINUS_1
from bettercompute.transport.streams import DialTarget, TlsIdentity
from tests.e2e.in_process import WORLD, in_process_site
from tests.instances.hosting_site import GIB, hosting, until

__all__ = ["hosting", "in_process_site"]


async def fake_host(site, node_id, host, **options):
    node = await site.join(node_id)
    await node.stop()
    identity = IdentityStore(node.config.state_dir).load()
    target = DialTarget(
        url=site.config.gateway.advertise_url,
        serving_ca_spki_sha256=bytes.fromhex(identity.trust.content.serving_ca_pins[0]),
        identity=TlsIdentity(identity.chain_pem, identity.key_pem),
    )
    dial = over_tls(target, world=WORLD)
    return FakeDaemon(node_id, dial=dial, world=WORLD, node_key=identity.key, host=host, **options)


async def test_it_runs_instances_with_the_capabilities_that_it_is_given_and_an_old_one_runs_none(hosting):
    host = MemoryHost(WORLD.clock)
    host.claims.remove(INSTANCE_VOLUMES)
    daemon = await fake_host(hosting.site, "new", host)
    old_profile = replace(N_MINUS_1, lacks_sections=frozenset({"instances"}))
    old = await fake_host(hosting.site, "old", MemoryHost(WORLD.clock), profile=old_profile)
    tasks = [asyncio.create_task(one.run()) for one in (daemon, old)]
    try:
        await hosting.ask("POST", "capacity/enable", {"node_ids": ["old"]})
        await hosting.enable("new")
        await hosting.host_is("old", "runtime")
        refusal = await hosting.refused("POST", "instances", {"name": "b", "image": "demo", "volumes": [GIB]})
        assert f"capability:{INSTANCE_VOLUMES} 1" in refusal
        made = await hosting.create("a", user_data="IyEvYmluL3NoCg==")
        assert host.running() == {made["allocation_id"]}

        async def started_again():
            return host.starts[made["allocation_id"]] == 2

        daemon.reboot()
        await until(started_again)
        await hosting.do(made, "delete", "deleted")
        assert not host.disks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
