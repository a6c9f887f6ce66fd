"""Who may end the identity of a node that is in use, and how often."""

from types import SimpleNamespace

import pytest

from bettercompute.errors import Refused
from bettercompute.protocol import messages
from bettercompute.services import identities, nodes
from bettercompute.services.context import ServiceContext
from bettercompute.store import api_tokens
from tests.unit.services.joining import Node, make_plane


@pytest.fixture
async def plane(database, tmp_path):
    return await make_plane(database, tmp_path)


def services(plane):
    return ServiceContext(database=plane.database, world=plane.world, trust_domain="bc.local")


async def tokens_are_made_by(plane, role):
    await api_tokens.create(plane.database, token_id="t", name="tests", sha256=bytes(32), role=role, created_by="tests")


@pytest.mark.parametrize("role", ["operator", "admin"])
@pytest.mark.parametrize("state", ["connected", "locked", "unlocked", "offline"])
async def test_only_an_administrators_token_replaces_a_node_in_use(plane, role, state):
    await tokens_are_made_by(plane, role)
    await plane.joined(Node(), node_id="n1")
    if state == "connected":
        await plane.database.query("UPDATE nodes SET state = 'connected'")
    if state in {"locked", "unlocked"}:
        await nodes.lock(services(plane), node_id="n1", ttl_ms=None, locked_by="tests")
    if state == "unlocked":
        await nodes.unlock(services(plane), node_id="n1", unlocked_by="tests")
    if role == "admin" or state == "offline":
        assert (await plane.joined(Node(), node_id="n1")).identity_generation == 2
    else:
        with pytest.raises(Refused, match="an administrator made"):
            await plane.joined(Node(), node_id="n1")
        assert not await plane.database.query("SELECT serial FROM node_certs WHERE revoked_at IS NOT NULL")


async def test_approvers_of_the_fleet_limit_how_many_identities_end_in_an_hour(plane, monkeypatch):
    async def current(_):
        return SimpleNamespace(approvers=SimpleNamespace(keys=["key"], tiers=[messages.DESTRUCTIVE_TIER_FLEET]))

    await tokens_are_made_by(plane, "admin")
    for node_id in (*(f"n{number}" for number in range(11)), "dead"):
        await plane.joined(Node(), node_id=node_id)
    await plane.database.query("UPDATE node_sessions SET last_seen = now() WHERE node_id <> 'dead'")
    monkeypatch.setattr(identities.approvers, "current", current)
    context = services(plane)
    ways = (
        lambda node_id: nodes.revoke(context, node_id=node_id, revoked_by="tests"),
        lambda node_id: nodes.forget(context, node_id=node_id, forgotten_by="tests"),
        lambda node_id: plane.joined(Node(), node_id=node_id),
        lambda node_id: plane.provision.provision(
            node_id=node_id, site="default", role="node", csr_der=Node().csr, asked_by="tests", replace=True
        ),
    )
    for number in range(10):
        await ways[number % 4](f"n{number}")
    for way in ways:
        with pytest.raises(Refused, match="nodes lock n10"):
            await way("n10")
    await ways[1]("dead")
    await ways[1]("n0")  # it was counted when it was revoked
    await plane.database.query("UPDATE identity_allowance SET taken_at = taken_at - interval '1 hour'")
    assert (await ways[0]("n10")).serials
