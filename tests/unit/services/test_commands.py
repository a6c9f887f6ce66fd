"""Commands as controllers make them: signed, in the controller's own transaction, and sent a few nodes at a time."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses

import pytest

from bettercompute.errors import Refused
from bettercompute.pki import intent, quorum, trust
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.protocol import messages
from bettercompute.server.keys import worker_signing
from bettercompute.services.commands import enqueue as enqueueing
from bettercompute.services.commands.cancel import cancel
from bettercompute.services.commands.enqueue import EnqueueRequest, Targets, enqueue, enqueue_in
from bettercompute.services.commands.runs import release_step, stop_run
from bettercompute.services.context import ServiceContext
from bettercompute.services.installation import publish_trust
from bettercompute.services.keys import load_service_keys
from bettercompute.services.pki_setup import initialise
from bettercompute.store import commands, idempotency, nodes
from bettercompute.store.commands import CancelOutcome
from bettercompute.store.nodes import JoinedNode
from bettercompute.system import system_world
from tests.unit.services.joining import INSTALLATION

WORLD = system_world()
SIGNED = dataclasses.replace(INSTALLATION, command_signing=True)
ROLLOUT = "rollout/7"


@pytest.fixture
async def context(database, tmp_path):
    """What a controller is given: an installation that signs, with three nodes."""
    folder = KeyFolder(tmp_path / "pki")
    initialise(folder, world=WORLD)
    await publish_trust(database, keys=load_service_keys(folder), installation=SIGNED, world=WORLD)
    async with database.transaction() as transaction:
        for node_id in ("n1", "n2", "n3"):
            node = JoinedNode(node_id=node_id, site="default", role="node", tenant_controlled=False, attestor="test")
            await nodes.insert_joined(transaction, node)
    return ServiceContext(
        database=database,
        world=WORLD,
        trust_domain=SIGNED.trust_domain,
        signing=worker_signing(folder, world=WORLD),
    )


def refresh(*node_ids, **changes):
    return EnqueueRequest(
        kind="inventory.refresh", targets=Targets(node_ids=node_ids), **{"asked_by": ROLLOUT, **changes}
    )


async def sendable(database):
    """Return the nodes whose commands gateways may send."""
    rows = await database.query("SELECT node_id FROM commands WHERE state = 1 AND not_before IS NULL ORDER BY node_id")
    return [row["node_id"] for row in rows]


async def test_a_controller_makes_a_command_that_its_node_believes(context):
    [made] = (await enqueue(context, refresh("n1"))).commands
    stored = await commands.signed_body(context.database, command_id=made.id)
    [bundle] = await context.database.query("SELECT signed_bundle FROM trust_bundles")
    roots = trust.read_own(bundle["signed_bundle"]).content.command_roots
    assert roots
    body = messages.CommandBody.FromString(stored.body)
    signature = messages.Signature.FromString(stored.signature)
    command = messages.Command(body=stored.body, signature=signature)
    intent.check_command(command, body, roots=roots, now_ms=WORLD.clock.now_ms())
    assert (body.node_id, body.kind, body.issued_by) == ("n1", "inventory.refresh", ROLLOUT)


async def test_commands_are_made_with_the_controllers_own_change_or_not_at_all(context):
    with contextlib.suppress(Refused):
        async with context.database.transaction() as transaction:
            await enqueue_in(context, transaction, refresh("n1"))
            await enqueue_in(context, transaction, refresh("n9"))  # there is no such node
    assert await sendable(context.database) == []


async def test_a_controller_that_repeats_a_request_makes_no_second_command(context):
    first, second = [await enqueue(context, refresh("n1", "n2", idempotency_key="step-1")) for _ in range(2)]
    assert first == second
    assert await sendable(context.database) == ["n1", "n2"]


@pytest.fixture
def signed(monkeypatch):
    """Makes slices of one command. Lists each signature, and a turn of the event loop that follows it."""
    monkeypatch.setattr(enqueueing, "INSERT_ROWS", 1)
    steps, sign = [], intent.IntentSigner.sign_command

    def recording(signer, body):
        steps.append("signature")
        asyncio.get_running_loop().call_soon(steps.append, "turn")
        return sign(signer, body)

    monkeypatch.setattr(intent.IntentSigner, "sign_command", recording)
    return steps


@pytest.mark.parametrize("stepwise", [False, True])
async def test_others_are_served_between_the_slices_of_a_run(context, signed, stepwise):
    made = await enqueue(context, refresh("n1", "n2", "n3", stepwise=stepwise))
    assert signed == ["signature", "turn"] * 3
    rows = await context.database.query("SELECT id, node_id FROM commands ORDER BY seq")
    assert [tuple(row) for row in rows] == [(command.id, command.node_id) for command in made.commands]


@pytest.mark.usefixtures("signed")
async def test_the_slices_of_a_held_run_have_one_root(context):
    await enqueue(context, refresh("n1", "n2", "n3", stepwise=True))
    rows = await context.database.query("SELECT c.*, scope_root FROM commands c JOIN approval_batches USING (batch_id)")
    assert len(rows) == 3
    for row in rows:
        leaf = quorum.batch_leaf(command_id=row["id"], node_id=row["node_id"], kind=row["kind"], body=row["body"])
        assert quorum.proves(leaf, messages.BatchProof.FromString(row["batch_proof"]), root=row["scope_root"], size=3)


@pytest.mark.usefixtures("signed")
async def test_a_run_that_ends_between_slices_leaves_nothing_and_its_repetition_makes_all(context, monkeypatch):
    request, insert, inserted = refresh("n1", "n2", "n3", idempotency_key="once"), commands.enqueue, asyncio.Event()

    async def hanging(transaction, new_commands):
        await insert(transaction, new_commands)
        inserted.set()
        await asyncio.Event().wait()

    with monkeypatch.context() as patch:
        patch.setattr(commands, "enqueue", hanging)
        first = asyncio.create_task(enqueue(context, request))
        await inserted.wait()
    assert await sendable(context.database) == []
    repetitions = asyncio.gather(enqueue(context, request), enqueue(context, request))
    first.cancel()
    second, third = await repetitions
    assert second == third
    assert await sendable(context.database) == ["n1", "n2", "n3"]


async def test_a_request_repeated_across_an_upgrade_gets_the_answer_of_the_first_release(context):
    """The command line repeats a request while the API restarts, and that may be for an upgrade."""
    answer = {
        "batch_id": "b1",
        "kind": "node.reboot",
        "gives_up_after_ms": 87_000_000,
        "commands": [{"id": "c1", "node_id": "n1"}, {"id": "c2", "node_id": "n2"}],
        "without_session": ["n2"],
        "approvals_required": 0,
    }
    request_sha256 = bytes.fromhex("03b2a1dc8db7631dc2e98388dc192a3975ed6a9e569f317072702d1f61b7f8ed")
    async with context.database.transaction() as transaction:
        await idempotency.claim(transaction, principal="ops", key="k1", request_sha256=request_sha256)
        await idempotency.complete(transaction, principal="ops", key="k1", response=answer)
    request = EnqueueRequest(
        kind="node.reboot",
        payload={"force": True},
        targets=Targets(node_ids=["n2", "n1"]),
        not_after_in_ms=86_400_000,
        asked_by="ops",
        idempotency_key="k1",
    )
    result = await enqueue(context, request)
    assert (result.batch_id, [command.id for command in result.commands]) == ("b1", ["c1", "c2"])
    assert await sendable(context.database) == []


async def test_a_controller_sends_a_run_a_few_nodes_at_a_time_and_ends_the_rest(context):
    made = await enqueue(context, refresh("n1", "n2", "n3", stepwise=True))
    ids = {command.node_id: command.id for command in made.commands}
    assert await sendable(context.database) == []
    for released in (2, 0):
        step = await release_step(
            context, batch_id=made.batch_id, command_ids=[ids["n1"], ids["n2"]], released_by=ROLLOUT
        )
        assert step.released == released
    assert await sendable(context.database) == ["n1", "n2"]
    with pytest.raises(Refused, match="only its creator can continue"):
        await stop_run(context, batch_id=made.batch_id, stopped_by="rollout/8")
    assert await stop_run(context, batch_id=made.batch_id, stopped_by=ROLLOUT) == 1
    ended = await cancel(context, command_id=ids["n3"], cancelled_by=ROLLOUT)
    assert ended.outcome is CancelOutcome.TOO_LATE
