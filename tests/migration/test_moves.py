"""Instances move between hosts with all that they have, and run where they were if that fails."""

import asyncio
import base64

import pytest

from bettercompute.controllers import instance_workflows, subjects
from bettercompute.daemon.instances.runtime import InstanceFailed
from bettercompute.errors import Unavailable
from bettercompute.server.config import InstancesSection
from bettercompute.services.migration import moves
from bettercompute.store import capacity
from bettercompute.store import instance_workflows as stored_workflows
from tests.e2e.in_process import in_process_site as in_process_site  # noqa: PLC0414 - a fixture
from tests.event_payloads import documented_events as documented_events  # noqa: PLC0414 - a fixture
from tests.instances.hosting_site import GIB, until
from tests.instances.moving_site import moving as moving  # noqa: PLC0414 - a fixture
from tests.instances.moving_site import store as store  # noqa: PLC0414 - a fixture
from tests.ports import free_port

USER_DATA = b"#cloud-config\n"
PHASES = ("stopping", "copying", "arriving", "starting", "cleaning")


async def lose_journal(moving, node_id):
    await moving.reaches(node_id, "upload")
    running = "SELECT id, attempt FROM commands WHERE running_at IS NOT NULL AND finished_at IS NULL"
    [command] = await until(lambda: moving.database.query(running))
    node = moving.site.nodes[node_id]
    await node.stop()
    for path in node.config.state_dir.glob("journal.db*"):
        path.unlink()
    node.start()
    sent_again = "SELECT FROM commands WHERE id = $1 AND attempt > $2"
    await until(lambda: moving.database.query(sent_again, command["id"], command["attempt"]))


async def is_idle(moving):
    return not await moving.database.query("SELECT FROM commands WHERE finished_at IS NULL")


async def test_an_instance_arrives_whole_although_each_step_is_interrupted_and_it_can_move_back(moving, monkeypatch):
    interrupted, take_step = set(), instance_workflows._TYPES[moves.TYPE]

    async def dies_once_before_each_commit(context, transaction, workflow):
        more = await take_step(context, transaction, workflow)
        after = await stored_workflows.get(transaction, workflow.workflow_id)
        if after != workflow and (key := (workflow.step, str(workflow.data))) not in interrupted:
            interrupted.add(key)
            raise Unavailable("the controller was killed")
        return more

    await moving.add_hosts("h1", "h2")
    user_data = base64.b64encode(USER_DATA).decode()
    web = await moving.create("web", node_id="h1", volumes=[GIB], user_data=user_data, protected=True, owner="acme")
    volume_id = web["volumes"][0]["volume_id"]
    moving.disks(web)[volume_id] += b"orders\n"
    assert "is on h1 already" in await moving.refused("POST", "instances/web/move", {"node_id": "h1"})
    assert "label 1" in await moving.refused("POST", "instances/web/move", {"selector": "rack=9"})

    with monkeypatch.context() as patch:
        patch.setattr(subjects, "FIRST_BACKOFF_MS", 0)
        patch.setitem(instance_workflows._TYPES, moves.TYPE, dies_once_before_each_commit)
        moving.block("h2", "start")
        await moving.move(web)
        await moving.reaches("h2", "start")
        assert web["allocation_id"] in moving.hosts["h1"].disks, "the old disks stay until the new guest runs"
        assert list(await moving.listed()) == ["web"]
        assert "migration of instance web is running" in await moving.refused("POST", "instances/web/restart")
        moving.release("h2", "start")
        moved = await moving.ends(web, "succeeded")
    assert {phase for phase, _ in interrupted} == set(PHASES)
    changing = {"node_id", "allocation_id", "workflow", "state_since", "changed_at", "operation_id"}
    assert {key for key in web if web[key] != moved[key]} == changing
    assert moving.disks(moved) == {"": b"boot\nboot\n", volume_id: b"boot\norders\nboot\n"}
    assert moving.hosts["h2"].seeds[moved["allocation_id"]].user_data == USER_DATA
    await moving.is_tidy()
    assert moving.store.files == {}

    # The day's usage is the sum of both allocations.
    await moving.do(web, "stop", "stopped")
    sums = await moving.database.query("SELECT max(running_ms) AS ms FROM usage GROUP BY allocation_id")
    days = (await moving.ask("GET", "usage", instance_id="web"))["items"]
    assert len({day["day"] for day in days}) == len(days)
    assert sum(day["running_ms"] for day in days) == sum(row["ms"] for row in sums) > max(row["ms"] for row in sums)

    await moving.move(web, node_id="h1")
    back = await moving.ends(web, "succeeded", "stopped")
    assert (back["node_id"], moving.disks(back)[""]) == ("h1", b"boot\nboot\n")
    await moving.is_tidy()
    events = await moving.database.query(
        "SELECT DISTINCT payload ->> 'name' AS name FROM outbox WHERE type ^@ 'instance.'"
    )
    assert [row["name"] for row in events] == ["web"]
    [outage] = await moving.database.query("SELECT cause, node_id, until > since FROM outages")
    assert tuple(outage) == ("cold-migration", "h1", True), "the second migration found it stopped"


async def test_the_wait_for_a_migration_after_a_resume_is_an_outage(moving):
    await moving.add_hosts("h1", "h2")
    await moving.ask("POST", "customers", {"name": "acme"})
    web = await moving.create("web", node_id="h1", owner="acme")

    async def is_suspended():
        return (await moving.get(web))["suspended"]

    moving.held_at = "copying"
    await moving.move(web)
    await moving.in_phase(web, "copying")
    await moving.ask("POST", "customers/acme/suspend", {"why": "unpaid"})
    await until(is_suspended)
    await moving.ask("POST", "customers/acme/resume", {})
    moving.held_at = None
    await moving.ends(web, "succeeded")
    outages = await moving.database.query(
        "SELECT cause, node_id, since = date_trunc('milliseconds', state_since), until > state_since"
        " FROM outages, customers ORDER BY since"
    )
    assert [tuple(row) for row in outages] == [
        ("cold-migration", "h1", is_after, is_after) for is_after in (False, True)
    ]


async def test_the_plan_of_a_drain_counts_a_paused_guest_and_its_wait_names_the_last_migration(moving):
    await moving.add_hosts("h1", "h2")
    web = await moving.create("web", node_id="h1")
    moving.hosts["h1"].stall(web["allocation_id"])
    await moving.becomes(web, "failed")
    moving.held_at = "starting"
    _, plan, _ = await moving.site.run("capacity", "drain", "h1", "--dry-run")
    assert "restarts 1 guest" in " ".join(plan.split())

    await moving.move(web)
    await moving.in_phase(web, "starting")
    code, _, remarked = await moving.site.run("capacity", "drain", "h1", "--wait", "1s")
    assert (code, "the last migration from h1 has not ended" in remarked) == (1, True), remarked


@pytest.mark.long
async def test_a_lost_journal_is_followed_by_another_copy_and_the_third_by_a_start_on_the_old_host(moving):
    await moving.add_hosts("h1", "h2")
    web = await moving.create("web", node_id="h1")
    moving.block("h1", "upload")
    await moving.move(web)
    for _ in range(3):
        await lose_journal(moving, "h1")
    stayed = await moving.ends(web, "failed")
    assert (stayed["allocation_id"], stayed["workflow"]["reason"]) == (web["allocation_id"], "journal-lost")
    assert "has lost track of the copy 3 times" in stayed["workflow"]["message"]
    await until(lambda: is_idle(moving))

    await moving.move(web)
    await lose_journal(moving, "h1")
    moving.release("h1", "upload")
    moved = await moving.ends(web, "succeeded")
    assert (moved["node_id"], moving.disks(moved)[""]) == ("h2", b"boot\n" * 3)
    await moving.is_tidy()


@pytest.mark.long
async def test_a_move_turns_back_when_the_new_host_fails_or_is_offline_and_yields_to_stop_and_delete(moving):
    await moving.add_hosts("h1", "h2")
    web = await moving.create("web", node_id="h1")
    assert "no migration of instance web is running" in await moving.refused("POST", "instances/web/move/cancel")

    for method in ("copy", "start"):
        moving.hosts["h2"].failures = {method: InstanceFailed("no-disk", f"{method} does not work")}
        await moving.move(web)
        stayed = await moving.ends(web, "failed")
        assert stayed["allocation_id"] == web["allocation_id"]
        assert stayed["workflow"]["message"] == f"on the new host h2: {method} does not work"
        await moving.is_tidy()
    moving.hosts["h2"].failures = {}

    # The new host has been told to start the guest, and goes away. Only a person can say that it runs nothing.
    moving.block("h2", "attach")
    await moving.move(web)
    await moving.reaches("h2", "attach")
    assert "h2 is connected" in await moving.refused("POST", "instances/web/move/cancel", {"host_is_off": True})
    await moving.cut_off("h2")
    await moving.ask("POST", "instances/web/move/cancel")
    await moving.in_phase(web, "returning")
    await moving.becomes(web, "stopped")
    await moving.ask("POST", "instances/web/move/cancel", {"host_is_off": True})
    stayed = await moving.ends(web, "cancelled")
    assert "kept as instance web-new" in stayed["workflow"]["message"]
    kept = (await moving.listed())["web-new"]
    assert (kept["node_id"], set(kept["addresses"]) & set(web["addresses"])) == ("h2", set())
    moving.site.nodes["h2"].start()  # it is still held back from starting the guest, as a host that is off would be
    await moving.ask("DELETE", "instances/web-new")
    await moving.host_is("h2", "")
    await moving.settled()
    moving.hosts["h2"].failures = {"attach": InstanceFailed("address-in-use", "another guest answers")}
    moving.release("h2", "attach")
    await moving.is_tidy()
    moving.hosts["h2"].failures = {}

    moving.held_at = "arriving"
    await moving.move(web)
    await moving.ask("POST", "instances/web/stop")
    moving.held_at = None
    moved = await moving.ends(web, "succeeded", "stopped")
    assert moving.hosts["h2"].starts[moved["allocation_id"]] == 0
    outages = await moving.database.query("SELECT cause, until > since FROM outages")
    assert [tuple(row) for row in outages] == [("cold-migration", True)] * 4

    moving.held_at = "arriving"
    await moving.move(web)
    await moving.in_phase(web, "arriving")
    await moving.ask("DELETE", "instances/web")
    moving.held_at = None
    await moving.ends(web, "cancelled", "deleted")
    await moving.is_tidy()
    assert moving.store.files == {}


@pytest.mark.long
@pytest.mark.long
async def test_a_move_that_turns_back_from_an_offline_host_contests_the_address_until_that_host_confirms(moving):
    await moving.add_hosts("h1", "h2")
    await moving.ask("POST", "networks", {"name": "public", "ranges": ["203.0.113.8/29"]})
    web = await moving.create("web", node_id="h1", network="public")

    def marks():
        return list(moving.hosts["h1"].records[web["allocation_id"]].entry.contested_prefixes)

    async def has_no_marks():
        return not marks()

    moving.block("h2", "attach")
    await moving.move(web)
    await moving.reaches("h2", "attach")
    await moving.cut_off("h2")
    await moving.ask("POST", "instances/web/move/cancel", {"host_is_off": True})
    await moving.ends(web, "cancelled")
    assert marks() == ["203.0.113.8/32"]
    moving.hosts["h2"].failures = {"attach": InstanceFailed("address-in-use", "another guest answers")}
    moving.release("h2", "attach")
    moving.site.nodes["h2"].start()
    await until(has_no_marks)


@pytest.mark.long
async def test_a_drain_says_what_it_costs_and_moves_one_instance_after_another_until_the_host_is_enabled(moving):
    await moving.add_hosts("h1", "h2")
    sizes = {"large": 30, "medium": 20, "small": 1}
    made = await asyncio.gather(
        *(moving.create(name, node_id="h1", memory_bytes=size * GIB) for name, size in sizes.items())
    )
    taken = await moving.create("taken", node_id="h2", memory_bytes=20 * GIB)
    assert "not-found" in await moving.refused("POST", "capacity/drain", {"node_id": "h3"})

    # Each of the two would fit alone.
    forecast = await moving.ask("POST", "capacity/drain", {"node_id": "h1", "dry_run": True})
    assert [(one["name"], one["node_id"]) for one in forecast["instances"]] == [
        ("large", "h2"),
        ("medium", None),
        ("small", "h2"),
    ]
    assert "no-memory 1" in forecast["instances"][1]["reason"]
    assert (forecast["disk_bytes"], forecast["draining"], (await moving.host("h1"))["enabled"]) == (
        20 * GIB,
        False,
        True,
    )

    async def rests():
        drain = await moving.ask("GET", "capacity/h1/drain")
        return not drain["moving"] and not any(one["node_id"] for one in drain["instances"]) and drain

    await moving.ask("POST", "capacity/drain", {"node_id": "h1"})
    assert [one["name"] for one in (await until(rests))["instances"]] == ["medium"]
    assert {name: one["node_id"] for name, one in (await moving.listed()).items() if one["state"] == "running"} == {
        "large": "h2",
        "medium": "h1",
        "small": "h2",
        "taken": "h2",
    }
    first, second = await moving.database.query("SELECT started_at, ended_at FROM workflows ORDER BY started_at")
    assert first["ended_at"] <= second["started_at"]

    # A move that has failed is not repeated, because each try restarts the guest.
    moving.store.full = True
    await moving.do(taken, "delete", "deleted")
    await moving.ask("POST", "capacity/drain", {"node_id": "h1"})
    [left] = (await until(rests))["instances"]
    assert "its migration did not succeed" in left["reason"]
    await moving.ends(made[1], "failed")

    await moving.enable("h1")
    assert not (await moving.ask("GET", "capacity/h1/drain"))["draining"]
    assert len(await moving.database.query("SELECT FROM audit_log WHERE action = 'capacity.drain'")) == 2


@pytest.mark.long
@pytest.mark.parametrize("resource", ["disk_bytes", "memory_bytes"])
async def test_a_restored_move_gives_up_a_reservation_that_was_sold_again(moving, resource):
    await moving.add_hosts("h1", "h2")
    [host] = await capacity.hosts(moving.database, node_ids=["h2"])
    most = {resource: getattr(host.free, resource) // GIB * 2 // 3 * GIB}
    web = await moving.create("web", node_id="h1", **most)
    moving.held_at = "stopping"
    await moving.move(web)
    await moving.in_phase(web, "stopping")
    await moving.cut_off("h1")  # so it never learns of the cancellation
    put_back = await moving.copy_database()
    await moving.ask("POST", "instances/web/move/cancel")
    moving.held_at = None
    await moving.ends(web, "cancelled", "starting")
    big = await moving.create("big", node_id="h2", **most)

    await put_back(finish=True)
    await moving.ask("POST", "recovery/resume", {"kind": "move", "id": None})
    moving.site.nodes["h1"].start()
    stayed = await moving.ends(web, "failed")
    assert (stayed["node_id"], stayed["workflow"]["reason"]) == ("h1", "no-room")
    assert moving.hosts["h2"].running() == {big["allocation_id"]}


@pytest.mark.long
@pytest.mark.parametrize("phase", ["copying", "arriving"])
async def test_a_restored_move_catches_up_with_a_switch_that_the_old_host_has_missed(moving, phase, monkeypatch):
    switch, old_host = moves.Move.switch, "h1"

    async def unheard(*arguments, **options):
        await moving.site.nodes[old_host].stop()
        await switch(*arguments, **options)

    await moving.add_hosts(old_host, "h2")
    web = await moving.create("web", node_id=old_host)
    moving.held_at = phase
    await moving.move(web)
    await moving.in_phase(web, phase)
    put_back = await moving.copy_database()
    with monkeypatch.context() as patch:
        patch.setattr(moves.Move, "switch", unheard)
        moving.held_at = None
        moved = await moving.ends(web, "succeeded")
    moving.disks(moved)[""] += b"orders\n"
    await moving.do(web, "stop", "stopped")

    if phase == "copying":  # nobody marks the restore, or resumes the move
        await put_back(promoted=True)
    else:
        await put_back(finish=True)
        await moving.ask("POST", "recovery/resume", {"kind": "move", "id": None})
    await until(lambda: moving.problem("h2"))
    assert "too late to cancel" in (await moving.send("POST", "instances/web/move/cancel")).text
    moving.site.nodes[old_host].start()
    again = await moving.ends(web, "succeeded", "stopped")
    assert (again["allocation_id"], moving.disks(again)[""]) == (moved["allocation_id"], b"boot\nboot\norders\n")
    await moving.ask("POST", "recovery/confirm", {"topic": "changes"})  # until then the storage keeps every file
    await moving.is_tidy()


@pytest.mark.long
@pytest.mark.parametrize("phase", ["before", *PHASES])
async def test_a_database_that_is_restored_into_a_move_destroys_nothing(moving, phase):
    await moving.add_hosts("h1", "h2")
    web = await moving.create("web", node_id="h1", user_data=base64.b64encode(USER_DATA).decode())
    moving.held_at = phase
    if phase != "before":
        await moving.move(web)
        await moving.in_phase(web, phase)
    put_back = await moving.copy_database()
    moving.held_at = None
    if phase == "before":
        await moving.move(web)
    moved = await moving.ends(web, "succeeded")
    moving.disks(moved)[""] += b"orders\n"

    nodes = moving.site.nodes
    await asyncio.gather(*(node.stop() for node in nodes.values()))
    await put_back(finish=True)
    # The worst that an admin can do: let the move go on before its hosts have reported.
    await moving.ask("POST", "recovery/resume", {"kind": "move", "id": None})
    for node in nodes.values():
        node.start()

    async def has_caught_up():
        found = await moving.listed()
        is_busy = await moving.database.query("SELECT FROM workflows WHERE ended_at IS NULL")
        return not is_busy and [(one["allocation_id"], one["state"]) for one in found.values()] == [
            (moved["allocation_id"], "running")
        ]

    await until(has_caught_up)
    await moving.ask("POST", "recovery/confirm", {"topic": "changes"})  # until then the storage keeps every file
    await moving.is_tidy()
    assert moving.disks(moved)[""] == b"boot\nboot\norders\n"
    assert len(await moving.database.query("SELECT FROM addresses WHERE instance_id = $1", web["instance_id"])) == 1
    assert (
        len(await moving.database.query("SELECT FROM secrets WHERE name LIKE '%' || $1 || '%'", web["instance_id"]))
        == 1
    )


@pytest.mark.long
async def test_a_move_goes_on_after_the_control_plane_was_restarted_in_each_phase(moving):
    await moving.add_hosts("h1", "h2")
    web = await moving.create("web", node_id="h1")
    moving.held_at = PHASES[0]
    await moving.ask("POST", "capacity/drain", {"node_id": "h1"})
    await until(lambda: moving.database.query("SELECT FROM workflows"))
    for phase, following in zip(PHASES, (*PHASES[1:], None), strict=True):
        await moving.in_phase(web, phase)
        await moving.site.restart()
        moving.held_at = following
    moved = await moving.ends(web, "succeeded")
    assert (moved["node_id"], moving.disks(moved)[""]) == ("h2", b"boot\nboot\n")
    await moving.is_tidy()


@pytest.mark.long
async def test_a_move_that_waits_for_an_offline_host_is_cancelled_or_outlives_it(moving):
    await moving.add_hosts("h1", "h2")
    web, nodes = await moving.create("web", node_id="h1"), moving.site.nodes

    async def begin_and_cut_off(node_id):
        moving.held_at = "arriving"
        await moving.move(web)
        await until(
            lambda: moving.database.query("SELECT FROM instances WHERE part_of IS NOT NULL AND state = 'stopped'")
        )
        await moving.cut_off(node_id)
        moving.held_at = None

    await begin_and_cut_off("h2")
    await moving.ask("POST", "instances/web/move/cancel")
    assert (await moving.ends(web, "cancelled"))["node_id"] == "h1"
    nodes["h2"].start()
    await moving.is_tidy()

    await moving.host_is("h2", "")
    await begin_and_cut_off("h1")
    await moving.ask("POST", "instances/web/move/cancel")
    await moving.ends(web, "cancelled", "starting")
    kept = await moving.becomes((await moving.listed())["web-new"], "stopped")
    assert moving.disks(kept)[""] == b"boot\nboot\n"
    nodes["h1"].start()
    await moving.becomes(web, "running")
    await moving.do(kept, "delete", "deleted")

    await begin_and_cut_off("h1")
    await moving.ask("POST", "capacity/h1/lost", {"why": "it burnt"})
    assert moving.disks(await moving.ends(web, "succeeded"))[""] == b"boot\n" * 4
    await moving.ask("DELETE", "nodes/h1")


@pytest.mark.long
async def test_a_token_moves_only_between_its_own_nodes_and_its_drain_ends_with_it(moving):
    await moving.add_hosts("h1", "h2")
    await moving.create("web", node_id="h1")
    await moving.ask("PATCH", "nodes/h1/labels", {"set": {"rack": "1"}})
    made = await moving.ask("POST", "api-tokens", {"name": "rack-1", "role": "operator", "labels": {"rack": "1"}})
    token = made["token"]
    assert "h2" not in await moving.refused("POST", "instances/web/move", token=token)
    assert "access-denied" in await moving.refused("POST", "instances/web/move", {"node_id": "h2"}, token=token)
    assert "access-denied" in await moving.refused("POST", "capacity/drain", {"node_id": "h2"}, token=token)
    await moving.ask("POST", "capacity/drain", {"node_id": "h1"}, token=token)
    [left] = (await moving.ask("GET", "capacity/h1/drain"))["instances"]
    assert (left["node_id"], "label 1" in left["reason"]) == (None, True)
    await moving.database.query("UPDATE api_tokens SET expires_at = compute_now() WHERE name = 'rack-1'")
    assert not (await moving.ask("GET", "capacity/h1/drain"))["draining"]
    assert not await moving.database.query("SELECT FROM workflows")


async def test_no_guest_is_stopped_while_the_store_is_down(moving):
    await moving.add_hosts("h1", "h2")
    web = await moving.create("web", node_id="h1")
    down = InstancesSection(store_url=f"http://127.0.0.1:{free_port()}/store")
    moving.site.config = moving.site.config.model_copy(update={"instances": down})
    await moving.site.restart()
    for node_id in moving.hosts:
        await moving.host_is(node_id, "")
    assert "backup storage does not answer" in await moving.refused("POST", "instances/web/move")
    assert "backup storage does not answer" in await moving.refused("POST", "capacity/drain", {"node_id": "h1"})
    code, printed, _ = await moving.site.run("capacity", "drain", "h1", "--dry-run")
    assert (code, "backup storage does not answer" in printed, (await moving.get(web))["workflow"]) == (1, True, None)

    # The hosts reach their store in memory. A suspension on the way holds on the new host.
    moving.block("h1", "upload")
    assert (await moving.site.run("instances", "move", "web", "--skip-store-check"))[0] == 0
    await moving.reaches("h1", "upload")
    await moving.ask("PATCH", "instances/web", {"suspended": True})
    moving.release("h1", "upload")
    moved = await moving.ends(web, "succeeded", "stopped")
    assert (moved["node_id"], moved["suspended"], moving.running(web["instance_id"])) == ("h2", True, [])
