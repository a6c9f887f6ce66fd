"""Rollouts and drains notice VMs that crash or fail on their host. The test plays the hosts."""

import pytest

from bettercompute.daemon.instances.migration.handover import RELEASED
from bettercompute.protocol import messages
from bettercompute.store import instances
from tests.instances.migrating_hosts import hosts, linked_room  # noqa: F401 - `hosts` is a fixture
from tests.instances.patching import Patching
from tests.instances.reporting_plane import status
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures


@pytest.fixture
async def patching(shop, hosts):
    await shop.database.query("UPDATE node_sessions SET capabilities = capabilities || '{reboot}'")
    return Patching(shop, hosts)


async def order(shop, hosts, **owners):
    """Put more VMs on h1, beside `web`."""
    for name, owner in owners.items():
        await shop.order(name, owner=owner)
    await hosts.sign("h1")


async def report(shop, node_id, **reasons):
    """Let a host report the named VMs as failed, and the others as they are meant to be."""
    await shop.turn_to(shop.now_ms + 1_000)
    statuses = [
        status(one.entry, messages.INSTANCE_STATE_FAILED, made=True, layout=1, reason=reasons[one.entry.name])
        if one.entry.name in reasons
        else status(one.entry, one.entry.state, made=True, layout=1)
        for one in await instances.of_host(shop.database, node_id, statuses=())
    ]
    await shop.signs(node_id, *statuses, at_ms=shop.now_ms, room=linked_room(node_id), knows_assignments=True)


async def crash_and_restart(shop, node_id, *names):
    await report(shop, node_id, **dict.fromkeys(names, "crashed"))
    await report(shop, node_id)


async def soak_h1_without_a_drain(patching):
    await patching.shop.turn_to(patching.shop.now_ms + 1_000)
    await patching.begin(drain=False, canary="1", soak_ms=600_000)
    await patching.end_command()


@pytest.mark.parametrize(("owner", "state"), [("other", "halted"), ("acme", "running")])
async def test_crashes_fail_a_canary_unless_they_are_of_one_customer(shop, hosts, patching, owner, state):
    await order(shop, hosts, db=owner)
    await soak_h1_without_a_drain(patching)
    await crash_and_restart(shop, "h1", "web", "db")
    await patching.work(after_s=31)
    assert (await patching.state(), await patching.enabled()) == (state, ["h1", "h2"])


async def test_a_vm_that_crashed_before_the_change_does_not_count(shop, hosts, patching):
    await order(shop, hosts, db="other")
    await crash_and_restart(shop, "h1", "db")
    await soak_h1_without_a_drain(patching)
    await crash_and_restart(shop, "h1", "web", "db")
    await patching.work(after_s=31)
    assert await patching.state() == "running"


@pytest.mark.parametrize(
    ("reasons", "state"),
    [
        (["crashed", "start-failed"], "halted"),
        (["crashed"], "running"),
        (["start-failed"], "running"),  # as after a change that its customer has asked for
        (["pool-unreachable"], "running"),
    ],
)
async def test_a_canary_fails_if_it_cannot_start_its_only_vm_again(shop, patching, reasons, state):
    await soak_h1_without_a_drain(patching)
    for reason in reasons:
        await report(shop, "h1", web=reason)
    await patching.work(after_s=31)
    assert await patching.state() == state


async def test_a_node_without_a_drain_is_watched_only_for_a_while(shop, hosts, patching):
    await order(shop, hosts, db="other")
    await patching.begin(drain=False, max_concurrency="1")
    await patching.end_command()
    await shop.turn_to(shop.now_ms + 301_000)
    await crash_and_restart(shop, "h1", "web", "db")
    await patching.work()
    assert (await patching.node()).startswith("succeeded")


async def report_start(shop, node_id, *, boot_id):
    """Let a host report that it is still starting its VMs."""
    found = await instances.of_host(shop.database, node_id, statuses=())
    statuses = [status(one.entry, messages.INSTANCE_STATE_CHANGING, made=True, layout=1) for one in found]
    await shop.signs(
        node_id, *statuses, at_ms=shop.now_ms, boot_id=boot_id, room=linked_room(node_id), knows_assignments=True
    )


@pytest.mark.parametrize(("boot_id", "state"), [("second", "halted"), ("first", "running")])
async def test_a_vm_that_hangs_in_its_start_counts_only_if_its_host_took_it_down(shop, patching, boot_id, state):
    await shop.database.query("UPDATE instances SET ran_in_boot = 'first'")
    await patching.begin(drain=False)
    await patching.end_command()
    await shop.turn_to(shop.now_ms + 1_000)
    await report_start(shop, "h1", boot_id=boot_id)
    await patching.work(after_s=590)
    assert await patching.state() == "running"
    await patching.work(after_s=11)
    assert (await patching.state(), (await patching.node()).endswith("1 starting")) == (state, state == "halted")


async def finish_move(hosts, old, new):
    """Finish a migration, and let no rollout take a step."""
    await hosts.sign(old, RELEASED)
    for node_id in (new, old):
        await hosts.sign(node_id)


async def test_a_patched_host_on_which_a_vm_dies_is_disabled_before_the_next_reboot(shop, hosts, patching):
    await patching.begin(canary="1", soak_ms=600_000)
    await patching.finish_move("h1", "h2")
    await patching.end_command()
    await patching.work(after_s=1_000)
    await finish_move(hosts, "h2", "h1")
    for reason in ("crashed", "start-failed"):
        await report(shop, "h1", web=reason)
    await patching.work()
    assert (await patching.node()).startswith("failed unhealthy: VMs have failed on it since its change: 1 start-f")
    assert (await patching.state(), await patching.sent(), await patching.enabled()) == ("halted", [], [])


@pytest.mark.parametrize(("owner", "moves"), [("", 0), ("acme", 1)])
async def test_a_drain_halts_when_vms_crash_on_their_new_host(shop, hosts, patching, owner, moves):
    await order(shop, hosts, a=owner, b=owner, c=owner)
    await shop.ask("POST", "capacity/drain", {"node_id": "h1", "live": True})
    await shop.work()
    for _ in range(2):
        await finish_move(hosts, "h1", "h2")
    await crash_and_restart(shop, "h2", *(entry.name for entry in await hosts.entries("h2")))
    await finish_move(hosts, "h1", "h2")  # the third was under way
    assert await patching.moves() == moves
    assert (
        "VMs have failed on their new hosts (h2: 2 crashed)" in str(await shop.ask("GET", "capacity/h1/drain"))
    ) == (not moves)
