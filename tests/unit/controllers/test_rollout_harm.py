"""A rollout stops in time: newer decisions supersede it, its soak watches, and lost nodes keep their places."""

import asyncio

import pytest

from bettercompute.controllers import rollouts as controller
from bettercompute.controllers import subjects
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.services import releases
from bettercompute.services import rollouts as services
from bettercompute.services.commands.enqueue import EnqueueRequest, enqueue
from bettercompute.services.commands.targets import Targets
from bettercompute.services.spec_decisions import decide
from bettercompute.store import rollouts
from tests.e2e.releases import make_release
from tests.unit.controllers.rollout_bench import (
    FAILED,
    FLEET,
    SUCCEEDED,
    add_steady_gateway,
    answer,
    asked,
    begin,
    connect,
    leave,
    read,
    spec_of,
    states,
    step,
)
from tests.unit.controllers.rollout_bench import context as context  # noqa: PLC0414 - a fixture
from tests.unit.controllers.upgrade_bench import KEY, upgrade
from tests.unit.controllers.upgrade_bench import release as release  # noqa: PLC0414 - a fixture

N1 = Targets(node_ids=["n1"])


async def lose(context, node_id, *, minutes_ago=0):
    await leave(context.database, node_id)
    await context.database.query(
        "UPDATE node_sessions SET disconnected_at = compute_now() - $2 * interval '1 minute' WHERE node_id = $1",
        node_id,
        minutes_ago,
    )
    await context.database.query("UPDATE nodes SET state_changed_at = compute_now() WHERE node_id = $1", node_id)


async def test_the_way_back_ends_older_upgrades_and_their_queued_commands(context, release):
    old = make_release("8.0.0", KEY, platform="linux-x86_64")
    await releases.add(context, file=old.data, signature=old.signature, added_by="anna")
    await context.database.query("UPDATE node_sessions SET daemon_version = '8.0.0'")
    await leave(context.database, "n2", "n3")
    [stored] = (await releases.of_version(context.database, "9.0.0")).values()
    payload, n3 = releases.payload_of(stored), Targets(node_ids=["n3"])
    await enqueue(context, EnqueueRequest(kind="daemon.upgrade", payload=payload, targets=n3, asked_by="anna"))
    older = await upgrade(context, targets=Targets(node_ids=["n1", "n2", "n3"]))
    assert await asked(context) == ["n1", "n3"]
    await begin(context, kind="", version="8.0.0", max_concurrency="5")
    assert await asked(context) == []
    await connect(context.database, "n2", "n3")
    await step(context)
    assert set((await states(context, older)).values()) == {"superseded"}


async def test_a_newer_spec_takes_only_its_own_parts_out_of_an_older_rollout(context):
    pages = [messages.HostSection(huge_pages=[{"size_bytes": 1 << 21, "count": count}]) for count in (1, 2)]
    spec = messages.NodeSpec(daemon={"log_level": "debug"}, host=pages[0])
    older = await begin(context, kind="", spec=spec, max_concurrency="5")
    newer = messages.NodeSpec(host=pages[1])
    await decide(context, node_id="n1", edit=lambda _: newer, issued_by="ben", parts=["host.huge_pages"])
    for part in ("daemon", "host"):  # keeping a value is a decision too
        await decide(context, node_id="n2", edit=lambda same: same, issued_by="ben", parts=[part])
    await decide(context, node_id="n3", edit=lambda same: same, issued_by="ben", parts=["host"], dry_run=True)
    await begin(context, kind="", spec=newer, targets=Targets(node_ids=["n4"]))
    await step(context)
    assert await spec_of(context, "n1") == messages.NodeSpec(daemon=spec.daemon, host=pages[1])
    assert (await states(context, older))["n2"] == "superseded"
    assert await spec_of(context, "n3") == spec
    assert await spec_of(context, "n4") == messages.NodeSpec(daemon=spec.daemon)


async def test_a_retry_does_not_bring_a_withdrawn_version_back(context, release):
    older = await upgrade(context, targets=N1)
    await answer(context, FAILED, "n1")
    await step(context)
    await context.database.query("UPDATE node_sessions SET daemon_version = '8.0.0'")
    old = make_release("8.0.0", KEY, platform="linux-x86_64")
    await releases.add(context, file=old.data, signature=old.signature, added_by="anna")
    await begin(context, kind="", version="8.0.0")
    await services.resume(context, rollout_id=older, asked_by="anna", retry_failed=True)
    await step(context)
    assert await asked(context) == []


async def soaking(context):
    rollout_id = await begin(context, kind="gpu.reset", canary="1", soak_ms=3_600_000)
    await step(context)
    await answer(context, SUCCEEDED, "n1")
    await step(context)
    await context.database.query("UPDATE workflows SET ended_at = ended_at - interval '10 minutes'")
    await step(context)
    return rollout_id


async def reconnect(context, change):
    await context.database.query(f"UPDATE node_sessions SET session_epoch = session_epoch + 1, {change}")
    await step(context)


@pytest.mark.parametrize(("change", "why"), [("boot_id = session_epoch", "rebooted"), ("role = role", "its session")])
async def test_an_interruption_begins_the_soak_again_and_a_second_one_halts(context, change, why):
    rollout_id = await soaking(context)
    before = await read(context, rollout_id)
    await reconnect(context, change)
    assert (await read(context, rollout_id)).waits_until_ms >= before.waits_until_ms + 600_000
    await reconnect(context, change)
    assert (await read(context, rollout_id)).reason == "canary-failed"
    [row] = await context.database.query("SELECT message FROM workflows WHERE reason = 'unstable'")
    assert why in row["message"]


async def test_a_reconnect_that_the_control_plane_causes_counts_only_with_a_restart(context):
    rollout_id = await soaking(context)
    for _ in range(2):
        await reconnect(context, "trust_version = trust_version + 1, journal_id = 'j', connected_at = compute_now()")
    assert (await read(context, rollout_id)).waits_for == "soak"
    await context.database.query(
        "INSERT INTO node_events (node_id, journal_id, seq, event_id, type, occurred_at, payload) "
        "VALUES ('n1', 'j', 1, 'e', 'daemon.started', compute_now(), '')"
    )
    for _ in range(2):
        await reconnect(context, "trust_version = trust_version + 1")
    assert (await states(context, rollout_id))["n1"] == "unstable"


@pytest.mark.parametrize("fault", ["condition", "section"])
async def test_only_a_new_fault_fails_a_canary(context, fault):
    condition = "INSERT INTO node_conditions (node_id, type, source, status) VALUES ($1, $2, 'daemon', 'true')"
    for node_id in FLEET:  # or a healthier node would be the canary
        await context.database.query(condition, node_id, "HostClockOff")
    rollout_id = await soaking(context)
    assert (await read(context, rollout_id)).waits_for == "soak"
    if fault == "condition":
        await context.database.query(condition, "n1", "DriverUnhealthy")
    else:
        failing = {"section": "host", "convergence": messages.SECTION_CONVERGENCE_FAILED}
        report = messages.StatusReport(sections=[failing]).SerializeToString()
        await context.database.query("INSERT INTO node_status (node_id, report) VALUES ('n1', $1)", report)
    await step(context)
    assert (await states(context, rollout_id))["n1"] == "unhealthy"


async def test_a_lost_node_keeps_its_place_and_fails_once_it_had_a_gateway_to_return_to(context):
    rollout_id = await begin(context, kind="gpu.reset")
    await step(context)
    await answer(context, SUCCEEDED, "n1")
    await lose(context, "n1", minutes_ago=11)
    await step(context)
    assert ((await read(context, rollout_id)).waits_for, await asked(context)) == ("changed-nodes", [])
    await connect(context.database, "n1")
    await step(context)
    await answer(context, SUCCEEDED, "n2")
    await lose(context, "n2", minutes_ago=11)
    await add_steady_gateway(context)
    await step(context)
    assert ((await states(context, rollout_id))["n2"], (await read(context, rollout_id)).state) == ("lost", "halted")
    await connect(context.database, "n2")
    await services.resume(context, rollout_id=rollout_id, asked_by="anna", retry_failed=True)
    await step(context)
    assert await asked(context) == ["n3"]


async def test_the_next_node_waits_for_the_pause(context):
    rollout_id = await begin(context, pause_ms=600_000)
    await step(context)
    await answer(context, SUCCEEDED, "n1")
    await step(context)
    assert ((await read(context, rollout_id)).waits_for, await asked(context)) == ("pause", [])
    await context.database.query("UPDATE workflows SET ended_at = ended_at - interval '11 minutes'")
    await step(context)
    assert await asked(context) == ["n2"]


async def test_an_excluded_node_is_neither_started_nor_waited_for(context):
    rollout_id = await begin(context, kind="gpu.reset")
    await step(context)
    for node_id, why in (("n1", "its state is running"), ("n9", "is not in this rollout")):
        with pytest.raises(Refused, match=why):
            await services.exclude(context, rollout_id=rollout_id, node_id=node_id, asked_by="ben")
    await answer(context, SUCCEEDED, "n1")
    await lose(context, "n1")
    await step(context)
    for node_id in ("n1", "n2"):
        await services.exclude(context, rollout_id=rollout_id, node_id=node_id, asked_by="ben")
    await step(context)
    assert (await asked(context), (await states(context, rollout_id))["n2"]) == (["n3"], "excluded")


@pytest.mark.parametrize("pages", [1, 5])
async def test_a_step_is_bounded_and_reads_every_result_before_it_starts_more(context, monkeypatch, pages):
    monkeypatch.setattr(controller, "_STEP_NODES_MAX", 2)
    monkeypatch.setattr(controller, "_STEP_RESULT_PAGES_MAX", pages)
    rollout_id = await begin(context, max_concurrency="4")
    assert await controller.RolloutController(context).reconcile()
    assert await asked(context) == FLEET[:2]
    await step(context)
    await answer(context, FAILED, "n4")
    await answer(context, SUCCEEDED, *FLEET[:3])
    await step(context)
    assert ((await read(context, rollout_id)).state, await asked(context)) == ("halted", [])


async def test_a_failing_rollout_stops_no_other_and_says_why(context, monkeypatch):
    async def fail(*_, **__):
        raise OSError("no key")

    monkeypatch.setattr(subjects, "FIRST_BACKOFF_MS", 0)
    failing = await begin(context, kind="", spec=messages.NodeSpec(host={}), targets=N1)
    await begin(context, targets=Targets(node_ids=["n2"]))
    worker = controller.RolloutController(context)
    with monkeypatch.context() as patch:
        patch.setattr("bettercompute.services.workflow_types.spec.set_specs_in", fail)
        for _ in range(subjects.REPORTED_AFTER_FAILURES):
            await worker.reconcile()
    assert ((await read(context, failing)).step_error, await asked(context)) == ("no key", ["n2"])
    await worker.reconcile()
    assert (await read(context, failing)).step_error == ""


async def test_a_step_that_hangs_is_cut_short(context, monkeypatch):
    monkeypatch.setattr(subjects, "STEP_TIMEOUT_MS", 1)

    async def take_step(subject):
        return subject == "sound" or await asyncio.Event().wait()

    loop = subjects.SubjectLoop("test", step=take_step, report=None, world=context.world)
    assert await loop.run(["hanging", "sound"])


async def name_canaries(context, *node_ids):
    for node_id in node_ids:
        await context.database.query(
            "INSERT INTO node_labels (node_id, source, key, value) VALUES ($1, 'operator', 'ring', '0')", node_id
        )


async def resume(context, rollout_id, **options):
    await services.resume(context, rollout_id=rollout_id, asked_by="ben", **options)
    await step(context)


@pytest.mark.parametrize("how", ["excluded", "failed", "forgotten"])
async def test_going_on_without_one_canary_does_not_end_the_soak_of_another(context, how):
    await name_canaries(context, "n1", "n2")
    if how == "forgotten":
        await leave(context.database, "n2")
    rollout_id = await begin(context, canary="ring=0", soak_ms=3_600_000, max_concurrency="5")
    await step(context)
    await answer(context, SUCCEEDED, "n1")
    await answer(context, FAILED if how == "failed" else SUCCEEDED, "n2")
    await step(context)
    if how == "excluded":
        await services.exclude(context, rollout_id=rollout_id, node_id="n2", asked_by="ben")
        await leave(context.database, "n2")
    elif how == "forgotten":
        await context.database.query("DELETE FROM nodes WHERE node_id = 'n2'")
        async with context.database.transaction() as transaction:
            await rollouts.forget_node(transaction, node_id="n2")
        await services.pause(context, rollout_id=rollout_id, asked_by="ben")
    await resume(context, rollout_id)
    assert ((await read(context, rollout_id)).waits_for, await asked(context)) == ("soak", [])
    await context.database.query("UPDATE workflows SET ended_at = ended_at - interval '61 minutes'")
    await step(context)
    assert await asked(context) == FLEET[2:]


@pytest.mark.parametrize("how", ["during a pause", "rejected"])
async def test_the_others_start_without_a_good_canary_only_if_an_operator_overrules_that(context, how):
    await name_canaries(context, "n1")
    rollout_id = await begin(context, canary="ring=0", max_concurrency="5")
    await step(context)
    if how == "during a pause":
        await services.pause(context, rollout_id=rollout_id, asked_by="ben")
    await answer(context, FAILED, "n1", reason="rejected-kind-not-allowed" if how == "rejected" else "broken")
    await step(context)
    await resume(context, rollout_id)
    reason = "no-canary" if how == "rejected" else "canary-failed"
    assert ((await read(context, rollout_id)).reason, await asked(context)) == (reason, [])
    await resume(context, rollout_id)
    assert await asked(context) == FLEET[1:]


async def test_resuming_after_the_only_canary_has_failed_takes_another_canary(context):
    rollout_id = await begin(context, canary="1", soak_ms=3_600_000, max_concurrency="5")
    await step(context)
    await answer(context, FAILED, "n1")
    await step(context)
    await resume(context, rollout_id)
    assert await asked(context) == ["n2"]


async def test_a_retry_leaves_out_a_failed_node_that_was_excluded(context):
    rollout_id = await begin(context, max_concurrency="2")
    await step(context)
    await answer(context, FAILED, "n1", "n2")
    await step(context)
    await services.exclude(context, rollout_id=rollout_id, node_id="n1", asked_by="ben")
    await resume(context, rollout_id, retry_failed=True, max_concurrency="5")
    assert (await asked(context), (await states(context, rollout_id))["n1"]) == (FLEET[1:], "failed")


async def break_driver(context, node_id):
    await context.database.query(
        "INSERT INTO node_conditions (node_id, type, source, status) VALUES ($1, 'DriverUnhealthy', 'daemon', 'true')",
        node_id,
    )


async def let_pass(context, *, minutes):
    await context.database.query("UPDATE workflows SET ended_at = ended_at - $1 * interval '1 minute'", minutes)
    await step(context)


@pytest.mark.parametrize(("canary", "reason"), [("2", "canary-failed"), ("0", "failures")])
async def test_resuming_from_a_pause_forgives_no_failure(context, canary, reason):
    rollout_id = await begin(context, canary=canary, max_concurrency="2")
    await step(context)
    await services.pause(context, rollout_id=rollout_id, asked_by="ben")
    await answer(context, SUCCEEDED, "n1")
    await answer(context, FAILED, "n2")
    await step(context)
    await resume(context, rollout_id)
    assert ((await read(context, rollout_id)).reason, await asked(context)) == (reason, [])
    await resume(context, rollout_id)
    assert await asked(context) == ["n3", "n4"]


async def test_the_soak_watches_during_a_pause(context):
    rollout_id = await soaking(context)
    await services.pause(context, rollout_id=rollout_id, asked_by="ben")
    for _ in range(2):
        await reconnect(context, "boot_id = session_epoch")
    await resume(context, rollout_id)
    assert ((await read(context, rollout_id)).reason, await asked(context)) == ("canary-failed", [])


async def test_resuming_from_a_halt_does_not_forgive_harm_that_came_after_it(context):
    rollout_id = await begin(context, canary="2", soak_ms=3_600_000, max_concurrency="5")
    await step(context)
    await answer(context, SUCCEEDED, "n1")
    await answer(context, FAILED, "n2")
    await step(context)
    await break_driver(context, "n1")
    await let_pass(context, minutes=61)
    assert (await states(context, rollout_id))["n1"] == "unhealthy"
    await resume(context, rollout_id)
    assert ((await read(context, rollout_id)).reason, await asked(context)) == ("canary-failed", [])
    await resume(context, rollout_id)
    assert await asked(context) == ["n3", "n4"], "two new canaries"


async def test_a_canary_that_had_the_change_already_is_judged_too(context, release):
    await name_canaries(context, "n1")
    await context.database.query("UPDATE node_sessions SET daemon_version = '9.0.0' WHERE node_id = 'n1'")
    rollout_id = await upgrade(context, targets=Targets(node_ids=["n1", "n2"]), canary="ring=0", soak_ms=600_000)
    assert (await states(context, rollout_id))["n1"] == "unchanged"
    await break_driver(context, "n1")
    await let_pass(context, minutes=11)
    assert ((await read(context, rollout_id)).reason, await asked(context)) == ("canary-failed", [])
    await resume(context, rollout_id)
    assert await asked(context) == ["n2"]


async def test_a_canary_that_gets_its_turn_late_has_its_own_soak(context):
    await name_canaries(context, "n1", "n2")
    await leave(context.database, "n2")
    rollout_id = await begin(context, canary="ring=0", soak_ms=600_000)
    for node_id in ("n1", "n3"):
        await let_pass(context, minutes=11)
        await answer(context, SUCCEEDED, node_id)
        if node_id == "n3":
            await connect(context.database, "n2")
        await step(context)
    await answer(context, SUCCEEDED, "n2")
    await step(context)
    for node_id in ("n1", "n2"):
        await break_driver(context, node_id)
    await let_pass(context, minutes=1)
    found = await states(context, rollout_id)
    assert (found["n1"], found["n2"]) == ("succeeded", "unhealthy")
