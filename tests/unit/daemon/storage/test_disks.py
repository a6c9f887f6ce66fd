"""The agent's rules for disks, keys and the trash."""

import pytest

from bettercompute.errors import Refused
from bettercompute.pki import certificates, pool_keys
from bettercompute.protocol import messages
from tests.unit.daemon.storage.agents import (
    DISK,
    IMAGE,
    POOL,
    SEALING_KEY,
    STATUS,
    A,
    Agents,
    B,
    C,
    at_every_call,
    disk,
    force,
    holder,
    keys_of,
)

DAY_S = 86_400
HANDOVER = disk(2, holder(A, released=True), holder(B), size_bytes=1 << 25)
DELETED = (disk(1, holder(A)), disk(2, holder(A, released=True), deleted=True))


async def agents_after(*commands):
    agents = Agents()
    for command in commands:
        await agents.run(command)
    return agents


async def test_a_disk_is_made_once_and_only_grows():
    agents = Agents()
    made = await agents.run(disk(1, holder(A), owner="acme"))
    again = await agents.run(disk(1, holder(A), owner="acme"), agent=agents.another())
    assert keys_of(made) == keys_of(again) == {A: agents.state.users[holder(A).user].key}
    assert (again.disk.image_id, again.disk.owner) == (agents.state.images[IMAGE].image_id, "acme")
    for serial, size_bytes in ((2, 1 << 30), (3, 1 << 20)):
        assert (await agents.run(disk(serial, holder(A), size_bytes=size_bytes))).disk.size_bytes == 1 << 30
    assert agents.state.images[IMAGE].size_bytes == 1 << 30


async def test_only_the_control_plane_can_read_a_key_and_only_as_its_users():
    agents = Agents()
    result = await agents.run(disk(1, holder(A)))
    [sealed] = result.disk.holders
    assert keys_of(result)[A] not in f"{result} {agents.state.records}"
    for key, user in ((certificates.generate_key(), sealed.user), (SEALING_KEY, holder(B).user)):
        with pytest.raises(Refused):
            pool_keys.unseal([key], sealed.sealed_key, user=user)


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (disk(4, holder(A)), "stale"),
        (disk(6, holder(B)), "unexpected-holder"),
        (disk(6, deleted=True), "unexpected-holder"),
        (disk(6, holder(B, user=holder(A).user)), "unexpected-holder"),
        (disk(6, holder(A), holder(B), holder(C)), "bad-request"),
        (disk(6, holder(A), holder(B, user="admin", released=True)), "bad-request"),
        (disk(6, holder(A), holder(B, user="bc-agent-1")), "bad-request"),
        (disk(6, holder(A), holder("0.0.0.0/0", user="bc-b")), "bad-request"),
        (disk(6, holder(A), holder("2001:DB8::1", user="bc-b")), "bad-request"),
        (disk(6, holder(A), disk_id="x, allow *"), "bad-request"),
        (disk(6, holder(A), pool=messages.StoragePool(ceph_pool="guests, allow *")), "bad-request"),
        (disk(6, holder(A), pool=messages.StoragePool(ceph_pool="guests", fsid="other")), "wrong-cluster"),
    ],
)
async def test_a_refused_command_changes_nothing(command, reason):
    agents = await agents_after(disk(5, holder(A)))
    before = repr(agents.state)
    assert (await agents.refusal(command), repr(agents.state)) == (reason, before)


async def test_a_key_that_no_record_has_blocks_a_new_one():
    agents = await agents_after(disk(1, holder(A)))
    agents.state.records.clear()
    assert await agents.refusal(disk(2, holder(B))) == "unexpected-holder"


async def test_a_holder_is_released_only_when_ceph_shows_no_watcher_or_it_is_fenced():
    agents = await agents_after(disk(1, holder(A)))
    agents.state.open("guest", IMAGE, address=A)
    assert (await agents.refusal(HANDOVER), agents.addresses_with_keys()) == ("still-open", [A])
    agents.state.close("guest", notifies_ceph=False)
    assert await agents.refusal(HANDOVER) == "still-open"
    agents.pass_time(30)
    assert list(keys_of(await agents.run(HANDOVER))) == agents.addresses_with_keys() == [B]
    assert await agents.refusal(disk(3, holder(A), holder(B))) == "stale"

    agents.state.open("guest", IMAGE, address=B)
    await agents.run(force(1, B))
    assert await agents.refusal(disk(3, holder(B))) == "fenced"
    await agents.run(disk(3, holder(B, released=True), holder(C)))
    assert (agents.state.write("guest", b"late"), agents.addresses_with_keys()) == ("refused", [C])


@pytest.mark.parametrize("before", [(), (disk(1, holder(A)),)], ids=["new", "handed over"])
async def test_a_killed_command_can_be_repeated_and_never_leaves_two_keys(before):
    async for agents in at_every_call(before, HANDOVER):
        assert len(agents.addresses_with_keys()) <= 1
        result = await agents.run(HANDOVER, agent=agents.another())
        assert list(keys_of(result)) == agents.addresses_with_keys() == [B]
        assert [(one.image_id, one.size_bytes) for one in agents.state.images.values()] == [
            (result.disk.image_id, 1 << 25)
        ]


async def test_a_command_that_is_overtaken_leaves_no_key():
    async for agents in at_every_call((), disk(1, holder(A)), meanwhile=[HANDOVER]):
        assert agents.addresses_with_keys() == [B]
    async for agents in at_every_call((), disk(1, holder(A)), meanwhile=[force(1)]):
        assert agents.addresses_with_keys() == []


async def test_a_deleted_disk_waits_a_day_without_a_key_and_then_never_returns():
    agents = await agents_after(*DELETED)
    agents.pass_time(DAY_S - 1)
    await agents.run(disk(3, deleted=True, deleted_at_ms=1, removed=True))
    assert ((await agents.run(STATUS)).removed_disk_ids, agents.addresses_with_keys()) == ([], [])
    agents.pass_time(1)
    assert ((await agents.run(STATUS)).removed_disk_ids, agents.state.images) == ([DISK], {})
    assert (await agents.run(disk(4, deleted=True))).disk.removed
    assert (await agents.refusal(disk(5)), agents.state.images) == ("removed", {})


async def test_a_disk_that_is_deleted_before_it_is_made_is_never_made():
    agents = Agents()
    assert (await agents.run(DELETED[1])).disk.removed
    assert (await agents.refusal(DELETED[0]), agents.state.images) == ("stale", {})


async def test_a_disk_that_is_brought_back_is_kept_or_the_command_fails():
    async for agents in at_every_call(DELETED, STATUS, meanwhile=[disk(3, holder(B))], wait_s=DAY_S):
        await agents.run(STATUS)
        assert (IMAGE in agents.state.images) == (agents.addresses_with_keys() == [B])


async def test_a_killed_removal_is_finished_by_the_next_status():
    async for agents in at_every_call(DELETED, STATUS, wait_s=DAY_S):
        await agents.run(STATUS, agent=agents.another())
        assert (agents.state.images, list(agents.state.records["guests"])) == ({}, [f"disk/{DISK}"])


@pytest.mark.parametrize("has_approvers", [False, True])
async def test_a_full_pool_gives_up_its_trash_unless_approvers_guard_it(has_approvers):
    agents = await agents_after(*DELETED)
    agents.state.full, agents.has_approvers = True, has_approvers
    assert (await agents.run(STATUS)).fullness == "full"
    assert (IMAGE in agents.state.images) == has_approvers


async def test_records_are_listed_in_pages_with_their_live_holders(monkeypatch):
    monkeypatch.setattr("bettercompute.daemon.storage.agent._PAGE_RECORDS", 1)
    agents = await agents_after(disk(1, holder(A)), HANDOVER, disk(1, disk_id=f"{DISK[:-1]}2", volume_name="data"))
    first, second = [
        await agents.run((STATUS[0], messages.StorageStatusPayload(pool=POOL, lists_disks=True, after_disk_id=after)))
        for after in ("", DISK)
    ]
    assert ([list(one.holders) for one in first.disks], first.has_more) == ([[holder(B)]], True)
    assert ([one.volume_name for one in second.disks], second.has_more) == (["data"], False)


@pytest.mark.parametrize("text", ['{"ofANewerAgent": 1}', "[", "1", '{"serial": "x"}'])
async def test_a_record_that_is_not_understood_is_not_overwritten(text):
    agents = Agents()
    agents.state.records["guests"] = {f"disk/{DISK}": text, f"fence/{A}": text}
    assert await agents.refusal(disk(1)) == await agents.refusal(force(1)) == "record-unreadable"


@pytest.mark.parametrize(("is_full", "removed"), [(False, range(15, 22)), (True, range(15, 20))])
async def test_disks_that_clones_need_hold_up_no_other_and_can_be_brought_back(monkeypatch, is_full, removed):
    ids = [f"{DISK[:-2]}{number:02d}" for number in range(25)]

    async def first_fifteen(_, images):
        return {image: "it has a clone" for image in images if image.name.removeprefix("bc-") in ids[:15]}

    monkeypatch.setattr("bettercompute.daemon.storage.trash._REMOVED_MAX", 7)
    monkeypatch.setattr("bettercompute.daemon.storage.simulated.SimulatedCluster.find_dependents", first_fifteen)
    agents = await agents_after(*(disk(serial, disk_id=each, deleted=serial > 1) for each in ids for serial in (1, 2)))
    agents.state.full = is_full
    agents.pass_time(0 if is_full else DAY_S)
    assert (await agents.run(STATUS)).removed_disk_ids == [ids[number] for number in removed]
    assert not (await agents.run(disk(3, disk_id=ids[0]))).disk.deleted
