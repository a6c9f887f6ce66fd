"""Drains stop migrating after failed migrations, and to a host on which VMs crash. The test plays the hosts."""

import pytest

from bettercompute.daemon.instances.migration.handover import KEPT, RELEASED
from bettercompute.protocol import capabilities, messages
from bettercompute.store import instances, nodes
from tests.instances.made_up_hosts import add_node
from tests.instances.migrating_hosts import hosts, linked_room  # noqa: F401 - `hosts` is a fixture
from tests.instances.patching import Patching
from tests.instances.reporting_plane import status
from tests.instances.shop import CLAIMS, api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures


class Fleet(Patching):
    async def add_host(self, node_id, *, vms=0):
        await add_node(self.shop.database, node_id)
        labels = capabilities.labels([*CLAIMS, capabilities.INSTANCE_LIVE_MOVE])
        async with self.shop.database.transaction() as transaction:
            await nodes.change_labels(transaction, node_id=node_id, source=nodes.SYSTEM, wanted=labels)
        await self.shop.database.query("UPDATE node_sessions SET capabilities = capabilities || '{reboot}'")
        await self.shop.ask("POST", "capacity/enable", {"node_ids": [node_id]})
        await self.hosts.sign(node_id)
        for number in range(vms):
            await self.shop.order(f"{node_id}-{number}", owner=f"{node_id}-{number}", node_id=node_id)
        await self.hosts.sign(node_id)

    async def leave_capacity_on(self, node_id):
        await self.shop.database.query(
            "UPDATE capacity SET keep_memory_bytes = CASE WHEN node_id = $1 THEN 0 ELSE 68::bigint << 30 END", node_id
        )

    async def arrive(self, old, new, *, crashes):
        """Finish a migration. With `crashes`, all VMs of the target crash and start again."""
        await self.hosts.sign(old, RELEASED)
        for node_id in (new, old):
            await self.hosts.sign(node_id)
        if crashes:
            await self.crash(new)
        await self.work(after_s=1)

    async def crash(self, node_id):
        await self.report(node_id, messages.INSTANCE_STATE_FAILED, "crashed")
        await self.report(node_id)

    async def report(self, node_id, state=None, reason=""):
        """Let a host report all its VMs in this state, or as they are meant to be."""
        shop = self.shop
        await shop.turn_to(shop.now_ms + 1_000)
        found = await instances.of_host(shop.database, node_id, statuses=())
        statuses = [status(vm.entry, state or vm.entry.state, made=True, layout=1, reason=reason) for vm in found]
        await shop.signs(node_id, *statuses, at_ms=shop.now_ms, room=linked_room(node_id), knows_assignments=True)

    async def drain(self, node_id, **fields):
        """Begin a drain without a rollout, and return its forecast for the first VM."""
        forecast = await self.shop.ask("POST", "capacity/drain", {"node_id": node_id, "live": True, **fields})
        await self.shop.work()
        return forecast["instances"][0]

    async def resume(self, **fields):
        await self.shop.ask("POST", f"{self.path}/resume", fields)
        await self.work(after_s=1)


@pytest.fixture
async def fleet(shop, hosts):
    made = Fleet(shop, hosts)
    await made.add_host("h3", vms=1)
    await made.start_gateway()
    return made


@pytest.mark.parametrize("hold", ["pause", "disconnect"])
async def test_only_a_retry_repeats_a_failed_migration(shop, hosts, fleet, hold):
    await fleet.leave_capacity_on("h2")
    await fleet.begin(["h1", "h3"], max_concurrency="2")
    if hold == "pause":
        await shop.ask("POST", f"{fleet.path}/pause")
    else:
        await fleet.set_state("h1", "disconnected")
    await fleet.work(after_s=15)
    await fleet.set_state("h1", "connected")
    await hosts.sign("h1", KEPT, reason="link-lost", message="the connection was silent")
    await hosts.sign("h1")
    await fleet.arrive("h3", "h2", crashes=False)
    await fleet.resume()
    await fleet.work(after_s=31)
    assert (await fleet.state(), await fleet.moves()) == ("halted", 0)
    assert "its migration did not succeed" in await fleet.node()
    await fleet.end_command()
    await fleet.resume(retry_failed=True)
    assert await fleet.moves() == 1


async def crash_two_vms(fleet, *, second_target):
    await fleet.add_host("h4", vms=1)
    await fleet.add_host("h5", vms=1)
    await fleet.add_host("h6")
    await fleet.leave_capacity_on("h2")
    await fleet.begin(["h1", "h3", "h4", "h5"])
    await fleet.arrive("h1", "h2", crashes=True)
    await fleet.leave_capacity_on(second_target)
    await fleet.end_command()
    await fleet.arrive("h3", second_target, crashes=True)
    await fleet.end_command()


async def test_crashes_on_different_targets_do_not_add_up(fleet):
    await crash_two_vms(fleet, second_target="h6")
    assert (await fleet.state(), await fleet.moves()) == ("running", 1), await fleet.node("h3")


@pytest.mark.parametrize(
    ("disables", "retries", "expected"),
    [(False, False, ("failed", 0)), (True, False, ("running", 1)), (False, True, ("running", 1))],
)
async def test_crashes_on_one_target_halt_it_until_a_retry_or_until_that_host_is_disabled(
    shop, fleet, disables, retries, expected
):
    await crash_two_vms(fleet, second_target="h2")
    assert (await fleet.state(), await fleet.moves()) == ("halted", 0)
    assert "h2 gets no more migrations" in await fleet.node("h4")
    if disables:
        await shop.ask("POST", "capacity/disable", {"node_ids": ["h2"]})
    await fleet.leave_capacity_on("h6")
    await fleet.resume(retry_failed=retries)
    assert (await fleet.state(), await fleet.moves()) == expected


@pytest.mark.parametrize("reason", ["dispatch-paused", "token-revoked"])
async def test_an_interrupted_migration_is_repeated_after_a_hold(shop, hosts, fleet, reason):
    await fleet.leave_capacity_on("h2")
    await fleet.begin(["h1"])
    await shop.ask("POST", f"{fleet.path}/pause")
    await fleet.work(after_s=5)
    await hosts.sign("h1", KEPT, reason="link-lost", message="the connection was silent")
    for node_id in ("h1", "h2", "h1"):
        await hosts.sign(node_id)
    await fleet.work(after_s=1)
    assert await shop.database.query(
        "UPDATE workflows SET state = 'cancelled', reason = $1 WHERE type = 'move' AND state = 'failed' RETURNING 1",
        reason,
    )
    await fleet.resume()
    assert (await fleet.state(), await fleet.moves()) == ("running", 1)


async def test_a_failed_migration_does_not_wait_for_other_hosts(hosts, fleet):
    await fleet.leave_capacity_on("h2")
    await fleet.begin(["h1", "h3"], max_concurrency="2")
    await hosts.sign("h1", KEPT, reason="link-lost", message="the connection was silent")
    for node_id in ("h1", "h2"):
        await hosts.sign(node_id)
    for _ in range(2):
        await fleet.work(after_s=31)
    assert (await fleet.node()).startswith("failed not-drained: web stays")


async def test_a_retry_also_resets_the_failures_of_a_host_that_was_held(hosts, fleet):
    await fleet.leave_capacity_on("h2")
    await fleet.begin(["h1", "h3"], max_concurrency="2")
    for node_id in ("h1", "h3"):
        await hosts.sign(node_id, KEPT, reason="link-lost", message="the connection was silent")
        await hosts.sign("h2")
        await hosts.sign(node_id)
    for _ in range(3):
        await fleet.work(after_s=31)
    assert (await fleet.state(), (await fleet.node("h3")).split()[0]) == ("halted", "running")
    await fleet.resume(retry_failed=True)
    assert await fleet.moves() == 2


async def test_a_retry_goes_on_without_the_target_although_no_host_has_failed(shop, fleet):
    await fleet.add_host("h4", vms=1)
    await fleet.leave_capacity_on("h2")
    await fleet.begin(["h1", "h3", "h4"])
    await fleet.arrive("h1", "h2", crashes=True)
    await fleet.end_command()
    await fleet.arrive("h3", "h2", crashes=True)
    await shop.ask("POST", f"{fleet.path}/pause")
    await fleet.end_command()
    await fleet.resume(retry_failed=True)
    assert (await fleet.state(), await fleet.moves()) == ("running", 0)
    assert "arrivals-fail 1 (h2" in await fleet.node("h4")
    await fleet.leave_capacity_on("h1")
    await fleet.work(after_s=16)
    assert (await fleet.state(), await fleet.moves()) == ("running", 1)


async def test_a_host_is_not_blamed_for_vms_that_fail_after_they_have_left_it(shop, hosts, fleet):
    await fleet.add_host("h4")
    await fleet.add_host("h5", vms=1)
    await fleet.leave_capacity_on("h4")
    await fleet.begin(["h1", "h3", "h4", "h5"], watch_ms=0)
    await fleet.arrive("h1", "h4", crashes=False)
    await fleet.end_command()
    await fleet.arrive("h3", "h4", crashes=False)
    await fleet.leave_capacity_on("h2")
    await fleet.end_command()
    for _ in range(2):
        await fleet.arrive("h4", "h2", crashes=False)
    found = await instances.of_host(shop.database, "h2", statuses=())
    statuses = [status(vm.entry, messages.INSTANCE_STATE_FAILED, made=True, layout=1, reason="crashed") for vm in found]
    assert len(statuses) == 2
    await shop.signs("h2", *statuses, at_ms=shop.now_ms, room=linked_room("h2"), knows_assignments=True)
    await shop.ask("POST", "capacity/disable", {"node_ids": ["h2"]})
    await fleet.leave_capacity_on("h1")
    await fleet.end_command()
    assert (await fleet.state(), await fleet.moves()) == ("running", 1), await fleet.node("h5")


async def drain_two_hosts_to_h2(fleet):
    """Two drains at once each send one VM to h2. h4 has a third VM."""
    await fleet.add_host("h4", vms=1)
    await fleet.leave_capacity_on("h2")
    for node_id in ("h1", "h3"):
        await fleet.drain(node_id)
    for node_id in ("h1", "h3"):
        await fleet.hosts.sign(node_id, RELEASED)
    for node_id in ("h2", "h1", "h3"):
        await fleet.hosts.sign(node_id)
    assert await fleet.moves() == 0


@pytest.mark.parametrize("live", [True, False, None])
async def test_a_host_on_which_arrivals_crash_gets_no_vm_from_a_later_drain(shop, fleet, live):
    await drain_two_hosts_to_h2(fleet)
    await fleet.crash("h2")
    await shop.turn_to(shop.now_ms + 48 * 3_600_000)
    await fleet.start_gateway()
    planned = await fleet.drain("h4", live=live)
    assert (planned["node_id"], await fleet.moves()) == (None, 0)
    assert "arrivals-fail 1 (h2" in planned["reason"]
    assert "`better-compute capacity enable h2`" in planned["reason"]


async def test_enabling_the_host_forgets_its_failed_arrivals(shop, fleet):
    await drain_two_hosts_to_h2(fleet)
    await fleet.crash("h2")
    await shop.turn_to(shop.now_ms + 1_000)
    await shop.ask("POST", "capacity/enable", {"node_ids": ["h2"]})
    await fleet.crash("h2")
    assert ((await fleet.drain("h4"))["node_id"], await fleet.moves()) == ("h2", 1)


async def test_a_change_of_its_terms_does_not_clear_the_condition(shop, fleet):
    await drain_two_hosts_to_h2(fleet)
    await fleet.crash("h2")
    await shop.ask("POST", "capacity/enable", {"node_ids": ["h2"], "vcpu_factor": 5})
    assert (await fleet.drain("h4"))["node_id"] is None


async def arrive_on_h2_without_cleanup(fleet):
    await fleet.add_host("h4", vms=1)
    await fleet.leave_capacity_on("h2")
    for node_id in ("h1", "h3"):
        await fleet.drain(node_id)
    for node_id in ("h1", "h3"):
        await fleet.hosts.sign(node_id, RELEASED)
    await fleet.hosts.sign("h2")


async def test_a_crash_counts_before_its_migration_has_cleaned_up(fleet):
    await arrive_on_h2_without_cleanup(fleet)
    await fleet.crash("h2")
    assert ((await fleet.drain("h4"))["node_id"], await fleet.moves()) == (None, 2)


async def test_enabling_the_host_also_forgets_arrivals_that_have_not_cleaned_up(shop, fleet):
    await arrive_on_h2_without_cleanup(fleet)
    await fleet.crash("h2")
    await shop.turn_to(shop.now_ms + 1_000)
    await shop.ask("POST", "capacity/enable", {"node_ids": ["h2"]})
    await fleet.crash("h2")
    assert (await fleet.drain("h4"))["node_id"] == "h2"


async def test_a_refused_migration_does_not_go_on_to_such_a_host(shop, hosts, fleet):
    await drain_two_hosts_to_h2(fleet)
    await fleet.add_host("h5")
    await fleet.leave_capacity_on("h5")
    await fleet.drain("h4")
    await fleet.leave_capacity_on("h2")
    await fleet.crash("h2")
    await hosts.sign("h4", KEPT, reason="link-lost", message="the connection was silent")
    for node_id in ("h5", "h4", "h5", "h4"):
        await hosts.sign(node_id)
    assert (await fleet.moves(), len(await hosts.entries("h2"))) == (0, 2)


async def test_such_a_host_takes_new_vms_and_migrations_that_name_it(shop, fleet):
    await drain_two_hosts_to_h2(fleet)
    await fleet.crash("h2")
    await shop.order("new", node_id="h2")
    await fleet.hosts.sign("h2")
    await shop.ask("POST", "instances/h4-0/move", {"live": True, "node_id": "h2"})
    assert ((await shop.ask("GET", "instances/new"))["node_id"], await fleet.moves()) == ("h2", 1)


@pytest.mark.parametrize(("after_s", "reason"), [(601, "crashed"), (0, "pool-unreachable")])
async def test_later_or_unrelated_failures_leave_a_host_open(shop, fleet, after_s, reason):
    await drain_two_hosts_to_h2(fleet)
    await shop.turn_to(shop.now_ms + 1_000 * after_s)
    await fleet.report("h2", messages.INSTANCE_STATE_FAILED, reason)
    assert (await fleet.drain("h4"))["node_id"] == "h2"


async def test_a_rollout_that_has_sent_it_nothing_goes_on(fleet):
    await drain_two_hosts_to_h2(fleet)
    await fleet.add_host("h5", vms=2)
    await fleet.add_host("h6")
    await fleet.leave_capacity_on("h6")
    await fleet.begin(["h5"])
    await fleet.crash("h2")
    await fleet.arrive("h5", "h6", crashes=False)
    assert (await fleet.state(), await fleet.moves()) == ("running", 1)


@pytest.mark.parametrize(("starts", "expected"), [(False, ("failed", 0)), (True, ("running", 1))])
async def test_a_vm_that_hangs_after_a_rollback_halts_its_drain(shop, hosts, fleet, starts, expected):
    await fleet.add_host("h4", vms=2)
    await fleet.leave_capacity_on("h2")
    await fleet.begin(["h4"])
    await hosts.sign("h4", KEPT, reason="not-running", message="QEMU has crashed")
    for _ in range(2):
        await hosts.sign("h2")
        await fleet.report("h4", messages.INSTANCE_STATE_CHANGING)
        await fleet.work()
    await fleet.work(after_s=800)
    assert (await fleet.state(), await fleet.moves()) == ("running", 0)
    if starts:
        await fleet.report("h4")
    for after_s in (600, 16, 31):
        await fleet.work(after_s=after_s)
    assert (await fleet.state(), await fleet.moves()) == expected
    assert ("has not started again" in await fleet.node("h4")) == (not starts)
