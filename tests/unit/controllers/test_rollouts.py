"""The rollouts controller over a real database: who is asked when, and what it makes of how nodes answer."""

import asyncio
import json

import pytest

from bettercompute.controllers.retention import RetentionController
from bettercompute.controllers.rollouts import RolloutController
from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.services import rollouts as services
from bettercompute.services.commands.cancel import cancel
from bettercompute.services.commands.enqueue import EnqueueRequest, enqueue
from bettercompute.services.commands.runs import release_step
from bettercompute.services.commands.targets import Targets
from bettercompute.services.nodes import forget
from bettercompute.services.specs import set_spec
from bettercompute.store import api_tokens, nodes, rollouts
from tests.contract.gateway.seed import add_lease
from tests.unit.controllers.rollout_bench import (
    EXPIRED,
    FAILED,
    FLEET,
    RUNNING,
    SUCCEEDED,
    add_steady_gateway,
    answer,
    asked,
    begin,
    connect,
    context,
    leave,
    read,
    states,
    step,
)

__all__ = ["context"]  # fixtures


async def test_it_goes_over_the_fleet_a_few_nodes_at_a_time(context):
    rollout_id = await begin(context, max_concurrency="40%")
    seen = []
    for _ in range(3):
        await step(context)
        seen.append(await asked(context))
        await answer(context, SUCCEEDED, *FLEET)
    await step(context)
    assert seen == [["n1", "n2"], ["n3", "n4"], ["n5"]]
    assert (await read(context, rollout_id)).state == "succeeded"
    [row] = await context.database.query("SELECT count(DISTINCT batch_id) AS batches, count(*) AS made FROM commands")
    assert (row["batches"], row["made"]) == (1, 5)


async def test_a_node_that_is_offline_takes_no_place_and_gets_its_turn_later(context):
    await leave(context.database, "n1")
    rollout_id = await begin(context)
    for node_id in FLEET[1:]:
        await step(context)
        assert await asked(context) == [node_id]
        await answer(context, SUCCEEDED, node_id)
    await step(context)
    assert (await read(context, rollout_id)).waits_for == "nodes"
    await connect(context.database, "n1")
    await step(context)
    assert await asked(context) == ["n1"]


async def test_a_node_that_leaves_before_its_command_was_sent_is_asked_again(context):
    rollout_id = await begin(context, targets=Targets(node_ids=["n1", "n2"]))
    await step(context)
    await leave(context.database, "n1")
    await answer(context, EXPIRED, "n1", reason="expired")
    await step(context)
    assert await asked(context) == ["n2"]
    await answer(context, SUCCEEDED, "n2")
    await connect(context.database, "n1")
    await step(context)
    assert await asked(context) == ["n1"]
    await answer(context, SUCCEEDED, "n1")
    await step(context)
    assert (await read(context, rollout_id)).state == "succeeded"


async def test_a_command_that_waits_to_be_sent_lapses_within_a_minute(context):
    await begin(context)
    await step(context)
    [row] = await context.database.query("SELECT not_after < compute_now() + interval '61 s' AS soon FROM commands")
    assert row["soon"]


async def test_one_failure_too_many_halts_it_and_a_person_goes_on(context):
    rollout_id = await begin(context)
    await step(context)
    await answer(context, FAILED, "n1", reason="exit-code")
    await step(context)
    found = await read(context, rollout_id)
    assert (found.state, found.reason, await asked(context)) == ("halted", "failures", [])
    await services.resume(context, rollout_id=rollout_id, asked_by="ben", retry_failed=True, max_concurrency="5")
    await step(context)
    assert await asked(context) == FLEET
    await answer(context, SUCCEEDED, *FLEET)
    await step(context)
    assert (await read(context, rollout_id)).state == "succeeded"


async def test_resuming_forgives_without_asking_again(context):
    rollout_id = await begin(context, targets=Targets(node_ids=["n1", "n2"]))
    await step(context)
    await answer(context, FAILED, "n1")
    await step(context)
    await services.resume(context, rollout_id=rollout_id, asked_by="ben")
    await step(context)
    assert await asked(context) == ["n2"]
    await answer(context, SUCCEEDED, "n2")
    await step(context)
    assert (await read(context, rollout_id)).state == "failed"


async def test_canaries_come_from_the_connected_nodes_and_hold_back_the_rest(context):
    await leave(context.database, "n1")
    rollout_id = await begin(context, canary="2", max_concurrency="100%", max_failures="5", soak_ms=3_600_000)
    await step(context)
    assert await asked(context) == ["n2", "n3"]
    await answer(context, SUCCEEDED, "n2")
    await step(context)
    assert await asked(context) == ["n3"]
    await answer(context, SUCCEEDED, "n3")
    await step(context)
    found = await read(context, rollout_id)
    assert (found.waits_for, await asked(context)) == ("soak", [])
    await context.database.query("UPDATE workflows SET ended_at = ended_at - interval '2 hours'")
    await step(context)
    assert await asked(context) == ["n4", "n5"]


async def test_one_failed_canary_halts_whatever_the_limit_is(context):
    rollout_id = await begin(context, canary="1", max_failures="100%")
    await step(context)
    await answer(context, FAILED, "n1")
    await step(context)
    assert (await read(context, rollout_id)).reason == "canary-failed"


async def test_canaries_that_are_all_away_keep_the_others_waiting(context):
    async with context.database.transaction() as transaction:
        await nodes.change_labels(transaction, node_id="n4", source=nodes.OPERATOR, wanted={"ring": "0"}, removed=[])
    await leave(context.database, "n4")
    rollout_id = await begin(context, canary="ring=0")
    await step(context)
    assert ((await read(context, rollout_id)).waits_for, await asked(context)) == ("canaries", [])


async def test_a_node_has_one_thing_done_at_a_time(context):
    await begin(context, max_concurrency="5")
    second = await begin(context, max_concurrency="5")
    await step(context)
    assert await asked(context) == FLEET
    assert (await read(context, second)).waits_for == "nodes"


async def test_pausing_lets_what_runs_go_on(context):
    rollout_id = await begin(context, max_concurrency="2")
    await step(context)
    await services.pause(context, rollout_id=rollout_id, asked_by="ben")
    await answer(context, SUCCEEDED, "n1", "n2")
    await step(context)
    assert (await asked(context), (await states(context, rollout_id))["n1"]) == ([], "succeeded")
    with pytest.raises(Refused, match="is paused, and only a running one"):
        await services.pause(context, rollout_id=rollout_id, asked_by="ben")
    await services.cancel(context, rollout_id=rollout_id, asked_by="ben")
    assert list((await states(context, rollout_id)).values()) == ["succeeded"] * 2 + ["cancelled"] * 3
    with pytest.raises(Refused, match="is over"):
        await services.cancel(context, rollout_id=rollout_id, asked_by="ben")


async def test_what_a_person_cancels_is_not_asked_again(context):
    rollout_id = await begin(context, targets=Targets(node_ids=["n1", "n2"]), max_failures="1")
    await step(context)
    [row] = await context.database.query("SELECT id FROM commands")
    await cancel(context, command_id=row["id"], cancelled_by="ben")
    await step(context)
    assert (await states(context, rollout_id))["n1"] == "cancelled"
    assert await asked(context) == ["n2"]
    await services.resume(context, rollout_id=rollout_id, asked_by="ben", retry_failed=True, max_concurrency="2")
    await step(context)
    assert await asked(context) == ["n2"]


async def test_a_silent_node_fails_and_its_command_is_withdrawn(context):
    rollout_id = await begin(context, targets=Targets(node_ids=["n1"]))
    await step(context)
    await context.database.query("UPDATE commands SET state = $1", RUNNING)
    await context.database.query("UPDATE workflows SET started_at = started_at - interval '34 minutes'")
    await step(context)
    assert await states(context, rollout_id) == {"n1": "running"}, "it has had no gateway to answer to"
    await add_steady_gateway(context)
    await step(context)
    assert await states(context, rollout_id) == {"n1": "no-answer"}
    [row] = await context.database.query("SELECT cancel_requested_by FROM commands")
    assert row["cancel_requested_by"] == "controller/rollouts"


async def test_it_stops_waiting_for_nodes_that_stay_away(context):
    await leave(context.database, "n1")
    rollout_id = await begin(context, max_concurrency="5")
    await step(context)
    await answer(context, SUCCEEDED, *FLEET[1:])
    await context.database.query(
        "UPDATE rollouts SET not_after = compute_now(), created_at = created_at - interval '1 hour'"
    )
    await step(context)
    await add_lease(context.database, left_s=3_600)
    await step(context)
    assert (await states(context, rollout_id))["n1"] == "waiting", "the control plane has only just come back"
    await context.database.query("UPDATE leases SET started_at = started_at - interval '1 minute'")
    await step(context)
    assert (await states(context, rollout_id))["n1"] == "away"
    assert (await read(context, rollout_id)).state == "failed"


async def test_a_section_of_the_spec_ends_by_its_own_report(context):
    spec = messages.NodeSpec(daemon=messages.DaemonSection(log_level="debug"))
    rollout_id = await begin(context, kind="", spec=spec, targets=Targets(node_ids=["n1", "n2", "n3"]))
    await step(context)

    async def report(node_id, convergence):
        states = [
            messages.SectionState(section="daemon", field_number=2, convergence=convergence, generation=1),
            messages.SectionState(section="host", convergence=messages.SECTION_CONVERGENCE_FAILED, generation=1),
        ]
        await context.database.query(
            "INSERT INTO node_status (node_id, report) VALUES ($1, $2) ON CONFLICT (node_id) DO UPDATE SET report = $2",
            node_id,
            messages.StatusReport(sections=states).SerializeToString(),
        )

    await report("n1", messages.SECTION_CONVERGENCE_CONVERGED)
    await step(context)
    assert await states(context, rollout_id) == {"n1": "succeeded", "n2": "running", "n3": "waiting"}
    await report("n2", messages.SECTION_CONVERGENCE_UNSUPPORTED)
    await step(context)
    assert (await read(context, rollout_id)).state == "halted"
    assert (await states(context, rollout_id))["n3"] == "waiting"
    # Repeated, it does not take a canary for good that has the section and has failed at it.
    again = await begin(context, kind="", spec=spec, targets=Targets(node_ids=["n2", "n3"]), canary="1")
    await step(context)
    assert await states(context, again) == {"n2": "unsupported", "n3": "waiting"}
    assert (await read(context, again)).reason == "canary-failed"
    # It changes only nodes that do not have the section.
    await report("n2", messages.SECTION_CONVERGENCE_CONVERGED)
    again = await begin(context, kind="", spec=spec, targets=Targets(node_ids=["n1", "n2", "n3"]))
    await step(context)
    assert await states(context, again) == {"n1": "unchanged", "n2": "unchanged", "n3": "running"}


async def test_it_does_not_wait_for_an_offline_node_that_has_applied_the_section(context):
    debug, info = (messages.NodeSpec(daemon={"log_level": level}) for level in ("debug", "info"))
    histories = {
        "n1": [debug],
        "n2": [debug, messages.NodeSpec(daemon=debug.daemon, host={})],
        "n3": [info, debug],
        "n4": [info],
    }
    first_applied = {"field_number": 2, "convergence": messages.SECTION_CONVERGENCE_CONVERGED, "generation": 1}
    report = messages.StatusReport(sections=[first_applied]).SerializeToString()
    for node_id, history in histories.items():
        for spec in history:
            await set_spec(context, node_id=node_id, edit=lambda _, spec=spec: spec, issued_by="ben")
        await context.database.query("INSERT INTO node_status (node_id, report) VALUES ($1, $2)", node_id, report)
    await leave(context.database, *FLEET)
    rollout_id = await begin(context, kind="", spec=debug, canary="1")
    await step(context)
    assert list((await states(context, rollout_id)).values()) == ["unchanged"] * 2 + ["waiting"] * 3


async def test_bad_requests_are_refused_before_anything_is_stored(context):
    for changes, why in (
        ({"max_concurrency": "many"}, "write a number, such as 10, or a percentage, such as 25%"),
        ({"canary": "ring=9"}, "canary 'ring=9' matches no node"),
        ({"window": "02:00-02:01"}, "shorter than the timeout"),
        ({"not_before_in_ms": 90_000_000}, "leaves no time"),
        ({"kind": "node.dance"}, "is not known"),
    ):
        with pytest.raises(Refused, match=why):
            await begin(context, **changes)
    assert await rollouts.page(context.database, page_size=9) == []


async def test_what_runs_in_a_cancelled_rollout_frees_its_node_at_its_end(context):
    first = await begin(context, targets=Targets(node_ids=["n1"]))
    await step(context)
    await services.cancel(context, rollout_id=first, asked_by="ben")
    second = await begin(context, targets=Targets(node_ids=["n1"]))
    await step(context)
    assert ((await read(context, second)).waits_for, (await read(context, first)).ended_at_ms) == ("nodes", None)
    await answer(context, SUCCEEDED, "n1")
    await step(context)
    assert (await read(context, first)).ended_at_ms is not None
    assert await asked(context) == ["n1"]


async def test_a_busy_node_goes_behind_the_others(context):
    await begin(context, targets=Targets(node_ids=["n1", "n2"]))
    await step(context)
    await answer(context, EXPIRED, "n1", reason="expired")
    await step(context)
    assert await asked(context) == ["n2"]


async def test_a_forgotten_canary_does_not_hold_the_others_for_ever(context):
    async with context.database.transaction() as transaction:
        await nodes.change_labels(transaction, node_id="n4", source=nodes.OPERATOR, wanted={"ring": "0"}, removed=[])
    await leave(context.database, "n4")
    rollout_id = await begin(context, canary="ring=0")
    await step(context)
    await context.database.query("DELETE FROM nodes WHERE node_id = 'n4'")
    await step(context)
    assert (await read(context, rollout_id)).reason == "no-canary"
    await services.resume(context, rollout_id=rollout_id, asked_by="ben")
    await step(context)
    assert await asked(context) == ["n1"]


async def test_it_pauses_when_the_token_of_its_leader_is_revoked(context):
    for name in ("anna", "ben"):
        await api_tokens.create(
            context.database,
            token_id=name,
            name=name,
            sha256=api_tokens.sha256_of(name),
            role="operator",
            created_by="x",
        )
    rollout_id = await begin(context)
    await api_tokens.revoke(context.database, name="anna")
    await step(context)
    assert ((await read(context, rollout_id)).reason, await asked(context)) == ("token-revoked", [])
    await services.resume(context, rollout_id=rollout_id, asked_by="ben")
    await step(context)
    assert await asked(context) == ["n1"]


async def test_two_workers_do_not_give_a_node_two_things_to_do(context):
    for _ in range(4):
        await begin(context, max_concurrency="5")
    controllers = [RolloutController(context) for _ in range(3)]
    for _ in range(3):
        await asyncio.gather(*(controller.reconcile() for controller in controllers))
    assert await asked(context) == FLEET


async def test_a_run_that_an_older_command_line_left_becomes_a_rollout(context):
    left = EnqueueRequest(
        kind="inventory.refresh", targets=Targets(node_ids=["n1", "n2", "n3"]), asked_by="anna", stepwise=True
    )
    run = await enqueue(context, left)
    await release_step(context, batch_id=run.batch_id, command_ids=[run.commands[0].id], released_by="anna")
    await answer_one(context, run.commands[0].id, SUCCEEDED)
    await release_step(context, batch_id=run.batch_id, command_ids=[run.commands[1].id], released_by="anna")
    await services.resume(context, rollout_id=run.batch_id, asked_by="ben")
    await step(context)
    assert await states(context, run.batch_id) == {"n1": "succeeded", "n2": "running", "n3": "waiting"}
    with pytest.raises(Refused, match="managed as a rollout"):
        await services.refuse_rollout_batch(context.database, batch_id=run.batch_id)
    await answer_one(context, run.commands[1].id, SUCCEEDED)
    await step(context)
    await answer_one(context, run.commands[2].id, SUCCEEDED)
    await step(context)
    assert (await read(context, run.batch_id)).state == "succeeded"
    with pytest.raises(Refused, match="no batch with this id has held commands"):
        await services.resume(context, rollout_id="nothing", asked_by="ben")


async def answer_one(context, command_id, state):
    await context.database.query(
        "UPDATE commands SET state = $1, finished_at = compute_now() WHERE id = $2", state, command_id
    )


async def test_several_sections_arrive_as_they_were_given(context):
    spec = messages.NodeSpec(access={"ticket_jwks": "{}", "ops": ["exec"]}, daemon={"log_level": "debug"}, host={})
    await begin(context, kind="", spec=spec)
    await step(context)
    stored = await set_spec(context, node_id="n1", edit=lambda held: held, issued_by="ben", dry_run=True)
    assert stored.spec == spec


@pytest.mark.parametrize("newer", ["type = 'deploy'", "kind = 'node.dance'", "type = 'spec', sections = '{drivers}'"])
async def test_what_a_newer_release_began_is_left_alone(context, newer):
    unknown = await begin(context, targets=Targets(node_ids=["n1"]))
    await context.database.query(f"UPDATE rollouts SET {newer}")
    await begin(context, targets=Targets(node_ids=["n2"]))
    await step(context)
    assert ((await read(context, unknown)).revision, await asked(context)) == (1, ["n2"])


async def test_forgetting_a_node_cancels_its_turn_also_while_paused(context):
    rollout_id = await begin(context, targets=Targets(node_ids=["n1", "n2"]))
    await services.pause(context, rollout_id=rollout_id, asked_by="ben")
    await forget(context, node_id="n1", forgotten_by="ben")
    assert await states(context, rollout_id) == {"n1": "node-forgotten", "n2": "waiting"}


async def test_a_person_goes_on_without_a_lost_canary(context):
    await add_steady_gateway(context)
    rollout_id = await begin(context, canary="1")
    await step(context)
    await answer(context, SUCCEEDED, "n1")
    await leave(context.database, "n1")
    await step(context)
    await context.database.query("UPDATE workflows SET ended_at = ended_at - interval '11 minutes'")
    await step(context)
    assert (await read(context, rollout_id)).reason == "canary-lost"
    await services.resume(context, rollout_id=rollout_id, asked_by="ben")
    await step(context)
    assert await asked(context) == ["n2"]


async def test_a_canary_that_has_passed_may_leave(context):
    await begin(context, canary="1")
    for node_id in ("n1", "n2"):
        await step(context)
        await answer(context, SUCCEEDED, node_id)
    await leave(context.database, "n1")
    await step(context)
    assert await asked(context) == ["n3"]


async def test_a_daemon_from_before_a_kind_is_not_sent_it(context):
    for node_id, version in (("n1", "0.2.0"), ("n2", "0.3.0")):
        await context.database.query(
            "UPDATE node_sessions SET daemon_version = $2 WHERE node_id = $1", node_id, version
        )
    run = {"kind": "capacity.check", "targets": Targets(node_ids=["n1", "n2", "n3"]), "asked_by": "anna"}
    with pytest.raises(Refused, match=r"needs bcd 0\.3\.0 or later, and that of n1 is older: upgrade it"):
        await enqueue(context, EnqueueRequest(**run))
    rollout_id = await begin(context, max_failures="1", max_concurrency="3", **run)
    await step(context)
    assert ((await states(context, rollout_id))["n1"], await asked(context)) == ("capability-missing", ["n2", "n3"])


async def test_a_node_without_the_capability_fails_at_once(context):
    rollout_id = await begin(context, kind="node.reboot", targets=Targets(node_ids=["n1", "n2"]))
    await step(context)
    assert await states(context, rollout_id) == {"n1": "capability-missing", "n2": "waiting"}
    assert ((await read(context, rollout_id)).state, await asked(context)) == ("halted", [])


async def test_connected_nodes_that_take_no_command_are_not_waited_for_for_ever(context):
    await add_lease(context.database, left_s=3_600)
    await context.database.query("UPDATE node_sessions SET upgrade_only = true WHERE node_id = 'n2'")
    rollout_id = await begin(context, targets=Targets(node_ids=["n1", "n2"]))
    await context.database.query("UPDATE rollouts SET not_after = compute_now()")
    for _ in range(3):
        await step(context)
        assert await asked(context) == ["n1"]
        await answer(context, EXPIRED, "n1", reason="expired")
    await step(context)
    assert await states(context, rollout_id) == {"n1": "not-taken", "n2": "away"}


async def test_neither_beginning_nor_resuming_passes_the_limit(context, monkeypatch):
    monkeypatch.setattr(services, "RUNNING_MAX", 1)
    paused = await begin(context)
    await services.pause(context, rollout_id=paused, asked_by="ben")
    await begin(context)
    with pytest.raises(Refused, match="which is the limit"):
        await begin(context)
    with pytest.raises(Refused, match="which is the limit"):
        await services.resume(context, rollout_id=paused, asked_by="ben")


async def test_a_paused_one_is_cancelled_after_a_week_and_deleted_a_month_later(context):
    rollout_id = await begin(context)
    await services.pause(context, rollout_id=rollout_id, asked_by="ben")
    await context.database.query("UPDATE rollouts SET changed_at = changed_at - interval '8 days'")
    await step(context)
    await step(context)
    await RetentionController(context.database).reconcile()
    assert (await read(context, rollout_id)).state == "cancelled"
    await context.database.query("UPDATE rollouts SET ended_at = ended_at - interval '31 days'")
    await RetentionController(context.database).reconcile()
    assert await states(context, rollout_id) == {}


async def test_resuming_a_kubernetes_join_needs_root_login(context):
    rollout_id = await begin(context, kind="", spec=messages.NodeSpec(host={}))
    join = messages.NodeSpec(host={"k8s_join": {"token_ref": "secret://join"}})
    await context.database.query("UPDATE rollouts SET spec = $1", join.SerializeToString())
    await services.pause(context, rollout_id=rollout_id, asked_by="anna")
    with pytest.raises(Refused, match="root"):
        await services.resume(context, rollout_id=rollout_id, asked_by="ben", login=api_tokens.Login.USER)
    await services.resume(context, rollout_id=rollout_id, asked_by="anna", login=api_tokens.Login.ROOT)
    assert (await read(context, rollout_id)).state == "running"


async def test_a_spec_that_is_too_large_for_one_node_halts_before_any_is_published(context, monkeypatch):
    large = messages.NodeSpec(daemon={"log_level": 500 * "x"})
    await set_spec(context, node_id="n2", edit=lambda _: large, issued_by="ben")
    monkeypatch.setattr("bettercompute.delivery.spec_generations.MAX_SPEC_BODY_BYTES", 400)
    rollout_id = await begin(context, kind="", spec=messages.NodeSpec(host={}), max_concurrency="3")
    await step(context)
    halted = await read(context, rollout_id)
    assert (halted.reason, "node n2" in halted.message) == ("refused", True)
    assert list((await states(context, rollout_id)).values()) == ["waiting"] * 5
    assert len(await context.database.query("SELECT FROM node_specs")) == 1


async def test_every_resume_waits_equally_long_for_offline_nodes(context):
    rollout_id = await begin(context)
    await context.database.query(
        "UPDATE rollouts SET created_at = created_at - interval '5 hours', not_after = created_at - interval '4 hours'"
    )
    for _ in range(2):
        await services.resume(context, rollout_id=rollout_id, asked_by="anna")
        rollout = await read(context, rollout_id)
        assert rollout.not_after_ms - rollout.now_ms == pytest.approx(3_600_000, abs=60_000)


async def test_resuming_commands_with_a_secret_needs_a_login(context):
    rollout_id = await begin(context)
    payload = {"upload_url": "https://logs.test/a", "upload_headers": [{"name": "x-key", "value_ref": "secret://key"}]}
    await context.database.query("UPDATE rollouts SET kind = 'logs.collect', payload = $1", json.dumps(payload))
    with pytest.raises(Refused, match="login"):
        await services.resume(context, rollout_id=rollout_id, asked_by="ben")
    await services.resume(context, rollout_id=rollout_id, asked_by="anna", login=api_tokens.Login.USER)
