"""What a client could order from 0.4.0 works before and after the hosts are upgraded."""

from bettercompute.openstack.images import image_id
from bettercompute.protocol import capabilities
from bettercompute.store import nodes
from tests.openstack.customer import order
from tests.openstack.neutron import add, hosts_with_private_networks  # noqa: F401 - a fixture

SINCE_0_4_0 = capabilities.labels(
    [
        capabilities.INSTANCE_FIREWALL_SOURCES,
        capabilities.INSTANCE_FLOATING_NAT,
        capabilities.INSTANCE_KEPT_MACHINES,
        capabilities.INSTANCE_POOL_IMPORT,
        capabilities.INSTANCE_PRIVATE_FILTER,
        capabilities.INSTANCE_PRIVATE_ONLY,
        capabilities.INSTANCE_PROBE,
        capabilities.INSTANCE_RESCUE_KEYS,
        capabilities.INSTANCE_ROOT_BACKUPS,
        capabilities.INSTANCE_RULE_PROTOCOLS,
    ]
)


async def install(shop, *node_ids, is_old):
    change = {"wanted": {}, "removed": list(SINCE_0_4_0)} if is_old else {"wanted": SINCE_0_4_0}
    for node_id in node_ids:
        async with shop.database.transaction() as transaction:
            await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, **change)


async def default_group(cloud):
    """Return its id and its ingress rules."""
    [group] = (await cloud.ask("GET", "network/security-groups"))["security_groups"]
    return group["id"], [one for one in group["security_group_rules"] if one["direction"] == "ingress"]


async def filters_unasked(cloud):
    return (await add(cloud, "network", name="new"))["port_security_enabled"]


async def test_old_hosts_take_an_old_configuration_and_their_upgrade_does_not_change_its_meaning(cloud, shop):
    await install(shop, "h1", "h2", is_old=True)
    plain = await add(cloud, "network", name="plain")
    strict = await add(cloud, "network", name="strict", port_security_enabled=True)
    for number, network in enumerate((plain, strict)):
        await add(cloud, "subnet", network_id=network["id"], cidr=f"10.0.{number}.0/24")
    group, rules = await default_group(cloud)
    assert (plain["port_security_enabled"], rules) == (False, [])
    ingress = {"security_group_id": group, "direction": "ingress"}
    await add(cloud, "security_group_rule", **ingress, protocol="icmp", port_range_min=8)
    disk = {"source_type": "image", "destination_type": "local", "uuid": image_id("demo"), "boot_index": 0}
    server = await cloud.create(networks=[{"uuid": plain["id"]}], block_device_mapping_v2=[disk | {"volume_size": 21}])
    shown = await cloud.server(server)
    assert (shown["status"], list(shown["addresses"])) == ("ACTIVE", ["public", "plain"])

    explicit = {
        "compute/servers": order("db", networks=[{"uuid": strict["id"]}]),
        "network/security-group-rules": {"security_group_rule": ingress | {"remote_group_id": group}},
    }
    for path, body in explicit.items():
        refusal = await cloud.refused("POST", path, body)
        assert not any(node_id in refusal for node_id in ("h1", "h2"))

    await install(shop, "h1", "h2", is_old=False)
    assert not await filters_unasked(cloud)
    for path, body in explicit.items():
        await cloud.ask("POST", path, body)
    assert await filters_unasked(cloud)


async def test_port_security_is_the_default_without_an_enabled_old_host_even_if_the_self_rule_is_deleted(cloud, shop):
    await install(shop, "h2", is_old=True)
    assert not await filters_unasked(cloud)
    await shop.ask("POST", "capacity/disable", {"node_ids": ["h2"]})
    _, (ipv4, ipv6) = await default_group(cloud)
    for rule in (ipv4, ipv6):
        await cloud.ask("DELETE", f"network/security-group-rules/{rule['id']}")
    assert await filters_unasked(cloud)


async def test_a_backup_of_the_root_disk_warns_that_an_old_host_copies_the_volumes(shop):
    await shop.order("web", volumes=[1 << 30])
    for is_old in (True, False):
        await install(shop, "h1", "h2", is_old=is_old)
        begun = await shop.ask("POST", "instances/web/backup", {"root_only": True, "over_quota": True})
        assert ("volumes are stored and billed" in begun["message"]) == is_old
        await shop.work()
