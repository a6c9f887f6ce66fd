"""A node accepts the tickets of its control plane without an operator's step, and an operator can close it."""

from __future__ import annotations

import asyncio
import json

import pytest

from bettercompute.errors import Refused
from bettercompute.pki import tickets
from bettercompute.pki.certificates import generate_key
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.pki.rotation import Purpose
from bettercompute.pki.tickets import Ticket, sign_ticket, verify_ticket
from bettercompute.protocol.tunnel_requests import ExecRequest
from bettercompute.server.keys import worker_signing
from bettercompute.services import access
from bettercompute.services.access import TicketSigner, ensure_ticket_keys
from bettercompute.services.context import ServiceContext
from bettercompute.store.database import Database
from tests.e2e.in_process import WAIT_S, WORLD, Node, Site
from tests.e2e.in_process import in_process_site as in_process_site  # noqa: PLC0414 - a fixture
from tests.e2e.rotation_stages import run_stage


@pytest.fixture
def context(in_process_site: Site, database: Database) -> ServiceContext:
    signing = worker_signing(in_process_site.keys, world=WORLD)
    return ServiceContext(database=database, world=WORLD, trust_domain="bc.local", signing=signing)


def opens(node: Node, signer: TicketSigner) -> bool:
    """Return whether the running node accepts a ticket of this signer."""
    ticket = Ticket(
        tunnel_id="t1",
        node_id=node.node_id,
        issuer=signer.issuer,
        opened_by="ci",
        request=ExecRequest(),
        one_use_key=tickets.write_point(generate_key().public_key()),
        issued_at_s=signer.now_s,
    )
    assert node.running is not None
    section = node.running[0].node.spec.access.current
    try:
        verify_ticket(
            sign_ticket(ticket, signer.key),
            key_set=section.ticket_jwks,
            issuer=section.ticket_issuer,
            node_id=node.node_id,
            now_ms=signer.now_s * 1000,
        )
    except Refused:
        return False
    return "exec" in section.ops


async def test_a_node_that_has_just_joined_opens_to_tickets(in_process_site, context) -> None:
    node = await in_process_site.join("n1")
    signer = await ensure_ticket_keys(context, node_id="n1")
    assert opens(node, signer)
    await ensure_ticket_keys(context, node_id="n1")
    shown = await in_process_site.ask("get", "/v1/nodes/n1/spec")
    assert (shown["generation"], list(shown["spec"]), shown["signed"]) == (1, ["access"], True)
    assert "TERM" in shown["spec"]["access"]["exec_environment"]


async def test_a_section_that_cannot_be_applied_keeps_nobody_out(in_process_site, context) -> None:
    node = await in_process_site.join("n1")
    parked = {"devices": {"assignments": [{"allocation_id": "a1"}]}}
    await in_process_site.ask("put", "/v1/nodes/n1/spec", {"spec": parked})
    assert opens(node, await ensure_ticket_keys(context, node_id="n1"))
    shown = await in_process_site.ask("get", "/v1/nodes/n1/spec")
    assert (shown["state"], shown["applied_generation"], shown["spec"]["devices"]) == ("parked", 0, parked["devices"])


async def test_an_operator_closes_a_node_without_writing_a_key(in_process_site, context) -> None:
    node = await in_process_site.join("n1")
    closed = ("spec", "set", "n1", "--section", "access", json.dumps({"ops": []}), "--wait", "40s")
    code, _, told = await in_process_site.run(*closed)
    assert code == 0, told
    signer = await ensure_ticket_keys(context, node_id="n1")
    assert not opens(node, signer)
    # It stays closed when somebody sets all the rest of its spec, until it is opened by name.
    whole = ("spec", "set", "n1", json.dumps({"daemon": {"log_level": "info"}}), "--wait", "40s")
    code, printed, told = await in_process_site.run(*whole)
    assert (code, "access =" in printed) == (0, False), told
    assert not opens(node, signer)
    await in_process_site.run(
        "spec", "set", "n1", "--section", "access", json.dumps({"ops": ["exec"]}), "--wait", "40s"
    )
    assert opens(node, signer)


async def test_a_replaced_worker_key_opens_nothing(in_process_site, context) -> None:
    node = await in_process_site.join("n1")
    leaked = await ensure_ticket_keys(context, node_id="n1")
    for stage in ("prepare", "switch"):
        await run_stage(in_process_site, Purpose.COMMAND_ROOT, stage)
    async with asyncio.timeout(WAIT_S):
        # The worker does this by itself, also for nodes that nobody enters.
        while opens(node, leaked):  # noqa: ASYNC110 - the spec of a running node
            await asyncio.sleep(0.1)
    assert opens(node, await ensure_ticket_keys(context, node_id="n1"))


def test_a_worker_without_its_keys_says_which_files_to_copy(tmp_path) -> None:
    with pytest.raises(Refused, match=r"lacks worker\.key, worker\.pem, command-root\.pem: copy .* of an API process"):
        worker_signing(KeyFolder(tmp_path), world=WORLD)


async def test_a_node_that_is_offline_is_named_with_the_fix(in_process_site, context, monkeypatch) -> None:
    monkeypatch.setattr(access, "PUBLISHED_S", 0.5)
    node = await in_process_site.join("n1")
    await node.stop()
    with pytest.raises(
        Refused, match=r"node n1 has not accepted the keys .* `better-compute specs show n1`"
    ) as refused:
        await ensure_ticket_keys(context, node_id="n1")
    assert refused.value.reason == "access-pending"
    with pytest.raises(Refused, match="no node nope"):
        await ensure_ticket_keys(context, node_id="nope")
