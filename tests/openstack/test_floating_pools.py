"""Which pool a floating IP comes from while its server is not known."""

from bettercompute.openstack import external_network
from tests.openstack.neutron import add, hosts_with_private_networks  # noqa: F401 - a fixture


async def test_a_floating_ip_without_a_port_comes_from_the_pool_that_reaches_the_servers(cloud, shop):
    for node_id, name, cidr in (("h1", "a", "198.51.100.0/28"), ("h2", "b", "192.0.2.16/28")):
        await shop.ask("PATCH", f"nodes/{node_id}/labels", {"set": {"subnet": name}})
        await shop.ask("POST", "networks", {"name": f"pool-{name}", "ranges": [cidr], "selector": f"subnet={name}"})
        await shop.ask("POST", "plans", {"name": f"in-{name}", "network": f"pool-{name}"})
    await shop.ask("PATCH", "customers/acme", {"plans": ["in-a", "in-b"]})
    await shop.allow(floating=2)

    async def allocate():
        return (await add(cloud, "floatingip", floating_network_id=external_network.ID))["floating_ip_address"]

    assert (await allocate()).startswith("198.51.100.")
    network = (await add(cloud, "network", name="lan"))["id"]
    await add(cloud, "subnet", network_id=network, cidr="10.0.1.0/24")
    await cloud.create(runs=False, networks=[{"uuid": network}], flavorRef="in-b")
    assert (await allocate()).startswith("192.0.2.")
