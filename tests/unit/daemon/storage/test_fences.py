"""The agent's rules for fences."""

import asyncio

import pytest

from bettercompute.daemon.storage.cluster import CephTimeout
from bettercompute.daemon.storage.simulated import SimulatedCluster
from bettercompute.protocol import messages
from bettercompute.protocol.limits import BULK_CREDITS
from tests.unit.daemon.storage.agents import (
    DISK,
    IMAGE,
    STATUS,
    A,
    Agents,
    B,
    C,
    Interrupted,
    at_every_call,
    disk,
    fence,
    force,
    holder,
    unfence,
)

OTHER_POOL = messages.StoragePool(name="slow", ceph_pool="others")
ATTACHED = (disk(1, holder(A)),)


@pytest.fixture
async def agents():
    agents = Agents()
    await agents.run(*ATTACHED)
    return agents


async def look_after(agents, seconds, command=None):
    agents.pass_time(seconds)
    return await agents.outcome(command or fence(1))


def silent(agents, *, at, until=None):
    async def no_answer():
        await (asyncio.sleep(0) if until is None else until.wait())
        raise CephTimeout("stalled")

    return Interrupted(SimulatedCluster(agents.ceph, "guests"), at, no_answer)


async def test_a_host_is_fenced_after_a_minute_without_a_watcher(agents):
    agents.state.open("guest", IMAGE, address=A)
    assert [await look_after(agents, seconds) for seconds in (0, 600)] == ["watched"] * 2
    agents.state.cut.add(A)
    assert agents.state.write("guest", b"late") == "waits"
    assert [await look_after(agents, seconds) for seconds in (29, 1, 59)] == ["watched", "waiting", "waiting"]
    assert agents.state.blocklist == {}
    assert await look_after(agents, 1) == "fenced"
    agents.state.cut.clear()
    assert (agents.state.write("guest", b"later"), agents.state.images[IMAGE].content) == ("refused", b"")
    assert ((await agents.run(fence(1))).fence.disk_ids, agents.addresses_with_keys()) == ([DISK], [])


@pytest.mark.parametrize(("asked_s", "wait_s"), [(1, 20), (20, 20), (300, 300)])
async def test_the_wait_is_the_commands_but_at_least_20_seconds(agents, asked_s, wait_s):
    look = fence(1, unwatched_ms=asked_s * 1000)
    outcomes = [await look_after(agents, seconds, look) for seconds in (0, wait_s - 1, 1)]
    assert outcomes == ["waiting", "waiting", "fenced"]


async def test_the_minute_begins_again_after_a_watcher_a_gap_a_restart_or_another_number(agents):
    await look_after(agents, 0)
    agents.state.open("guest", IMAGE, address=A)
    assert await look_after(agents, 30) == "watched"
    agents.state.close("guest")
    assert [await look_after(agents, seconds) for seconds in (30, 601)] == ["waiting"] * 2
    agents.agent = agents.another()
    assert [await look_after(agents, 60, fence(number)) for number in (1, 2, 2)] == ["waiting", "waiting", "fenced"]


@pytest.mark.parametrize("call", range(5))
async def test_a_look_without_an_answer_fences_nothing_and_voids_the_earlier_ones(agents, call):
    await look_after(agents, 0)
    agents.pass_time(60)
    assert await agents.refusal(fence(1), cluster=silent(agents, at=call)) == "no-answer"
    assert (await look_after(agents, 0), agents.state.blocklist) == ("waiting", {})


async def test_all_agents_together_fence_two_hosts_an_hour_unless_forced(agents):
    for address in (A, B):
        agents.agent = agents.another()
        assert [await look_after(agents, 60, fence(1, address)) for _ in range(2)] == ["waiting", "fenced"]
    await look_after(agents, 0, fence(1, C))
    agents.pass_time(60)
    assert await agents.refusal(fence(1, C)) == "fence-limit"
    assert await agents.outcome(force(1, "192.0.2.13")) == "fenced"
    assert [await look_after(agents, seconds, fence(1, C)) for seconds in (3600, 60)] == ["waiting", "fenced"]


async def test_an_agent_never_fences_its_own_address(agents):
    [own] = (await SimulatedCluster(agents.ceph, "guests").describe()).own_addresses
    assert [await agents.refusal(command(1, own)) for command in (fence, force)] == ["runs-ceph"] * 2


async def test_a_live_gateway_holds_a_fence_back_until_it_is_gone_or_the_fence_is_forced(agents):
    agents.ceph.state.services |= {A: ["rgw.a"], B: ["mds.b"]}
    await look_after(agents, 0, fence(1, A))
    agents.pass_time(60)
    assert (await agents.refusal(fence(1, A)), agents.ceph.state.blocklist) == ("runs-ceph", {})
    assert await agents.outcome(force(1, B)) == "fenced"
    del agents.ceph.state.services[A]
    assert await agents.outcome(fence(1, A)) == "fenced"


async def test_only_its_own_number_lifts_a_fence_and_a_late_command_sets_none(agents):
    await agents.run(force(5))
    assert [await agents.refusal(late) for late in (unfence(4), unfence(6), force(4))] == [
        "other-fence",
        "other-fence",
        "stale",
    ]
    assert await agents.outcome(fence(5, withdraws=True)) == "fenced"
    agents.state.blocklist.clear()
    assert ([one.number for one in (await agents.run(STATUS)).fences], list(agents.state.blocklist)) == ([5], [A])
    late = (unfence(5), unfence(5), force(5), fence(7, withdraws=True), force(7), force(6))
    assert [await agents.outcome(command) for command in late] == ["lifted"] * len(late)
    assert (agents.state.blocklist, (await agents.run(STATUS)).fences) == ({}, [])


async def test_the_pools_of_a_cluster_share_its_watchers_and_its_blocklist(agents):
    agents.state.open("guest", IMAGE, address=A)
    assert await agents.outcome(fence(1, pool=OTHER_POOL)) == "watched"
    await agents.run(force(1, pool=OTHER_POOL))
    assert agents.addresses_with_keys() == [A]
    await agents.run(force(1))
    await agents.run(unfence(1, pool=OTHER_POOL))
    assert agents.state.write("guest", b"late") == "refused"


async def test_a_killed_fence_or_lift_is_finished_by_its_repetition():
    async for agents in at_every_call(ATTACHED, force(1)):
        result = await agents.run(force(1), agent=agents.another())
        assert (result.fence.disk_ids, list(agents.state.blocklist), agents.addresses_with_keys()) == ([DISK], [A], [])
    async for agents in at_every_call(ATTACHED, force(1)):
        was_blocked = A in agents.state.blocklist
        assert (await agents.outcome(unfence(1)), agents.state.blocklist) == ("lifted", {})
        assert not (was_blocked and agents.addresses_with_keys())
    async for agents in at_every_call((*ATTACHED, force(1)), unfence(1)):
        assert (await agents.outcome(unfence(1)), agents.state.blocklist) == ("lifted", {})


async def test_the_blocklist_follows_the_newest_command_of_two_agents():
    attach_again = disk(2, holder(A, released=True), holder(A, user="bc-again"))
    async for agents in at_every_call(ATTACHED, force(1), meanwhile=[unfence(1), attach_again]):
        assert (agents.state.blocklist, list(agents.state.users)) == ({}, ["bc-again"])
    async for agents in at_every_call((*ATTACHED, force(1)), unfence(1), meanwhile=[force(2)]):
        assert list(agents.state.blocklist) == [A]


async def test_a_stalled_cluster_leaves_half_of_a_lane_to_other_commands(agents):
    gives_up = asyncio.Event()
    assert await agents.refusal(STATUS, cluster=silent(agents, at=0)) == "no-answer"
    clusters = [silent(agents, at=0, until=gives_up) for _ in range(BULK_CREDITS)]
    commands = [asyncio.create_task(agents.refusal(STATUS, cluster=cluster)) for cluster in clusters]
    await asyncio.wait(commands, return_when=asyncio.FIRST_COMPLETED)
    assert sum(cluster.was_reached for cluster in clusters) == BULK_CREDITS // 2
    assert await agents.outcome(force(1)) == "fenced"
    gives_up.set()
    assert set(await asyncio.gather(*commands)) == {"no-answer"}
    assert (await agents.run(STATUS)).fullness == "ok"
