"""What Terraform's providers 1.31 and 3.x expect. We can run only the first, so this follows the other's source."""

from datetime import UTC, datetime, timedelta

import pytest

from bettercompute.openstack.images import image_id
from bettercompute.protocol import messages
from bettercompute.store import instances
from tests.instances.shop import at
from tests.unit.cli.ssh_key_samples import KEY


async def reports(shop, key, state, **fields):
    """Let the host sign a state for the server's present spec."""
    instance = await instances.get(shop.database, key)
    ids = {"instance_id": key, "allocation_id": instance.entry.allocation_id}
    status = messages.InstanceStatus(**ids, changed_at_ms=instance.entry.changed_at_ms, state=state, **fields)
    await shop.signs(instance.node_id, status, at_ms=shop.now_ms)


async def test_a_server_is_in_build_until_it_has_run_and_never_again(cloud, shop):
    key = await cloud.create(runs=False)

    async def status():
        return (await cloud.server(key))["status"]

    async def after_changes():
        """Return the statuses after a change of its metadata, and after one of its group."""
        await cloud.ask("POST", f"compute/servers/{key}/metadata", {"metadata": {"changes": str(next(numbers))}})
        seen = await status()
        await shop.ask("PATCH", "firewalls/default", {"add_rules": [{"rule": f"tcp/{next(numbers)}"}]}, who="acme")
        return seen, await status()

    numbers = iter(range(1, 100))
    await shop.turn_to(at(2))
    assert await after_changes() == ("BUILD", "BUILD")
    await reports(shop, key, messages.INSTANCE_STATE_FAILED, made=True, reason="no-memory")
    assert await after_changes() == ("ERROR", "BUILD")
    await shop.obeys()
    assert await after_changes() == ("ACTIVE", "ACTIVE")
    await reports(shop, key, messages.INSTANCE_STATE_FAILED, made=True, reason="no-memory")
    # 1.31 cannot read a server in BUILD.
    assert await after_changes() == ("ERROR", "SHUTOFF")


@pytest.mark.long
async def test_a_stopped_server_is_resized_rebuilt_and_deleted_by_force(cloud, shop):
    key = await cloud.create()
    for action, arguments, meanwhile, afterwards in (
        ("os-stop", None, "ACTIVE", "SHUTOFF"),
        ("os-stop", None, "SHUTOFF", "SHUTOFF"),
        ("resize", {"flavorRef": "large"}, "RESIZE", "VERIFY_RESIZE"),
        ("confirmResize", None, "SHUTOFF", "SHUTOFF"),
        ("rebuild", {"imageRef": image_id("demo")}, "REBUILD", "SHUTOFF"),
    ):
        await cloud.act(key, action, arguments)
        assert (await cloud.server(key))["status"] == meanwhile, action
        await shop.obeys()
        assert (await cloud.server(key))["status"] == afterwards, action
    await reports(shop, key, messages.INSTANCE_STATE_FAILED, made=True, reason="no-memory")
    await cloud.act(key, "forceDelete", "")
    assert (await cloud.server(key))["status"] == "SHUTOFF"
    await shop.obeys()
    assert (await cloud.refused("GET", f"compute/servers/{key}")).startswith("404")


async def test_a_rebuild_lasts_until_the_server_runs(cloud, shop):
    key = await cloud.create()
    await shop.turn_to(at(2))
    await cloud.act(key, "rebuild", {"imageRef": image_id("demo")})
    rebuilds = (await shop.ask("GET", f"instances/{key}"))["rebuilds"]
    await reports(shop, key, messages.INSTANCE_STATE_CHANGING, made=True, rebuilds=rebuilds)
    assert not (await shop.ask("GET", f"instances/{key}"))["rebuilding"]
    assert (await cloud.server(key))["status"] == "REBUILD"
    await shop.obeys()
    await cloud.act(key, "reboot", {"type": "SOFT"})
    assert (await cloud.server(key))["status"] == "SHUTOFF"


@pytest.mark.long
async def test_a_cold_migration_is_a_task_of_an_active_server(cloud, shop):
    key = await cloud.create()
    await shop.ask("POST", f"instances/{key}/move", {"live": False})
    await shop.work()
    await shop.obeys()
    assert (await shop.ask("GET", f"instances/{key}"))["state"] == "stopped"
    for action, status in (("os-start", "ACTIVE"), ("os-stop", "SHUTOFF")):
        await cloud.act(key, action)
        server = await cloud.server(key)
        assert (server["status"], server["OS-EXT-STS:task_state"]) == (status, "migrating")
    assert (await cloud.refused("POST", f"compute/servers/{key}/action", {"os-start": None})).startswith("409")


async def test_a_resize_counts_as_confirmed_soon_after_its_end(cloud, shop):
    began_at = (datetime.now(UTC) - timedelta(minutes=10)).isoformat()
    key = await shop.order("web", labels={"openstack/resized-at": began_at})
    assert (await cloud.server(key))["status"] == "VERIFY_RESIZE"
    await shop.database.query("UPDATE instances SET state_since = now() - interval '3 minutes'")
    assert (await cloud.server(key))["status"] == "ACTIVE"
    await cloud.act(key, "confirmResize")


async def test_a_key_pair_reads_back_as_it_was_sent(cloud, shop):
    text = f"{KEY}  me@laptop\r\n"
    await cloud.ask("POST", "compute/os-keypairs", {"keypair": {"name": "me", "public_key": text}})
    assert (await cloud.ask("GET", "compute/os-keypairs/me"))["keypair"]["public_key"] == text
    entry = (await instances.get(shop.database, await cloud.create(key_name="me", runs=False))).entry
    assert entry.ssh_authorized_keys == [f"{KEY} me@laptop"]
    await shop.database.query("UPDATE ssh_keys SET original_text = DEFAULT")
    assert (await cloud.ask("GET", "compute/os-keypairs/me"))["keypair"]["public_key"] == f"{KEY} me@laptop"


async def test_the_microversions_of_key_pairs_and_flavors_are_taken(cloud):
    def version(number):
        return {"x-openstack-nova-api-version": number, "openstack-api-version": f"compute {number}"}

    body = {"keypair": {"name": "me", "public_key": KEY}}
    user_id = (await cloud.ask("POST", "compute/os-keypairs", body, headers=version("2.10")))["keypair"]["user_id"]
    refusal = await cloud.refused("DELETE", "compute/os-keypairs/me", headers=version("2.10"), user_id="another")
    assert refusal.startswith("400 this cloud does not support the key pairs of other users")
    for method in ("GET", "DELETE"):
        await cloud.ask(method, "compute/os-keypairs/me", headers=version("2.10"), user_id=user_id)
    assert (await cloud.ask("GET", "compute/flavors/small", headers=version("2.55")))["flavor"]["vcpus"] == 1
    assert (await cloud.refused("GET", "compute/servers", headers=version("2.10"))).startswith("406")
