"""Drive the rollouts controller over a real database, with nodes that the test plays."""

import pytest

from bettercompute.controllers.rollouts import RolloutController
from bettercompute.services import rollouts as services
from bettercompute.services.commands.targets import Targets
from bettercompute.services.context import ServiceContext
from bettercompute.services.rollouts import RolloutRequest
from bettercompute.services.specs import set_spec
from bettercompute.store import nodes, rollouts
from bettercompute.store.nodes import JoinedNode
from bettercompute.system import system_world


async def spec_of(context, node_id):
    return (await set_spec(context, node_id=node_id, edit=lambda spec: spec, issued_by="x", dry_run=True)).spec


FLEET = ["n1", "n2", "n3", "n4", "n5"]
RUNNING, SUCCEEDED, FAILED, EXPIRED = 4, 5, 6, 8


@pytest.fixture
async def context(database):
    async with database.transaction() as transaction:
        for node_id in FLEET:
            node = JoinedNode(node_id=node_id, site="default", role="node", tenant_controlled=False, attestor="test")
            await nodes.insert_joined(transaction, node)
    await connect(database, *FLEET)
    return ServiceContext(database=database, world=system_world(), trust_domain="bc.test")


async def connect(database, *node_ids):
    await database.query("UPDATE nodes SET state = 'connected' WHERE node_id = ANY ($1)", list(node_ids))


async def leave(database, *node_ids):
    await database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = ANY ($1)", list(node_ids))


async def add_steady_gateway(context):
    await context.database.query(
        "INSERT INTO leases (name, token, expires_at, advertise_url, internal_url, version, stream_limit, started_at) "
        "VALUES ('g', 't', compute_now() + interval '1 hour', '', '', '', 1, compute_now() - interval '1 hour')"
    )


async def begin(context, **changes):
    fields = {"kind": "inventory.refresh", "targets": Targets(node_ids=FLEET), "asked_by": "anna"}
    return await services.begin(context, RolloutRequest(**{**fields, **changes}))


async def step(context):
    """Let the controller do all that it can do now."""
    controller = RolloutController(context)
    while await controller.reconcile():
        pass


async def answer(context, state, *node_ids, reason=""):
    """Let these nodes end their open commands."""
    await context.database.query(
        "UPDATE commands SET state = $1, reason = $3, finished_at = compute_now() "
        "WHERE node_id = ANY ($2) AND state IN (1, 2, 3, 4)",
        state,
        list(node_ids),
        reason,
    )


async def asked(context):
    rows = await context.database.query("SELECT node_id FROM commands WHERE state IN (1, 2, 3, 4) ORDER BY node_id")
    return [row["node_id"] for row in rows]


async def states(context, rollout_id):
    found = await rollouts.nodes(context.database, rollout_id=rollout_id, after="", page_size=100)
    return {node.subject: node.reason or node.state for node in found}


async def read(context, rollout_id):
    [found] = await rollouts.get(context.database, rollout_ids=[rollout_id])
    return found
