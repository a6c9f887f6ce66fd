"""A machine that a customer controls joins as such, and takes the place of no other party's node."""

import pytest

from bettercompute.errors import Refused
from bettercompute.services import nodes as node_services
from bettercompute.services.context import ServiceContext
from bettercompute.store import machines, nodes
from tests.unit.services.joining import Node, make_plane


@pytest.fixture
async def plane(database, tmp_path):
    machine = machines.NewMachine(
        name="m1", site="default", agent_id="", mac_address="00:00:5e:00:53:01", ramdisk_id="ramdisk-1", labels={}
    )
    async with database.transaction() as transaction:
        await machines.put(transaction, [machine], created_by="anna")
    return await make_plane(database, tmp_path)


def context_of(plane):
    return ServiceContext(database=plane.database, world=plane.world, trust_domain="bc.test")


async def rent(plane):
    await plane.database.query("UPDATE machines SET tenant = 'a'")


async def by_token(plane):
    await plane.joined(Node(), node_id="m1")


async def by_provisioning(plane):
    await plane.provision.provision(
        node_id="m1", site="default", role="node", csr_der=Node().csr, asked_by="anna", replace=True
    )


async def is_customers(plane):
    return (await nodes.get(plane.database, node_id="m1")).tenant_controlled


@pytest.mark.parametrize("join", [by_token, by_provisioning])
async def test_a_rented_machine_stays_the_customers_when_it_joins_again(plane, join):
    await rent(plane)
    for _ in range(2):
        await join(plane)
        assert await is_customers(plane)


@pytest.mark.parametrize("join", [by_token, by_provisioning])
async def test_a_rented_machine_joins_only_after_our_node_is_forgotten(plane, join):
    await join(plane)
    assert not await is_customers(plane)
    await rent(plane)
    with pytest.raises(Refused, match="nodes forget m1"):
        await join(plane)
    await node_services.forget(context_of(plane), node_id="m1", forgotten_by="anna")
    await join(plane)


async def test_nor_does_it_replace_a_revoked_node_which_may_be_another_customers(plane):
    await rent(plane)
    await by_token(plane)
    await node_services.revoke(context_of(plane), node_id="m1", revoked_by="anna")
    with pytest.raises(Refused, match="nodes forget m1"):
        await by_token(plane)


async def test_a_customers_credential_does_not_replace_our_node(plane):
    await by_token(plane)
    secret = await plane.token(node_id="m1")
    await plane.database.query("UPDATE join_tokens SET tenant_controlled = true")
    with pytest.raises(Refused, match="nodes forget m1"):
        await plane.join.join(Node().join_request(secret, plane.keys), source="192.0.2.1")
