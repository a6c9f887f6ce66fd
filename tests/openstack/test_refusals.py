"""What OpenStack's API refuses, with the status that its clients act on, and a sentence with the thing and the fix."""

import re

import pytest

from bettercompute.openstack.images import image_id
from tests.instances.greedy.offer import put_on_sale
from tests.instances.shop import GIB
from tests.instances.shop_restores import back_up
from tests.openstack.customer import order
from tests.openstack.every_route import NEUTRON, NOVA, ORDERS, READS, SIGN_IN, Sample, Walk, send, sentence

LACKS = "400 this cloud does not support"


async def check(cloud, *cases, who="acme"):
    """Each case is a request and a pattern for `STATUS SENTENCE`."""
    wrong = []
    for method, path, body, pattern in cases:
        if not re.fullmatch(pattern, refusal := await cloud.refused(method, path, body, who=who)):
            wrong.append(f"{method} {path} {body}: {refusal}")
    assert not wrong, "\n".join(wrong)


async def test_each_refusal_names_the_thing_and_the_fix(cloud, shop):
    await put_on_sale(shop)
    for plan in ({"name": "tiny", "disk_bytes": 5 * GIB}, {"name": "huge", "memory_bytes": 4096 * GIB}):
        await shop.ask("POST", "plans", plan)
    quotas = {"networks": 1, "memory_bytes": None}
    await shop.ask("PATCH", "customers/acme", {"plans": ["small", "public", "tiny", "huge"], "quotas": quotas})
    key = await cloud.create(runs=False)
    await Walk(shop).let_hosts_work()
    await shop.ask("PATCH", f"instances/{key}", {"protected": True})
    server, action = f"compute/servers/{key}", f"compute/servers/{key}/action"
    network = (await cloud.ask("POST", "network/networks", {"network": {"name": "lan"}}))["network"]["id"]
    subnet = {"subnet": {"network_id": network, "cidr": "10.0.0.0/24"}}
    await cloud.ask("POST", "network/subnets", subnet)

    def ordering(**fields):
        return "POST", "compute/servers", order("new", **fields)

    from_volume = [{"source_type": "image", "destination_type": "volume", "uuid": image_id("demo")}]
    await check(
        cloud,
        (*ordering(block_device_mapping_v2=from_volume), "400 a new volume needs a size: give volume_size"),
        ("POST", "network/subnets", subnet, "400 .* overlaps .*: choose another range"),
        ("POST", action, {"revertResize": None}, f"{LACKS} .*revertResize.*: .*resize.*"),
        (*ordering(max_count=2), f"{LACKS} several servers in one request: create them one by one"),
        (*ordering(personality=[{}]), f"{LACKS} the field 'personality': leave it out"),
        (*ordering(flavorRef=None), "400 the field 'server.flavorRef' is not valid: input should be a valid string"),
        ("POST", f"{server}/os-interface", {"interfaceAttachment": {"net_id": network}}, "409 a running .*: stop it.*"),
        ("POST", action, {"resize": {"flavorRef": "tiny"}}, "409 .*disk.*: .+"),
        ("DELETE", server, None, "409 .*web is protected.*: .*support.*"),
        (*ordering(flavorRef="huge"), "409 .*sold out.*: choose a smaller size.*"),
        ("POST", "network/networks", {"network": {"name": "b"}}, "403 the quota networks .* is 1.*: .*raise it"),
        ("GET", "compute/servers/web", None, "404 there is no server 'web': .+"),
        ("GET", "network/networks/lan", None, "404 there is no network 'lan': .+"),
    )
    assert (await cloud.server(key))["status"] == "ACTIVE", "the refused resize has left a trace"
    newer = await cloud.refused("GET", server, headers={"openstack-api-version": "compute 2.60"})
    assert re.fullmatch("406 .* up to version 2.1, .* needs '2.60': ask for 2.1.*", newer)
    await check(cloud, ("GET", server, None, f"404 there is no server '{key}': .+"), who="zeta")
    await shop.add_token("plain", owner="acme")
    await check(cloud, (*ordering(), "403 this token .*Contact support.*"), who="plain")
    await shop.ask("POST", "customers/acme/suspend", {"why": "unpaid"})
    await check(
        cloud, ("POST", action, {"os-start": None}, "403 your account is suspended.*: contact support to learn why")
    )


@pytest.mark.long
async def test_after_a_restore_nothing_is_answered_that_may_be_forgotten(cloud, shop):
    walk = await Walk(shop).open()
    backup = await back_up(shop)
    orders = [one for one in ORDERS if one.path.startswith((NEUTRON, f"{NOVA}/os-keypairs"))]
    await walk.go(one for one in orders if "/floatingips" not in one.path)
    forgotten = await walk.values(Sample("GET", "$network $group"))
    await shop.ask("PATCH", "customers/acme", {"plans": ["small"]})
    await cloud.create(networks=[{"uuid": forgotten["network"]}], security_groups=[{"name": forgotten["group"]}])
    await backup.restore()

    reads = [SIGN_IN.filled({"token": shop.tokens["acme"]}), *(one for one in READS if not one.kinds)]
    for topic in ("changes", "addresses"):
        for sample in reads:
            answer = await send(shop, sample, who="acme")
            assert answer.status_code == 503, sample
            assert sentence(answer) == "we are checking our records after an outage: try again later"
        await shop.ask("POST", "recovery/confirm", {"topic": topic})
    assert len((await cloud.ask("GET", "compute/servers"))["servers"]) == 1
    paths = [f"networks/{forgotten['network']}", f"security-groups/{forgotten['group']}", "networks", "security-groups"]
    await check(cloud, *(("GET", f"network/{path}", None, "503 .+: .*(try again|support).*") for path in paths))
