"""A retry answers for the harm that its failed attempt has left, and for no other. The test plays the hosts."""

import pytest

from bettercompute.protocol import messages
from bettercompute.store import conditions, instances
from tests.instances.migrating_hosts import hosts, linked_room  # noqa: F401 - `hosts` is a fixture
from tests.instances.patching import Patching
from tests.instances.reporting_plane import status
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures
from tests.migration.played_reboots import reboot

# ruff: noqa: F811 - fixtures

SOAK = {"canary": "1", "soak_ms": 300_000}
LOST = (messages.INSTANCE_STATE_DELETED, "lost")
NO_POOL = (messages.INSTANCE_STATE_FAILED, "pool-unreachable")
CRASHED = (messages.INSTANCE_STATE_FAILED, "crashed")
STARTING = (messages.INSTANCE_STATE_CHANGING, "")
HALTED, GOES_ON = ("halted", []), ("running", ["h2"])


@pytest.fixture
async def patching(shop, hosts):
    """h1 runs the VMs of two customers."""
    await shop.database.query("UPDATE node_sessions SET capabilities = capabilities || '{reboot}', boot_id = 'first'")
    await shop.order("db", owner="other")
    await report(shop)
    made = Patching(shop, hosts)
    await made.start_gateway()
    return made


async def report(shop, harm=None, *, lacks=()):
    """Let h1 report all its VMs with this state and reason, or as they are meant to be."""
    await shop.turn_to(shop.now_ms + 1_000)
    statuses = []
    for one in await instances.of_host(shop.database, "h1", statuses=()):
        state, reason = harm or (one.entry.state, "")
        statuses.append(status(one.entry, state, made=True, layout=1, reason=reason, since_ms=shop.now_ms))
    room = linked_room("h1")
    room.lacks.extend(messages.HostLack(reason=reason, message=reason, closes="instances") for reason in lacks)
    [session] = await shop.database.query("SELECT boot_id FROM node_sessions WHERE node_id = 'h1'")
    await shop.signs("h1", *statuses, at_ms=shop.now_ms, boot_id=session["boot_id"], room=room, knows_assignments=True)
    await shop.turn_to(shop.now_ms + 1_000)


async def boot(shop, boot_id):
    await reboot(shop, "h1", boot_id)
    await shop.turn_to(shop.now_ms + 60_000)
    await shop.database.query("UPDATE node_sessions SET connected_at = compute_now() WHERE node_id = 'h1'")


async def set_condition(shop, value, node_id="h1"):
    condition = conditions.NewCondition(
        node_id=node_id, type="ForwardingBlocked", source="daemon", status=value, reason="", message=""
    )
    await conditions.set_all(shop.database, [condition])


async def stop_vms(shop):
    for name in ("web", "db"):
        await shop.ask("POST", f"instances/{name}/stop")
    await report(shop)


async def retry(patching):
    await patching.work(after_s=1_800)
    assert await patching.state() == "halted"
    await patching.shop.ask("POST", f"{patching.path}/resume", {"retry_failed": True})
    await patching.work()


async def outcome(patching, *waits_s):
    for after_s in waits_s:
        await patching.work(after_s=after_s)
    return await patching.state(), [*await patching.scripts(), *await patching.sent()]


@pytest.mark.parametrize("drain", [False, True])
@pytest.mark.parametrize("cleared", ["never", "before the retry", "by the retry"])
async def test_a_condition_from_the_first_attempt_must_clear(shop, patching, drain, cleared):
    await stop_vms(shop)
    await patching.begin_script(drain=drain, watch_ms=0, **SOAK)
    await set_condition(shop, "true")
    await patching.end_script("h1", 6, "exit-code")
    if cleared == "before the retry":
        await set_condition(shop, "false")
    await retry(patching)
    await patching.end_script("h1", 5)
    await patching.end_check()
    await patching.work(after_s=70)
    if cleared == "by the retry":
        await set_condition(shop, "false")
    assert await outcome(patching, 231) == (HALTED if cleared == "never" else GOES_ON)


async def test_a_second_retry_remembers_the_first_attempt(shop, patching):
    await patching.begin_script(drain=False, **SOAK)
    await set_condition(shop, "true")
    for reason in ("exit-code", "rejected-busy"):
        await patching.end_script("h1", 6, reason)
        await retry(patching)
    await patching.end_script("h1", 5)
    assert await outcome(patching, 301) == HALTED


async def test_a_condition_from_before_the_rollout_fails_no_retry(shop, patching):
    for node_id in ("h1", "h2"):
        await set_condition(shop, "true", node_id)
    await patching.begin_script(drain=False, **SOAK)
    await patching.end_script("h1", 6, "exit-code")
    await set_condition(shop, "false")  # as some are while a drain has the host disabled
    await retry(patching)
    await patching.end_script("h1", 5)
    await set_condition(shop, "true")
    assert await outcome(patching, 301) == GOES_ON


async def test_an_attempt_that_never_ran_is_blamed_for_nothing(shop, patching):
    await patching.begin_script(drain=False, **SOAK)
    await patching.end_script("h1", 6, "rejected-busy")
    await set_condition(shop, "true")
    await report(shop, LOST)
    await retry(patching)
    await patching.end_script("h1", 5)
    assert await outcome(patching, 301) == GOES_ON


async def test_a_drain_that_sent_no_command_is_blamed_for_nothing(shop, hosts, patching):
    await hosts.sign("h1", layout=0)
    await patching.begin_script(watch_ms=0, **SOAK)
    await patching.work(after_s=31)
    await set_condition(shop, "true")
    await stop_vms(shop)
    await retry(patching)
    await patching.end_script("h1", 5)
    await patching.end_check()
    assert await outcome(patching, 301) == GOES_ON


@pytest.mark.parametrize("crashes_again", [False, True])
async def test_crashes_of_the_first_attempt_neither_count_nor_excuse_later_ones(shop, patching, crashes_again):
    await patching.begin_script(drain=False, **SOAK)
    await report(shop, CRASHED)
    await report(shop)
    await patching.end_script("h1", 6, "exit-code")
    await retry(patching)
    await patching.end_script("h1", 5)
    if crashes_again:
        await report(shop, CRASHED)
        await report(shop)
    assert await outcome(patching, 301) == (HALTED if crashes_again else GOES_ON)


@pytest.mark.parametrize("harm", [LOST, NO_POOL, STARTING], ids=["lost", "no pool", "starting"])
@pytest.mark.parametrize("back", ["never", "before the retry", "after the retry"])
async def test_vms_that_the_first_attempt_took_down_must_come_back(shop, patching, harm, back):
    await patching.begin_script(drain=False, **SOAK)
    await boot(shop, "second")
    await report(shop, harm)
    await patching.end_script("h1", 6, "exit-code")
    if back == "before the retry":
        await report(shop)
    await retry(patching)
    await patching.end_script("h1", 5)
    if back == "before the retry":
        assert await outcome(patching, 301) == GOES_ON
        return
    assert await outcome(patching, 400) == ("running", [])
    if back == "after the retry":
        await report(shop)
    assert await outcome(patching, 201) == (HALTED if back == "never" else GOES_ON)


@pytest.mark.parametrize(("harm", "expected"), [(LOST, HALTED), (NO_POOL, HALTED), (None, GOES_ON)])
async def test_a_second_reboot_must_bring_the_vms_back(shop, patching, harm, expected):
    await patching.begin(drain=False, canary="1")
    await boot(shop, "second")
    await report(shop, harm or LOST)
    await patching.end_command(6)
    await retry(patching)
    await boot(shop, "third")
    await patching.end_command()
    assert await outcome(patching, 60) == ("running", [])
    await report(shop, harm)
    assert await outcome(patching, 601) == expected


async def test_stopped_vms_that_a_drained_canary_has_lost_fail_its_retry(shop, patching):
    await stop_vms(shop)
    await patching.begin_script(watch_ms=0, **SOAK)
    await boot(shop, "second")
    await report(shop, LOST)
    await patching.end_script("h1", 6, "exit-code")
    await retry(patching)
    await patching.end_script("h1", 5)
    await patching.end_check()
    assert await outcome(patching, 301, 301) == HALTED


@pytest.mark.parametrize(("harm", "expected"), [(LOST, "failed unhealthy"), (None, "skipped unchanged")])
async def test_the_retry_of_a_spec_is_watched_although_it_changes_nothing(shop, patching, harm, expected):
    await patching.begin(kind=None, drain=False, sections={"daemon.log_level": "debug"}, **SOAK)
    await report(shop, harm)
    await patching.work(after_s=901)
    section = {"field_number": 2, "convergence": messages.SECTION_CONVERGENCE_CONVERGED, "generation": 1_000}
    late = messages.StatusReport(sections=[section]).SerializeToString()
    await shop.database.query("UPDATE node_status SET report = $1 WHERE node_id = 'h1'", late)
    await retry(patching)
    await patching.work(after_s=601)
    assert (await patching.node()).startswith(expected)


@pytest.mark.parametrize("fault", ["condition", "lost VMs", "requirement"])
async def test_a_broken_host_is_the_last_choice_for_a_canary(shop, patching, fault):
    if fault == "condition":
        await set_condition(shop, "true")
    else:
        await (report(shop, LOST) if fault == "lost VMs" else report(shop, lacks=["no-kvm"]))
    await patching.begin(drain=False, **SOAK)
    assert await patching.sent() == ["h2"]
    await patching.end_command()
    assert await outcome(patching, 301) == ("running", ["h1"])


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (["disk-full"], ["no-kvm"], "failed unfit"),
        (["disk-full"], ["disk-full"], "succeeded"),
        (["not-examined"], ["no-kvm"], "succeeded"),
    ],
)
@pytest.mark.parametrize("is_retried", [False, True])
async def test_an_unfit_host_must_miss_no_further_requirement(shop, patching, before, after, expected, is_retried):
    await stop_vms(shop)
    await report(shop, lacks=before)
    await patching.begin()
    await report(shop, lacks=after)
    if is_retried:
        await patching.end_command(6)
        await retry(patching)
    await patching.end_command()
    await patching.work(after_s=901)
    assert (await patching.node()).startswith(expected)
